//! A surviving node's part in a recovery: it reports what it stores, and rescues the replicas that were chosen.

use std::io;
use std::sync::Arc;

use prost::Message as _;

use crate::Control;
use crate::base::blocking::run_blocking;
use crate::local::LocalNode;
use crate::machine::ShardMachine;
use crate::model::{GroupId, NodeId, ReplicaId, micros};
use crate::node_calls::Responder;
use crate::raft::transport::PeerMethod;
use crate::raft::{SoleVoter, StartMode};
use crate::reconcile::{config_of, update_of};
use crate::wire::internal::{self as pb, group_command::Op};
use crate::wire::v1::StreamState;

impl Responder for Control {
    const METHOD: PeerMethod = PeerMethod::Recovery;
    type Call = pb::RecoveryCall;
    type Response = pb::RecoverySurvey;

    async fn respond(&self, call: pb::RecoveryCall) -> pb::RecoverySurvey {
        let survey = self.local.handle_recovery_call(call).await;
        survey.unwrap_or_else(|error| pb::RecoverySurvey {
            error: error.to_string(),
            ..pb::RecoverySurvey::default()
        })
    }
}

impl LocalNode {
    async fn handle_recovery_call(self: &Arc<Self>, call: pb::RecoveryCall) -> io::Result<pb::RecoverySurvey> {
        self.fence(call.fenced_nodes.iter().copied().map(NodeId::new).collect())
            .await?;
        if let Some(rescue) = call.rescue {
            self.rescue_catalog(rescue, call.fenced_nodes).await?;
        }
        let local = self.clone();
        run_blocking(move || local.survey()).await?
    }

    fn survey(&self) -> io::Result<pb::RecoverySurvey> {
        let callers = self.peers.iter().flat_map(|peers| peers.callers());
        let mut survey = pb::RecoverySurvey {
            callers: callers.map(|node| node.get()).collect(),
            rescues: self.view.cluster().map_or(0, |cluster| cluster.skipped.len() as u64),
            ..pb::RecoverySurvey::default()
        };
        for (group, owner) in self.groups.stored_replicas() {
            let Some(owner) = owner.filter(|owner| !self.groups.is_unrecoverable(group, *owner)) else {
                continue;
            };
            match self.groups.survey(group, owner) {
                Ok(replica) => survey.replicas.extend(replica.map(|replica| pb::SurvivingReplica {
                    contact_us: self.contact_us(group).unwrap_or(0),
                    ..replica
                })),
                // A running replica can purge its log during the survey.
                Err(error) if self.groups.is_serving(group) => return Err(error),
                Err(error) => tracing::warn!(%group, %error, "cannot recover from an unreadable replica"),
            }
        }
        for (shard, _, record) in self.groups.state().shards().map_err(io::Error::other)? {
            let Ok(record) = pb::ShardRecord::decode(record) else {
                continue;
            };
            survey.shards.push(pb::SurvivingShard {
                shard_id: shard.get(),
                tail: record.tail,
                last_time_us: record.last_time_us,
                revision: record.revision,
                recovery: record.epochs.into_iter().rfind(|epoch| epoch.skipped > 0),
            });
        }
        Ok(survey)
    }

    fn contact_us(&self, group: GroupId) -> Option<u64> {
        let silence = self.groups.get(group)?.freshness().last_contact?;
        Some(self.clock.now_us().saturating_sub(micros(silence)))
    }

    fn command(&self, op: Op) -> pb::GroupCommand {
        pb::GroupCommand {
            feature_level: self.view.feature_level(),
            op: Some(op),
        }
    }

    /// Makes the local replica the catalog's only voter. The same write removes the lost nodes.
    async fn rescue_catalog(&self, rescue: pb::CatalogRescue, lost: Vec<u64>) -> io::Result<()> {
        let recovery = rescue.recovery.unwrap_or_default();
        let rescued = pb::meta_command::Op::Rescued(pb::Rescued {
            node_id: self.facts.node.get(),
            replica_id: recovery.replica_id,
        });
        let removal = pb::meta_command::Op::RemoveLostNodes(pb::RemoveLostNodes {
            node_ids: lost,
            catalog_voter: recovery.replica_id,
        });
        let commands = [rescued, removal].map(|op| {
            self.command(Op::Meta(pb::MetaCommand {
                time_us: self.clock.now_us(),
                by: rescue.by.clone(),
                op: Some(op),
                ..pb::MetaCommand::default()
            }))
        });
        let voter = SoleVoter {
            recovery,
            learners: rescue.learners,
            commands: commands.into(),
        };
        self.groups.make_only_voter(GroupId::META, voter).await?;
        let replica = ReplicaId::new(recovery.replica_id);
        let started = self.groups.start_as(GroupId::META, replica, StartMode::Join).await;
        started.map(drop).map_err(io::Error::other)
    }

    /// Rescues the local replicas that the catalog has chosen. The caller must start them again.
    pub(crate) async fn rescue_chosen_replicas(self: &Arc<Self>) {
        for record in self.view.group_records() {
            let (group, Some(recovery)) = (GroupId::new(record.group_id), record.recovery) else {
                continue;
            };
            if self.groups.owner(group) == Some(ReplicaId::new(recovery.replica_id))
                && let Err(error) = Box::pin(self.rescue_replica(&record, recovery)).await
            {
                tracing::warn!(%group, %error, "cannot recover the group; retrying");
            }
        }
    }

    async fn rescue_replica(self: &Arc<Self>, record: &pb::GroupRecord, recovery: pb::GroupRecovery) -> io::Result<()> {
        let (local, group) = (self.clone(), GroupId::new(record.group_id));
        if self.groups.has_recovered(group, &recovery).await? {
            return Ok(());
        }
        let voter = SoleVoter {
            recovery,
            learners: record.replicas.iter().map(|replica| replica.replica_id).collect(),
            commands: run_blocking(move || local.first_commands(group)).await??,
        };
        self.groups.make_only_voter(group, voter).await
    }

    /// Returns the commands that bring a group's shards up to date with the catalog, which begins their new epochs.
    fn first_commands(&self, group: GroupId) -> io::Result<Vec<pb::GroupCommand>> {
        let (state, moves) = (self.groups.state(), self.view.moves_of(group));
        let mut ops = Vec::new();
        for stream in self.view.all_streams().iter().filter(|stream| !stream.doomed) {
            for place in stream.all_shards() {
                let is_moving = || moves.iter().any(|on| on.shard == place.shard);
                if place.group != group && !is_moving() {
                    continue;
                }
                // The catalog can be ahead of this replica's log.
                let owner = state.owner_of(place.shard).map_err(io::Error::other)?;
                let is_in_use = stream.state == StreamState::Active && stream.shards.contains(place);
                if place.group == group && owner.is_none() && is_in_use {
                    ops.push(Op::CreateShard(pb::CreateShard {
                        shard_id: place.shard.get(),
                        config: Some(config_of(stream, place)),
                    }));
                } else if place.group == group && owner != Some(group) {
                    let adoption = ShardMachine::adoption(state, place.shard, group).map_err(io::Error::other)?;
                    ops.extend(adoption.map(Op::AdoptShard));
                }
                ops.push(Op::UpdateShard(update_of(stream, place)));
            }
        }
        Ok(ops.into_iter().map(|op| self.command(op)).collect())
    }
}
