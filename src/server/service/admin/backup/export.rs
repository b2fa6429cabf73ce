//! Exports a shard from a pinned snapshot. Each call returns one piece of at most 2 MiB, or one batch.
//!
//! The first call runs a read barrier and pins a snapshot on one replica, so the export is the shard's state after one log
//! entry. The caller holds the cursor, which names the snapshot and its node. The last call releases the snapshot.
//!
//! The phases are: the consumers, the deletions in the messages of earlier runs, the IDs of trimmed messages, the first
//! retained sequence and other state, and the messages. Batches keep their stored form, and come with their deletions and
//! the IDs of their deleted messages. A restore derives all other message IDs from the batches.
//!
//! A call whose snapshot is gone fails with `BAD_CURSOR`. A cursor is also a valid continuation, so the caller can keep its
//! messages and start an incremental export from a new snapshot.
//!
//! A continuation names the stream, the shard, the end of the run and the append time of its last batch. The next run is
//! incremental only if the shard still has that batch, or if retention has removed everything before that end. The first
//! run after a recovery or a forced promotion is full, because those can bring back deleted messages.

use std::sync::Arc;

use prost::Message;

use super::piece::encode_piece;
use super::{BackupHandler, bad_request};
use crate::access::Rate;
use crate::base::boxed;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::broker::export::Part;
use crate::broker::mirror::stored_count;
use crate::broker::read::reader::FILL_BYTES;
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::model::{Sequence, ShardId};
use crate::resolver::check_not_restoring;
use crate::wire::internal::ExportPhase;
use crate::wire::internal::shard_piece::Content;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError, Subjects};

const PIECE_BYTES_MIN: usize = 64 << 10;

fn interrupted(why: &str) -> ServiceError {
    ServiceError::new(reason::BAD_CURSOR, format!("the export cannot continue: {why}"))
}

fn end_of(batch: &pb::MirroredBatch) -> u64 {
    batch.base + stored_count(batch)
}

/// The shard that an export reads.
pub trait ExportSource {
    fn shard(&self) -> ShardId;

    /// Takes a snapshot.
    fn pin(&self) -> impl Future<Output = Result<pb::ExportSnapshot, ReadError>>;

    /// Reads from a snapshot.
    fn read(
        &self,
        snapshot: pb::ExportSnapshot,
        part: Option<Part>,
    ) -> impl Future<Output = Result<pb::ShardExcerpt, ReadError>>;
}

struct ClusterShard {
    broker: Arc<Broker>,
    access: ShardAccess,
}

impl ExportSource for ClusterShard {
    fn shard(&self) -> ShardId {
        self.access.place.shard
    }

    async fn pin(&self) -> Result<pb::ExportSnapshot, ReadError> {
        self.broker.exports().pin(&self.access).await
    }

    async fn read(&self, snapshot: pb::ExportSnapshot, part: Option<Part>) -> Result<pb::ShardExcerpt, ReadError> {
        self.broker.exports().read(self.shard(), snapshot, part).await
    }
}

/// One call of an export.
pub struct Export<'a, S> {
    source: &'a S,
    stream: &'a StreamView,
    cursor: pb::ExportCursor,
    /// The end of the exported messages. It is part of the cursor between calls.
    position: pb::ExportContinuation,
    piece_bytes: usize,
    /// The name of the exporting cluster.
    cluster: String,
}

impl BackupHandler {
    #[boxed]
    pub async fn export_shard(
        &self,
        context: &RequestContext,
        request: v1::ExportShardRequest,
    ) -> Result<(v1::ExportShardResponse, BytePermit), ServiceError> {
        let (namespace, name) = (&request.namespace, &request.name);
        let on = |action| Permission::on(action, namespace, name, Subjects::All);
        let permission = context.either(on(v1::Action::Backup), on(v1::Action::Read));
        self.admission.ensure_accepting(context, permission)?;
        context.require(Permission::stream(v1::Action::Observe, namespace, name))?;
        context.throttle(Rate::Read).await;
        let stream = self.stream_with_id(namespace, name, &request.stream_id).await?;
        check_not_restoring(&stream)?;
        let target = format!("{}/{}", stream.spec.namespace, stream.spec.name);
        self.audit.record_hourly(context, "backup.export", target).await?;
        let piece_bytes = match request.piece_bytes as usize {
            0 => FILL_BYTES,
            bytes => bytes.clamp(PIECE_BYTES_MIN, FILL_BYTES),
        };
        let mut memory = self.admission.reserve_memory(piece_bytes)?;
        let source = ClusterShard {
            broker: self.broker.clone(),
            access: self.broker.shard(&stream, request.shard)?,
        };
        let export = Export {
            cluster: self.broker.view().cluster().unwrap_or_default().cluster_name,
            ..Export::new(&source, &stream, piece_bytes)
        };
        let response = export.run(&request).await?;
        let bytes = response.encoded_len();
        self.admission.resize_permit(&mut memory, bytes)?;
        context.charge(Rate::Read, bytes as u64);
        Ok((response, memory))
    }
}

