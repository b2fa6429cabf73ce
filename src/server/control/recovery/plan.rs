//! Derives the remaining steps of a recovery from the catalog and the surveys.

use std::collections::{BTreeMap, BTreeSet};

use super::choice::{Candidate, Choice};
use crate::machine::placement::is_lost;
use crate::model::{GroupId, NodeId};
use crate::view::{ShardPlace, StreamView, View};
use crate::wire::internal as pb;
use crate::wire::v1::{self, ShardRecoveryState};

/// The survey of each surviving node.
pub(super) type Surveys = BTreeMap<NodeId, pb::RecoverySurvey>;

enum Quorum<'a> {
    Intact,
    Lost(Choice<'a>),
    /// The replica on this node has been chosen, but does not lead yet.
    Recovering(NodeId),
    NoReplica,
}

pub(super) struct Plan<'a> {
    view: &'a View,
    surveys: &'a Surveys,
    replicas: BTreeMap<GroupId, Vec<Candidate<'a>>>,
    /// The copies of each shard, by its ID.
    shards: BTreeMap<u64, Vec<(NodeId, &'a pb::SurvivingShard)>>,
    /// The epoch and the quorum of each data group.
    groups: BTreeMap<GroupId, (u64, Quorum<'a>)>,
}

impl<'a> Plan<'a> {
    pub fn new(view: &'a View, surveys: &'a Surveys) -> Self {
        let mut plan = Self {
            view,
            surveys,
            replicas: BTreeMap::new(),
            shards: BTreeMap::new(),
            groups: BTreeMap::new(),
        };
        for (node, survey) in surveys {
            for replica in &survey.replicas {
                let group = GroupId::new(replica.group_id);
                plan.replicas.entry(group).or_default().push((*node, replica));
            }
            for shard in &survey.shards {
                plan.shards.entry(shard.shard_id).or_default().push((*node, shard));
            }
        }
        for record in view.group_records() {
            let quorum = plan.quorum_of(&record);
            plan.groups
                .insert(GroupId::new(record.group_id), (record.epoch, quorum));
        }
        plan
    }

    fn candidates(&self, group: GroupId) -> &[Candidate<'a>] {
        self.replicas.get(&group).map_or(&[], Vec::as_slice)
    }

    fn quorum_of(&self, record: &pb::GroupRecord) -> Quorum<'a> {
        let is_gone = |replica: &pb::ReplicaRecord| !self.surveys.contains_key(&NodeId::new(replica.node_id));
        let node_of = |id: u64| {
            let replica = record.replicas.iter().find(|replica| replica.replica_id == id)?;
            (!is_gone(replica)).then_some(NodeId::new(replica.node_id))
        };
        if let Some(node) = record.recovery.and_then(|recovery| node_of(recovery.replica_id)) {
            return Quorum::Recovering(node);
        }
        let mut members = self.candidates(GroupId::new(record.group_id)).to_vec();
        members.retain(|(_, replica)| node_of(replica.replica_id).is_some());
        match Choice::among(&members) {
            Some(choice) if !choice.has_quorum(|id| node_of(id).is_some()) => Quorum::Lost(choice),
            None if is_lost(record, is_gone) => Quorum::NoReplica,
            Some(_) | None => Quorum::Intact,
        }
    }

    /// Returns the best copy of the catalog, and whether the catalog has a quorum.
    pub fn catalog(&self) -> Option<(Choice<'a>, bool)> {
        let choice = Choice::among(self.candidates(GroupId::META))?;
        let replicas = self.catalog_replicas();
        let has_quorum = choice.has_quorum(|id| replicas.contains(&id));
        Some((choice, has_quorum))
    }

    pub fn catalog_replicas(&self) -> Vec<u64> {
        let candidates = self.candidates(GroupId::META).iter();
        candidates.map(|(_, replica)| replica.replica_id).collect()
    }

    /// Returns a running node that joined after the last change that this node's catalog has.
    pub fn unlisted_node(&self) -> Option<NodeId> {
        let callers = self.surveys.values().flat_map(|survey| &survey.callers);
        callers
            .map(|id| NodeId::new(*id))
            .find(|node| self.view.node(*node).is_none())
    }

    /// Returns a node that has applied a later rescue, or more of the catalog, than `own`.
    pub fn newer_catalog(&self, own: NodeId) -> Option<NodeId> {
        let candidates = self.candidates(GroupId::META).iter();
        let newest = candidates.max_by_key(|(node, replica)| {
            let rescues = self.surveys.get(node).map(|survey| survey.rescues);
            (rescues, replica.committed.map(|id| id.index), *node == own)
        });
        newest.map(|(node, _)| *node).filter(|node| *node != own)
    }

    /// Returns the command that recovers the data groups and confirms the settings of streams, if it has any effect.
    pub fn command(&self) -> Option<pb::RecoverGroups> {
        let mut command = pb::RecoverGroups::default();
        for (group, (epoch, quorum)) in &self.groups {
            if let Quorum::Lost(choice) = quorum {
                command.groups.push(pb::RecoveredGroup {
                    group_id: group.get(),
                    base_epoch: *epoch,
                    recovery: Some(choice.recovery),
                    last_index: choice.replica.last.unwrap_or_default().index,
                });
            }
        }
        let replicas = self.replicas.values().flatten();
        let updated = BTreeSet::from_iter(replicas.flat_map(|(_, replica)| &replica.updated_shards));
        for stream in self.view.all_streams() {
            if stream.rescued_revision == 0 || stream.written_elsewhere().is_some() {
                continue;
            }
            let is_edited = |place: &ShardPlace| {
                let is_ahead = |(_, copy): &(NodeId, &pb::SurvivingShard)| copy.revision > stream.rescued_revision;
                updated.contains(&place.shard.get()) || self.copies(place).iter().any(is_ahead)
            };
            if stream.all_shards().any(is_edited) {
                command.edited_streams.push(stream.id.to_string());
            } else {
                command.confirms_settings = true;
            }
        }
        (command.confirms_settings || !command.groups.is_empty()).then_some(command)
    }

    fn copies(&self, place: &ShardPlace) -> &[(NodeId, &'a pb::SurvivingShard)] {
        self.shards.get(&place.shard.get()).map_or(&[], Vec::as_slice)
    }

    pub fn is_recovering(&self) -> bool {
        let mut groups = self.groups.values();
        groups.any(|(_, quorum)| matches!(quorum, Quorum::Recovering(_)))
    }

    /// Lists the shards that have no quorum or were recovered earlier.
    pub fn shards(&self) -> Vec<v1::ShardRecovery> {
        let mut streams = self.view.all_streams();
        streams.retain(|stream| !stream.doomed);
        streams.sort_by_key(|stream| stream.key());
        let rows = streams
            .iter()
            .flat_map(|stream| stream.shards.iter().filter_map(|place| self.describe(stream, place)));
        rows.collect()
    }

    fn describe(&self, stream: &StreamView, place: &ShardPlace) -> Option<v1::ShardRecovery> {
        let mut row = v1::ShardRecovery {
            namespace: stream.spec.namespace.clone(),
            stream: stream.spec.name.clone(),
            index: place.index,
            shard_id: place.shard.get(),
            ..v1::ShardRecovery::default()
        };
        if stream.awaits_standby() {
            row.standby.clone_from(&stream.spec.standby);
        }
        let mut epochs = self.copies(place).iter().filter_map(|(_, copy)| copy.recovery);
        let recovered = epochs.find(|epoch| epoch.mark == place.recovery_mark);
        let (state, node) = match &self.groups.get(&place.group)?.1 {
            Quorum::Lost(choice) => (ShardRecoveryState::Planned, Some(choice.node)),
            Quorum::Recovering(node) => (ShardRecoveryState::Recovering, Some(*node)),
            Quorum::NoReplica => (ShardRecoveryState::NoReplica, None),
            Quorum::Intact if place.recovery_mark != 0 && place.updated < stream.copy_revision => {
                (ShardRecoveryState::Recovering, None)
            }
            Quorum::Intact => {
                let epoch = recovered?;
                row.last_sequence = epoch.start - 1;
                row.next_sequence = epoch.start + epoch.skipped;
                (ShardRecoveryState::Recovered, None)
            }
        };
        row.set_state(state);
        if let Some(node) = node {
            row.node = self.view.node_name(node);
        }
        if let Some((_, copy)) = self.copies(place).iter().find(|(holder, _)| Some(*holder) == node) {
            row.last_sequence = copy.tail - 1;
            row.last_time_us = copy.last_time_us;
        }
        Some(row)
    }
}
