//! Assigns a shard's messages to the sessions of one consumer. Runs on the shard's leader.
//!
//! A session asks for messages with a *claim*, and reports processed messages with acks. It sends both to the
//! dispatcher in a *call*. The dispatcher combines concurrent calls into one Raft log entry. Nothing is written while
//! sessions only wait for messages.
//!
//! A claim is committed before its messages are sent. Otherwise a new leader would not know what was sent, and could
//! lose acks, skip messages or miscount attempts. The leader assigns only sequences, which spreads the reads over the
//! replicas.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::Consumers;
use super::backlog::first_unclaimed;
use super::keys::KeyReader;
use super::matches::Matches;
use super::priorities::{Load, Priorities};
use super::queue::enqueue;
use super::supply::{Pace, RECHECK_INTERVAL, Supply};
use crate::base::clock::Clock;
use crate::control::view::View;
use crate::machine::{AckTimes, Claimed, Consumed, ConsumerStatus, GroupOutcome};
use crate::model::{Term, TimeUs, micros};
use crate::raft::{Applied, Group, Pending, ProposeError, ShardHandle};
use crate::wire::internal as pb;
use crate::wire::settled::{ENTRY_WEIGHT, weight};

/// Maximum number of requests from sessions that are queued for one dispatcher.
pub(super) const CALLS_MAX: usize = 4_096;
/// Maximum number of requests from sessions that are combined into one log entry.
const ENTRY_CALLS: usize = 1_024;
/// Time to wait for the outcome of log entries that were already proposed when this node lost leadership.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of log entries that are proposed but not yet applied. With more than one, a session's request need
/// not wait for the previous request to commit.
const ENTRIES_IN_FLIGHT: usize = 3;
/// The dispatcher exits after this long without a request from any session.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between an ack deadline and the log entry that expires it. It also paces the retries of that entry.
const EXPIRY_DELAY: Duration = Duration::from_millis(100);
/// A session is considered dead after this long without a request. Another session may then take over an exclusive
/// consumer.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that sessions have to report to a new dispatcher before it serves those of lower priority.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying after an error while reading new messages.
pub(super) const READ_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The outcome of a [`Call`].
pub(super) enum CallOutcome {
    Consumed(pb::RelayConsumed),
    /// The shard does not have the consumer.
    NoConsumer,
    /// The consumer is a standby consumer.
    Standby,
    /// This node is not the leader, or the shard has moved.
    NotLeader,
    /// The request may or may not have been applied.
    Unknown,
}

/// A session's request to the dispatcher. It asks for messages (a claim), reports acks, or both.
pub(super) struct Call {
    pub consume: pb::RelayConsume,
    pub received: Instant,
    /// Time from `received` until the call was selected for a log entry. Zero for a repeated claim.
    pub waited: Duration,
    pub deadline: Instant,
    pub reply: oneshot::Sender<CallOutcome>,
}

impl Call {
    /// Returns a call with an empty settlement, whose log entry only expires overdue deliveries.
    fn expiry() -> Self {
        let now = Instant::now();
        Self {
            consume: pb::RelayConsume {
                settled: vec![pb::Settled::default()],
                ..pb::RelayConsume::default()
            },
            received: now,
            waited: Duration::ZERO,
            deadline: now,
            reply: oneshot::channel().0,
        }
    }
}

pub(super) struct Dispatcher {
    pub group: Group,
    pub shared: Arc<ShardHandle>,
    pub consumer: u64,
    pub clock: Clock,
    pub view: Arc<View>,
    pub consumers: Weak<Consumers>,
    /// Reads message keys for a keyed consumer. Created on first use.
    pub keys: Option<KeyReader>,
    pub matches: Matches,
    pub pace: Pace,
    pub priorities: Priorities,
    pub calls: mpsc::Receiver<Call>,
    /// Cancelled when the node shuts down.
    pub stop: CancellationToken,
    /// Time of each session's last request, by session ID.
    pub last_seen: HashMap<u64, Instant>,
    pub started: Instant,
    /// ID of the session that held the exclusive consumer when the dispatcher last checked.
    pub holder: u64,
    /// Number of publishes that the shard had proposed when messages were last assigned to a session. If the shard has
    /// proposed more since, a publish may be in flight. See [`Supply::has_in_flight`].
    pub publishes_at_last_claim: u64,
    /// Sessions whose request for messages is proposed but not yet applied. A retry of the request must wait, so that
    /// it receives the same messages.
    pub claiming: HashSet<u64>,
    /// Whether the shard awaited the first shard's consumers when the latest [`Supply`] was computed.
    pub was_awaiting_consumers: bool,
}

