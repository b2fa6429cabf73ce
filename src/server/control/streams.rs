//! Creates, updates, removes and restores streams, and waits for each change to take effect.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;

use super::catalog::Catalog;
use super::directory::DroppedClaims;
use super::local::LocalNode;
use super::view::StreamView;
use super::{AdminError, Origin, unexpected_response};
use crate::base::abbreviate_list;
use crate::base::boxed;
use crate::machine::{MetaOutcome, MetaRejection};
use crate::model::{Revision, Sequence, ShardId, StreamId};
use crate::wire::options;
use crate::wire::{internal as pb, jetstream, spec, v1};

/// Timeout for a committed change of a stream to appear in this node's copy of the catalog.
const TAKE_EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time an update waits for another stream to release subjects.
const SUBJECT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for shards to apply a stream's removal, or an update that removes subjects.
const SHARD_APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of shards listed in an error message.
const MAX_LISTED_SHARDS: usize = 5;
/// Delay between attempts of an update that is waiting for subjects to be released.
const SUBJECT_RELEASE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time for which an edit without an expected revision is repeated while other changes overtake it.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(2);
const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Default grace period, during which a removed stream can be restored.
pub const GRACE_DEFAULT_US: u64 = 3_600_000_000;

/// Selects the messages that a purge deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeUpto {
    Everything,
    Before(Sequence),
    Keep(u64),
    /// A single message.
    Only(Sequence),
}

impl PurgeUpto {
    /// Builds the first Raft command of a purge for one shard. `tail` is the shard's next sequence when the purge
    /// began, and messages from that sequence on are never deleted.
    pub fn for_shard(self, shard: ShardId, filter: &str, tail: Sequence) -> Result<pb::Purge, AdminError> {
        if !filter.is_empty() {
            crate::model::subject::Filter::parse(filter).map_err(|e| AdminError::Invalid(e.to_string()))?;
        }
        let (before, keep) = match self {
            PurgeUpto::Everything => (tail, None),
            PurgeUpto::Before(sequence) => (sequence.min(tail), None),
            PurgeUpto::Keep(n) => (tail, Some(n)),
            PurgeUpto::Only(sequence) => {
                return Ok(pb::Purge {
                    shard_id: shard.get(),
                    only_sequence: Some(sequence.get()),
                    // Feature level 1 ignores `only_sequence`. This bound makes the command delete nothing at that
                    // level.
                    before_sequence: Some(0),
                    ..pb::Purge::default()
                });
            }
        };
        Ok(pb::Purge {
            shard_id: shard.get(),
            before_sequence: Some(before.get()),
            keep,
            filter: filter.to_owned(),
            ..pb::Purge::default()
        })
    }
}

/// Builds the error for a committed change that some shards did not apply in time.
fn shard_apply_timeout(shards: &[u32], consequence: &str) -> AdminError {
    AdminError::Timeout(format!(
        "the change is committed, but shards {} have not applied it within {} s: {consequence}",
        abbreviate_list(shards.iter().map(u32::to_string), MAX_LISTED_SHARDS),
        SHARD_APPLY_TIMEOUT.as_secs()
    ))
}

/// Extracts the stream record from the outcome of a catalog command. Returns `Err(None)` if the outcome is not about a
/// stream.
pub(super) fn stream_of(outcome: MetaOutcome) -> Result<Arc<pb::StreamRecord>, Option<MetaRejection>> {
    match outcome {
        MetaOutcome::StreamCreated(stream)
        | MetaOutcome::StreamExisted(stream)
        | MetaOutcome::StreamActivated(stream)
        | MetaOutcome::StreamUpdated(stream)
        | MetaOutcome::StreamRemoved(stream)
        | MetaOutcome::StreamUndeleted(stream)
        | MetaOutcome::StreamDoomed(stream)
        | MetaOutcome::StreamForgotten(stream)
        | MetaOutcome::ShardMoving(stream)
        | MetaOutcome::ShardMoved { stream, .. } => Ok(stream),
        MetaOutcome::Rejected(refusal) => Err(Some(refusal)),
        MetaOutcome::ClusterInitialised { .. }
        | MetaOutcome::NodeRegistered { .. }
        | MetaOutcome::NodeChanged(_)
        | MetaOutcome::ClusterChanged(_)
        | MetaOutcome::AccessChanged(_)
        | MetaOutcome::GroupChanged(_) => Err(None),
    }
}

