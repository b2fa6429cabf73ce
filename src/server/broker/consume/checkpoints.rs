//! Exports and imports consumer checkpoints, for mirrors and backups.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;
use prost::Message;

use super::{ConsumerResponse, Consumers, What};
use crate::base::blocking::run_blocking;
use crate::error::ReadError;
use crate::machine::GroupOutcome;
use crate::machine::consumer::ConsumerState;
use crate::machine::shard::IMPORT_PARTS_MAX;
use crate::model::{GroupId, Sequence, ShardId, micros};
use crate::raft::{Applied, Group, Pending, ProposeError, ShardHandle};
use crate::read::reader::storage;
use crate::wire::internal as pb;
use crate::{Consistency, ShardAccess, ShardSource};
use pb::consumer_export_request::Scope;

/// Size at which a [`pb::ConsumerChanges`] is full. It bounds the work of the log entry that imports it.
const CHANGES_BYTES: usize = 128 << 10;
/// Size at which an export takes no further consumer. A consumer's parts always stay in one export, so that they
/// describe the same state.
pub(crate) const EXPORT_BYTES: usize = 1 << 20;
/// Maximum number of consumers in one export.
const EXPORT_CONSUMERS_MAX: usize = 4_096;

/// An import that has been proposed but not yet applied.
pub struct PendingImport(GroupId, Pending);

impl PendingImport {
    /// Waits until the proposal is applied.
    pub async fn outcome(mut self) -> Result<pb::ConsumersImported, ProposeError> {
        match self.1.wait().await?.2 {
            Applied::Command(GroupOutcome::ConsumersImported(outcome)) => Ok(outcome),
            // The shard was moved to another group or removed.
            Applied::Command(_) | Applied::Done => Err(ProposeError::NotLeader {
                group: self.0,
                leader: None,
            }),
        }
    }
}

pub(super) fn unexpected() -> ReadError {
    ReadError::Unreachable("another node sent an unexpected response".into())
}

/// Appends a checkpoint part to the last element of `changes`, whose size is `bytes`, or to a new element if that one
/// is full.
pub(crate) fn pack(changes: &mut Vec<pb::ConsumerChanges>, bytes: &mut usize, part: pb::ConsumerCheckpoint) {
    let size = part.encoded_len();
    match changes.last_mut() {
        Some(last) if *bytes < CHANGES_BYTES && last.checkpoints.len() < IMPORT_PARTS_MAX => {
            *bytes += size;
            last.checkpoints.push(part);
        }
        Some(_) | None => {
            *bytes = size;
            changes.push(pb::ConsumerChanges {
                checkpoints: vec![part],
                ..pb::ConsumerChanges::default()
            });
        }
    }
}

impl Consumers {
    /// Exports the followed consumers that have changed since the cursor, and waits up to `wait` for a change. If the
    /// cursor comes from another replica, exports all followed consumers. Cancel safe.
    pub async fn changed_consumers(
        &self,
        access: &ShardAccess,
        since: pb::ConsumerCursor,
        wait: Duration,
    ) -> Result<pb::ConsumerExport, ReadError> {
        let request = pb::ConsumerExportRequest {
            scope: Some(Scope::Since(since)),
            wait_us: micros(wait),
        };
        self.export(access, request).await
    }

    /// Summarises the consumers that mirrors follow. Linearizable. Computing the digest reads all of their state.
    pub async fn consumer_summary(
        &self,
        access: &ShardAccess,
        with_digest: bool,
    ) -> Result<pb::ConsumerSummary, ReadError> {
        let request = What::Summary(pb::ConsumerSummaryRequest { with_digest });
        self.checkpoint_request(access, request)
            .await?
            .summary
            .ok_or_else(unexpected)
    }

    /// Imports checkpoints through the shard's leader, with retries. Repeating an import is harmless.
    pub async fn import_consumers(
        &self,
        access: &ShardAccess,
        import: pb::ImportConsumers,
    ) -> Result<pb::ConsumersImported, ReadError> {
        let shard_id = access.place.shard.get();
        let request = What::Import(pb::ImportConsumers { shard_id, ..import });
        self.checkpoint_request(access, request)
            .await?
            .imported
            .ok_or_else(unexpected)
    }

