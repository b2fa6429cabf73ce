//! Assigns messages to client sessions.
//!
//! A *claim* is a session's request for its next messages. Claims are numbered, and a repeated claim returns the same
//! messages.

use std::ops::ControlFlow;

use super::runs::{Run, RunState};
use super::{Claimed, ConsumerState, RUNS_MAX, Session};
use crate::machine::migrate::FrozenRule;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::ConsumerSharing;

/// How long a session's last request for messages is remembered, so that a retry gets the same messages.
const SESSION_IDLE_TIMEOUT_US: u64 = 3_600_000_000;

impl ConsumerState {
    pub(super) fn claim(&mut self, claim: &pb::Claim, tail: Sequence) -> Vec<Claimed> {
        if let Some(held) = self.repeat_call(claim) {
            return held;
        }
        if let Some(session) = self
            .sessions
            .get(&claim.session)
            .filter(|session| session.number >= claim.number)
        {
            return if session.number > claim.number {
                Vec::new()
            } else if self.is_keyed() && session.claimed.is_empty() {
                self.held_since(claim.session, session.time)
            } else {
                self.still_held(claim.session, &session.claimed)
            };
        }
        let spec = self.spec();
        if spec.paused_until_us.is_some_and(|until| self.time.get() < until) {
            return Vec::new();
        }
        if spec.sharing() == ConsumerSharing::Exclusive && !self.try_hold(claim) {
            return Vec::new();
        }
        let claimed = if self.is_keyed() {
            self.claim_by_key(claim)
        } else if self.spec().strict_order {
            self.claim_first(claim, tail)
        } else if self.is_withdrawing {
            Vec::new()
        } else {
            self.claim_in_turn(claim, tail)
        };
        self.delivered += total(&claimed);
        if claim.session != 0 {
            let time = self.time;
            self.sessions
                .retain(|_, session| session.time.plus_us(SESSION_IDLE_TIMEOUT_US) > time);
            // A keyed consumer's claim consists of many small ranges, so the ranges are normally not stored. A retry
            // instead finds its messages by their ack deadline. That does not work if the session's previous claim had
            // the same timestamp, so in that case the ranges are stored.
            let is_same_time = self.sessions.get(&claim.session).is_some_and(|last| last.time == time);
            let none = Claimed {
                first: Sequence::FIRST,
                count: 0,
                attempt: 0,
            };
            let session = Session {
                number: claim.number,
                claimed: match (self.is_keyed(), is_same_time) {
                    (true, false) => Vec::new(),
                    (true, true) if claimed.is_empty() => vec![none],
                    _ => claimed.clone(),
                },
                time,
            };
            self.sessions.insert(claim.session, session);
        }
        claimed
    }

    /// Returns the messages in `claimed` that are still assigned to `session`. The others have been acknowledged or
    /// redelivered since.
    fn still_held(&self, session: u64, claimed: &[Claimed]) -> Vec<Claimed> {
        let mut held: Vec<Claimed> = Vec::new();
        for part in claimed {
            let (from, to) = (part.first.get(), part.first.get() + part.count);
            for (first, run) in self.runs.before(from).into_iter().chain(self.runs.from(from)) {
                if first >= to {
                    break;
                }
                let is_ours = matches!(run.state, RunState::Held { session: holder, .. } if holder == session);
                if !is_ours || run.attempt != part.attempt {
                    continue;
                }
                let (first, end) = (first.max(from), (first + run.count).min(to));
                push_merged(&mut held, first, end - first, part.attempt);
            }
        }
        held
    }

    /// Tries to make the requesting session the single active client of an exclusive consumer. Returns whether the
    /// session may receive messages.
    fn try_hold(&mut self, claim: &pb::Claim) -> bool {
        if claim.session == 0 {
            // A unary call has no session, so it cannot become the active client of an exclusive consumer.
            return false;
        }
        if self.holder == claim.session {
            let is_current = claim.generation == 0 || claim.generation >= self.generation;
            self.generation = self.generation.max(claim.generation);
            return is_current;
        }
        let is_free = match claim.generation {
            0 => self.holder == 0 || claim.takes_over,
            // Resetting the consumer clears `holder` but keeps the generation. The session that is active in the first
            // shard may therefore also take this shard with an equal generation.
            generation => generation > self.generation || (generation == self.generation && self.holder == 0),
        };
        if is_free {
            self.mark_lost(self.holder, &[]);
            if self.spec().strict_order {
                // The former holder may still be processing its message, which blocks the shard until its ack wait ends.
                self.sessions.remove(&self.holder);
            } else {
                self.end_session(self.holder);
            }
            self.holder = claim.session;
            self.generation = match claim.generation {
                0 => self.generation + 1,
                generation => generation,
            };
        }
        is_free
    }

