//! Lists, reads and deletes the shards that a store describes. They can belong to any cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, try_join_all};

use super::owners::CLAIMED;
use super::store::{CONCURRENT_REQUESTS_MAX, PAGE_OBJECTS, Store};
use super::sweep::segment_of;
use super::{Tier, TierError};
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::base::tasks::Tasks;
use crate::model::ShardId;
use crate::wire::internal as pb;
use crate::wire::outline::description::{FOLDER, described_shard, description_key, state_key, unseal};
use crate::wire::outline::{SegmentName, object_key};
use crate::wire::v1;

/// A running cluster writes a marker at least every hour.
const SILENCE_MIN: Duration = Duration::from_hours(3);

/// A shard in a store.
pub struct StoredShard {
    store: Arc<Store>,
    tasks: Tasks,
    shard: ShardId,
    /// Both are empty if their objects are missing, damaged or archived.
    pub description: pb::ShardDescription,
    pub state: pb::SweptState,
}

impl StoredShard {
    /// Lists the next segments whose names sort after `after`. Also returns the name after which to continue, unless these
    /// were the last.
    pub async fn segments(&self, after: &str) -> Result<(Vec<(SegmentName, u64)>, Option<String>), TierError> {
        let folder = self.shard.get().to_string();
        let after = object_key(self.shard, after);
        let entries = self
            .store
            .list_after(&folder, after.strip_suffix('/').map_or(&after, |_| ""), PAGE_OBJECTS)
            .await?;
        let name_of = |key: &str| key.split_once('/').unwrap_or_default().1.to_owned();
        let last = entries.get(PAGE_OBJECTS - 1).map(|entry| name_of(&entry.key));
        let segments = entries
            .iter()
            .filter_map(|entry| Some((SegmentName::parse(&name_of(&entry.key))?, entry.bytes)));
        Ok((segments.collect(), last))
    }

    /// Returns the sequence after the last offloaded message, and the size of the segments that the last sweep has not seen.
    pub async fn newest(&self) -> Result<(u64, u64), TierError> {
        let (mut end, mut unswept_bytes) = (self.state.end, 0);
        let mut next = Some(format!("{end:020}"));
        while let Some(after) = next {
            let segments;
            (segments, next) = self.segments(&after).await?;
            for (name, bytes) in segments {
                end = end.max(name.sequences.end);
                unswept_bytes += bytes;
            }
        }
        Ok((end, unswept_bytes))
    }

    /// Starts to download a segment. The result has no batches if the segment is missing or damaged.
    pub fn download(&self, name: SegmentName) -> BoxFuture<'static, Result<Option<Vec<pb::MirroredBatch>>, TierError>> {
        let store = self.store.clone();
        let key = object_key(self.shard, &name.to_string());
        let stopped = || TierError::Unavailable("the node is stopping".into());
        let read = async move {
            let content = store.read(&key).await?;
            run_blocking(move || name.decode(&content?).ok())
                .await
                .map_err(|_| stopped())
        };
        let (mut done, result) = tokio::sync::oneshot::channel();
        self.tasks.spawn_cancellable("tier download", async move {
            tokio::select! {
                batches = read => drop(done.send(batches)),
                () = done.closed() => {}
            }
        });
        result
            .map(move |result| result.unwrap_or_else(|_| Err(stopped())))
            .boxed()
    }
}

impl Tier {
    fn location_or_own(&self, location: &str) -> Result<String, TierError> {
        match (location, self.settings().location) {
            ("", own) if own.is_empty() => Err(TierError::Invalid("the cluster has no tier; name a location".into())),
            ("", own) => Ok(own),
            (location, _) => Ok(location.to_owned()),
        }
    }

    fn is_listed(&self, id: &v1::StoredShardId) -> bool {
        id.cluster_id == self.cluster().cluster_id && self.shards().iter().any(|(shard, ..)| shard.get() == id.shard_id)
    }

    #[boxed]
    pub async fn open_stored(&self, id: &v1::StoredShardId) -> Result<StoredShard, TierError> {
        let store = self.frames.open(&self.location_or_own(&id.location)?, &id.cluster_id)?;
        let shard = ShardId::new(id.shard_id);
        let keys = [description_key(shard), state_key(shard)];
        let (description, state) = tokio::try_join!(store.read(&keys[0]), store.read(&keys[1]))?;
        // An unmounted directory must not look like an empty shard. An archived description counts as damaged.
        if description.is_none() && !store.exists(&keys[0]).await? {
            let why = format!("{} has no object {}/{}", store.location, store.prefix, keys[0]);
            return Err(TierError::Unavailable(why));
        }
        Ok(StoredShard {
            description: description.and_then(|text| unseal(&text).ok()).unwrap_or_default(),
            state: state.and_then(|state| unseal(&state).ok()).unwrap_or_default(),
            tasks: self.broker.tasks.clone(),
            store,
            shard,
        })
    }

