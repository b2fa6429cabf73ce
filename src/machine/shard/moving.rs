//! Moves a shard between two groups on the same nodes: one seals it, the other adopts it. The keys of its records do
//! not contain the group, so nothing is copied: after the seal the old group writes nothing of the shard any more, and
//! after the adoption the new group does.

use prost::Message;
use xxhash_rust::xxh3::Xxh3;

use super::ShardMachine;
use crate::machine::port::{ShardSink, ShardState, ShardView, ViewError};
use crate::model::{GroupId, Sequence, ShardId};
use crate::wire::internal::v1 as pb;

/// Why a replica cannot adopt a shard. None of these is an answer to the command: the replica must not continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdoptFault {
    /// This replica's copy has not applied the seal, which should have been awaited.
    #[error("shard {shard} is not sealed here yet by {from}: its seal must be applied first")]
    NotSealed { shard: ShardId, from: GroupId },
    /// This replica's copy does not match the seal: one of them is damaged.
    #[error(
        "shard {shard} has tail {tail} and digest {digest:016x}, its seal said {sealed_tail} and {sealed_digest:016x}"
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

impl ShardMachine {
    /// The seal, if this group has applied it; it names the new group.
    pub fn seal(&self) -> Option<&pb::ShardSeal> {
        self.seal.as_ref()
    }

    /// The group that the shard came from; `None` if it was created here.
    pub fn origin(&self) -> Option<&pb::ShardOrigin> {
        self.origin.as_ref()
    }

    /// A digest of everything that must be equal on all replicas: counters, settings, producers, message ids. The same
    /// before and after the seal.
    pub fn digest(&self) -> u64 {
        let mut hash = Xxh3::new();
        let record = pb::ShardRecord {
            seal: None,
            origin: None,
            ..self.record()
        };
        hash.update(&record.encode_to_vec());
        self.producers.digest(&mut hash);
        self.ids.digest(&mut hash);
        self.consumers.values().for_each(|state| state.digest(&mut hash));
        hash.digest()
    }

    /// Seals the shard: from here on nothing changes in this group. False: the move was given up, and nothing was done.
    pub fn apply_seal(&mut self, sink: &mut dyn ShardSink, to: GroupId, move_id: u64) -> bool {
        if move_id <= self.given_up {
            return false;
        }
        self.seal = Some(pb::ShardSeal {
            to_group: to.get(),
            move_id,
        });
        self.write(sink);
        true
    }

    /// Ends a move that was given up: the shard is open now, whether or not it was sealed, and a late seal has no
    /// effect.
    pub fn apply_unseal(&mut self, sink: &mut dyn ShardSink, move_id: u64) {
        self.seal = self.seal.take().filter(|seal| seal.move_id > move_id);
        self.given_up = self.given_up.max(move_id);
        self.write(sink);
    }

    /// The group that a shard is sealed for, from its record; `None` also if the record cannot be read.
    pub fn target_in(record: &[u8]) -> Option<GroupId> {
        let seal = pb::ShardRecord::decode(record).ok()?.seal?;
        Some(GroupId::new(seal.to_group))
    }

    /// The same for the number of the move.
    pub fn move_in(record: &[u8]) -> Option<u64> {
        Some(pb::ShardRecord::decode(record).ok()?.seal?.move_id)
    }

    /// Whether the shard is here as its old group left it for this move, or was adopted already.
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

    /// Whether the shard has moved on since: the entry then comes from a leader with an old view.
    pub fn went_on(view: &dyn ShardView, adopt: &pb::AdoptShard) -> Result<bool, ViewError> {
        let found = view.shard_summary(ShardId::new(adopt.shard_id))?;
        // If the record cannot be read, the adoption itself reports it.
        let record = found.and_then(|(_, record)| pb::ShardRecord::decode(record).ok());
        let origin = record.and_then(|record| record.origin);
        Ok(origin.is_some_and(|origin| origin.move_id > adopt.move_id))
    }

    /// Loads the shard in its new group, from what the old one left in the applied state.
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

    fn write_adopted(&self, sink: &mut dyn ShardSink) {
        sink.put_shard(self.shard, self.group, &self.record().encode_to_vec());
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
            .ok_or_else(|| bad("the entry holds no seal".into()))?;
        let state = found.filter(|state| state.group == from);
        let state = state.ok_or(AdoptFault::NotSealed { shard, from })?;
        let mut machine = Self::load(
            shard,
            group,
            &state.record,
            state.producers.iter().map(|(id, record)| (*id, record.as_ref())),
            state.id_blocks.iter().map(|(at, block)| (*at, block.as_ref())),
        )
        .and_then(|machine| machine.with_consumers(&state.consumers))
        .map_err(|error| bad(error.to_string()))?;
        let is_ours = |seal: &pb::ShardSeal| seal.to_group == group.get() && seal.move_id == adopt.move_id;
        if !machine.seal.take().is_some_and(|seal| is_ours(&seal)) {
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
        machine.origin = Some(pb::ShardOrigin {
            from_group: from.get(),
            move_id: adopt.move_id,
        });
        Ok(machine)
    }
}
