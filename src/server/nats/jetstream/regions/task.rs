//! Sends one connection's operations to their clusters, and relays the responses.

mod responses;
mod subscriptions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, SelectAll, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use self::subscriptions::RemoteSubscription;
use super::Requests;
use super::call::Kind;
use super::forwarder::Forwarder;
use super::locate::{Locator, is_mirror};
use super::operation::Operation;
use crate::bus::Publisher;
use crate::jetstream::error::ApiError;
use crate::jetstream::{Session, Upstream};
use crate::service::ServiceError;

/// Time for which an operation waits for an unreachable cluster. It lets a link move to another node.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between checks for ended subscriptions, lost subscriptions and idle tunnels.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Smaller IDs are reserved for [returned](super::forwarder::Input::returned) publishes.
const FIRST_ID: u64 = 1 << 32;

/// The ID of a tunnel, and its next chunk.
type Event = (u64, Result<Bytes, ServiceError>);

struct Tunnel {
    id: u64,
    requests: Requests,
    /// The operations that await a response, by ID.
    sent: BTreeMap<u64, Operation>,
    last_used: Instant,
}

/// A connection's publishes to one stream. They are in flight to at most one cluster, which preserves their order.
#[derive(Default)]
struct Lane {
    queue: BTreeMap<u64, Operation>,
    in_flight: usize,
    /// The cluster that accepts further publishes while some are in flight. `None` after it has returned one.
    cluster: Option<Arc<str>>,
    is_delayed: bool,
}

/// A stream and a domain.
type LaneKey = (String, Option<Arc<str>>);

pub(super) struct Task {
    forwarder: Arc<Forwarder>,
    /// Executes the operations that belong to this cluster.
    local: Session,
    locator: Locator,
    last_id: u64,
    last_returned_id: u64,
    lanes: BTreeMap<LaneKey, Lane>,
    /// The other operations that wait for a retry.
    delayed: Vec<Operation>,
    tunnels: BTreeMap<Arc<str>, Tunnel>,
    /// The clusters whose tunnels have failed, and when to try again.
    failures: BTreeMap<Arc<str>, (Instant, ApiError)>,
    responses: SelectAll<BoxStream<'static, Event>>,
    subscriptions: BTreeMap<u64, RemoteSubscription>,
    publisher: Publisher,
}

impl Task {
    pub fn new(forwarder: Arc<Forwarder>) -> Self {
        let mut publisher = Publisher::default();
        publisher.authorized = Some(forwarder.client.id);
        Self {
            local: Session::new(
                forwarder.nats.clone(),
                forwarder.client.clone(),
                Upstream::Client(forwarder.clone()),
            ),
            forwarder,
            locator: Locator::default(),
            last_id: FIRST_ID,
            last_returned_id: 0,
            lanes: BTreeMap::new(),
            delayed: Vec::new(),
            tunnels: BTreeMap::new(),
            failures: BTreeMap::new(),
            responses: SelectAll::new(),
            subscriptions: BTreeMap::new(),
            publisher,
        }
    }

    /// Continues after the client has disconnected, until its publishes and acks have been forwarded.
    pub async fn run(mut self) {
        let (mut next_retry, mut next_sweep) = (Instant::now(), Instant::now() + SWEEP_INTERVAL);
        let mut last_input = Instant::now();
        loop {
            let (input, now, mut requests) = (self.forwarder.take_input(), Instant::now(), Vec::new());
            if now >= next_retry {
                next_retry = now + RETRY_INTERVAL;
                requests = std::mem::take(&mut self.delayed);
                self.lanes.values_mut().for_each(|lane| lane.is_delayed = false);
            }
            for mut publish in input.returned {
                self.last_returned_id += 1;
                publish.id = self.last_returned_id;
                self.lane(&publish).queue.insert(publish.id, publish);
            }
            for mut operation in input.operations {
                (operation.id, last_input) = (self.next_id(), now);
                if operation.is_publish() {
                    self.lane(&operation).queue.insert(operation.id, operation);
                } else {
                    requests.push(operation);
                }
            }
            if input.has_subscribed {
                self.add_subscriptions();
            }
            self.dispatch(requests).await;
            if input.has_unsubscribed || now >= next_sweep {
                next_sweep = now + SWEEP_INTERVAL;
                self.sweep();
            }
            self.forwarder.progressed.notify_one();

            let must_retry = !self.delayed.is_empty() || self.lanes.values().any(|lane| !lane.queue.is_empty());
            let is_idle = !must_retry && self.responses.is_empty() && self.subscriptions.is_empty();
            // The delay keeps the local session, whose requests must observe its earlier acks.
            if is_idle && now > last_input + 4 * SWEEP_INTERVAL && self.forwarder.try_stop() {
                return;
            }
            self.wait(if must_retry { next_retry } else { next_sweep }).await;
        }
    }