    /// Returns the sequence after the last message that the cluster's tier has of each shard, or 0. Needs no quorum.
    #[boxed]
    pub async fn stored_ends(&self, shards: Vec<ShardId>) -> Result<Vec<u64>, TierError> {
        let store = self.frames.store()?;
        // An unmounted directory must not look like a tier without objects.
        store.owners().await?;
        let mut ends = Vec::new();
        for shards in shards.chunks(CONCURRENT_REQUESTS_MAX) {
            let found = Vec::from_iter(shards.iter().map(|shard| self.stored_end(store.clone(), *shard)));
            ends.extend(try_join_all(found).await?);
        }
        Ok(ends)
    }

    async fn stored_end(&self, store: Arc<Store>, shard: ShardId) -> Result<u64, TierError> {
        let state = store.read(&state_key(shard)).await?;
        let stored = StoredShard {
            description: pb::ShardDescription::default(),
            state: state.and_then(|state| unseal(&state).ok()).unwrap_or_default(),
            tasks: self.broker.tasks.clone(),
            store,
            shard,
        };
        Ok(stored.newest().await?.0)
    }

    /// Lists the next shards after `after`, in the order of their clusters and IDs.
    #[boxed]
    pub async fn list_stored(&self, after: &v1::StoredShardId) -> Result<Vec<v1::StoredShard>, TierError> {
        let location = self.location_or_own(&after.location)?;
        let clusters = Store::clusters(&location).await?;
        for cluster_id in clusters.into_iter().filter(|id| *id >= after.cluster_id) {
            // Any other folder is not a cluster's.
            let Ok(store) = self.frames.open(&location, &cluster_id) else {
                continue;
            };
            let last = ShardId::new(if cluster_id == after.cluster_id {
                after.shard_id
            } else {
                0
            });
            let shards = store
                .next_known(FOLDER, state_key(last), described_shard)
                .await?
                .into_iter();
            let ids = shards.take(CONCURRENT_REQUESTS_MAX).map(|shard| v1::StoredShardId {
                location: after.location.clone(),
                cluster_id: cluster_id.clone(),
                shard_id: shard.get(),
            });
            let ids = Vec::from_iter(ids);
            if !ids.is_empty() {
                let is_shared = store.markers().await?.are_several() || store.exists(CLAIMED).await?;
                return try_join_all(Vec::from_iter(ids.into_iter().map(|id| self.summarise(id, is_shared)))).await;
            }
        }
        Ok(Vec::new())
    }

    async fn summarise(&self, id: v1::StoredShardId, is_shared: bool) -> Result<v1::StoredShard, TierError> {
        let stored = self.open_stored(&id).await?;
        let (end, unswept_bytes) = stored.newest().await?;
        let StoredShard { description, state, .. } = stored;
        Ok(v1::StoredShard {
            is_listed: self.is_listed(&id),
            id: Some(id),
            cluster_name: description.cluster_name,
            stream_id: description.stream_id,
            spec: description.spec,
            original: description.original,
            index: description.index,
            first_shard_id: description.first_shard_id,
            described_us: description.time_us,
            stored_bytes: state.stored_bytes + unswept_bytes,
            end,
            first_time_us: state.first_time_us,
            deletions_known_us: if state.is_truncated { 0 } else { state.time_us },
            known_tail: state.tail,
            is_shared,
        })
    }

    /// Deletes the next objects of a shard that no catalog is known to list. Returns whether none is left.
    #[boxed]
    pub async fn delete_stored(&self, id: &v1::StoredShardId, is_forced: bool) -> Result<bool, TierError> {
        let store = self.frames.open(&self.location_or_own(&id.location)?, &id.cluster_id)?;
        let invalid = |why: &str| Err(TierError::Invalid(why.to_owned()));
        if self.is_listed(id) && store.location == self.settings().location {
            return invalid("the stream belongs to this cluster; remove it with `mainstem stream rm`");
        }
        if self.is_listed(id) && !is_forced {
            return invalid(
                "the stream belongs to this cluster, and the location may be another path to its tier; see --force",
            );
        }
        let owners = store.markers().await?;
        let silent_since_us = self
            .broker
            .clock
            .now_us()
            .saturating_sub(SILENCE_MIN.as_micros() as u64);
        let may_be_running = owners.last_written_ms() >= Some((silent_since_us / 1_000) as i64);
        let is_own = id.cluster_id == self.cluster().cluster_id && !owners.are_several();
        if may_be_running && !is_own && !is_forced {
            return invalid(
                "another cluster has used this folder in the last 3 hours, and may need the objects; see --force",
            );
        }
        let shard = ShardId::new(id.shard_id);
        let known = |key: &str| segment_of(key).map(|_| key.to_owned());
        let mut keys = store.next_known(&shard.get().to_string(), String::new(), known).await?;
        let is_done = keys.is_empty();
        if is_done {
            keys.extend([state_key(shard), description_key(shard)]);
        }
        store.delete_all(&keys).await?;
        Ok(is_done)
    }
}