    /// Proposes an import. The local replica must be the leader.
    pub async fn propose_import(
        &self,
        group: &Group,
        mut import: pb::ImportConsumers,
    ) -> Result<PendingImport, ProposeError> {
        let level = self.view.feature_level();
        if !Feature::ConsumerSets.is_active(level) {
            import
                .changes
                .iter_mut()
                .for_each(pb::ConsumerChanges::limit_to_version6);
        }
        let op = pb::group_command::Op::ImportConsumers(import);
        let pending = group.submit(level, op).await?;
        Ok(PendingImport(group.id, pending))
    }

    pub(super) async fn checkpoint_request(
        &self,
        access: &ShardAccess,
        request: What,
    ) -> Result<pb::RelayCheckpoints, ReadError> {
        match self.consumer_request(access, request).await? {
            ConsumerResponse::Checkpoints(response) => Ok(response),
            ConsumerResponse::NoConsumer(_) => Err(ReadError::Removed),
            ConsumerResponse::Elsewhere(_)
            | ConsumerResponse::Consumed(_)
            | ConsumerResponse::Set(_)
            | ConsumerResponse::Removed(_)
            | ConsumerResponse::Consumers(_)
            | ConsumerResponse::Standby(_) => Err(unexpected()),
        }
    }

    async fn export(
        &self,
        access: &ShardAccess,
        request: pb::ConsumerExportRequest,
    ) -> Result<pb::ConsumerExport, ReadError> {
        if let ShardSource::Local { shared, .. } = &access.source {
            // A replica that is still catching up would report current consumers as removed.
            let is_current = continues(shared, &request) || {
                let ready = self.replicas.ready(access, Consistency::Linearizable).await?;
                matches!(&ready.source, ShardSource::Local { shared: now, .. } if Arc::ptr_eq(now, shared))
            };
            // The request to the leader is repeated while the shard collects its consumers.
            if is_current && !shared.collects_consumers() && self.replicas.lookups().ensure_still_local(shared).is_ok()
            {
                return self.export_local(shared, request).await;
            }
        }
        let response = self.checkpoint_request(access, What::Export(request)).await?;
        response.export.ok_or_else(unexpected)
    }

    /// Serves an export on the shard's leader.
    pub(super) async fn serve_export(
        &self,
        group: &Group,
        shared: &ShardHandle,
        request: pb::ConsumerExportRequest,
    ) -> Result<pb::ConsumerExport, ReadError> {
        if !continues(shared, &request) {
            group.read_barrier().await.map_err(|_| ReadError::ReplicaUnavailable)?;
        }
        self.export_local(shared, request).await
    }

    async fn export_local(
        &self,
        shared: &ShardHandle,
        request: pb::ConsumerExportRequest,
    ) -> Result<pb::ConsumerExport, ReadError> {
        if shared.collects_consumers() {
            return Err(ReadError::Unreachable(super::COLLECTING.into()));
        }
        let Some(Scope::Since(since)) = request.scope else {
            return Err(ReadError::BadRequest("the consumer export has no scope".into()));
        };
        let mut changes = shared.watch_consumers();
        if shared.consumer_cursor() == since {
            let changed = tokio::time::timeout(Duration::from_micros(request.wait_us), changes.changed());
            let _ = self.tasks.token().run_until_cancelled(changed).await;
        }
        let found = shared.changed_consumers(since, EXPORT_CONSUMERS_MAX);
        let found = found.ok_or(ReadError::ReplicaUnavailable)?;
        let ids = found.consumers.iter().map(|(_, id)| *id).collect();
        let (mut export, count) = self.read_checkpoints(shared, ids, found.follows).await?;
        let mut cursor = found.cursor;
        if let Some((position, _)) = found.consumers.get(count) {
            cursor.position = position - 1;
        }
        export.more = found.more || count < found.consumers.len();
        export.cursor = Some(cursor);
        if let Some(ids) = found.existing {
            if export.changes.is_empty() {
                export.changes.push(pb::ConsumerChanges::default());
            }
            export.changes[0].existing = Some(pb::ConsumerIds { ids });
        }
        for changes in &mut export.changes {
            changes.version = found.version.map(pb::ConsumerSetVersion::partial);
        }
        if let Some(last) = export.changes.last_mut().filter(|_| !export.more) {
            last.version = found.version;
        }
        Ok(export)
    }

