//! Handles the frames that return through a tunnel, and the end of a tunnel.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use super::{Event, Task};
use crate::base::{RetryClass, reason};
use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::jetstream::error::ApiError;
use crate::jetstream::regions::call::{Call, Kind, config_in};
use crate::jetstream::regions::operation::{Operation, Route};
use crate::jetstream::{acks, get};
use crate::service::ServiceError;

/// Time for which an operation follows redirects. It exceeds the longest planned failover.
const REDIRECT_TIMEOUT: Duration = Duration::from_secs(15);
const REOPEN_DELAY: Duration = Duration::from_millis(200);

/// Returns `true` if a response is a message of a batched direct get, which ends with a status.
fn continues_batch(request: &mut Operation, response: &Message<'_>) -> bool {
    if !request.subject.starts_with("$JS.API.DIRECT.GET.") || response.headers.starts_with(b"NATS/1.0 ") {
        return false;
    }
    if request.route.call.kind == Kind::Read && get::is_batched(request.message().payload) {
        // Reads are retried if the tunnel is lost, which would now repeat messages.
        request.route = Arc::new(Route {
            call: Call::new(Kind::Other, &request.route.call.stream, ""),
            domain: request.route.domain.clone(),
        });
    }
    request.route.call.kind == Kind::Other
}

impl Task {
    pub(super) fn receive(&mut self, (id, chunk): Event) {
        let Some((cluster, _)) = self.tunnels.iter().find(|(_, tunnel)| tunnel.id == id) else {
            return;
        };
        let cluster = cluster.clone();
        if let Err(error) = chunk.and_then(|chunk| self.receive_chunk(&cluster, &chunk)) {
            self.close(&cluster, error);
        }
    }

    fn receive_chunk(&mut self, cluster: &Arc<str>, mut chunk: &[u8]) -> Result<(), ServiceError> {
        while !chunk.is_empty() {
            let Some(frame) = Envelope::decode(&mut chunk) else {
                let message = format!("cluster {cluster:?} sent an invalid frame");
                return Err(ServiceError::new(reason::OUTCOME_UNKNOWN, message));
            };
            if frame.kind == EnvelopeKind::Closed {
                let message = format!("cluster {cluster:?} is unreachable: it has closed the connection");
                return Err(ServiceError::new(reason::CLUSTER_UNREACHABLE, message));
            }
            let reply = frame.message.reply;
            if let Some(address) = acks::address_of(reply) {
                self.forwarder.set_origin(&address, cluster, false);
            } else if reply.starts_with("$JS.FC.") {
                self.forwarder.set_origin(reply, cluster, false);
            } else if !reply.is_empty() {
                // Another cluster must not make the client publish to a subject of its choice.
                continue;
            }
            match self
                .tunnels
                .get_mut(cluster)
                .and_then(|tunnel| tunnel.sent.remove(&frame.id))
            {
                Some(operation) => self.receive_outcome(cluster, operation, &frame),
                None => self.receive_push(cluster, &frame),
            }
        }
        Ok(())
    }

    fn receive_outcome(&mut self, cluster: &Arc<str>, mut operation: Operation, frame: &Envelope<'_>) {
        if operation.is_publish() {
            self.lane(&operation).in_flight -= 1;
        }
        if frame.kind == EnvelopeKind::Redirect {
            operation.redirect = Some(frame.note.into());
            let why = "the clusters disagree about the stream's writer; check it with `mainstem mirror ls`";
            return self.retry(operation, &ApiError::new(503, 10008, why));
        }
        if frame.kind != EnvelopeKind::Response {
            return operation.fail(&serde_json::from_str(frame.note).unwrap_or_else(ApiError::bad_request));
        }
        if operation.route.call.kind == Kind::Pull && !frame.note.is_empty() {
            // The stream has failed over, and the note names the new writer.
            if let Some(tunnel) = self.tunnels.get(cluster) {
                Envelope::new(EnvelopeKind::Cancel, operation.id).send(&tunnel.requests.0);
            }
            operation.reroute(frame.note);
            return self.delayed.push(operation);
        }
        if operation.is_publish() {
            self.forwarder.is_stuck.store(false, Relaxed);
            // A note marks the empty confirmation of a message in an atomic batch.
            if frame.message.payload.is_empty() && frame.note.is_empty() {
                return;
            }
        } else if operation.subject.starts_with("$JS.API.CONSUMER.INFO.") {
            let config = config_in(frame.message.payload);
            if config.is_push() {
                self.add_deliver_subject(&config.deliver_subject, cluster, config.is_ordered());
            }
        }
        let access = &self.forwarder.client.access;
        let mut response = Message {
            namespace: &access.namespace,
            subject: &operation.reply,
            ..frame.message
        };
        if response.requester().is_some() {
            // The user has another name in the other cluster.
            response.stored_subject = access.context.user();
        }
        self.forwarder
            .nats
            .bus
            .publish_in_cluster(&response, &mut self.publisher);
        let Some(tunnel) = self.tunnels.get_mut(cluster) else {
            return;
        };
        if continues_batch(&mut operation, &frame.message) || !operation.record(&frame.message) {
            tunnel.sent.insert(operation.id, operation);
        } else if matches!(operation.route.call.kind, Kind::Pull | Kind::Ack) {
            Envelope::new(EnvelopeKind::Cancel, operation.id).send(&tunnel.requests.0);
        }
    }

    /// Queues an operation that had no effect again, or reports `error` if it is too old.
    fn retry(&mut self, operation: Operation, error: &ApiError) {
        if operation.is_publish() {
            let lane = self.lane(&operation);
            (lane.cluster, lane.is_delayed) = (None, true);
        }
        if operation.queued.elapsed() > REDIRECT_TIMEOUT {
            operation.fail(error);
        } else if operation.is_publish() {
            self.lane(&operation).queue.insert(operation.id, operation);
        } else {
            self.delayed.push(operation);
        }
    }

    /// A write whose outcome is unknown is never sent again, because it could then be stored twice.
    fn close(&mut self, cluster: &Arc<str>, error: ServiceError) {
        let Some(tunnel) = self.tunnels.remove(cluster) else {
            return;
        };
        tunnel.requests.0.abort(&[]);
        let is_unknown = error.retry == RetryClass::MayHaveHappened;
        let unsent = if is_unknown {
            ApiError::new(503, 10008, &error.message)
        } else {
            error.clone().into()
        };
        self.failures
            .insert(cluster.clone(), (Instant::now() + REOPEN_DELAY, unsent));
        let error = ApiError::from(error);
        for operation in tunnel.sent.into_values() {
            if operation.is_publish() {
                self.lane(&operation).in_flight -= 1;
            }
            if operation.pull.is_some() && error.code == 503 {
                operation.expire();
            } else if is_unknown && operation.route.call.kind != Kind::Read {
                operation.fail(&error);
            } else {
                self.retry(operation, &error);
            }
        }
        self.interrupt_subscriptions(cluster);
    }
}
