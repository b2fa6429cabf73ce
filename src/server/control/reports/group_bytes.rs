//! Computes the size of each group's data on this node. That requires a scan of all shards, so the result is cached for
//! the later pages of a report.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::raft::ShardDirectory;

/// Maximum age of the cached group sizes.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// Size in bytes by group id.
type Bytes = Arc<HashMap<u64, u64>>;

/// Caches the most recently computed size of each Raft group's data on this node.
#[derive(Default)]
pub struct GroupBytes {
    counted: Mutex<Option<(Instant, Bytes)>>,
}

impl GroupBytes {
    /// Returns the size of each group. If `allow_cached` is true, a recent result may be returned.
    pub(crate) fn count(&self, directory: &ShardDirectory, allow_cached: bool) -> Bytes {
        if let Some((at, bytes)) = &*self.counted.lock()
            && allow_cached
            && at.elapsed() < CACHE_TTL
        {
            return bytes.clone();
        }
        let mut bytes: HashMap<u64, u64> = HashMap::new();
        for shard in directory.all() {
            *bytes.entry(shard.group().get()).or_default() += shard.positions().local_bytes();
        }
        let bytes = Arc::new(bytes);
        *self.counted.lock() = Some((Instant::now(), bytes.clone()));
        bytes
    }
}
