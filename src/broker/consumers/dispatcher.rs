//! Hands a shard's messages to the clients of one consumer, where the shard is led. What is claimed and acknowledged at the
//! same time goes into one log entry. While clients wait for messages, nothing is written.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::backlog::first_unclaimed;
use super::keys::KeyReader;
use super::matches::Matches;
use super::ranks::{Ranks, Stock};
use super::supply::{LOOK, Pace, Supply};
use crate::base::clock::Clock;
use crate::broker::Broker;
use crate::control::view::View;
use crate::machine::{AckTimes, Claimed, Consumed, ConsumerStatus, GroupOutcome};
use crate::model::{Term, TimeUs};
use crate::raft::{Applied, Group, Pending, ProposeError, ShardHandle};
use crate::wire::internal as pb;
use crate::wire::settled::{ENTRY_WEIGHT, weight};

/// Calls that may wait.
pub(super) const CALLS_MAX: usize = 4_096;
/// Calls that one entry answers.
const ENTRY_CALLS: usize = 1_024;
/// How long the outcome of the last entries is waited for.
const OUTCOME: Duration = Duration::from_secs(2);
/// Entries that may be in the log and not applied. With one at a time, each call would wait for the one before.
const ENTRIES_IN_FLIGHT: usize = 3;
/// A dispatcher without calls ends after this time.
const IDLE: Duration = Duration::from_secs(10);
/// A session that has not called for so long is gone: an exclusive consumer may go to another one.
const GONE: Duration = Duration::from_secs(10);
/// How long to wait when new messages cannot be read.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// How a call ends.
pub(super) enum CallOutcome {
    Consumed(pb::RelayConsumed),
    /// The shard does not have the consumer.
    NoConsumer,
    /// The shard is led elsewhere, or has moved.
    Elsewhere,
    /// It may have happened.
    Unknown,
}

/// A call of a client's node.
pub(super) struct Call {
    pub consume: pb::RelayConsume,
    pub until: Instant,
    pub reply: oneshot::Sender<CallOutcome>,
}

pub(super) struct Dispatcher {
    pub group: Group,
    pub shared: Arc<ShardHandle>,
    pub consumer: u64,
    pub clock: Clock,
    pub view: Arc<View>,
    pub broker: Weak<Broker>,
    /// Of a keyed consumer, once it was needed.
    pub keys: Option<KeyReader>,
    pub matches: Matches,
    pub pace: Pace,
    pub ranks: Ranks,
    pub calls: mpsc::Receiver<Call>,
    /// The node stops.
    pub stop: CancellationToken,
    /// When the sessions called last.
    pub seen: HashMap<u64, Instant>,
    pub begun: Instant,
    /// The session that had an exclusive consumer when this was last looked at.
    pub holder: u64,
    /// Publishes that were proposed before the last claim: see [`Supply::is_coming`].
    pub claimed_behind: u64,
    /// Sessions with a claim under way. A claim that is repeated meanwhile has to get the same answer.
    pub claiming: HashSet<u64>,
}

/// Calls whose entry was proposed.
struct Proposed {
    calls: Vec<Call>,
    /// At most so many messages go to them.
    claimed: u64,
    pending: Pending,
}

/// The outcome of the first entry that was proposed; waits for ever if there is none. Safe to cancel.
async fn first_of(proposed: &mut VecDeque<Proposed>) -> (Vec<Call>, Result<Applied, ProposeError>) {
    let Some(first) = proposed.front_mut() else {
        return std::future::pending().await;
    };
    let outcome = first.pending.wait().await;
    let calls = proposed.pop_front().map(|first| first.calls).unwrap_or_default();
    (calls, outcome.map(|(_, _, applied)| applied))
}

