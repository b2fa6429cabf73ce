//! Routes catalog proposals and read barriers to the catalog leader, and executes them on the leader.

mod encode;
mod liveness;
mod removal;
mod request_cache;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use encode::outcome_from_pb;
pub(super) use encode::outcome_to_pb;
use liveness::Liveness;
pub(super) use liveness::PING_TIMEOUT;
use removal::RemovalCheck;

use super::local::LocalNode;
use super::migration::not_migrated;
use super::view::StreamView;
use super::{AdminError, Origin, unexpected_response};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::error::{NO_QUORUM_PREFIX, NO_QUORUM_SUFFIX};
use crate::machine::meta::{access_features, bounded_event, check_access_command, protected_namespace};
use crate::machine::{GroupOutcome, MetaOutcome, MetaRejection};
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId};
use crate::raft::transport::{CallError, PeerMethod};
use crate::raft::{Applied, BarrierError, ProposeError};
use crate::wire::internal as pb;
use crate::wire::options::STREAM;
use crate::wire::spec::check_active;

/// Maximum time a catalog request waits for a catalog leader to be elected.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay between attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(30);
/// The catalog leader rejects proposals if a quorum has not acknowledged it within this time.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Timeout for a proposal sent to another node.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time spent retrying a proposal with an unknown outcome. Only proposals with a request id are retried,
/// because the catalog deduplicates them.
const IDEMPOTENT_RETRY_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum time to wait for the local catalog replica to apply its log up to the index that the leader returned.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of times a node removal is revalidated after a concurrent membership change.
const MAX_REMOVAL_RETRIES: u32 = 4;

/// The node that a catalog request is sent to.
enum Leader {
    Here,
    At(NodeId),
    Unknown,
}

/// This node's access to the catalog's Raft group.
pub(super) struct Catalog {
    local: Arc<LocalNode>,
    pub liveness: Liveness,
    /// Prevents a change of the catalog's voters from running concurrently with a node removal. Each is validated
    /// against state that the other modifies.
    pub membership_lock: tokio::sync::Mutex<()>,
}

