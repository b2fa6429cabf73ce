//! Recovers groups that have permanently lost their quorum. `control::recovery` describes the steps.

use std::collections::BTreeSet;

use mainstem_protocol::feature::Feature;
use mainstem_protocol::kv::BucketName;

use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::{MetaMachine, accepts_publishes, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::wire::internal::v1::{self as pb, CopyRole, ReplicaRole};

impl MetaMachine {
    pub(super) fn remove_lost_nodes(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        lost: &pb::RemoveLostNodes,
    ) -> Applied {
        self.cluster.require(FrozenRule::Recovery)?;
        let mut cluster = self.cluster.edit()?;
        for id in &lost.node_ids {
            if let Ok(node) = self.nodes.edit(*id) {
                self.retire_node(sink, &mut cluster, node, time_us);
            }
        }
        if let Some(meta) = cluster.meta.as_mut().filter(|_| lost.catalog_voter != 0) {
            let others = std::mem::replace(&mut meta.voters, vec![lost.catalog_voter]);
            meta.learners.extend(others);
            meta.learners.retain(|id| *id != lost.catalog_voter);
            meta.learners.sort_unstable();
            meta.epoch += 1;
        }
        self.placer().replace_lost_pool(sink, &mut cluster, &[], None);
        Ok(Commit::Cluster(cluster))
    }

    pub(super) fn recover_groups(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        recover: &pb::RecoverGroups,
    ) -> Applied {
        self.cluster.require(FrozenRule::Recovery)?;
        let mut cluster = self.cluster.edit()?;
        let mut recovered = BTreeSet::new();
        for choice in &recover.groups {
            if self.groups.recover(sink, &self.nodes, time_us, choice) {
                recovered.insert(choice.group_id);
            }
        }
        // From cluster version 7, the rescue itself raises the tokens. Below it, a promoted mirror would stay outranked. The
        // catalog may have lost a gateway too, but no mirror exists without a listener.
        let has_gateways =
            !cluster.remotes.is_empty() || self.nodes.iter().any(|node| !node.gateway_address.is_empty());
        let raises_tokens = !cluster.skipped.is_empty() && !has_gateways;
        let places = self.streams.iter().flat_map(|stream| &stream.shards);
        let mark = places.fold(time_us, |mark, place| mark.max(place.recovery_mark + 1));
        let counts_gap = self.cluster.has(Feature::PromotionGap);
        let edited = BTreeSet::from_iter(&recover.edited_streams);
        for known in Vec::from_iter(self.streams.iter().cloned()) {
            let mut stream = pb::StreamRecord::clone(&known);
            let is_confirmed = recover.confirms_settings && !edited.contains(&stream.stream_id);
            if is_confirmed && accepts_publishes(stream.copy.as_ref()) {
                stream.rescued_revision = 0;
            }
            if stream.shards.iter().any(|place| recovered.contains(&place.group_id)) {
                mark_recovered(&mut stream, &recovered, mark, counts_gap);
                if raises_tokens {
                    raise_fencing_tokens(&mut stream, mark, time_us);
                }
                if stream.uses_tier() {
                    // The store may have objects that only the lost replicas listed.
                    cluster.rescued_us = time_us;
                }
            }
            if stream != *known {
                self.streams.put(sink, stream);
            }
        }
        Ok(Commit::Cluster(cluster))
    }
}

impl GroupTable {
    /// Makes the chosen replica the only voter, and the other survivors learners that the usual membership change
    /// promotes. Returns false if the group has changed since the choice.
    fn recover(
        &mut self,
        sink: &mut dyn ShardSink,
        nodes: &NodeTable,
        time_us: u64,
        choice: &pb::RecoveredGroup,
    ) -> bool {
        let (Ok(mut group), Some(recovery)) = (self.edit(choice.group_id), choice.recovery) else {
            return false;
        };
        group.replicas.retain(|replica| !nodes.is_on_removed_node(replica));
        let is_chosen = |replica: &pb::ReplicaRecord| replica.replica_id == recovery.replica_id;
        if group.epoch != choice.base_epoch || !group.replicas.iter().any(is_chosen) {
            return false;
        }
        let mut learners = Vec::new();
        for replica in &mut group.replicas {
            replica.caught_up = false;
            if is_chosen(replica) {
                replica.set_role(ReplicaRole::Voter);
            } else {
                replica.set_role(ReplicaRole::Learner);
                learners.push(replica.replica_id);
            }
        }
        group.epoch += 1;
        group.change = (!learners.is_empty()).then(|| pb::ReplicaChange {
            epoch: group.epoch,
            reason: pb::ChangeReason::Heal.into(),
            why: "the group was recovered from one replica".into(),
            add: learners,
            started_us: time_us,
            ..pb::ReplicaChange::default()
        });
        group.formed = false;
        group.log_floor = group.log_floor.min(choice.last_index);
        group.recovery = Some(recovery);
        self.put(sink, group);
        true
    }
}

/// Marks the stream's shards in the `recovered` groups. A writer also begins an epoch, whereas any other copy just follows
/// its origin again.
fn mark_recovered(stream: &mut pb::StreamRecord, recovered: &BTreeSet<u64>, mark: u64, counts_gap: bool) {
    if stream.doomed {
        return;
    }
    stream.revision = stream.next_revision();
    let role = stream.copy.as_ref().map_or(CopyRole::Writer, pb::StreamCopy::role);
    if matches!(role, CopyRole::Writer | CopyRole::HandingOver) {
        begin_epoch(stream, mark, counts_gap);
    }
    for place in &mut stream.shards {
        if recovered.contains(&place.group_id) {
            place.recovery_mark = mark;
        }
    }
}

/// Begins an epoch that every promotion of another cluster outranks: a planned one is granted, and a forced one adds 2 to the
/// number. Consecutive recoveries therefore share a number, and their rising marks order them.
fn begin_epoch(stream: &mut pb::StreamRecord, mark: u64, counts_gap: bool) {
    let copy = stream.copy.get_or_insert_default();
    let last = copy.epoch.unwrap_or_default();
    let is_from_recovery = last.mark != 0 && stream.shards.iter().any(|place| place.recovery_mark == last.mark);
    let (number, repeats) = if is_from_recovery && last.can_repeat() {
        (last.number, last.repeats + 1)
    } else {
        (last.number.max(1) + 1, 0)
    };
    copy.epoch = Some(pb::WriterEpoch {
        number,
        granted: false,
        mark,
        last_forced: number,
        repeats,
        gap_count: last.gap_count.saturating_add(u32::from(counts_gap)),
        ..last
    });
    stream.copy_revision = stream.revision;
}

/// Makes a bucket's tokens continue from `time_us`, if it has begun the epoch `mark`.
fn raise_fencing_tokens(stream: &mut pb::StreamRecord, mark: u64, time_us: u64) {
    let is_bucket = BucketName::with_history(spec_of(stream)).is_some();
    let epoch = stream.copy.as_mut().and_then(|copy| copy.epoch.as_mut());
    if let Some(epoch) = epoch.filter(|epoch| is_bucket && epoch.mark == mark) {
        epoch.fenced_from_us = epoch.fenced_from_us.max(time_us);
    }
}
