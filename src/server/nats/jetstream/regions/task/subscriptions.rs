//! Represents a client's push subscriptions in other clusters, and cancels the requests that the client has abandoned.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Task;
use crate::bus::{Envelope, EnvelopeKind, Message, Subscriber as _};
use crate::client::Receiver;
use crate::headers::HeaderBlock;
use crate::jetstream::regions::forwarder::Origin;

/// Time after which a request is forgotten. An ack that is not durable never gets a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct RemoteSubscription {
    receiver: Arc<Receiver>,
    origin: Origin,
    /// The current tunnel to the cluster has carried the subscription.
    is_sent: bool,
}

impl Task {
    pub(super) fn add_deliver_subject(&mut self, subject: &str, cluster: &Arc<str>, is_ordered: bool) {
        self.forwarder.set_origin(subject, cluster, is_ordered);
        self.add_subscriptions();
    }

    /// Subscribes in every cluster that delivers to one of the client's subscriptions.
    pub(super) fn add_subscriptions(&mut self) {
        let key = |receiver: &Arc<Receiver>, origin: &Origin| (Arc::as_ptr(receiver), origin.cluster.clone());
        let known = self.subscriptions.values();
        let mut known: BTreeSet<_> = known.map(|known| key(&known.receiver, &known.origin)).collect();
        for receiver in self.forwarder.client.receivers() {
            for origin in self.forwarder.deliverers(&receiver.filter) {
                if known.insert(key(&receiver, &origin)) {
                    let (id, receiver) = (self.next_id(), receiver.clone());
                    self.subscriptions.insert(
                        id,
                        RemoteSubscription {
                            receiver,
                            origin,
                            is_sent: false,
                        },
                    );
                }
            }
        }
        self.sync_subscriptions();
    }

    /// Sends new and lost subscriptions, and cancels those that have ended. Also keeps their tunnels open.
    fn sync_subscriptions(&mut self) {
        let mut subscriptions = std::mem::take(&mut self.subscriptions);
        subscriptions.retain(
            |id,
             RemoteSubscription {
                 receiver,
                 origin,
                 is_sent,
             }| {
                if !receiver.is_subscribed() {
                    if let Some(tunnel) = self.tunnels.get(&origin.cluster) {
                        Envelope::new(EnvelopeKind::Cancel, *id).send(&tunnel.requests.0);
                    }
                    return false;
                }
                if let Ok(tunnel) = self.tunnel(&origin.cluster)
                    && !std::mem::replace(is_sent, true)
                {
                    Envelope::new(EnvelopeKind::Subscribe, *id)
                        .with_message(Message {
                            subject: &receiver.filter,
                            ..Message::default()
                        })
                        .with_note(&receiver.queue)
                        .send(&tunnel.requests.0);
                }
                true
            },
        );
        self.subscriptions = subscriptions;
    }

    pub(super) fn receive_push(&mut self, cluster: &Arc<str>, frame: &Envelope<'_>) {
        let subscription = self.subscriptions.get(&frame.id);
        let Some(RemoteSubscription { receiver, .. }) = subscription.filter(|known| known.origin.cluster == *cluster)
        else {
            return;
        };
        if frame.kind == EnvelopeKind::Response {
            receiver.deliver(
                &Message {
                    subject: &receiver.filter,
                    ..frame.message
                },
                &mut self.publisher,
            );
        } else {
            receiver.notify_denied();
        }
    }

    /// Handles the loss of a tunnel. Its ordered consumers may be lost too, so their clients must recreate them.
    pub(super) fn interrupt_subscriptions(&mut self, cluster: &Arc<str>) {
        let headers = &HeaderBlock::sequence_gap().finish();
        for RemoteSubscription {
            receiver,
            origin,
            is_sent,
        } in self.subscriptions.values_mut()
        {
            if origin.cluster == *cluster && std::mem::take(is_sent) && std::mem::take(&mut origin.is_ordered) {
                receiver.deliver(
                    &Message {
                        subject: &receiver.filter,
                        headers,
                        ..Message::default()
                    },
                    &mut self.publisher,
                );
            }
        }
    }

    pub(super) fn sweep(&mut self) {
        self.sync_subscriptions();
        let (bus, client) = (&self.forwarder.nats.bus, &self.forwarder.client);
        let is_disconnected = client.outbox.is_closed();
        self.tunnels.retain(|_, tunnel| {
            tunnel.sent.retain(|id, operation| {
                let is_awaited = match &operation.pull {
                    Some(pull) => !is_disconnected && pull.has_subscriber(bus, &client.access.namespace),
                    None => operation.is_publish() || operation.queued.elapsed() < REQUEST_TIMEOUT,
                };
                if !is_awaited {
                    Envelope::new(EnvelopeKind::Cancel, *id).send(&tunnel.requests.0);
                }
                is_awaited
            });
            !tunnel.sent.is_empty() || (!is_disconnected && tunnel.last_used.elapsed() < TUNNEL_IDLE_TIMEOUT)
        });
    }
}
