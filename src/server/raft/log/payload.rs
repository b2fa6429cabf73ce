//! Locates an entry's body in a payload file, so that applying the entry does not write its batches again.

use std::time::Duration;

use super::GroupLog;
use crate::model::LogIndex;
use crate::storage::SyncedBody;

/// An entry can be committed before the local fsync. Applying it waits for that fsync until the oldest unsynced entry
/// has this age. The limit is short if a client is waiting, so that a leader's slow disk does not delay acks.
const LEADER_SYNC_TIMEOUT: Duration = Duration::from_millis(50);
const FOLLOWER_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

impl GroupLog {
    /// Records the feature level of a committed entry.
    pub(crate) fn record_feature_level(&self, level: u32) {
        // Until the migration, the directory must stay readable for the binary that wrote it.
        if level >= crate::machine::migrate::MIGRATED_VERSION {
            self.db.enable_payload_files();
            self.db.enable_zero_fill();
        }
    }

    /// Returns the location of a committed entry's body. Returns `None` if the body is not in a payload file or is not
    /// fsynced in time.
    pub(crate) async fn synced_body(&self, index: u64, bytes: usize, has_client: bool) -> Option<SyncedBody> {
        let timeout = if has_client {
            LEADER_SYNC_TIMEOUT
        } else {
            FOLLOWER_SYNC_TIMEOUT
        };
        while self.db.expects_payload_file(bytes) {
            let written = self.written.notified();
            if self.tail.lock().synced >= Some(index) {
                break;
            }
            let left = timeout.saturating_sub(self.unsynced_for());
            if left.is_zero() || tokio::time::timeout(left, written).await.is_err() {
                break;
            }
        }
        self.db.synced_body(self.group, LogIndex::new(index))
    }
}
