//! Handles deliveries whose client session was lost before the messages were acknowledged.
//!
//! A client prefetches messages, so when its session is lost, the application may never have received most of them. A
//! lost delivery therefore never makes a message a dead letter.
//!
//! To find a message that crashes its clients, the affected messages are then delivered one at a time. If a session is
//! lost while it has only one unacknowledged message, the node that served the client reports that the application
//! received the message. That delivery counts as a normal attempt.
//!
//! Only that node sees the session's messages from all shards, so this needs no support from clients. Always delivering
//! the last attempt alone would disable prefetching with a `max_deliver` of 1, and stall clients that process batches.

use super::runs::{Run, RunState};
use super::{Claimed, ConsumerState};
use crate::machine::migrate::FrozenRule;

/// Number of lost sessions after which a message is delivered alone, even if it has attempts left. The value is above 1
/// so that a single client crash does not slow delivery down.
const LOSSES_BEFORE_ISOLATION: u8 = 2;
/// The largest count of lost deliveries that fits in the storage format.
const LOSSES_MAX: u8 = 3;

impl Run {
    /// Records that the session which received the last delivery of these messages was lost.
    pub(super) fn lost(self) -> Self {
        if self.unconfirmed {
            return self;
        }
        Self {
            unconfirmed: true,
            losses: (self.losses + 1).min(LOSSES_MAX),
            ..self
        }
    }
}

impl ConsumerState {
    /// Returns whether deliveries that end with a lost session are counted. Without `max_deliver` there is no need,
    /// because no message becomes a dead letter.
    pub(super) fn tracks_losses(&self) -> bool {
        FrozenRule::LostSessions.is_active(self.level) && self.spec().max_deliver > 0
    }

    /// Marks the messages assigned to `session` as possibly never received by the application.
    ///
    /// `received` lists the messages that the application is known to have received, as pairs of first sequence and
    /// count. Their delivery counts as a normal attempt.
    pub(super) fn mark_lost(&mut self, session: u64, received: &[u64]) {
        if !self.tracks_losses() || session == 0 {
            return;
        }
        for range in self.runs.held_by(session) {
            self.runs.change(range, |_, run| Some(run.lost()));
        }
        for &[first, count] in received.as_chunks().0 {
            self.runs.change(first..first.saturating_add(count), |_, run| {
                let is_ours = matches!(run.state, RunState::Held { session: holder, .. } if holder == session);
                Some(Run {
                    unconfirmed: run.unconfirmed && !is_ours,
                    ..run
                })
            });
        }
    }

    /// Returns whether the messages in `run` must be delivered one at a time, because one of them may be crashing its
    /// clients.
    pub(super) fn needs_isolation(&self, run: &Run, attempt: u32) -> bool {
        let max_deliver = self.spec().max_deliver;
        max_deliver > 0 && (run.losses >= LOSSES_BEFORE_ISOLATION || (run.losses > 0 && attempt >= max_deliver))
    }

    /// Returns whether the first message in `claimed` must be delivered alone, because it may be crashing its clients.
    pub(super) fn is_isolated(&self, claimed: &[Claimed]) -> bool {
        let run = claimed.first().and_then(|claimed| self.runs.at(claimed.first.get()));
        run.is_some_and(|run| self.needs_isolation(&run, run.attempt))
    }
}
