//! Random shard moves between groups. Models the catalog's move records and the proposals of the control plane's move
//! executor, across leader changes.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::machine::GroupOutcome;
use mainstem::model::{GroupId, LogIndex, ShardId};
use mainstem::raft::Applied;
use mainstem_core::wire::internal as pb;
use pb::group_command::Op;

use super::clients::command;
use crate::env::net::{MS, NodeNo};
use crate::invariants::{Verdict, violation};
use crate::requests::{Request, Response};
use crate::world::{Event, Requester, World};

/// A model of the catalog's records of shards and moves.
#[derive(Debug, Default)]
pub struct Catalog {
    pub owners: BTreeMap<ShardId, GroupId>,
    pub moving: BTreeMap<ShardId, Moving>,
    /// Log floor of each group. No replica may be initialised from entries at or below it.
    pub floors: BTreeMap<GroupId, LogIndex>,
    /// Number of adoptions so far.
    pub adoptions: u64,
    /// Moves for which the response to the first adoption entry has arrived.
    pub first_adoptions: BTreeSet<(ShardId, u64)>,
    /// Aborted moves, which leaders with a stale catalog may still try to execute.
    aborted: Vec<(ShardId, Moving)>,
    last_move: u64,
}

#[derive(Debug, Clone, Copy)]
pub struct Moving {
    pub id: u64,
    pub from: GroupId,
    pub to: GroupId,
    pub step: Step,
    /// No request is sent before this time.
    busy_until: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Planned,
    /// Sealed. `pending` has a bit for each node that has not yet confirmed flushing the seal.
    Flushing {
        seal: pb::Seal,
        pending: u64,
        until: u64,
    },
    /// The move was aborted, and the shard stays.
    Aborted,
    /// The move was committed, and the shard will be adopted.
    Sealed(pb::Seal),
    Adopted(pb::Seal),
}

impl Catalog {
    /// Returns a group's log floor.
    pub fn floor(&self, group: GroupId) -> LogIndex {
        self.floors.get(&group).copied().unwrap_or_default()
    }

    fn raise(&mut self, group: GroupId, to: u64) {
        let floor = self.floors.entry(group).or_default();
        *floor = (*floor).max(LogIndex::new(to));
    }

    /// Returns whether a shard is moving from or to the group. Its membership is frozen in that case.
    pub fn has_moves(&self, group: GroupId) -> bool {
        self.moving.values().any(|m| m.from == group || m.to == group)
    }
}

fn seal(shard: ShardId, moving: &Moving) -> Request {
    Request::Propose(command(Op::SealShard(pb::SealShard {
        shard_id: shard.get(),
        to_group: moving.to.get(),
        move_id: moving.id,
    })))
}

fn unseal(shard: ShardId, moving: &Moving) -> Request {
    Request::Propose(command(Op::UnsealShard(pb::UnsealShard {
        update: None,
        shard_id: shard.get(),
        move_id: moving.id,
    })))
}

fn adopt(shard: ShardId, moving: &Moving, seal: pb::Seal) -> Request {
    Request::Propose(command(Op::AdoptShard(pb::AdoptShard {
        update: None,
        shard_id: shard.get(),
        from_group: moving.from.get(),
        move_id: moving.id,
        seal: Some(seal),
    })))
}

impl World {
    /// Advances each shard's move and schedules the next step.
    pub fn move_shards(&mut self) -> Verdict {
        let next = self.now + self.rng.range(20, 300) * MS;
        self.at(next, Event::Move);
        // Each node sees catalog updates after its own delay.
        for no in 1..=self.scenario.nodes {
            if self.rng.one_in(2) {
                self.update_floors(no);
            }
        }
        for shard in self.shards.clone() {
            match self.catalog.moving.get(&shard).copied() {
                None => self.begin_move(shard),
                Some(moving) => self.advance_move(shard, moving)?,
            }
        }
        self.send_stale_seal()
    }

    /// Simulates a leader with a stale catalog that proposes the seal of a long-aborted move.
    fn send_stale_seal(&mut self) -> Verdict {
        if self.catalog.aborted.is_empty() || !self.rng.one_in(10) {
            return Ok(());
        }
        let (shard, moving) = *self.rng.pick(&self.catalog.aborted);
        let Some(no) = self.leader(moving.from) else {
            return Ok(());
        };
        self.note(format_args!("n{no} receives a stale seal: {shard} move {}", moving.id));
        self.request(
            no,
            moving.from,
            seal(shard, &moving),
            Requester::StaleSeal(shard, moving.id),
        )
        .map(drop)
    }

