//! The control plane: the meta group (the replicated catalog), this node's view of it, and the reconciler that brings
//! this node in line with the catalog.

mod answers;
mod clocks;
pub mod copies;
mod encode;
mod error;
mod executor;
pub mod membership;
mod meta;
mod news;
pub mod operations;
mod peers;
pub mod placement;
mod reconcile;
mod removal;
mod removed;
pub mod reports;
mod rescued;
mod start;
pub mod takeover;
mod version;
pub mod view;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::base::alarms::Alarms;
use crate::base::clock::Clock;
use crate::base::some_of;
use crate::machine::{MetaOutcome, MetaRefusal};
use crate::model::{GroupId, Revision, Sequence, ShardId, StreamId};
use crate::raft::transport::Peers;
use crate::raft::{Applied, Group, Groups, ProposeError};
use crate::wire::{internal as pb, spec, v1};

pub use error::AdminError;
use executor::{Comparisons, Gone, Liveness, Orders};
pub use peers::HintsKeeper;
pub use start::{MetaStart, NodeFacts};
use view::{StreamView, View};

/// Timeout for proposing a shard's settings.
const PROPOSE_MAX: Duration = Duration::from_secs(2);
/// How long an admin call waits for its effect to reach every place that must have it.
const SETTLE: Duration = Duration::from_secs(10);
/// How long an update waits for subjects that another stream has just given up.
const FREED: Duration = Duration::from_secs(5);
/// How long a removal, or an edit that takes subjects away, waits for the shards to apply it.
const SHARDS_APPLY: Duration = Duration::from_secs(2);
/// How many shards an error names.
const SHARDS_NAMED: usize = 5;
/// Pause between two attempts.
const FREED_AGAIN: Duration = Duration::from_millis(50);
/// Number of leaderships handed over in parallel when a node stops.
const HAND_OVERS: usize = 32;
/// How long a removed stream is kept unless the call says otherwise.
pub const GRACE_DEFAULT_US: u64 = 3_600_000_000;

/// What a purge removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeUpto {
    Everything,
    Before(Sequence),
    Keep(u64),
    /// Only this message.
    Only(Sequence),
}

