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
