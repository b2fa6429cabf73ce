//! Exports a shard, one piece per call. The caller holds the cursor, so an export pins nothing on the server.
//!
//! The phases run in an order that keeps the pieces consistent with each other:
//!
//! 1. Consumers. They come first, so that a message that was deleted by an acknowledgement is never left behind
//!    without a consumer that would delete it.
//! 2. Deletions in the messages of earlier runs. New pieces carry the deletions in their own messages.
//! 3. The first retained sequence and other state. This phase also fixes the tail, which is therefore after every
//!    message that has replaced a deleted one, and after every consumer's position.
//! 4. Messages.

use prost::Message;

use super::piece::encode_piece;
use super::{BackupHandler, bad_request};
use crate::access::Rate;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::broker::mirror::{ChunkReader, stored_count};
use crate::broker::read::reader::FILL_BYTES;
use crate::broker::{Broker, Consistency, ShardAccess};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::resolver::check_not_restoring;
use crate::wire::internal::ExportPhase;
use crate::wire::internal::shard_piece::Content;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError, Subjects};

/// Maximum number of batches whose deletions are in one piece.
const DELETED_BATCHES_MAX: usize = 4_096;
/// Maximum number of times that an export continues beyond its tail, so that it ends even if it is slower than the
/// publishers.
const EXTENSIONS_MAX: u32 = 16;

fn end_of(batch: &pb::MirroredBatch) -> u64 {
    batch.base + stored_count(batch)
}

/// Returns whether a new message can cause the deletion of an earlier one that it replaces.
fn replaces_messages(spec: &v1::StreamSpec) -> bool {
    spec.max_per_subject > 0 || spec.allow_rollup || spec.allow_schedules || spec.delete_marker_ttl_us.is_some()
}

/// One call of an export.
struct Export<'a> {
    broker: &'a Broker,
    stream: &'a StreamView,
    access: ShardAccess,
    cursor: pb::ExportCursor,
    /// The end of the exported messages. It is part of the cursor between calls.
    position: pb::ExportContinuation,
    piece_bytes: usize,
}

impl BackupHandler {
    pub async fn export_shard(
        &self,
        context: &RequestContext,
        request: v1::ExportShardRequest,
    ) -> Result<(v1::ExportShardResponse, BytePermit), ServiceError> {
        let (namespace, name) = (&request.namespace, &request.name);
        let read = Permission::on(v1::Action::Read, namespace, name, Subjects::All);
        self.admission.ensure_accepting(context, read)?;
        context.require(Permission::stream(v1::Action::Observe, namespace, name))?;
        context.throttle(Rate::Read).await;
        let stream = self.stream_with_id(namespace, name, &request.stream_id).await?;
        check_not_restoring(&stream)?;
        let piece_bytes = match request.piece_bytes as usize {
            0 => FILL_BYTES,
            bytes => bytes.min(FILL_BYTES),
        };
        let mut memory = self.admission.reserve_memory(piece_bytes)?;
        let mut export = Export {
            broker: &self.broker,
            stream: &stream,
            access: self.broker.shard(&stream, request.shard)?,
            cursor: pb::ExportCursor::default(),
            position: pb::ExportContinuation {
                stream_id: request.stream_id.clone(),
                shard: request.shard,
                ..pb::ExportContinuation::default()
            },
            piece_bytes,
        };
        let response = export.run(&request).await?;
        let bytes = response.encoded_len();
        self.admission.resize_permit(&mut memory, bytes)?;
        context.charge(Rate::Read, bytes as u64);
        Ok((response, memory))
    }
}

