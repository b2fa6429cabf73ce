//! Converts publish outcomes and shard positions (the tail, the first retained sequence and counters) to and from the
//! messages in `relay.proto`. The conversion is lossless, so a client receives the same response from any node.

use crate::error::{PublishError, Reachability};
use crate::machine::{Duplicate, DuplicateItem, ExpiryDeadlines, ItemOutcome, PublishRejection, StoredItem};
use crate::model::{GroupId, ReplicaId, Revision, Sequence, Term, TimeUs};
use crate::publish::ingest::Outcome;
use crate::raft::{Positions, ProposeError};
use crate::wire::internal as pb;
use pb::relay_outcome::Result as Wire;

fn duplicates_to_pb(duplicates: &[Duplicate]) -> Vec<pb::RelayDuplicate> {
    duplicates
        .iter()
        .map(|d| pb::RelayDuplicate {
            position: d.position,
            original: d.original.map(Sequence::get),
        })
        .collect()
}

fn duplicates_from_pb(duplicates: Vec<pb::RelayDuplicate>) -> Vec<Duplicate> {
    duplicates
        .into_iter()
        .map(|d| Duplicate {
            position: d.position,
            original: d.original.map(Sequence::new),
        })
        .collect()
}

fn rejection_to_pb(refusal: PublishRejection) -> pb::RelayRefused {
    use pb::RelayRefusal as W;
    let index = if let PublishRejection::OneOfSubjects { index, .. } = refusal {
        index
    } else {
        0
    };
    let (refusal, value) = match refusal {
        PublishRejection::BadBatch => (W::BadBatch, 0),
        PublishRejection::MessageTooLarge { max } => (W::MessageTooLarge, max),
        PublishRejection::LargerThanStream => (W::LargerThanStream, 0),
        PublishRejection::TooManyIds { max } => (W::TooManyIds, u64::from(max)),
        PublishRejection::SubjectExpectationUnsupported => (W::SubjectExpectationUnsupported, 0),
        PublishRejection::LastSequence { actual } => (W::LastSequence, actual.get()),
        PublishRejection::SubjectLastSequence { actual } => (W::SubjectLastSequence, actual.get()),
        PublishRejection::ProducerSequenceZero => (W::ProducerSequenceZero, 0),
        PublishRejection::Fenced { epoch } => (W::Fenced, epoch),
        PublishRejection::OutOfOrder { expected } => (W::OutOfOrder, expected),
        PublishRejection::UnknownProducer => (W::UnknownProducer, 0),
        PublishRejection::ResponseEvicted { oldest } => (W::AnswerForgotten, oldest),
        PublishRejection::UncertainId => (W::UncertainId, 0),
        PublishRejection::ProducerSequenceReused => (W::ProducerSequenceReused, 0),
        PublishRejection::TooManyProducers { max } => (W::TooManyProducers, u64::from(max)),
        PublishRejection::StreamFull => (W::StreamFull, 0),
        PublishRejection::IdsFull { max } => (W::IdsFull, u64::from(max)),
        PublishRejection::StreamChanged { revision } => (W::StreamChanged, revision),
        PublishRejection::SourceAt { next } => (W::SourceAt, next),
        PublishRejection::Sealed => (W::Sealed, 0),
        PublishRejection::SubjectFull { position, divisible } => {
            (W::SubjectFull, u64::from(position) * 2 + u64::from(divisible))
        }
        PublishRejection::RollupTooLarge { position, divisible } => {
            (W::RollupTooLarge, u64::from(position) * 2 + u64::from(divisible))
        }
        PublishRejection::PartlyDuplicate { position } => (W::PartlyKnown, u64::from(position)),
        PublishRejection::CounterFull { position, divisible } => {
            (W::CounterFull, u64::from(position) * 2 + u64::from(divisible))
        }
        PublishRejection::OneOfSubjects { actual, .. } => (W::OneOfSubjects, actual.get()),
    };
    pb::RelayRefused {
        refusal: refusal.into(),
        figure: value,
        index,
    }
}

