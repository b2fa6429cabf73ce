//! Decides when a name or subjects may pass from one stream to another.
//!
//! A node with a stale view of the catalog still publishes to the stream that used to have the name or subjects. Every
//! shard of that stream must therefore apply the change before another stream can take them over. Once a shard has
//! applied the change, it rejects the stale publishes.
//!
//! The shard's log is the only place through which all publishes pass, so the check is there:
//!
//! 1. A removal, an `undelete`, or an update that drops subjects raises the stream's `publish_revision`. Shards reject
//!    batches that were validated against an older revision.
//! 2. Each shard's leader writes the new settings to its log (`UpdateShard`), and reports to the catalog
//!    (`ShardsUpdated`).
//! 3. Until all shards have reported, a new stream with that name or those subjects stays in the state `creating`.
//!
//! A group that is down cannot be distinguished from one that is partitioned and still accepts publishes. The catalog
//! therefore stops waiting for a group only when its nodes are removed, or when the data of at least half of its
//! replicas is damaged or missing. That data may become readable again, so the group's `forgotten_shards` lists the
//! removed stream's shards, and its next leader deletes them first. Until then, a node with a stale catalog can still
//! publish to them. The same risk exists after `node remove --accept-loss`, if a group had just moved its replica off
//! the removed node and was partitioned before it could report the move.

use std::sync::Arc;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::stream_table::StreamTable;
use super::{MetaOutcome, MetaRejection, filters_of, is_live, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::{Filter, GroupId};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{StreamSpec, StreamState};

/// Returns the shards that have not yet applied the stream's last removal, restore, or update that dropped subjects.
/// These lagging shards may still accept publishes from nodes with a stale view of the catalog.
pub fn late_shards(stream: &pb::StreamRecord) -> impl Iterator<Item = &pb::ShardPlacement> {
    let late = move |place: &&pb::ShardPlacement| place.updated_revision < stream.publish_revision;
    stream.shards.iter().filter(late)
}

/// Returns whether any shard has not yet applied the stream's last removal, restore, or update that dropped subjects.
pub fn is_updating(stream: &pb::StreamRecord) -> bool {
    late_shards(stream).next().is_some()
}

/// Returns whether `other` used to have the name or a subject of `spec`, so that its lagging shards could accept
/// messages meant for the new stream.
fn may_take(other: &pb::StreamRecord, spec: &StreamSpec, filters: &[Filter]) -> bool {
    let theirs = spec_of(other);
    let is_removed = !is_live(other);
    let current = if is_removed { theirs.subjects.as_slice() } else { &[] };
    let mut former = current.iter().chain(&other.former_subjects);
    let overlaps = |text: &String| {
        let theirs = Filter::parse(text);
        theirs.is_ok_and(|theirs| filters.iter().any(|ours| ours.overlaps(&theirs)))
    };
    theirs.namespace == spec.namespace && ((is_removed && theirs.name == spec.name) || former.any(overlaps))
}

/// Checks whether a stream must wait before it takes the name and subjects of `spec`. If so, returns a message that
/// names the shard of the previous owner that has yet to release them.
///
/// `updating` lists the streams with [lagging shards](is_updating). Raft groups that have permanently lost their quorum
/// are ignored.
fn reuse_waits_for<'a>(
    stream_id: &str,
    spec: &StreamSpec,
    updating: impl IntoIterator<Item = &'a Arc<pb::StreamRecord>>,
    can_apply: impl Fn(GroupId) -> bool,
) -> Option<String> {
    let filters = filters_of(spec).unwrap_or_default();
    let others = updating.into_iter().filter(|other| other.stream_id != stream_id);
    let mut late = others.filter_map(|other| {
        let shard = late_shards(other).find(|place| can_apply(GroupId::new(place.group_id)))?;
        may_take(other, spec, &filters).then_some((other, shard))
    });
    let (other, shard) = late.next()?;
    Some(format!(
        "stream {:?} must wait for stream {:?} ({}), which had this name or some of these subjects: its shard {} in \
         group {} has not applied that change yet, and needs a quorum to do so",
        spec.name,
        spec_of(other).name,
        other.stream_id,
        shard.shard_id,
        shard.group_id
    ))
}

