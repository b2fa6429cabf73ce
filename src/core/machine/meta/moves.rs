//! Moves shards into a new Raft group on the same nodes.
//!
//! A move has four steps: it is planned, the source group freezes the shard (*seal*), the target group takes it over
//! (*adopt*), and the move is marked done. Exactly one group owns the shard at any time, and the `group_id` in the
//! shard's placement names that group.
//!
//! The report of the seal commits the move. The move ends when every live replica has purged its log past the seal and
//! the adoption, and neither group can change its members until then. A new replica must never replay either entry,
//! because it could overwrite the shard while another group owns it. Each group therefore records the index of its
//! latest seal or adoption as `log_floor`, up to which a new replica needs a snapshot.
//!
//! # Why every replica must confirm the seal
//!
//! A node that missed the seal could later receive a snapshot without the shard, and would have nothing to adopt. A
//! snapshot that still has the shard could overwrite a newer, adopted copy. Four rules prevent both cases:
//!
//! 1. Every replica, including learners, must flush the seal. Only replicas on removed nodes are exempt.
//! 2. The move is aborted if a replica does not confirm in time, and the source group then unseals the shard. The shard
//!    remembers the ID of the aborted move, so a delayed seal has no effect.
//! 3. A node keeps a sealed shard that a local replica has yet to adopt, even when it installs a snapshot or deletes
//!    the source replica.
//! 4. A group sends no snapshot while it has a sealed shard whose move has not been aborted.
//!
//! The cost is that a shard cannot leave its group while one of the group's nodes is offline. During a move, publishes
//! pause for two flushes, or for a few seconds if a node fails at that moment.
//!
//! | Rejected alternative | Reason |
//! |---|---|
//! | Confirm with a majority | A replica could still miss the seal. |
//! | Keep the source log until all replicas have adopted | An offline node would block log purges indefinitely. |
//! | Fetch a missed shard from the target group | Copies would still be lost, and readers could see older data. |
//! | Copy the shard between the groups | It doubles the data, and creates two owners. |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::place::{FILLED_GROUP_SHARDS, new_replicas};
use super::stream_table::StreamTable;
use super::{MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::{GroupId, NodeId, ShardId, StreamId};
use crate::wire::internal::v1::{self as pb, MoveStep};
use crate::wire::v1::StreamState;

fn bad_change(why: impl Into<String>) -> MetaRejection {
    MetaRejection::BadChange { why: why.into() }
}

fn already_sealed(shard: u64, moving: &pb::ShardMove) -> MetaRejection {
    bad_change(format!(
        "shard {shard} is sealed: its move to group {} can no longer be aborted",
        moving.to_group
    ))
}

fn nodes(group: &pb::GroupRecord) -> BTreeSet<u64> {
    group.replicas.iter().map(|replica| replica.node_id).collect()
}

fn new_move(
    cluster: &mut pb::ClusterRecord,
    from: &pb::GroupRecord,
    to: &pb::GroupRecord,
    time_us: u64,
) -> pb::ShardMove {
    let move_id = cluster.next_move_id.max(1);
    cluster.next_move_id = move_id + 1;
    pb::ShardMove {
        move_id,
        from_group: from.group_id,
        to_group: to.group_id,
        step: MoveStep::Planned as i32,
        reason: pb::ChangeReason::Balance as i32,
        started_us: time_us,
        ..pb::ShardMove::default()
    }
}

/// The shard moves in progress, by source group and by target group.
#[derive(Debug, Default)]
pub(super) struct MoveIndex(BTreeMap<GroupId, BTreeMap<ShardId, pb::ShardMove>>);

impl MoveIndex {
    /// Returns a shard that is being moved from or to `group`, if any.
    pub fn shard_in(&self, group: GroupId) -> Option<ShardId> {
        self.0.get(&group)?.keys().next().copied()
    }

    /// Adds the moves in a stream's record to the index.
    pub fn insert(&mut self, stream: &pb::StreamRecord) {
        for (shard, moving) in moves(stream) {
            for group in [moving.from_group, moving.to_group] {
                self.0.entry(GroupId::new(group)).or_default().insert(shard, *moving);
            }
        }
    }

    pub fn remove(&mut self, stream: &pb::StreamRecord) {
        for (shard, moving) in moves(stream) {
            for group in [moving.from_group, moving.to_group].map(GroupId::new) {
                let Some(shards) = self.0.get_mut(&group) else {
                    continue;
                };
                shards.remove(&shard);
                if shards.is_empty() {
                    self.0.remove(&group);
                }
            }
        }
    }

    /// Returns a move whose target is `group`, if any.
    fn incoming(&self, group: GroupId) -> Option<&pb::ShardMove> {
        self.0
            .get(&group)?
            .values()
            .find(|moving| moving.to_group == group.get())
    }
}

/// Applies the steps of shard moves, which change a stream and two groups.
pub(super) struct ShardMover<'a> {
    cluster: &'a ClusterState,
    nodes: &'a NodeTable,
    groups: &'a mut GroupTable,
    streams: &'a mut StreamTable,
}

