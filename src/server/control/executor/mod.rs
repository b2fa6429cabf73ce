//! Executes the placement planner's decisions.
//!
//! Once a second, the catalog leader pings every node, runs the planner, proposes the resulting catalog changes, and
//! requests leadership transfers. On every node, the leaders of Raft groups then perform the membership changes and
//! shard moves that the catalog records.

mod consistency;
mod group_tasks;
mod partition;
mod ping;
mod shard_moves;
mod voters;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tokio_util::sync::CancellationToken;

pub(super) use group_tasks::GroupTasks;
pub(super) use partition::watch_for_partition;
pub(super) use ping::PingHandler;

use super::catalog::{Catalog, PING_TIMEOUT, QUORUM_TIMEOUT};
use super::local::LocalNode;
use super::placement::{Action, GroupReport, MetaReport, NodeReport, Reports, Step, plan};
use super::view::ShardPlace;
use crate::base::boxed;
use crate::machine::placement::is_lost;
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, ShardId, TimeUs, micros};
use crate::raft::Group;
use crate::raft::transport::PeerMethod;
use crate::wire::{internal as pb, v1};

/// Interval between runs of the placement planner when nothing changes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between runs of the placement planner while shards are being created or deleted on other nodes.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Time before a split that has moved no shard is repeated. Replicas can be balanced during that time.
const SPLIT_RETRY_DELAY: Duration = Duration::from_secs(120);
/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of planned actions that are executed after one run of the placement planner.
const MAX_ACTIONS_PER_ROUND: usize = 64;
/// Maximum number of stream activations in flight.
const CONCURRENT_ACTIVATIONS_MAX: usize = 64;

/// The state of the nodes and shards, as the catalog leader has collected it from ping responses.
struct Observations {
    begun: Instant,
    reports: Reports,
    /// Shards that the nodes reported as existing in their latest ping responses.
    existing_shards: std::collections::HashSet<ShardId>,
    deleted_shards: std::collections::HashSet<ShardId>,
    /// Replicas on running nodes whose data is corrupt or missing.
    unrecoverable: std::collections::HashSet<u64>,
}

impl Observations {
    fn new() -> Self {
        Self {
            begun: Instant::now(),
            reports: Reports::default(),
            existing_shards: Default::default(),
            deleted_shards: Default::default(),
            unrecoverable: Default::default(),
        }
    }

    /// Returns the monotonic time since this node became the catalog leader. The result is at least 1, because a time
    /// of 0 means "never".
    fn now(&self) -> TimeUs {
        TimeUs::new(1 + micros(self.begun.elapsed()))
    }
}

/// Runs the planner on the catalog leader and executes its actions.
pub(super) struct Executor {
    local: Arc<LocalNode>,
    catalog: Arc<Catalog>,
}

impl Executor {
    pub fn new(local: Arc<LocalNode>, catalog: Arc<Catalog>) -> Self {
        Self { local, catalog }
    }

    /// Runs planning rounds while this node leads the catalog, until cancelled.
    #[boxed]
    pub async fn run(self, token: CancellationToken) {
        let mut changes = self.local.view.watch();
        let mut observed: Option<Observations> = None;
        let mut last_round = Instant::now();
        loop {
            changes.borrow_and_update();
            // Discard observations after a process pause. Otherwise every other node would appear to have been unresponsive
            // for the whole pause.
            if self.local.clock.paused_since(last_round) {
                observed = None;
            }
            last_round = Instant::now();
            let meta = self.local.groups.get(GroupId::META);
            let leads = meta.filter(|meta| meta.has_quorum(QUORUM_TIMEOUT) && !self.local.view.awaits_migration());
            let mut pause = ROUND_INTERVAL;
            match leads {
                Some(meta) => {
                    let observed = observed.get_or_insert_with(Observations::new);
                    self.catalog.liveness.lead(observed.begun);
                    match token.run_until_cancelled(self.run_round(&meta, observed)).await {
                        None => return,
                        Some(waiting) if waiting => pause = BUSY_INTERVAL,
                        Some(_) => {}
                    }
                }
                None => {
                    observed = None;
                    self.catalog.liveness.follow();
                }
            }
            // Wake early on a catalog change, with a short delay that batches consecutive changes.
            let wait = async {
                tokio::select! {
                    _ = changes.changed() => tokio::time::sleep(BUSY_INTERVAL.min(pause)).await,
                    () = tokio::time::sleep(pause) => {}
                }
            };
            if token.run_until_cancelled(wait).await.is_none() {
                return;
            }
        }
    }

