//! Copies one shard from the cluster to the store.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mainstem_client::proto::{BackupPiece, BackupRange, ExportStart, ExportedShard, Stream};
use mainstem_client::{Client, ShardExport};

use super::Error;
use super::manifest::{Segment, ShardBackup};
use super::object::ObjectBuffer;
use super::progress::Progress;
use super::retrying;
use super::store::Store;

/// With a rate limit, small pieces spread the load on the nodes evenly over time.
const THROTTLED_PIECE_BYTES: u32 = 256 << 10;

/// A segment that has not been written yet.
#[derive(Debug)]
struct PendingSegment {
    first: u64,
    end: u64,
    first_time_us: Option<u64>,
    /// The earlier segments are obsolete.
    starts_shard: bool,
    buffer: ObjectBuffer,
}

#[derive(Debug)]
enum PendingObject {
    Segment(PendingSegment),
    State(ObjectBuffer),
}

/// Groups the pieces of an export into objects.
struct Collector<'a> {
    export: ShardExport,
    store: &'a Store,
    progress: &'a Progress,
    start: Option<ExportStart>,
    done: Option<ExportedShard>,
    segment: Option<PendingSegment>,
    state: ObjectBuffer,
}

impl Collector<'_> {
    /// Returns the next object to write, or `None` after the last one.
    async fn next(&mut self) -> Result<Option<PendingObject>, Error> {
        loop {
            let is_done = self.done.is_some();
            if let Some(segment) = self.segment.take_if(|segment| is_done || segment.buffer.is_full()) {
                return Ok(Some(PendingObject::Segment(segment)));
            }
            if self.state.is_full() || (is_done && !self.state.is_empty()) {
                return Ok(Some(PendingObject::State(std::mem::take(&mut self.state))));
            }
            if is_done {
                return Ok(None);
            }
            let response = retrying(self.store, async || self.export.next().await).await?;
            let response = response.ok_or(Error::ExportEnded)?;
            self.start = self.start.take().or(response.start);
            self.done = response.done;
            if let Some(piece) = response.piece {
                match &piece.range {
                    Some(range) => self.push_messages(&piece, range),
                    None => self.state.push(&piece),
                }
                self.progress.advance(piece.data.len()).await;
            }
        }
    }

    fn push_messages(&mut self, piece: &BackupPiece, range: &BackupRange) {
        if range.starts_shard {
            self.segment = None;
        }
        let segment = self.segment.get_or_insert_with(|| PendingSegment {
            first: range.first,
            end: range.end,
            first_time_us: None,
            starts_shard: range.starts_shard,
            buffer: ObjectBuffer::default(),
        });
        segment.end = range.end;
        if range.first_time_us != 0 {
            segment.first_time_us.get_or_insert(range.first_time_us);
        }
        segment.buffer.push(piece);
    }
}

/// The settings that all shards of a run share.
pub(super) struct Exporter<'a> {
    pub(super) client: &'a Client,
    pub(super) store: &'a Store,
    pub(super) progress: &'a Progress,
    pub(super) is_throttled: bool,
}

impl Exporter<'_> {
    /// Exports the messages that `base` does not have, and the shard's state. Also returns the number of sequences that
    /// retention removed before they could be copied.
    pub(super) async fn shard(
        &self,
        stream: &Stream,
        index: u32,
        base: Option<&ShardBackup>,
    ) -> Result<(ShardBackup, u64), Error> {
        let continuation = base.and_then(|base| BASE64.decode(&base.continuation).ok());
        let mut export = self
            .client
            .export_shard(stream, index, continuation.unwrap_or_default().into());
        if self.is_throttled {
            export = export.piece_bytes(THROTTLED_PIECE_BYTES);
        }
        let mut collector = Collector {
            export,
            store: self.store,
            progress: self.progress,
            start: None,
            done: None,
            segment: None,
            state: ObjectBuffer::default(),
        };
        let mut pending = collector.next().await?;
        let start = collector.start.ok_or(Error::ExportEnded)?;
        let mut shard = ShardBackup {
            lineage: format!("{:016x}", rand::random::<u64>()),
            messages_at_start: start.messages,
            ..ShardBackup::default()
        };
        if start.incremental
            && let Some(base) = base
        {
            shard.lineage.clone_from(&base.lineage);
            shard.segments.clone_from(&base.segments);
        }
        let directory = format!("{}/{index}", stream.stream_id);
        while let Some(object) = pending {
            (pending, ()) = tokio::try_join!(collector.next(), self.write(&directory, object, &mut shard))?;
        }
        let done = collector.done.ok_or(Error::ExportEnded)?;
        shard
            .segments
            .retain(|segment| segment.end > done.floor || segment.first == done.floor);
        shard.floor = done.floor;
        shard.tail = done.tail;
        shard.messages = done.messages;
        shard.consumers = done.consumers;
        shard.continuation = BASE64.encode(&done.continuation);
        Ok((shard, done.overtaken))
    }

    async fn write(&self, directory: &str, pending: PendingObject, shard: &mut ShardBackup) -> Result<(), Error> {
        match pending {
            PendingObject::State(buffer) => {
                let object = buffer.write(self.store, &format!("{directory}/state")).await?;
                shard.new_bytes += object.bytes;
                shard.state.push(object);
            }
            PendingObject::Segment(segment) => {
                let stem = format!("{directory}/{}-{}", segment.first, segment.end);
                let object = segment.buffer.write(self.store, &stem).await?;
                if segment.starts_shard {
                    shard.segments.clear();
                }
                shard.new_bytes += object.bytes;
                shard.segments.push(Segment {
                    first: segment.first,
                    end: segment.end,
                    first_time_us: segment.first_time_us,
                    object,
                });
            }
        }
        Ok(())
    }
}
