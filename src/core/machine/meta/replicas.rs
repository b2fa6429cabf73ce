//! Keeps the replica counts of streams with `target_replicas` in step with the number of nodes.
//!
//! A pooled group changes its count together with its streams, because a group for each shard would not scale. Only the
//! shards that need another count than most of their group leave it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mainstem_protocol::feature::Feature;

use super::node_table::NodeTable;
use super::{MetaMachine, spec_of};
use crate::machine::placement::{Hosts, pool_size, wanted_replicas};
use crate::machine::port::ShardSink;
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, meta_command::Op};
use crate::wire::v1::StreamSpec;

/// For each pooled group, the number of its shards that need each replica count.
type Demand = BTreeMap<GroupId, BTreeMap<u32, u32>>;

/// Returns whether a command can change the nodes that keep replicas, or give streams a target.
pub(super) fn changes_hosts(op: &Op) -> bool {
    matches!(
        op,
        Op::RegisterNode(_)
            | Op::JoinNode(_)
            | Op::DrainNode(_)
            | Op::UndrainNode(_)
            | Op::RemoveNode(_)
            | Op::RemoveLostNodes(_)
            | Op::SetClusterVersion(_)
    )
}

impl NodeTable {
    fn hosts(&self) -> Hosts {
        Hosts::among(self.present().map(|node| &**node))
    }
}

impl MetaMachine {
    /// Corrects the replica count of a proposed spec, because the nodes may have changed since it was proposed.
    pub(super) fn fitted<'a>(&self, spec: &'a StreamSpec) -> Cow<'a, StreamSpec> {
        if spec.target_replicas == 0 {
            return Cow::Borrowed(spec);
        }
        let hosts = self.nodes.hosts();
        let replicas = match self.streams.named(&spec.namespace, &spec.name) {
            Some(stream) if spec_of(stream).placement == spec.placement => self.needed_replicas(&hosts, stream, spec),
            Some(_) | None => hosts.replicas_for(spec),
        };
        Cow::Owned(StreamSpec {
            replicas,
            ..spec.clone()
        })
    }

    /// Returns the replica count of `stream` with the settings in `spec`, which must have the stream's placement.
    fn needed_replicas(&self, hosts: &Hosts, stream: &pb::StreamRecord, spec: &StreamSpec) -> u32 {
        let holds = |node: NodeId| {
            let ids = stream.shards.iter().map(|place| GroupId::new(place.group_id));
            let mut replicas = ids
                .filter_map(|id| self.groups.get(id))
                .flat_map(|group| &group.replicas);
            replicas.any(|replica| replica.node_id == node.get())
        };
        hosts.replicas_for_existing(spec, spec_of(stream).replicas, holds)
    }

    /// Gives every stream the replica count that its target needs. The planner then changes the groups' members.
    pub(super) fn fit_replicas(&mut self, sink: &mut dyn ShardSink) {
        let Ok(mut cluster) = self.cluster.edit() else { return };
        if !self.cluster.has(Feature::AutomaticReplicas) {
            return;
        }
        let hosts = self.nodes.hosts();
        let streams = || self.streams.iter().filter(|stream| !stream.doomed);
        let needed = |stream: &pb::StreamRecord| self.needed_replicas(&hosts, stream, spec_of(stream));
        let differing = streams().filter(|stream| needed(stream) != spec_of(stream).replicas);
        let differing = Vec::from_iter(differing.cloned());
        if differing.is_empty() {
            return;
        }
        let mut demand = Demand::new();
        streams().for_each(|stream| self.add_demand(&mut demand, stream, needed(stream)));
        cluster.pool_size = pool_size(&cluster, self.groups.iter().map(|group| &**group)) as u32;
        for (id, counts) in demand {
            let most_needed = counts.into_iter().max_by_key(|(replicas, shards)| (*shards, *replicas));
            if let (Some((replica_count, _)), Ok(group)) = (most_needed, self.groups.edit(id.get()))
                && replica_count != wanted_replicas(&group)
            {
                self.groups.put(sink, pb::GroupRecord { replica_count, ..group });
            }
        }
        for stream in differing {
            let spec = StreamSpec {
                replicas: self.needed_replicas(&hosts, &stream, spec_of(&stream)),
                ..spec_of(&stream).clone()
            };
            self.groups.retarget(sink, &stream, &spec);
            self.streams.put_spec(sink, &stream, spec);
        }
        self.put_cluster(sink, cluster);
    }

    /// Counts the shards of a stream that will need `replicas`, except for those that must leave their groups anyway.
    fn add_demand(&self, demand: &mut Demand, stream: &pb::StreamRecord, replicas: u32) {
        let spec = spec_of(stream);
        let fits = |group: &pb::GroupRecord| {
            group.pooled
                && !spec.dedicated
                && wanted_replicas(group) == spec.replicas
                && group.placement == spec.placement
        };
        for place in &stream.shards {
            // An aborted move leaves the shard in its source group.
            let target = place
                .moving
                .map(|moving| moving.to_group)
                .filter(|to| *to != place.group_id);
            for id in target.into_iter().chain([place.group_id]).map(GroupId::new) {
                if self.groups.get(id).is_some_and(|group| fits(group)) {
                    *demand.entry(id).or_default().entry(replicas).or_default() += 1;
                }
            }
        }
    }
}