impl Dispatcher {
    /// Serves calls until none come any more.
    pub async fn run(mut self) {
        let mut waiting: VecDeque<Call> = VecDeque::new();
        let mut proposed = VecDeque::new();
        // A new leader may not have applied everything yet.
        let is_ready = self.group.read_barrier().await.is_ok();
        // By a clock that is ahead, everything that clients have would be overdue.
        self.clock.settled().await;
        let term = self.term();
        while let Some(()) = self.gather(&mut waiting, proposed.is_empty()).await {
            if !is_ready || !self.leads(term) || self.shared.target().is_some() || self.stop.is_cancelled() {
                answer_all(waiting, || CallOutcome::Elsewhere);
                self.calls.close();
                while let Some(call) = self.calls.recv().await {
                    let _ = call.reply.send(CallOutcome::Elsewhere);
                }
                let outcomes = async {
                    while !proposed.is_empty() {
                        let (calls, outcome) = first_of(&mut proposed).await;
                        self.finish(calls, outcome, &mut VecDeque::new());
                    }
                };
                // Without a quorum, there are none for as long as that takes.
                let _ = tokio::time::timeout(OUTCOME, outcomes).await;
                answer_all(proposed.into_iter().flat_map(|one| one.calls), || CallOutcome::Unknown);
                return;
            }
            let status = self.shared.consumer(self.consumer);
            let Some(status) = status.filter(|_| !self.shared.positions().closed) else {
                answer_all(std::mem::take(&mut waiting), || CallOutcome::NoConsumer);
                if !proposed.is_empty() {
                    let (calls, outcome) = first_of(&mut proposed).await;
                    self.finish(calls, outcome, &mut waiting);
                }
                continue;
            };
            self.note(&mut waiting);
            if proposed.len() >= self.in_flight_max(&status) {
                // No call is answered before it could be chosen.
                tokio::select! {
                    biased;
                    (calls, outcome) = first_of(&mut proposed) => self.finish(calls, outcome, &mut waiting),
                    () = tokio::time::sleep(LOOK) => {}
                }
                continue;
            }
            let mut supply = self.supply(&status).await;
            supply.claimed = proposed.iter().map(|one| one.claimed).fold(0, u64::saturating_add);
            let chosen = self.choose(&mut waiting, &status, &supply);
            if chosen.is_empty() {
                tokio::select! {
                    biased;
                    (calls, outcome) = first_of(&mut proposed) => self.finish(calls, outcome, &mut waiting),
                    () = self.wait(&mut waiting, &supply) => {}
                }
                continue;
            }
            let claims = chosen.iter().filter_map(|call| call.consume.claim);
            let claims = claims.filter(|claim| claim.max > 0);
            self.claiming.extend(claims.clone().map(|claim| claim.session));
            let claimed = claims.map(|claim| claim.max).fold(0, u64::saturating_add);
            if claimed > 0 {
                self.claimed_behind = supply.proposed;
            }
            match self.propose(&chosen, &supply).await {
                Ok(pending) => proposed.push_back(Proposed {
                    calls: chosen,
                    claimed,
                    pending,
                }),
                Err(error) => self.finish(chosen, Err(error), &mut waiting),
            }
        }
        // Later calls go to a new dispatcher.
        self.calls.close();
        while let Ok(call) = self.calls.try_recv() {
            let _ = call.reply.send(CallOutcome::Elsewhere);
        }
        self.flush_unmatched().await;
    }

    fn term(&self) -> Term {
        self.group.watch_leader().borrow().term
    }

    /// Whether the shard is led here, as it was when this began: meanwhile, another leader may have given messages out. A leader that has
    /// lost its quorum is replaced, and does not hear of it.
    fn leads(&self, term: Term) -> bool {
        let is_here = self.group.leads() && self.term() == term && self.shared.group() == self.group.id;
        let broker = self.broker.upgrade();
        is_here && broker.is_some_and(|broker| broker.router().without_quorum(self.group.id).is_none())
    }

    /// Entries that may be under way. Where a claim depends on what came of the one before, that is known first.
    fn in_flight_max(&self, status: &ConsumerStatus) -> usize {
        match self.is_simple(status) && !status.is_exclusive() {
            true => ENTRIES_IN_FLIGHT,
            false => 1,
        }
    }

    /// Takes the calls that have come. Waits for one if there are none, and nothing is under way. `None`: none came for a while.
    async fn gather(&mut self, waiting: &mut VecDeque<Call>, is_idle: bool) -> Option<()> {
        waiting.retain(|call| !call.reply.is_closed() || !call.consume.settled.is_empty());
        if waiting.is_empty() && is_idle {
            let first = tokio::time::timeout(IDLE, self.calls.recv());
            let first = self.stop.run_until_cancelled(first).await;
            waiting.push_back(first?.ok()??);
        }
        while waiting.len() < CALLS_MAX
            && let Ok(call) = self.calls.try_recv()
        {
            self.take(call, waiting);
        }
        let now = Instant::now();
        let sessions = waiting.iter().filter_map(|call| call.consume.claim.as_ref());
        self.seen.extend(sessions.map(|claim| (claim.session, now)));
        self.seen.retain(|_, seen| now.duration_since(*seen) <= GONE);
        Some(())
    }

