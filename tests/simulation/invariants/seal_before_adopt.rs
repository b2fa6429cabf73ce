//! A shard is writable in only one group at a time.
//!
//! The source group commits the seal before the target group adopts the shard. The adoption includes everything stored
//! before the seal, and the source stores nothing afterwards. The checker observes each group's committed entries in
//! order, each replica's shard records, and all acks.

use std::collections::BTreeMap;

use mainstem::model::{GroupId, ReplicaId, Sequence, ShardId};
use mainstem_core::wire::internal as pb;
use pb::group_command::Op;

use super::{Verdict, Violation, violation};

const NAME: &str = "seal before adopt";

/// The log range in which a group owns a shard, from the creating or adopting entry to the seal.
#[derive(Debug, Clone)]
struct Ownership {
    group: GroupId,
    from: u64,
    until: Option<u64>,
    /// Ranges from a seal to the unseal that reverted it.
    sealed_ranges: Vec<(u64, u64)>,
}

/// A committed seal.
#[derive(Debug, Clone, Copy)]
struct Seal {
    from: GroupId,
    to: GroupId,
    index: u64,
    /// The sealed tail, once a replica has reported it.
    tail: Option<Sequence>,
    /// Whether the move was aborted.
    undone: bool,
}

#[derive(Debug, Default)]
struct Shard {
    /// Ownerships by the move that started them. Move 0 is the shard's creation.
    ownerships: BTreeMap<u64, Ownership>,
    seals: BTreeMap<u64, Seal>,
    /// Moves up to this id were aborted.
    aborted_upto: u64,
}

#[derive(Default)]
pub struct SealBeforeAdopt {
    shards: BTreeMap<ShardId, Shard>,
    /// Highest index observed in each group.
    seen: BTreeMap<GroupId, u64>,
}

impl SealBeforeAdopt {
    /// Checks a command that a replica has applied. `own` returns the applied index of another group on the same node.
    pub fn applied(
        &mut self,
        group: GroupId,
        index: u64,
        command: &pb::GroupCommand,
        by: ReplicaId,
        own: impl Fn(GroupId) -> u64,
    ) -> Verdict {
        if let Some(Op::AdoptShard(adopt)) = &command.op {
            let (from, seal) = (GroupId::new(adopt.from_group), adopt.seal.unwrap_or_default());
            let has = own(from);
            // If the source group's local replica was removed, only the sealed shard remains and there is no applied
            // index.
            if has > 0 && has < seal.index {
                return Err(violation(
                    NAME,
                    format!(
                        "{by} applied the adoption {group} #{index}, but its node has applied {from} only up to \
                         #{has}, and the seal is #{}",
                        seal.index
                    ),
                ));
            }
        }
        let seen = self.seen.entry(group).or_default();
        if index <= *seen {
            return Ok(());
        }
        *seen = index;
        match &command.op {
            Some(Op::CreateShard(create)) => {
                let term = Ownership {
                    group,
                    from: index,
                    until: None,
                    sealed_ranges: Vec::new(),
                };
                let shard = self.shards.entry(ShardId::new(create.shard_id)).or_default();
                shard.ownerships.entry(0).or_insert(term);
                Ok(())
            }
            Some(Op::SealShard(seal)) => self.seals(group, index, seal),
            Some(Op::UnsealShard(unseal)) => self.unseals(group, index, unseal),
            Some(Op::AdoptShard(adopt)) => self.adopts(group, index, adopt),
            _ => Ok(()),
        }
    }

    fn seals(&mut self, group: GroupId, index: u64, seal: &pb::SealShard) -> Verdict {
        let Some(shard) = self.shards.get_mut(&ShardId::new(seal.shard_id)) else {
            return Ok(());
        };
        if seal.move_id <= shard.aborted_upto {
            return Ok(());
        }
        // Sealing a shard that is already sealed has no effect.
        let open = shard
            .ownerships
            .values_mut()
            .find(|t| t.group == group && t.until.is_none());
        if let Some(term) = open {
            term.until = Some(index);
            let to = GroupId::new(seal.to_group);
            let sealed = Seal {
                from: group,
                to,
                index,
                tail: None,
                undone: false,
            };
            shard.seals.insert(seal.move_id, sealed);
        }
        Ok(())
    }