    /// Returns the messages that were assigned to `session` at `time`, and whose ack deadline has not changed since.
    fn held_since(&self, session: u64, time: TimeUs) -> Vec<Claimed> {
        let mut held = Vec::new();
        for (first, run) in self.runs.from(0) {
            let due = time.plus_us(self.wait_us(run.attempt));
            if run.state == (RunState::Held { session, due }) {
                push_merged(&mut held, first, run.count, run.attempt);
            }
        }
        held
    }

    /// Assigns `count` consecutive messages, starting at sequence `first`, to a session. Returns their new delivery
    /// count.
    fn assign(&mut self, claim: &pb::Claim, first: u64, (run, count): (Run, u64)) -> u32 {
        let (session, call) = (claim.session, self.call_of(claim));
        let attempt = run.attempt + 1;
        let due = self.time.plus_us(self.wait_us(attempt));
        let state = RunState::Held { session, due };
        let given = |_, run| {
            Some(Run {
                attempt,
                state,
                unconfirmed: false,
                call,
                ..run
            })
        };
        self.runs.change(first..first + count, given);
        attempt
    }

    /// Returns how many messages may be assigned to sessions for the first time.
    fn claimable(&self) -> u64 {
        match self.delivery_capacity() {
            0 => 0,
            room if self.spec().filters.is_empty() => room,
            // With filters, most of the assigned messages may not match, so `max_ack_pending` does not limit their
            // number. The node that serves the client reports which messages do not match.
            _ => u64::MAX,
        }
    }

    /// Updates whether new messages or redeliveries are served first, so that neither starves the other.
    ///
    /// New messages come first after a redelivery has failed, until a first delivery completes. The order changes on
    /// the outcome of a delivery rather than on its assignment, because a client may return messages unprocessed. An
    /// exclusive consumer always delivers in sequence order.
    pub(super) fn pass_turn(&mut self, attempt: u32, has_failed: bool) {
        let takes_turns =
            FrozenRule::FairRedelivery.is_active(self.level) && self.spec().sharing() != ConsumerSharing::Exclusive;
        if takes_turns && (attempt <= 1 || has_failed) {
            self.new_first = attempt > 1;
        }
    }

    /// Assigns redeliveries and new messages to the requesting session, in the order chosen by
    /// [`pass_turn`](Self::pass_turn).
    fn claim_in_turn(&mut self, claim: &pb::Claim, tail: Sequence) -> Vec<Claimed> {
        let mut claimed = Vec::new();
        let passes: &[bool] = if self.new_first { &[true, false] } else { &[false] };
        for only_new in passes {
            if self.claim_waiting(claim, *only_new, &mut claimed).is_break() {
                break;
            }
            if let Some((first, count)) = self.claim_new(claim, claim.max - total(&claimed), tail) {
                push_merged(&mut claimed, first, count, 1);
            }
        }
        claimed
    }

    /// Assigns messages that are ready for delivery and appends them to `claimed`. Stops at a message that may be
    /// crashing its clients, because that message must be delivered alone.
    fn claim_waiting(&mut self, claim: &pb::Claim, only_new: bool, claimed: &mut Vec<Claimed>) -> ControlFlow<()> {
        let (mut left, mut room) = (claim.max - total(claimed), self.claimable());
        let (is_ordered, mut assigned_below) = (self.withdraws_on_failure(), 0);
        if is_ordered && self.first_held().is_none() {
            // Later messages that await a retry may use all capacity, but cannot be delivered before the first one.
            room = room.max(1);
        }
        while left > 0 {
            let ready = if is_ordered {
                let next = self.runs.next_waiting(assigned_below);
                let is_delayed = |run: Run| matches!(run.state, RunState::Waiting { from } if from > self.time);
                if next.is_some_and(|(_, run)| is_delayed(run) || (run.is_new() && room == 0)) {
                    return ControlFlow::Break(());
                }
                next
            } else if !only_new {
                self.runs.ready(self.time, room > 0)
            } else if room > 0 {
                self.runs.ready_new(self.time)
            } else {
                None
            };
            let Some((first, run)) = ready else { break };
            let mut count = run.count.min(left);
            if run.is_new() {
                count = count.min(room);
                room -= count;
            }
            if self.needs_isolation(&run, run.attempt + 1) {
                if claimed.is_empty() {
                    // With filters, assign the whole range. The node that serves the client picks the first message
                    // that matches.
                    let count = if self.has_filters() { count } else { 1 };
                    let attempt = self.assign(claim, first, (run, count));
                    push_merged(claimed, first, count, attempt);
                }
                return ControlFlow::Break(());
            }
            left -= count;
            assigned_below = first + count;
            let attempt = self.assign(claim, first, (run, count));
            push_merged(claimed, first, count, attempt);
        }
        ControlFlow::Continue(())
    }

