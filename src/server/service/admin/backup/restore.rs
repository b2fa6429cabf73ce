//! Restores a stream from exported pieces.
//!
//! A stream that is being restored has the role of a quarantined copy, and the flag `restoring`. Its shards accept only
//! mirrored data, so they apply no retention limits, TTLs or schedules. Requests for its messages or consumers fail with
//! `STREAM_RESTORING`, and other clusters cannot discover it.
//!
//! The low 64 bits of the stream's ID are a hash of the restore key. A repeated `BeginRestore` recognises its stream by
//! them, even after the restore has finished, without another record in the catalog.
//!
//! `RestoreShard` converts pieces to the log entries that mirrors use, and forwards up to 4 MiB of them at a time to the
//! shard's leader. The shard skips batches that it already has and rejects gaps, so every call can be retried. A pipelined
//! call is validated immediately, and proposed as soon as the previous call's entries are proposed.
//!
//! The shards were copied at different moments, so `FinishRestore` applies the first shard's consumer creations, resets and
//! removals to the other shards. It then clears the role in one catalog entry.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::piece::{PieceError, Planner, Step, consumers_in};
use super::proposed_tails::ProposedTail;
use super::{BackupHandler, bad_request};
use crate::access::Rate;
use crate::admin::stream_access::redact;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::base::reason;
use crate::broker::error::PublishError;
use crate::broker::mirror::stored_count;
use crate::broker::publish::buckets::is_bucket;
use crate::broker::restore::RestoreError;
use crate::broker::{Consistency, ShardAccess, namespace_or_default};
use crate::control::view::StreamView;
use crate::model::{Sequence, StreamId};
use crate::raft::Positions;
use crate::wire::jetstream;
use crate::wire::options::CONSUMER;
use crate::wire::{internal as pb, spec, v1};
use crate::{Permission, RequestContext, ServiceError, Subjects, fencing_epoch};

/// The `stream_id` of a request that only checks permissions.
const DRY_RUN: &str = "dry-run";
const RESTORE_KEY_BYTES_MAX: usize = 1_024;
/// Maximum size and number of the log entries that are proposed together. A larger entry is proposed alone.
const WINDOW_BYTES: usize = 4 << 20;
const WINDOW_ENTRIES: usize = 16;
/// Time that a pipelined call waits for the previous call's entries. Its own entries are then proposed anyway, and the
/// shard rejects them if they leave a gap.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait for the shards of a stream to be created, or to accept publishes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the low half of the ID of a stream that is restored with this key. A repeated restore recognises its stream
/// by that half, even after the restore has finished.
pub(super) fn key_digest(restore_key: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(restore_key.as_bytes())
}

fn new_stream_id(restore_key: &str) -> StreamId {
    // The high half of a UUIDv7 holds the time and a counter.
    let (unique, _) = uuid::Uuid::now_v7().as_u64_pair();
    StreamId::new((u128::from(unique) << 64) | u128::from(key_digest(restore_key)))
}

/// Disables the settings that would delete or add messages as soon as the restore finishes, and returns their paths.
fn disable_settings(spec: &mut v1::StreamSpec) -> Vec<String> {
    if spec.sealed {
        // These settings have no effect on a sealed stream.
        return Vec::new();
    }
    let mut settings = Vec::new();
    // Applications rely on the expiry of keys, for example to end a session or release a lock.
    if !is_bucket(spec) {
        let max_age = spec.limits.as_mut().and_then(|limits| limits.max_age_us.take());
        settings.extend([
            ("limits.max_age_us", max_age.is_some()),
            ("allow_ttl", std::mem::take(&mut spec.allow_ttl)),
            ("delete_marker_ttl_us", spec.delete_marker_ttl_us.take().is_some()),
        ]);
    }
    settings.extend([
        ("allow_schedules", std::mem::take(&mut spec.allow_schedules)),
        ("sources", !std::mem::take(&mut spec.sources).is_empty()),
    ]);
    let disabled = settings.into_iter().filter(|(_, was_set)| *was_set);
    disabled.map(|(path, _)| path.to_owned()).collect()
}

/// Returns whether a restored stream is missing a `declared` setting that the restore may have disabled.
pub(crate) fn lacks_disabled_setting(stream: &StreamView, declared: &v1::StreamSpec) -> bool {
    let enabled = disable_settings(&mut stream.spec.clone());
    let needed = disable_settings(&mut declared.clone());
    fencing_epoch::is_restored(stream.id) && needed.iter().any(|path| !enabled.contains(path))
}