impl MetaMachine {
    pub(super) fn mover(&mut self) -> ShardMover<'_> {
        ShardMover {
            cluster: &self.cluster,
            nodes: &self.nodes,
            groups: &mut self.groups,
            streams: &mut self.streams,
        }
    }
}

impl StreamTable {
    fn shard_of(&self, stream_id: &str, shard_id: u64) -> Result<(pb::StreamRecord, usize), MetaRejection> {
        let not_found = || MetaRejection::NotFound {
            name: format!("{stream_id} (shard {shard_id})"),
        };
        let id = StreamId::parse(stream_id).ok_or_else(not_found)?;
        let stream = pb::StreamRecord::clone(self.get(id).ok_or_else(not_found)?);
        let at = stream.shards.iter().position(|place| place.shard_id == shard_id);
        Ok((stream, at.ok_or_else(not_found)?))
    }

    /// Returns the stream's record, the shard's position in that record, and the shard's move. Fails unless the move
    /// has the ID `move_id`.
    fn moving(
        &self,
        stream_id: &str,
        shard_id: u64,
        move_id: u64,
    ) -> Result<(pb::StreamRecord, usize, pb::ShardMove), MetaRejection> {
        let (stream, at) = self.shard_of(stream_id, shard_id)?;
        let found = stream.shards[at].moving;
        let actual = found.as_ref().map_or(0, |moving| moving.move_id);
        let moving = found
            .filter(|moving| moving.move_id == move_id)
            .ok_or_else(|| MetaRejection::StaleEpoch {
                what: format!("the move of shard {shard_id}"),
                actual,
            })?;
        Ok((stream, at, moving))
    }

    fn put_move(
        &mut self,
        sink: &mut dyn ShardSink,
        mut stream: pb::StreamRecord,
        at: usize,
        moving: Option<pb::ShardMove>,
    ) -> Arc<pb::StreamRecord> {
        stream.shards[at].moving = moving;
        self.put(sink, stream)
    }
}