/// Returns `None` for a rejection that this version does not know.
fn rejection_from_pb(refused: pb::RelayRefused) -> Option<PublishRejection> {
    use pb::RelayRefusal as W;
    let value = refused.figure;
    let small = || u32::try_from(value).ok();
    Some(match refused.refusal() {
        W::Unspecified => return None,
        W::BadBatch => PublishRejection::BadBatch,
        W::MessageTooLarge => PublishRejection::MessageTooLarge { max: value },
        W::LargerThanStream => PublishRejection::LargerThanStream,
        W::TooManyIds => PublishRejection::TooManyIds { max: small()? },
        W::SubjectExpectationUnsupported => PublishRejection::SubjectExpectationUnsupported,
        W::LastSequence => PublishRejection::LastSequence {
            actual: Sequence::new(value),
        },
        W::SubjectLastSequence => PublishRejection::SubjectLastSequence {
            actual: Sequence::new(value),
        },
        W::ProducerSequenceZero => PublishRejection::ProducerSequenceZero,
        W::Fenced => PublishRejection::Fenced { epoch: value },
        W::OutOfOrder => PublishRejection::OutOfOrder { expected: value },
        W::UnknownProducer => PublishRejection::UnknownProducer,
        W::AnswerForgotten => PublishRejection::ResponseEvicted { oldest: value },
        W::UncertainId => PublishRejection::UncertainId,
        W::ProducerSequenceReused => PublishRejection::ProducerSequenceReused,
        W::TooManyProducers => PublishRejection::TooManyProducers { max: small()? },
        W::StreamFull => PublishRejection::StreamFull,
        W::IdsFull => PublishRejection::IdsFull { max: small()? },
        W::StreamChanged => PublishRejection::StreamChanged { revision: value },
        W::SourceAt => PublishRejection::SourceAt { next: value },
        W::Sealed => PublishRejection::Sealed,
        W::SubjectFull => PublishRejection::SubjectFull {
            position: u32::try_from(value / 2).ok()?,
            divisible: value % 2 == 1,
        },
        W::RollupTooLarge => PublishRejection::RollupTooLarge {
            position: u32::try_from(value / 2).ok()?,
            divisible: value % 2 == 1,
        },
        W::PartlyKnown => PublishRejection::PartlyDuplicate { position: small()? },
        W::CounterFull => PublishRejection::CounterFull {
            position: u32::try_from(value / 2).ok()?,
            divisible: value % 2 == 1,
        },
        W::OneOfSubjects => PublishRejection::OneOfSubjects {
            index: refused.index,
            actual: Sequence::new(value),
        },
    })
}

fn failure_to_pb(e: &PublishError) -> pb::RelayFailed {
    use pb::RelayFailure as W;
    let mut failed = pb::RelayFailed {
        text: e.to_string(),
        ..pb::RelayFailed::default()
    };
    let failure = match e {
        PublishError::Propose(ProposeError::NotLeader { leader, .. }) => {
            failed.leader = leader.map(ReplicaId::get);
            W::NotLeader
        }
        PublishError::Propose(ProposeError::Stopped { reason, .. }) => {
            failed.text.clone_from(reason);
            W::Stopped
        }
        PublishError::Propose(ProposeError::Unknown { .. }) => W::Unknown,
        PublishError::NoLeader { .. } => W::NotLeader,
        PublishError::NoQuorum { reach, .. } => {
            failed.reach = Some(reach_to_pb(reach));
            W::NoQuorum
        }
        PublishError::Unconfirmed { reach, .. } => {
            failed.reach = Some(reach_to_pb(reach));
            W::Unconfirmed
        }
        PublishError::Stopping => W::Stopping,
        PublishError::Standby {
            why,
            may_be_stored: false,
        } => {
            failed.text.clone_from(why);
            W::Standby
        }
        PublishError::Removed => W::Removed,
        PublishError::Moved { to } => {
            failed.to_group = to.get();
            W::Moved
        }
        PublishError::Overloaded { .. } => W::Overloaded,
        PublishError::DiskLow { free, needed } => {
            failed.free = *free;
            failed.needed = *needed;
            W::DiskLow
        }
        PublishError::Damaged(what) | PublishError::Propose(ProposeError::Damaged(what)) => {
            failed.text.clone_from(what);
            W::Damaged
        }
        // Rejections are encoded separately. Validation and ordering errors never get here, because the node that
        // received the batch handles them.
        PublishError::Refused(_)
        | PublishError::PurgeRefused(_)
        | PublishError::Stream(_)
        | PublishError::EarlierUnknown
        | PublishError::Standby {
            may_be_stored: true, ..
        }
        | PublishError::Undecided(_)
        | PublishError::BadBatch(_)
        | PublishError::BadMessage(_)
        | PublishError::SubjectNotInStream { .. }
        | PublishError::NotAllowed { .. }
        | PublishError::Denied { .. }
        | PublishError::MessageTooLarge { .. }
        | PublishError::WrongShard { .. }
        | PublishError::MapChanged { .. }
        | PublishError::BadExpectation(_) => W::Unspecified,
    };
    failed.failure = failure.into();
    failed
}