fn incomplete(stream: &StreamView, why: &str) -> ServiceError {
    let message = format!("the restore of stream {:?} cannot finish: {why}", stream.spec.name);
    ServiceError::new(reason::RESTORE_INCOMPLETE, message)
}

fn not_restoring(stream: &StreamView) -> ServiceError {
    bad_request(format!("stream {:?} is not being restored", stream.spec.name))
}

fn require_consumers(
    context: &RequestContext,
    namespace: &str,
    changes: &pb::ConsumerChanges,
) -> Result<(), ServiceError> {
    let mut specs = changes
        .checkpoints
        .iter()
        .filter_map(|part| part.consumer.as_ref()?.spec.as_ref());
    specs.try_for_each(|spec| context.require_deliver_subject(namespace, spec, None))
}

/// Rejects consumers of a newer cluster that some nodes of this cluster may be unable to apply.
fn check_level(changes: &pb::ConsumerChanges, level: u32) -> Result<(), ServiceError> {
    let parts = changes.checkpoints.iter();
    let mut specs = parts.filter_map(|part| part.consumer.as_ref()?.spec.as_ref());
    specs.try_for_each(|wanted| {
        spec::check_active(CONSUMER, wanted, level)
            .map_err(|e| ServiceError::new(reason::BAD_BACKUP, format!("consumer {:?}: {e}", wanted.name)))
    })
}

async fn dry_run(context: &RequestContext, request: v1::RestoreShardRequest) -> Result<(), ServiceError> {
    for piece in request.pieces {
        context.charge(Rate::Publish, piece.data.len() as u64);
        let consumers = run_blocking(move || consumers_in(&piece.data)).await;
        for changes in consumers.map_err(|_| ServiceError::stopping())?? {
            require_consumers(context, namespace_or_default(&request.namespace), &changes)?;
        }
    }
    Ok(())
}

impl From<RestoreError> for ServiceError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Unavailable(error) => error.into(),
            RestoreError::Rejected(_) => Self::new(
                reason::BAD_BACKUP,
                format!("a piece is missing or out of order: {error}"),
            ),
        }
    }
}

impl BackupHandler {
    /// Admits a call of a restore. Restored messages can have any subject, so the caller must be allowed to publish to
    /// all of them.
    pub(super) fn admit_restore(
        &self,
        context: &RequestContext,
        namespace: &str,
        name: &str,
    ) -> Result<(), ServiceError> {
        let on_all = |action| Permission::on(action, namespace, name, Subjects::All);
        self.admission
            .ensure_accepting_changes(context, on_all(v1::Action::Manage))?;
        context.require(on_all(v1::Action::Publish))
    }

    /// Returns the positions of all shards, after read barriers.
    async fn positions(&self, stream: &StreamView) -> Result<Vec<Positions>, ServiceError> {
        let mut shards = self.broker.shards_of(stream, &[])?;
        let replicas = self.broker.replicas();
        replicas.all_ready(&mut shards, Consistency::Linearizable).await?;
        Ok(shards.iter().map(ShardAccess::positions).collect())
    }

    /// Waits until the stream's shards exist and have applied its role.
    async fn settled(&self, stream: &StreamView) -> Result<Arc<StreamView>, ServiceError> {
        let is_settled = |stream: &StreamView| stream.state == v1::StreamState::Active && stream.is_copy_settled();
        let now = self
            .broker
            .view()
            .stream_when(stream.id, SETTLE_TIMEOUT, is_settled)
            .await;
        now.filter(|now| is_settled(now)).ok_or_else(|| {
            let name = &stream.spec.name;
            let message = format!("some shards of stream {name:?} have not applied its settings yet; try again");
            ServiceError::new(reason::NOT_SETTLED, message)
        })
    }

