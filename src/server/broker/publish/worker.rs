//! The per-shard publish worker. It combines queued batches into log entries and returns their outcomes in order.
//!
//! # Batching
//!
//! The mailbox fills while log entries are in flight, so entries grow with the load. A batch that arrives at an idle
//! worker is proposed immediately. Each entry and the whole pipeline are limited in bytes and in estimated work,
//! because other streams in the same Raft group wait behind them.
//!
//! # Forwarding and retries
//!
//! If another node leads the group, each entry is forwarded to that node. After a leader change, the worker first
//! waits for the outcome of everything in flight. It then resends, in order, every batch that was certainly not stored
//! or that has a producer sequence. A producer therefore sees a failover only as latency. The Rust client could do
//! these retries, but other clients and unary publishes rely on the server.
//!
//! If any attempt may have stored a batch, the failure of a later attempt never reports it as not stored.
//!
//! A batch that has not been proposed when its session or request ends is dropped. Otherwise it could be stored after
//! its producer has resumed and has been told which batches were stored.
//!
//! A batch that times out fails with an unknown outcome. To keep responses in order, the producer's later batches also
//! fail until it resends the batch that timed out. See `UnknownOutcomes`.
//!
//! # Shard moves
//!
//! To move a shard, its old Raft group commits a *seal* entry and rejects all later batches as moved. The worker
//! resends these batches as soon as the catalog shows that the new group owns the shard. Order and deduplication are
//! preserved, because the seal follows all stored batches in the old group's log, and producer sequences move with the
//! shard.

mod entry;
mod linger;
mod outcome;
mod overdue;
mod standby;
mod unknown_outcomes;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::linger::Linger;
use self::unknown_outcomes::UnknownOutcomes;
use super::forward::{EntryOutcome, call_failed, forwarded_outcome, wait_for_route};
use super::forwarder::RELAY_TIMEOUT;
use super::ingest::{ClosedProducers, Ingests, Item, ReplyTo, is_query};
use crate::base::budget::BytePermit;
use crate::base::clock::Clock;
use crate::base::mailbox::Receiver;
use crate::base::{Backoff, RetryClass};
use crate::error::PublishError;
use crate::machine::GroupOutcome;
use crate::metrics::BrokerMetrics;
use crate::model::{GroupId, NodeId, ShardId, micros};
use crate::raft::transport::Peers;
use crate::raft::{Applied, Footprint, Group, InFlightGuard, Pending, ProposeError, Urgency};
use crate::router::{DISK_POLL_INTERVAL, Route, Router};
use crate::wire::internal as pb;

/// Time that a batch waits for a leader to accept it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a batch waits if the group has no quorum. Clients are promised a response within two seconds.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_millis(1_700);
/// Time to wait for a forwarded entry to be written to the peer connection.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The send timeout for a connection that is known to be down. It is shorter, because other batches wait behind the
/// entry.
const DISCONNECTED_SEND_TIMEOUT: Duration = Duration::from_millis(200);
/// Initial delay between attempts. The delay doubles up to [`RETRY_DELAY_MAX`], and ends early if a new leader is
/// found.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// During a shard move, the time to wait for the new Raft group to take over the shard before trying the old group
/// again.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which overdue log entries are checked for progress.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A worker exits after an interval without a batch. The same timer detects overdue entries, which limits the interval.
const IDLE_CHECK_INTERVAL: Duration = NO_QUORUM_TIMEOUT;

/// A batch that the worker has taken from the mailbox.
struct PendingBatch {
    item: pb::PublishItem,
    submitted: std::time::Instant,
    /// The channel for the outcome, and the batch's reserved memory. `None` once the outcome has been sent.
    reply: Option<(ReplyTo, BytePermit)>,
    relayed: bool,
    /// The time after which the batch must not be proposed. See [`Item::deadline`].
    deadline: Option<std::time::Instant>,
    /// This item is not a batch, but a resuming producer's query for its last used producer sequence.
    is_query: bool,
    /// An earlier attempt may have stored the batch.
    uncertain: bool,
    /// The batch was forwarded without a response, so the other node may still store it later.
    may_be_in_transit: bool,
    /// Estimated work of applying the batch. Set when the batch is added to a log entry.
    work: u32,
}

