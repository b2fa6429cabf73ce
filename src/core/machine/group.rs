//! Routes each command of a Raft group to the state machine of its shard, or to the catalog.

use std::collections::BTreeMap;

use super::advisories::ADVISORY_QUEUE_ID;
use super::consumer::Consumed;
use super::meta::{MetaMachine, MetaOutcome};
use super::outcome::{ExpireOutcome, ItemOutcome, MirrorOutcome, PurgeOutcome, PurgeRejection, UpdateOutcome};
use super::port::{ShardSink, ShardView, ViewError};
use super::shard::{ConsumerConflict, ShardMachine};
use super::{AdoptFault, ApplyError, FEATURE_LEVEL, UnknownFeature};
use crate::machine::migrate::FrozenRule;
use crate::model::{GroupId, LogIndex, Revision, Sequence, ShardId, Term};
use crate::wire::internal::v1::{self as pb, group_command::Op};

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq)]
pub enum GroupOutcome {
    /// The shard exists. `existed` is true if it existed before the command.
    Created {
        existed: bool,
    },
    /// The outcome of an update of a shard's settings.
    Updated(UpdateOutcome),
    /// The shard was removed. `existed` is false if there was no such shard.
    Removed {
        existed: bool,
    },
    /// The outcome of each batch in a publish command, in order.
    Published(Vec<ItemOutcome>),
    /// The outcome of an expiry.
    Expired(ExpireOutcome),
    /// The outcome of a purge. A rejected purge changes nothing.
    Purged(Result<PurgeOutcome, PurgeRejection>),
    /// The consumer was created or updated, or it conflicts with another consumer, for example by name.
    ConsumerSet(Result<Option<pb::ConsumerSetStep>, ConsumerConflict>),
    ConsumerRemoved {
        existed: bool,
        step: Option<pb::ConsumerSetStep>,
    },
    /// The shard's consumers after an installation, which may not have applied.
    ConsumersInstalled(Box<pb::ConsumerSet>),
    /// The consumer does not exist in this shard.
    NoConsumer,
    Consumed(Consumed),
    /// The consumer is a standby consumer. Nothing was changed.
    Standby,
    ConsumersImported(pb::ConsumersImported),
    /// The outcome of storing data mirrored from another cluster.
    Mirrored(MirrorOutcome),
    /// The outcome of a catalog command.
    Meta(MetaOutcome),
    /// The shard is frozen for a move to another Raft group. The target group checks its copy of the shard against
    /// `tail` (the shard's next sequence) and `digest`.
    Sealed {
        tail: Sequence,
        digest: u64,
        existed: bool,
    },
    /// The shard move was aborted. The shard stays in this Raft group and accepts commands again.
    Unsealed,
    /// This Raft group has taken over a moving shard. `existed` is true if an earlier command had already done so.
    Adopted {
        tail: Sequence,
        existed: bool,
    },
    /// The state digest of each requested shard, for comparing replicas. The digest is 0 for a shard that is missing or
    /// is moving away.
    Checked(Vec<u64>),
    /// The shard is moving or has moved to Raft group `to`. Nothing was changed.
    Moved {
        to: GroupId,
    },
    /// The shard is not in this group, or its stream has been removed. Nothing was changed.
    NoShard,
}

/// Returns the Raft group and log index that the local node must have applied before it can apply `command`.
///
/// Only a command that takes over a moving shard has to wait: the source group must first have frozen the shard on this
/// node. The wait cannot deadlock, because the command is proposed only after the freeze is committed.
pub fn waits_for(command: &pb::GroupCommand) -> Option<(GroupId, LogIndex)> {
    match &command.op {
        Some(Op::AdoptShard(adopt)) => {
            let seal = adopt.seal.as_ref()?;
            Some((GroupId::new(adopt.from_group), LogIndex::new(seal.index)))
        }
        Some(_) | None => None,
    }
}

/// Returns whether `command` takes over a moving shard and can do so immediately, because the frozen shard is stored
/// locally or was already taken over.
///
/// If so, the command must not wait for the source group, because that group's local replica may no longer exist.
pub fn is_adoptable(command: &pb::GroupCommand, view: &dyn ShardView) -> Result<bool, ViewError> {
    match &command.op {
        Some(Op::AdoptShard(adopt)) => ShardMachine::is_adoptable(view, adopt),
        Some(_) | None => Ok(false),
    }
}

/// The state machines of one group.
#[derive(Debug)]
pub struct GroupMachine {
    group: GroupId,
    /// The machines are boxed, because ascending IDs leave almost half of the map's slots empty.
    shards: BTreeMap<ShardId, Box<ShardMachine>>,
    meta: Option<MetaMachine>,
}