    #[boxed]
    pub async fn begin_restore(
        &self,
        context: &RequestContext,
        request: v1::BeginRestoreRequest,
    ) -> Result<v1::BeginRestoreResponse, ServiceError> {
        let mut wanted = request.spec.unwrap_or_default();
        self.admit_restore(context, &wanted.namespace, &wanted.name)?;
        if !(1..=RESTORE_KEY_BYTES_MAX).contains(&request.restore_key.len()) {
            return Err(bad_request(format!(
                "`restore_key` must have 1-{RESTORE_KEY_BYTES_MAX} bytes"
            )));
        }
        jetstream::adopt(&mut wanted).map_err(|e| ServiceError::new(reason::BAD_SPEC, e.to_string()))?;
        if wanted.limits.unwrap_or_default().discard() == v1::DiscardPolicy::Unspecified {
            wanted = spec::converted_queue(&wanted).unwrap_or(wanted);
        }
        // Clients receive the default limit as an explicit value, but a stored spec leaves it unset.
        let default_ids_max = spec::ids_max(&v1::StreamSpec::default());
        wanted.duplicate_ids_max.take_if(|max| *max == default_ids_max);
        let (mut disabled_settings, sources) = (disable_settings(&mut wanted.clone()), wanted.sources.clone());
        if !request.keep_settings {
            disable_settings(&mut wanted);
        }
        let mut wanted = spec::normalise(&wanted).map_err(|e| ServiceError::new(reason::BAD_SPEC, e.to_string()))?;
        self.streams.require_create(context, &wanted)?;
        self.control.catch_up().await?;
        let namespace = namespace_or_default(&wanted.namespace).to_owned();
        let existing = self.broker.view().stream(&namespace, &wanted.name);
        let stream = match &existing {
            Some(stream) if stream.id.get() as u64 == key_digest(&request.restore_key) => {
                self.resume(context, stream, &wanted, &disabled_settings).await?
            }
            Some(stream) => {
                let state = if stream.is_restoring() {
                    "is being restored from other data"
                } else {
                    "exists"
                };
                let message = format!("stream {:?} {state}; remove it, or use another name", wanted.name);
                return Err(ServiceError::new(reason::NAME_TAKEN, message));
            }
            None => {
                let (id, origin) = (new_stream_id(&request.restore_key), context.origin(String::new()));
                let id = crate::wire::fencing::mark(id);
                let _reservation = self.streams.reserve(context, &wanted).await?;
                self.control.streams().choose_restored_replicas(&mut wanted);
                let created = self.control.streams().create_restoring(wanted, id, origin).await;
                let stream = created.map_err(|error| redact(context, &namespace, error))?;
                self.streams.warn_if_duplicate(&stream);
                stream
            }
        };
        let stream = self.settled(&stream).await?;
        if let Some(original) = &request.original {
            self.streams
                .restore_state(context, &stream, (original, &sources))
                .await?;
        }
        let stream = self.settled(&stream).await?;
        let positions = self.positions(&stream).await?;
        let enabled = disable_settings(&mut stream.spec.clone());
        disabled_settings.retain(|path| !enabled.contains(path));
        let mut described = self.streams.describe_all(&[&stream]).await.pop();
        // The caller chooses the settings by the age of the messages, and the nodes' reports can be late.
        for (shard, at) in described
            .iter_mut()
            .flat_map(|stream| &mut stream.shards)
            .zip(&positions)
        {
            (shard.floor, shard.tail) = (at.floor.get(), at.tail.get());
            (shard.messages, shard.first_time_us) = (at.messages, at.first_time.map(|time| time.get()));
        }
        Ok(v1::BeginRestoreResponse {
            stream: described,
            tails: positions.iter().map(|at| at.tail.get()).collect(),
            disabled_settings,
            resumed: existing.is_some(),
            finished: !stream.is_restoring(),
        })
    }

    /// Enables or disables the settings of [`disable_settings`] as in `wanted`, unless the restore has finished.
    async fn resume(
        &self,
        context: &RequestContext,
        stream: &Arc<StreamView>,
        wanted: &v1::StreamSpec,
        paths: &[String],
    ) -> Result<Arc<StreamView>, ServiceError> {
        if !stream.is_restoring() {
            return Ok(stream.clone());
        }
        // A setting that an earlier run enabled may have been disabled at the source.
        let mut paths = [paths, &disable_settings(&mut stream.spec.clone())].concat();
        paths.sort_unstable();
        paths.dedup();
        let changed = match &paths[..] {
            [] => Ok(stream.spec.clone()),
            paths => spec::apply_mask(&stream.spec, wanted, paths),
        };
        let mut changed = changed.map_err(|e| ServiceError::new(reason::BAD_SPEC, e.to_string()))?;
        super::import::copy_final_positions(wanted, &mut changed);
        if changed == stream.spec {
            return Ok(stream.clone());
        }
        self.streams.require_create(context, &changed)?;
        let origin = context.origin(String::new());
        let updated = self.control.streams().update_restoring(stream, changed, origin).await;
        updated.map_err(|error| redact(context, &stream.spec.namespace, error))
    }