impl ShardMover<'_> {
    pub fn plan(&mut self, sink: &mut dyn ShardSink, time_us: u64, plan: &pb::PlanShardMove) -> Applied {
        let (stream, at) = self.streams.shard_of(&plan.stream_id, plan.shard_id)?;
        let mut cluster = self.cluster.edit()?;
        if stream.state() != StreamState::Active {
            return Err(bad_change(format!("stream {} is not active", stream.stream_id)));
        }
        if stream.shards[at].is_pending {
            return Err(MetaRejection::InFlight {
                what: format!("shard {} is being created", plan.shard_id),
            });
        }
        if stream.shards[at].moving.is_some() {
            return Err(MetaRejection::InFlight {
                what: format!("shard {} is already being moved", plan.shard_id),
            });
        }
        let from = self.groups.edit(stream.shards[at].group_id)?;
        let spec = super::spec_of(&stream);
        let to = pb::GroupRecord {
            replica_count: spec.replicas,
            placement: spec.placement.clone(),
            ..self.new_target(&mut cluster, &from)?
        };
        let moving = pb::ShardMove {
            reason: plan.reason,
            ..new_move(&mut cluster, &from, &to, time_us)
        };
        self.groups.put(sink, to);
        let stream = self.streams.put_move(sink, stream, at, Some(moving));
        Ok(Commit::Record(cluster, MetaOutcome::ShardMoving(stream)))
    }

    /// Adds a group to a pool, and starts moving every second shard of another group to it.
    pub fn split(&mut self, sink: &mut dyn ShardSink, time_us: u64, split: &pb::SplitGroup) -> Applied {
        self.cluster.require(FrozenRule::GroupSplits)?;
        let (mut cluster, from) = (self.cluster.edit()?, self.groups.edit(split.group_id)?);
        if !from.pooled || from.replica_count < 2 {
            return Err(bad_change(format!(
                "group {} is not a replicated pooled group",
                from.group_id
            )));
        }
        if let Some(shard) = self.streams.moves().shard_in(GroupId::new(from.group_id)) {
            return Err(MetaRejection::InFlight {
                what: format!("shard {shard} is already being moved"),
            });
        }
        let to = pb::GroupRecord {
            pooled: true,
            ..self.new_target(&mut cluster, &from)?
        };
        let mut shards = BTreeMap::new();
        for stream in self
            .streams
            .iter()
            .filter(|stream| stream.state() == StreamState::Active)
        {
            let existing = stream.shards.iter().filter(|place| !place.is_pending);
            let here = existing.filter(|place| place.group_id == from.group_id);
            shards.extend(here.map(|place| (place.shard_id, &stream.stream_id)));
        }
        let leaving = shards.into_iter().take(FILLED_GROUP_SHARDS as usize).skip(1).step_by(2);
        for (shard, stream) in Vec::from_iter(leaving.map(|(shard, stream)| (shard, stream.clone()))) {
            let (stream, at) = self.streams.shard_of(&stream, shard)?;
            self.streams
                .put_move(sink, stream, at, Some(new_move(&mut cluster, &from, &to, time_us)));
        }
        cluster.pool_groups.push(to.group_id);
        self.groups.put(sink, to);
        Ok(Commit::Cluster(cluster))
    }

    /// Returns a new group on the nodes of `from`.
    ///
    /// A target is always created by the entry that plans its moves. A node can then recognise a move that a rescue has
    /// rolled back, because the catalog does not know the target either.
    fn new_target(
        &self,
        cluster: &mut pb::ClusterRecord,
        from: &pb::GroupRecord,
    ) -> Result<pb::GroupRecord, MetaRejection> {
        check_stable(from)?;
        check_not_target(self.streams, from)?;
        let group_id = cluster.next_group_id;
        cluster.next_group_id += 1;
        let on: Vec<NodeId> = nodes(from).into_iter().map(NodeId::new).collect();
        Ok(pb::GroupRecord {
            group_id,
            replicas: new_replicas(cluster, &on),
            replica_count: from.replica_count,
            placement: from.placement.clone(),
            ..pb::GroupRecord::default()
        })
    }

    pub fn sealed(&mut self, sink: &mut dyn ShardSink, sealed: &pb::ShardSealed) -> Applied {
        let (stream, at, mut moving) = self
            .streams
            .moving(&sealed.stream_id, sealed.shard_id, sealed.move_id)?;
        let seal = sealed
            .seal
            .as_ref()
            .ok_or_else(|| bad_change("the report contains no seal"))?;
        match moving.step() {
            MoveStep::Planned => {}
            MoveStep::GivenUp => {
                return Err(bad_change(format!("the move of shard {} was aborted", sealed.shard_id)));
            }
            MoveStep::Sealed | MoveStep::Adopted if moving.seal.as_ref() == Some(seal) => {
                return Ok(Commit::Done(MetaOutcome::ShardMoving(Arc::new(stream))));
            }
            MoveStep::Sealed | MoveStep::Adopted | MoveStep::Unspecified => {
                return Err(bad_change(format!(
                    "shard {} already has a different seal",
                    sealed.shard_id
                )));
            }
        }
        moving.step = MoveStep::Sealed as i32;
        moving.seal = Some(*seal);
        self.groups.raise_log_floor(sink, moving.from_group, seal.index)?;
        let stream = self.streams.put_move(sink, stream, at, Some(moving));
        Ok(Commit::Revision(MetaOutcome::ShardMoving(stream)))
    }

    pub fn adopted(&mut self, sink: &mut dyn ShardSink, adopted: &pb::ShardAdopted) -> Applied {
        let (mut stream, at, mut moving) =
            self.streams
                .moving(&adopted.stream_id, adopted.shard_id, adopted.move_id)?;
        match moving.step() {
            MoveStep::Sealed => {}
            MoveStep::Adopted => {
                // Another leader has repeated the adoption. The repeat has no effect, but its log entry must not be
                // replayed by a new replica either, so `log_floor` must cover it.
                self.groups.raise_log_floor(sink, moving.to_group, adopted.index)?;
                return Ok(Commit::Done(MetaOutcome::ShardMoving(Arc::new(stream))));
            }
            MoveStep::Planned | MoveStep::GivenUp | MoveStep::Unspecified => {
                return Err(bad_change(format!(
                    "shard {} is not sealed: seal before adopt",
                    adopted.shard_id
                )));
            }
        }
        let mut from = self.groups.edit(moving.from_group)?;
        from.shards = from.shards.saturating_sub(1);
        self.groups.put(sink, from);
        let mut to = self.groups.edit(moving.to_group)?;
        to.shards += 1;
        self.groups.put(sink, to);
        self.groups.raise_log_floor(sink, moving.to_group, adopted.index)?;
        moving.step = MoveStep::Adopted as i32;
        moving.adopt_index = adopted.index;
        stream.shards[at].group_id = moving.to_group;
        let stream = self.streams.put_move(sink, stream, at, Some(moving));
        Ok(Commit::Revision(MetaOutcome::ShardMoving(stream)))
    }

    pub fn done(&mut self, sink: &mut dyn ShardSink, done: &pb::ShardMoveDone) -> Applied {
        let (stream, at, moving) = self.streams.moving(&done.stream_id, done.shard_id, done.move_id)?;
        if moving.step() != MoveStep::Adopted {
            return Err(bad_change(format!("shard {} is not adopted yet", done.shard_id)));
        }
        let stream = self.streams.put_move(sink, stream, at, None);
        let from = GroupId::new(moving.from_group);
        self.groups.delete_if_empty(sink, self.streams, from);
        Ok(Commit::Revision(MetaOutcome::ShardMoved {
            stream,
            from,
            to: GroupId::new(moving.to_group),
        }))
    }

    /// Records the decision to abort a shard move. From now on, the catalog rejects any report that the source group
    /// has frozen the shard for this move.
    pub fn give_up(&mut self, sink: &mut dyn ShardSink, abort: &pb::GiveUpShardMove) -> Applied {
        let (stream, at, mut moving) = self.streams.moving(&abort.stream_id, abort.shard_id, abort.move_id)?;
        match moving.step() {
            MoveStep::Planned => {}
            MoveStep::GivenUp => return Ok(Commit::Done(MetaOutcome::ShardMoving(Arc::new(stream)))),
            MoveStep::Sealed | MoveStep::Adopted | MoveStep::Unspecified => {
                return Err(already_sealed(abort.shard_id, &moving));
            }
        }
        moving.step = MoveStep::GivenUp as i32;
        let stream = self.streams.put_move(sink, stream, at, Some(moving));
        Ok(Commit::Revision(MetaOutcome::ShardMoving(stream)))
    }

    /// Removes an aborted shard move from the catalog. The proposing node guarantees that the source group has not
    /// frozen the shard and never will for this move.
    pub fn abort(&mut self, sink: &mut dyn ShardSink, abort: &pb::AbortShardMove) -> Applied {
        let (stream, at, moving) = self.streams.moving(&abort.stream_id, abort.shard_id, abort.move_id)?;
        match moving.step() {
            MoveStep::Planned | MoveStep::GivenUp => {}
            MoveStep::Sealed | MoveStep::Adopted | MoveStep::Unspecified => {
                return Err(already_sealed(abort.shard_id, &moving));
            }
        }
        let mut cluster = self.cluster.edit()?;
        let stream = self.streams.put_move(sink, stream, at, None);
        let to = GroupId::new(moving.to_group);
        // A pooled target is deleted too, so that the pool has room for another split.
        if self.groups.get(to).is_some_and(|group| group.shards == 0) && self.streams.moves().shard_in(to).is_none() {
            self.groups.delete(sink, to);
            cluster.pool_groups.retain(|id| *id != moving.to_group);
        }
        Ok(Commit::Record(
            cluster,
            MetaOutcome::ShardMoved {
                stream,
                from: to,
                to: GroupId::new(moving.from_group),
            },
        ))
    }

    /// Ends the shard moves of a removed stream if their Raft groups have permanently lost their quorum and cannot
    /// complete them. Fails if the stream has any other move in progress.
    ///
    /// The catalog does not record unrecoverable replicas. From cluster version 4, the proposer therefore lists a shard
    /// in `left_shards` if either group of its move is lost.
    pub fn end_lost_moves(
        &mut self,
        sink: &mut dyn ShardSink,
        mut stream: Arc<pb::StreamRecord>,
        left_shards: &[u64],
    ) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let is_lost = |group| {
            let group = self.groups.get(GroupId::new(group));
            group.is_none_or(|group| self.nodes.has_lost(group))
        };
        let may_end = |shard: &ShardId, moving: &pb::ShardMove| {
            (is_lost(moving.from_group) && is_lost(moving.to_group))
                || (self.cluster.has(FrozenRule::EndPartlyLostMoves) && left_shards.contains(&shard.get()))
        };
        if let Some((shard, _)) = moves(&stream)
            .find(|(shard, moving)| !self.cluster.has(FrozenRule::EndLostMoves) || !may_end(shard, moving))
        {
            return Err(MetaRejection::InFlight {
                what: format!("shard {shard} is being moved to another group"),
            });
        }
        for at in 0..stream.shards.len() {
            let Some(moving) = stream.shards[at].moving else {
                continue;
            };
            stream = self.streams.put_move(sink, pb::StreamRecord::clone(&stream), at, None);
            for group in [moving.from_group, moving.to_group] {
                self.groups.delete_if_empty(sink, self.streams, GroupId::new(group));
            }
        }
        Ok(stream)
    }
}