    /// Takes a call. A session claims one thing at a time: if an earlier claim of it still waits here, nobody waits for that any more, and
    /// what it would get would be lost until the ack wait is over.
    fn take(&self, call: Call, waiting: &mut VecDeque<Call>) {
        let session = call
            .consume
            .claim
            .map(|claim| claim.session)
            .filter(|session| *session != 0);
        if let Some(session) = session {
            let is_old = |claim: &pb::Claim| claim.session == session;
            let old = waiting
                .iter_mut()
                .filter(|old| old.consume.claim.as_ref().is_some_and(is_old));
            old.for_each(|old| old.consume.claim = None);
            waiting.retain(|old| old.consume.claim.is_some() || !old.consume.settled.is_empty());
        }
        waiting.push_back(call);
    }

    /// Notes what sessions say of themselves, and what they have not used of the bytes that they were allowed.
    fn note(&mut self, waiting: &mut VecDeque<Call>) {
        let now = Instant::now();
        for call in waiting {
            self.ranks.note(&call.consume, now);
            // Once: a call may still wait here when its session has ended.
            call.consume.standing = None;
            let unspent = std::mem::take(&mut call.consume.unspent);
            if let Some(rate) = &mut self.pace.rate {
                rate.give_back(unspent);
            }
        }
    }

    pub(super) fn now(&self) -> TimeUs {
        TimeUs::new(self.clock.window_us())
    }

    /// The calls that go into the next entry: those with acks, and as many claims as there are messages for. Also answers
    /// those that only wait for messages.
    fn choose(&mut self, waiting: &mut VecDeque<Call>, status: &ConsumerStatus, supply: &Supply) -> Vec<Call> {
        let behind = supply.until.get().saturating_sub(supply.first.get());
        let new = if status.has_room { behind } else { 0 };
        let again = if supply.is_due { status.pending } else { 0 };
        let mut available = match supply.has_any {
            true => (new + again).saturating_sub(supply.claimed),
            false => 0,
        };
        if available == 0 && supply.is_coming {
            // How many are coming is not known: one client gets them.
            available = 1;
        }
        let has_any = available > 0;
        let mut stock = Stock {
            behind: supply
                .backlog
                .map_or(behind + status.new_messages, |backlog| backlog.messages),
            unacknowledged: status.pending - status.new_messages,
        };
        if self.ranks.matter() {
            let session = |call: &Call| call.consume.claim.map_or(0, |claim| claim.session);
            let calls = waiting.make_contiguous();
            calls.sort_by_key(|call| self.ranks.order(session(call)));
        }
        let (mut chosen, mut weighs) = (Vec::new(), 0);
        let mut left = VecDeque::with_capacity(waiting.len());
        for mut call in waiting.drain(..) {
            if self.is_claiming(&call) {
                left.push_back(call);
                continue;
            }
            let has_acks = !call.consume.settled.is_empty();
            let is_repeated = call.consume.claim.is_some_and(|claim| status.has_answered(&claim));
            let mut claims = call.consume.claim.map_or(0, |claim| claim.max);
            let allowed = match &call.consume.claim {
                // What it would get it would only return.
                Some(_) if supply.is_paused && !is_repeated => 0,
                Some(claim) if !is_repeated => self.allow(claim, status, stock),
                Some(_) | None => u64::MAX,
            };
            if !has_acks && call.consume.claim.is_some() && claims == 0 && has_any && allowed > 0 {
                let _ = call.reply.send(CallOutcome::Consumed(self.figures(true)));
                continue;
            }
            if call
                .consume
                .claim
                .is_some_and(|claim| claims > 0 && !has_acks && self.is_taken(&claim, status))
            {
                let _ = call.reply.send(CallOutcome::Consumed(self.figures(false)));
                continue;
            }
            let has_some = allowed > 0 && (available > 0 || self.is_free(status));
            let is_wanted = has_acks || is_repeated || (claims > 0 && has_some);
            if !is_wanted || chosen.len() >= ENTRY_CALLS || weighs >= ENTRY_WEIGHT {
                left.push_back(call);
                continue;
            }
            if let Some(claim) = &mut call.consume.claim {
                // `allowed` counts matching messages, but a claim counts sequences.
                let unmatched = supply
                    .backlog
                    .filter(|_| allowed > 0)
                    .map_or(0, |backlog| backlog.before_first_match);
                claim.max = claim.max.min(allowed.saturating_add(unmatched));
                if claim.max > 0 && !is_repeated && !status.is_exclusive() {
                    claim.max = claim
                        .max
                        .min(self.ranks.share(claim.session, available, stock, Instant::now()));
                }
                claims = claim.max;
            }
            available = available.saturating_sub(claims);
            stock.behind = stock.behind.saturating_sub(claims);
            weighs += weight(&call.consume.settled);
            chosen.push(call);
        }
        *waiting = left;
        chosen
    }

