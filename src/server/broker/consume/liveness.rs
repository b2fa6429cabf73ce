//! Detects sessions whose node has failed, so that their messages do not become dead letters.

use std::time::Duration;

use super::dispatcher::Dispatcher;
use crate::model::TimeUs;
use crate::wire::v1::ConsumerSpec;

const SILENCE_TIMEOUT_MIN: Duration = Duration::from_millis(300);
const SILENCE_TIMEOUT_MAX: Duration = Duration::from_secs(6);

/// Returns how long a session may go without contacting the leader before it is considered lost. An ack wait that
/// expires in a lost session does not make the message a dead letter. Returns `None` if the consumer has no
/// `max_deliver`.
///
/// A live client gives prefetched messages back after about two thirds of the ack wait. If the session's node fails
/// before then, the session is silent for at least the last third of the ack wait.
pub fn silence_timeout(spec: &ConsumerSpec) -> Option<Duration> {
    let ack_wait = Duration::from_micros(spec.shortest_ack_wait_us());
    (spec.max_deliver > 0).then(|| (ack_wait / 3).clamp(SILENCE_TIMEOUT_MIN, SILENCE_TIMEOUT_MAX))
}

impl Dispatcher {
    /// Returns the sessions that have not contacted this leader recently, provided that some ack wait may expire at
    /// `now`. On a new leader, the result includes sessions that have not contacted it at all.
    pub(super) fn silent_sessions(&self, now: TimeUs) -> Vec<u64> {
        let Some(status) = self.shared.consumer(self.consumer).filter(|status| status.is_due(now)) else {
            return Vec::new();
        };
        let Some(timeout) = status.consumer.spec.as_ref().and_then(silence_timeout) else {
            return Vec::new();
        };
        let is_silent = |session: &u64| self.last_seen.get(session).is_none_or(|seen| seen.elapsed() > timeout);
        status
            .sessions
            .iter()
            .map(|(session, _)| *session)
            .filter(is_silent)
            .collect()
    }
}