/// Requests from sessions that were proposed together as one log entry.
struct Proposed {
    calls: Vec<Call>,
    /// Upper bound on the number of messages that the log entry will assign to sessions.
    claimed: u64,
    is_deferred: bool,
    pending: Pending,
}

/// Waits for the outcome of the oldest proposed log entry. Never completes if `proposed` is empty. Cancel safe.
async fn next_outcome(proposed: &mut VecDeque<Proposed>) -> (Vec<Call>, Result<Applied, ProposeError>) {
    let Some(first) = proposed.front_mut() else {
        return std::future::pending().await;
    };
    let outcome = first.pending.wait().await;
    let calls = proposed.pop_front().map(|first| first.calls).unwrap_or_default();
    (calls, outcome.map(|(_, _, applied)| applied))
}

impl Dispatcher {
    /// Serves the sessions' requests until the dispatcher is idle or this node stops being the leader.
    pub async fn run(mut self) {
        let mut waiting: VecDeque<Call> = VecDeque::new();
        let mut proposed: VecDeque<Proposed> = VecDeque::new();
        // A new leader may not have applied everything yet.
        let is_ready = self.group.read_barrier().await.is_ok();
        // Wait for the clock to settle. A clock that is ahead would make every outstanding delivery appear to have
        // timed out.
        self.clock.settled().await;
        let term = self.term();
        while let Some(()) = self.receive_calls(&mut waiting, proposed.is_empty()).await {
            if !is_ready || !self.leads(term) || self.shared.target().is_some() || self.stop.is_cancelled() {
                respond_all(waiting, || CallOutcome::NotLeader);
                self.calls.close();
                while let Some(call) = self.calls.recv().await {
                    let _ = call.reply.send(CallOutcome::NotLeader);
                }
                let outcomes = async {
                    while !proposed.is_empty() {
                        let (calls, outcome) = next_outcome(&mut proposed).await;
                        self.finish(calls, outcome, &mut VecDeque::new());
                    }
                };
                // Without a quorum, the outcomes may never arrive.
                let _ = tokio::time::timeout(DRAIN_TIMEOUT, outcomes).await;
                respond_all(proposed.into_iter().flat_map(|one| one.calls), || CallOutcome::Unknown);
                return;
            }
            let status = self.shared.consumer(self.consumer);
            let is_standby = status.as_ref().is_some_and(|status| status.standby);
            let (Some(status), false) = (status, is_standby || self.shared.positions().closed) else {
                let outcome = || {
                    if is_standby {
                        CallOutcome::Standby
                    } else {
                        CallOutcome::NoConsumer
                    }
                };
                respond_all(std::mem::take(&mut waiting), outcome);
                if !proposed.is_empty() {
                    let (calls, outcome) = next_outcome(&mut proposed).await;
                    self.finish(calls, outcome, &mut waiting);
                }
                continue;
            };
            self.record_session_state(&mut waiting);
            if proposed.back().is_some_and(|last| last.is_deferred) && !self.may_defer(&status, proposed.len()) {
                self.group.flush_deferred();
            }
            if proposed.len() >= self.in_flight_max(&status) {
                // The pipeline is full. Do not time out calls before they have had a chance to be selected.
                tokio::select! {
                    biased;
                    (calls, outcome) = next_outcome(&mut proposed) => self.finish(calls, outcome, &mut waiting),
                    () = tokio::time::sleep(RECHECK_INTERVAL) => {}
                }
                continue;
            }
            let mut supply = self.supply(&status).await;
            supply.claimed = proposed.iter().map(|one| one.claimed).fold(0, u64::saturating_add);
            let chosen = self.choose(&mut waiting, &status, &supply);
            if chosen.is_empty() {
                tokio::select! {
                    biased;
                    (calls, outcome) = next_outcome(&mut proposed) => self.finish(calls, outcome, &mut waiting),
                    () = self.wait(&mut waiting, &supply) => {}
                }
                continue;
            }
            let claims = chosen.iter().filter_map(|call| call.consume.claim);
            let claims = claims.filter(|claim| claim.max > 0);
            self.claiming.extend(claims.clone().map(|claim| claim.session));
            let claimed = claims.map(|claim| claim.max).fold(0, u64::saturating_add);
            if claimed > 0 {
                self.publishes_at_last_claim = supply.proposed;
            }
            let is_deferred =
                chosen.iter().all(|call| call.consume.may_defer) && self.may_defer(&status, proposed.len() + 1);
            match self.propose(&chosen, &supply, is_deferred).await {
                Ok(pending) => proposed.push_back(Proposed {
                    calls: chosen,
                    claimed,
                    is_deferred,
                    pending,
                }),
                Err(error) => self.finish(chosen, Err(error), &mut waiting),
            }
        }
        // Closing the queue makes later calls start a new dispatcher.
        self.calls.close();
        while let Ok(call) = self.calls.try_recv() {
            let _ = call.reply.send(CallOutcome::NotLeader);
        }
        self.flush_unmatched().await;
    }