impl GroupTable {
    /// Removes a dedicated group that has no shards and no move in progress.
    fn delete_if_empty(&mut self, sink: &mut dyn ShardSink, streams: &StreamTable, id: GroupId) {
        let empty = |group: &pb::GroupRecord| group.shards == 0 && !group.pooled;
        if self.get(id).is_some_and(|group| empty(group)) && streams.moves().shard_in(id).is_none() {
            self.delete(sink, id);
        }
    }

    fn raise_log_floor(&mut self, sink: &mut dyn ShardSink, group: u64, index: u64) -> Result<(), MetaRejection> {
        let mut group = self.edit(group)?;
        group.log_floor = group.log_floor.max(index);
        self.put(sink, group);
        Ok(())
    }
}

/// Checks that a group is formed and has no membership change in progress. The membership must not change while a
/// shard moves.
fn check_stable(group: &pb::GroupRecord) -> Result<(), MetaRejection> {
    if group.change.is_some() || !group.formed {
        return Err(MetaRejection::InFlight {
            what: format!(
                "group {} is not formed, or has a membership change in progress",
                group.group_id
            ),
        });
    }
    Ok(())
}

/// Checks that `group` is not the target of a move.
///
/// A group is never a source and a target at the same time. A source group may be unable to send snapshots while a
/// shard is leaving it. A target group must remain able to send them, so that two groups cannot block each other.
fn check_not_target(streams: &StreamTable, group: &pb::GroupRecord) -> Result<(), MetaRejection> {
    match streams.moves().incoming(GroupId::new(group.group_id)) {
        None => Ok(()),
        Some(moving) => Err(MetaRejection::InFlight {
            what: format!(
                "a shard is being moved from group {} to group {}",
                moving.from_group, moving.to_group
            ),
        }),
    }
}

/// Returns a shard of `stream` that is being moved, if any.
pub(super) fn moving_shard(stream: &pb::StreamRecord) -> Option<ShardId> {
    moves(stream).next().map(|(shard, _)| shard)
}

fn moves(stream: &pb::StreamRecord) -> impl Iterator<Item = (ShardId, &pb::ShardMove)> {
    stream
        .shards
        .iter()
        .filter_map(|place| Some((ShardId::new(place.shard_id), place.moving.as_ref()?)))
}