/// Administers streams through the catalog.
pub struct StreamAdmin {
    pub(super) local: Arc<LocalNode>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) dropped_claims: Arc<DroppedClaims>,
}

impl StreamAdmin {
    pub(super) fn new(local: Arc<LocalNode>, catalog: Arc<Catalog>) -> Self {
        Self {
            local,
            catalog,
            dropped_claims: Arc::default(),
        }
    }

    fn rejection_error(namespace: &str, name: &str, refusal: MetaRejection) -> AdminError {
        if matches!(refusal, MetaRejection::NotFound { .. }) {
            return AdminError::NotFound {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            };
        }
        AdminError::Refused(refusal)
    }

    /// Creates a stream and waits until its shards accept publishes. The returned `bool` is true if the stream already
    /// existed.
    #[boxed]
    pub async fn create_stream(
        &self,
        requested: v1::StreamSpec,
        origin: Origin,
    ) -> Result<(Arc<StreamView>, bool), AdminError> {
        let view = &self.local.view;
        let validate = |spec: &v1::StreamSpec| {
            let spec = spec::normalise(spec).and_then(|spec| spec::supported_at(spec, view.feature_level()));
            spec.map_err(|e| AdminError::Invalid(e.to_string()))
        };
        let namespace = spec::namespace(&requested.namespace).map_err(|e| AdminError::Invalid(e.to_string()))?;
        let name = requested.name.clone();
        if requested.replicas == 0 || requested.is_queue() {
            // The defaults depend on the cluster's settings, and on whether the stream exists.
            self.catalog.barrier().await?;
        }
        let existing = view.stream(&namespace, &name);
        let current = existing.as_ref().map(|stream| &stream.spec);
        let mut spec = spec::with_queue_default(&requested, current, view.feature_level());
        self.choose_replicas(&mut spec);
        let mut spec = validate(&spec)?;
        if spec.sealed {
            let why = "sealed: a stream cannot be created sealed; create it, publish its messages, then seal it with \
                an update";
            return Err(AdminError::Invalid(why.into()));
        }
        let is_remembered = Feature::Declarations.is_active(view.feature_level());
        let declaration = is_remembered.then(|| pb::Declaration::of_stream(&requested, &spec));
        if let Some(existing) = &existing
            && view.declares_sources_of(existing, &spec)
        {
            spec.sources.clone_from(&existing.spec.sources);
        }
        let owners = match current {
            // The request only confirms the existing stream, which keeps its owners.
            Some(_) => view.owners_after(None, &spec, origin.actor.as_ref()),
            None => view.assign_owners(None, &spec, origin.actor.as_ref())?,
        };
        let outcome = self
            .catalog
            .propose_as(
                origin,
                pb::meta_command::Op::CreateStream(pb::CreateStream {
                    stream_id: uuid::Uuid::now_v7().simple().to_string(),
                    spec: Some(spec.clone()),
                    declaration,
                    owners,
                    ..pb::CreateStream::default()
                }),
            )
            .await?;
        if matches!(outcome, MetaOutcome::Rejected(MetaRejection::NameTaken { .. }))
            && let Some(mirror) = self.existing_mirror(&spec)?
        {
            return Ok((mirror, true));
        }
        let existed = matches!(outcome, MetaOutcome::StreamExisted(_));
        let stream = self
            .wait_for_outcome(&namespace, &name, outcome, |s| s.state != v1::StreamState::Creating)
            .await?;
        Ok((stream, existed))
    }