fn reach_to_pb(reach: &Reachability) -> pb::RelayReach {
    let small = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    pb::RelayReach {
        live: small(reach.live),
        needed: small(reach.needed),
        replicas: small(reach.replicas),
    }
}

fn reach_from_pb(reach: Option<pb::RelayReach>) -> Reachability {
    let reach = reach.unwrap_or_default();
    Reachability {
        live: reach.live as usize,
        needed: reach.needed as usize,
        replicas: reach.replicas as usize,
        unreachable: Vec::new(),
    }
}

fn failure_from_pb(group: GroupId, failed: pb::RelayFailed) -> PublishError {
    use pb::RelayFailure as W;
    match failed.failure() {
        W::NotLeader => ProposeError::NotLeader {
            group,
            leader: failed.leader.map(ReplicaId::new),
        }
        .into(),
        W::Stopped => ProposeError::Stopped {
            group,
            reason: failed.text,
        }
        .into(),
        W::NoQuorum => PublishError::NoQuorum {
            group,
            reach: reach_from_pb(failed.reach),
        },
        W::Unconfirmed => PublishError::Unconfirmed {
            group,
            reach: reach_from_pb(failed.reach),
        },
        W::Unknown | W::Unspecified => ProposeError::Unknown { group }.into(),
        W::Stopping => PublishError::Stopping,
        W::Standby => PublishError::Standby {
            why: failed.text,
            may_be_stored: false,
        },
        W::Removed => PublishError::Removed,
        W::Moved => PublishError::Moved {
            to: GroupId::new(failed.to_group),
        },
        W::Overloaded => PublishError::Overloaded {
            what: "publishes at the shard's leader",
        },
        W::DiskLow => PublishError::DiskLow {
            free: failed.free,
            needed: failed.needed,
        },
        W::Damaged => PublishError::Damaged(failed.text),
    }
}

pub(crate) fn outcome_to_pb(outcome: &Outcome) -> pb::RelayOutcome {
    let result = match outcome {
        Ok(ItemOutcome::Stored(item)) => Wire::Stored(pb::RelayStored {
            first: Some(item.first.get()),
            last: Some(item.last.get()),
            tail: item.tail.get(),
            append_time_us: item.append_time.get(),
            term: item.term.get(),
            duplicates: duplicates_to_pb(&item.duplicates),
            whole_duplicate: item.whole_duplicate,
            mirrored: item.mirrored,
            totals: item.totals.clone(),
        }),
        Ok(ItemOutcome::AllDuplicates(item)) => Wire::AllDuplicates(pb::RelayStored {
            first: None,
            last: None,
            tail: item.tail.get(),
            append_time_us: item.append_time.get(),
            term: item.term.get(),
            duplicates: duplicates_to_pb(&item.duplicates),
            whole_duplicate: item.whole_duplicate,
            mirrored: item.mirrored,
            totals: item.totals.clone(),
        }),
        Ok(ItemOutcome::Rejected(refusal)) | Err(PublishError::Refused(refusal)) => {
            Wire::Refused(rejection_to_pb(*refusal))
        }
        Err(e) => Wire::Failed(failure_to_pb(e)),
    };
    pb::RelayOutcome { result: Some(result) }
}

