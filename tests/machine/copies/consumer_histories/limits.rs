//! Histories that are longer than the enumeration's, have delayed commands, or are too rare for its default share.

use mainstem_core::wire::consumer_set::{SetKind, newest};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::ConsumerSpec;

use super::history::{Change, History, Kind, config, publish};
use super::{Case, Event, cases, run};
use crate::support::copies::Copy;

fn record(id: u64) -> pb::ConsumerRecord {
    pb::ConsumerRecord {
        id,
        revision: 1,
        spec: Some(ConsumerSpec {
            name: format!("c{id}"),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn shards() -> [Copy; 2] {
    [0, 1].map(|index| Copy::unchecked(config(Kind::Stream, index, false)))
}

#[test]
fn removed_consumer_does_not_return_after_many_later_removals() {
    let mut history = History::new(Kind::Interest).then(Change::Remove("a"));
    for _ in 0..20 {
        history = history.then(Change::Create("b")).then(Change::Remove("b"));
    }
    let newest = history.changes.len();
    assert_eq!(run(&history, [0, newest, 0], Event::Recovery), Ok(()));
}

#[test]
fn lost_edit_is_undone_after_more_edits_than_a_record_lists() {
    let history = History::new(Kind::Stream)
        .then(Change::EditFilter("a"))
        .then(Change::Reset("a"));
    let mut case = Case::new(&history, [0, 2, 2], true);
    case.update(false, [false; 3]);
    let [first, other, _] = &mut case.shards;
    let mut record = first.statuses()[0].consumer.clone();
    for token in 100..112 {
        record.list_edit(token);
        record.revision += 1;
        record.filter_revision = record.revision;
        first.set_consumer(record.clone());
    }
    other.adopt(first);
    // Only the discarded filter has passed this message.
    assert!(case.delivers(1, record.id, 6));
}

#[test]
fn merged_kafka_group_skips_nothing_after_a_lost_reset_of_the_original() {
    let changes = [
        Change::Remove("a"),
        Change::CreateLocal,
        Change::Create("a"),
        Change::Reset("a"),
    ];
    let history = changes
        .into_iter()
        .fold(History::new(Kind::KafkaGroups), |history, change| history.then(change));
    for (applied, event) in cases(changes.len()) {
        assert_eq!(run(&history, applied, event), Ok(()), "{applied:?} {event:?}");
    }
}

#[test]
fn delayed_commands_change_nothing() {
    let [mut first, mut other] = shards();
    let creation = first.set_consumer(record(1)).unwrap();
    let removal = first.remove_consumer(1);
    other.follow(&first, removal, None, Some(1));
    assert!(other.install(creation, vec![record(1)], Vec::new()));
    assert_eq!(other.set_consumer(record(2)), None);
    assert!(other.consumer_ids().is_empty());
}

#[test]
fn set_that_needs_several_entries_counts_only_when_it_is_complete() {
    let [mut first, mut other] = shards();
    first.set_consumer(record(1));
    other.adopt(&first);
    let survivor = first.machine.consumer_set();
    let mut step = None;
    for id in 2..1_100 {
        step = first.set_consumer(record(id));
    }
    let step = pb::ConsumerSetStep {
        base: survivor.own,
        ..step.unwrap()
    };
    assert!(!other.install(step.partial(), vec![record(1_099)], Vec::new()));
    assert_eq!(
        newest(&[survivor.clone(), other.machine.consumer_set()], SetKind::Own),
        Some(0)
    );
    assert_eq!(other.copy_set(&first, 2), 2);
    assert_eq!(other.consumer_ids(), first.consumer_ids());
    assert_eq!(newest(&[survivor, other.machine.consumer_set()], SetKind::Own), Some(1));
}

#[test]
fn interest_shard_keeps_the_messages_of_a_consumer_that_it_missed_before_a_handover() {
    // The epoch 0 stands for an aborted handover.
    for epoch_mark in [0, 7] {
        let mut other = Copy::unchecked(config(Kind::Interest, 1, true));
        other.configure(pb::ShardConfig {
            epoch_mark,
            ..config(Kind::Interest, 1, false)
        });
        let published = publish(&mut other, 1);
        assert_eq!(other.machine.messages(), published.end - published.start);
    }
}
