//! Reads offloaded frames for a shard whose replica is not running.

use mainstem_objects::{Retries, Store};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::model::{ShardId, StoredBatch};
use crate::wire::internal as pb;
use crate::wire::outline::{self, cluster_folder, object_key};

/// The tier of a cluster, or the reason why it cannot be read.
pub struct Offloaded {
    store: Result<Store, String>,
    runtime: Handle,
}

impl Offloaded {
    pub fn new(cluster: Option<pb::ClusterRecord>, runtime: Handle) -> Self {
        let open = || {
            let cluster = cluster.ok_or("the node has no catalog")?;
            let tier = cluster.tier.ok_or("the node's catalog has no tier")?;
            let location = mainstem_objects::location(&tier.location).map_err(|error| error.to_string())?;
            let folder = location.join(&cluster_folder(&cluster.cluster_id));
            Store::open(&folder, Retries::Brief).map_err(|error| error.to_string())
        };
        Self { store: open(), runtime }
    }

    /// Returns the batches that the outline `record` stands for, with their `holes`. Blocks on the store.
    pub(super) fn expand(
        &self,
        shard: ShardId,
        record: &StoredBatch,
        holes: &[u32],
    ) -> Result<Vec<(StoredBatch, Vec<u32>)>, String> {
        let outline = outline::parse(record).map_err(|error| error.to_string())?;
        let key = object_key(shard, &outline.object);
        let read = || {
            let store = self.store.as_ref().map_err(String::clone)?;
            let range = outline.offset..outline.offset + outline.length;
            let frame = self.runtime.block_on(store.read_range(&key, &range, &Notify::new()));
            let frame = frame
                .map_err(|error| error.to_string())?
                .ok_or("the object is missing")?;
            outline::decode_frame(record, &frame).map_err(|error| error.to_string())
        };
        let batches = read().map_err(|why: String| format!("it is offloaded to {key}: {why}"))?;
        Ok(outline::split_holes(&batches, holes))
    }
}