    /// Assigns the first unsettled message, if it is ready. With filters, it assigns a range, from which the node that
    /// serves the client sends only the first match.
    fn claim_first(&mut self, claim: &pb::Claim, tail: Sequence) -> Vec<Claimed> {
        let max = if self.has_filters() {
            claim.max
        } else {
            claim.max.min(1)
        };
        let mut claimed = Vec::new();
        if let Some((first, run)) = self.blocking_run() {
            if max > 0 && matches!(run.state, RunState::Waiting { from } if from <= self.time) {
                let count = run.count.min(max);
                push_merged(&mut claimed, first, count, self.assign(claim, first, (run, count)));
            }
        } else if let Some((first, count)) = self.claim_new(claim, max, tail) {
            push_merged(&mut claimed, first, count, 1);
        }
        claimed
    }

    /// Assigns messages whose keys no session is processing. All ready messages of a key go to the same session, up to
    /// `claim.max` messages in total.
    fn claim_by_key(&mut self, claim: &pb::Claim) -> Vec<Claimed> {
        let (mut left, mut room) = (claim.max, self.delivery_capacity());
        let as_len = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
        let mut given = Vec::new();
        'keys: for key in self.runs.keys().free(self.time, room > 0, self.new_first, as_len(left)) {
            for (first, run) in self.runs.waiting_of_key(key, as_len(left)) {
                let is_ready = matches!(run.state, RunState::Waiting { from } if from <= self.time);
                let most = if self.runs.needs_capacity(first, &run) {
                    left.min(room)
                } else {
                    left
                };
                let count = run.count.min(most);
                if !is_ready || count == 0 {
                    break;
                }
                if self.needs_isolation(&run, run.attempt + 1) {
                    if !given.is_empty() {
                        break;
                    }
                    given.push((first, 1, self.assign(claim, first, (run, 1))));
                    break 'keys;
                }
                left -= count;
                room = room.saturating_sub(if run.is_new() { count } else { 0 });
                let attempt = self.assign(claim, first, (run, count));
                given.push((first, count, attempt));
                if count < run.count {
                    break;
                }
            }
        }
        given.sort_unstable();
        let mut claimed = Vec::new();
        for (first, count, attempt) in given {
            push_merged(&mut claimed, first, count, attempt);
        }
        claimed
    }

    fn claim_new(&mut self, claim: &pb::Claim, max: u64, tail: Sequence) -> Option<(u64, u64)> {
        let first = self.next;
        let count = max.min(self.claimable()).min(tail.get().saturating_sub(first));
        if count == 0 || self.runs.len() >= RUNS_MAX {
            return None;
        }
        self.next = first + count;
        let state = RunState::Held {
            session: claim.session,
            due: self.time.plus_us(self.wait_us(1)),
        };
        let like = Run {
            attempt: 1,
            state,
            call: self.call_of(claim),
            ..Run::NEW
        };
        self.runs.add(first..self.next, like);
        Some((first, count))
    }
}

fn total(claimed: &[Claimed]) -> u64 {
    claimed.iter().map(|claimed| claimed.count).sum()
}

/// Appends a range to `claimed`, merging it with the previous range if possible.
pub(super) fn push_merged(claimed: &mut Vec<Claimed>, first: u64, count: u64, attempt: u32) {
    let continues = |last: &&mut Claimed| last.first.get() + last.count == first && last.attempt == attempt;
    match claimed.last_mut().filter(continues) {
        Some(last) => last.count += count,
        None => claimed.push(Claimed {
            first: Sequence::new(first),
            count,
            attempt,
        }),
    }
}