impl Catalog {
    pub fn new(local: Arc<LocalNode>) -> Self {
        Self {
            liveness: Liveness::new(local.clone()),
            local,
            membership_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Proposes a catalog command through the catalog leader and returns its outcome. On return, this node's in-memory
    /// copy of the catalog reflects the command, unless the local replica is lagging badly. The leader adds the
    /// timestamp and the list of unreachable nodes to the command.
    ///
    /// The command is not audited. Use [`propose_as`](Self::propose_as) for a change that a client has requested.
    pub async fn propose_meta(&self, request_id: String, op: pb::meta_command::Op) -> Result<MetaOutcome, AdminError> {
        self.propose_as(Origin::system(request_id), op).await
    }

    /// Like [`propose_meta`](Self::propose_meta), and names the caller in the audit log.
    #[boxed]
    pub async fn propose_as(&self, origin: Origin, mut op: pb::meta_command::Op) -> Result<MetaOutcome, AdminError> {
        // The leader may be an older binary, which would accept the command. A registration is valid at every version.
        if self.local.view.awaits_migration() && !matches!(op, pb::meta_command::Op::JoinNode(_)) {
            return Err(not_migrated());
        }
        self.check_command(&op).map_err(AdminError::Refused)?;
        if let pb::meta_command::Op::RecordAudit(record) = &mut op {
            record.events = record.events.iter().map(bounded_event).collect();
        }
        let mut by = origin.actor;
        if let Some(actor) = by.as_mut().filter(|actor| actor.node.is_empty()) {
            actor.node.clone_from(&self.local.facts.name);
        }
        let mut command = pb::MetaCommand {
            window_us: 0,
            time_us: 0,
            request_id: origin.request_id,
            by,
            op: Some(op),
        };
        if self.local.peers.is_none() {
            return Ok(self.propose_as_leader(command).await?.1);
        }
        let repeats = ensure_request_id(&mut command);
        let (begun, mut may_have_happened) = (Instant::now(), false);
        loop {
            if self.local.clock.paused_since(begun) {
                // Do not propose after a process pause, because the client may have retried on another node long ago.
                return Err(AdminError::Propose(ProposeError::Unknown { group: GroupId::META }));
            }
            let error = match self.propose_once(&command).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            let timeout = match error.retry_class() {
                RetryClass::CannotWork => return Err(error),
                RetryClass::MayHaveHappened => {
                    may_have_happened = true;
                    if repeats {
                        IDEMPOTENT_RETRY_TIMEOUT
                    } else {
                        Duration::ZERO
                    }
                }
                RetryClass::DidNotHappen => LEADER_TIMEOUT,
            };
            if begun.elapsed() >= timeout {
                return Err(if may_have_happened {
                    AdminError::Propose(ProposeError::Unknown { group: GroupId::META })
                } else {
                    self.no_quorum_error(error)
                });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Rejects a command that must not enter the log, because it is invalid or because an older catalog replica would
    /// stop at it.
    fn check_command(&self, op: &pb::meta_command::Op) -> Result<(), MetaRejection> {
        let view = &self.local.view;
        check_access_command(op)?;
        if let Some(feature) = access_features(op).find(|feature| !feature.is_active(view.feature_level())) {
            return Err(MetaRejection::UpgradeNeeded {
                needed: feature.version(),
                active: view.feature_level(),
            });
        }
        // The settings of a mirror or of a restored stream may come from a newer cluster.
        if let pb::meta_command::Op::CreateStream(pb::CreateStream { spec: Some(spec), .. })
        | pb::meta_command::Op::UpdateStream(pb::UpdateStream { spec: Some(spec), .. }) = op
            && let Err(error) = check_active(STREAM, spec, view.feature_level())
        {
            return Err(MetaRejection::BadSpec { why: error.to_string() });
        }
        if let pb::meta_command::Op::CreateStream(pb::CreateStream { spec: Some(spec), .. }) = op
            && spec.namespace == SYSTEM_NAMESPACE
        {
            return Err(protected_namespace());
        }
        Ok(())
    }

    /// Proposes a catalog command once, for background tasks that retry on their next run. Returns true if the catalog
    /// accepted the command.
    pub async fn try_propose(&self, what: &'static str, op: pb::meta_command::Op) -> bool {
        match self.propose_meta(String::new(), op).await {
            Ok(MetaOutcome::Rejected(refusal)) => {
                tracing::debug!(what, %refusal, "the catalog rejected the proposal");
                false
            }
            Ok(_) => true,
            Err(error) => {
                tracing::info!(what, %error, "catalog proposal failed; retrying");
                false
            }
        }
    }

    /// Proposes that a stream whose shards have been created becomes active. Returns true if the catalog accepted the
    /// proposal.
    pub async fn activate(&self, seen: &StreamView) -> bool {
        let stream = seen.id;
        // Avoid proposing an activation that the catalog is certain to reject.
        if let Some(wait) = self.local.view.activation_waits_for(stream) {
            tracing::debug!(%stream, wait, "the stream cannot be activated yet");
            return false;
        }
        let op = pb::meta_command::Op::ActivateStream(pb::ActivateStream {
            stream_id: stream.to_string(),
            shard_id: seen.shards.first().map_or(0, |place| place.shard.get()),
        });
        self.try_propose("activating a stream", op).await
    }

    async fn propose_once(&self, command: &pb::MetaCommand) -> Result<MetaOutcome, AdminError> {
        match self.meta_leader()? {
            Leader::Here => Ok(self.propose_as_leader(command.clone()).await?.1),
            Leader::Unknown => Err(AdminError::NoQuorum("no leader is elected".into())),
            Leader::At(node) => {
                let proposal = pb::MetaProposal {
                    command: Some(command.clone()),
                };
                let answer = self
                    .call(node, PeerMethod::MetaPropose, proposal.encode_to_vec(), PROPOSE_TIMEOUT)
                    .await?;
                let unreadable = || AdminError::Peer {
                    message: format!(
                        "node {} returned a response to a proposal that this version cannot decode",
                        self.local.view.node_name(node)
                    ),
                    retry: RetryClass::MayHaveHappened,
                };
                let answer = pb::MetaAnswer::decode(answer).map_err(|_| unreadable())?;
                let outcome = answer.result.and_then(outcome_from_pb).ok_or_else(unreadable)?;
                let index = LogIndex::new(answer.index);
                // The command is committed, so succeed even if the local replica is stopped or lagging.
                if let Ok(meta) = self.local.meta()
                    && !meta.wait_applied(index, CATCH_UP_TIMEOUT).await
                {
                    tracing::warn!(%index, "this node's copy of the catalog is behind");
                }
                Ok(outcome)
            }
        }
    }

    async fn call(
        &self,
        node: NodeId,
        method: PeerMethod,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<Bytes, AdminError> {
        let Some(peers) = &self.local.peers else {
            return Err(AdminError::NotReady("this node has no peers".into()));
        };
        let called = peers.call(node, method, payload.into(), timeout).await;
        called.map_err(|CallError { message, retry, .. }| AdminError::Peer { message, retry })
    }

    fn meta_leader(&self) -> Result<Leader, AdminError> {
        let status = self.local.meta()?.status();
        if self.local.groups.serving(GroupId::META).is_none() {
            // The local catalog replica is not serving, so the leader that it last knew may be outdated. Try a random
            // node instead. If that node is not the leader, it rejects the request and the caller tries another.
            let mut others = self.local.view.nodes();
            others.retain(|node| node.node_id != self.local.facts.node.get() && node.state() != pb::NodeState::Removed);
            let other = others.get(rand::random_range(0..others.len().max(1)));
            return Ok(other.map_or(Leader::Unknown, |node| Leader::At(NodeId::new(node.node_id))));
        }
        if status.is_leader {
            return Ok(Leader::Here);
        }
        let known = status.leader.and_then(|leader| {
            let hinted = || self.local.peers.as_ref().and_then(|peers| peers.map().node_of(leader));
            self.local.view.meta_node(leader).or_else(hinted)
        });
        Ok(known
            .filter(|node| *node != self.local.facts.node)
            .map_or(Leader::Unknown, Leader::At))
    }

    /// Returns true if this node leads the catalog with a live quorum. Always true on a standalone node.
    pub fn leads_meta(&self) -> bool {
        let meta = self.local.groups.get(GroupId::META);
        self.local.peers.is_none() || meta.is_some_and(|meta| meta.has_quorum(QUORUM_TIMEOUT))
    }

    /// Returns true if the local catalog replica knows a leader and has applied its whole log.
    pub fn follows_meta(&self) -> bool {
        let status = self.local.groups.serving(GroupId::META).map(|meta| meta.status());
        status.is_some_and(|status| status.leader.is_some() && status.last_applied == status.last_log)
    }

    /// Returns how many voters the catalog has, and the names of those to which this node has no connection.
    fn unreachable_voters(&self) -> Option<(usize, Vec<String>)> {
        let links = self.local.peers.as_ref()?.links();
        let voters = self.local.groups.get(GroupId::META)?.members().voters;
        let is_down = |node: &pb::NodeRecord| links.iter().any(|link| link.node.get() == node.node_id && !link.up);
        let nodes = self.local.view.nodes().into_iter();
        let down = nodes.filter(|node| voters.contains(&ReplicaId::new(node.meta_replica_id)) && is_down(node));
        let mut names = Vec::from_iter(down.map(|node| node.name));
        names.sort_unstable();
        Some((voters.len(), names))
    }

    /// Returns an error if this node's connections do not reach a quorum of the catalog.
    pub fn lost_quorum(&self) -> Option<AdminError> {
        let (voters, unreachable) = self.unreachable_voters()?;
        let (reached, needed) = (voters - unreachable.len(), voters / 2 + 1);
        (reached < needed && voters > 0).then(|| {
            AdminError::NoQuorum(format!(
                "this node reaches {reached} of its {voters} voters, {needed} are needed (unreachable: {})",
                unreachable.join(", ")
            ))
        })
    }

    /// Builds the error for a request that found no leader in time.
    fn no_quorum_error(&self, error: AdminError) -> AdminError {
        self.lost_quorum().unwrap_or_else(|| {
            if matches!(error, AdminError::NoQuorum(_)) || self.local.peers.is_none() {
                return error;
            }
            // The text of another node's error can already have the same explanation.
            let text = error.to_string();
            let cause = text.strip_prefix(NO_QUORUM_PREFIX);
            let cause = cause.and_then(|cause| cause.strip_suffix(NO_QUORUM_SUFFIX));
            AdminError::NoQuorum(cause.unwrap_or(&text).to_owned())
        })
    }

    /// Proposes a command to the local catalog replica, which must be the leader.
    pub async fn propose_as_leader(&self, command: pb::MetaCommand) -> Result<(LogIndex, MetaOutcome), AdminError> {
        let removes = matches!(command.op, Some(pb::meta_command::Op::RemoveNode(_)));
        let mut again = 0;
        loop {
            let answer = match self.enrich_and_propose(command.clone()).await {
                // As an outcome, the rejection keeps its reason when another node has forwarded the command.
                Err(AdminError::Refused(refusal)) if removes => (LogIndex::new(0), MetaOutcome::Rejected(refusal)),
                answer => answer?,
            };
            // The membership changed between validation and commit. Validate again.
            let is_late = removes && matches!(answer.1, MetaOutcome::Rejected(MetaRejection::StaleEpoch { .. }));
            if let MetaOutcome::Rejected(MetaRejection::NotEnoughNodes { nodes, live, .. }) = answer.1
                && live < nodes
                && again == 0
            {
                // A node may have joined or recovered since the planner's last ping.
                self.liveness.refresh().await;
            } else if !is_late || again == MAX_REMOVAL_RETRIES {
                return Ok(answer);
            }
            again += 1;
        }
    }

    async fn enrich_and_propose(&self, mut command: pb::MetaCommand) -> Result<(LogIndex, MetaOutcome), AdminError> {
        if self.local.view.cluster().is_none() && !matches!(command.op, Some(pb::meta_command::Op::InitCluster(_))) {
            // A new leader must apply its log to learn the cluster version.
            self.barrier_as_leader().await?;
        }
        if self.local.view.awaits_migration() && !matches!(command.op, Some(pb::meta_command::Op::Migrate(_))) {
            return Err(not_migrated());
        }
        // Wait until this node's clock has been checked against its peers. A command with a wrong timestamp would
        // expire the catalog's time-limited records at the wrong time.
        if self.local.view.cluster().is_some() {
            self.local.clock.settled().await;
        }
        let (group, feature_level) = (self.local.meta()?, self.local.view.feature_level());
        let _membership_guard = match &mut command.op {
            Some(op) if self.local.peers.is_some() => {
                RemovalCheck::new(self).prepare(&group, feature_level, op).await?
            }
            Some(_) | None => None,
        };
        command.time_us = self.local.clock.now_us();
        command.window_us = self.request_cache_window_us();
        if self.local.peers.is_some() {
            self.add_liveness(&mut command);
            if group.status().is_leader && !group.has_quorum(QUORUM_TIMEOUT) {
                return Err(AdminError::NoQuorum(
                    "a majority of its voters is not responding".into(),
                ));
            }
        }
        let mut pending = group
            .submit(feature_level, pb::group_command::Op::Meta(command))
            .await?;
        let (index, _, applied) = if self.local.peers.is_some() {
            let mut quorum_checks = tokio::time::interval(Duration::from_millis(100));
            loop {
                tokio::select! {
                    answer = pending.wait() => break answer?,
                    _ = quorum_checks.tick() => {
                        // The outcome is unknown: the entry stays in the log, and the next leader may commit it.
                        if group.status().is_leader && !group.has_quorum(LEADER_TIMEOUT) {
                            return Err(AdminError::Propose(ProposeError::Unknown { group: GroupId::META }));
                        }
                    }
                }
            }
        } else {
            pending.wait().await?
        };
        match applied {
            Applied::Command(GroupOutcome::Meta(outcome)) => Ok((index, outcome)),
            Applied::Command(_) | Applied::Done => Err(unexpected_response()),
        }
    }

    /// Adds the unreachable nodes and failed replicas to a command before it is proposed. The state machine must be
    /// deterministic, so it cannot observe them itself.
    fn add_liveness(&self, command: &mut pb::MetaCommand) {
        use pb::meta_command::Op;
        match &mut command.op {
            Some(Op::CreateStream(create)) => {
                create.unreachable_nodes = self.liveness.unreachable_nodes();
                create.ended_replicas = self.liveness.failed_replica_ids();
            }
            Some(Op::UpdateStream(update)) => update.unreachable_nodes = self.liveness.unreachable_nodes(),
            Some(Op::SetAside(set)) => {
                set.unreachable_nodes = self.liveness.unreachable_nodes();
                set.ended_replicas = self.liveness.failed_replica_ids();
            }
            Some(Op::EnsureAuditStream(ensure)) => {
                ensure.unreachable_nodes = self.liveness.unreachable_nodes();
                ensure.ended_replicas = self.liveness.failed_replica_ids();
            }
            Some(_) | None => {}
        }
    }

    /// Read barrier: waits until this node's copy of the catalog includes everything that was committed before the
    /// call.
    #[boxed]
    pub async fn barrier(&self) -> Result<(), AdminError> {
        if self.local.peers.is_none() {
            let barrier = self.local.meta()?.read_barrier().await;
            return barrier.map_err(|e| AdminError::NotReady(e.to_string()));
        }
        let begun = Instant::now();
        loop {
            let error = match self.barrier_once().await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            // A barrier has no side effects, so it is safe to retry after any error.
            if begun.elapsed() >= LEADER_TIMEOUT {
                return Err(self.no_quorum_error(error));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn barrier_once(&self) -> Result<(), AdminError> {
        let index = match self.meta_leader()? {
            Leader::Here => return self.barrier_as_leader().await.map(drop),
            Leader::Unknown => return Err(AdminError::NoQuorum("no leader is elected".into())),
            Leader::At(node) => {
                let call = pb::MetaBarrier {}.encode_to_vec();
                let answer = self.call(node, PeerMethod::MetaBarrier, call, LEADER_TIMEOUT).await?;
                let done = pb::MetaBarrierDone::decode(answer).map_err(|_| unexpected_response())?;
                LogIndex::new(done.index)
            }
        };
        if self.local.meta()?.wait_applied(index, CATCH_UP_TIMEOUT).await {
            Ok(())
        } else {
            Err(AdminError::NotReady(
                "its copy of the catalog is behind the leader's".into(),
            ))
        }
    }

    /// Runs a read barrier on the catalog leader. Returns the log index that the requesting node must apply before it
    /// reads.
    pub async fn barrier_as_leader(&self) -> Result<LogIndex, AdminError> {
        let group = self.local.meta()?;
        let barrier = tokio::time::timeout(LEADER_TIMEOUT, group.read_barrier()).await;
        match barrier {
            Err(_) => Err(AdminError::NoQuorum(
                "a majority of its voters is not responding".into(),
            )),
            Ok(Err(error)) => Err(barrier_error(error)),
            Ok(Ok(())) => Ok(group.status().last_applied.unwrap_or_default()),
        }
    }
}

fn barrier_error(error: BarrierError) -> AdminError {
    match error {
        BarrierError::NoQuorum { reason, .. } => AdminError::NoQuorum(reason),
        BarrierError::NotLeader { .. } => AdminError::NoQuorum("its leader has changed".into()),
        BarrierError::Stopped { .. } => AdminError::NotReady(error.to_string()),
    }
}

/// Assigns a request id to a non-idempotent command so that the catalog can deduplicate retries. Returns false if the
/// command has no request id, in which case it must not be retried here.
fn ensure_request_id(command: &mut pb::MetaCommand) -> bool {
    use pb::meta_command::Op;
    let needs_request_id = matches!(
        command.op,
        Some(
            Op::CreateStream(_)
                | Op::UpdateStream(_)
                | Op::RemoveStream(_)
                | Op::UndeleteStream(_)
                | Op::DrainNode(_)
                | Op::UndrainNode(_)
                | Op::RemoveNode(_)
                | Op::UpdateSettings(_)
                | Op::SetCopy(_)
                | Op::SetAside(_)
                | Op::SetAccessMode(_)
                | Op::CreateUser(_)
                | Op::UpdateUser(_)
                | Op::DeleteUser(_)
                | Op::CreateRole(_)
                | Op::UpdateRole(_)
                | Op::DeleteRole(_)
                | Op::SetIssuer(_)
                | Op::DeleteIssuer(_)
                | Op::SetNamespaceQuota(_)
                | Op::RecordAudit(_)
        )
    );
    if command.request_id.is_empty() && needs_request_id {
        command.request_id = uuid::Uuid::now_v7().simple().to_string();
    }
    !command.request_id.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_barrier_reports_the_lost_quorum_once() {
        let (group, reason) = (GroupId::META, "1 of 3 voters responded".to_owned());
        let text = barrier_error(BarrierError::NoQuorum { group, reason }).to_string();
        assert_eq!(text.matches("no quorum").count(), 1, "{text}");
        assert!(text.contains("1 of 3 voters"), "{text}");
    }
}