impl PendingBatch {
    /// Returns the producer ID, epoch and sequence of a batch that a client sent to this node. Returns `None` for
    /// batches forwarded by another node and for producer queries.
    fn stamp(&self) -> Option<&pb::ProducerStamp> {
        if self.relayed || self.is_query {
            return None;
        }
        self.item.producer.as_ref()
    }

    /// Returns `true` if no caller is waiting for the batch and no attempt can have stored it.
    fn is_abandoned(&self) -> bool {
        let reply = self.reply.as_ref();
        !self.uncertain && reply.is_some_and(|(reply, _)| reply.is_abandoned())
    }

    /// Returns the time left until the batch's deadline. The value is sent along when the batch is forwarded to the
    /// leader. See [`pb::RelayPublish::within_us`].
    fn within_us(&self) -> u64 {
        let left = |until: std::time::Instant| until.saturating_duration_since(std::time::Instant::now());
        self.deadline.map_or(0, |until| micros(left(until)).max(1))
    }

    fn producer(&self) -> Option<(u64, u64)> {
        self.item.producer.as_ref().map(|p| (p.producer_id, p.epoch))
    }
}

impl From<Item> for PendingBatch {
    fn from(item: Item) -> Self {
        Self {
            is_query: is_query(item.producer.as_ref()),
            item: pb::PublishItem {
                batch: item.batch,
                digest: item.digest,
                producer: item.producer,
                expect: item.expect,
                stream_revision: item.stream_revision.get(),
                closed: Vec::new(),
                source: item.source,
                divisible: item.options.divisible,
                atomic: item.options.atomic,
                increments: item.options.increments,
                instructions: item.options.instructions,
                waited: None,
                ids_share: None,
                work: item.options.work,
                earlier_settled: item.options.earlier_settled,
            },
            submitted: item.reply.submitted,
            reply: Some((item.reply, item.permit)),
            relayed: item.relayed,
            deadline: item.deadline,
            uncertain: false,
            may_be_in_transit: false,
            work: 0,
        }
    }
}

enum Sent {
    Local(Pending),
    Remote(BoxFuture<'static, EntryOutcome>),
}

struct InFlight {
    group: GroupId,
    /// The node that the entry was forwarded to, or `None` if it was not forwarded.
    to: Option<NodeId>,
    sent: Sent,
    /// The entry was proposed or sent, so it may be in the log.
    was_sent: bool,
    since: Instant,
    batches: Vec<PendingBatch>,
    /// Tells the shard's consumers that a publish is in flight.
    _in_flight: Option<InFlightGuard>,
}

pub(crate) struct Worker {
    shard: ShardId,
    /// The group to use if the shard is not in this node's view of the catalog, for example right after startup.
    fallback_group: GroupId,
    router: Arc<Router>,
    clock: Clock,
    metrics: Arc<BrokerMetrics>,
    inbox: Receiver<Item>,
    in_flight: VecDeque<InFlight>,
    /// Batches to resend, in order, once nothing is in flight.
    failed: VecDeque<PendingBatch>,
    /// Batches to send before those in the mailbox.
    retries: VecDeque<PendingBatch>,
    /// Nothing is sent before this time.
    resume: Option<Instant>,
    /// During a shard move, the new Raft group. Nothing is sent until that group owns the shard.
    target: Option<GroupId>,
    backoff: Backoff,
    /// Number of consecutive checks that found the leader or quorum unreachable.
    failed_checks: u32,
    unknown_outcomes: UnknownOutcomes,
    replicas: Arc<crate::Replicas>,
    unconfirmed: standby::Unconfirmed,
    linger: Linger,
    closed: ClosedProducers,
}

impl Worker {
    pub fn new(
        shard: ShardId,
        first_group: GroupId,
        publishes: &super::Publishes,
        inbox: Receiver<Item>,
        closed: ClosedProducers,
    ) -> Self {
        Self {
            shard,
            fallback_group: first_group,
            router: publishes.router.clone(),
            clock: publishes.clock.clone(),
            metrics: publishes.metrics.clone(),
            replicas: publishes.replicas.clone(),
            unconfirmed: standby::Unconfirmed::default(),
            inbox,
            in_flight: VecDeque::new(),
            failed: VecDeque::new(),
            retries: VecDeque::new(),
            resume: None,
            target: None,
            backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            failed_checks: 0,
            unknown_outcomes: UnknownOutcomes::default(),
            linger: Linger::default(),
            closed,
        }
    }