    fn term(&self) -> Term {
        self.group.watch_leader().borrow().term
    }

    /// Returns `true` if this node still leads the shard in `term` and has a quorum.
    ///
    /// Leading in a later term is not enough, because another leader may have assigned messages in between. The quorum
    /// is required because a leader without one may have been replaced without knowing it.
    fn leads(&self, term: Term) -> bool {
        let is_here = self.group.is_leader() && self.term() == term && self.shared.group() == self.group.id;
        let consumers = self.consumers.upgrade();
        is_here && consumers.is_some_and(|consumers| consumers.router.without_quorum(self.group.id).is_none())
    }

    /// Returns the maximum number of log entries in flight. The limit is 1 if the next assignment of messages depends
    /// on the result of the previous assignment.
    pub(super) fn in_flight_max(&self, status: &ConsumerStatus) -> usize {
        if self.is_simple(status) && !status.is_exclusive() {
            ENTRIES_IN_FLIGHT
        } else {
            1
        }
    }

    /// Returns the time until the last ack deadline of a consumer that delivers each message only once. nats-server
    /// announces such messages without a further pull. The shard cannot do so for a filtered consumer, because it does
    /// not know which messages match.
    fn time_to_exhaustion(&self) -> Option<Duration> {
        let status = self.shared.consumer(self.consumer)?;
        let applies = status.consumer.spec.as_ref()?.max_deliver == 1
            && status.filters().is_empty()
            && status.sessions.iter().all(|(session, _)| *session == 0)
            && !status.standby
            && !self.shared.positions().closed;
        let deadline = status.last_deadline.filter(|deadline| *deadline > status.time)?;
        applies.then(|| Duration::from_micros(deadline.get().saturating_sub(self.now().get())))
    }

    fn idle_timeout(&self) -> Duration {
        self.time_to_exhaustion()
            .map_or(IDLE_TIMEOUT, |left| IDLE_TIMEOUT.min(left + EXPIRY_DELAY))
    }

    /// Moves newly received requests to `waiting`. If the dispatcher is idle, waits for the first request, and returns
    /// `None` if none arrives within the idle timeout and no expiry is outstanding.
    async fn receive_calls(&mut self, waiting: &mut VecDeque<Call>, is_idle: bool) -> Option<()> {
        waiting.retain(|call| !call.reply.is_closed() || !call.consume.settled.is_empty());
        if waiting.is_empty() && is_idle {
            let timeout = self.idle_timeout();
            let first = tokio::time::timeout(timeout, self.calls.recv());
            let first = self.stop.run_until_cancelled(first).await?;
            if let Ok(call) = first {
                waiting.push_back(call?);
            } else if self.time_to_exhaustion()?.is_zero() {
                waiting.push_back(Call::expiry());
            }
        }
        while waiting.len() < CALLS_MAX
            && let Ok(call) = self.calls.try_recv()
        {
            enqueue(call, waiting);
        }
        let now = Instant::now();
        let sessions = waiting.iter().filter_map(|call| call.consume.claim.as_ref());
        self.last_seen.extend(sessions.map(|claim| (claim.session, now)));
        self.last_seen
            .retain(|_, seen| now.duration_since(*seen) <= SESSION_TIMEOUT);
        Some(())
    }

