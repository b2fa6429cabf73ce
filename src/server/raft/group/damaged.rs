//! A replica whose state is damaged. Its log is intact, so it votes and acknowledges entries until it is replaced.

use std::time::Duration;

use super::Group;

/// Interval at which a damaged leader transfers its leadership, and the timeout of each transfer.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    pub(crate) fn mark_damaged(&self) {
        let _ = self.fault.set("its data is damaged, so it only votes".into());
    }

    /// Transfers the leadership whenever this replica has it, until the replica stops.
    ///
    /// The replica must stand for election, because it may have entries that no intact replica has. It cannot tell
    /// which other replicas are damaged, so the leadership passes through the voters in the order of their IDs.
    pub(crate) async fn yield_leadership(self) {
        let transfers = async {
            loop {
                tokio::time::sleep(TRANSFER_INTERVAL).await;
                let report = self.report();
                let others = report.replicas.iter().filter(|one| one.voter && one.is_responsive());
                let others = others.map(|one| one.replica).filter(|id| *id != self.replica);
                if report.status.is_leader
                    && let Some(next) = others.min_by_key(|id| (*id < self.replica, *id))
                    && let Err(error) = self.transfer_leader(next, TRANSFER_INTERVAL).await
                {
                    tracing::debug!(group = %self.id, %error, "leadership transfer failed");
                }
            }
        };
        self.stop.run_until_cancelled(transfers).await;
    }
}