/// Decodes an outcome. An outcome that this version cannot decode is reported as unknown.
pub(crate) fn outcome_from_pb(group: GroupId, outcome: pb::RelayOutcome) -> Outcome {
    let unknown = || PublishError::from(ProposeError::Unknown { group });
    match outcome.result.ok_or_else(unknown)? {
        Wire::Stored(item) => {
            let (Some(first), Some(last)) = (item.first, item.last) else {
                return Err(unknown());
            };
            Ok(ItemOutcome::Stored(StoredItem {
                first: Sequence::new(first),
                last: Sequence::new(last),
                tail: Sequence::new(item.tail),
                append_time: TimeUs::new(item.append_time_us),
                term: Term::new(item.term),
                duplicates: duplicates_from_pb(item.duplicates),
                whole_duplicate: item.whole_duplicate,
                mirrored: item.mirrored,
                totals: item.totals,
            }))
        }
        Wire::AllDuplicates(item) => Ok(ItemOutcome::AllDuplicates(DuplicateItem {
            tail: Sequence::new(item.tail),
            append_time: TimeUs::new(item.append_time_us),
            term: Term::new(item.term),
            duplicates: duplicates_from_pb(item.duplicates),
            whole_duplicate: item.whole_duplicate,
            mirrored: item.mirrored,
            totals: item.totals,
        })),
        Wire::Refused(refused) => rejection_from_pb(refused)
            .map(ItemOutcome::Rejected)
            .ok_or_else(unknown),
        Wire::Failed(failed) => Err(failure_from_pb(group, failed)),
    }
}

/// Encodes a shard's tail, first retained sequence and counters. Expiry deadlines are omitted, because only the leader
/// needs them.
pub(crate) fn positions_to_pb(at: &Positions) -> pb::RelayPositions {
    pb::RelayPositions {
        floor: at.floor.get(),
        offloaded: Some(at.offloaded).filter(|range| range.end > 0),
        tail: at.tail.get(),
        term: at.term.get(),
        messages: at.messages,
        bytes: at.bytes,
        first_time_us: at.first_time.map(TimeUs::get),
        last_time_us: at.last_time.map(TimeUs::get),
        repeated_until_us: at.repeated_until.map(TimeUs::get),
        revision: at.revision.get(),
        removed: at.removed,
        closed: at.closed,
        last_deletion: Some(at.last_deletion),
        confirmed: at.standby.confirmed.get(),
        required_from: at.standby.required_from.map(Sequence::get),
        complete_tail: at.standby.complete_tail.get(),
        complete_at: at.standby.complete_at.get(),
        replaced_below: at.standby.replaced_below.get(),
        purged_below: at.standby.purged_below.get(),
        initial_tail: at.standby.initial_tail.get(),
        check: at.standby.check,
        lost_backlog: at.standby.lost_backlog,
        origin_revision: at.standby.origin_revision,
        duplicate_window_us: at.duplicate_window_us,
        ids_purged: at.ids_purged,
        watch_version: at.watch_version,
        has_schedules: at.has_schedules,
        has_ttls: at.has_ttls,
        has_history: at.has_history,
    }
}

