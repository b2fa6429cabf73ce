//! Orders the pipelined calls of a restore.
//!
//! The order affects only throughput, because a shard rejects an entry that would leave a gap.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::model::ShardId;

/// The end of the restored messages that this node has proposed to a shard. They may not be committed yet.
pub(super) type ProposedTail = watch::Sender<u64>;

/// The proposed tails of the shards that have calls in progress on this node.
#[derive(Default)]
pub(crate) struct ProposedTails(Mutex<HashMap<ShardId, Weak<ProposedTail>>>);

impl ProposedTails {
    /// Returns the value that the shard's concurrent calls share. It is dropped when the last of those calls ends.
    pub(super) fn of(&self, shard: ShardId) -> Arc<ProposedTail> {
        let mut shards = self.0.lock();
        if let Some(tail) = shards.get(&shard).and_then(Weak::upgrade) {
            return tail;
        }
        shards.retain(|_, tail| tail.strong_count() > 0);
        let tail = Arc::new(ProposedTail::new(0));
        shards.insert(shard, Arc::downgrade(&tail));
        tail
    }
}