impl<'a, S: ExportSource> Export<'a, S> {
    pub fn new(source: &'a S, stream: &'a StreamView, piece_bytes: usize) -> Self {
        Self {
            source,
            stream,
            cursor: pb::ExportCursor::default(),
            position: pb::ExportContinuation::default(),
            piece_bytes,
            cluster: String::new(),
        }
    }

    /// Advances until there is a piece to return or the export is done.
    pub async fn run(mut self, request: &v1::ExportShardRequest) -> Result<v1::ExportShardResponse, ServiceError> {
        self.position.stream_id.clone_from(&request.stream_id);
        self.position.shard = request.shard;
        let mut response = v1::ExportShardResponse::default();
        if request.cursor.is_empty() {
            response.start = Some(self.start(&request.continuation).await?);
        } else {
            self.resume(&request.cursor)?;
        }
        while response.piece.is_none() && self.cursor.phase() != ExportPhase::Done {
            response.piece = match self.cursor.phase() {
                ExportPhase::Consumers => self.consumers().await?,
                ExportPhase::Deletions => self.deletions().await?,
                ExportPhase::TrimmedIds => self.trimmed_ids().await?,
                ExportPhase::State => Some(self.state().await?),
                ExportPhase::Messages => Some(self.messages().await?),
                ExportPhase::Unspecified | ExportPhase::Done => return Err(bad_request("the cursor is invalid")),
            };
        }
        if self.cursor.phase() == ExportPhase::Done {
            response.done = Some(self.finish().await);
        } else {
            self.position.cursor = Some(std::mem::take(&mut self.cursor));
            response.cursor = self.position.encode_to_vec().into();
        }
        Ok(response)
    }

    async fn read(&self, part: Option<Part>) -> Result<pb::ShardExcerpt, ServiceError> {
        let snapshot = self
            .cursor
            .snapshot
            .ok_or_else(|| interrupted("its cursor names no snapshot"))?;
        match self.source.read(snapshot, part).await {
            Err(ReadError::BadCursor(why)) => Err(interrupted(&why)),
            result => Ok(result?),
        }
    }

    async fn read_batches(&self, from: u64, bytes: usize) -> Result<pb::ShardExcerpt, ServiceError> {
        let bytes_max = bytes as u32;
        self.read(Some(Part::Batches(pb::ExportBatches { from, bytes_max })))
            .await
    }

    fn piece(&self, content: Content, range: Option<v1::BackupRange>) -> v1::BackupPiece {
        let data = encode_piece(self.stream, self.position.shard, content);
        v1::BackupPiece { data, range }
    }

    fn is_of_this_shard(&self, position: &pb::ExportContinuation) -> bool {
        position.stream_id == self.position.stream_id && position.shard == self.position.shard
    }

    /// Returns whether the messages before `position` are still a prefix of the shard, as far as it retains them.
    async fn is_prefix(&self, position: &pb::ExportContinuation, at: &pb::ShardExcerpt) -> Result<bool, ServiceError> {
        // A recovery or a forced promotion can bring back messages that the earlier run has omitted as deleted.
        if position.end > at.tail || position.end == 0 || at.gap_end > position.gap_end {
            return Ok(false);
        }
        if position.end <= at.floor {
            return Ok(true);
        }
        let batches = self.read_batches(position.end - 1, 1).await?.batches;
        Ok(batches
            .first()
            .is_some_and(|last| end_of(last) == position.end && last.append_time_us == position.last_time_us))
    }

    async fn start(&mut self, continuation: &[u8]) -> Result<v1::ExportStart, ServiceError> {
        let previous = pb::ExportContinuation::decode(continuation)
            .map_err(|_| ServiceError::new(reason::BAD_BACKUP, "the previous run's continuation is damaged"))?;
        self.cursor.snapshot = Some(self.source.pin().await?);
        let at = self.read(None).await?;
        let incremental = self.is_of_this_shard(&previous) && self.is_prefix(&previous, &at).await?;
        if incremental {
            (self.position.end, self.position.last_time_us) = (previous.end, previous.last_time_us);
        }
        self.position.gap_end = at.gap_end;
        self.cursor.shard_id = self.source.shard().get();
        self.cursor.deleted_from = Sequence::FIRST.get();
        self.cursor.set_phase(ExportPhase::Consumers);
        Ok(v1::ExportStart {
            incremental,
            from: self.position.end.max(at.floor),
            tail: at.tail,
            messages: at.messages,
            bytes: at.bytes,
        })
    }

    fn resume(&mut self, cursor: &[u8]) -> Result<(), ServiceError> {
        let invalid = || interrupted("its cursor is invalid, or belongs to another shard");
        let position = pb::ExportContinuation::decode(cursor).ok();
        self.position = position.filter(|at| self.is_of_this_shard(at)).ok_or_else(invalid)?;
        self.cursor = self.position.cursor.take().ok_or_else(invalid)?;
        // A rejoin after a forced promotion replaces a stream's shards and keeps its ID.
        if self.cursor.shard_id != self.source.shard().get() {
            return Err(interrupted("the shard's messages were replaced"));
        }
        Ok(())
    }