impl GroupMachine {
    /// Creates the machine of a data group from its loaded shards.
    pub fn data(group: GroupId, shards: impl IntoIterator<Item = ShardMachine>) -> Self {
        Self {
            group,
            shards: shards
                .into_iter()
                .map(|shard| (shard.shard(), Box::new(shard)))
                .collect(),
            meta: None,
        }
    }

    /// Creates the machine of the catalog group.
    pub fn meta_group(meta: MetaMachine) -> Self {
        Self {
            group: GroupId::META,
            shards: BTreeMap::new(),
            meta: Some(meta),
        }
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    pub fn shard(&self, shard: ShardId) -> Option<&ShardMachine> {
        self.shards.get(&shard).map(|shard| &**shard)
    }

    /// Returns all shards in ID order.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = &ShardMachine> {
        self.shards.values().map(|shard| &**shard)
    }

    /// Returns the catalog, or `None` in a data group.
    pub fn meta(&self) -> Option<&MetaMachine> {
        self.meta.as_ref()
    }

    /// Applies the command of a log entry from `term`. The replica must stop after an error.
    pub fn apply(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        term: Term,
        command: &pb::GroupCommand,
    ) -> Result<GroupOutcome, ApplyError> {
        if command.feature_level == 0 || command.feature_level > FEATURE_LEVEL {
            return Err(UnknownFeature::Level {
                found: command.feature_level,
            }
            .into());
        }
        let level = command.feature_level;
        let op = command.op.as_ref().ok_or(UnknownFeature::Command)?;
        if self.meta.is_some() != matches!(op, Op::Meta(_)) {
            return Err(UnknownFeature::WrongGroup.into());
        }
        Ok(match op {
            Op::CreateShard(create) => self.create(view, sink, create)?,
            Op::UpdateShard(update) => self.update(view, sink, level, update)?,
            Op::RemoveShard(remove) => match self.open_shard(remove.shard_id) {
                Ok(_) => {
                    let shard = self.shards.remove(&ShardId::new(remove.shard_id));
                    shard.expect("it was found").apply_remove(sink);
                    GroupOutcome::Removed { existed: true }
                }
                Err(GroupOutcome::NoShard) => GroupOutcome::Removed { existed: false },
                Err(outcome) => outcome,
            },
            Op::Publish(publish) => match self.open_shard(publish.shard_id) {
                Ok(shard) => GroupOutcome::Published(shard.apply_publish(view, sink, level, term, publish)?),
                Err(outcome) => outcome,
            },
            Op::Expire(expire) => match self.open_shard(expire.shard_id) {
                Ok(shard) => GroupOutcome::Expired(shard.apply_expire(view, sink, level, term, expire)?),
                Err(outcome) => outcome,
            },
            Op::Purge(purge) => match self.open_shard(purge.shard_id) {
                // The stream was removed or is now a mirror, so the proposing node's view of the catalog is stale. The
                // stream's name may now belong to another stream.
                Ok(shard) if shard.is_closed() || shard.follows() => GroupOutcome::NoShard,
                Ok(shard) => GroupOutcome::Purged(shard.apply_purge(view, sink, level, purge)?),
                Err(outcome) => outcome,
            },
            Op::Mirror(mirror) => match self.open_shard(mirror.shard_id) {
                Ok(shard) => GroupOutcome::Mirrored(shard.apply_mirror(view, sink, level, mirror)?),
                Err(outcome) => outcome,
            },
            Op::Confirm(confirm) => match self.open_shard(confirm.shard_id) {
                Ok(shard) => {
                    match confirm.check {
                        Some(check) => shard.apply_check(sink, check),
                        None => shard.apply_confirm(sink, confirm.tail),
                    }
                    GroupOutcome::Updated(UpdateOutcome::Applied)
                }
                Err(outcome) => outcome,
            },
            Op::ImportConsumers(import) => match self.open_shard(import.shard_id) {
                Ok(shard) => GroupOutcome::ConsumersImported(shard.apply_import_consumers(sink, level, import)),
                Err(outcome) => outcome,
            },
            Op::SetConsumer(set) => match self.open_shard(set.shard_id) {
                Ok(shard) if shard.changes_standby(set) => GroupOutcome::Standby,
                Ok(shard) => GroupOutcome::ConsumerSet(shard.apply_set_consumer(view, sink, level, set)?),
                Err(outcome) => outcome,
            },
            Op::RemoveConsumer(remove) => match self.open_shard(remove.shard_id) {
                Ok(shard) if shard.is_standby(remove.consumer) => GroupOutcome::Standby,
                Ok(shard) => {
                    let (existed, step) = shard.apply_remove_consumer(view, sink, level, remove.consumer)?;
                    GroupOutcome::ConsumerRemoved { existed, step }
                }
                Err(outcome) => outcome,
            },
            Op::InstallConsumers(install) => match self.open_shard(install.shard_id) {
                Ok(shard) => {
                    shard.apply_install_consumers(view, sink, install)?;
                    GroupOutcome::ConsumersInstalled(Box::new(shard.consumer_set()))
                }
                Err(outcome) => outcome,
            },
            Op::Consume(consume) => match self.open_shard(consume.shard_id) {
                Ok(shard) if FrozenRule::Advisories.is_active(level) && consume.consumer == ADVISORY_QUEUE_ID => {
                    shard.apply_remove_advisories(sink, consume.until);
                    GroupOutcome::Consumed(Consumed::default())
                }
                Ok(shard) if shard.is_closed() => GroupOutcome::NoShard,
                Ok(shard) if shard.is_standby(consume.consumer) => GroupOutcome::Standby,
                Ok(shard) => match shard.apply_consume(view, sink, level, consume)? {
                    Some(consumed) => GroupOutcome::Consumed(consumed),
                    None => GroupOutcome::NoConsumer,
                },
                Err(outcome) => outcome,
            },
            Op::DropLostBatch(lost) => match self.open_shard(lost.shard_id) {
                Ok(shard) => GroupOutcome::Purged(Ok(shard.apply_drop_lost(view, sink, level, lost)?)),
                Err(outcome) => outcome,
            },
            Op::DropLostFrame(lost) => match self.open_shard(lost.shard_id) {
                Ok(shard) => GroupOutcome::Purged(Ok(shard.apply_drop_frame(view, sink, level, lost)?)),
                Err(outcome) => outcome,
            },
            Op::Offload(offload) => match self.open_shard(offload.shard_id) {
                Ok(shard) => GroupOutcome::Updated(shard.apply_offload(view, sink, offload)?),
                Err(outcome) => outcome,
            },
            Op::Rewrite(rewrite) => match self.open_shard(rewrite.shard_id) {
                Ok(shard) => GroupOutcome::Updated(shard.apply_rewrite(sink, rewrite)),
                Err(outcome) => outcome,
            },
            Op::Recall(recall) => match self.open_shard(recall.shard_id) {
                Ok(shard) => GroupOutcome::Updated(shard.apply_recall(view, sink, recall)?),
                Err(outcome) => outcome,
            },
            // The caller unpacks a bundle, and bundles do not nest.
            Op::Bundle(_) => return Err(UnknownFeature::Command.into()),
            Op::SealShard(seal) => self.seal(sink, seal),
            Op::UnsealShard(unseal) => {
                let outcome = self.unseal(sink, unseal);
                if let Some(update) = &unseal.update {
                    self.update(view, sink, level, update)?;
                }
                outcome
            }
            Op::AdoptShard(adopt) => {
                let outcome = self.adopt(view, sink, adopt)?;
                if let Some(update) = &adopt.update {
                    self.update(view, sink, level, update)?;
                }
                outcome
            }
            Op::CheckShards(check) => GroupOutcome::Checked(self.digests(&check.shard_ids)),
            Op::Meta(command) => match &mut self.meta {
                Some(meta) => GroupOutcome::Meta(meta.apply(sink, command)?),
                None => return Err(UnknownFeature::WrongGroup.into()),
            },
        })
    }

