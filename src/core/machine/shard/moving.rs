//! Moves a shard between two Raft groups on the same nodes. The source group freezes the shard (*seal*), and the target
//! group takes it over (*adopt*).
//!
//! The storage keys of a shard do not contain the group ID, so no data is copied. The source group stops writing those
//! keys at the seal, and the target group starts writing them at the adoption.

use prost::Message;
use xxhash_rust::xxh3::Xxh3;

use super::ShardMachine;
use crate::machine::LoadError;
use crate::machine::port::{ShardSink, ShardState, ShardView, ViewError};
use crate::model::{GroupId, Sequence, ShardId};
use crate::wire::internal::v1 as pb;

/// A fatal error while a Raft group takes over a moving shard. The replica must stop. Unlike a rejection, this error is
/// not a response to the command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdoptFault {
    /// The local replica of the source group has not frozen the shard yet. The caller should have waited for that.
    #[error("shard {shard} is not yet sealed by {from} on this node: its seal must be applied first")]
    NotSealed { shard: ShardId, from: GroupId },
    /// The local copy differs from the state that the source group reported when it froze the shard. Either this
    /// replica or the reporting one is damaged.
    #[error(
        "shard {shard} has tail {tail} and digest {digest:016x}, but was sealed with {sealed_tail} and \
         {sealed_digest:016x}"
    )]
    Differs {
        shard: ShardId,
        tail: Sequence,
        digest: u64,
        sealed_tail: Sequence,
        sealed_digest: u64,
    },
    /// The shard's records cannot be loaded.
    #[error("shard {shard} cannot be adopted: {why}")]
    Bad { shard: ShardId, why: String },
}

/// The state of a shard's moves between Raft groups.
#[derive(Debug, Default)]
pub(super) struct MoveState {
    /// Set once the shard is frozen for a move to another Raft group. The shard's state must not change while this is
    /// set.
    pub seal: Option<pb::ShardSeal>,
    /// The Raft group that owned the shard before its last move.
    pub origin: Option<pb::ShardOrigin>,
    /// The ID of the last aborted move, or 0. Commands that freeze the shard for this or an earlier move are ignored.
    pub aborted: u64,
}

impl MoveState {
    pub fn load(record: &pb::ShardRecord) -> Self {
        Self {
            seal: record.seal,
            origin: record.origin,
            aborted: record.given_up,
        }
    }
}

impl ShardMachine {
    /// Returns the target group and ID of the move for which the shard is frozen, if any.
    pub fn seal(&self) -> Option<&pb::ShardSeal> {
        self.moves.seal.as_ref()
    }

    /// Returns the Raft group that owned the shard before its last move, or `None` if the shard has never moved.
    pub fn origin(&self) -> Option<&pb::ShardOrigin> {
        self.moves.origin.as_ref()
    }

    /// Returns a digest of the state that must be equal on all replicas: counts, settings, producers, message IDs and
    /// consumers. Freezing the shard for a move does not change the digest.
    pub fn digest(&self) -> u64 {
        let mut hash = Xxh3::new();
        let record = pb::ShardRecord {
            seal: None,
            origin: None,
            ..self.record()
        };
        hash.update(&record.encode_to_vec());
        self.dedup.producers().digest(&mut hash);
        self.dedup.ids().digest(&mut hash);
        self.consumers.values().for_each(|state| state.digest(&mut hash));
        self.advisories.digest(&mut hash);
        hash.digest()
    }

    /// Freezes the shard for a move to group `to`, so that this group no longer changes it. Returns false and does
    /// nothing if the move was already aborted.
    pub fn apply_seal(&mut self, sink: &mut dyn ShardSink, to: GroupId, move_id: u64) -> bool {
        if move_id <= self.moves.aborted {
            return false;
        }
        self.moves.seal = Some(pb::ShardSeal {
            to_group: to.get(),
            move_id,
        });
        self.write(sink);
        true
    }

    /// Aborts a shard move. The shard accepts commands again, and a delayed command to freeze it for this move is
    /// ignored.
    pub fn apply_unseal(&mut self, sink: &mut dyn ShardSink, move_id: u64) {
        self.moves.seal = self.moves.seal.take().filter(|seal| seal.move_id > move_id);
        self.moves.aborted = self.moves.aborted.max(move_id);
        self.write(sink);
    }

    /// Returns the Raft group to which a shard is moving, given its encoded `ShardRecord`. Returns `None` if the shard
    /// is not frozen for a move or the record is invalid.
    pub fn target_in(record: &[u8]) -> Option<GroupId> {
        let seal = pb::ShardRecord::decode(record).ok()?.seal?;
        Some(GroupId::new(seal.to_group))
    }

    /// Returns the ID of the move for which a shard is frozen, given its encoded `ShardRecord`.
    pub fn move_in(record: &[u8]) -> Option<u64> {
        Some(pb::ShardRecord::decode(record).ok()?.seal?.move_id)
    }

