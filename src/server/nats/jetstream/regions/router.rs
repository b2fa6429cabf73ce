//! Separates a connection's local operations from those that may belong to another cluster, without waiting.

use std::sync::Arc;

use mainstem_protocol::kv::BucketName;

use super::call::{Call, Kind};
use super::forwarder::Forwarder;
use super::operation::{Operation, Route};
use crate::bus::{Message, Publisher};
use crate::jetstream::Session;
use crate::jetstream::error::ApiError;
use crate::jetstream::publish::is_fast_batch;
use crate::service::StreamView;

/// A stream whose publishes go through the forwarder.
pub(crate) struct Destination(Arc<Route>);

impl Destination {
    pub fn stream(&self) -> &str {
        &self.0.call.stream
    }
}

pub(crate) struct Router {
    pub forwarder: Arc<Forwarder>,
    /// The operations of the current read.
    operations: Vec<Operation>,
    /// The streams with unfinished publishes, which later operations must not overtake. Each publish holds its route.
    routes: std::collections::BTreeMap<String, Arc<Route>>,
}

impl Router {
    pub fn new(forwarder: Arc<Forwarder>) -> Self {
        Self {
            forwarder,
            operations: Vec::new(),
            routes: Default::default(),
        }
    }

    fn has_publishes(&self, stream: &str) -> bool {
        self.routes
            .get(stream)
            .is_some_and(|route| route.domain.is_none() && Arc::strong_count(route) > 1)
    }

    fn route(&mut self, stream: &str, domain: Option<Arc<str>>) -> Destination {
        if let Some(route) = self.routes.get(stream).filter(|route| route.domain == domain) {
            return Destination(route.clone());
        }
        let route = Arc::new(Route {
            call: Call::new(Kind::Publish, stream, ""),
            domain,
        });
        if !self.has_publishes(stream) {
            self.routes.insert(stream.to_owned(), route.clone());
        }
        Destination(route)
    }

    /// Returns `None` if a publish is stored locally or not at all. `local` is the local stream that has its subject.
    pub fn destination(&mut self, local: Option<&StreamView>, message: &Message<'_>) -> Option<Destination> {
        if let Some(stream) = local {
            let is_forwarded = stream.written_elsewhere().is_some() || self.has_publishes(&stream.spec.name);
            return is_forwarded.then(|| self.route(&stream.spec.name, None));
        }
        let nats = &self.forwarder.nats;
        let remote = nats
            .service
            .remote_stream_by_subject(message.namespace, message.subject)?;
        if !remote.shared && !nats.regions.subjects.stores_messages(&remote.cluster) {
            return None;
        }
        // Unless the name refers to that stream here, the cluster must be selected.
        let needs_domain = nats.remote_writer(message.namespace, &remote.name).as_ref() != Some(&remote.cluster);
        Some(self.route(&remote.name, needs_domain.then_some(remote.cluster)))
    }

    pub fn store(&mut self, destination: Destination, message: &Message<'_>, is_denied_locally: bool) {
        let mut operation = Operation::new(&self.forwarder, destination.0, message);
        operation.is_denied_locally = is_denied_locally;
        if is_fast_batch(message.reply) {
            let why = "fast batches are supported only in the cluster that writes the stream";
            return operation.fail(&ApiError::new(400, 10205, why));
        }
        self.push(operation);
    }

    fn push(&mut self, operation: Operation) {
        if self.forwarder.has_capacity_for(&operation) {
            return self.operations.push(operation);
        }
        let why = "too many operations are waiting for other clusters; check the links with `mainstem gateway ls`";
        operation.fail(&ApiError::new(503, 10008, why));
    }

    /// Takes an operation unless it is certainly local.
    fn divert(&mut self, message: &Message<'_>, domain: Option<Arc<str>>) -> bool {
        let (nats, call) = (&self.forwarder.nats, Call::parse(message.subject, message.payload));
        let is_taken = domain
            .as_ref()
            .is_some_and(|domain| **domain != *nats.bus.hello().cluster)
            || nats.remote_writer(message.namespace, &call.stream).is_some()
            || self.has_publishes(&call.stream);
        if is_taken {
            self.push(Operation::new(
                &self.forwarder,
                Arc::new(Route { call, domain }),
                message,
            ));
        }
        is_taken
    }

    /// Like [`divert`](Self::divert), for a reply to a consumer. It returns to the cluster that requested it.
    fn divert_reply(&mut self, message: &Message<'_>, key: &str) -> bool {
        self.divert(message, self.forwarder.origin(key).map(|origin| origin.cluster))
    }

    fn is_domain(&self, name: &str) -> bool {
        let nats = &self.forwarder.nats;
        nats.bus.hello().cluster == name || nats.regions.links.clusters().iter().any(|cluster| cluster == name)
    }

    /// Takes a message if it is addressed to JetStream. The cluster that executes it checks its permissions.
    pub fn intercept(&mut self, session: &mut Session, message: &Message<'_>) -> bool {
        let Some(subject) = message.subject.strip_prefix("$JS.") else {
            return false;
        };
        if let Some(ack) = subject.strip_prefix("ACK.") {
            session.acks.add(&session.caller, ack, message, |address| {
                self.divert_reply(message, address)
            });
        } else if subject.starts_with("API.") {
            if !self.divert(message, None) {
                session.execute(message, false);
            }
        } else if let Some((domain, call)) = subject.split_once(".API.").filter(|(name, _)| self.is_domain(name)) {
            self.intercept_in_domain(
                session,
                domain.into(),
                &Message {
                    subject: call,
                    ..*message
                },
            );
        } else if subject.starts_with("FC.") && message.payload.is_empty() {
            if !self.divert_reply(message, message.subject) {
                session.execute(message, false);
            }
            return true;
        } else {
            return false;
        }
        // The message is published only for tracing tools.
        if self.forwarder.client.access.is_open() {
            self.forwarder
                .nats
                .bus
                .publish_in_cluster(message, &mut Publisher::default());
        }
        true
    }

    /// The message's subject is the part after `$JS.DOMAIN.API.`.
    fn intercept_in_domain(&mut self, session: &mut Session, domain: Arc<str>, message: &Message<'_>) {
        if let Some((bucket, Some(_))) = BucketName::of_subject(message.subject) {
            let destination = self.route(&bucket.stream(), Some(domain));
            return self.store(destination, message, false);
        }
        let subject = &format!("$JS.API.{}", message.subject);
        let message = Message { subject, ..*message };
        if !self.divert(&message, Some(domain)) {
            session.execute(&message, true);
        }
    }

    /// Submits the collected operations. Flush the session first, because its publishes may precede a failover.
    pub async fn flush(&mut self) {
        self.routes.retain(|_, route| Arc::strong_count(route) > 1);
        if self.operations.is_empty() {
            return;
        }
        let operations = std::mem::take(&mut self.operations);
        let has_publishes = operations.iter().any(Operation::is_publish);
        self.forwarder.submit(|input| input.operations.extend(operations));
        if has_publishes {
            self.forwarder.pace().await;
        }
    }
}