/// Like `reuse_waits_for`, for a stream that is about to become active. A restored stream also waits for its own shards
/// to apply the restore.
pub fn activation_waits_for<'a>(
    stream: &pb::StreamRecord,
    updating: impl IntoIterator<Item = &'a Arc<pb::StreamRecord>>,
    can_apply: impl Fn(GroupId) -> bool,
) -> Option<String> {
    let spec = spec_of(stream);
    let own = late_shards(stream).find(|place| can_apply(GroupId::new(place.group_id)));
    if let Some(shard) = own {
        return Some(format!(
            "stream {:?} must wait for its shard {} in group {}, which has not applied the last change yet, and \
             needs a quorum to do so",
            spec.name, shard.shard_id, shard.group_id
        ));
    }
    reuse_waits_for(&stream.stream_id, spec, updating, can_apply)
}

impl StreamTable {
    pub fn check_activation(
        &self,
        cluster: &ClusterState,
        nodes: &NodeTable,
        groups: &GroupTable,
        stream: &pb::StreamRecord,
    ) -> Result<(), MetaRejection> {
        if !cluster.has(FrozenRule::RevisionChecks) {
            return Ok(());
        }
        let wait = activation_waits_for(stream, self.updating(), |group| groups.can_apply(nodes, group));
        wait.map_or(Ok(()), |what| Err(MetaRejection::InFlight { what }))
    }

    /// Checks that the subjects that `new` adds to a stream have been released by every shard of their previous owner.
    pub fn check_added(
        &self,
        cluster: &ClusterState,
        nodes: &NodeTable,
        groups: &GroupTable,
        stream: &pb::StreamRecord,
        new: &StreamSpec,
    ) -> Result<(), MetaRejection> {
        let added = without(&new.subjects, &spec_of(stream).subjects);
        if added.is_empty() || !cluster.has(FrozenRule::RevisionChecks) {
            return Ok(());
        }
        let spec = StreamSpec {
            subjects: added,
            ..new.clone()
        };
        let wait = reuse_waits_for(&stream.stream_id, &spec, self.updating(), |group| {
            groups.can_apply(nodes, group)
        });
        wait.map_or(Ok(()), |what| Err(MetaRejection::InFlight { what }))
    }

    pub fn shards_updated(&mut self, sink: &mut dyn ShardSink, updated: &pb::ShardsUpdated) -> Applied {
        let known = self.by_id(&updated.stream_id)?;
        let mut stream = pb::StreamRecord::clone(&known);
        for place in &mut stream.shards {
            if updated.shard_ids.contains(&place.shard_id) {
                place.updated_revision = place.updated_revision.max(updated.revision.min(known.revision));
                place.is_pending = false;
            }
        }
        if !is_updating(&stream) {
            stream.former_subjects.clear();
        }
        if stream == *known {
            return Ok(Commit::Done(MetaOutcome::StreamUpdated(known)));
        }
        let stream = self.put(sink, stream);
        Ok(Commit::Revision(MetaOutcome::StreamUpdated(stream)))
    }
}

/// Returns the oldest stream revision for which shards will accept publishes, after an update that removes the
/// stream, restores it or drops subjects.
///
/// The value is unchanged for a stream that was never active, because no node can be publishing to it.
pub(super) fn next_publish_revision(cluster: &ClusterState, stream: &pb::StreamRecord) -> u64 {
    let was_active = stream.state() == StreamState::Active || stream.publish_revision > 0;
    if was_active && cluster.has(FrozenRule::RevisionChecks) {
        stream.next_revision()
    } else {
        stream.publish_revision
    }
}

/// Returns the stream's `publish_revision` and `former_subjects` after an update to `new`. They change only if the
/// update drops subjects, which other streams must then wait to reuse.
pub(super) fn lose_subjects(cluster: &ClusterState, stream: &pb::StreamRecord, new: &StreamSpec) -> (u64, Vec<String>) {
    let mut former = stream.former_subjects.clone();
    let lost = without(&spec_of(stream).subjects, &new.subjects);
    let revision = next_publish_revision(cluster, stream);
    if lost.is_empty() || revision == stream.publish_revision {
        return (stream.publish_revision, former);
    }
    former.extend(without(&lost, &stream.former_subjects));
    (revision, former)
}

fn without(filters: &[String], others: &[String]) -> Vec<String> {
    let rest = filters.iter().filter(|filter| !others.contains(filter));
    rest.cloned().collect()
}
