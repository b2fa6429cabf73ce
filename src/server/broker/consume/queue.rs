//! The effect of a new call on the claims that are waiting in a dispatcher.

use std::collections::VecDeque;

use super::dispatcher::Call;
use crate::wire::internal as pb;

/// Queues a call, and cancels or withdraws the earlier claim of the same claimer.
///
/// A claimer has only one claim open at a time, so a new claim means that it has abandoned the earlier one. Messages
/// assigned to the abandoned claim would reach no client until their ack wait expired.
pub(super) fn enqueue(call: Call, waiting: &mut VecDeque<Call>) {
    if let Some(claim) = call.consume.claim {
        waiting.retain_mut(|old| {
            let Some(earlier) = old.consume.claim else { return true };
            let is_same = is_same_claimer(&claim, &earlier);
            if is_same && !call.consume.withdraws {
                old.consume.claim = None;
                return !old.consume.settled.is_empty();
            }
            // A new worker may be replacing one that has left another node. That node must check its demand again, or
            // it would claim the next message and return it out of order.
            if is_same || (claim.number == 1 && earlier.call.is_some()) {
                old.deadline = call.received;
            }
            true
        });
    }
    waiting.push_back(call);
}

fn is_same_claimer(a: &pb::Claim, b: &pb::Claim) -> bool {
    match a.call.zip(b.call) {
        Some((a, b)) => (a.request, a.retry) == (b.request, b.retry),
        None => a.session != 0 && a.session == b.session,
    }
}
