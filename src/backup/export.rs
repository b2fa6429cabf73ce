//! Copies one shard from the cluster to the store. The next object's pieces are read while the previous object is
//! compressed and uploaded.
//!
//! Every run exports the whole state. That includes the IDs in the deduplication window whose messages retention has
//! removed, at 16 bytes or more per ID. Large state objects are reused if their digest is unchanged. Pages of trimmed IDs
//! have content-defined boundaries, so usually only the oldest and the newest pages change.
//!
//! Segments below the shard's floor are dropped from the manifest. If individually deleted messages make the segments 1.5
//! times as large as a full copy, the shard is copied in full. Its lineage stays the same, even if a later run has to
//! continue that copy. The replaced objects take up space until the earlier runs are pruned.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mainstem_client::proto::{ExportStart, ExportedShard, Stream, StreamSpec};
use mainstem_client::{Client, ShardExport};

use super::checkpoint::{Checkpoint, RECOPY_SUFFIX};
use super::manifest::ShardBackup;
use super::object::{Inventory, ObjectBuffer, REUSED_STATE_BYTES_MIN};
use super::progress::Progress;
use super::segment::{PendingSegment, merge_small};
use super::store::Store;
use super::{Error, RETRY_INTERVAL, retrying};

/// With a rate limit, small pieces spread the load on the nodes evenly over time.
const THROTTLED_PIECE_BYTES: u32 = 256 << 10;
/// Maximum number of exports for one copy of a shard. Each export continues after the messages of the previous one.
const EXPORTS_MAX: u32 = 16;
/// A shard is not copied again for fewer bytes of deleted messages than this.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;

#[derive(Debug)]
enum PendingObject {
    /// A segment, and the continuation at its end.
    Segment(PendingSegment, String),
    State(ObjectBuffer),
}

/// Groups the pieces of an export into objects.
struct Collector<'a> {
    export: ShardExport,
    store: &'a Store,
    progress: &'a Progress,
    start: Option<ExportStart>,
    /// Set when the export has ended. The messages before a failure are still written.
    outcome: Option<Result<ExportedShard, Error>>,
    segment: Option<PendingSegment>,
    continuation: String,
    state: ObjectBuffer,
    /// A large piece ends its object, so that a change in one piece does not shift the later objects.
    is_state_complete: bool,
}

impl Collector<'_> {
    /// Returns the next object to write, or `None` after the last one.
    async fn next(&mut self) -> Option<PendingObject> {
        loop {
            let has_ended = self.outcome.is_some();
            if let Some(segment) = self.segment.take_if(|segment| has_ended || segment.is_full()) {
                return Some(PendingObject::Segment(segment, self.continuation.clone()));
            }
            if std::mem::take(&mut self.is_state_complete)
                || (matches!(self.outcome, Some(Ok(_))) && !self.state.is_empty())
            {
                return Some(PendingObject::State(std::mem::take(&mut self.state)));
            }
            if has_ended {
                return None;
            }
            self.outcome = self.receive().await.transpose();
        }
    }

    /// Receives one response. Returns the export's result if it is the last one.
    async fn receive(&mut self) -> Result<Option<ExportedShard>, Error> {
        let response = retrying(self.store, async || self.export.next().await).await?;
        let response = response.ok_or(Error::ExportEnded)?;
        self.start = self.start.take().or(response.start);
        if let Some(piece) = &response.piece {
            if let Some(range) = &piece.range {
                PendingSegment::push(&mut self.segment, piece, range);
                self.continuation = BASE64.encode(
                    response
                        .done
                        .as_ref()
                        .map_or(&response.cursor, |done| &done.continuation),
                );
            } else {
                self.state.push(piece);
                self.is_state_complete = self.state.is_full() || piece.data.len() >= REUSED_STATE_BYTES_MIN;
            }
            self.progress.advance(piece.data.len()).await;
        }
        Ok(response.done)
    }
}

/// Returns whether a new message can cause the deletion of an earlier one that it replaces.
fn replaces_messages(spec: &StreamSpec) -> bool {
    spec.replaces_messages() || spec.delete_marker_ttl_us.is_some()
}

/// Returns whether individually deleted messages, such as overwritten values, take up a third of the segments.
fn has_much_garbage(shard: &ShardBackup) -> bool {
    let needed = shard.message_bytes + shard.overhead_bytes;
    shard.messages_at_start < shard.tail.saturating_sub(shard.floor)
        && shard.raw_bytes() > needed + GARBAGE_BYTES_MIN.max(needed / 2)
}

/// The settings that all shards of a run share.
pub(super) struct Exporter<'a> {
    pub(super) client: &'a Client,
    pub(super) store: &'a Store,
    pub(super) progress: &'a Progress,
    pub(super) checkpoint: &'a Checkpoint<'a>,
    /// The objects of earlier runs that this run can reuse.
    pub(super) inventory: &'a Inventory,
}