    fn group(&self) -> GroupId {
        self.router.view.owner_of(self.shard).unwrap_or(self.fallback_group)
    }

    /// Returns `true` if a new worker could replace this one.
    fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
            && self.failed.is_empty()
            && self.retries.is_empty()
            && self.unconfirmed.is_empty()
            && self.unknown_outcomes.is_expired()
    }

    fn next_check(&self) -> Instant {
        let now = Instant::now();
        self.in_flight.front().map_or(now + IDLE_CHECK_INTERVAL, |oldest| {
            (oldest.since + NO_QUORUM_TIMEOUT).max(now + PROGRESS_CHECK_INTERVAL)
        })
    }

    pub async fn run(mut self, ingests: Weak<Mutex<Ingests>>, token: CancellationToken) {
        let mut check = std::pin::pin!(tokio::time::sleep_until(self.next_check()));
        let mut cancelled = std::pin::pin!(token.cancelled());
        let mut was_used = false;
        loop {
            if self.in_flight.is_empty() {
                while let Some(waiting) = self.failed.pop_back() {
                    self.retries.push_front(waiting);
                }
            }
            let group = self.group();
            let waits_for_disk = self.router.waits_for_disk(group);
            let linger_until = self
                .in_flight
                .back()
                .and_then(|_| self.linger.waits_until(Instant::now()));
            let full = waits_for_disk || linger_until.is_some() || self.is_pipeline_full();
            let held = self.resume.is_some();
            if !full && !held && !self.retries.is_empty() {
                self.send(None).await;
                if token.is_cancelled() {
                    break;
                }
                continue;
            }
            let settled = self.in_flight.is_empty();
            tokio::select! {
                biased;
                (waiting, group, answer) = next_outcome(&mut self.in_flight) => self.finish(waiting, group, answer),
                at = self.unconfirmed.next() => self.release(at),
                item = self.inbox.recv(), if !full && !held => match item {
                    Some(item) => {
                        was_used = true;
                        self.send(Some(item.into())).await;
                    }
                    None => break,
                },
                () = wait_for_route(&self.router, self.shard, group, self.target, self.resume), if held && settled => {
                    self.resume = None;
                    self.target = None;
                }
                () = &mut check => {
                    if !self.router.is_standalone() {
                        self.check_progress();
                    }
                    if !std::mem::take(&mut was_used) && self.is_idle() {
                        Ingests::retire(&ingests, self.shard, &self.closed, &self.inbox);
                    }
                    check.as_mut().reset(self.next_check());
                }
                () = async { tokio::time::sleep(DISK_POLL_INTERVAL).await }, if waits_for_disk => {}
                () = async { tokio::time::sleep_until(linger_until.unwrap_or_else(Instant::now)).await }, if linger_until.is_some() => {}
                () = &mut cancelled => break,
            }
        }
        // Fail the queued batches as not stored, and wait for the outcome of those in flight.
        self.inbox.close();
        while let Ok(Some(item)) = self.inbox.try_recv() {
            self.complete(item.into(), Err(PublishError::Stopping));
        }
        for waiting in std::mem::take(&mut self.retries) {
            self.complete(waiting, Err(PublishError::Stopping));
        }
        while !self.in_flight.is_empty() {
            let (waiting, group, answer) = next_outcome(&mut self.in_flight).await;
            self.finish(waiting, group, answer);
        }
        for waiting in std::mem::take(&mut self.failed) {
            self.complete(waiting, Err(PublishError::Stopping));
        }
        self.release(None);
    }

