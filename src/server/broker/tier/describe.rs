//! Writes the descriptions of the shards that this node leads, so that no segment in the store is anonymous.

use std::time::Duration;

use super::health::Activity;
use super::{Tier, TierError};
use crate::control::view::StreamView;
use crate::model::{Revision, ShardId, StreamId};
use crate::wire::internal as pb;
use crate::wire::outline::description::{description_key, seal};

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The description that this node has last written.
#[derive(Clone, Copy)]
pub(super) struct Described {
    stream: StreamId,
    revision: Revision,
    /// The mark of the shard's newest writer epoch.
    epoch: u64,
    floor: u64,
}

impl Tier {
    pub(super) async fn run_descriptions(&self) {
        loop {
            self.described.lock().retain(|shard, _| self.led(*shard).is_some());
            let mut error = None;
            for (shard, stream, _) in self.shards().iter() {
                if error.is_none() && !stream.doomed {
                    error = self.describe(*shard, stream, 0).await.err();
                }
            }
            let delay = if error.is_some() { RETRY_DELAY } else { INTERVAL };
            self.report(Activity::Describe, error);
            tokio::time::sleep(delay).await;
        }
    }

    /// Writes a shard's description, unless it has the stream's revision, the shard's epochs, and a floor of at least `floor`.
    pub(super) async fn describe(&self, shard: ShardId, stream: &StreamView, floor: u64) -> Result<(), TierError> {
        let Some((handle, _)) = self.led(shard) else {
            return Ok(());
        };
        let (epochs, _) = handle.epochs();
        let is_current = |known: &Described| {
            (known.stream, known.epoch) == (stream.id, epochs.newest())
                && known.revision >= stream.revision
                && known.floor >= floor
        };
        if self.described.lock().get(&shard).is_some_and(is_current) {
            return Ok(());
        }
        let Some(place) = stream.shards.iter().find(|place| place.shard == shard) else {
            return Ok(());
        };
        let description = pb::ShardDescription {
            cluster_name: self.cluster().cluster_name,
            stream_id: stream.id.to_string(),
            spec: Some(stream.spec.clone()),
            index: place.index,
            first_shard_id: stream.shards.first().map_or(0, |first| first.shard.get()),
            floor: handle.positions().floor.get(),
            time_us: self.broker.clock.now_us(),
            original: Some(self.broker.view.describe_original(stream)),
            epochs: epochs.starts(),
        };
        let store = self.frames.store()?;
        let key = description_key(shard);
        // A copy of the cluster must not replace the original's description.
        if self.check_owners().await? || !store.exists(&key).await? {
            store.write_verified(&key, seal(&description)).await?;
        }
        let described = Described {
            stream: stream.id,
            revision: stream.revision,
            epoch: epochs.newest(),
            floor: description.floor,
        };
        self.described.lock().insert(shard, described);
        Ok(())
    }
}
