//! Makes the claims of unary calls repeatable, so that a lost response costs no delivery attempt.
//!
//! The messages that a call holds carry its ID. The ID is dropped when they are settled or their ack wait expires, so
//! it needs no limit or expiry of its own.
//!
//! A repeated claim, or a higher retry of the same request, receives those messages again. A release applies only while
//! its own request holds them, so a node that is still serving an earlier retry cannot release the messages of a later
//! one.

use super::claim::push_merged;
use super::runs::{Run, RunState};
use super::{Claimed, ConsumerState};
use crate::machine::migrate::FrozenRule;
use crate::wire::internal::v1 as pb;

/// A [`pb::Call`]. Later claims of a request compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    request: u64,
    retry: u32,
    number: u64,
}

impl From<pb::Call> for CallId {
    fn from(pb::Call { request, retry, number }: pb::Call) -> Self {
        Self { request, retry, number }
    }
}

impl From<CallId> for pb::Call {
    fn from(CallId { request, retry, number }: CallId) -> Self {
        Self { request, retry, number }
    }
}

impl CallId {
    /// Returns whether this is `other` or an earlier claim of the same request.
    pub fn is_covered_by(self, other: pb::Call) -> bool {
        self.request == other.request && self <= Self::from(other)
    }

    fn at(self, retry: u32, number: u64) -> Self {
        Self { retry, number, ..self }
    }
}

impl ConsumerState {
    pub(super) fn call_of(&self, claim: &pb::Claim) -> Option<CallId> {
        if FrozenRule::ConsumerCalls.is_active(self.level) {
            claim.call.map(CallId::from)
        } else {
            None
        }
    }

    /// Returns the messages that this claim or an earlier retry of its request holds, and restarts their ack wait.
    /// Returns `None` if the claim should receive other messages instead.
    pub(super) fn repeat_call(&mut self, claim: &pb::Claim) -> Option<Vec<Claimed>> {
        let call = self.call_of(claim)?;
        let latest = self.runs.held_by_calls(call..=call.at(u32::MAX, u64::MAX)).next_back();
        if latest.is_some_and(|(_, run)| run.call != Some(call)) {
            // The claim was delayed, and no client is waiting for its response.
            return Some(Vec::new());
        }
        let mut held: Vec<_> = self.runs.held_by_calls(call..=call).collect();
        if let Some(previous) = call.retry.checked_sub(1) {
            held.extend(self.runs.held_by_calls(call.at(0, 0)..=call.at(previous, u64::MAX)));
        }
        held.sort_unstable_by_key(|(first, _)| *first);
        let mut claimed = Vec::new();
        for (first, run) in held {
            let due = self.time.plus_us(self.wait_us(run.attempt));
            let (state, call) = (RunState::Held { session: 0, due }, Some(call));
            self.runs
                .change(first..first + run.count, |_, run| Some(Run { state, call, ..run }));
            push_merged(&mut claimed, first, run.count, run.attempt);
        }
        (call.number == 0 || !claimed.is_empty()).then_some(claimed)
    }
}
