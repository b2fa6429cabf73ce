//! The control plane: access to the catalog (the metadata Raft group, `GroupId::META`), this node's view of the
//! catalog, and the background tasks that make the node and the cluster match it.

mod catalog;
mod clocks;
mod encode;
mod error;
mod eviction;
mod executor;
pub mod failover;
mod hints;
mod leader_log;
pub mod membership;
pub mod mirrors;
pub mod operations;
pub mod placement;
mod reconcile;
mod removal;
pub mod reports;
mod request_cache;
mod rescue;
mod start;
mod version;
pub mod view;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::base::abbreviate_list;
use crate::base::alarms::Alarms;
use crate::base::clock::Clock;
use crate::machine::{MetaOutcome, MetaRejection};
use crate::model::{GroupId, Revision, Sequence, ShardId, StreamId};
use crate::raft::transport::Peers;
use crate::raft::{Applied, Group, Groups, ProposeError};
use crate::wire::{internal as pb, spec, v1};

pub use error::AdminError;
use executor::{AbsentShards, Comparisons, GroupTaskState, Liveness};
pub use hints::HintsKeeper;
pub use start::{MetaStart, NodeIdentity};
use view::{StreamView, View};

/// Timeout for proposing a command to a shard's Raft group.
const SHARD_PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a committed admin change to take effect in this node's view.
const TAKE_EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time an update waits for another stream to release subjects.
const SUBJECT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for shards to apply a stream's removal, or an update that removes subjects.
const SHARD_APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of shards listed in an error message.
const MAX_LISTED_SHARDS: usize = 5;
/// Delay between attempts of an update that is waiting for subjects to be released.
const SUBJECT_RELEASE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of concurrent leadership transfers during shutdown.
const MAX_CONCURRENT_TRANSFERS: usize = 32;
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
    /// Builds the first purge command for a shard. Messages at or after `tail` are never deleted.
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
                    // Feature level 1 ignores `only_sequence`. This bound makes the command a no-op there.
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
        some_of(shards.iter().map(u32::to_string), SHARDS_NAMED),
        SHARDS_APPLY.as_secs()
    ))
}

fn unexpected_response() -> AdminError {
    AdminError::NotReady("the catalog returned an unexpected response to a command".into())
}

/// Extracts the stream record from an outcome. Fails with `None` if the outcome is not about a stream.
fn stream_of(outcome: MetaOutcome) -> Result<Arc<pb::StreamRecord>, Option<MetaRejection>> {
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
        | MetaOutcome::GroupChanged(_) => Err(None),
    }
}

/// The control plane of a node.
pub struct Control {
    view: Arc<View>,
    groups: Arc<Groups>,
    clock: Clock,
    alarms: Alarms,
    facts: NodeIdentity,
    /// `None` on a standalone node.
    peers: Option<Peers>,
    liveness: Liveness,
    orders: GroupTaskState,
    comparisons: Comparisons,
    gone: AbsentShards,
    stopping: AtomicBool,
}