    /// Whether its session has a claim under way.
    fn is_claiming(&self, call: &Call) -> bool {
        let session = call.consume.claim.map_or(0, |claim| claim.session);
        session != 0 && self.claiming.contains(&session)
    }

    /// How many messages a session may have now.
    fn allow(&self, claim: &pb::Claim, status: &ConsumerStatus, stock: Stock) -> u64 {
        let now = Instant::now();
        if !status.is_exclusive() {
            return self.ranks.allow(claim.session, stock, now);
        }
        // In the other shards, it belongs to who has it in the first one.
        let is_open = claim.generation == 0 && self.is_free(status);
        match is_open && !self.ranks.is_next(claim.session, now) {
            true => 0,
            false => u64::MAX,
        }
    }

    /// Whether another session has an exclusive consumer, and calls, or the session had it before.
    fn is_taken(&self, claim: &pb::Claim, status: &ConsumerStatus) -> bool {
        let (holder, generation) = status.holder;
        if claim.generation != 0 {
            return claim.generation < generation;
        }
        holder != 0 && holder != claim.session && !self.is_gone(holder)
    }

    /// Whether an exclusive consumer waits for a session to have it, with or without messages.
    fn is_free(&self, status: &ConsumerStatus) -> bool {
        let (holder, _) = status.holder;
        status.is_exclusive() && (holder == 0 || self.is_gone(holder))
    }

    fn is_gone(&self, session: u64) -> bool {
        self.seen.get(&session).unwrap_or(&self.begun).elapsed() > GONE
    }

    fn figures(&self, has_any: bool) -> pb::RelayConsumed {
        let status = self.shared.consumer(self.consumer).unwrap_or_default();
        let at = self.shared.positions();
        pb::RelayConsumed {
            has_any,
            tail: at.tail.get(),
            next: first_unclaimed(&self.shared, &status, &at).get(),
            holder: status.holder.0,
            generation: status.holder.1,
            has_ranks: self.ranks.matter(),
            revision: status.consumer.revision,
            ..pb::RelayConsumed::default()
        }
    }