impl PurgeUpto {
    /// The first purge to be proposed for a shard. It removes nothing from this tail on.
    pub fn of_shard(self, shard: ShardId, filter: &str, tail: Sequence) -> Result<pb::Purge, AdminError> {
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
                    // By the rules of feature level 1, which has no single messages, this removes nothing.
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

/// A committed change that some shards have not applied in time.
fn not_settled(shards: &[u32], consequence: &str) -> AdminError {
    AdminError::Timeout(format!(
        "the change is committed, but shards {} have not applied it within {} s: {consequence}",
        some_of(shards.iter().map(u32::to_string), SHARDS_NAMED),
        SHARDS_APPLY.as_secs()
    ))
}

fn odd_answer() -> AdminError {
    AdminError::NotReady("the meta group answered a command with something else".into())
}

/// The stream record in an outcome.
fn stream_of(outcome: MetaOutcome) -> Result<Arc<pb::StreamRecord>, Option<MetaRefusal>> {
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
        MetaOutcome::Refused(refusal) => Err(Some(refusal)),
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
    facts: NodeFacts,
    /// `None`: this node is the whole cluster.
    peers: Option<Peers>,
    liveness: Liveness,
    orders: Orders,
    comparisons: Comparisons,
    gone: Gone,
    stopping: AtomicBool,
}

impl Control {
    /// The cluster's streams.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Whether this node is being stopped.
    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Hands over every group that this node leads, and accepts no new leadership, because the node is being stopped.
    /// Returns when others lead all of them, or at the timeout: the number of groups it still leads. Groups whose only
    /// replica is here do not count.
    pub async fn hand_over(&self, timeout: Duration) -> usize {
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
            // The meta group goes last: the new leaders may have to propose to it.
            let (meta, data): (Vec<_>, Vec<_>) = groups.into_iter().partition(|group| group.id == GroupId::META);
            for part in [data, meta] {
                let steps = part.into_iter().map(|group| async move {
                    if let Err(error) = group.step_down(left).await {
                        tracing::debug!(group = %group.id, %error, "not handed over");
                    }
                });
                let all = futures_util::StreamExt::buffer_unordered(futures_util::stream::iter(steps), HAND_OVERS);
                futures_util::StreamExt::for_each(all, |()| std::future::ready(())).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn meta(&self) -> Result<Group, AdminError> {
        self.groups
            .get(GroupId::META)
            .ok_or_else(|| AdminError::NotReady("the meta group does not run here".into()))
    }

    async fn propose_shard(&self, group: &Group, op: pb::group_command::Op) -> Result<Applied, ProposeError> {
        let proposed = group.execute(self.view.feature_level(), op);
        if self.peers.is_none() {
            return Ok(proposed.await?.1);
        }
        match tokio::time::timeout(PROPOSE_MAX, proposed).await {
            Ok(done) => Ok(done?.1),
            // Without a quorum the proposal would block until there is one again, and hold up the reconciler's other
            // work.
            Err(_) => Err(ProposeError::Unknown { group: group.id }),
        }
    }

    fn refused(namespace: &str, name: &str, refusal: MetaRefusal) -> AdminError {
        if matches!(refusal, MetaRefusal::NotFound { .. }) {
            return AdminError::NotFound {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            };
        }
        AdminError::Refused(refusal)
    }

    /// Creates a stream and waits until its shards take publishes. Returns true if the stream existed already.
    pub async fn create_stream(
        &self,
        requested: v1::StreamSpec,
        request_id: String,
    ) -> Result<(Arc<StreamView>, bool), AdminError> {
        let spec = spec::normalise(&requested).and_then(|spec| spec::for_level(spec, self.view.feature_level()));
        let spec = spec.map_err(|e| AdminError::Invalid(e.to_string()))?;
        self.supports(&spec)?;
        if spec.sealed {
            let why = "sealed: a stream is created open, and sealed by an update when it has its messages";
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
            .changed(&namespace, &name, outcome, |s| s.state != v1::StreamState::Creating)
            .await?;
        Ok((stream, existed))
    }

    /// Refuses what some node does not know yet.
    fn supports(&self, spec: &v1::StreamSpec) -> Result<(), AdminError> {
        let newer = spec::newer_settings(spec);
        if newer.is_empty() || self.view.feature_level() >= 2 {
            return Ok(());
        }
        Err(AdminError::NotReady(format!(
            "{}: every node has to run this version first; `mainstem cluster info` names those that do not",
            newer.join(", ")
        )))
    }

    /// Waits until this node's view and shards have applied a change. If later changes followed, the stream is returned
    /// as this change left it.
    async fn settled(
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
                // The stream was forgotten since: a remembered answer can outlive its stream.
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
        let now = tokio::time::timeout(SETTLE, wait).await.map_err(|_| {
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

    /// When this returns, the view has everything that was committed before the call.
    pub async fn catch_up(&self) -> Result<(), AdminError> {
        self.barrier().await
    }

    /// Finds a stream by name, after a barrier: if it is not found, it does not exist.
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

    /// Changes the fields that `paths` name.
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
            // The current state may already include this very request, sent earlier. The state holds an effect together
            // with its answer, so if the view shows the effect, the answer is there too.
            Err(refused) => self.answered(&request_id, &namespace, &name)?.ok_or(refused)?,
        };
        let stream = self.changed(&namespace, &name, outcome, |_| true).await?;
        self.wait_for_shards(stream.id).await;
        let mut behind = self.view.shards_behind(stream.id);
        behind.extend(self.view.shards_still_open(stream.id));
        behind.sort_unstable();
        behind.dedup();
        match behind.is_empty() {
            true => Ok(stream),
            false => Err(not_settled(
                &behind,
                "until they do, messages go by the former settings",
            )),
        }
    }

    /// Waits until every shard rejects messages that belong to another stream now, or to none: then no node stores or
    /// shows them under this stream any more, however old its view is. The wait is short, because a shard without a quorum
    /// cannot apply anything; nobody gets the name or the subjects before it has.
    async fn wait_for_shards(&self, stream: StreamId) {
        let mut changes = self.view.watch();
        let wait = async {
            let is_behind = || self.view.is_updating(stream) || !self.view.shards_behind(stream).is_empty();
            while is_behind() && changes.changed().await.is_ok() {}
        };
        if tokio::time::timeout(SHARDS_APPLY, wait).await.is_err() {
            tracing::warn!(%stream, "some shards have not applied yet that the stream was removed or lost subjects");
        }
    }

    /// Subjects that another stream has just given up become free once that stream's shards have applied it: this waits
    /// for that.
    async fn propose_update(&self, request_id: &str, update: pb::UpdateStream) -> Result<MetaOutcome, AdminError> {
        let begun = tokio::time::Instant::now();
        loop {
            let op = pb::meta_command::Op::UpdateStream(update.clone());
            let outcome = self.propose_meta(request_id.to_owned(), op).await?;
            let must_wait = matches!(outcome, MetaOutcome::Refused(MetaRefusal::InFlight { .. }));
            if !must_wait || begun.elapsed() >= FREED {
                return Ok(outcome);
            }
            tokio::time::sleep(FREED_AGAIN).await;
        }
    }

    /// The update that a request asks for, checked against the stream as it is.
    async fn plan_update(
        &self,
        namespace: &str,
        requested: &v1::StreamSpec,
        paths: &[String],
        (stream_id, expected_revision): (&str, Option<u64>),
    ) -> Result<pb::UpdateStream, AdminError> {
        // The name may belong to another stream by now.
        self.barrier().await?;
        let current = self.find(namespace, &requested.name).await?;
        if !stream_id.is_empty() && stream_id != current.id.to_string() {
            let name = requested.name.clone();
            return Err(AdminError::Refused(MetaRefusal::NotFound { name }));
        }
        if expected_revision.is_some_and(|expected| expected != current.revision.get()) {
            return Err(AdminError::Refused(MetaRefusal::RevisionMismatch {
                name: requested.name.clone(),
                actual: current.revision,
            }));
        }
        // The revision makes sure that no hand-over begins in between.
        if let Some(copy) = current.written_elsewhere()
            && !paths.iter().all(|path| path == "replicas" || path == "placement")
        {
            let (name, cluster) = (requested.name.clone(), copy.cluster.clone());
            return Err(AdminError::IsMirror { name, cluster });
        }
        let spec = spec::apply_mask(&current.spec, requested, paths);
        let spec = spec.and_then(|spec| spec::for_level(spec, self.view.feature_level()));
        let spec = spec.map_err(|e| AdminError::Invalid(e.to_string()))?;
        self.supports(&spec)?;
        Ok(pb::UpdateStream {
            namespace: namespace.to_owned(),
            name: requested.name.clone(),
            spec: Some(spec),
            base_revision: current.revision.get(),
            stream_id: current.id.to_string(),
            ..pb::UpdateStream::default()
        })
    }

    async fn changed(
        &self,
        namespace: &str,
        name: &str,
        outcome: MetaOutcome,
        done: impl Fn(&StreamView) -> bool,
    ) -> Result<Arc<StreamView>, AdminError> {
        let record = stream_of(outcome).map_err(|refusal| match refusal {
            Some(refusal) => Self::refused(namespace, name, refusal),
            None => odd_answer(),
        })?;
        self.settled(&record, done).await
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
            Some(refusal) => Self::refused(namespace, name, refusal),
            None => odd_answer(),
        })?;
        // The reconciler may have forgotten the stream before the view is read here: return it as it was when removed.
        let stream = StreamView::compile(&record).map_err(AdminError::NotReady)?;
        // Only a view that shows the removal tells which shards have not applied it. One without the stream may be too old to know it.
        let is_known = self.view.stream_by_id(stream.id).is_some() || self.barrier().await.is_ok();
        let is_shown = || {
            let now = self.view.stream_by_id(stream.id);
            now.map_or(is_known, |now| now.revision >= stream.revision)
        };
        let mut changes = self.view.watch();
        let shown = async { while !is_shown() && changes.changed().await.is_ok() {} };
        if tokio::time::timeout(SHARDS_APPLY, shown).await.is_err() {
            let all: Vec<u32> = stream.shards.iter().map(|place| place.index).collect();
            return Err(not_settled(
                &all,
                "this node's copy of the catalog is behind: look again",
            ));
        }
        self.wait_for_shards(stream.id).await;
        let open = self.view.shards_still_open(stream.id);
        match open.is_empty() {
            true => Ok(Arc::new(stream)),
            false => Err(not_settled(
                &open,
                "if their nodes are only cut off, they may still take messages, which go with the stream; if the nodes are down, \
                 there is nothing left to do",
            )),
        }
    }

    /// Brings a removed stream back.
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
        self.changed(namespace, name, outcome, |s| s.state != v1::StreamState::Creating)
            .await
    }
}