    /// Checks that a stale seal had no effect.
    pub fn on_stale_seal_reply(&mut self, shard: ShardId, move_id: u64, reply: &Response) -> Verdict {
        if let Response::Applied(index, _, Applied::Command(outcome)) = reply
            && matches!(outcome, GroupOutcome::Sealed { .. } | GroupOutcome::Adopted { .. })
            && self.catalog.moving.get(&shard).is_none_or(|m| m.id != move_id)
        {
            let what = format!("{shard} move {move_id}, which was aborted, #{index}: {outcome:?}");
            return Err(violation("a stale seal has no effect", what));
        }
        Ok(())
    }

    /// Handles a node's response to a request to flush the seal.
    pub fn on_flush_reply(&mut self, shard: ShardId, move_id: u64, no: NodeNo, reply: &Response) {
        if let Some(moving) = self.catalog.moving.get_mut(&shard).filter(|m| m.id == move_id)
            && let Step::Flushing { pending: lacks, .. } = &mut moving.step
            && *reply == Response::Done
        {
            *lacks &= !(1 << no);
        }
    }

    /// Commits the move once every node has flushed the seal, or aborts it after `until`.
    fn decide(&mut self, shard: ShardId, moving: Moving, seal: pb::Seal, pending: u64, until: u64) -> Verdict {
        let step = match pending {
            0 => {
                self.catalog.raise(moving.from, seal.index);
                Step::Sealed(seal)
            }
            _ if self.now >= until => Step::Aborted,
            _ => {
                for no in (1..=self.scenario.nodes).filter(|no| pending & (1 << no) != 0) {
                    let ask = Request::Flush(LogIndex::new(seal.index));
                    self.request(no, moving.from, ask, Requester::Flush(shard, moving.id, no))?;
                }
                return Ok(());
            }
        };
        self.note(format_args!("{shard} move {}: {step:?}", moving.id));
        self.catalog.moving.insert(shard, Moving { step, ..moving });
        Ok(())
    }

    fn update_floors(&self, no: NodeNo) {
        let Some(run) = &self.nodes[no - 1].run else { return };
        for group in run.groups.all() {
            group.set_floor(self.catalog.floor(group.id));
        }
    }

    /// Returns the nodes that should run a replica of the group.
    pub fn nodes_of(&self, group: GroupId) -> BTreeSet<NodeNo> {
        let has = |no: &NodeNo| {
            self.nodes[no - 1]
                .assignments
                .iter()
                .any(|w| w.group == group && !w.is_removed)
        };
        (1..=self.scenario.nodes).filter(has).collect()
    }

    fn begin_move(&mut self, shard: ShardId) {
        if self.quiet || !self.rng.one_in(5) {
            return;
        }
        let from = self.catalog.owners.get(&shard).copied();
        let Some(from) = from.filter(|from| !self.swaps.contains_key(from)) else {
            return;
        };
        let candidates: Vec<GroupId> = (self.scenario.groups.iter().map(|(group, _)| *group))
            .filter(|to| *to != from && !self.swaps.contains_key(to))
            .filter(|to| self.nodes_of(*to) == self.nodes_of(from))
            // As in the real catalog, a group cannot be a source and a target at the same time.
            .filter(|to| !(self.catalog.moving.values()).any(|m| m.to == from || m.from == *to))
            .collect();
        if candidates.is_empty() {
            return;
        }
        self.catalog.last_move += 1;
        let moving = Moving {
            id: self.catalog.last_move,
            from,
            to: *self.rng.pick(&candidates),
            step: Step::Planned,
            busy_until: 0,
        };
        self.note(format_args!(
            "{shard} starts moving from {from} to {}, move {}",
            moving.to, moving.id
        ));
        self.catalog.moving.insert(shard, moving);
    }

    fn advance_move(&mut self, shard: ShardId, moving: Moving) -> Verdict {
        let (by, ask) = match moving.step {
            Step::Planned => {
                let Some(no) = self.leader(moving.from) else {
                    return Ok(());
                };
                // The shard rejects writes once it is sealed, so the target group must be ready first.
                let candidate = self.nodes[no - 1].group(moving.to);
                if candidate.is_none_or(|candidate| candidate.status().leader.is_none()) {
                    return Ok(());
                }
                (moving.from, seal(shard, &moving))
            }
            Step::Flushing {
                seal,
                pending: lacks,
                until,
            } => return self.decide(shard, moving, seal, lacks, until),
            // A leader with a stale catalog seals the shard again.
            Step::Aborted if self.rng.one_in(3) => (moving.from, seal(shard, &moving)),
            Step::Aborted => (moving.from, unseal(shard, &moving)),
            Step::Sealed(sealed) => (moving.to, adopt(shard, &moving, sealed)),
            Step::Adopted(sealed) => {
                if self.is_below_floor(moving.from) || self.is_below_floor(moving.to) {
                    // A leader with a stale catalog repeats the adoption.
                    if self.now >= moving.busy_until && self.rng.one_in(4) {
                        let ask = adopt(shard, &moving, sealed);
                        self.send_move_request(shard, moving, moving.to, ask)?;
                    }
                    return Ok(());
                }
                self.note(format_args!("{shard}: move {} is complete", moving.id));
                self.catalog.moving.remove(&shard);
                return Ok(());
            }
        };
        if self.now < moving.busy_until {
            return Ok(());
        }
        self.send_move_request(shard, moving, by, ask)
    }