    fn unseals(&mut self, group: GroupId, index: u64, unseal: &pb::UnsealShard) -> Verdict {
        let id = ShardId::new(unseal.shard_id);
        let Some(shard) = self.shards.get_mut(&id) else {
            return Ok(());
        };
        if shard.ownerships.contains_key(&unseal.move_id) {
            let what = format!(
                "{group} #{index} unseals {id}, which was adopted by move {}",
                unseal.move_id
            );
            return Err(violation(NAME, what));
        }
        shard.aborted_upto = shard.aborted_upto.max(unseal.move_id);
        let seal = shard.seals.get_mut(&unseal.move_id).filter(|seal| !seal.undone);
        if let Some(seal) = seal {
            seal.undone = true;
            let at = seal.index;
            let sealed = |term: &&mut Ownership| term.group == group && term.until == Some(at);
            if let Some(term) = shard.ownerships.values_mut().find(sealed) {
                term.until = None;
                term.sealed_ranges.push((at, index));
            }
        }
        Ok(())
    }

    fn adopts(&mut self, group: GroupId, index: u64, adopt: &pb::AdoptShard) -> Verdict {
        let id = ShardId::new(adopt.shard_id);
        let wrong = |why: String| Err(violation(NAME, format!("{group} #{index} adopts {id}: {why}")));
        let Some(shard) = self.shards.get_mut(&id) else {
            return wrong("there is no such shard".into());
        };
        if shard.ownerships.range(adopt.move_id..).next().is_some() {
            // A repeated adoption.
            return Ok(());
        }
        let (from, claimed) = (GroupId::new(adopt.from_group), adopt.seal.unwrap_or_default());
        let Some(seal) = shard.seals.get_mut(&adopt.move_id) else {
            return wrong(format!("no seal of move {} is committed", adopt.move_id));
        };
        if seal.undone {
            return wrong(format!("move {} was aborted", adopt.move_id));
        }
        if (seal.from, seal.to) != (from, group) || claimed.index < seal.index {
            return wrong(format!("the seal is {seal:?}, not {claimed:?} of {from}"));
        }
        let tail = *seal.tail.get_or_insert(Sequence::new(claimed.tail));
        if tail.get() != claimed.tail {
            return wrong(format!("it was sealed at {tail}, not at {}", claimed.tail));
        }
        if let Some(open) = shard.ownerships.values().find(|term| term.until.is_none()) {
            return wrong(format!("it is open in {} since #{}", open.group, open.from));
        }
        let term = Ownership {
            group,
            from: index,
            until: None,
            sealed_ranges: Vec::new(),
        };
        shard.ownerships.insert(adopt.move_id, term);
        Ok(())
    }

    /// Returns whether the group has adopted the shard in this move.
    pub fn is_adopted(&self, shard: ShardId, move_id: u64, by: GroupId) -> bool {
        let term = self.shards.get(&shard).and_then(|shard| shard.ownerships.get(&move_id));
        term.is_some_and(|term| term.group == by)
    }

    /// Checks the tail in the response to a seal. `acked` is the tail of the messages acknowledged so far.
    pub fn sealed(&mut self, shard: ShardId, move_id: u64, tail: Sequence, acked: Sequence) -> Verdict {
        if tail < acked {
            return Err(violation(
                NAME,
                format!("{shard} is sealed at {tail}, messages below {acked} were acknowledged"),
            ));
        }
        self.check_sealed_tail(shard, move_id, tail, &"the response to the seal")
    }

    fn check_sealed_tail(&mut self, id: ShardId, move_id: u64, tail: Sequence, by: &dyn std::fmt::Display) -> Verdict {
        let seal = self.seal(id, move_id, by)?;
        let first = *seal.tail.get_or_insert(tail);
        if first == tail {
            return Ok(());
        }
        Err(violation(
            NAME,
            format!("{id} was sealed at {first} in move {move_id}, but {by} reports {tail}"),
        ))
    }

    fn seal(&mut self, id: ShardId, move_id: u64, by: &dyn std::fmt::Display) -> Result<&mut Seal, Violation> {
        let shard = self.shards.get_mut(&id);
        shard
            .and_then(|shard| shard.seals.get_mut(&move_id))
            .ok_or_else(|| violation(NAME, format!("{by}: no seal of {id} for move {move_id} is committed")))
    }