    /// Pings the nodes, runs the placement planner once, and executes its actions. Returns true if shards are being
    /// created or deleted. That progress is not recorded in the catalog, so the caller must poll for it.
    async fn run_round(&self, meta: &Group, observed: &mut Observations) -> bool {
        let begun = Instant::now();
        let in_question = self.transitional_shards();
        self.collect_observations(meta, observed, &in_question).await;
        self.finish_stream_transitions(observed).await;
        self.drop_lost_group(observed).await;
        let Some(shape) = self.local.view.shape() else {
            return false;
        };
        let now = observed.now();
        observed
            .reports
            .splits
            .retain(|_, (at, _)| now < at.plus_us(micros(SPLIT_RETRY_DELAY)));
        let actions = plan(&shape, &observed.reports, now);
        let unblocked = actions.iter().filter(|action| action.blocked.is_none());
        for action in unblocked.take(MAX_ACTIONS_PER_ROUND) {
            // Stop if leadership may have been lost. The next leader plans from its own observations.
            if !meta.has_quorum(QUORUM_TIMEOUT) || self.local.clock.paused_since(begun) {
                break;
            }
            self.execute_action(meta, action).await;
            if let Step::SplitGroup { group } = action.step {
                observed
                    .reports
                    .splits
                    .insert(group, (now, shape.groups[&group].shards));
            }
        }
        !in_question.is_empty()
    }

    /// Returns the shards of streams that are being created or deleted.
    fn transitional_shards(&self) -> Vec<pb::ShardPlacement> {
        let streams = self.local.view.transitional_streams();
        let unsettled = streams
            .iter()
            .filter(|stream| stream.state == v1::StreamState::Creating || stream.doomed);
        let places = unsettled
            .flat_map(|stream| &stream.shards)
            .map(|place| pb::ShardPlacement {
                index: place.index,
                shard_id: place.shard.get(),
                group_id: place.group.get(),
                ..pb::ShardPlacement::default()
            });
        places.collect()
    }

    async fn collect_observations(&self, meta: &Group, observed: &mut Observations, asked: &[pb::ShardPlacement]) {
        if self.local.peers.is_none() {
            return;
        }
        let pongs = self.catalog.liveness.ping_nodes(asked, PING_TIMEOUT).await;
        let now = observed.now();
        observed.existing_shards.clear();
        observed.deleted_shards.clear();
        observed.unrecoverable.clear();
        observed.reports.groups.clear();
        for (node, pong) in pongs {
            self.catalog.liveness.record_response(node, &pong.damaged);
            observed.unrecoverable.extend(&pong.unrecoverable);
            observed
                .existing_shards
                .extend(pong.shards_here.iter().copied().map(ShardId::new));
            observed
                .deleted_shards
                .extend(pong.shards_gone.iter().copied().map(ShardId::new));
            let mut report = NodeReport {
                last_seen: now,
                bytes: pong.bytes,
                available_bytes: pong.available_bytes,
                damaged: pong.damaged.into_iter().map(ReplicaId::new).collect(),
                stopping: pong.stopping,
                recently_transferred: pong.handed_over.into_iter().map(GroupId::new).collect(),
                no_space_for: pong.without_room.into_iter().map(GroupId::new).collect(),
                full: pong.full,
                ..NodeReport::default()
            };
            for group in pong.groups {
                let id = GroupId::new(group.group_id);
                report
                    .sole_copies
                    .extend((group.bytes > 0).then_some((id, group.bytes)));
                report.busy.extend(group.is_busy.then_some(id));
                // The shard may have left the group since its load was measured.
                if let Some(shard) = group.dominant_shard.map(ShardId::new)
                    && self.local.view.owner_of(shard) == Some(id)
                    && let Some(stream) = self.local.view.stream_of(shard)
                    && stream.state == v1::StreamState::Active
                {
                    report.dominant.insert(id, (stream.id, shard));
                }
                if let Some(purged) = group.purged {
                    report.purged.insert(id, LogIndex::new(purged));
                }
                if group.leads && id != GroupId::META {
                    let report = GroupReport {
                        leader: ReplicaId::new(group.replica_id),
                        current: group.current.into_iter().map(ReplicaId::new).collect(),
                    };
                    observed.reports.groups.insert(id, report);
                }
            }
            observed.reports.nodes.insert(node, report);
        }
        let members = meta.members();
        observed.reports.meta = MetaReport {
            leader: Some(meta.replica),
            voters: if members.committed && !members.joint {
                members.voters
            } else {
                // A membership change is in progress. Report an empty voter set, which never equals the voters that the
                // catalog requests, so that the planner treats the change as unfinished.
                Default::default()
            },
            current: meta.in_sync_replicas(),
        };
    }