    async fn consumers(&mut self) -> Result<Option<v1::BackupPiece>, ServiceError> {
        let part = Part::ConsumersAfter(self.cursor.last_consumer);
        let page = self.read(Some(part)).await?.consumers.unwrap_or_default();
        let parts = page.changes.iter().flat_map(|changes| &changes.checkpoints);
        let count = parts.filter(|part| part.from == 0).count() as u32;
        self.cursor.consumers = self.cursor.consumers.saturating_add(count);
        self.cursor.last_consumer = page.last_id;
        if !page.more {
            self.cursor.set_phase(ExportPhase::Deletions);
        }
        let content = Content::Consumers(pb::PieceConsumers { changes: page.changes });
        Ok((count > 0).then(|| self.piece(content, None)))
    }

    async fn deletions(&mut self) -> Result<Option<v1::BackupPiece>, ServiceError> {
        let mut deleted = Vec::new();
        if self.cursor.deleted_from < self.position.end {
            deleted = self
                .read(Some(Part::DeletedFrom(self.cursor.deleted_from)))
                .await?
                .deleted;
            deleted.retain(|records| records.base < self.position.end);
        }
        let Some(last) = deleted.last() else {
            self.cursor.set_phase(ExportPhase::TrimmedIds);
            return Ok(None);
        };
        self.cursor.deleted_from = last.base + 1;
        let content = Content::Deletions(pb::PieceDeletions { deleted });
        Ok(Some(self.piece(content, None)))
    }

    async fn trimmed_ids(&mut self) -> Result<Option<v1::BackupPiece>, ServiceError> {
        let Some(page) = self.read(Some(Part::TrimmedIdsFrom(self.cursor.ids_from))).await?.ids else {
            self.cursor.set_phase(ExportPhase::State);
            return Ok(None);
        };
        self.cursor.ids_from = page.upto;
        let state = pb::PieceState {
            trimmed_ids: Some(page),
            ..pb::PieceState::default()
        };
        Ok(Some(self.piece(Content::State(state), None)))
    }

    async fn state(&mut self) -> Result<v1::BackupPiece, ServiceError> {
        let at = self.read(Some(Part::State(true))).await?;
        let (floor, tail) = (at.floor, at.tail);
        if floor >= self.position.end {
            (self.position.end, self.position.last_time_us) = (floor, 0);
            self.cursor.starts_shard = true;
        }
        (self.cursor.floor, self.cursor.until, self.cursor.messages) = (floor, tail, at.messages);
        self.cursor.set_phase(if self.position.end < tail {
            ExportPhase::Messages
        } else {
            ExportPhase::Done
        });
        let state = pb::PieceState {
            floor,
            is_empty: floor == tail,
            stream_id: self.stream.id.to_string(),
            stream_name: self.stream.spec.name.clone(),
            ..at.state.unwrap_or_default()
        };
        Ok(self.piece(Content::State(state), None))
    }

    async fn messages(&mut self) -> Result<v1::BackupPiece, ServiceError> {
        let from = self.position.end;
        let pb::ShardExcerpt {
            mut batches,
            has_schedules,
            has_ttls,
            ids,
            ..
        } = self.read_batches(from, self.piece_bytes).await?;
        batches.retain(|batch| batch.base < self.cursor.until);
        for batch in &mut batches {
            batch.delete_below(self.cursor.floor);
            let converted = batch.erase_deleted().and_then(|()| batch.make_native());
            converted.map_err(|error| ReadError::Storage(error.to_string()))?;
        }
        let is_dense = batches.array_windows().all(|[one, next]| end_of(one) == next.base);
        let (first, last) = match (batches.first(), batches.last()) {
            (Some(first), Some(last)) if is_dense && first.base <= from => (first, last),
            _ => return Err(interrupted("messages were removed before they were copied")),
        };
        let starts_shard = std::mem::take(&mut self.cursor.starts_shard);
        let retained = |batch: &pb::MirroredBatch| stored_count(batch).saturating_sub(batch.deleted.len() as u64);
        let range = v1::BackupRange {
            first: first.base,
            end: end_of(last),
            first_time_us: first.append_time_us,
            last_time_us: last.append_time_us,
            messages: batches.iter().map(retained).sum(),
            starts_shard,
        };
        (self.position.end, self.position.last_time_us) = (range.end, range.last_time_us);
        let messages = pb::PieceMessages {
            batches,
            floor: if starts_shard { self.cursor.floor } else { 0 },
            deleted_ids: ids,
            has_ttls: has_ttls || self.stream.spec.allow_ttl,
            has_schedules: has_schedules || self.stream.spec.allow_schedules,
            cluster: self.cluster.clone(),
        };
        if range.end >= self.cursor.until {
            self.cursor.set_phase(ExportPhase::Done);
        }
        Ok(self.piece(Content::Messages(messages), Some(range)))
    }

    async fn finish(&self) -> v1::ExportedShard {
        // A snapshot that is not released here expires.
        let _ = self.read(Some(Part::Release(true))).await;
        v1::ExportedShard {
            floor: self.cursor.floor,
            tail: self.position.end,
            messages: Some(self.cursor.messages),
            continuation: self.position.encode_to_vec().into(),
            consumers: self.cursor.consumers,
            overtaken: 0,
        }
    }
}
