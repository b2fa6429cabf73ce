//! Decides when the claims that are waiting in a dispatcher end.

use std::collections::VecDeque;
use std::time::Duration;

use super::dispatcher::Call;
use crate::wire::internal as pb;

/// Long waits end at a multiple of this interval. A larger interval would cause larger bursts of renewals.
const RENEWAL_INTERVAL_US: u64 = 250_000;

/// Shortens a long wait, so that the renewals of idle workers share wakeups and network writes.
pub(super) fn aligned_wait(now_us: u64, wait_us: u64) -> Duration {
    if wait_us < 4 * RENEWAL_INTERVAL_US {
        return Duration::from_micros(wait_us);
    }
    Duration::from_micros(wait_us - now_us.saturating_add(wait_us) % RENEWAL_INTERVAL_US)
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_waits_end_together_and_short_waits_are_exact() {
        for now_us in [0, 1, 249_999] {
            let end = Duration::from_micros(now_us) + aligned_wait(now_us, 2_000_000);
            assert_eq!(end, Duration::from_secs(2));
            assert_eq!(aligned_wait(now_us, 20_000), Duration::from_millis(20));
        }
    }
}