    /// Returns the next batch to send, retries first.
    fn next(&mut self) -> Option<PendingBatch> {
        let again = self.retries.pop_front();
        again.or_else(|| self.inbox.try_recv().ok().flatten().map(PendingBatch::from))
    }

    /// Returns `true` if the batch's producer must first resend an earlier batch.
    fn is_blocked(&self, waiting: &PendingBatch) -> bool {
        waiting
            .stamp()
            .is_some_and(|stamp| self.unknown_outcomes.is_blocked(stamp))
    }

    /// Prepares a batch for sending. If an earlier attempt had an unknown outcome, marks the batch as possibly stored.
    fn begin_attempt(&mut self, mut waiting: PendingBatch) -> PendingBatch {
        let was_unknown = waiting.stamp().is_some_and(|stamp| self.unknown_outcomes.take(stamp));
        waiting.uncertain |= was_unknown;
        waiting
    }

    fn no_leader(&self) -> PublishError {
        let group = self.group();
        ProposeError::NotLeader { group, leader: None }.into()
    }

    /// Combines waiting batches into one log entry, and proposes or forwards it. `first` is a batch just taken from the
    /// mailbox, and must be `None` if retries are waiting.
    async fn send(&mut self, first: Option<PendingBatch>) {
        let group = self.group();
        let waiting = self.build_entry(first);
        if waiting.is_empty() {
            return;
        }
        match self.router.route(group) {
            // Do not propose without a quorum. A batch that was never proposed is certainly not stored, and can be
            // retried if the quorum recovers.
            Route::Local(replica) if self.router.without_quorum(group).is_some() => {
                self.enqueue_send_failure(waiting, replica.id, self.no_leader());
            }
            Route::Local(replica) => self.propose(&replica, waiting).await,
            Route::Remote(node) => {
                let own = self.reject_forwarded(waiting);
                if !own.is_empty()
                    && let Some(peers) = self.router.peers.clone()
                {
                    self.relay(&peers, node, group, own).await;
                }
            }
            Route::NoLeader => {
                let own = self.reject_forwarded(waiting);
                if !own.is_empty() {
                    self.enqueue_send_failure(own, group, self.no_leader());
                }
            }
        }
    }

