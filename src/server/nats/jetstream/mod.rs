//! The JetStream API, as calls to the service.

mod acks;
mod api;
mod audience;
mod consumer_config;
mod consumers;
mod delivery;
mod error;
mod events;
mod get;
pub mod import;
mod json;
mod publish;
mod regions;
mod stream_config;
mod streams;
mod supervisor;

use std::sync::{Arc, OnceLock};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::acks::Acks;
pub(super) use self::api::Account;
use self::api::Request;
pub(super) use self::audience::serve_audience_queries;
pub(super) use self::delivery::Deliveries;
pub(super) use self::events::serve_events;
pub(super) use self::publish::PublishReceipt;
use self::publish::Publishes;
pub(super) use self::regions::{Forwarder, Regions, Router, poll_subjects};
pub(super) use self::supervisor::supervise;
use super::Nats;
use super::client::Client;
use super::headers::HeaderBlock;
use crate::bus::{Message, Outbox, Publisher};
use crate::service::StreamView;

/// The JetStream API level. Clients require 2 for atomic batches, and 4 for fast batches.
pub(super) const API_LEVEL: u32 = 4;
/// Maximum number of API requests in progress for one connection. At the limit, the connection stops reading.
const REQUESTS_MAX: usize = 256;

/// Returns `true` if no stream stores the messages that NATS clients publish on a subject.
pub(super) fn is_reserved(subject: &str) -> bool {
    ["_INBOX.", "_GR_.", "$JS.", "$SYS."]
        .iter()
        .any(|prefix| subject.starts_with(prefix))
}

/// The source of a session's operations, which takes back a publish or a request if its stream fails over.
#[derive(Clone)]
pub(super) enum Upstream {
    Client(Arc<Forwarder>),
    /// The responses of a tunnel from another cluster.
    Tunnel(Arc<Outbox>),
}

impl Nats {
    /// Sends a response, unless `subject` is empty.
    fn respond(&self, namespace: &str, subject: &str, headers: HeaderBlock, payload: &[u8]) {
        if !subject.is_empty() {
            let message = Message {
                namespace,
                subject,
                headers: &headers.finish(),
                payload,
                ..Message::default()
            };
            self.bus.publish_in_cluster(&message, &mut Publisher::default());
        }
    }
}

/// The client on whose behalf publishes and acks are in flight.
///
/// An API request must observe the earlier writes of its connection. Each write holds the current `Caller`, and a
/// request replaces it and waits until it is dropped.
pub(super) struct Caller {
    nats: Arc<Nats>,
    client: Arc<Client>,
    upstream: Upstream,
    dropped: CancellationToken,
    /// Cancelled when a request starts to wait for this caller's writes.
    awaited: CancellationToken,
    /// Keeps the next caller alive, so that later requests also wait for this caller's writes.
    next: OnceLock<Arc<Caller>>,
}

impl Caller {
    fn new(nats: Arc<Nats>, client: Arc<Client>, upstream: Upstream) -> Arc<Self> {
        Arc::new(Self {
            nats,
            client,
            upstream,
            dropped: CancellationToken::new(),
            awaited: CancellationToken::new(),
            next: OnceLock::new(),
        })
    }

    fn respond(&self, reply: &str, payload: &[u8]) {
        self.nats
            .respond(&self.client.access.namespace, reply, HeaderBlock::default(), payload);
    }

    pub fn no_responders(&self, reply: &str, subject: &str) {
        if self.client.options.no_responders == Some(true) {
            let status = HeaderBlock::status("503").with("Nats-Subject", subject);
            self.nats.respond(&self.client.access.namespace, reply, status, &[]);
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.dropped.cancel();
    }
}

/// The JetStream state of one connection. It collects the operations of one read, and submits them together.
pub(super) struct Session {
    caller: Arc<Caller>,
    publishes: Publishes,
    acks: Acks,
    request: Option<Request>,
    requests: Arc<Semaphore>,
}

impl Session {
    pub fn new(nats: Arc<Nats>, client: Arc<Client>, upstream: Upstream) -> Self {
        Self {
            caller: Caller::new(nats, client, upstream),
            publishes: Publishes::default(),
            acks: Acks::default(),
            request: None,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Executes an ack, an API request or a flow control reply in this cluster. The service checks its permissions. The
    /// caller has removed the domain from the subject.
    fn execute(&mut self, message: &Message<'_>, has_domain: bool) {
        let (bus, subject) = (&self.caller.nats.bus, message.subject);
        if let Some(ack) = subject.strip_prefix("$JS.ACK.") {
            self.acks.add(&self.caller, ack, message, |_| false);
        } else if let Some(call) = subject.strip_prefix("$JS.API.") {
            self.request = Some(Request {
                has_domain,
                call: call.to_owned(),
                reply: message.reply.to_owned(),
                inbox: if call.starts_with(api::PULL_PREFIX) {
                    bus.inbox_filter(message.namespace, message.reply)
                } else {
                    String::new()
                },
                body: message.payload[..message.payload.len().min(api::BODY_BYTES_MAX + 1)].to_vec(),
            });
        } else if subject.starts_with("$JS.FC.") && message.payload.is_empty() {
            // The reply goes to the node that runs the consumer.
            bus.publish_in_cluster(message, &mut Publisher::default());
        }
    }

    /// Waits until all submitted operations have finished.
    async fn finish(self) {
        let (writes, requests) = (self.caller.dropped.clone(), self.requests.clone());
        self.caller.awaited.cancel();
        drop(self);
        writes.cancelled().await;
        drop(requests.acquire_many_owned(REQUESTS_MAX as u32).await);
    }

    pub fn store(&mut self, stream: Arc<StreamView>, message: &Message<'_>) {
        self.publishes.add(&self.caller, stream, message, 0);
    }

    /// Returns `true` if [`flush`](Self::flush) must be called before the next operation.
    pub fn has_request(&self) -> bool {
        self.request.is_some()
    }

    /// Submits the collected operations. Waits only if a queue is full.
    pub async fn flush(&mut self) {
        self.publishes.flush(&self.caller).await;
        self.acks.flush(&self.caller).await;
        let Some(request) = self.request.take() else { return };
        let (nats, client) = (self.caller.nats.clone(), self.caller.client.clone());
        let upstream = self.caller.upstream.clone();
        let permit = self.requests.clone().acquire_owned().await;
        let earlier_writes = (self.acks.take_nak(&request.call) || request.observes_writes()).then(|| {
            let next = Caller::new(nats.clone(), client.clone(), self.caller.upstream.clone());
            let previous = std::mem::replace(&mut self.caller, next);
            previous.next.get_or_init(|| self.caller.clone());
            previous.awaited.cancel();
            previous.dropped.clone()
        });
        self.caller
            .nats
            .tasks
            .spawn_cancellable("JetStream request", async move {
                if let Some(earlier_writes) = earlier_writes {
                    earlier_writes.cancelled().await;
                }
                Account {
                    nats: &nats,
                    access: &client.access,
                }
                .handle(request, &upstream)
                .await;
                drop(permit);
            });
    }
}