    /// Returns the shard if it is in this Raft group and is not frozen for a move. Otherwise returns the outcome to
    /// report for the command.
    fn open_shard(&mut self, shard: u64) -> Result<&mut ShardMachine, GroupOutcome> {
        match self.shards.get_mut(&ShardId::new(shard)) {
            None => Err(GroupOutcome::NoShard),
            Some(shard) => match shard.seal() {
                Some(seal) => Err(GroupOutcome::Moved {
                    to: GroupId::new(seal.to_group),
                }),
                None => Ok(shard.as_mut()),
            },
        }
    }

    /// Returns the state digest of each shard, or 0 for a missing shard. A shard that is frozen for a move counts as
    /// missing, because a replica that has restarted since the freeze may no longer have it.
    fn digests(&self, shards: &[u64]) -> Vec<u64> {
        let open = |id: &u64| self.shard(ShardId::new(*id)).filter(|shard| shard.seal().is_none());
        shards
            .iter()
            .map(|id| open(id).map_or(0, ShardMachine::digest))
            .collect()
    }

    fn update(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        update: &pb::UpdateShard,
    ) -> Result<GroupOutcome, ApplyError> {
        let shard = match self.open_shard(update.shard_id) {
            Ok(shard) => shard,
            Err(outcome) => return Ok(outcome),
        };
        let mut config = update.config.clone().ok_or(UnknownFeature::Command)?;
        if (1..=shard.revision().get()).contains(&update.rescued_revision) {
            config = with_catalog_role(config, shard.config());
        }
        let revision = Revision::new(update.revision);
        Ok(GroupOutcome::Updated(
            shard.apply_update(view, sink, level, revision, config)?,
        ))
    }