    /// Fails the batches that other nodes forwarded to this node, because a batch must not be forwarded twice. Returns
    /// the remaining batches.
    fn reject_forwarded(&mut self, waiting: Vec<PendingBatch>) -> Vec<PendingBatch> {
        let (relayed, own): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|w| w.relayed);
        let group = self.group();
        for waiting in relayed {
            let leader = self
                .router
                .groups
                .get(group)
                .and_then(|g| g.watch_leader().borrow().leader);
            self.complete(waiting, Err(ProposeError::NotLeader { group, leader }.into()));
        }
        own
    }

    /// Converts batches to their form in a log entry. The list of producers that have closed their sessions is attached
    /// to the first batch.
    fn items_of(&self, waiting: &mut [PendingBatch]) -> Vec<pb::PublishItem> {
        let mut items: Vec<_> = waiting.iter_mut().map(|w| std::mem::take(&mut w.item)).collect();
        if let Some(first) = items.first_mut() {
            first.closed.extend(self.closed.take());
        }
        items
    }

    async fn propose(&mut self, replica: &Group, mut waiting: Vec<PendingBatch>) {
        let here = self.router.groups.directory().get(self.shard);
        if let Some(error) = here.as_ref().and_then(|shared| self.standby_outage(shared)) {
            return self.enqueue_send_failure(waiting, replica.id, error);
        }
        let work = waiting.iter().map(entry::bundle_work).sum();
        let mut items = self.items_of(&mut waiting);
        let ids_share = self.router.groups.directory().id_budget.share();
        items.iter_mut().for_each(|item| item.ids_share = ids_share);
        self.metrics
            .record_entry(items.len(), items.iter().map(|i| i.batch.len()).sum());
        self.clock.settled().await;
        if here
            .as_ref()
            .is_some_and(|shared| shared.positions().standby.required_from.is_some())
        {
            replica.release_commit(None);
        }
        let remembered = here.as_ref().map_or(0, |shared| shared.positions().duplicate_window_us);
        let command = pb::GroupCommand {
            feature_level: self.router.view.feature_level(),
            op: Some(pb::group_command::Op::Publish(pb::Publish {
                shard_id: self.shard.get(),
                time_us: self.clock.now_us(),
                items,
                window_us: self.clock.dedup_now_us(remembered),
            })),
        };
        let retention = self
            .router
            .view
            .stream_of(self.shard)
            .map(|stream| stream.spec.retention());
        let footprint = Footprint::of_publish(command.feature_level, self.shard, work)
            .map(|footprint| footprint.with_retention(retention));
        let bytes: Bytes = command.encode_to_vec().into();
        // A standalone node never resends a batch, so it does not keep the bytes.
        if self.router.peers.is_some()
            && let Some(pb::group_command::Op::Publish(publish)) = command.op
        {
            for (waiting, item) in waiting.iter_mut().zip(publish.items) {
                waiting.item = item;
            }
        }
        // A waiting consumer claims these messages as soon as they are proposed. Its claim should share their round.
        let is_awaited = here.as_ref().is_some_and(|shared| shared.in_flight.is_awaited());
        let urgency = if is_awaited { Urgency::Corked } else { Urgency::Urgent };
        match replica.stage(bytes, footprint, urgency).await {
            Ok(pending) => self.in_flight.push_back(InFlight {
                group: replica.id,
                to: None,
                sent: Sent::Local(pending),
                was_sent: true,
                since: Instant::now(),
                batches: waiting,
                _in_flight: here.map(|shared| shared.in_flight.begin()),
            }),
            Err(e) => self.enqueue_send_failure(waiting, replica.id, e.into()),
        }
        if is_awaited {
            tokio::task::yield_now().await;
            replica.flush_deferred();
        }
    }

    async fn relay(&mut self, peers: &Peers, node: NodeId, group: GroupId, mut waiting: Vec<PendingBatch>) {
        let items = self.items_of(&mut waiting);
        let call = pb::RelayPublish {
            group_id: group.get(),
            shard_id: self.shard.get(),
            items,
            feature_level: self.router.view.feature_level(),
            within_us: waiting.iter().map(PendingBatch::within_us).collect(),
            bundle: Vec::new(),
        };
        let router = self.router.clone();
        let timeout = if router.is_disconnected(node) {
            DISCONNECTED_SEND_TIMEOUT
        } else {
            SEND_TIMEOUT
        };
        let sent = router.forwarders.send(peers, node, &call, timeout).await;
        for (waiting, item) in waiting.iter_mut().zip(call.items) {
            waiting.item = item;
        }
        match sent {
            Ok(response) => {
                let answer = async move { forwarded_outcome(&router, node, group, response.await) };
                self.in_flight.push_back(InFlight {
                    group,
                    to: Some(node),
                    sent: Sent::Remote(answer.boxed()),
                    was_sent: true,
                    since: Instant::now(),
                    batches: waiting,
                    _in_flight: None,
                });
            }
            Err(e) => self.enqueue_send_failure(waiting, group, call_failed(&router, node, group, &e)),
        }
    }

    /// Fails batches that could not be sent. The failure is queued behind the log entries in flight, so that responses
    /// stay in order.
    fn enqueue_send_failure(&mut self, waiting: Vec<PendingBatch>, group: GroupId, error: PublishError) {
        self.in_flight.push_back(InFlight {
            group,
            to: None,
            was_sent: error.retry_class() == RetryClass::MayHaveHappened,
            sent: Sent::Remote(std::future::ready(EntryOutcome::All(error)).boxed()),
            since: Instant::now(),
            batches: waiting,
            _in_flight: None,
        });
    }

    fn finish(&mut self, waiting: Vec<PendingBatch>, group: GroupId, result: EntryOutcome) {
        match result {
            EntryOutcome::Each(outcomes) => {
                let mut outcomes = outcomes.into_iter();
                for waiting in waiting {
                    let outcome = outcomes.next();
                    let outcome = outcome.unwrap_or_else(|| Err(ProposeError::Unknown { group }.into()));
                    self.handle_outcome(waiting, outcome);
                }
            }
            EntryOutcome::All(error) => {
                for waiting in waiting {
                    self.handle_outcome(waiting, Err(error.clone()));
                }
            }
            EntryOutcome::NoResponse(error) => {
                for mut waiting in waiting {
                    waiting.may_be_in_transit = true;
                    self.handle_outcome(waiting, Err(error.clone()));
                }
            }
            EntryOutcome::NoShard => {
                let error = self.missing_shard_error();
                for waiting in waiting {
                    self.handle_outcome(waiting, Err(error.clone()));
                }
            }
        }
        // If the shard is moving to the group that was just tried, the responding node is lagging. Do not wait for that
        // group to take over the shard.
        self.target = self.target.filter(|target| !self.failed.is_empty() && *target != group);
        if !self.failed.is_empty() && self.resume.is_none() {
            let pause = match self.target {
                Some(target) if target != self.group() => ADOPTION_TIMEOUT,
                Some(_) => Duration::ZERO,
                None => self.backoff.next_delay(),
            };
            self.resume = Some(Instant::now() + pause);
        }
    }

    /// Returns the error for a shard that is not in the expected Raft group, because the shard was moved or removed.
    fn missing_shard_error(&self) -> PublishError {
        let view = &self.router.view;
        match view.owner_of(self.shard) {
            Some(to) if view.is_in_use(self.shard) => PublishError::Moved { to },
            Some(_) | None => PublishError::Removed,
        }
    }
}