    /// Records the priority and credit that each session reports, and refunds the bytes that it did not send to the
    /// rate limiter.
    fn record_session_state(&mut self, waiting: &mut VecDeque<Call>) {
        let now = Instant::now();
        for call in waiting {
            self.priorities.record_call(&call.consume, now);
            // Record the priority and credit only once, because the call may stay queued after its session has ended.
            call.consume.standing = None;
            let unspent = std::mem::take(&mut call.consume.unspent);
            if let Some(rate) = &mut self.pace.rate {
                rate.refund(unspent);
            }
        }
    }

    pub(super) fn now(&self) -> TimeUs {
        TimeUs::new(self.clock.delivery_now_us())
    }

    /// Selects the requests for the next log entry: all requests with acks, and as many requests for messages as can be
    /// satisfied. Requests that only ask whether messages are available get a response without a log entry.
    fn choose(&mut self, waiting: &mut VecDeque<Call>, status: &ConsumerStatus, supply: &Supply) -> Vec<Call> {
        let behind = supply.until.get().saturating_sub(supply.first.get());
        let new = if supply.has_capacity { behind } else { 0 };
        let redeliverable = if supply.is_due { status.pending } else { 0 };
        let mut available = if supply.has_any {
            (new + redeliverable).saturating_sub(supply.claimed)
        } else {
            0
        };
        if available == 0 && supply.has_in_flight {
            // The number of messages in the in-flight publishes is unknown, so let just one session claim them.
            available = 1;
        }
        let has_any = available > 0;
        let mut load = Load {
            behind: supply
                .backlog
                .map_or(behind + status.new_messages, |backlog| backlog.messages),
            unacknowledged: status.pending - status.new_messages,
        };
        if self.priorities.has_priorities() {
            let session = |call: &Call| call.consume.claim.as_ref().map_or(0, Priorities::id_of);
            let calls = waiting.make_contiguous();
            calls.sort_by_key(|call| self.priorities.order(session(call)));
        }
        let (mut chosen, mut entry_weight) = (Vec::new(), 0);
        let mut remaining = VecDeque::with_capacity(waiting.len());
        for mut call in waiting.drain(..) {
            if self.is_claiming(&call) {
                remaining.push_back(call);
                continue;
            }
            let has_acks = !call.consume.settled.is_empty();
            let is_repeated = call.consume.claim.is_some_and(|claim| status.has_applied(&claim));
            let mut claims = call.consume.claim.map_or(0, |claim| claim.max);
            let allowed = match &call.consume.claim {
                // No delivery is allowed now, so the session would have to give any messages back.
                Some(_) if supply.is_paused && !is_repeated => 0,
                Some(claim) if !is_repeated => self.allowance(claim, status, load),
                Some(_) | None => u64::MAX,
            };
            if !has_acks && call.consume.claim.is_some() && claims == 0 && has_any && allowed > 0 {
                let _ = call.reply.send(CallOutcome::Consumed(self.response(true)));
                continue;
            }
            if call
                .consume
                .claim
                .is_some_and(|claim| claims > 0 && !has_acks && self.is_held_by_other(&claim, status))
            {
                let _ = call.reply.send(CallOutcome::Consumed(self.response(false)));
                continue;
            }
            let has_some = allowed > 0 && (available > 0 || self.is_free(status));
            let is_wanted = has_acks || is_repeated || (claims > 0 && has_some);
            if !is_wanted || chosen.len() >= ENTRY_CALLS || entry_weight >= ENTRY_WEIGHT {
                remaining.push_back(call);
                continue;
            }
            if let Some(claim) = &mut call.consume.claim {
                // `allowed` counts matching messages, but a claim counts sequences. Add the non-matching sequences
                // before the first match.
                let unmatched = match supply.backlog {
                    Some(backlog) if allowed > 0 => backlog.before_first_match,
                    Some(_) | None => 0,
                };
                claim.max = claim.max.min(allowed.saturating_add(unmatched));
                if claim.max > 0 && !is_repeated && !status.is_exclusive() {
                    claim.max =
                        claim.max.min(
                            self.priorities
                                .share(Priorities::id_of(claim), available, load, Instant::now()),
                        );
                }
                claims = claim.max;
            }
            available = available.saturating_sub(claims);
            load.behind = load.behind.saturating_sub(claims);
            entry_weight += weight(&call.consume.settled);
            if !is_repeated {
                call.waited = call.received.elapsed();
            }
            chosen.push(call);
        }
        *waiting = remaining;
        chosen
    }