    /// Returns whether the shard is stored locally and frozen for the move in `adopt`, or has already completed that
    /// move.
    pub fn is_adoptable(view: &dyn ShardView, adopt: &pb::AdoptShard) -> Result<bool, ViewError> {
        let Some((group, record)) = view.shard_summary(ShardId::new(adopt.shard_id))? else {
            return Ok(false);
        };
        let Ok(record) = pb::ShardRecord::decode(record) else {
            return Ok(false);
        };
        let sealed = record.seal.is_some_and(|seal| seal.move_id == adopt.move_id);
        let adopted = record.origin.is_some_and(|origin| origin.move_id >= adopt.move_id);
        Ok(adopted || (sealed && group.get() == adopt.from_group))
    }

    /// Returns whether the shard has completed a later move than the one in `adopt`. If so, the command comes from a
    /// leader with a stale view.
    pub fn is_superseded(view: &dyn ShardView, adopt: &pb::AdoptShard) -> Result<bool, ViewError> {
        let found = view.shard_summary(ShardId::new(adopt.shard_id))?;
        // An unreadable record is ignored here, because the adoption itself reports that error.
        let record = found.and_then(|(_, record)| pb::ShardRecord::decode(record).ok());
        let origin = record.and_then(|record| record.origin);
        Ok(origin.is_some_and(|origin| origin.move_id > adopt.move_id))
    }

    /// Takes over a moving shard in `group`, by loading the state that the source group left in local storage.
    pub fn apply_adopt(
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        group: GroupId,
        adopt: &pb::AdoptShard,
    ) -> Result<Result<Self, AdoptFault>, ViewError> {
        let shard = ShardId::new(adopt.shard_id);
        let found = view.shard_state(shard)?;
        Ok(Self::adopted(shard, group, adopt, found).inspect(|machine| machine.write_adopted(sink)))
    }

    /// Returns the command with which `group` takes over a shard, if the shard is stored locally and frozen for a move to
    /// that group.
    pub fn adoption(view: &dyn ShardView, shard: ShardId, group: GroupId) -> Result<Option<pb::AdoptShard>, ViewError> {
        let Some(state) = view.shard_state(shard)? else {
            return Ok(None);
        };
        let machine = Self::load_state(shard, group, &state).map_err(|error| ViewError(error.to_string()))?;
        let seal = machine.seal().filter(|seal| seal.to_group == group.get());
        Ok(seal.map(|seal| pb::AdoptShard {
            shard_id: shard.get(),
            from_group: state.group.get(),
            move_id: seal.move_id,
            seal: Some(pb::Seal {
                index: 0,
                tail: machine.tail().get(),
                digest: machine.digest(),
            }),
            update: None,
        }))
    }

    fn load_state(shard: ShardId, group: GroupId, state: &ShardState) -> Result<Self, LoadError> {
        let producers = state.producers.iter().map(|(id, record)| (*id, record.as_ref()));
        let id_blocks = state.id_blocks.iter().map(|(at, block)| (*at, block.as_ref()));
        Self::load(shard, group, &state.record, producers, id_blocks)?.with_consumers(&state.consumers)
    }

    fn write_adopted(&self, sink: &mut dyn ShardSink) {
        sink.put_shard(self.store.shard(), self.group, &self.record().encode_to_vec());
    }

    fn adopted(
        shard: ShardId,
        group: GroupId,
        adopt: &pb::AdoptShard,
        found: Option<ShardState>,
    ) -> Result<Self, AdoptFault> {
        let bad = |why: String| AdoptFault::Bad { shard, why };
        let from = GroupId::new(adopt.from_group);
        let expected = adopt
            .seal
            .as_ref()
            .ok_or_else(|| bad("the entry contains no seal".into()))?;
        let state = found.filter(|state| state.group == from);
        let state = state.ok_or(AdoptFault::NotSealed { shard, from })?;
        let mut machine = Self::load_state(shard, group, &state).map_err(|error| bad(error.to_string()))?;
        let is_ours = |seal: &pb::ShardSeal| seal.to_group == group.get() && seal.move_id == adopt.move_id;
        if !machine.moves.seal.take().is_some_and(|seal| is_ours(&seal)) {
            return Err(AdoptFault::NotSealed { shard, from });
        }
        let (tail, digest) = (machine.tail(), machine.digest());
        if tail.get() != expected.tail || digest != expected.digest {
            return Err(AdoptFault::Differs {
                shard,
                tail,
                digest,
                sealed_tail: Sequence::new(expected.tail),
                sealed_digest: expected.digest,
            });
        }
        machine.moves.origin = Some(pb::ShardOrigin {
            from_group: from.get(),
            move_id: adopt.move_id,
        });
        Ok(machine)
    }
}
