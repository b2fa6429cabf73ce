//! The sizes and counts of a run.

use serde::Serialize;

use super::manifest::{Manifest, RunId, StreamBackup};
use super::{Error, Store};

/// Describes one stream of a run.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct StreamSummary {
    pub namespace: String,
    pub stream: String,
    pub stream_id: String,
    pub shards: usize,
    pub messages: u64,
    pub consumers: u32,
    pub bytes: u64,
    pub new_bytes: u64,
}

impl StreamSummary {
    fn new(stream: &StreamBackup) -> Self {
        let shards = || stream.shards.iter();
        StreamSummary {
            namespace: stream.namespace.clone(),
            stream: stream.name.clone(),
            stream_id: stream.stream_id.clone(),
            shards: stream.shards.len(),
            messages: shards().map(|s| s.messages.unwrap_or(s.messages_at_start)).sum(),
            consumers: shards().map(|s| s.consumers).max().unwrap_or(0),
            bytes: stream.objects().map(|object| object.bytes).sum(),
            new_bytes: shards().map(|s| s.new_bytes).sum(),
        }
    }
}

/// Describes a run. Sizes are those of the compressed objects.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct RunSummary {
    #[serde(flatten)]
    pub id: RunId,
    pub cluster: String,
    pub started_us: u64,
    pub finished_us: u64,
    pub users: bool,
    pub bytes: u64,
    pub new_bytes: u64,
    pub streams: Vec<StreamSummary>,
}

impl RunSummary {
    pub(super) fn new(id: &RunId, manifest: &Manifest) -> Self {
        let streams: Vec<_> = manifest.streams.iter().map(StreamSummary::new).collect();
        let access_bytes = manifest.access.as_ref().map_or(0, |object| object.bytes);
        RunSummary {
            id: id.clone(),
            cluster: manifest.cluster.clone(),
            started_us: manifest.started_us,
            finished_us: manifest.finished_us,
            users: manifest.access.is_some(),
            bytes: manifest.bytes(),
            new_bytes: streams.iter().map(|stream| stream.new_bytes).sum::<u64>() + access_bytes,
            streams,
        }
    }

    /// Reads the summary of a run from its manifest.
    pub async fn read(store: &Store, id: &RunId) -> Result<Self, Error> {
        Ok(Self::new(id, &id.read(store).await?))
    }
}