/// Waits for the outcome of the oldest in-flight log entry. Never completes if `in_flight` is empty.
async fn next_outcome(in_flight: &mut VecDeque<InFlight>) -> (Vec<PendingBatch>, GroupId, EntryOutcome) {
    let Some(front) = in_flight.front_mut() else {
        return std::future::pending().await;
    };
    // Cancel safety: the entry is removed from the queue only after the await completes.
    let answer = match &mut front.sent {
        Sent::Local(pending) => match pending.wait().await {
            Ok((_, _, Applied::Command(GroupOutcome::Published(outcomes)))) => {
                EntryOutcome::Each(outcomes.into_iter().map(Ok).collect())
            }
            Ok((_, _, Applied::Command(GroupOutcome::Moved { to }))) => EntryOutcome::All(PublishError::Moved { to }),
            Ok((_, _, Applied::Command(GroupOutcome::NoShard))) => EntryOutcome::NoShard,
            // Applying a publish never returns these outcomes.
            Ok((_, _, Applied::Command(_) | Applied::Done)) => EntryOutcome::All(PublishError::Removed),
            Err(e) => EntryOutcome::All(e.into()),
        },
        Sent::Remote(answer) => answer.await,
    };
    match in_flight.pop_front() {
        Some(front) => (front.batches, front.group, answer),
        None => (Vec::new(), GroupId::META, answer),
    }
}