    fn send_move_request(&mut self, shard: ShardId, moving: Moving, by: GroupId, request: Request) -> Verdict {
        let Some(no) = self.leader(by) else { return Ok(()) };
        // This can be shorter than a response takes, so the next leader sometimes repeats a request that is still in
        // flight.
        let busy = self.now + self.rng.range(100, 1_500) * MS;
        if let Some(known) = self.catalog.moving.get_mut(&shard) {
            known.busy_until = busy;
        }
        self.note(format_args!(
            "n{no} receives: {shard} move {}, {:?}",
            moving.id, moving.step
        ));
        self.request(no, by, request, Requester::Move(shard, moving.id))
            .map(drop)
    }

    /// Returns whether a running replica of the group still has its last seal or adoption in its log.
    fn is_below_floor(&self, group: GroupId) -> bool {
        let floor = self.catalog.floor(group).get();
        let replicas = self.nodes.iter().filter_map(|node| node.group(group));
        let mut purged = replicas.map(|replica| replica.log().purged().map_or(0, |id| id.index));
        purged.any(|purged| purged < floor)
    }

    /// Handles the response to a seal, unseal or adoption.
    pub fn on_move_reply(&mut self, shard: ShardId, move_id: u64, reply: &Response) -> Verdict {
        let Response::Applied(index, _, applied) = reply else {
            self.note(format_args!("{shard} move {move_id}: {reply:?}"));
            return Ok(());
        };
        self.note(format_args!("{shard} move {move_id}: #{index} {applied:?}"));
        let Some(moving) = self.catalog.moving.get(&shard).copied().filter(|m| m.id == move_id) else {
            return Ok(());
        };
        let step = match (moving.step, applied) {
            (step, Applied::Command(GroupOutcome::Sealed { tail, digest, .. })) => {
                let sealed = pb::Seal {
                    index: *index,
                    tail: tail.get(),
                    digest: *digest,
                };
                let acked = self.invariants.durability.tail(shard);
                if step == Step::Planned {
                    self.invariants.seal_before_adopt.sealed(shard, move_id, *tail, acked)?;
                    let nodes = self.nodes_of(moving.from);
                    Step::Flushing {
                        seal: sealed,
                        pending: nodes.iter().map(|no| 1u64 << no).sum(),
                        until: self.now + self.rng.range(200, 2_000) * MS,
                    }
                } else {
                    let (Step::Flushing { seal: first, .. } | Step::Sealed(first) | Step::Adopted(first)) = step else {
                        return Ok(());
                    };
                    if (first.tail, first.digest) != (sealed.tail, sealed.digest) {
                        let what = format!("{shard} move {move_id}: {first:?} and {sealed:?}");
                        return Err(violation("a repeated seal has the same result", what));
                    }
                    return Ok(());
                }
            }
            (Step::Aborted, Applied::Command(GroupOutcome::Unsealed)) => {
                self.note(format_args!("{shard}: move {move_id} is aborted"));
                self.catalog.aborted.push((shard, moving));
                self.catalog.moving.remove(&shard);
                return Ok(());
            }
            (Step::Sealed(sealed), Applied::Command(GroupOutcome::Adopted { tail, existed })) => {
                if tail.get() < sealed.tail || (!existed && tail.get() != sealed.tail) {
                    let what = format!("{shard} move {move_id}: {sealed:?}, adopted at {tail}");
                    return Err(violation("a shard is adopted where it was sealed", what));
                }
                self.catalog.raise(moving.to, *index);
                self.catalog.owners.insert(shard, moving.to);
                self.catalog.adoptions += 1;
                if !existed {
                    self.catalog.first_adoptions.insert((shard, move_id));
                }
                Step::Adopted(sealed)
            }
            (Step::Adopted(_), Applied::Command(GroupOutcome::Adopted { existed: true, .. })) => return Ok(()),
            // The first adoption in the log may get the last response, if it comes from a deposed leader.
            (Step::Adopted(sealed), Applied::Command(GroupOutcome::Adopted { tail, existed: false })) => {
                let is_first = self.catalog.first_adoptions.insert((shard, move_id));
                if !is_first || tail.get() != sealed.tail {
                    let what = format!("{shard} move {move_id}: {sealed:?}, adopted again at {tail}");
                    return Err(violation("a shard is adopted once, where it was sealed", what));
                }
                return Ok(());
            }
            (step, applied) => {
                let what = format!("{shard} move {move_id}, {step:?}: {applied:?}");
                return Err(violation("a move step has a valid outcome", what));
            }
        };
        self.catalog.moving.insert(shard, Moving { step, ..moving });
        Ok(())
    }
}
