//! The publish queue of a shard. It combines queued batches into log entries and returns their outcomes in order.
//!
//! # Batching
//!
//! The queue has no task. Whenever it can send, it joins the next [round](super::rounds) of its group. It fills while log
//! entries are in flight, so entries grow with the load. Each entry and the whole pipeline are limited in bytes and in estimated work,
//! because other streams in the same Raft group wait behind them.
//!
//! # Forwarding and retries
//!
//! If another node leads the group, each entry is forwarded to that node. After a leader change, the queue first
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
//! To move a shard, its old Raft group commits a *seal* entry and rejects all later batches as moved. The queue
//! resends these batches as soon as the catalog shows that the new group owns the shard. Order and deduplication are
//! preserved, because the seal follows all stored batches in the old group's log, and producer sequences move with the
//! shard.

mod entry;
mod outcome;
mod overdue;
mod standby;
mod unknown_outcomes;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) use self::entry::{Entry, Ticket};
use self::unknown_outcomes::UnknownOutcomes;
use super::forward::{EntryOutcome, RELAY_TIMEOUT, wait_for_route};
use super::item::Item;
use super::rounds::{Member, Rounds};
use crate::base::Backoff;
use crate::error::PublishError;
use crate::model::{GroupId, NodeId, ShardId};
use crate::raft::{InFlightGuard, ProposeError};
use crate::wire::internal as pb;

/// Time that a batch waits for a leader to accept it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a batch waits if the group has no quorum. Clients are promised a response within two seconds.
pub(super) const NO_QUORUM_TIMEOUT: Duration = Duration::from_millis(1_700);
/// Maximum number of batches queued per shard. Further publishes are rejected and are safe to retry.
const WAITING_MAX: usize = 1_024;
/// Initial delay between attempts. The delay doubles up to [`RETRY_DELAY_MAX`], and ends early if a new leader is
/// found.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// During a shard move, the time to wait for the new Raft group to take over the shard before trying the old group
/// again.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which overdue log entries are checked for progress.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);

struct InFlight {
    /// Identifies the entry within its queue.
    number: u64,
    group: GroupId,
    /// The node that the entry was forwarded to, or `None` if it was not forwarded.
    to: Option<NodeId>,
    /// An outcome waits here for those of earlier entries.
    outcome: Option<EntryOutcome>,
    /// The entry was proposed or sent, so it may be in the log.
    was_sent: bool,
    since: Instant,
    batches: Vec<Item>,
    /// Tells the shard's consumers that a publish is in flight.
    guard: Option<InFlightGuard>,
}

pub(super) struct ShardQueue {
    this: Weak<Mutex<Self>>,
    pub shard: ShardId,
    /// The group to use if the shard is not in this node's view of the catalog, for example right after startup.
    fallback_group: GroupId,
    pub rounds: Arc<Rounds>,
    /// The group whose loop will take the next entry, or is sending one. No other loop can overtake it after a shard move.
    scheduled_in: Option<GroupId>,
    /// The size of the waiting batches that the loop does not know of.
    new_bytes: usize,
    entries: u64,
    in_flight: VecDeque<InFlight>,
    /// Batches to resend, in order, once nothing is in flight.
    failed: VecDeque<Item>,
    waiting: VecDeque<Item>,
    /// The length of `waiting` according to the metrics.
    reported_waiting: usize,
    pub was_used: bool,
    /// Another shard of the group has recently had a round.
    has_neighbours: bool,
    awaits_route: bool,
    /// Nothing is sent before this time.
    resume: Option<Instant>,
    /// During a shard move, the new Raft group. Nothing is sent until that group owns the shard.
    target: Option<GroupId>,
    backoff: Backoff,
    /// Number of consecutive checks that found the leader or quorum unreachable.
    failed_checks: u32,
    unknown_outcomes: UnknownOutcomes,
    checked_at: Instant,
    unconfirmed: standby::Unconfirmed,
    /// Producers that closed their sessions with no batch in flight. The next log entry lets the shard forget them sooner.
    pub closed: Vec<pb::ProducerStamp>,
}

impl ShardQueue {
    pub fn new(
        shard: ShardId,
        fallback_group: GroupId,
        rounds: Arc<Rounds>,
        closed: Vec<pb::ProducerStamp>,
    ) -> Arc<Mutex<Self>> {
        Arc::new_cyclic(|this| {
            Mutex::new(Self {
                this: this.clone(),
                shard,
                fallback_group,
                rounds,
                scheduled_in: None,
                new_bytes: 0,
                entries: 0,
                in_flight: VecDeque::new(),
                failed: VecDeque::new(),
                waiting: VecDeque::new(),
                reported_waiting: 0,
                was_used: false,
                has_neighbours: false,
                awaits_route: false,
                resume: None,
                target: None,
                backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
                failed_checks: 0,
                unknown_outcomes: UnknownOutcomes::default(),
                checked_at: Instant::now(),
                unconfirmed: standby::Unconfirmed::default(),
                closed,
            })
        })
    }

    fn group(&self) -> GroupId {
        self.rounds
            .router
            .view
            .owner_of(self.shard)
            .unwrap_or(self.fallback_group)
    }