    /// Waits until this node's copy of the catalog contains `record` and the stream satisfies `done`. Returns the
    /// stream as of `record`, even if later changes have been applied.
    async fn wait_for_change(
        &self,
        record: &pb::StreamRecord,
        done: impl Fn(&StreamView) -> bool,
    ) -> Result<Arc<StreamView>, AdminError> {
        let then = StreamView::compile(record)?;
        let id = then.id;
        if self.local.view.stream_by_id(id).is_none() {
            self.catalog.barrier().await.map_err(|error| {
                AdminError::Timeout(format!(
                    "the change is committed, but this node's copy of the catalog is behind: {error}"
                ))
            })?;
            if self.local.view.stream_by_id(id).is_none() {
                // The stream has been deleted since. A cached response can outlive its stream.
                return Ok(Arc::new(then));
            }
        }
        let mut changes = self.local.view.watch();
        let wait = async {
            loop {
                if let Some(stream) = self.local.view.stream_by_id(id)
                    && stream.revision >= Revision::new(record.revision)
                    && done(&stream)
                {
                    return stream;
                }
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let wait = tokio::time::timeout(TAKE_EFFECT_TIMEOUT, wait);
        let group = crate::model::GroupId::META;
        let waited = match self.local.groups.get(group) {
            Some(meta) => meta.unless_stalled(wait).await,
            None => Some(wait.await),
        };
        // If this node's disk is stalled, the client gets the result by retrying on another node.
        let waited = waited.ok_or(AdminError::Propose(crate::raft::ProposeError::Unknown { group }))?;
        let now = waited.map_err(|_| {
            let wait = self.local.view.activation_waits_for(id);
            AdminError::Timeout(format!(
                "the change is committed, but it did not take effect within {} s; `mainstem stream info` shows its state{}",
                TAKE_EFFECT_TIMEOUT.as_secs(),
                wait.map(|wait| format!(": {wait}")).unwrap_or_default()
            ))
        })?;
        if now.revision == then.revision {
            return Ok(now);
        }
        Ok(Arc::new(StreamView {
            state: now.state,
            removed_until: now.removed_until,
            grace_us: now.grace_us,
            ..then
        }))
    }

    /// Looks up a stream by name. If the stream is not found, the lookup is repeated after a read barrier, so
    /// `NotFound` is never caused by a stale catalog.
    pub async fn find(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, AdminError> {
        if let Some(stream) = self.local.view.stream(namespace, name) {
            return Ok(stream);
        }
        self.catalog.barrier().await?;
        self.local
            .view
            .stream(namespace, name)
            .ok_or_else(|| AdminError::NotFound {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            })
    }

    /// Updates the fields listed in `paths`.
    #[boxed]
    pub async fn update_stream(
        &self,
        requested: v1::StreamSpec,
        paths: &[String],
        (stream_id, expected_revision): (&str, Option<u64>),
        origin: Origin,
    ) -> Result<Arc<StreamView>, AdminError> {
        let namespace = if requested.namespace.is_empty() {
            "default".to_owned()
        } else {
            requested.namespace.clone()
        };
        let name = requested.name.clone();
        let deadline = tokio::time::Instant::now() + CONFLICT_TIMEOUT;
        let outcome = loop {
            let planned = self
                .plan_update(&namespace, &requested, paths, (stream_id, expected_revision), &origin)
                .await;
            let outcome = match planned {
                Ok(update) => self.propose_update(&origin, update).await?,
                // Validation may have failed because an earlier attempt of this request already took effect. The catalog
                // stores a change and its response atomically, so in that case the response is available.
                Err(refused) => self
                    .catalog
                    .cached_update_outcome(&origin.request_id, &namespace, &name)?
                    .ok_or(refused)?,
            };
            let is_overtaken = matches!(outcome, MetaOutcome::Rejected(MetaRejection::RevisionMismatch { .. }));
            if !is_overtaken || expected_revision.is_some() || tokio::time::Instant::now() >= deadline {
                break outcome;
            }
            tokio::time::sleep(CONFLICT_RETRY_DELAY).await;
        };
        self.finish_update(&namespace, &name, outcome).await
    }

    /// Commits an update that was derived from `stream`, whose spec is the default. Fails if `stream` is not the latest
    /// revision.
    #[boxed]
    pub async fn amend(
        &self,
        stream: &StreamView,
        mut update: pb::UpdateStream,
        origin: Origin,
    ) -> Result<(), AdminError> {
        if stream.rescued_revision != 0 {
            let why = "a rescue may have rolled back its settings: first confirm them with `mainstem stream edit`";
            return Err(AdminError::Invalid(why.into()));
        }
        (update.namespace, update.name) = stream.key();
        update.spec.get_or_insert_with(|| stream.spec.clone());
        update.base_revision = stream.revision.get();
        update.stream_id = stream.id.to_string();
        let outcome = self.propose_update(&origin, update).await?;
        self.finish_update(&stream.spec.namespace, &stream.spec.name, outcome)
            .await
            .map(drop)
    }

    /// Replaces the holds of a removed queue. Fails if `stream` is not the latest revision.
    #[boxed]
    pub async fn set_removed_holds(&self, stream: &StreamView, holds: pb::SourceHolds) -> Result<(), AdminError> {
        let (namespace, name) = stream.key();
        let update = pb::UpdateStream {
            namespace,
            name,
            base_revision: stream.revision.get(),
            stream_id: stream.id.to_string(),
            holds: Some(holds),
            ..pb::UpdateStream::default()
        };
        if let MetaOutcome::Rejected(rejection) = self.propose_update(&Origin::default(), update).await? {
            return Err(AdminError::Refused(rejection));
        }
        Ok(())
    }

    /// Replaces the state of a pending change of the standby.
    pub async fn set_standby_change(&self, stream: &StreamView, change: pb::StandbyChange) -> Result<(), AdminError> {
        let update = pb::UpdateStream {
            standby_change: Some(change),
            ..Default::default()
        };
        self.amend(stream, update, Origin::default()).await
    }

    /// Lowers a stream's mirrored durability until at least the given time.
    pub async fn lower(&self, stream: &StreamView, until_us: u64, origin: Origin) -> Result<(), AdminError> {
        let update = pb::UpdateStream {
            lower_until_us: Some(until_us),
            standby_change: stream.standby_change.is_unverified.then(|| pb::StandbyChange {
                is_unverified: false,
                ..stream.standby_change.clone()
            }),
            ..pb::UpdateStream::default()
        };
        self.amend(stream, update, origin).await
    }

    /// Waits until this node and the stream's shards have applied an update.
    async fn finish_update(
        &self,
        namespace: &str,
        name: &str,
        outcome: MetaOutcome,
    ) -> Result<Arc<StreamView>, AdminError> {
        let has_all_shards = |stream: &StreamView| stream.pending_shards.is_empty();
        let stream = self.wait_for_outcome(namespace, name, outcome, has_all_shards).await?;
        self.require_applied(stream.id).await.map(|()| stream)
    }

    /// Fails unless the stream's shards apply its latest settings in time.
    pub(super) async fn require_applied(&self, stream: StreamId) -> Result<(), AdminError> {
        self.wait_for_shards(stream).await;
        let mut behind = self.local.view.shards_behind(stream);
        behind.extend(self.local.view.shards_still_open(stream));
        behind.sort_unstable();
        behind.dedup();
        if behind.is_empty() {
            Ok(())
        } else {
            Err(shard_apply_timeout(
                &behind,
                "until they do, they use the previous settings",
            ))
        }
    }

    /// Waits until every shard of the stream rejects the subjects that the stream no longer owns. After that, no node
    /// stores or serves those subjects under this stream, however stale its copy of the catalog is.
    ///
    /// The timeout is short because a shard without a quorum cannot apply anything. Timing out is safe, because the
    /// catalog does not reassign the name or the subjects until the shards have applied the change.
    async fn wait_for_shards(&self, stream: StreamId) {
        let mut changes = self.local.view.watch();
        let wait = async {
            let is_behind = || self.local.view.is_updating(stream) || !self.local.view.shards_behind(stream).is_empty();
            while is_behind() && changes.changed().await.is_ok() {}
        };
        if tokio::time::timeout(SHARD_APPLY_TIMEOUT, wait).await.is_err() {
            tracing::warn!(%stream, "some shards have not yet applied the removal of the stream or of its subjects");
        }
    }

    /// Proposes a stream update. If the update needs subjects that another stream has just released, retries until that
    /// stream's shards have stopped accepting them.
    async fn propose_update(&self, origin: &Origin, update: pb::UpdateStream) -> Result<MetaOutcome, AdminError> {
        let begun = tokio::time::Instant::now();
        loop {
            let op = pb::meta_command::Op::UpdateStream(update.clone());
            let outcome = self.catalog.propose_as(origin.clone(), op).await?;
            let must_wait = matches!(outcome, MetaOutcome::Rejected(MetaRejection::InFlight { .. }));
            if !must_wait || begun.elapsed() >= SUBJECT_RELEASE_TIMEOUT {
                return Ok(outcome);
            }
            tokio::time::sleep(SUBJECT_RELEASE_RETRY_DELAY).await;
        }
    }

    /// Validates an update request against the current stream and builds the command.
    async fn plan_update(
        &self,
        namespace: &str,
        requested: &v1::StreamSpec,
        paths: &[String],
        (stream_id, expected_revision): (&str, Option<u64>),
        origin: &Origin,
    ) -> Result<pb::UpdateStream, AdminError> {
        // Run a read barrier, because a stale copy of the catalog could map the name to a stream that has since been
        // replaced.
        self.catalog.barrier().await?;
        let current = self.find(namespace, &requested.name).await?;
        if !stream_id.is_empty() && stream_id != current.id.to_string() {
            let name = requested.name.clone();
            return Err(AdminError::Refused(MetaRejection::NotFound { name }));
        }
        if expected_revision.is_some_and(|expected| expected != current.revision.get()) {
            return Err(AdminError::Refused(MetaRejection::RevisionMismatch {
                name: requested.name.clone(),
                actual: current.revision,
            }));
        }
        // `base_revision` ensures that no region failover starts between this check and the commit.
        if let Some(copy) = current.written_elsewhere()
            && !paths
                .iter()
                .all(|path| options::find(options::STREAM, path).is_some_and(|option| option.is_local()))
        {
            let (name, cluster) = (requested.name.clone(), copy.cluster.clone());
            return Err(AdminError::IsMirror { name, cluster });
        }
        let spec = spec::apply_mask(&current.spec, requested, paths).map(|mut spec| {
            if requested.replicas == 0 {
                spec.replicas = current.spec.replicas;
            }
            self.set_replica_target(&mut spec, spec::target_of_edit(&current.spec, requested, paths));
            spec
        });
        let spec = spec.and_then(|spec| spec::supported_at(spec, self.local.view.feature_level()));
        let mut spec = spec.map_err(|e| AdminError::Invalid(e.to_string()))?;
        if spec.subjects != current.spec.subjects {
            spec.key_prefix = mainstem_protocol::wire::topics::key_prefix_after(&current.spec, &spec);
        }
        // JetStream's settings refer to each source by its requested name.
        if !jetstream::has_rules(&spec) {
            self.local.view.keep_source_names(&current, &mut spec);
        }
        self.check_added_subjects(&current.spec, &spec)?;
        self.check_dedicated(&current, &spec)?;
        Ok(pb::UpdateStream {
            owners: self
                .local
                .view
                .assign_owners(Some(&current), &spec, origin.actor.as_ref())?,
            inherited: self.override_options(&current, paths),
            standby_change: self.defer_standby(&current, &mut spec, paths),
            namespace: namespace.to_owned(),
            name: requested.name.clone(),
            spec: Some(spec),
            base_revision: current.revision.get(),
            stream_id: current.id.to_string(),
            ..pb::UpdateStream::default()
        })
    }

    /// Keeps the current standby in `new`, and returns the change that leads to the requested one. A request for the
    /// current standby cancels a pending change. A raise of the level has no standby to keep.
    fn defer_standby(
        &self,
        current: &StreamView,
        new: &mut v1::StreamSpec,
        paths: &[String],
    ) -> Option<pb::StandbyChange> {
        if !new.is_mirrored() {
            return None;
        }
        if !current.spec.is_mirrored() {
            return Some(pb::StandbyChange {
                is_unverified: true,
                ..Default::default()
            });
        }
        if !paths.iter().any(|path| path == "standby") {
            return None;
        }
        let requested = std::mem::replace(&mut new.standby, current.spec.standby.clone());
        Some(pb::StandbyChange {
            next: if requested == new.standby {
                String::new()
            } else {
                requested
            },
            replaces_lost: false,
            ..current.standby_change.clone()
        })
    }

    /// Rejects a change of `dedicated` that this cluster cannot carry out.
    fn check_dedicated(&self, current: &StreamView, new: &v1::StreamSpec) -> Result<(), AdminError> {
        if current.spec.dedicated == new.dedicated {
            return Ok(());
        }
        let view = &self.local.view;
        let mut groups = current.shards.iter().filter_map(|place| view.group_record(place.group));
        if new.dedicated && self.local.peers.is_none() && groups.any(|group| group.pooled) {
            let why = "dedicated: a node without a peer listener cannot move shards between Raft groups";
            return Err(AdminError::Invalid(why.to_owned()));
        }
        Ok(())
    }

    pub(super) async fn wait_for_outcome(
        &self,
        namespace: &str,
        name: &str,
        outcome: MetaOutcome,
        done: impl Fn(&StreamView) -> bool,
    ) -> Result<Arc<StreamView>, AdminError> {
        let record = stream_of(outcome).map_err(|refusal| match refusal {
            Some(refusal) => Self::rejection_error(namespace, name, refusal),
            None => unexpected_response(),
        })?;
        self.wait_for_change(&record, done).await
    }

    /// Removes a stream. Its data is kept for the grace period.
    pub async fn remove_stream(
        &self,
        namespace: &str,
        name: &str,
        grace_us: Option<u64>,
        (stream_id, expected_revision): (String, Option<u64>),
        origin: Origin,
    ) -> Result<Arc<StreamView>, AdminError> {
        let outcome = self
            .catalog
            .propose_as(
                origin,
                pb::meta_command::Op::RemoveStream(pb::RemoveStream {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    grace_us: grace_us.unwrap_or(GRACE_DEFAULT_US),
                    expected_revision,
                    stream_id,
                }),
            )
            .await?;
        let record = stream_of(outcome).map_err(|refusal| match refusal {
            Some(refusal) => Self::rejection_error(namespace, name, refusal),
            None => unexpected_response(),
        })?;
        // Build the result from the command's outcome, because the reconciler may delete the stream before this node
        // reads it from the catalog.
        let stream = StreamView::compile(&record)?;
        // This node's copy of the catalog must show the removal before it can tell which shards have not applied it. If
        // the stream is absent, a read barrier distinguishes a deleted stream from a stale copy.
        let is_known = self.local.view.stream_by_id(stream.id).is_some() || self.catalog.barrier().await.is_ok();
        let is_shown = || {
            let now = self.local.view.stream_by_id(stream.id);
            now.map_or(is_known, |now| now.revision >= stream.revision)
        };
        let mut changes = self.local.view.watch();
        let shown = async { while !is_shown() && changes.changed().await.is_ok() {} };
        if tokio::time::timeout(SHARD_APPLY_TIMEOUT, shown).await.is_err() {
            let all: Vec<u32> = stream.shards.iter().map(|place| place.index).collect();
            return Err(shard_apply_timeout(
                &all,
                "this node's copy of the catalog is behind; check the stream again",
            ));
        }
        self.wait_for_shards(stream.id).await;
        let open = self.local.view.shards_still_open(stream.id);
        if open.is_empty() {
            Ok(Arc::new(stream))
        } else {
            Err(shard_apply_timeout(
                &open,
                "if their nodes are only partitioned, they may still accept messages, which will be deleted with the \
                 stream; if the nodes are down, no action is needed",
            ))
        }
    }

    /// Restores a removed stream during its grace period.
    #[boxed]
    pub async fn undelete_stream(
        &self,
        namespace: &str,
        name: &str,
        stream_id: Option<String>,
        origin: Origin,
    ) -> Result<Arc<StreamView>, AdminError> {
        self.check_not_quarantined(namespace, name, stream_id.as_deref())
            .await?;
        let outcome = self
            .catalog
            .propose_as(
                origin,
                pb::meta_command::Op::UndeleteStream(pb::UndeleteStream {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    stream_id,
                }),
            )
            .await?;
        self.wait_for_outcome(namespace, name, outcome, |s| s.state != v1::StreamState::Creating)
            .await
    }
}
