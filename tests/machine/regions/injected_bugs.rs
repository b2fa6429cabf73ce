//! Injected bugs that show that the search can detect protocol errors. Each bug removes one safeguard.

use mainstem::control::failover;
use mainstem::control::failover::Change;
use mainstem::machine::{Epochs, ShardMachine};
use mainstem_core::wire::internal::v1::{self as pb, CopyRole};

use super::schedule::Promotions;
use super::world::World;
use super::{SEEDS, run};

/// Bugs that must be caught.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// A shard stores mirrored data without checking that it continues the shard's own epochs.
    NoHistoryCheck,
    /// A forced epoch is identified by its number alone.
    NoMark,
    /// A mirror accepts a grant although it has since followed a later epoch.
    LateGrant,
    /// A failover is granted although the stream was reopened after the shard ends were compared.
    ReopenRace,
}

impl World {
    /// Disguises data from a different history as the continuation of the shard's own.
    pub fn plant_epochs(&self, shard: &ShardMachine, part: &mut pb::Mirror) {
        if self.planted != Some(Planted::NoHistoryCheck) {
            return;
        }
        let (theirs, tail) = (Epochs::of(part.epochs.clone()), shard.tail());
        if !shard.epochs().is_part_of(tail, &theirs) {
            let (earlier, later): (Vec<_>, Vec<_>) =
                theirs.starts().into_iter().partition(|epoch| epoch.start <= tail.get());
            part.epochs = shard.epochs().below(tail).starts();
            part.epochs.extend(earlier.last().map(|epoch| pb::EpochStart {
                start: tail.get(),
                ..*epoch
            }));
            part.epochs.extend(later);
        }
    }

    pub fn forced_mark(&mut self, own: &pb::StreamCopy) -> u64 {
        let mark = self.rng.next();
        match self.planted {
            Some(Planted::NoMark) => failover::epoch_of(failover::force_promotion(own, mark).unwrap().epoch).number,
            _ => mark,
        }
    }

    /// Applies a change of the failover state machine, to a state that hides the reason to skip it if a bug is planted.
    pub fn apply_change(&self, change: &Change, own: &pb::StreamCopy) -> Option<pb::StreamCopy> {
        let mut own = own.clone();
        match (self.planted, change) {
            (Some(Planted::LateGrant), Change::Accept(_)) => own.epoch = None,
            (Some(Planted::ReopenRace), Change::Grant(candidate))
                if own.role() == CopyRole::Writer && own.given_up.last() == Some(&candidate.mark) =>
            {
                own.given_up.pop();
                own.set_role(CopyRole::HandingOver);
                (own.cluster, own.hand_over) = (candidate.cluster.clone(), candidate.mark);
            }
            _ => {}
        }
        change.apply(&own)
    }
}

/// Searches for a schedule that violates one of `invariants` with the bug and passes without it.
fn catch(planted: Planted, promotions: Promotions, invariants: &[&str]) {
    let seeds = SEEDS * promotions.searches();
    for seed in 1..=seeds {
        if let Err(why) = run(seed, promotions, Some(planted), false)
            && invariants.iter().any(|invariant| why.starts_with(invariant))
            && run(seed, promotions, None, false).is_ok()
        {
            println!("{planted:?} is caught with SEED={seed}: {why}");
            return;
        }
    }
    panic!("{planted:?} is not caught in {seeds} schedules");
}

#[test]
fn detects_data_from_another_history() {
    catch(Planted::NoHistoryCheck, Promotions::AlsoByForce, &["I2", "I3"]);
}

#[test]
fn detects_epochs_without_markers() {
    catch(Planted::NoMark, Promotions::AlsoByForce, &["I1", "I2", "I3"]);
}

#[test]
fn detects_late_grant() {
    catch(Planted::LateGrant, Promotions::AlsoByForce, &["I3"]);
}

#[test]
fn detects_grant_after_reopening() {
    catch(Planted::ReopenRace, Promotions::ByAgreement, &["I5", "I7"]);
}