    /// Checks a shard record that assigns the shard to `group`. `applied` is that group's applied index on the node.
    pub fn check_record(
        &mut self,
        id: ShardId,
        group: GroupId,
        record: &pb::ShardRecord,
        by: &str,
        applied: u64,
    ) -> Verdict {
        let tail = Sequence::new(record.tail);
        let begun = record.origin.map_or(0, |origin| origin.move_id);
        let wrong = |why: String| Err(violation(NAME, format!("{by} has {id} with {group}: {why}")));
        let known = self
            .shards
            .get(&id)
            .and_then(|shard| shard.ownerships.get(&begun))
            .cloned();
        let Some(term) = known.filter(|term| term.group == group) else {
            return wrong(format!("that group did not get it in move {begun}"));
        };
        if begun > 0 {
            let seal = *self.seal(id, begun, &by)?;
            if seal.tail.is_some_and(|at| tail < at) {
                return wrong(format!("its tail is {tail}, but it was sealed at {:?}", seal.tail));
            }
        }
        match (record.seal, term.until) {
            (Some(seal), _) => {
                let from = self.seal(id, seal.move_id, &by)?.from;
                if from != group {
                    return wrong(format!("move {} took it from {from}", seal.move_id));
                }
                self.check_sealed_tail(id, seal.move_id, tail, &by)
            }
            (None, Some(sealed)) if applied >= sealed => wrong(format!("it is open, after its seal #{sealed}")),
            (None, _) => Ok(()),
        }
    }