impl Control {
    /// Returns this node's view of the catalog.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Prepares for shutdown: transfers leadership of every Raft group that this node leads, and stops accepting
    /// leadership.
    ///
    /// Returns the number of groups that this node still leads after `timeout`. Groups with a single voter are ignored.
    pub async fn transfer_all_leadership(&self, timeout: Duration) -> usize {
        self.stopping.store(true, Ordering::Release);
        let begun = tokio::time::Instant::now();
        let led = || -> Vec<Group> {
            let others = |group: &Group| group.members().voters.len() > 1;
            let all = self.groups.all().into_iter();
            all.filter(|group| group.status().is_leader && others(group)).collect()
        };
        loop {
            let (groups, left) = (led(), timeout.saturating_sub(begun.elapsed()));
            if groups.is_empty() || left.is_zero() {
                return groups.len();
            }
            // Transfer the catalog last, because the new leaders of data groups may need to propose to it.
            let (meta, data): (Vec<_>, Vec<_>) = groups.into_iter().partition(|group| group.id == GroupId::META);
            for part in [data, meta] {
                let steps = part.into_iter().map(|group| async move {
                    if let Err(error) = group.step_down(left).await {
                        tracing::debug!(group = %group.id, %error, "leadership transfer failed");
                    }
                });
                let all = futures_util::StreamExt::buffer_unordered(
                    futures_util::stream::iter(steps),
                    MAX_CONCURRENT_TRANSFERS,
                );
                futures_util::StreamExt::for_each(all, |()| std::future::ready(())).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn meta(&self) -> Result<Group, AdminError> {
        self.groups
            .get(GroupId::META)
            .ok_or_else(|| AdminError::NotReady("the catalog replica is not running on this node".into()))
    }

    async fn propose_shard(&self, group: &Group, op: pb::group_command::Op) -> Result<Applied, ProposeError> {
        let proposed = group.execute(self.view.feature_level(), op);
        if self.peers.is_none() {
            return Ok(proposed.await?.1);
        }
        match tokio::time::timeout(SHARD_PROPOSE_TIMEOUT, proposed).await {
            Ok(done) => Ok(done?.1),
            // Without a quorum the proposal would wait indefinitely and block the reconciler's other work.
            Err(_) => Err(ProposeError::Unknown { group: group.id }),
        }
    }

    fn rejection_error(namespace: &str, name: &str, refusal: MetaRejection) -> AdminError {
        if matches!(refusal, MetaRefusal::NotFound { .. }) {
            return AdminError::NotFound {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            };
        }
        AdminError::Refused(refusal)
    }

    /// Creates a stream and waits until its shards accept publishes. The flag is true if the stream already existed.
    pub async fn create_stream(
        &self,
        requested: v1::StreamSpec,
        request_id: String,
    ) -> Result<(Arc<StreamView>, bool), AdminError> {
        let spec = spec::normalise(&requested).and_then(|spec| spec::for_level(spec, self.view.feature_level()));
        let spec = spec.map_err(|e| AdminError::Invalid(e.to_string()))?;
        self.check_feature_level(&spec)?;
        if spec.sealed {
            let why = "sealed: a stream cannot be created sealed; create it, publish its messages, then seal it with \
                an update";
            return Err(AdminError::Invalid(why.into()));
        }
        let (namespace, name) = (spec.namespace.clone(), spec.name.clone());
        let outcome = self
            .propose_meta(
                request_id,
                pb::meta_command::Op::CreateStream(pb::CreateStream {
                    stream_id: uuid::Uuid::now_v7().simple().to_string(),
                    spec: Some(spec),
                    ..pb::CreateStream::default()
                }),
            )
            .await?;
        let existed = matches!(outcome, MetaOutcome::StreamExisted(_));
        let stream = self
            .wait_for_outcome(&namespace, &name, outcome, |s| s.state != v1::StreamState::Creating)
            .await?;
        Ok((stream, existed))
    }

    /// Rejects settings that require a higher feature level than the cluster's.
    fn check_feature_level(&self, spec: &v1::StreamSpec) -> Result<(), AdminError> {
        let newer = spec::newer_settings(spec);
        if newer.is_empty() || self.view.feature_level() >= 2 {
            return Ok(());
        }
        Err(AdminError::NotReady(format!(
            "{}: every node must be upgraded to this version first; `mainstem cluster info` lists the nodes that are \
             not",
            newer.join(", ")
        )))
    }

    /// Waits until the view contains `record` and the stream satisfies `done`. Returns the stream as of that change,
    /// even if later changes have been applied.
    async fn wait_for_change(
        &self,
        record: &pb::StreamRecord,
        done: impl Fn(&StreamView) -> bool,
    ) -> Result<Arc<StreamView>, AdminError> {
        let then = StreamView::compile(record).map_err(AdminError::NotReady)?;
        let id = then.id;
        if self.view.stream_by_id(id).is_none() {
            self.barrier().await.map_err(|error| {
                AdminError::Timeout(format!(
                    "the change is committed, but this node's copy of the catalog is behind: {error}"
                ))
            })?;
            if self.view.stream_by_id(id).is_none() {
                // The stream has been deleted since. A cached response can outlive its stream.
                return Ok(Arc::new(then));
            }
        }
        let mut changes = self.view.watch();
        let wait = async {
            loop {
                if let Some(stream) = self.view.stream_by_id(id)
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
        let now = tokio::time::timeout(TAKE_EFFECT_TIMEOUT, wait).await.map_err(|_| {
            let wait = self.view.activation_waits_for(id);
            AdminError::Timeout(format!(
                "the change is committed, but it did not take effect within {} s; `mainstem stream info` shows its state{}",
                SETTLE.as_secs(),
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

    /// Waits until the view includes everything that was committed before the call.
    pub async fn catch_up(&self) -> Result<(), AdminError> {
        self.barrier().await
    }

    /// Looks up a stream by name. A miss is confirmed with a read barrier, so `NotFound` is authoritative.
    pub async fn find(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, AdminError> {
        if let Some(stream) = self.view.stream(namespace, name) {
            return Ok(stream);
        }
        self.barrier().await?;
        self.view.stream(namespace, name).ok_or_else(|| AdminError::NotFound {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Updates the fields listed in `paths`.
    pub async fn update_stream(
        &self,
        requested: v1::StreamSpec,
        paths: &[String],
        (stream_id, expected_revision): (&str, Option<u64>),
        request_id: String,
    ) -> Result<Arc<StreamView>, AdminError> {
        let namespace = if requested.namespace.is_empty() {
            "default".to_owned()
        } else {
            requested.namespace.clone()
        };
        let name = requested.name.clone();
        let planned = self
            .plan_update(&namespace, &requested, paths, (stream_id, expected_revision))
            .await;
        let outcome = match planned {
            Ok(update) => self.propose_update(&request_id, update).await?,
            // Validation may have failed because an earlier attempt of this request already took effect. The catalog
            // stores a change and its response atomically, so in that case the response is available.
            Err(refused) => self
                .cached_update_outcome(&request_id, &namespace, &name)?
                .ok_or(refused)?,
        };
        let stream = self.wait_for_outcome(&namespace, &name, outcome, |_| true).await?;
        self.wait_for_shards(stream.id).await;
        let mut behind = self.view.shards_behind(stream.id);
        behind.extend(self.view.shards_still_open(stream.id));
        behind.sort_unstable();
        behind.dedup();
        match behind.is_empty() {
            true => Ok(stream),
            false => Err(shard_apply_timeout(
                &behind,
                "until they do, they use the previous settings",
            )),
        }
    }

    /// Waits until every shard rejects subjects that the stream no longer owns. After that, no node stores or serves
    /// those subjects under this stream, however stale its view is.
    ///
    /// The timeout is short because a shard without a quorum cannot apply anything. Timing out is safe: the catalog
    /// does not reassign the name or the subjects until the shards have applied the change.
    async fn wait_for_shards(&self, stream: StreamId) {
        let mut changes = self.view.watch();
        let wait = async {
            let is_behind = || self.view.is_updating(stream) || !self.view.shards_behind(stream).is_empty();
            while is_behind() && changes.changed().await.is_ok() {}
        };
        if tokio::time::timeout(SHARD_APPLY_TIMEOUT, wait).await.is_err() {
            tracing::warn!(%stream, "some shards have not yet applied the removal of the stream or of its subjects");
        }
    }

    /// Proposes an update. Retries while it needs subjects that another stream has dropped but whose shards have not
    /// yet applied that change.
    async fn propose_update(&self, request_id: &str, update: pb::UpdateStream) -> Result<MetaOutcome, AdminError> {
        let begun = tokio::time::Instant::now();
        loop {
            let op = pb::meta_command::Op::UpdateStream(update.clone());
            let outcome = self.propose_meta(request_id.to_owned(), op).await?;
            let must_wait = matches!(outcome, MetaOutcome::Refused(MetaRefusal::InFlight { .. }));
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
    ) -> Result<pb::UpdateStream, AdminError> {
        // A stale view could map the name to a stream that has since been replaced.
        self.barrier().await?;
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
            && !paths.iter().all(|path| path == "replicas" || path == "placement")
        {
            let (name, cluster) = (requested.name.clone(), copy.cluster.clone());
            return Err(AdminError::IsMirror { name, cluster });
        }
        let spec = spec::apply_mask(&current.spec, requested, paths);
        let spec = spec.and_then(|spec| spec::for_level(spec, self.view.feature_level()));
        let spec = spec.map_err(|e| AdminError::Invalid(e.to_string()))?;
        self.check_feature_level(&spec)?;
        Ok(pb::UpdateStream {
            namespace: namespace.to_owned(),
            name: requested.name.clone(),
            spec: Some(spec),
            base_revision: current.revision.get(),
            stream_id: current.id.to_string(),
            ..pb::UpdateStream::default()
        })
    }

    async fn wait_for_outcome(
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
        request_id: String,
    ) -> Result<Arc<StreamView>, AdminError> {
        let outcome = self
            .propose_meta(
                request_id,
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
        // Build the result from the outcome, because the reconciler may delete the stream before the view is read.
        let stream = StreamView::compile(&record).map_err(AdminError::NotReady)?;
        // The view must show the removal before it can tell which shards are lagging. If the stream is absent, a
        // barrier distinguishes a deleted stream from a stale view.
        let is_known = self.view.stream_by_id(stream.id).is_some() || self.barrier().await.is_ok();
        let is_shown = || {
            let now = self.view.stream_by_id(stream.id);
            now.map_or(is_known, |now| now.revision >= stream.revision)
        };
        let mut changes = self.view.watch();
        let shown = async { while !is_shown() && changes.changed().await.is_ok() {} };
        if tokio::time::timeout(SHARD_APPLY_TIMEOUT, shown).await.is_err() {
            let all: Vec<u32> = stream.shards.iter().map(|place| place.index).collect();
            return Err(shard_apply_timeout(
                &all,
                "this node's copy of the catalog is behind; check the stream again",
            ));
        }
        self.wait_for_shards(stream.id).await;
        let open = self.view.shards_still_open(stream.id);
        match open.is_empty() {
            true => Ok(Arc::new(stream)),
            false => Err(shard_apply_timeout(
                &open,
                "if their nodes are only partitioned, they may still accept messages, which will be deleted with the \
                 stream; if the nodes are down, no action is needed",
            )),
        }
    }

    /// Restores a removed stream during its grace period.
    pub async fn undelete_stream(
        &self,
        namespace: &str,
        name: &str,
        stream_id: Option<String>,
        request_id: String,
    ) -> Result<Arc<StreamView>, AdminError> {
        let outcome = self
            .propose_meta(
                request_id,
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
