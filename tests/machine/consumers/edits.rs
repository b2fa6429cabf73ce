//! Edits of a consumer's filters. Sequences 1, 2 and 3 have the subjects `s.0`, `s.1` and `s.2`, and so on.

use mainstem::machine::shard::ConsumerConflict;
use mainstem::machine::{ConsumerStatus, GroupOutcome};
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy};

use crate::consumers::{claim, settled, spec};
use crate::support::SHARD;
use crate::support::replica::Replica;

fn set_filter(replica: &mut Replica, id: u64, revision: u64, filter: &str) -> GroupOutcome {
    let spec = ConsumerSpec {
        filters: vec![filter.into()],
        ..spec(&format!("c{id}"))
    };
    let consumer = pb::ConsumerRecord {
        id,
        revision,
        filter_revision: revision,
        spec: Some(spec),
        ..pb::ConsumerRecord::default()
    };
    replica.apply(Op::SetConsumer(pb::SetConsumer {
        shard_id: SHARD.get(),
        consumer: Some(consumer),
        next: 1,
        ..pb::SetConsumer::default()
    }))
}

/// Returns a shard with nine messages, of which consumer 1 has claimed six sequences.
fn running(retention: RetentionPolicy, filter: &str) -> Replica {
    let mut replica = Replica::keeping(retention);
    replica.level = 4;
    set_filter(&mut replica, 1, 1, filter);
    replica.publish(9, 1);
    replica.consume(pb::Consume {
        claims: vec![claim(1, 1, 6)],
        ..at_first_revision(&[])
    });
    replica
}

fn at_first_revision(settlements: &[(SettledKind, (u64, u64))]) -> pb::Consume {
    let settlements = settlements.iter().map(|(kind, range)| pb::Settled {
        revision: 1,
        ..settled(*kind, *range)
    });
    pb::Consume {
        consumer: 1,
        filter_revision: 1,
        settled: settlements.collect(),
        ..pb::Consume::default()
    }
}

fn status(replica: &mut Replica) -> ConsumerStatus {
    replica.restart();
    replica.shard().consumer(1).unwrap().status()
}

#[test]
fn results_of_earlier_filters_skip_nothing() {
    let mut replica = running(RetentionPolicy::Limits, "s.0");
    set_filter(&mut replica, 1, 2, "s.*");
    replica.consume(pb::Consume {
        unmatched: Some(pb::Unmatched { from: 7, upto: 10 }),
        ..at_first_revision(&[(SettledKind::Done, (1, 1)), (SettledKind::Passed, (2, 2))])
    });
    let status = status(&mut replica);
    assert_eq!((status.ack_floor, status.new_messages, status.next), (2, 2, 7));
}

#[test]
fn interest_follows_the_filters() {
    let mut replica = running(RetentionPolicy::Interest, "s.*");
    set_filter(&mut replica, 2, 1, "s.1");
    set_filter(&mut replica, 1, 2, "s.0");
    assert_eq!(replica.shard().messages(), 6);
    replica.publish(3, 2);
    assert_eq!(replica.shard().messages(), 8);
    set_filter(&mut replica, 1, 3, "s.*");
    replica.publish(3, 3);
    assert_eq!(replica.shard().messages(), 11);
}

#[test]
fn work_queue_revisits_skipped_messages() {
    let mut replica = running(RetentionPolicy::WorkQueue, "s.0");
    replica.consume(at_first_revision(&[
        (SettledKind::Dead, (1, 1)),
        (SettledKind::Passed, (2, 2)),
        (SettledKind::Passed, (5, 2)),
    ]));
    set_filter(&mut replica, 2, 1, "s.1");
    let overlap = set_filter(&mut replica, 1, 2, "s.*");
    assert!(matches!(
        overlap,
        GroupOutcome::ConsumerSet(Err(ConsumerConflict::Overlaps { .. }))
    ));
    set_filter(&mut replica, 2, 2, "other");
    set_filter(&mut replica, 1, 2, "s.*");
    let status = status(&mut replica);
    assert_eq!(
        (status.dead, status.pending, status.new_messages, status.next),
        (1, 3, 2, 5)
    );
    assert_eq!(replica.shard().messages(), 9);
}

#[test]
fn kafka_group_returns_to_its_offset_before_a_lost_reset() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    let set = |replica: &mut Replica, record: &pb::ConsumerRecord, next| {
        replica.apply(Op::SetConsumer(pb::SetConsumer {
            shard_id: SHARD.get(),
            consumer: Some(record.clone()),
            next,
            undoes_lost_changes: true,
            ..pb::SetConsumer::default()
        }))
    };
    let mut record = pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(ConsumerSpec {
            kafka_group: "group".into(),
            ..spec("group")
        }),
        ..pb::ConsumerRecord::default()
    };
    replica.publish(9, 1);
    set(&mut replica, &record, 10);
    let offset = pb::CommittedOffset {
        next: 4,
        ..pb::CommittedOffset::default()
    };
    replica.consume(pb::Consume {
        consumer: 1,
        commit: Some(pb::OffsetCommit {
            offset: Some(offset.clone()),
            ..pb::OffsetCommit::default()
        }),
        ..pb::Consume::default()
    });
    let mut lost = record.clone();
    lost.list_edit(7);
    (lost.revision, lost.reset_revision) = (2, 2);
    set(&mut replica, &lost, 10);
    assert_eq!(status(&mut replica).next, 10);

    record.revision = 3;
    set(&mut replica, &record, 10);
    assert_eq!(status(&mut replica).committed, Some(offset));
}