    fn seal(&mut self, sink: &mut dyn ShardSink, seal: &pb::SealShard) -> GroupOutcome {
        let Some(shard) = self.shards.get_mut(&ShardId::new(seal.shard_id)) else {
            return GroupOutcome::NoShard;
        };
        let existed = match shard.seal().copied() {
            Some(known) if known.move_id != seal.move_id => {
                return GroupOutcome::Moved {
                    to: GroupId::new(known.to_group),
                };
            }
            Some(_) => true,
            None if shard.apply_seal(sink, GroupId::new(seal.to_group), seal.move_id) => false,
            None => return GroupOutcome::Unsealed,
        };
        GroupOutcome::Sealed {
            tail: shard.tail(),
            digest: shard.digest(),
            existed,
        }
    }

    fn unseal(&mut self, sink: &mut dyn ShardSink, unseal: &pb::UnsealShard) -> GroupOutcome {
        let Some(shard) = self.shards.get_mut(&ShardId::new(unseal.shard_id)) else {
            return GroupOutcome::NoShard;
        };
        match shard.seal() {
            Some(later) if later.move_id > unseal.move_id => GroupOutcome::Moved {
                to: GroupId::new(later.to_group),
            },
            Some(_) | None => {
                shard.apply_unseal(sink, unseal.move_id);
                GroupOutcome::Unsealed
            }
        }
    }

    fn adopt(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        adopt: &pb::AdoptShard,
    ) -> Result<GroupOutcome, ApplyError> {
        let id = ShardId::new(adopt.shard_id);
        let known = self.shards.get(&id);
        if let Some(shard) = known.filter(|shard| shard.origin().is_some_and(|o| o.move_id >= adopt.move_id)) {
            return Ok(GroupOutcome::Adopted {
                tail: shard.tail(),
                existed: true,
            });
        }
        if ShardMachine::is_superseded(view, adopt)? {
            return Ok(GroupOutcome::NoShard);
        }
        if let Some(shard) = known {
            // A shard that left this group may return to it, but a shard that is still open here cannot be adopted.
            if shard.seal().is_none() {
                return Err(AdoptFault::NotSealed {
                    shard: id,
                    from: GroupId::new(adopt.from_group),
                }
                .into());
            }
        }
        let shard = ShardMachine::apply_adopt(view, sink, self.group, adopt)??;
        let tail = shard.tail();
        self.shards.insert(id, Box::new(shard));
        Ok(GroupOutcome::Adopted { tail, existed: false })
    }

    fn create(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        create: &pb::CreateShard,
    ) -> Result<GroupOutcome, ApplyError> {
        let id = ShardId::new(create.shard_id);
        // A shard that has moved to another group is no longer in `self.shards`, but must not be recreated.
        let existed =
            self.shards.contains_key(&id) || view.shard_state(id)?.is_some_and(|state| state.group != self.group);
        if !existed {
            let config = create.config.clone().unwrap_or_default();
            self.shards
                .insert(id, Box::new(ShardMachine::create(sink, id, self.group, config)));
        }
        Ok(GroupOutcome::Created { existed })
    }
}

/// Returns the shard's `own` settings, with only the stream's identity and its role as writer or mirror taken from
/// `catalog`. Used after a rescue, when the catalog's other settings may be older than the shard's.
fn with_catalog_role(catalog: pb::ShardConfig, own: &pb::ShardConfig) -> pb::ShardConfig {
    pb::ShardConfig {
        stream_id: catalog.stream_id,
        epoch: catalog.epoch,
        closed: catalog.closed,
        publish_revision: catalog.publish_revision,
        follows: catalog.follows,
        mirrored: catalog.mirrored || (own.mirrored && !catalog.follows),
        consumers_follow: catalog.consumers_follow,
        epoch_mark: catalog.epoch_mark,
        epoch_number: catalog.epoch_number,
        awaits_consumers: catalog.awaits_consumers,
        skipped_min: catalog.skipped_min,
        gap_count: catalog.gap_count,
        recovery_mark: catalog.recovery_mark,
        role_revision: catalog.role_revision,
        ..own.clone()
    }
}
