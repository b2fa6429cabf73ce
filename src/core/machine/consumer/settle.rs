//! Applies acks, naks and other settlements, and takes back messages from expired or ended sessions.

use std::collections::HashSet;
use std::ops::Range;

use super::runs::{Run, RunState};
use super::{ConsumerState, Finished, ack_wait_us, spec_of};
use crate::model::TimeUs;
use crate::wire::internal::v1::{self as pb, SettledKind};
use crate::wire::v1::{AckPolicy, ConsumerSharing};

impl ConsumerState {
    pub(super) fn settle(&mut self, settled: &pb::Settled, done: &mut Finished) -> u64 {
        let kind = settled.kind();
        if kind == SettledKind::Ended {
            // The session may not know yet that it has lost the exclusive consumer. A new generation keeps it from
            // reclaiming the consumer with the old one.
            self.generation += u64::from(self.holder != 0 && self.holder == settled.session);
            return self.end_session(settled.session);
        }
        if kind == SettledKind::Left {
            self.mark_lost(settled.session, &settled.ranges);
            self.sessions.remove(&settled.session);
            return 0;
        }
        if (1..self.consumer.reset_revision).contains(&settled.revision) {
            return 0;
        }
        let mut count = 0;
        for pair in settled.ranges.chunks_exact(2) {
            let range = pair[0]..pair[0].saturating_add(pair[1]);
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
        let mut last_attempt = None;
        let spec = spec_of(&self.consumer);
        let level = self.level;
        let is_acknowledged = spec.ack() != AckPolicy::None;
        self.runs.change(range, |range, run| {
            let is_held = match run.state {
                RunState::Held { session, .. } => {
                    let is_theirs = (settled.session == 0 && !settled.of_calls) || session == settled.session;
                    is_theirs && (settled.attempt == 0 || run.attempt == settled.attempt)
                }
                RunState::Waiting { .. } | RunState::Dead => false,
            };
            let is_dead = run.state == RunState::Dead;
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
                    done.acknowledged.push(range);
                    None
                }
                SettledKind::Dropped if is_dead => {
                    done.acknowledged.push(range);
                    None
                }
                SettledKind::Passed if is_held => {
                    done.undeliverable += run.count;
                    // The consumer never retained these messages, so from level 3 on they are not scanned for deletion.
                    if level < 3 {
                        done.passed.push(range);
                    }
                    None
                }
                SettledKind::Returned if is_held => {
                    // The application has received the message and survived it.
                    let run = Run {
                        unconfirmed: false,
                        losses: 0,
                        ..run
                    };
                    // A message that a client returns matches the filters, so the limit applies without the client's node.
                    let max_deliver = if level >= 3 { spec.max_deliver } else { max_deliver };
                    Some(returned(run, time.plus_us(settled.delay_us), max_deliver))
                }
                SettledKind::Unused if is_held => Some(unseen_run(run)),
                // The last attempt expired before it reached the application, because the client or its node was stalled.
                SettledKind::Unused if has_expired && !(1..spec.max_deliver).contains(&settled.attempt) => {
                    let attempt = spec.max_deliver.min(run.attempt);
                    Some(unseen_run(Run { attempt, ..run }))
                }
                SettledKind::InProgress if is_held => {
                    // A retried keyed claim finds its messages by deadline. The extra microsecond separates these
                    // messages from a claim in the same entry.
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
                    // Only a node names the holder: it reports a filtered consumer's message that has no attempts left.
                    let is_exhausted = settled.session != 0 || settled.of_calls;
                    Some(Run {
                        state: RunState::Dead,
                        unconfirmed: tracks_losses && is_exhausted,
                        losses: 0,
                        ..run
                    })
                }
                SettledKind::Revived if is_dead => Some(Run {
                    key: run.key,
                    ..Run::NEW
                }),
                // The kind does not apply to ranges, or the message is not in the state that the kind requires.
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
        let (max_deliver, has_filters) = (self.deliveries_max(), self.has_filters());
        let (seen, limit) = (self.seen_below(), self.spec().max_deliver);
        let tracks_losses = self.tracks_losses();
        let tracked_limit = tracks_losses.then_some(limit);
        let silent: HashSet<u64> = silent.iter().copied().collect();
        // Retries are served in the order in which they became due, so that the lowest sequences cannot starve the others.
        let is_fifo = self.level >= 3 && self.spec().sharing() != ConsumerSharing::Exclusive;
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
            // A single call has no session whose loss could be detected, and any message of its batch may have crashed the client.
            let losses = run.losses.max(u8::from(tracks_losses && session == 0));
            let middle = seen.clamp(first, end);
            if first < middle {
                let late = |_, run| Some(abandoned(Run { losses, ..run }, from, max_deliver, tracked_limit));
                self.runs.change(first..middle, late);
            }
            if middle < end {
                self.runs.change(middle..end, |_, run| {
                    // For a filtered consumer, the client's node dead-letters messages that have no attempts left.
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
    /// The client of an exclusive consumer works in order, so it may have started only its first message. Its other
    /// messages are redelivered but never become dead letters.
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
            // For a filtered consumer, the client's node dead-letters messages that have no attempts left.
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
fn requeued(run: Run, from: TimeUs, max_deliver: u32) -> Run {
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
/// If the delivery count has reached `tracked_limit`, the client can still get the attempt back by reporting that it
/// never processed them.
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