/// Decodes a shard's tail, first retained sequence and counters.
pub(crate) fn positions_from_pb(at: &pb::RelayPositions) -> Positions {
    Positions {
        floor: Sequence::new(at.floor),
        tail: Sequence::new(at.tail),
        term: Term::new(at.term),
        messages: at.messages,
        bytes: at.bytes,
        first_time: at.first_time_us.map(TimeUs::new),
        last_time: at.last_time_us.map(TimeUs::new),
        repeated_until: at.repeated_until_us.map(TimeUs::new),
        revision: Revision::new(at.revision),
        due: ExpiryDeadlines::NEVER,
        standby: crate::machine::Confirmations {
            confirmed: Sequence::new(at.confirmed),
            required_from: at.required_from.map(Sequence::new),
            complete_tail: Sequence::new(at.complete_tail),
            complete_at: Sequence::new(at.complete_at),
            replaced_below: Sequence::new(at.replaced_below),
            purged_below: Sequence::new(at.purged_below),
            initial_tail: Sequence::new(at.initial_tail),
            check: at.check,
            lost_backlog: at.lost_backlog,
            origin_revision: at.origin_revision,
        },
        duplicate_window_us: at.duplicate_window_us,
        producer_idle_us: 0,
        closed: at.closed,
        max_age_us: None,
        removed: at.removed,
        last_deletion: at.last_deletion(),
        ids: 0,
        offloaded: at.offloaded.unwrap_or_default(),
        ids_purged: at.ids_purged,
        watch_version: at.watch_version,
        has_schedules: at.has_schedules,
        has_ttls: at.has_ttls,
        has_history: at.has_history,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    const GROUP: GroupId = GroupId::new(7);

    fn round_trip(outcome: &Outcome) -> Outcome {
        let bytes = outcome_to_pb(outcome).encode_to_vec();
        outcome_from_pb(GROUP, pb::RelayOutcome::decode(&bytes[..]).expect("valid encoding"))
    }

    #[test]
    fn outcomes_survive_round_trip() {
        let duplicates = vec![
            Duplicate {
                position: 1,
                original: Some(Sequence::new(5)),
            },
            Duplicate {
                position: 3,
                original: None,
            },
        ];
        let actual = Sequence::new(77);
        let refusals = [
            PublishRejection::BadBatch,
            PublishRejection::MessageTooLarge { max: 3 },
            PublishRejection::LargerThanStream,
            PublishRejection::TooManyIds { max: 4 },
            PublishRejection::SubjectExpectationUnsupported,
            PublishRejection::LastSequence { actual },
            PublishRejection::SubjectLastSequence { actual },
            PublishRejection::ProducerSequenceZero,
            PublishRejection::Fenced { epoch: 9 },
            PublishRejection::OutOfOrder { expected: 12 },
            PublishRejection::UnknownProducer,
            PublishRejection::ResponseEvicted { oldest: 6 },
            PublishRejection::UncertainId,
            PublishRejection::ProducerSequenceReused,
            PublishRejection::TooManyProducers { max: 10 },
            PublishRejection::StreamFull,
            PublishRejection::IdsFull { max: 11 },
            PublishRejection::StreamChanged { revision: 13 },
            PublishRejection::Sealed,
            PublishRejection::SubjectFull {
                position: 3,
                divisible: true,
            },
            PublishRejection::RollupTooLarge {
                position: 4,
                divisible: false,
            },
            PublishRejection::PartlyDuplicate { position: 5 },
            PublishRejection::OneOfSubjects { index: 6, actual },
            PublishRejection::CounterFull {
                position: 7,
                divisible: true,
            },
        ];
        let stored = [
            ItemOutcome::Stored(StoredItem {
                mirrored: true,
                first: Sequence::new(10),
                last: Sequence::new(12),
                tail: Sequence::new(13),
                append_time: TimeUs::new(1_000),
                term: Term::new(3),
                duplicates: duplicates.clone(),
                whole_duplicate: true,
                totals: vec![-3, 4],
            }),
            ItemOutcome::AllDuplicates(DuplicateItem {
                mirrored: true,
                tail: Sequence::new(13),
                append_time: TimeUs::new(1_000),
                term: Term::new(3),
                duplicates,
                whole_duplicate: false,
                totals: vec![],
            }),
        ];
        for outcome in stored.into_iter().chain(refusals.map(ItemOutcome::Rejected)) {
            assert_eq!(round_trip(&Ok(outcome.clone())).expect("an outcome"), outcome);
        }
        let failures: [PublishError; 11] = [
            ProposeError::NotLeader {
                group: GROUP,
                leader: Some(ReplicaId::new(4)),
            }
            .into(),
            ProposeError::Stopped {
                group: GROUP,
                reason: "a test".into(),
            }
            .into(),
            ProposeError::Unknown { group: GROUP }.into(),
            PublishError::NoQuorum {
                group: GROUP,
                reach: Reachability {
                    live: 1,
                    needed: 2,
                    replicas: 3,
                    unreachable: Vec::new(),
                },
            },
            PublishError::Unconfirmed {
                group: GROUP,
                reach: Reachability {
                    live: 2,
                    needed: 3,
                    replicas: 5,
                    unreachable: Vec::new(),
                },
            },
            PublishError::Stopping,
            PublishError::Removed,
            PublishError::Moved { to: GroupId::new(8) },
            PublishError::Overloaded {
                what: "publishes at the shard's leader",
            },
            PublishError::DiskLow { free: 5, needed: 6 },
            PublishError::Damaged("a test".into()),
        ];
        for failure in failures {
            let text = format!("{failure:?}");
            let back = round_trip(&Err(failure)).expect_err("a failure");
            assert_eq!(format!("{back:?}"), text);
        }
    }
}