    /// Returns `true` if the calling session already has a request for messages that is proposed but not yet applied.
    fn is_claiming(&self, call: &Call) -> bool {
        let session = call.consume.claim.map_or(0, |claim| claim.session);
        session != 0 && self.claiming.contains(&session)
    }

    /// Returns the number of messages that the requesting session may receive now.
    fn allowance(&self, claim: &pb::Claim, status: &ConsumerStatus, load: Load) -> u64 {
        let now = Instant::now();
        if now < self.started + REPORT_TIMEOUT && self.priorities.order(claim.session).0 > 0 {
            return 0;
        }
        if !status.is_exclusive() {
            return self.priorities.allowance(Priorities::id_of(claim), load, now);
        }
        // Only the first shard chooses the session that holds an exclusive consumer. The other shards accept that
        // choice through the generation in the claim.
        let is_open = claim.generation == 0 && self.is_free(status);
        if is_open && !self.priorities.is_next(claim.session, now) {
            0
        } else {
            u64::MAX
        }
    }

    /// Returns `true` if the consumer is exclusive and the requesting session may not use it. Either another live
    /// session holds the consumer, or the request carries an outdated generation, which means that the holder has
    /// changed.
    fn is_held_by_other(&self, claim: &pb::Claim, status: &ConsumerStatus) -> bool {
        let (holder, generation) = status.holder;
        if claim.generation != 0 {
            return claim.generation < generation;
        }
        holder != 0 && holder != claim.session && !self.is_dead(holder)
    }

    /// Returns `true` if the consumer is exclusive and has no live holder. A session can acquire it even if there are
    /// no messages.
    fn is_free(&self, status: &ConsumerStatus) -> bool {
        let (holder, _) = status.holder;
        status.is_exclusive() && (holder == 0 || self.is_dead(holder))
    }

    fn is_dead(&self, session: u64) -> bool {
        self.last_seen.get(&session).unwrap_or(&self.started).elapsed() > SESSION_TIMEOUT
    }

    fn response(&self, has_any: bool) -> pb::RelayConsumed {
        let status = self.shared.consumer(self.consumer).unwrap_or_default();
        let at = self.shared.positions();
        let next = first_unclaimed(&self.shared, &status, &at);
        pb::RelayConsumed {
            has_any,
            tail: at.tail.get(),
            next: next.get(),
            unused: self.shared.unused_in(next..at.tail),
            holder: status.holder.0,
            generation: status.holder.1,
            has_ranks: self.priorities.has_priorities(),
            revision: status.consumer.revision,
            filter_revision: status.consumer.filter_revision,
            awaits_consumers: self.was_awaiting_consumers,
            ..pb::RelayConsumed::default()
        }
    }