    #[boxed]
    pub async fn restore_shard(
        &self,
        context: &RequestContext,
        request: v1::RestoreShardRequest,
    ) -> Result<v1::RestoreShardResponse, ServiceError> {
        self.admit_restore(context, &request.namespace, &request.name)?;
        context.throttle(Rate::Publish).await;
        if request.stream_id == DRY_RUN {
            dry_run(context, request).await?;
            return Ok(v1::RestoreShardResponse::default());
        }
        let stream = self
            .stream_with_id(&request.namespace, &request.name, &request.stream_id)
            .await?;
        if !stream.is_restoring() {
            return Err(not_restoring(&stream));
        }
        self.namespace_quota.check(&stream, &Bytes::new())?;
        let access = self.broker.shard(&stream, request.shard)?;
        self.broker.publishes().admit(access.place.group)?;
        let bytes = request.pieces.iter().map(|piece| piece.data.len()).sum();
        let memory = self.broker.publish_memory().try_acquire(bytes);
        let _memory = memory.ok_or(PublishError::Overloaded {
            what: "memory for publishes",
        })?;
        context.charge(Rate::Publish, bytes as u64);
        let access = self.broker.replicas().ready(&access, Consistency::Linearizable).await?;
        let at = access.positions();
        let (floor, tail) = (at.floor.get(), at.tail.get());
        let (view, after) = (stream.clone(), request.after);
        let proposed = self.proposed_tails.of(access.place.shard);
        let cluster = self.broker.view().cluster().unwrap_or_default().cluster_name;
        let planned = run_blocking(move || {
            let mut planner = Planner::new(
                &view,
                request.shard,
                floor,
                tail.max(after.unwrap_or(0)),
                request.until_us,
            );
            planner.cluster = cluster;
            request.pieces.iter().try_for_each(|piece| planner.add(&piece.data))?;
            Ok::<_, PieceError>((planner.steps, planner.reached_until))
        });
        let (steps, reached_until) = planned.await.map_err(|_| ServiceError::stopping())??;
        for step in &steps {
            let Step::Consumers(changes) = step else { continue };
            check_level(changes, self.broker.view().feature_level())?;
            require_consumers(context, &stream.spec.namespace, changes)?;
        }
        if let Some(after) = after.filter(|after| *after > tail) {
            self.wait_for_predecessor(&access, &proposed, after).await;
        }
        let tail = self
            .run_steps(&stream, &access, &proposed, steps)
            .await?
            .unwrap_or(tail);
        Ok(v1::RestoreShardResponse {
            tail,
            reached_until,
            leader: self.topology.other_leader_of(&access.place),
        })
    }

    /// Waits until the messages below `after` have been proposed by this node, or stored through any node.
    async fn wait_for_predecessor(&self, access: &ShardAccess, proposed: &ProposedTail, after: u64) {
        let mut proposed = proposed.subscribe();
        let is_proposed = async { proposed.wait_for(|tail| *tail >= after).await.is_ok() };
        tokio::select! {
            _ = is_proposed => {}
            () = self.broker.mirroring().wait_for_tail(access, Sequence::new(after)) => {}
            () = tokio::time::sleep(PREDECESSOR_TIMEOUT) => {}
        }
    }

    /// Stores entries, and releases the next pipelined call as soon as they are proposed. Returns the shard's tail.
    async fn store_window(
        &self,
        access: &ShardAccess,
        proposed: &ProposedTail,
        entries: Vec<pb::Mirror>,
    ) -> Result<Sequence, RestoreError> {
        let last = entries.last().and_then(|entry| entry.batches.last());
        let end = last.map_or(0, |batch| batch.base + stored_count(batch));
        let on_proposed = || proposed.send_modify(|tail| *tail = end.max(*tail));
        self.broker.store_restored(access, entries, &on_proposed).await
    }

