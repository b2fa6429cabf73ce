//! Moves a shard into a dedicated Raft group on the same nodes.
//!
//! A move has four steps: it is planned, the source group freezes the shard (*seal*), the target group takes it over
//! (*adopt*), and the move is marked done. Exactly one group owns the shard at any time, and the `group_id` in the
//! shard's placement names that group. See `docs/internals/placement.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::place::new_replicas;
use super::{MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::port::ShardSink;
use crate::model::{GroupId, NodeId, ShardId, StreamId};
use crate::wire::internal::v1::{self as pb, MoveStep};
use crate::wire::v1::StreamState;

type Outcome = Result<MetaOutcome, MetaRejection>;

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

impl MetaMachine {
    fn shard_of(&self, stream_id: &str, shard_id: u64) -> Result<(pb::StreamRecord, usize), MetaRejection> {
        let not_found = || MetaRejection::NotFound {
            name: format!("{stream_id} (shard {shard_id})"),
        };
        let id = StreamId::parse(stream_id).ok_or_else(not_found)?;
        let stream = pb::StreamRecord::clone(self.streams.get(&id).ok_or_else(not_found)?);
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
        self.put_stream(sink, stream)
    }

    pub(super) fn plan_shard_move(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        plan: &pb::PlanShardMove,
    ) -> Outcome {
        let (stream, at) = self.shard_of(&plan.stream_id, plan.shard_id)?;
        let Some(cluster) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
        if stream.state() != StreamState::Active {
            return Err(bad_change(format!("stream {} is not active", stream.stream_id)));
        }
        if stream.shards[at].moving.is_some() {
            return Err(MetaRejection::InFlight {
                what: format!("shard {} is already being moved", plan.shard_id),
            });
        }
        let from = self.known_group(stream.shards[at].group_id)?;
        self.check_stable(&from)?;
        self.check_not_target(&from)?;
        let to = cluster.next_group_id;
        cluster.next_group_id += 1;
        let spec = super::spec_of(&stream);
        let on: Vec<NodeId> = nodes(&from).into_iter().map(NodeId::new).collect();
        let group = pb::GroupRecord {
            group_id: to,
            replicas: new_replicas(&mut cluster, &on),
            replica_count: spec.replicas,
            placement: spec.placement.clone(),
            ..pb::GroupRecord::default()
        };
        self.put_group(sink, group);
        let move_id = cluster.next_move_id.max(1);
        cluster.next_move_id = move_id + 1;
        let moving = pb::ShardMove {
            move_id,
            from_group: from.group_id,
            to_group: to,
            step: MoveStep::Planned as i32,
            reason: plan.reason,
            started_us: time_us,
            ..pb::ShardMove::default()
        };
        let stream = self.put_move(sink, stream, at, Some(moving));
        self.put_cluster(sink, cluster);
        Ok(MetaOutcome::ShardMoving(stream))
    }

    /// Checks that a group is formed and has no membership change in progress. The membership must not change while a
    /// shard moves.
    fn check_stable(&self, group: &pb::GroupRecord) -> Result<(), MetaRejection> {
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
    fn check_not_target(&self, group: &pb::GroupRecord) -> Result<(), MetaRejection> {
        match self.moves.incoming(GroupId::new(group.group_id)) {
            None => Ok(()),
            Some(moving) => Err(MetaRejection::InFlight {
                what: format!(
                    "a shard is being moved from group {} to group {}",
                    moving.from_group, moving.to_group
                ),
            }),
        }
    }

    pub(super) fn shard_sealed(&mut self, sink: &mut dyn ShardSink, sealed: &pb::ShardSealed) -> Outcome {
        let (stream, at, mut moving) = self.moving(&sealed.stream_id, sealed.shard_id, sealed.move_id)?;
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
                return Ok(MetaOutcome::ShardMoving(Arc::new(stream)));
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
        self.raise_log_floor(sink, moving.from_group, seal.index)?;
        let stream = self.put_move(sink, stream, at, Some(moving));
        self.raise_revision(sink);
        Ok(MetaOutcome::ShardMoving(stream))
    }

    pub(super) fn shard_adopted(&mut self, sink: &mut dyn ShardSink, adopted: &pb::ShardAdopted) -> Outcome {
        let (mut stream, at, mut moving) = self.moving(&adopted.stream_id, adopted.shard_id, adopted.move_id)?;
        match moving.step() {
            MoveStep::Sealed => {}
            MoveStep::Adopted => {
                // Another leader has repeated the adoption. The repeat has no effect, but its log entry must not be
                // replayed by a new replica either, so `log_floor` must cover it.
                self.raise_log_floor(sink, moving.to_group, adopted.index)?;
                return Ok(MetaOutcome::ShardMoving(Arc::new(stream)));
            }
            MoveStep::Planned | MoveStep::GivenUp | MoveStep::Unspecified => {
                return Err(bad_change(format!(
                    "shard {} is not sealed: seal before adopt",
                    adopted.shard_id
                )));
            }
        }
        let mut from = self.known_group(moving.from_group)?;
        from.shards = from.shards.saturating_sub(1);
        self.put_group(sink, from);
        let mut to = self.known_group(moving.to_group)?;
        to.shards += 1;
        self.put_group(sink, to);
        self.raise_log_floor(sink, moving.to_group, adopted.index)?;
        moving.step = MoveStep::Adopted as i32;
        moving.adopt_index = adopted.index;
        stream.shards[at].group_id = moving.to_group;
        let stream = self.put_move(sink, stream, at, Some(moving));
        self.raise_revision(sink);
        Ok(MetaOutcome::ShardMoving(stream))
    }

    pub(super) fn shard_move_done(&mut self, sink: &mut dyn ShardSink, done: &pb::ShardMoveDone) -> Outcome {
        let (stream, at, moving) = self.moving(&done.stream_id, done.shard_id, done.move_id)?;
        if moving.step() != MoveStep::Adopted {
            return Err(bad_change(format!("shard {} is not adopted yet", done.shard_id)));
        }
        let stream = self.put_move(sink, stream, at, None);
        let from = GroupId::new(moving.from_group);
        self.drop_if_empty(sink, from);
        self.raise_revision(sink);
        Ok(MetaOutcome::ShardMoved {
            stream,
            from,
            to: GroupId::new(moving.to_group),
        })
    }

    /// Records the decision to abort a shard move. From now on, the catalog rejects any report that the source group
    /// has frozen the shard for this move.
    pub(super) fn give_up_shard_move(&mut self, sink: &mut dyn ShardSink, abort: &pb::GiveUpShardMove) -> Outcome {
        let (stream, at, mut moving) = self.moving(&abort.stream_id, abort.shard_id, abort.move_id)?;
        match moving.step() {
            MoveStep::Planned => {}
            MoveStep::GivenUp => return Ok(MetaOutcome::ShardMoving(Arc::new(stream))),
            MoveStep::Sealed | MoveStep::Adopted | MoveStep::Unspecified => {
                return Err(already_sealed(abort.shard_id, &moving));
            }
        }
        moving.step = MoveStep::GivenUp as i32;
        let stream = self.put_move(sink, stream, at, Some(moving));
        self.raise_revision(sink);
        Ok(MetaOutcome::ShardMoving(stream))
    }

    /// Removes an aborted shard move from the catalog. The proposing node guarantees that the source group has not
    /// frozen the shard and never will for this move.
    pub(super) fn abort_shard_move(&mut self, sink: &mut dyn ShardSink, abort: &pb::AbortShardMove) -> Outcome {
        let (stream, at, moving) = self.moving(&abort.stream_id, abort.shard_id, abort.move_id)?;
        match moving.step() {
            MoveStep::Planned | MoveStep::GivenUp => {}
            MoveStep::Sealed | MoveStep::Adopted | MoveStep::Unspecified => {
                return Err(already_sealed(abort.shard_id, &moving));
            }
        }
        let stream = self.put_move(sink, stream, at, None);
        let to = GroupId::new(moving.to_group);
        self.drop_if_empty(sink, to);
        self.raise_revision(sink);
        Ok(MetaOutcome::ShardMoved {
            stream,
            from: to,
            to: GroupId::new(moving.from_group),
        })
    }

    /// Ends the shard moves of a removed stream if their Raft groups have permanently lost their quorum and cannot
    /// complete them. Fails if the stream has any other move in progress.
    ///
    /// The catalog does not record unrecoverable replicas. From cluster version 4, the proposer therefore lists a shard
    /// in `left_shards` if either group of its move is lost.
    pub(super) fn end_lost_moves(
        &mut self,
        sink: &mut dyn ShardSink,
        mut stream: Arc<pb::StreamRecord>,
        left_shards: &[u64],
    ) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let is_lost = |group| {
            let group = self.groups.get(&GroupId::new(group));
            group.is_none_or(|group| self.is_lost(group))
        };
        let may_end = |shard: &ShardId, moving: &pb::ShardMove| {
            (is_lost(moving.from_group) && is_lost(moving.to_group))
                || (Feature::EndPartlyLostMoves.is_active(self.cluster_version()) && left_shards.contains(&shard.get()))
        };
        if let Some((shard, _)) = moves(&stream)
            .find(|(shard, moving)| !Feature::EndLostMoves.is_active(self.cluster_version()) || !may_end(shard, moving))
        {
            return Err(MetaRejection::InFlight {
                what: format!("shard {shard} is being moved to another group"),
            });
        }
        for at in 0..stream.shards.len() {
            let Some(moving) = stream.shards[at].moving else {
                continue;
            };
            stream = self.put_move(sink, pb::StreamRecord::clone(&stream), at, None);
            for group in [moving.from_group, moving.to_group] {
                self.drop_if_empty(sink, GroupId::new(group));
            }
        }
        Ok(stream)
    }

    /// Removes a dedicated group that has no shards and no move in progress.
    fn drop_if_empty(&mut self, sink: &mut dyn ShardSink, id: GroupId) {
        let empty = |group: &pb::GroupRecord| group.shards == 0 && !group.pooled;
        if self.groups.get(&id).is_some_and(|group| empty(group)) && self.moves.shard_in(id).is_none() {
            self.drop_group(sink, id);
        }
    }

    fn raise_log_floor(&mut self, sink: &mut dyn ShardSink, group: u64, index: u64) -> Result<(), MetaRejection> {
        let mut group = self.known_group(group)?;
        group.log_floor = group.log_floor.max(index);
        self.put_group(sink, group);
        Ok(())
    }

    /// Returns a shard of `stream` that is being moved, if any.
    pub(super) fn moving_shard(&self, stream: &pb::StreamRecord) -> Option<ShardId> {
        moves(stream).next().map(|(shard, _)| shard)
    }
}

fn moves(stream: &pb::StreamRecord) -> impl Iterator<Item = (ShardId, &pb::ShardMove)> {
    stream
        .shards
        .iter()
        .filter_map(|place| Some((ShardId::new(place.shard_id), place.moving.as_ref()?)))
}
