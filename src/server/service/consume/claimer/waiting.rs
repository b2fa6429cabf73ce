//! Claims that wait at the leader, so that they share the replication round of the next publish.
//!
//! A waiting claim holds no read memory, and the time that it has waited at the current leader does not count against
//! the ack wait. After it withdraws a claim, the node still awaits the response, and releases the messages that it
//! cannot send. If the node becomes unreachable instead, its claim can receive one batch, which is redelivered after
//! the ack wait.
//!
//! In a stream with several shards, the node polls instead, because a waiting claim would hold credit that another
//! shard needs.

use std::time::Duration;

use super::{ClaimError, Claimer, What, ack_wait};
use crate::wire::internal as pb;
use crate::wire::v1::{ConsumerSharing, ConsumerSpec};

/// Claims that expire sooner than this would make an idle consumer too expensive.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// A redirect restarts the wait, so it must be shorter than the time that a request allows for finding the leader.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// A withdrawal is repeated, because it can overtake its claim.
const WITHDRAW_INTERVAL: Duration = Duration::from_millis(50);

/// Returns how long a consumer's claims wait at the leader, or `None` if it claims only messages that are available.
pub(in crate::consume) fn claim_wait(spec: &ConsumerSpec) -> Option<Duration> {
    // The time that a claim has waited at a former leader counts against the ack wait.
    let limit = ack_wait(spec).min(spec.inactive_us.map_or(Duration::MAX, Duration::from_micros));
    let wait = WAIT_MAX.min(limit / 4);
    let is_shared = matches!(spec.sharing(), ConsumerSharing::Unspecified | ConsumerSharing::Shared);
    // The claim of a node that has become unreachable must not use a message's only attempt.
    (is_shared && wait >= WAIT_MIN && spec.max_deliver != 1).then_some(wait)
}

impl Claimer {
    /// Like [`claim`](Self::claim), but stops waiting when `interrupt` completes. The leader may have assigned messages
    /// by then, which the caller must send or give back.
    pub async fn claim_until(
        &mut self,
        messages: u64,
        wait: Duration,
        interrupt: impl Future<Output = ()>,
    ) -> Result<bool, ClaimError> {
        let (broker, access) = (self.broker.clone(), self.access.clone());
        let withdrawal = pb::RelayConsume {
            consumer: self.consumer,
            claim: Some(pb::Claim {
                session: self.session,
                number: u64::MAX,
                call: self.call_id(u64::MAX),
                ..pb::Claim::default()
            }),
            withdraws: true,
            ..pb::RelayConsume::default()
        };
        let withdraw = async {
            interrupt.await;
            loop {
                let request = What::Consume(withdrawal.clone());
                // The claim has its own timeout, and reports any failure.
                let _ = Box::pin(broker.consumers().consumer_request(&access, request)).await;
                tokio::time::sleep(WITHDRAW_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = self.claim(messages, 0, wait) => result,
            never = withdraw => never,
        }
    }
}