    /// Responds to the requests that have timed out, then waits until there may be new work.
    async fn wait(&mut self, waiting: &mut VecDeque<Call>, supply: &Supply) {
        let now = Instant::now();
        // A call with acks never times out, because the acks must be committed.
        let may_end = |call: &Call| call.consume.settled.is_empty() && !self.is_claiming(call);
        let is_over = |call: &Call| call.deadline <= now && may_end(call);
        let (over, left): (VecDeque<Call>, VecDeque<Call>) = waiting.drain(..).partition(is_over);
        *waiting = left;
        for call in over {
            let _ = call.reply.send(CallOutcome::Consumed(self.response(false)));
        }
        if waiting.is_empty() {
            let timeout = self.idle_timeout();
            tokio::select! {
                call = self.calls.recv() => waiting.extend(call),
                () = tokio::time::sleep(timeout) => {}
                () = self.stop.cancelled() => {}
            }
            return;
        }
        let ends = waiting.iter().filter(|call| may_end(call));
        let wait = ends.map(|call| call.deadline.saturating_duration_since(now)).min();
        let mut wait = wait.unwrap_or(supply.recheck_after);
        if !supply.is_idle {
            wait = wait.min(supply.recheck_after);
        }
        let expects_match = self.expects_match();
        tokio::select! {
            () = self.matches.new_messages(&self.shared, supply.tail) => {}
            () = self.shared.in_flight.wait_after(supply.proposed), if expects_match => {}
            () = supply.outdated(&self.consumers, &self.group, &self.shared, self.consumer), if supply.is_idle => {}
            Some(call) = self.calls.recv() => enqueue(call, waiting),
            () = tokio::time::sleep(wait) => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Proposes the selected requests as one log entry.
    async fn propose(&mut self, chosen: &[Call], supply: &Supply, is_deferred: bool) -> Result<Pending, ProposeError> {
        let holder = self.shared.consumer(self.consumer).map_or(0, |status| status.holder.0);
        let max_useful = self.claim_limit();
        // Only one session may take over the exclusive consumer. A second takeover in the same log entry would displace
        // the first.
        let mut takes_over = holder != 0 && self.is_dead(holder);
        let mut claims = Vec::new();
        for claim in chosen
            .iter()
            .filter_map(|call| call.consume.claim.filter(|claim| claim.max > 0))
        {
            let max = claim.max.min(max_useful);
            claims.push(pb::Claim {
                takes_over,
                max,
                ..claim
            });
            takes_over &= claim.session == 0 || claim.generation != 0;
        }
        let unmatched = self.unmatched();
        let (keys, deferred_keys) = if claims.is_empty() {
            (None, None)
        } else {
            self.read_keys(unmatched, supply.until).await
        };
        let now = self.now();
        let consume = pb::Consume {
            commit: None,
            keys,
            unmatched,
            deferred_keys,
            filter_revision: self.matches.filter_revision,
            silent_sessions: self.silent_sessions(now),
            until: if self.pace.is_replaying() {
                supply.until.get()
            } else {
                0
            },
            shard_id: self.shared.shard.get(),
            consumer: self.consumer,
            time_us: now.get(),
            settled: chosen.iter().flat_map(|call| call.consume.settled.clone()).collect(),
            claims,
        };
        let op = pb::group_command::Op::Consume(consume);
        if is_deferred {
            self.group.submit_deferred(self.view.feature_level(), op).await
        } else {
            self.group.submit(self.view.feature_level(), op).await
        }
    }

    /// Responds to the requests in a log entry once its outcome is known. A request that received no messages may go
    /// back to `waiting`.
    fn finish(&mut self, calls: Vec<Call>, outcome: Result<Applied, ProposeError>, waiting: &mut VecDeque<Call>) {
        for claim in calls.iter().filter_map(|call| call.consume.claim) {
            self.claiming.remove(&claim.session);
        }
        let answer: fn() -> CallOutcome = match outcome {
            Ok(Applied::Command(GroupOutcome::Consumed(consumed))) => return self.respond(calls, consumed, waiting),
            Ok(Applied::Command(GroupOutcome::NoConsumer)) => || CallOutcome::NoConsumer,
            Ok(Applied::Command(GroupOutcome::Standby)) => || CallOutcome::Standby,
            Ok(Applied::Command(_)) | Err(ProposeError::NotLeader { .. }) => || CallOutcome::NotLeader,
            Ok(Applied::Done) | Err(_) => || CallOutcome::Unknown,
        };
        respond_all(calls, answer);
    }

    /// Estimates how many messages one session can send under the rate limit. If more were assigned, the session would
    /// have to give them back.
    fn claim_limit(&self) -> u64 {
        let Some(rate) = &self.pace.rate else {
            return u64::MAX;
        };
        let status = self.shared.consumer(self.consumer).unwrap_or_default();
        if status
            .consumer
            .spec
            .as_ref()
            .is_some_and(|spec| !spec.filters.is_empty())
        {
            return u64::MAX;
        }
        let positions = self.shared.positions();
        rate.messages(positions.bytes as f64 / positions.messages.max(1) as f64)
    }

    /// Records which client holds an exclusive consumer, for consumer info requests.
    fn record_holder(&mut self) {
        let status = self.shared.consumer(self.consumer).unwrap_or_default();
        let (holder, _) = status.holder;
        if !status.is_exclusive() || holder == self.holder {
            return;
        }
        self.holder = holder;
        if let (Some(consumers), Some(client)) = (self.consumers.upgrade(), self.priorities.client(holder)) {
            let holder = (holder, client.to_owned());
            consumers.stats.record_holder(self.shared.shard, self.consumer, holder);
        }
    }

    fn record_ack_times(&self, times: &AckTimes) {
        if !times.counts().is_empty()
            && let Some(consumers) = self.consumers.upgrade()
        {
            consumers.metrics.record_acks(times);
            consumers
                .stats
                .record_ack_times(self.shared.shard, self.consumer, times);
        }
    }

    fn record_redeliveries(&self, claims: &[Vec<Claimed>]) {
        let repeated = claims.iter().flatten().filter(|claimed| claimed.attempt > 1);
        let messages: u64 = repeated.map(|claimed| claimed.count).sum();
        if messages > 0
            && let Some(consumers) = self.consumers.upgrade()
        {
            let stats = &consumers.stats;
            stats.record_redeliveries(self.shared.shard, self.consumer, messages);
        }
    }

    fn respond(&mut self, chosen: Vec<Call>, consumed: Consumed, waiting: &mut VecDeque<Call>) {
        self.record_redeliveries(&consumed.claims);
        let claiming = consumed.claims.iter().filter(|claimed| !claimed.is_empty()).count();
        let allowed = self.pace.rate.as_mut().map(|rate| rate.take(claiming));
        let (mut claims, mut counts) = (consumed.claims.into_iter(), consumed.settled.into_iter());
        let mut isolate = consumed.isolate.into_iter();
        let now = Instant::now();
        self.record_holder();
        self.record_ack_times(&consumed.times);
        let first_deliveries = |claimed: &Vec<Claimed>| {
            claimed
                .iter()
                .filter(|run| run.attempt == 1)
                .map(|run| run.count)
                .sum::<u64>()
        };
        let status = self.shared.consumer(self.consumer).unwrap_or_default();
        let assigned: u64 = claims.as_slice().iter().map(first_deliveries).sum();
        let mut capacity = (status.pending_max + status.new_messages + assigned).saturating_sub(status.pending);
        for mut call in chosen {
            let settled = counts.by_ref().take(call.consume.settled.len()).sum();
            let has_claim = call.consume.claim.is_some_and(|claim| claim.max > 0);
            let claimed = if has_claim { claims.next() } else { None }.unwrap_or_default();
            let isolate = has_claim && isolate.next() == Some(true);
            if let Some(claim) = call.consume.claim {
                self.priorities.record_claim(
                    Priorities::id_of(&claim),
                    claimed.iter().map(|claimed| claimed.count).sum(),
                );
            }
            // The result of a repeatable claim is final even if it is empty.
            let may_wait = call
                .consume
                .claim
                .is_some_and(|claim| claim.session == 0 && claim.call.is_none());
            if has_claim && claimed.is_empty() && call.deadline > now && may_wait {
                // The acks are committed. Keep waiting for messages.
                call.consume.settled.clear();
                waiting.push_back(call);
                continue;
            }
            let answer = pb::RelayConsumed {
                claimed: Claimed::to_numbers(&claimed),
                settled,
                isolate,
                waited_us: micros(call.waited),
                capacity: Some(capacity.max(1)),
                revision: consumed.revision,
                bytes: if claimed.is_empty() { None } else { allowed },
                ..self.response(!claimed.is_empty())
            };
            capacity = capacity.saturating_sub(first_deliveries(&claimed));
            let _ = call.reply.send(CallOutcome::Consumed(answer));
        }
    }
}

fn respond_all(calls: impl IntoIterator<Item = Call>, answer: impl Fn() -> CallOutcome) {
    for call in calls {
        let _ = call.reply.send(answer());
    }
}