    /// Returns `true` if a new queue could replace this one.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
            && self.failed.is_empty()
            && self.waiting.is_empty()
            && self.unconfirmed.is_empty()
            && self.unknown_outcomes.is_expired()
    }

    pub fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    /// Queues a batch, or rejects it.
    pub fn submit(&mut self, item: Item) {
        match self.admit() {
            Ok(()) => self.push(item),
            Err(error) => item.respond(&self.rounds.metrics, Err(error)),
        }
    }

    pub fn admit(&self) -> Result<(), PublishError> {
        if self.rounds.tasks.is_cancelled() {
            return Err(PublishError::Stopping);
        }
        if self.is_full() {
            self.rounds.metrics.queue_overflows.increment(1);
            return Err(PublishError::Overloaded {
                what: "batches waiting for the shard",
            });
        }
        Ok(())
    }

    pub fn push(&mut self, item: Item) {
        self.was_used = true;
        self.new_bytes += item.content.batch.len();
        self.waiting.push_back(item);
        self.advance();
    }

    /// Starts whatever the queue's state allows. Must follow every change to that state.
    fn advance(&mut self) {
        while let Some(outcome) = self.in_flight.front_mut().and_then(|front| front.outcome.take())
            && let Some(entry) = self.in_flight.pop_front()
        {
            self.finish(entry.batches, entry.group, outcome);
        }
        if self.in_flight.is_empty() {
            while let Some(waiting) = self.failed.pop_back() {
                self.waiting.push_front(waiting);
            }
        }
        if self.rounds.tasks.is_cancelled() {
            while let Some(waiting) = self.waiting.pop_front() {
                self.complete(waiting, Err(PublishError::Stopping));
            }
            self.release(None);
        } else if self.resume.is_some() {
            self.await_route();
        } else if !self.waiting.is_empty() && !self.is_pipeline_full() {
            let group = self.scheduled_in.unwrap_or_else(|| self.group());
            let queue = self
                .scheduled_in
                .replace(group)
                .is_none()
                .then(|| Member::Queue(self.this.clone()));
            self.rounds.schedule(group, queue, std::mem::take(&mut self.new_bytes));
        }
        debug_assert!(
            self.failed.is_empty() || !self.in_flight.is_empty(),
            "nothing will resend a failed batch"
        );
        debug_assert!(self.unconfirmed.is_attended(), "nothing will release a held outcome");
        let reported = std::mem::replace(&mut self.reported_waiting, self.waiting.len());
        self.rounds
            .metrics
            .queued_batches
            .increment(self.waiting.len() as f64 - reported as f64);
    }

    /// Calls `then` with the result of `wait`, unless the node stops first.
    fn after<T: 'static>(&self, wait: impl Future<Output = T> + Send + 'static, then: fn(&mut Self, T)) {
        let Some(this) = self.this.upgrade() else { return };
        self.rounds.tasks.spawn_cancellable("publish wait", async move {
            let result = wait.await;
            let mut this = this.lock();
            then(&mut this, result);
            this.advance();
        });
    }

    /// Resumes sending after a failure, once nothing is in flight.
    fn await_route(&mut self) {
        if !self.in_flight.is_empty() || std::mem::replace(&mut self.awaits_route, true) {
            return;
        }
        let router = self.rounds.router.clone();
        let route = wait_for_route(router, self.shard, self.group(), self.target, self.resume);
        self.after(route, |this, ()| {
            (this.resume, this.target, this.awaits_route) = (None, None, false)
        });
    }

    /// Returns `true` if the batch's producer must first resend an earlier batch.
    fn is_blocked(&self, waiting: &Item) -> bool {
        waiting
            .stamp()
            .is_some_and(|stamp| self.unknown_outcomes.is_blocked(stamp))
    }

    /// Prepares a batch for sending. If an earlier attempt had an unknown outcome, marks the batch as possibly stored.
    fn begin_attempt(&mut self, mut waiting: Item) -> Item {
        let was_unknown = waiting.stamp().is_some_and(|stamp| self.unknown_outcomes.take(stamp));
        waiting.uncertain |= was_unknown;
        waiting
    }

    fn no_leader(&self) -> PublishError {
        let group = self.group();
        ProposeError::NotLeader { group, leader: None }.into()
    }

    /// Fails the batches that other nodes forwarded to this node, because a batch must not be forwarded twice. Returns
    /// the remaining batches.
    fn reject_forwarded(&mut self, waiting: Vec<Item>) -> Vec<Item> {
        let (relayed, own): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|w| w.relayed);
        let group = self.group();
        for waiting in relayed {
            let leader = self
                .rounds
                .router
                .groups
                .get(group)
                .and_then(|g| g.watch_leader().borrow().leader);
            self.complete(waiting, Err(ProposeError::NotLeader { group, leader }.into()));
        }
        own
    }

    fn finish(&mut self, batches: Vec<Item>, group: GroupId, result: EntryOutcome) {
        let may_be_in_transit = matches!(result, EntryOutcome::NoResponse(_));
        let (outcomes, error) = match result {
            EntryOutcome::Each(outcomes) => (outcomes, ProposeError::Unknown { group }.into()),
            EntryOutcome::All(error) | EntryOutcome::NoResponse(error) => (Vec::new(), error),
            EntryOutcome::NoShard => (Vec::new(), self.missing_shard_error()),
        };
        let mut outcomes = outcomes.into_iter();
        for mut waiting in batches {
            waiting.may_be_in_transit |= may_be_in_transit;
            self.handle_outcome(waiting, outcomes.next().unwrap_or_else(|| Err(error.clone())));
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
        let view = &self.rounds.router.view;
        match view.owner_of(self.shard) {
            Some(to) if view.is_in_use(self.shard) => PublishError::Moved { to },
            Some(_) | None => PublishError::Removed,
        }
    }
}