    /// Responses are not read while the client is behind, which pauses its consumers in the other cluster.
    async fn wait(&mut self, deadline: Instant) {
        let is_congested = self.publisher.is_congested();
        let event = tokio::select! {
            Some(event) = self.responses.next(), if !is_congested => event,
            () = self.publisher.drained(), if is_congested => return,
            () = self.forwarder.filled.notified() => return,
            () = sleep_until(deadline) => return,
        };
        let bytes = event.1.as_ref().map_or(0, Bytes::len);
        self.receive(event);
        crate::bus::yield_after(bytes).await;
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn lane(&mut self, publish: &Operation) -> &mut Lane {
        let route = &publish.route;
        self.lanes
            .entry((route.call.stream.clone(), route.domain.clone()))
            .or_default()
    }

    /// Returns the tunnel to a cluster, and opens it if necessary.
    fn tunnel(&mut self, cluster: &Arc<str>) -> Result<&mut Tunnel, ApiError> {
        let (id, now) = (self.next_id(), Instant::now());
        let tunnel = match self.tunnels.entry(cluster.clone()) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                if let Some((_, error)) = self.failures.get(cluster).filter(|(until, _)| now < *until) {
                    return Err(error.clone());
                }
                let (requests, responses) = self.forwarder.account().open_tunnel(cluster)?;
                self.responses.push(responses.map(move |chunk| (id, chunk)).boxed());
                entry.insert(Tunnel {
                    id,
                    requests,
                    sent: BTreeMap::new(),
                    last_used: now,
                })
            }
        };
        tunnel.last_used = now;
        Ok(tunnel)
    }

    /// Returns the cluster that serves an operation, or `None` for this cluster.
    async fn target(&mut self, operation: &Operation) -> Option<Arc<str>> {
        let (account, route) = (self.forwarder.account(), &operation.route);
        match operation.redirect.as_ref().or(route.domain.as_ref()) {
            Some(cluster) if **cluster != *account.nats.bus.hello().cluster => Some(cluster.clone()),
            Some(_) | None => self.locator.locate(account, &route.call, route.domain.is_some()).await,
        }
    }

    /// Publishes are sent first, because a request must observe the earlier writes of its connection.
    async fn dispatch(&mut self, requests: Vec<Operation>) {
        let mut lanes = std::mem::take(&mut self.lanes);
        for ((stream, _), lane) in &mut lanes {
            self.dispatch_lane(stream, lane).await;
        }
        lanes.retain(|_, lane| lane.in_flight > 0 || !lane.queue.is_empty());
        self.lanes = lanes;
        for mut request in requests {
            let target = self.target(&request).await;
            if !request.refresh_pull() {
                request.expire();
                continue;
            }
            let unsent = match target {
                Some(cluster) => self.send_request(&cluster, request),
                None => Some(request),
            };
            if let Some(request) = unsent {
                self.local.execute(&request.message(), request.route.domain.is_some());
                if self.local.has_request() {
                    self.local.flush().await;
                }
            }
        }
        self.local.flush().await;
    }

    async fn dispatch_lane(&mut self, stream: &str, lane: &mut Lane) {
        let Some((_, first)) = lane.queue.first_key_value() else {
            return;
        };
        if lane.is_delayed {
            return;
        }
        if lane.in_flight == 0 {
            lane.cluster = self.target(first).await;
            if lane.cluster.is_none() {
                return self.store_locally(std::mem::take(&mut lane.queue)).await;
            }
            if self.awaits_returned(stream) {
                return;
            }
        }
        let Some(cluster) = &lane.cluster else { return };
        match self.tunnel(cluster) {
            Ok(tunnel) => {
                for (id, publish) in std::mem::take(&mut lane.queue) {
                    publish.envelope(lane.in_flight == 0).send(&tunnel.requests.0);
                    lane.in_flight += 1;
                    tunnel.sent.insert(id, publish);
                }
            }
            Err(error) => {
                self.forwarder.is_stuck.store(true, Relaxed);
                lane.is_delayed = true;
                while let Some(mut first) = lane.queue.first_entry() {
                    if keep_waiting(first.get_mut(), &error) {
                        break;
                    }
                    first.remove();
                }
            }
        }
    }

    /// Returns `true` while publishes from before a failover may still return from the local queue.
    fn awaits_returned(&self, stream: &str) -> bool {
        let (nats, namespace) = (&self.forwarder.nats, &self.forwarder.client.access.namespace);
        let copy = nats.service.stream_for_name(namespace, stream);
        copy.is_some_and(|copy| nats.appender.is_busy(&copy) && nats.remote_writer(namespace, stream).is_some())
            || self.forwarder.has_returned()
    }

    /// The publishes are dropped only after the flush, because the connection then stores later ones directly.
    async fn store_locally(&mut self, publishes: BTreeMap<u64, Operation>) {
        for publish in publishes.values() {
            let message = publish.message();
            match self
                .forwarder
                .nats
                .service
                .stream_for_subject(message.namespace, message.subject)
            {
                Some(stream) => self.local.store(stream, &message),
                None => publish.fail(&ApiError::no_stream()),
            }
        }
        self.local.flush().await;
    }

    /// Returns the request if a local mirror must serve it instead.
    fn send_request(&mut self, cluster: &Arc<str>, mut request: Operation) -> Option<Operation> {
        let route = request.route.clone();
        if !route.call.deliver_subject.is_empty() && self.tunnel(cluster).is_ok() {
            self.add_deliver_subject(&route.call.deliver_subject, cluster, route.call.kind == Kind::Read);
        }
        match self.tunnel(cluster) {
            Ok(tunnel) => {
                request.envelope(false).send(&tunnel.requests.0);
                if !request.reply.is_empty() {
                    tunnel.sent.insert(request.id, request);
                }
            }
            Err(error) => {
                let service = &self.forwarder.nats.service;
                let copy = service.stream_for_name(request.message().namespace, &route.call.stream);
                if route.call.kind == Kind::Read && route.domain.is_none() && copy.is_some_and(|copy| is_mirror(&copy))
                {
                    return Some(request);
                }
                if keep_waiting(&mut request, &error) {
                    self.delayed.push(request);
                }
            }
        }
        None
    }
}

/// Returns `true` if an operation that cannot be sent may wait for a retry. Otherwise reports the error.
fn keep_waiting(operation: &mut Operation, error: &ApiError) -> bool {
    operation.redirect = None;
    let may_wait = error.is_temporary() && operation.queued.elapsed() < UNREACHABLE_TIMEOUT;
    if !may_wait {
        operation.fail(error);
    }
    may_wait
}