    /// Returns true if at least half of the group's voters are unrecoverable or were on removed nodes. Such a group can
    /// never elect a leader again.
    fn is_lost(&self, group: GroupId, unrecoverable: &std::collections::HashSet<u64>) -> bool {
        let is_gone = |replica: &pb::ReplicaRecord| {
            unrecoverable.contains(&replica.replica_id) || self.is_on_removed_node(replica)
        };
        (self.local.view.group_record(group)).is_some_and(|record| is_lost(&record, is_gone))
    }

    /// Returns true if the shard is in a move that cannot finish, because its source or target group is lost.
    fn has_lost_move(&self, place: &ShardPlace, observed: &Observations) -> bool {
        let moves = self.local.view.moves_of(place.group);
        let own = moves.iter().filter(|on| on.shard == place.shard);
        let mut groups = own.flat_map(|on| [on.moving.from_group, on.moving.to_group]);
        groups.any(|group| self.is_lost(GroupId::new(group), &observed.unrecoverable))
    }

    fn is_on_removed_node(&self, replica: &pb::ReplicaRecord) -> bool {
        let node = self.local.view.node(NodeId::new(replica.node_id));
        node.is_some_and(|node| node.state() == pb::NodeState::Removed)
    }

    /// Deletes one empty pooled group that has lost its quorum to a node removal combined with unrecoverable replicas.
    ///
    /// A forced removal does not protect the quorum of an empty group, and the catalog cannot detect this loss on its
    /// own. Without a removal, the group is kept, because its data may become readable again.
    async fn drop_lost_group(&self, observed: &Observations) {
        let (view, unrecoverable) = (&self.local.view, &observed.unrecoverable);
        if unrecoverable.is_empty() {
            return;
        }
        let mut lost = view.group_records();
        lost.retain(|record| {
            let group = GroupId::new(record.group_id);
            record.pooled
                && record.shards == 0
                && view.moves_of(group).is_empty()
                && record.replicas.iter().any(|replica| self.is_on_removed_node(replica))
                && self.is_lost(group, unrecoverable)
        });
        for record in lost {
            let replicas = record.replicas.iter().map(|replica| replica.replica_id);
            let op = pb::meta_command::Op::DropLostGroup(pb::DropLostGroup {
                group_id: record.group_id,
                unrecoverable_replicas: replicas.filter(|id| unrecoverable.contains(id)).collect(),
                unreachable_nodes: self.catalog.liveness.unreachable_nodes(),
            });
            if self.catalog.try_propose("deleting a lost group", op).await {
                tracing::info!(
                    group = record.group_id,
                    "deleted an empty group that had lost its quorum"
                );
                return;
            }
        }
    }

