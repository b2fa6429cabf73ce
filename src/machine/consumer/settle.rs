//! What clients say about messages that they have got.

use std::ops::Range;

use super::runs::{Run, RunState};
use super::{ConsumerState, Done, ack_wait_us, spec_of};
use crate::model::TimeUs;
use crate::wire::internal::v1::{self as pb, SettledKind};
use crate::wire::v1::{AckPolicy, ConsumerSharing};

impl ConsumerState {
    pub(super) fn settle(&mut self, settled: &pb::Settled, done: &mut Done) -> u64 {
        let kind = settled.kind();
        if kind == SettledKind::Ended {
            // If the consumer was taken away from the session, it does not know that yet: what it knows must not give it back.
            self.generation += u64::from(self.holder != 0 && self.holder == settled.session);
            return self.end(settled.session);
        }
        if kind == SettledKind::Left {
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

    fn settle_range(&mut self, settled: &pb::Settled, kind: SettledKind, range: Range<u64>, done: &mut Done) -> u64 {
        let mut count = 0;
        let (time, max_deliver) = (self.time, self.deliveries_max());
        let spec = spec_of(&self.consumer);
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
            let changed = match kind {
                SettledKind::Done => {
                    let wait = ack_wait_us(spec, run.attempt);
                    let took = match run.state {
                        RunState::Held { due, .. } => Some(time.plus_us(wait).get().saturating_sub(due.get())),
                        // Later than it should have been.
                        RunState::Waiting { .. } if run.attempt > 0 => Some(wait),
                        RunState::Waiting { .. } | RunState::Dead => None,
                    };
                    if let Some(took) = took.filter(|_| is_acknowledged) {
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
                    done.passed.push(range);
                    None
                }
                SettledKind::Returned if is_held => Some(returned(run, time.plus_us(settled.delay_us), max_deliver)),
                SettledKind::Unused if is_held => Some(unlooked(run)),
                SettledKind::InProgress if is_held => {
                    // A keyed claim is found again by its time, and these are not of a claim in the same entry.
                    let apart = u64::from(spec.sharing() == ConsumerSharing::Keyed);
                    let due = time.plus_us(ack_wait_us(spec, run.attempt) + apart);
                    let state = match run.state {
                        RunState::Held { session, .. } => RunState::Held { session, due },
                        state @ (RunState::Waiting { .. } | RunState::Dead) => state,
                    };
                    Some(Run { state, ..run })
                }
                SettledKind::Dead if !is_dead => {
                    self.reasons.add(range, &settled.reason);
                    let state = RunState::Dead;
                    Some(Run { state, ..run })
                }
                SettledKind::Revived if is_dead => Some(Run {
                    attempt: 0,
                    state: RunState::Waiting { from: TimeUs::new(0) },
                    ..run
                }),
                // The others, and these for a message that is not in the state they need.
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
            changed
        });
        count
    }

    /// Takes back what was not acknowledged in time.
    pub(super) fn return_overdue(&mut self) {
        if self.runs.overdue(self.time).is_none() {
            return;
        }
        let (max_deliver, has_filters) = (self.deliveries_max(), self.has_filters());
        let (seen, limit) = (self.seen_below(), self.spec().max_deliver);
        while let Some((first, run)) = self.runs.overdue(self.time) {
            let end = first + run.count;
            let middle = seen.clamp(first, end);
            if first < middle {
                let late = |_, run| Some(returned(run, TimeUs::new(0), max_deliver));
                self.runs.change(first..middle, late);
            }
            if middle < end {
                self.runs.change(middle..end, |_, run| {
                    // With filters, its client gives up what was delivered too often.
                    Some(match has_filters && limit > 0 && run.attempt >= limit {
                        true => unlooked(run),
                        false => returned(run, TimeUs::new(0), 0),
                    })
                });
            }
        }
    }

    /// The client of an exclusive consumer works in order: it may not have looked at more than the first message that it has. The others
    /// do not become dead letters, although they come back.
    fn seen_below(&self) -> u64 {
        if self.spec().sharing() != ConsumerSharing::Exclusive {
            return u64::MAX;
        }
        let is_held = |(_, run): &(u64, Run)| matches!(run.state, RunState::Held { .. });
        let first = self.runs.from(0).find(is_held);
        first.map_or(u64::MAX, |(first, _)| first + 1)
    }

    /// Takes back everything that a session holds.
    pub(super) fn end(&mut self, session: u64) -> u64 {
        let (max_deliver, has_filters) = (self.deliveries_max(), self.has_filters());
        let is_held = |run: &Run| matches!(run.state, RunState::Held { session: holder, .. } if holder == session);
        let seen = self.seen_below().min(self.next);
        let (mut count, mut unseen) = (0, 0);
        self.runs.change(0..seen, |_, run| match is_held(&run) {
            true => {
                count += run.count;
                Some(returned(run, TimeUs::new(0), max_deliver))
            }
            false => Some(run),
        });
        self.runs.change(seen..self.next, |_, run| match is_held(&run) {
            // With filters, its client gives up what was delivered too often.
            true if has_filters => {
                unseen += run.count;
                Some(unlooked(run))
            }
            true => {
                count += run.count;
                Some(returned(run, TimeUs::new(0), 0))
            }
            false => Some(run),
        });
        self.delivered = self.delivered.saturating_sub(unseen);
        self.sessions.remove(&session);
        if self.holder == session {
            self.holder = 0;
        }
        count + unseen
    }
}

/// A message that its client has not looked at.
fn unlooked(run: Run) -> Run {
    Run {
        attempt: run.attempt.saturating_sub(1),
        state: RunState::Waiting { from: TimeUs::new(0) },
        ..run
    }
}

/// A message that its client did not acknowledge.
pub(super) fn returned(run: Run, from: TimeUs, max_deliver: u32) -> Run {
    let state = match max_deliver > 0 && run.attempt >= max_deliver {
        true => RunState::Dead,
        false => RunState::Waiting { from },
    };
    Run { state, ..run }
}
