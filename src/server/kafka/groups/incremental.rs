//! The group protocol of KIP-848. The server computes a target for each member, and moves a partition only after its
//! previous owner has released it.

use std::collections::BTreeSet;

use super::assignors;
use super::state::{CONSUMER, Caller, Group};
use crate::error::{Code, Error, Result};
use crate::wire::internal::{self as pb, KafkaGroupState as State};

/// The epochs with which a member joins, leaves, or leaves temporarily because it is static.
pub const JOINING: i32 = 0;
pub const LEAVING: i32 = -1;
pub const RESTARTING: i32 = -2;
/// Limits the size of a group's record.
const PARTITIONS_MAX: usize = 20_000;

pub type Partitions = BTreeSet<pb::KafkaPartition>;

impl Group {
    /// Applies a heartbeat. `owned` is present if the member's partitions have changed, and `update` applies the request's
    /// other fields.
    pub fn reconcile(
        &mut self,
        caller: Caller<'_>,
        epoch: i32,
        owned: Option<&Partitions>,
        update: impl FnOnce(&mut pb::KafkaMember) -> Result<()>,
    ) -> Result<()> {
        let previous = self
            .static_member(caller.instance)
            .map_or(caller.id, String::as_str)
            .to_owned();
        let old = match epoch {
            JOINING => self.record.members.get(&previous).cloned(),
            _ => Some(self.member(caller)?.clone()),
        };
        let mut member = old.clone().unwrap_or_default();
        self.check_admission(&member, &previous, true)?;
        // The response that raised the member's epoch may have been lost.
        let is_retry = epoch == member.previous_epoch
            && owned.is_some_and(|owned| owned.iter().all(|one| member.assigned.binary_search(one).is_ok()));
        match epoch {
            LEAVING => return self.leave(caller),
            RESTARTING if member.instance_id.is_none() => return self.leave(caller),
            JOINING if previous != caller.id && member.epoch != RESTARTING => {
                return Err(Code::UnreleasedInstanceId.into());
            }
            JOINING | RESTARTING => {
                // The client owns nothing, so it need not confirm a revocation.
                member.revoking.clear();
                member.assigned.clear();
                member.epoch = epoch;
            }
            _ if epoch == member.epoch || is_retry => {}
            _ => return Err(Code::FencedMemberEpoch.into()),
        }
        if epoch != RESTARTING {
            update(&mut member)?;
        }
        let needs_target = old
            .as_ref()
            .is_none_or(|old| (&old.matched, &old.assignor) != (&member.matched, &member.assignor));
        self.check_admission(&member, &previous, true)?;
        if needs_target
            && assignors::topics(self.record.members.values().chain([&member]))
                .values()
                .sum::<usize>()
                > PARTITIONS_MAX
        {
            return Err(Error::new(
                Code::GroupMaxSizeReached,
                format!("a group can read at most {PARTITIONS_MAX} partitions"),
            ));
        }
        if previous != caller.id {
            self.take(&previous);
        }
        if needs_target {
            // Otherwise this member would receive all partitions of a new topic, and release most of them again.
            let is_alike = |other: &&mut pb::KafkaMember| {
                (&other.user, &other.topics, &other.pattern) == (&member.user, &member.topics, &member.pattern)
            };
            self.record
                .members
                .values_mut()
                .filter(is_alike)
                .for_each(|other| other.matched.clone_from(&member.matched));
        }
        self.record.members.insert(caller.id.to_owned(), member);
        self.touch(caller.id);
        if needs_target {
            self.reassign();
        }
        if epoch != RESTARTING {
            self.advance(caller.id, owned);
        }
        self.is_dirty |= self.record.members.get(caller.id) != old.as_ref();
        Ok(())
    }

    /// Computes the targets for a new epoch.
    pub fn reassign(&mut self) {
        self.next_generation();
        let record = &mut self.record;
        record.set_state(if record.members.is_empty() {
            State::Empty
        } else {
            State::Stable
        });
        (record.protocol_type, record.incremental) = (CONSUMER.to_owned(), true);
        record.protocol = assignors::assign(record.members.values_mut().collect()).to_owned();
    }

    /// Moves a member towards its target.
    fn advance(&mut self, id: &str, owned: Option<&Partitions>) {
        let Some((id, mut member)) = self.record.members.remove_entry(id) else {
            return;
        };
        if owned.is_some_and(|owned| !member.revoking.iter().any(|one| owned.contains(one))) {
            member.revoking.clear();
        }
        if member.revoking.is_empty() {
            member.revoking = member
                .assigned
                .extract_if(.., |one| member.target.binary_search(one).is_err())
                .collect();
            self.revoking_since.insert(id.clone(), self.now);
        }
        if member.revoking.is_empty() {
            if member.epoch != self.record.generation {
                (member.previous_epoch, member.epoch) = (member.epoch, self.record.generation);
            }
            if member.assigned != member.target {
                let held = BTreeSet::from_iter(
                    self.record
                        .members
                        .values()
                        .flat_map(|other| other.assigned.iter().chain(&other.revoking)),
                );
                member.assigned = member
                    .target
                    .iter()
                    .filter(|one| !held.contains(one))
                    .cloned()
                    .collect();
            }
        }
        self.record.members.insert(id, member);
    }
}