    /// Reads the checkpoints of `ids` up to the size limit. Also returns how many of the IDs are covered. With
    /// `as_originals`, a local consumer is replaced with the original that it hides.
    async fn read_checkpoints(
        &self,
        shared: &ShardHandle,
        ids: Vec<u64>,
        as_originals: bool,
    ) -> Result<(pb::ConsumerExport, usize), ReadError> {
        type Packed = (pb::ConsumerExport, usize, usize);
        fn add((export, total, last): &mut Packed, state: ConsumerState) -> bool {
            for part in state.checkpoint() {
                export.tail = export.tail.max(part.next);
                *total += part.encoded_len();
                pack(&mut export.changes, last, part);
            }
            *total < EXPORT_BYTES
        }
        fn add_original(packed: &mut Packed, state: ConsumerState) -> bool {
            let original = state.original(Sequence::FIRST..Sequence::new(u64::MAX));
            add(packed, original.unwrap_or(state))
        }
        let add = if as_originals { add_original } else { add };
        let ((export, ..), count) = self.fold_stored(shared, ids, Packed::default(), add).await?;
        Ok((export, count))
    }

    /// Loads the consumers `ids` from storage and passes each to `add`, until `add` returns `false`. Skips consumers
    /// that have been removed. Also returns how many of the IDs are covered.
    async fn fold_stored<T: Send + 'static>(
        &self,
        shared: &ShardHandle,
        ids: Vec<u64>,
        mut result: T,
        add: fn(&mut T, ConsumerState) -> bool,
    ) -> Result<(T, usize), ReadError> {
        let (state, shard) = (self.groups.state().clone(), shared.shard);
        let has_any = !ids.is_empty();
        let read = move || {
            for (index, id) in ids.iter().copied().enumerate() {
                let records = state.consumer(shard, id).map_err(storage)?;
                if records.is_empty() {
                    continue;
                }
                let records = records.iter().map(|(part, record)| (*part, record.as_ref()));
                let loaded = ConsumerState::load(id, records).map_err(|e| ReadError::Storage(e.to_string()))?;
                if !add(&mut result, loaded) {
                    return Ok((result, index + 1));
                }
            }
            Ok::<_, ReadError>((result, ids.len()))
        };
        let found = if has_any {
            run_blocking(read)
                .await
                .map_err(|e| ReadError::Storage(e.to_string()))?
        } else {
            read()
        };
        self.replicas.lookups().ensure_still_local(shared)?;
        if shared.positions().removed {
            return Err(ReadError::Removed);
        }
        found
    }

    /// Serves a summary on the shard's leader.
    pub(super) async fn serve_summary(
        &self,
        group: &Group,
        shared: &ShardHandle,
        with_digest: bool,
    ) -> Result<pb::ConsumerSummary, ReadError> {
        group.read_barrier().await.map_err(|_| ReadError::ReplicaUnavailable)?;
        let (mut summary, followed) = shared.consumer_summary().ok_or(ReadError::ReplicaUnavailable)?;
        summary.digest = if with_digest {
            let add = |digest: &mut u64, state: ConsumerState| {
                *digest = digest.wrapping_add(state.portable_digest());
                true
            };
            self.fold_stored(shared, followed, summary.digest, add).await?.0
        } else {
            0
        };
        Ok(summary)
    }

    /// Returns the error for a request to a standby consumer of `shard`.
    pub fn standby_error(&self, shard: ShardId) -> ReadError {
        let Some(stream) = self.view.stream_of(shard) else {
            return ReadError::Removed;
        };
        let name = stream.spec.name.clone();
        match stream.written_elsewhere() {
            Some(copy) if copy.hand_over == 0 && copy.role() != pb::CopyRole::HandingOver => ReadError::Standby {
                stream: name,
                writer: (!copy.cluster.is_empty()).then(|| copy.cluster.clone()),
            },
            // Either a promotion is in progress, or the shard and this node's catalog do not agree on its result yet.
            Some(_) | None => ReadError::HandingOver { stream: name },
        }
    }
}

/// Returns whether the request continues an earlier export from this replica.
fn continues(shared: &ShardHandle, request: &pb::ConsumerExportRequest) -> bool {
    let history = shared.consumer_cursor().history;
    matches!(request.scope, Some(Scope::Since(since)) if history != 0 && since.history == history)
}