impl Exporter<'_> {
    /// Exports the shard's state, and the messages that neither the checkpoint nor `base` has. Also returns the number of
    /// sequences that retention removed before a server without snapshots could export them.
    pub(super) async fn shard(
        &self,
        stream: &Stream,
        index: u32,
        base: Option<&ShardBackup>,
    ) -> Result<(ShardBackup, u64), Error> {
        let directory = format!("{}/{index}", stream.stream_id);
        let (mut shard, overtaken) = self.copy(stream, index, &directory, base).await?;
        if !has_much_garbage(&shard) {
            match merge_small(self.store, &directory, &mut shard).await {
                Err(Error::Damaged(damage)) => self.store.warn(format!("copying a shard again, because {damage}")),
                merged => return merged.map(|()| (shard, overtaken)),
            }
        }
        // The full copy has its own entry in the checkpoint. After an interruption, the next run thus repeats the first
        // copy, which establishes whether the shard continues the previous run.
        let entry = format!("{directory}{RECOPY_SUFFIX}");
        let (mut full, overtaken) = self.copy(stream, index, &entry, None).await?;
        full.lineage = shard.lineage;
        full.new_bytes += shard.new_bytes;
        self.checkpoint.shard(&entry, |shard| *shard = ShardBackup::default());
        self.checkpoint.shard(&directory, |shard| shard.clone_from(&full));
        Ok((full, overtaken))
    }

    /// Repeats the export until it yields a consistent copy. `entry` is its key in the checkpoint.
    async fn copy(
        &self,
        stream: &Stream,
        index: u32,
        entry: &str,
        base: Option<&ShardBackup>,
    ) -> Result<(ShardBackup, u64), Error> {
        let mut failure = Error::Inconsistent;
        for _ in 0..EXPORTS_MAX {
            let continuation = self.checkpoint.shard(entry, |shard| {
                if shard.continuation.is_empty()
                    && let Some(base) = base
                {
                    *shard = ShardBackup {
                        new_bytes: shard.new_bytes,
                        ..base.clone()
                    };
                }
                BASE64.decode(&shard.continuation).unwrap_or_default()
            });
            let export = self.client.export_shard(stream, index, continuation.into());
            failure = match self.store_export(export, entry).await {
                // A server without snapshots may have skipped both the old and the new value of a key.
                Ok((shard, _)) if shard.messages.is_none() && stream.spec.as_ref().is_none_or(replaces_messages) => {
                    Error::Inconsistent
                }
                // Such a server does not accept its own cursors as continuations.
                Err(Error::Client(e)) if e.reason == "BAD_BACKUP" => {
                    self.checkpoint.shard(entry, |shard| shard.continuation.clear());
                    e.into()
                }
                // It rejects the cursor of a newer node with `BAD_REQUEST`.
                Err(Error::Client(e)) if matches!(e.reason.as_str(), "BAD_CURSOR" | "BAD_REQUEST") => {
                    let name = stream.spec.as_ref().map_or("", |spec| &spec.name);
                    self.store
                        .warn(format!("shard {index} of {name}: {e}; continuing with a new export"));
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    e.into()
                }
                result => return result,
            };
        }
        Err(failure)
    }

    async fn store_export(&self, mut export: ShardExport, entry: &str) -> Result<(ShardBackup, u64), Error> {
        if self.progress.is_rate_limited() {
            export = export.piece_bytes(THROTTLED_PIECE_BYTES);
        }
        let mut collector = Collector {
            export,
            store: self.store,
            progress: self.progress,
            start: None,
            outcome: None,
            segment: None,
            continuation: String::new(),
            state: ObjectBuffer::default(),
            is_state_complete: false,
        };
        collector.outcome = collector.receive().await?.map(Ok);
        let start = collector.start.ok_or(Error::ExportEnded)?;
        self.checkpoint.shard(entry, |shard| {
            shard.state.clear();
            if !start.incremental {
                *shard = ShardBackup {
                    lineage: format!("{:016x}", rand::random::<u64>()),
                    new_bytes: shard.new_bytes,
                    ..ShardBackup::default()
                };
            }
        });
        let mut pending = collector.next().await;
        while let Some(object) = pending {
            let next = async { Ok::<_, Error>(collector.next().await) };
            (pending, ()) = tokio::try_join!(next, self.write(entry, object))?;
        }
        let done = collector.outcome.ok_or(Error::ExportEnded)??;
        Ok(self.checkpoint.shard(entry, |shard| {
            shard
                .segments
                .retain(|segment| segment.end > done.floor || segment.first == done.floor);
            // No segment is left from an earlier, complete export.
            if shard.tail <= done.floor {
                shard.overhead_bytes = shard.raw_bytes().saturating_sub(start.bytes);
            }
            (shard.floor, shard.tail) = (done.floor, done.tail);
            (shard.messages, shard.consumers) = (done.messages, done.consumers);
            (shard.messages_at_start, shard.message_bytes) = (start.messages, start.bytes);
            shard.continuation = BASE64.encode(&done.continuation);
            (shard.clone(), done.overtaken)
        }))
    }

    async fn write(&self, entry: &str, pending: PendingObject) -> Result<(), Error> {
        let directory = entry.trim_end_matches(RECOPY_SUFFIX);
        match pending {
            PendingObject::State(buffer) => {
                let (object, stored) = buffer.encode(self.store, &format!("{directory}/state")).await?;
                if self.inventory.check(&object).is_err() {
                    self.store.put(&object.key, stored).await?;
                    self.checkpoint.shard(entry, |shard| shard.new_bytes += object.bytes);
                }
                self.checkpoint.shard(entry, |shard| shard.state.push(object));
                Ok(())
            }
            PendingObject::Segment(segment, continuation) => {
                let starts_shard = segment.starts_shard;
                let segment = segment.write(self.store, directory).await?;
                let raw_bytes = segment.object.raw_bytes as u64;
                self.checkpoint.shard(entry, |shard| {
                    if starts_shard {
                        shard.segments.clear();
                    }
                    shard.new_bytes += segment.object.bytes;
                    shard.segments.push(segment);
                    shard.continuation = continuation;
                });
                self.checkpoint.advance(raw_bytes).await
            }
        }
    }
}