    /// Activates streams whose shards all exist, and deletes the records of removed streams whose shards are all
    /// deleted.
    async fn finish_stream_transitions(&self, observed: &Observations) {
        let begun = Instant::now();
        let streams = self.local.view.transitional_streams();
        let mut activations = FuturesUnordered::new();
        let mut deletions = Vec::new();
        for stream in &streams {
            // Stop here to keep pinging on time, because nodes would otherwise appear unreachable. The next round
            // handles the remaining streams.
            if begun.elapsed() >= ROUND_INTERVAL {
                break;
            }
            let all = |set: &std::collections::HashSet<ShardId>| stream.shards.iter().all(|p| set.contains(&p.shard));
            // A group that has permanently lost its quorum cannot delete its shards, so treat them as deleted.
            let is_gone = |p: &ShardPlace| {
                observed.deleted_shards.contains(&p.shard) || self.is_lost(p.group, &Default::default())
            };
            // Shards of a group that lost its quorum to corrupt data are recorded for later cleanup, because that data
            // may become readable again.
            let is_left = |p: &&ShardPlace| !is_gone(p) || self.has_lost_move(p, observed);
            let gone = || {
                let mut left = stream.shards.iter().filter(is_left);
                left.all(|p| self.is_lost(p.group, &observed.unrecoverable) || self.has_lost_move(p, observed))
            };
            if stream.state == v1::StreamState::Creating && all(&observed.existing_shards) {
                activations.push(self.catalog.activate(stream));
                if activations.len() == CONCURRENT_ACTIVATIONS_MAX {
                    activations.next().await;
                }
            } else if stream.state == v1::StreamState::Removed && stream.doomed && gone() {
                let op = pb::meta_command::Op::ForgetStream(pb::ForgetStream {
                    stream_id: stream.id.to_string(),
                    dropped: true,
                    left_shards: stream.shards.iter().filter(is_left).map(|p| p.shard.get()).collect(),
                });
                deletions.push(op);
            }
        }
        while activations.next().await.is_some() {}
        for op in deletions {
            self.catalog.try_propose("deleting a stream record", op).await;
            if begun.elapsed() >= ROUND_INTERVAL {
                break;
            }
        }
    }

    async fn execute_action(&self, meta: &Group, action: &Action) {
        if let Step::ChangeReplicas { group, add, .. } = &action.step {
            // A node cannot receive a new replica of a group until it has deleted the data of its previous one.
            let record = self.local.view.group_record(*group);
            let was_on = |node: &NodeId| {
                let record = record.as_ref();
                record.is_some_and(|record| record.removed.iter().any(|replica| replica.node_id == node.get()))
            };
            if add.iter().any(was_on) {
                tracing::debug!(%action, "the node has not yet deleted its previous replica of the group");
                return;
            }
        }
        if let Some(op) = action.step.command() {
            tracing::info!(%action, "executing a planned action");
            self.catalog.try_propose("a planned step", op).await;
            return;
        }
        let (group, to) = match &action.step {
            Step::TransferLeader { group, to, .. } => (*group, *to),
            Step::ChangeReplicas { .. }
            | Step::AbortChange { .. }
            | Step::SplitShard { .. }
            | Step::SplitGroup { .. }
            // Group leaders derive these steps from the catalog; see the `group_tasks` module.
            | Step::SealShard { .. }
            | Step::UnsealShard { .. }
            | Step::AdoptShard { .. }
            | Step::FinishMove { .. }
            | Step::SetMetaVoters { .. }
            | Step::ReplaceMetaReplica { .. }
            | Step::Hold { .. } => return,
        };
        // The target node may have become unreachable since the ping.
        let node = match self.local.view.group(group) {
            Some(place) => place.replicas.iter().find(|(id, _)| *id == to).map(|(_, node)| *node),
            None => self.local.view.meta_node(to),
        };
        if node.is_some_and(|node| self.catalog.liveness.unreachable_nodes().contains(&node.get())) {
            return;
        }
        tracing::info!(%action, "transferring leadership");
        if group != GroupId::META {
            self.request_transfer(group, to).await;
        } else if let Err(error) = meta.transfer_leader(to, TRANSFER_TIMEOUT).await {
            tracing::warn!(%error, "cannot transfer leadership of the catalog");
        }
    }

    /// Sends a transfer request to every node that has a replica of the group. Only the leader acts on it.
    async fn request_transfer(&self, group: GroupId, to: ReplicaId) {
        let (Some(peers), Some(place)) = (&self.local.peers, self.local.view.group(group)) else {
            return;
        };
        let ping = pb::NodePing {
            orders: vec![pb::LeaderOrder {
                group_id: group.get(),
                transfer_to: to.get(),
            }],
            ..pb::NodePing::default()
        };
        let ping = bytes::Bytes::from(ping.encode_to_vec());
        let calls = place
            .replicas
            .iter()
            .map(|(_, node)| peers.call(*node, PeerMethod::NodePing, ping.clone(), PING_TIMEOUT));
        for answer in join_all(calls).await {
            if let Err(error) = answer {
                tracing::debug!(%error, "cannot send a leadership transfer request to a node");
            }
        }
    }
}
