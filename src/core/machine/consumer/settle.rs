//! Applies *settlements*: acks, naks and other reports about delivered messages. Also requeues the messages whose ack
//! wait has expired or whose session has ended.
//!
//! An ack applies regardless of which session holds the message now. If a late ack were ignored, the client would
//! receive a confirmation, but the message would be redelivered anyway. A redelivery that was claimed before the ack
//! may already be in flight or prefetched, so clients discard redeliveries of messages whose ack their session has
//! confirmed. They cannot rely on their own deadlines, because a clock correction can end an ack wait early.

use std::collections::HashSet;
use std::ops::Range;

use super::runs::{Run, RunState};
use super::{ConsumerState, Finished, ack_wait_us, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::model::TimeUs;
use crate::wire::internal::v1::{self as pb, SettledKind};
use crate::wire::v1::{AckPolicy, ConsumerSharing};

impl ConsumerState {
    pub(super) fn settle(&mut self, settled: &pb::Settled, done: &mut Finished) -> u64 {
        let kind = settled.kind();
        if kind == SettledKind::Ended {
            // The session may not know yet that it is no longer the active client of the exclusive consumer.
            // Incrementing the generation keeps the session from taking the consumer back with its old generation.
            self.generation += u64::from(self.holder != 0 && self.holder == settled.session);
            return self.end_session(settled.session);
        }
        if kind == SettledKind::Left {
            self.mark_lost(settled.session, &settled.ranges);
            self.sessions.remove(&settled.session);
            if self.spec().strict_order && self.holder == settled.session {
                (self.holder, self.generation) = (0, self.generation + 1);
            }
            return 0;
        }
        if (1..self.consumer.reset_revision).contains(&settled.revision) {
            return 0;
        }
        if kind == SettledKind::Returned {
            // The client returns its prefetched messages even if the nak is outdated.
            self.begin_withdrawal();
        }
        let mut count = 0;
        for &[first, length] in settled.ranges.as_chunks().0 {
            let range = first..first.saturating_add(length);
            count += self.settle_range(settled, kind, range, done);
        }
        if matches!(kind, SettledKind::Done | SettledKind::Dropped) {
            self.acknowledged += count;
        } else if matches!(kind, SettledKind::Passed | SettledKind::Unused) {
            self.delivered = self.delivered.saturating_sub(count);
        }
        count
    }

    fn settle_range(
        &mut self,
        settled: &pb::Settled,
        kind: SettledKind,
        range: Range<u64>,
        done: &mut Finished,
    ) -> u64 {
        let mut count = 0;
        let (time, max_deliver) = (self.time, self.deliveries_max());
        let tracks_losses = self.tracks_losses();
        // A client's dead letter request never names the session or call that holds the message. A settlement that does
        // comes from the node that serves a filtered consumer, and reports that the message has no attempts left.
        let is_exhausted = settled.session != 0 || settled.of_calls;
        let is_dead_letter_request = kind == SettledKind::Dead && !is_exhausted;
        if is_dead_letter_request {
            // The entry's earlier dead letters were not terminated.
            self.advise_dead(None, done);
        }
        let (mut last_attempt, mut terminated) = (None, Vec::new());
        let spec = spec_of(&self.consumer);
        let level = self.level;
        let is_acknowledged = spec.ack() != AckPolicy::None;
        let names_no_delivery = !is_exhausted && settled.attempt == 0;
        let ends_delays = FrozenRule::RetryNow.is_active(level) && names_no_delivery && settled.delay_us == 0;
        self.runs.change(range, |range, run| {
            let is_held = match run.state {
                RunState::Held { session, .. } => {
                    let is_theirs = (settled.session == 0 && !settled.of_calls) || session == settled.session;
                    let is_same_call = run
                        .call
                        .zip(settled.call)
                        .is_none_or(|(held, by)| held.is_covered_by(by));
                    is_theirs && is_same_call && (settled.attempt == 0 || run.attempt == settled.attempt)
                }
                RunState::Waiting { .. } | RunState::Dead => false,
            };
            let is_dead = run.state == RunState::Dead;
            let is_delayed = matches!(run.state, RunState::Waiting { from } if from > time);
            let has_expired = run.unconfirmed && !matches!(run.state, RunState::Held { .. });
            let changed = match kind {
                SettledKind::Done => {
                    let wait = ack_wait_us(spec, run.attempt);
                    let took = match run.state {
                        RunState::Held { due, .. } => Some(time.plus_us(wait).get().saturating_sub(due.get())),
                        // The ack arrived after the deadline.
                        RunState::Waiting { .. } if run.attempt > 0 => Some(wait),
                        RunState::Waiting { .. } | RunState::Dead => None,
                    };
                    if is_acknowledged && let Some(took) = took {
                        done.times.add(took, run.count);
                    }
                    if settled.terminated {
                        terminated.push((range.clone(), run.attempt));
                    }
                    done.acknowledged.push(range);
                    None
                }
                SettledKind::Dropped if is_dead => {
                    done.acknowledged.push(range);
                    None
                }
                SettledKind::Passed if is_held => {
                    done.undeliverable += run.count;
                    // These messages do not match the filters, so they were never retained for this consumer. From
                    // feature level 3, the shard does not check whether they can now be deleted.
                    if !FrozenRule::SkipUnmatched.is_active(level) {
                        done.passed.push(range);
                    }
                    None
                }
                SettledKind::Returned if is_held => {
                    // A nak shows that the application received the message and did not crash.
                    let run = Run {
                        unconfirmed: false,
                        losses: 0,
                        ..run
                    };
                    // A message that a client naks is known to match the filters, so the shard can enforce
                    // `max_deliver` itself rather than leave that to the node that serves the client.
                    let max_deliver = if FrozenRule::ShardMaxDeliver.is_active(level) {
                        spec.max_deliver
                    } else {
                        max_deliver
                    };
                    let run = returned(run, time.plus_us(settled.delay_us), max_deliver);
                    if run.state == RunState::Dead && FrozenRule::NakReasons.is_active(level) {
                        self.reasons.add(range, &settled.reason);
                    } else {
                        self.last_errors.add(range, &settled.reason);
                    }
                    Some(run)
                }
                SettledKind::Returned if ends_delays && is_delayed => Some(Run {
                    state: RunState::Waiting { from: time },
                    ..run
                }),
                SettledKind::Unused if is_held => Some(unseen_run(run)),
                // The ack wait of the last allowed attempt expired before the message reached the application, because
                // the client or its node was stalled. That attempt does not count.
                SettledKind::Unused if has_expired && !(1..spec.max_deliver).contains(&settled.attempt) => {
                    let attempt = spec.max_deliver.min(run.attempt);
                    Some(unseen_run(Run { attempt, ..run }))
                }
                SettledKind::InProgress if is_held => {
                    // When a keyed consumer's claim is retried, its messages are found by their ack deadline. The extra
                    // microsecond keeps these messages from being mistaken for those of a claim in the same log entry.
                    let offset_us = u64::from(spec.sharing() == ConsumerSharing::Keyed);
                    let due = time.plus_us(ack_wait_us(spec, run.attempt) + offset_us);
                    let state = match run.state {
                        RunState::Held { session, .. } => RunState::Held { session, due },
                        state @ (RunState::Waiting { .. } | RunState::Dead) => state,
                    };
                    Some(Run { state, ..run })
                }
                SettledKind::Dead if !is_dead => {
                    self.reasons.add(range, &settled.reason);
                    Some(Run {
                        state: RunState::Dead,
                        unconfirmed: tracks_losses && is_exhausted,
                        losses: 0,
                        ..run
                    })
                }
                SettledKind::Revived if is_dead => Some(run.revived()),
                // This kind of settlement does not apply to message ranges, or the message is not in the state that the
                // settlement requires.
                SettledKind::Unspecified
                | SettledKind::Ended
                | SettledKind::Left
                | SettledKind::Dropped
                | SettledKind::Passed
                | SettledKind::Returned
                | SettledKind::Unused
                | SettledKind::InProgress
                | SettledKind::Dead
                | SettledKind::Revived => return Some(run),
            };
            count += run.count;
            last_attempt = if is_held { Some(run.attempt) } else { last_attempt };
            changed
        });
        self.last_errors.prune(&self.runs);
        if is_dead_letter_request {
            self.advise_dead(Some(&settled.reason), done);
        } else if settled.terminated {
            self.advise(terminated, Some(&settled.reason), done);
        }
        if let Some(attempt) = last_attempt
            && !matches!(kind, SettledKind::Unused | SettledKind::InProgress)
        {
            self.pass_turn(attempt, kind == SettledKind::Returned);
        }
        count
    }

    /// Requeues the messages whose ack wait has expired. `silent` lists sessions that have stopped responding, whose
    /// deliveries count as lost.
    pub(super) fn return_overdue(&mut self, silent: &[u64]) {
        if self.runs.overdue(self.time).is_none() {
            return;
        }
        self.begin_withdrawal();
        let (max_deliver, has_filters) = (self.deliveries_max(), self.has_filters());
        let (seen, limit) = (self.seen_below(), self.spec().max_deliver);
        let tracks_losses = self.tracks_losses();
        let tracked_limit = tracks_losses.then_some(limit);
        let silent: HashSet<u64> = silent.iter().copied().collect();
        // Retries are served in the order in which they became due, so that the lowest sequences cannot starve the others.
        let is_fifo =
            FrozenRule::FairRedelivery.is_active(self.level) && self.spec().sharing() != ConsumerSharing::Exclusive;
        while let Some((first, run)) = self.runs.overdue(self.time)
            && let RunState::Held { session, due } = run.state
        {
            let end = first + run.count;
            self.pass_turn(run.attempt, true);
            let from = if is_fifo { due } else { TimeUs::new(0) };
            if run.unconfirmed || (tracks_losses && silent.contains(&session)) {
                self.runs
                    .change(first..end, |_, run| Some(requeued(run.lost(), from, limit)));
                continue;
            }
            // A unary call has no session, so a crash of its client cannot be detected. Count a loss anyway, because
            // any message of the batch may have crashed the client.
            let losses = run.losses.max(u8::from(tracks_losses && session == 0));
            let middle = seen.clamp(first, end);
            if first < middle {
                let late = |_, run| Some(abandoned(Run { losses, ..run }, from, max_deliver, tracked_limit));
                self.runs.change(first..middle, late);
            }
            if middle < end {
                self.runs.change(middle..end, |_, run| {
                    // For a filtered consumer, the node that serves the client dead-letters messages that have no
                    // attempts left. The last attempt must therefore not count here.
                    Some(if has_filters && limit > 0 && run.attempt >= limit {
                        unseen_run(run)
                    } else {
                        returned(run, TimeUs::new(0), 0)
                    })
                });
            }
        }
    }

    /// Returns the sequence below which the application may have started to process its assigned messages.
    ///
    /// The client of an exclusive consumer processes messages in order, so it can have started only its first message.
    /// Its other messages are redelivered but never become dead letters.
    fn seen_below(&self) -> u64 {
        if self.spec().sharing() != ConsumerSharing::Exclusive {
            return u64::MAX;
        }
        let is_held = |(_, run): &(u64, Run)| matches!(run.state, RunState::Held { .. });
        let first = self.runs.from(0).find(is_held);
        first.map_or(u64::MAX, |(first, _)| first + 1)
    }

    /// Requeues all messages that are assigned to `session`, and returns their number.
    pub(super) fn end_session(&mut self, session: u64) -> u64 {
        let (max_deliver, has_filters) = (self.deliveries_max(), self.has_filters());
        let is_held = |run: &Run| matches!(run.state, RunState::Held { session: holder, .. } if holder == session);
        let seen = self.seen_below().min(self.next);
        let limit = self.spec().max_deliver;
        let tracked_limit = self.tracks_losses().then_some(limit);
        let (mut count, mut unseen) = (0, 0);
        self.runs.change(0..seen, |_, run| {
            if !is_held(&run) {
                return Some(run);
            }
            count += run.count;
            Some(if run.unconfirmed {
                requeued(run, TimeUs::new(0), limit)
            } else {
                abandoned(run, TimeUs::new(0), max_deliver, tracked_limit)
            })
        });
        self.runs.change(seen..self.next, |_, run| {
            if !is_held(&run) {
                return Some(run);
            }
            // For a filtered consumer, the node that serves the client dead-letters messages that have no attempts
            // left. This delivery must therefore not count as an attempt.
            if has_filters {
                unseen += run.count;
                return Some(unseen_run(run));
            }
            count += run.count;
            Some(if run.unconfirmed {
                requeued(run, TimeUs::new(0), limit)
            } else {
                returned(run, TimeUs::new(0), 0)
            })
        });
        self.delivered = self.delivered.saturating_sub(unseen);
        self.sessions.remove(&session);
        if self.holder == session {
            self.holder = 0;
        }
        count + unseen
    }
}

/// Requeues messages that the application has not seen. The delivery does not count as an attempt.
fn unseen_run(run: Run) -> Run {
    Run {
        attempt: run.attempt.saturating_sub(1),
        state: RunState::Waiting { from: TimeUs::new(0) },
        unconfirmed: false,
        ..run
    }
}

/// Requeues messages whose session was lost. The delivery counts as an attempt, unless it was the last one allowed.
pub(super) fn requeued(run: Run, from: TimeUs, max_deliver: u32) -> Run {
    if max_deliver > 0 && run.attempt >= max_deliver {
        return unseen_run(run);
    }
    Run {
        state: RunState::Waiting { from },
        unconfirmed: false,
        ..run
    }
}

/// Requeues messages that their client neither acked nor naked, or makes them dead letters.
///
/// If the delivery count has reached `tracked_limit`, the messages are marked as unconfirmed. The client can then still
/// undo the last attempt by reporting that it never processed them.
fn abandoned(run: Run, from: TimeUs, max_deliver: u32, tracked_limit: Option<u32>) -> Run {
    let run = returned(run, from, max_deliver);
    Run {
        unconfirmed: tracked_limit.is_some_and(|limit| run.attempt >= limit),
        losses: if run.state == RunState::Dead { 0 } else { run.losses },
        ..run
    }
}

/// Requeues unacknowledged messages for delivery at `from`, or makes them dead letters if they have reached
/// `max_deliver`.
pub(super) fn returned(run: Run, from: TimeUs, max_deliver: u32) -> Run {
    let state = if max_deliver > 0 && run.attempt >= max_deliver {
        RunState::Dead
    } else {
        RunState::Waiting { from }
    };
    Run { state, ..run }
}