    /// Waits until there may be something to do. Answers calls whose time is over.
    async fn wait(&mut self, waiting: &mut VecDeque<Call>, supply: &Supply) {
        let now = Instant::now();
        // What a call acknowledges has to be stored, however long that takes.
        let may_end = |call: &Call| call.consume.settled.is_empty() && !self.is_claiming(call);
        let is_over = |call: &Call| call.until <= now && may_end(call);
        let (over, left): (VecDeque<Call>, VecDeque<Call>) = waiting.drain(..).partition(is_over);
        *waiting = left;
        for call in over {
            let _ = call.reply.send(CallOutcome::Consumed(self.figures(false)));
        }
        if waiting.is_empty() {
            tokio::select! {
                call = self.calls.recv() => waiting.extend(call),
                () = tokio::time::sleep(IDLE) => {}
                () = self.stop.cancelled() => {}
            }
            return;
        }
        let ends = waiting.iter().filter(|call| may_end(call));
        let wait = ends.map(|call| call.until.saturating_duration_since(now)).min();
        let wait = wait.unwrap_or(supply.again).min(supply.again);
        let expects_match = self.expects_match();
        tokio::select! {
            () = self.matches.new_messages(&self.shared, supply.tail) => {}
            () = self.shared.coming.after(supply.proposed), if expects_match => {}
            Some(call) = self.calls.recv() => self.take(call, waiting),
            () = tokio::time::sleep(wait) => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Puts calls into the log.
    async fn propose(&mut self, chosen: &[Call], supply: &Supply) -> Result<Pending, ProposeError> {
        let holder = self.shared.consumer(self.consumer).map_or(0, |status| status.holder.0);
        let most = self.worth_claiming();
        // One session takes it over: a second one in the same entry would take it from the first.
        let mut takes_over = holder != 0 && self.is_gone(holder);
        let mut claims = Vec::new();
        for claim in chosen
            .iter()
            .filter_map(|call| call.consume.claim.filter(|claim| claim.max > 0))
        {
            let max = claim.max.min(most);
            claims.push(pb::Claim {
                takes_over,
                max,
                ..claim
            });
            takes_over &= claim.session == 0 || claim.generation != 0;
        }
        let unmatched = self.unmatched();
        let (keys, deferred_keys) = match claims.is_empty() {
            true => (None, None),
            false => self.read_keys(unmatched, supply.until).await,
        };
        let now = self.now();
        let consume = pb::Consume {
            keys,
            unmatched,
            deferred_keys,
            silent_sessions: self.silent_sessions(now),
            until: match self.pace.is_replaying() {
                true => supply.until.get(),
                false => 0,
            },
            shard_id: self.shared.shard.get(),
            consumer: self.consumer,
            time_us: now.get(),
            settled: chosen.iter().flat_map(|call| call.consume.settled.clone()).collect(),
            claims,
        };
        let op = pb::group_command::Op::Consume(consume);
        self.group.submit(self.view.feature_level(), op).await
    }

    /// Answers calls whose entry has an outcome. Claims that got nothing may go on waiting.
    fn finish(&mut self, calls: Vec<Call>, outcome: Result<Applied, ProposeError>, waiting: &mut VecDeque<Call>) {
        for claim in calls.iter().filter_map(|call| call.consume.claim) {
            self.claiming.remove(&claim.session);
        }
        let answer: fn() -> CallOutcome = match outcome {
            Ok(Applied::Command(GroupOutcome::Consumed(consumed))) => return self.answer(calls, consumed, waiting),
            Ok(Applied::Command(GroupOutcome::NoConsumer)) => || CallOutcome::NoConsumer,
            Ok(Applied::Command(_)) | Err(ProposeError::NotLeader { .. }) => || CallOutcome::Elsewhere,
            Ok(Applied::Done) | Err(_) => || CallOutcome::Unknown,
        };
        answer_all(calls, answer);
    }

    /// How many messages a claim can be allowed, more or less: others would only be returned.
    fn worth_claiming(&self) -> u64 {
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

    /// For whoever asks which client has an exclusive consumer.
    fn note_holder(&mut self) {
        let status = self.shared.consumer(self.consumer).unwrap_or_default();
        let (holder, _) = status.holder;
        if !status.is_exclusive() || holder == self.holder {
            return;
        }
        self.holder = holder;
        if let (Some(broker), Some(client)) = (self.broker.upgrade(), self.ranks.client(holder)) {
            let holder = (holder, client.to_owned());
            broker
                .dispatchers
                .known
                .note_holder(self.shared.shard, self.consumer, holder);
        }
    }

    fn note_times(&self, times: &AckTimes) {
        if !times.counts().is_empty()
            && let Some(broker) = self.broker.upgrade()
        {
            broker.metrics().acknowledged(times);
            broker
                .dispatchers
                .known
                .note_times(self.shared.shard, self.consumer, times);
        }
    }

    fn answer(&mut self, chosen: Vec<Call>, consumed: Consumed, waiting: &mut VecDeque<Call>) {
        let claiming = consumed.claims.iter().filter(|claimed| !claimed.is_empty()).count();
        let allowed = self.pace.rate.as_mut().map(|rate| rate.take(claiming));
        let (mut claims, mut counts) = (consumed.claims.into_iter(), consumed.settled.into_iter());
        let mut isolate = consumed.isolate.into_iter();
        let now = Instant::now();
        self.note_holder();
        self.note_times(&consumed.times);
        for mut call in chosen {
            let settled = counts.by_ref().take(call.consume.settled.len()).sum();
            let has_claim = call.consume.claim.is_some_and(|claim| claim.max > 0);
            let claimed = if has_claim { claims.next() } else { None }.unwrap_or_default();
            let isolate = has_claim && isolate.next() == Some(true);
            if let Some(claim) = call.consume.claim {
                self.ranks
                    .got(claim.session, claimed.iter().map(|claimed| claimed.count).sum());
            }
            // What a session was told under a number stays so.
            let may_wait = call.consume.claim.is_some_and(|claim| claim.session == 0);
            if has_claim && claimed.is_empty() && call.until > now && may_wait {
                // Its acks are done. It goes on waiting for messages.
                call.consume.settled.clear();
                waiting.push_back(call);
                continue;
            }
            let answer = pb::RelayConsumed {
                claimed: Claimed::to_numbers(&claimed),
                settled,
                isolate,
                revision: consumed.revision,
                bytes: allowed.filter(|_| !claimed.is_empty()),
                ..self.figures(!claimed.is_empty())
            };
            let _ = call.reply.send(CallOutcome::Consumed(answer));
        }
    }
}

fn answer_all(calls: impl IntoIterator<Item = Call>, answer: impl Fn() -> CallOutcome) {
    for call in calls {
        let _ = call.reply.send(answer());
    }
}
