//! Retries the API requests that a region failover has rejected without effect, and reroutes waiting pull requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::call::Call;
use super::locate::Locator;
use super::operation::{Operation, Route};
use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::jetstream::Upstream;
use crate::jetstream::api::{Account, PULL_PREFIX};
use crate::jetstream::delivery::{Key, Pull};
use crate::jetstream::error::ApiResult;

/// Time for which a request waits for a new writer. Most clients time out after 5 s, and do not expect a later effect.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns the ID in the reply subject of a request that arrived through a tunnel.
fn operation_id(reply: &str) -> Option<u64> {
    reply.split('.').nth(2)?.parse().ok()
}

impl Upstream {
    /// Returns a pull request to its connection's forwarder, which sends the unused part to the cluster `writer`.
    pub(in crate::jetstream) fn reroute_pull(&self, consumer: &Key, pull: Pull, writer: &str) {
        match self {
            Self::Client(forwarder) => {
                let subject = &format!("$JS.API.{PULL_PREFIX}{}.{}", consumer.stream, consumer.name);
                let route = Route {
                    call: Call::parse(subject, &[]),
                    domain: None,
                };
                let message = Message {
                    namespace: &consumer.namespace,
                    subject,
                    reply: &pull.reply,
                    ..Message::default()
                };
                let mut operation = Operation::new(forwarder, Arc::new(route), &message);
                operation.pull = Some(Box::new(pull));
                operation.reroute(writer);
                if forwarder.has_capacity_for(&operation) {
                    forwarder.submit(|input| input.operations.push(operation));
                } else {
                    operation.expire();
                }
            }
            Self::Tunnel(outbox) => {
                // The client's node reroutes a pull whose response names the new writer. Nodes of release 0.4.0 send and
                // expect this form instead of a `Redirect`.
                let Some(id) = operation_id(&pull.reply) else { return };
                let headers = &pull.expired().finish();
                Envelope::new(EnvelopeKind::Response, id)
                    .with_message(Message {
                        headers,
                        ..Message::default()
                    })
                    .with_note(writer)
                    .send(outbox);
            }
        }
    }
}

impl Account<'_> {
    /// Like [`call`](Self::call), but follows a failover. Returns `None` if `upstream` has taken the request back.
    pub(in crate::jetstream) async fn call_writer(
        self,
        upstream: &Upstream,
        tokens: &[&str],
        reply: &str,
        body: &[u8],
        has_domain: bool,
    ) -> Option<(&'static str, ApiResult)> {
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        loop {
            let (kind, result) = self.call(tokens, body, has_domain).await;
            if !result.as_ref().is_err_and(|error| error.needs_writer) || Instant::now() >= deadline {
                return Some((kind, result));
            }
            let (namespace, subject) = (&self.access.namespace, &format!("$JS.API.{}", tokens.join(".")));
            let call = Call::parse(subject, body);
            let is_local = self.nats.remote_writer(namespace, &call.stream).is_none();
            sleep(RETRY_DELAY).await;
            let has_moved = Locator::default().locate(self, &call, has_domain).await.is_some();
            if call.stream.is_empty()
                || !(is_local || has_moved || self.nats.remote_writer(namespace, &call.stream).is_none())
            {
                // The request addresses the mirror itself, so a retry would fail too.
                return Some((kind, result));
            }
            let own = self.nats.bus.hello().cluster.clone();
            match upstream {
                Upstream::Client(forwarder) if has_moved => {
                    let route = Arc::new(Route {
                        call,
                        domain: has_domain.then(|| own.into()),
                    });
                    let message = Message {
                        namespace,
                        subject,
                        reply,
                        payload: body,
                        ..Message::default()
                    };
                    let operation = Operation::new(forwarder, route, &message);
                    forwarder.submit(|input| input.operations.extend([operation]));
                    return None;
                }
                Upstream::Client(_) => {}
                Upstream::Tunnel(outbox) => {
                    // The other cluster resends the request, and the tunnel's host then locates the writer.
                    let id = operation_id(reply)?;
                    Envelope::new(EnvelopeKind::Redirect, id).with_note(&own).send(outbox);
                    return None;
                }
            }
        }
    }
}
