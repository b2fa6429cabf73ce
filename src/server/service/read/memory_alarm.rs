//! Raises an alarm while the node has no memory for reads.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::ReadHandler;
use crate::base::alarms::AlarmKind;
use crate::outgoing::is_exhausted;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive checks that must find the memory exhausted, so that a burst raises no alarm.
const EXHAUSTED_CHECKS: u32 = 8;

impl ReadHandler {
    /// Raises and clears the alarm `reads_blocked` until cancelled.
    pub async fn watch_memory(self: Arc<Self>, token: CancellationToken) {
        let (alarms, mut checks) = (&self.admission.alarms, 0);
        while token
            .run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL))
            .await
            .is_some()
        {
            if !is_exhausted(&self.admission.read_memory) {
                checks = 0;
                alarms.clear(AlarmKind::ReadsBlocked);
            } else if checks < EXHAUSTED_CHECKS {
                checks += 1;
            } else {
                alarms.raise(
                    AlarmKind::ReadsBlocked,
                    "limits.read_memory is exhausted, so reads wait or are rejected",
                );
            }
        }
    }
}