    /// Checks that the group owned the shard at the entry that acknowledged a message.
    pub fn acked(&self, id: ShardId, group: GroupId, index: u64) -> Verdict {
        let terms = self
            .shards
            .get(&id)
            .into_iter()
            .flat_map(|shard| shard.ownerships.values());
        let open = |term: &&Ownership| {
            term.group == group
                && term.from < index
                && term.until.is_none_or(|until| index < until)
                && !term
                    .sealed_ranges
                    .iter()
                    .any(|(from, to)| (from..=to).contains(&&index))
        };
        if terms.clone().any(|term| open(&term)) {
            return Ok(());
        }
        let terms: Vec<&Ownership> = terms.collect();
        Err(violation(
            NAME,
            format!("{group} accepted a message for {id} at #{index}, outside its ownerships {terms:?}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: GroupId = GroupId::new(7);
    const B: GroupId = GroupId::new(8);
    const SHARD: ShardId = ShardId::new(73);
    const BY: ReplicaId = ReplicaId::new(701);

    /// A history that is built step by step, in which every replica has applied everything.
    #[derive(Default)]
    struct MoveHistory(SealBeforeAdopt);

    impl MoveHistory {
        fn entry(&mut self, group: GroupId, index: u64, op: Op) -> Verdict {
            let command = pb::GroupCommand {
                feature_level: 1,
                op: Some(op),
            };
            self.0.applied(group, index, &command, BY, |_| u64::MAX)
        }

        fn created() -> Self {
            let mut history = Self::default();
            let create = pb::CreateShard {
                shard_id: SHARD.get(),
                config: None,
            };
            assert_eq!(history.entry(A, 2, Op::CreateShard(create)), Ok(()));
            history
        }

        /// The shard was created in group A and sealed there at #10 with tail 5.
        fn sealed() -> Self {
            let mut history = Self::created();
            assert_eq!(history.entry(A, 10, seal(B, 1)), Ok(()));
            let (tail, acked) = (Sequence::new(5), Sequence::new(4));
            assert_eq!(history.0.sealed(SHARD, 1, tail, acked), Ok(()));
            history
        }

        /// Like `sealed`, and then adopted by group B at #20.
        fn adopted() -> Self {
            let mut history = Self::sealed();
            assert_eq!(history.entry(B, 20, adopt(A, 1, 10, 5)), Ok(()));
            history
        }
    }

    fn seal(to: GroupId, move_id: u64) -> Op {
        Op::SealShard(pb::SealShard {
            shard_id: SHARD.get(),
            to_group: to.get(),
            move_id,
        })
    }

    fn adopt(from: GroupId, move_id: u64, index: u64, tail: u64) -> Op {
        Op::AdoptShard(pb::AdoptShard {
            update: None,
            shard_id: SHARD.get(),
            from_group: from.get(),
            move_id,
            seal: Some(pb::Seal { index, tail, digest: 0 }),
        })
    }

    fn record(tail: u64, origin: Option<u64>, sealed: Option<u64>) -> pb::ShardRecord {
        pb::ShardRecord {
            tail,
            origin: origin.map(|move_id| pb::ShardOrigin {
                from_group: A.get(),
                move_id,
            }),
            seal: sealed.map(|move_id| pb::ShardSeal {
                to_group: B.get(),
                move_id,
            }),
            ..pb::ShardRecord::default()
        }
    }

    #[test]
    fn shard_can_move_there_and_back() {
        let mut history = MoveHistory::adopted();
        assert_eq!(history.entry(B, 21, adopt(A, 1, 12, 5)), Ok(()), "a repeated adoption");
        assert_eq!(history.0.acked(SHARD, A, 9), Ok(()));
        assert_eq!(history.0.acked(SHARD, B, 22), Ok(()));
        assert_eq!(history.entry(B, 30, seal(A, 2)), Ok(()));
        assert_eq!(history.entry(A, 40, adopt(B, 2, 30, 9)), Ok(()));
        assert_eq!(history.0.acked(SHARD, A, 41), Ok(()));
        assert_eq!(
            history.0.check_record(SHARD, A, &record(9, Some(2), None), "n", 40),
            Ok(())
        );
    }

    #[test]
    fn write_after_seal_is_caught() {
        let mut history = MoveHistory::adopted();
        assert!(history.0.acked(SHARD, A, 11).is_err(), "after the seal");
        assert!(history.0.acked(SHARD, B, 19).is_err(), "before the adoption");
        assert!(
            history
                .0
                .check_record(SHARD, A, &record(6, None, Some(1)), "n", 11)
                .is_err(),
            "the tail grew after the seal"
        );
        assert!(
            history
                .0
                .check_record(SHARD, A, &record(5, None, None), "n", 11)
                .is_err(),
            "the shard is open after the seal"
        );
        assert_eq!(
            history.0.check_record(SHARD, A, &record(4, None, None), "n", 9),
            Ok(()),
            "not yet sealed"
        );
    }

    #[test]
    fn adoption_without_matching_seal_is_caught() {
        assert!(
            MoveHistory::created().entry(B, 20, adopt(A, 1, 10, 5)).is_err(),
            "no seal"
        );
        assert!(
            MoveHistory::sealed().entry(B, 20, adopt(A, 1, 10, 6)).is_err(),
            "another tail"
        );
        assert!(
            MoveHistory::sealed().entry(B, 20, adopt(A, 1, 9, 5)).is_err(),
            "before the seal"
        );
        assert!(
            MoveHistory::sealed().entry(B, 20, adopt(A, 2, 10, 5)).is_err(),
            "another move"
        );
        assert!(
            MoveHistory::sealed().entry(A, 20, adopt(A, 1, 10, 5)).is_err(),
            "another group"
        );
        let command = pb::GroupCommand {
            feature_level: 1,
            op: Some(adopt(A, 1, 10, 5)),
        };
        let early = MoveHistory::sealed().0.applied(B, 20, &command, BY, |_| 9);
        assert!(early.is_err(), "this node has not applied the seal");
    }

    #[test]
    fn aborted_move_has_no_effect() {
        let unsealed = || {
            let mut history = MoveHistory::sealed();
            let unseal = pb::UnsealShard {
                update: None,
                shard_id: SHARD.get(),
                move_id: 1,
            };
            assert_eq!(history.entry(A, 15, Op::UnsealShard(unseal)), Ok(()));
            history
        };
        let mut history = unsealed();
        assert!(
            history.0.acked(SHARD, A, 12).is_err(),
            "between the seal and the unseal"
        );
        assert_eq!(history.0.acked(SHARD, A, 16), Ok(()));
        assert_eq!(
            history.0.check_record(SHARD, A, &record(5, None, Some(1)), "n", 12),
            Ok(()),
            "a lagging replica"
        );
        assert_eq!(
            history.0.check_record(SHARD, A, &record(7, None, None), "n", 18),
            Ok(())
        );
        assert_eq!(history.entry(A, 19, seal(B, 1)), Ok(()), "a stale seal");
        assert_eq!(history.0.acked(SHARD, A, 20), Ok(()), "the stale seal has no effect");
        assert!(
            unsealed().entry(B, 20, adopt(A, 1, 10, 5)).is_err(),
            "the move was aborted"
        );
        let late = pb::UnsealShard {
            update: None,
            shard_id: SHARD.get(),
            move_id: 1,
        };
        assert!(
            MoveHistory::adopted().entry(A, 30, Op::UnsealShard(late)).is_err(),
            "adopted"
        );
        assert_eq!(history.entry(A, 21, seal(B, 2)), Ok(()));
        assert_eq!(history.entry(B, 22, adopt(A, 2, 21, 8)), Ok(()), "another move");
    }

    #[test]
    fn message_loss_during_move_is_caught() {
        let mut history = MoveHistory::created();
        assert_eq!(history.entry(A, 10, seal(B, 1)), Ok(()));
        let acked = Sequence::new(6);
        assert!(
            history.0.sealed(SHARD, 1, Sequence::new(5), acked).is_err(),
            "acknowledged"
        );
        let mut history = MoveHistory::adopted();
        let short = record(4, Some(1), None);
        assert!(
            history.0.check_record(SHARD, B, &short, "n", 20).is_err(),
            "the tail is too short"
        );
        let unknown = record(5, Some(3), None);
        assert!(
            history.0.check_record(SHARD, B, &unknown, "n", 20).is_err(),
            "the move is unknown"
        );
    }
}