impl Export<'_> {
    /// Advances until there is a piece to return or the export is done.
    async fn run(&mut self, request: &v1::ExportShardRequest) -> Result<v1::ExportShardResponse, ServiceError> {
        let mut response = v1::ExportShardResponse::default();
        self.barrier().await?;
        if request.cursor.is_empty() {
            response.start = Some(self.start(&request.continuation).await?);
        } else {
            self.resume(&request.cursor)?;
        }
        while response.piece.is_none() && self.cursor.phase() != ExportPhase::Done {
            response.piece = match self.cursor.phase() {
                ExportPhase::Consumers => self.consumers().await?,
                ExportPhase::Deletions => self.deletions().await?,
                ExportPhase::State => Some(self.state().await?),
                ExportPhase::Messages => self.messages().await?,
                ExportPhase::Unspecified | ExportPhase::Done => return Err(bad_request("the cursor is invalid")),
            };
        }
        if self.cursor.phase() == ExportPhase::Done {
            response.done = Some(self.result());
        } else {
            self.cursor.position = Some(self.position.clone());
            response.cursor = self.cursor.encode_to_vec().into();
        }
        Ok(response)
    }

    /// Ensures that this node's positions of the shard include everything that was committed before the call.
    async fn barrier(&mut self) -> Result<(), ReadError> {
        let ready = self.broker.replicas().ready(&self.access, Consistency::Linearizable);
        self.access = ready.await?;
        Ok(())
    }

    fn reader(&self, from: u64, bytes: usize) -> ChunkReader {
        let reader = self.broker.mirroring().chunk_reader(&self.access, Sequence::new(from));
        reader.with_chunk_bytes(bytes)
    }

    fn piece(&self, content: Content, range: Option<v1::BackupRange>) -> v1::BackupPiece {
        let data = encode_piece(self.stream, self.position.shard, content);
        v1::BackupPiece { data, range }
    }

    fn is_of_this_shard(&self, position: &pb::ExportContinuation) -> bool {
        position.stream_id == self.position.stream_id && position.shard == self.position.shard
    }

    /// Returns whether the messages before `position` are still a prefix of the shard, as far as it retains them.
    async fn is_prefix(&self, position: &pb::ExportContinuation) -> Result<bool, ReadError> {
        let at = self.access.positions();
        if position.end > at.tail.get() || position.end == 0 {
            return Ok(false);
        }
        if position.end <= at.floor.get() {
            return Ok(true);
        }
        let chunk = self.reader(position.end - 1, 1).next().await?;
        Ok(match chunk.batches.first() {
            Some(last) if last.base < position.end => {
                end_of(last) == position.end && last.append_time_us == position.last_time_us
            }
            // Retention has just removed the batch.
            Some(_) | None => true,
        })
    }

    async fn start(&mut self, continuation: &[u8]) -> Result<v1::ExportStart, ServiceError> {
        let previous = pb::ExportContinuation::decode(continuation)
            .map_err(|_| ServiceError::new(reason::BAD_BACKUP, "the previous run's continuation is damaged"))?;
        let at = self.access.positions();
        self.cursor.incremental = self.is_of_this_shard(&previous) && self.is_prefix(&previous).await?;
        if self.cursor.incremental {
            self.position = previous;
        }
        self.cursor.shard_id = self.access.place.shard.get();
        self.cursor.removed = at.removed_messages();
        self.cursor.deleted_from = Sequence::FIRST.get();
        self.cursor.set_phase(ExportPhase::Consumers);
        Ok(v1::ExportStart {
            incremental: self.cursor.incremental,
            from: self.position.end.max(at.floor.get()),
            tail: at.tail.get(),
            messages: at.messages,
            bytes: at.bytes,
        })
    }

    fn resume(&mut self, cursor: &[u8]) -> Result<(), ServiceError> {
        let invalid = || bad_request("the cursor is invalid, or belongs to another shard");
        self.cursor = pb::ExportCursor::decode(cursor).map_err(|_| invalid())?;
        let position = self.cursor.position.take();
        self.position = position.filter(|at| self.is_of_this_shard(at)).ok_or_else(invalid)?;
        // A rejoin after a forced promotion replaces a stream's shards and keeps its ID.
        let is_intact = self.cursor.shard_id == self.access.place.shard.get()
            && self.cursor.until.max(self.position.end) <= self.access.positions().tail.get();
        if is_intact {
            return Ok(());
        }
        let message = "the shard's messages were replaced during the export; run the backup again";
        Err(ServiceError::new(reason::BAD_CURSOR, message))
    }

    async fn consumers(&mut self) -> Result<Option<v1::BackupPiece>, ReadError> {
        let consumers = self.broker.consumers();
        let page = consumers
            .export_consumers(&self.access, self.cursor.last_consumer)
            .await?;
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

    async fn deletions(&mut self) -> Result<Option<v1::BackupPiece>, ReadError> {
        // The barrier makes the scan include the deletions that the exported acknowledgements have caused.
        self.barrier().await?;
        let mut deleted = Vec::new();
        if self.cursor.deleted_from < self.position.end {
            let from = Sequence::new(self.cursor.deleted_from);
            deleted = self.broker.mirroring().deleted(&self.access, from).await?;
            deleted.retain(|records| records.base < self.position.end);
            deleted.truncate(DELETED_BATCHES_MAX);
        }
        let Some(last) = deleted.last() else {
            self.cursor.set_phase(ExportPhase::State);
            return Ok(None);
        };
        self.cursor.deleted_from = last.base + 1;
        let content = Content::Deletions(pb::PieceDeletions { deleted });
        Ok(Some(self.piece(content, None)))
    }

    async fn state(&mut self) -> Result<v1::BackupPiece, ReadError> {
        let mut reader = self.reader(self.access.positions().tail.get(), 1);
        let expired_marker = reader.next().await?.expired_marker;
        let (gathered, gathered_at) = reader.source_progress();
        self.barrier().await?;
        let at = self.access.positions();
        let ids = if at.ids_purged > 0 {
            Some(self.broker.mirroring().known_ids(&self.access).await?)
        } else {
            None
        };
        let (floor, tail) = (at.floor.get(), at.tail.get());
        if floor >= self.position.end {
            self.skip_to(floor);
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
            gathered: gathered.to_vec(),
            gathered_at: gathered_at.get(),
            ids,
            expired_marker,
        };
        Ok(self.piece(Content::State(state), None))
    }

    /// Continues at `floor`, because the shard has no earlier message.
    fn skip_to(&mut self, floor: u64) {
        (self.position.end, self.position.last_time_us) = (floor, 0);
        (self.cursor.floor, self.cursor.starts_shard) = (floor, true);
    }

    async fn messages(&mut self) -> Result<Option<v1::BackupPiece>, ReadError> {
        let from = self.position.end;
        let mut reader = self.reader(from, self.piece_bytes);
        let chunk = reader.next().await?;
        let mut batches = chunk.batches;
        let floor = chunk.at.floor.get();
        let first = match batches.first() {
            Some(first) => first.base,
            None => reader.positions().floor.get(),
        };
        if first > from {
            // Retention has overtaken the export.
            self.cursor.overtaken = self.cursor.overtaken.saturating_add(first - from);
            self.cursor.saw_deletion = true;
            self.skip_to(first.max(floor));
        } else if batches.is_empty() {
            return Err(ReadError::ReplicaUnavailable);
        } else if self.cursor.extensions == 0 {
            batches.retain(|batch| batch.base < self.cursor.until);
        }
        self.cursor.saw_deletion |= batches.iter().any(|batch| !batch.deleted.is_empty());
        let piece = self.messages_piece(batches, chunk.at.has_schedules);
        if self.position.end >= self.cursor.until {
            self.finish_or_extend().await?;
        }
        Ok(Some(piece))
    }

    /// Builds the piece for consecutive batches, and advances past them. Without batches, the piece records that the
    /// shard has become empty.
    fn messages_piece(&mut self, batches: Vec<pb::MirroredBatch>, has_schedules: bool) -> v1::BackupPiece {
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else {
            let state = pb::PieceState {
                floor: self.cursor.floor,
                is_empty: true,
                ..pb::PieceState::default()
            };
            return self.piece(Content::State(state), None);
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
            has_ttls: self.stream.spec.allow_ttl,
            has_schedules: has_schedules || self.stream.spec.allow_schedules,
        };
        self.piece(Content::Messages(messages), Some(range))
    }

    /// Ends the export, unless a message that it found deleted may have been replaced by a message after its end. A
    /// key that is overwritten during the export would then have no value in the backup.
    async fn finish_or_extend(&mut self) -> Result<(), ReadError> {
        self.barrier().await?;
        let at = self.access.positions();
        let may_miss_replacement = std::mem::take(&mut self.cursor.saw_deletion)
            && replaces_messages(&self.stream.spec)
            && at.removed_messages() != self.cursor.removed
            && at.tail.get() > self.position.end;
        if may_miss_replacement && self.cursor.extensions < EXTENSIONS_MAX {
            self.cursor.extensions += 1;
            self.cursor.until = at.tail.get();
        } else {
            self.cursor.set_phase(ExportPhase::Done);
        }
        Ok(())
    }

    fn result(&self) -> v1::ExportedShard {
        let is_exact = self.access.positions().removed_messages() == self.cursor.removed;
        v1::ExportedShard {
            floor: self.cursor.floor,
            tail: self.position.end,
            messages: is_exact.then_some(self.cursor.messages),
            continuation: self.position.encode_to_vec().into(),
            consumers: self.cursor.consumers,
            overtaken: self.cursor.overtaken,
        }
    }
}