    /// Runs the steps in order. Returns the shard's tail, unless no step reports it.
    async fn run_steps(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        proposed: &ProposedTail,
        steps: Vec<Step>,
    ) -> Result<Option<u64>, ServiceError> {
        let (mut window, mut bytes, mut tail) = (Vec::new(), 0, None);
        for step in steps {
            let size = match &step {
                Step::Entry(entry) => entry.encoded_len(),
                Step::Consumers(_) => WINDOW_BYTES,
            };
            if !window.is_empty() && (bytes + size >= WINDOW_BYTES || window.len() == WINDOW_ENTRIES) {
                tail = Some(self.store_window(access, proposed, std::mem::take(&mut window)).await?);
                bytes = 0;
            }
            match step {
                Step::Entry(mut entry) => {
                    (entry.shard_id, entry.revision) = (access.place.shard.get(), stream.revision.get());
                    window.push(*entry);
                    bytes += size;
                }
                Step::Consumers(changes) => self.restore_consumers(stream, access, changes).await?,
            }
        }
        if !window.is_empty() {
            tail = Some(self.store_window(access, proposed, window).await?);
        }
        Ok(tail.map(|tail| tail.get()))
    }

    pub(super) async fn restore_consumers(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        changes: pb::ConsumerChanges,
    ) -> Result<(), ServiceError> {
        if changes.encoded_len() > WINDOW_BYTES {
            return Err(PieceError::Invalid("consumers that exceed the size of a log entry").into());
        }
        let import = pb::ImportConsumers {
            shard_id: access.place.shard.get(),
            revision: 0,
            changes: Some(changes),
        };
        let imported = self.broker.consumers().import_consumers(access, import).await?;
        let message = match imported.status() {
            pb::ImportStatus::Stored => return Ok(()),
            pb::ImportStatus::NotFollowing => return Err(not_restoring(stream)),
            pb::ImportStatus::OutOfOrder => "a piece with consumers is missing or out of order".to_owned(),
            pb::ImportStatus::Invalid | pb::ImportStatus::Unspecified => {
                format!("a consumer cannot be restored: {}", imported.reason)
            }
        };
        Err(ServiceError::new(reason::BAD_BACKUP, message))
    }

    #[boxed]
    pub async fn finish_restore(
        &self,
        context: &RequestContext,
        request: v1::FinishRestoreRequest,
    ) -> Result<v1::FinishRestoreResponse, ServiceError> {
        self.admit_restore(context, &request.namespace, &request.name)?;
        self.control.catch_up().await?;
        let stream = self
            .stream_with_id(&request.namespace, &request.name, &request.stream_id)
            .await?;
        if stream.is_restoring() {
            self.check_complete(&stream, &request.shards).await?;
            self.align_consumers(&stream).await?;
            let origin = context.origin(String::new());
            self.control.streams().end_restoring(&stream, origin).await?;
        }
        let stream = self.settled(&stream).await?;
        // A restore must succeed after the loss of a source's cluster. The health check reports an unconfirmed source.
        self.streams.operations.place_holds(&stream, false).await;
        let stream = self.streams.enforce_policy(stream, context).await?;
        Ok(v1::FinishRestoreResponse {
            stream: self.streams.describe_all(&[&stream]).await.pop(),
        })
    }

    async fn check_complete(&self, stream: &StreamView, expected: &[v1::RestoredShard]) -> Result<(), ServiceError> {
        let positions = self.positions(stream).await?;
        if expected.len() != positions.len() {
            let count = positions.len();
            return Err(bad_request(format!(
                "`shards` must have {count} entries, one for each shard"
            )));
        }
        for (index, (at, expected)) in positions.iter().zip(expected).enumerate() {
            let (tail, messages) = (at.tail.get(), at.messages);
            if tail != expected.tail {
                let why = format!("the next sequence of shard {index} is {tail}, not {}", expected.tail);
                return Err(incomplete(stream, &why));
            }
            if let Some(expected) = expected.messages.filter(|expected| *expected != messages) {
                let why = format!("shard {index} has {messages} messages, not {expected}");
                return Err(incomplete(stream, &why));
            }
        }
        if stream.spec.retention() == v1::RetentionPolicy::Interest
            && positions.iter().any(|at| at.messages > 0)
            && !self.directory.has_consumers(stream).await?
        {
            let why = "it has interest retention and no consumer was restored, so every message would be deleted; \
                restore a run that has its consumers";
            return Err(incomplete(stream, why));
        }
        Ok(())
    }
}
