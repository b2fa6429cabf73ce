//! The merge of cluster version 6. A first shard that is recovered from an earlier state regains the consumers of a shard that has
//! lost nothing, even beside another outdated shard.

use std::collections::BTreeMap;

use mainstem::machine::shard::ListedConsumers;
use mainstem::model::Sequence;
use mainstem::model::batch::Codec;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy, StartPosition, start_position};
use rand::prelude::*;

use crate::support::copies::Copy;
use crate::support::{Record, encode};

/// The number of removals that a shard remembers.
const REMEMBERED: usize = 16;

#[derive(Debug, Clone, std::marker::Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Local,
    Origin,
}

/// The revision of each consumer, including the hidden originals.
type Revisions = BTreeMap<(Owner, u64), u64>;

struct History {
    rng: StdRng,
    time_us: u64,
    /// The first shard of the writer, if the stream is a mirror.
    origin: Option<Copy>,
    shards: [Copy; 3],
    removals: usize,
}

fn shard(retention: RetentionPolicy, shard_index: u32, follows: bool) -> Copy {
    Copy::new(pb::ShardConfig {
        retention: retention.into(),
        shard_index,
        follows,
        consumers_follow: true,
        ..Default::default()
    })
}

#[derive(PartialEq)]
enum Promotion {
    Planned,
    Forced,
    /// The shard applies it with a recovery.
    Missed,
}

fn promote(copy: &mut Copy, epoch_mark: u64, promotion: Promotion) {
    let mut config = pb::ShardConfig {
        follows: false,
        epoch_mark,
        awaits_consumers: promotion != Promotion::Planned,
        ..copy.machine.config().clone()
    };
    if promotion == Promotion::Missed {
        config.recovery_mark = epoch_mark;
    }
    copy.configure(config);
}

/// Returns whether the shard has accepted the record.
fn set(copy: &mut Copy, record: &pb::ConsumerRecord, is_collected: bool) -> bool {
    let set = pb::SetConsumer {
        consumer: Some(record.clone()),
        undoes_lost_changes: true,
        is_collected,
        ..Default::default()
    };
    copy.apply(|m, v, s| m.apply_set_consumer(v, s, 6, &set).unwrap().is_ok())
}

fn publish(copy: &mut Copy) {
    let record = Record {
        subject: "s".into(),
        id: None,
        payload: 1,
    };
    let item = pb::PublishItem {
        batch: encode(&[record], Codec::None),
        ..Default::default()
    };
    copy.publish(10, vec![item]);
}

fn remove(copy: &mut Copy, id: u64) {
    copy.apply(|m, v, s| m.apply_remove_consumer(v, s, 6, id).unwrap());
}

fn page(copy: &Copy) -> pb::RelayConsumers {
    let reports = copy.statuses().into_iter().map(|status| pb::ConsumerFigures {
        consumer: Some(status.consumer.clone()),
        standby: status.standby,
        original: status.shadowed.as_ref().and_then(|hidden| hidden.record.clone()),
        ..Default::default()
    });
    pb::RelayConsumers {
        consumers: reports.collect(),
        removed: copy.machine.removed_consumers().to_vec(),
        predates_promotion: copy.machine.config().consumers_predate_promotion,
        ..Default::default()
    }
}

fn list(copy: &Copy) -> ListedConsumers {
    let mut listed = ListedConsumers::default();
    listed.add(page(copy));
    listed
}

fn records(copy: &Copy) -> Vec<(Owner, pb::ConsumerRecord)> {
    let mut records = Vec::new();
    for report in page(copy).consumers {
        let owner = if report.standby { Owner::Origin } else { Owner::Local };
        records.push((owner, report.consumer.unwrap()));
        records.extend(report.original.map(|original| (Owner::Origin, original)));
    }
    records
}

fn revisions(copy: &Copy) -> Revisions {
    let entry = |(owner, record): (_, pb::ConsumerRecord)| ((owner, record.id), record.revision);
    records(copy).into_iter().map(entry).collect()
}

impl History {
    /// Creates, edits or removes a consumer. Names and filters are few, so that they conflict often.
    fn change(&mut self) {
        self.time_us += 1;
        let is_in_origin = self.origin.is_some() && self.rng.random_bool(0.5);
        let shards = match &mut self.origin {
            Some(origin) if is_in_origin => std::slice::from_mut(origin),
            _ => &mut self.shards[..],
        };
        let active = shards[0].statuses().into_iter().filter(|status| !status.standby);
        let existing = active.choose(&mut self.rng).map(|status| status.consumer.clone());
        let created = pb::ConsumerRecord {
            id: self.time_us,
            revision: 1,
            created_us: self.time_us,
            spec: Some(ConsumerSpec {
                name: format!("c{}", self.rng.random_range(0..4)),
                ..Default::default()
            }),
            ..Default::default()
        };
        let changed = match (self.rng.random_range(0..4), existing) {
            (0, Some(record)) => {
                shards.iter_mut().for_each(|copy| remove(copy, record.id));
                self.removals += 1;
                None
            }
            (1, Some(record)) => Some(pb::ConsumerRecord {
                revision: record.revision + 1,
                filter_revision: record.revision + 1,
                changed_us: self.time_us,
                ..record
            }),
            _ => Some(created),
        };
        if let Some(mut record) = changed {
            record.spec.as_mut().unwrap().filters = vec![format!("s.{}", self.rng.random_range(0..5))];
            if set(&mut shards[0], &record, false) {
                assert!(shards[1..].iter_mut().all(|copy| set(copy, &record, false)));
            }
        }
        if let Some(origin) = &self.origin {
            self.shards.iter_mut().for_each(|copy| copy.import_consumers_of(origin));
        }
    }

    fn run(&mut self, changes_max: usize) {
        for _ in 0..self.rng.random_range(0..changes_max) {
            self.change();
        }
    }
}

/// Applies the steps of the collection, as the reconciler does.
fn collect(first: &mut Copy, others: &[&Copy], retention: RetentionPolicy) {
    let lost = list(first).lost_changes(others.iter().copied().map(list).collect(), retention);
    for id in lost.removed {
        remove(first, id);
    }
    if let Some(ids) = lost.remaining_originals {
        first.import_consumers(pb::ConsumerChanges {
            existing: Some(pb::ConsumerIds { ids }),
            ..Default::default()
        });
    }
    for record in &lost.own {
        assert!(set(first, record, true));
    }
    for original in lost.originals {
        let checkpoint = pb::ConsumerCheckpoint {
            consumer: Some(original),
            next: 1,
            ..Default::default()
        };
        first.import_consumers(pb::ConsumerChanges {
            version: None,
            existing: None,
            checkpoints: vec![checkpoint],
            settings_only: true,
        });
    }
}

fn check(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let retentions = [RetentionPolicy::Interest, RetentionPolicy::WorkQueue];
    let retention = *retentions.choose(&mut rng).unwrap();
    let follows = rng.random_bool(0.7);
    let changes_max = *[10, 200].choose(&mut rng).unwrap();
    let mut history = History {
        rng,
        time_us: 0,
        origin: follows.then(|| shard(retention, 0, false)),
        shards: [0, 1, 2].map(|index| shard(retention, index, follows)),
        removals: 0,
    };
    history.run(10);
    let mut outdated = history.shards[2].snapshot();
    history.run(changes_max);
    let mut first = history.shards[0].snapshot();
    history.run(changes_max);
    if history.rng.random_bool(0.5) {
        outdated = history.shards[2].snapshot();
    }
    history.run(10);

    first.is_checked = true;
    for copy in [&mut first, &mut outdated] {
        copy.configure(pb::ShardConfig {
            recovery_mark: 7,
            ..copy.machine.config().clone()
        });
    }
    let intact = &history.shards[1];
    collect(&mut first, &[intact, &outdated], retention);
    let (found, expected) = (revisions(&first), revisions(intact));
    if history.removals <= REMEMBERED {
        assert_eq!(found, expected, "seed {seed}");
    }
    // A consumer whose removal is forgotten can return, but it neither displaces another one nor shares its jobs.
    for (consumer, revision) in &expected {
        assert_eq!(found.get(consumer), Some(revision), "seed {seed}: {consumer:?}");
    }
    let filters = records(&first).into_iter();
    let mut filters = Vec::from_iter(filters.map(|(owner, record)| (owner, record.spec.unwrap().filters)));
    filters.sort();
    let overlaps = filters.windows(2).any(|pair| pair[0] == pair[1]);
    assert!(
        retention != RetentionPolicy::WorkQueue || !overlaps,
        "seed {seed}: {filters:?}"
    );

    collect(&mut first, &[intact, &outdated], retention);
    if history.removals <= REMEMBERED {
        assert_eq!(revisions(&first), found, "seed {seed}: a repetition changes the result");
    }
}

#[test]
fn first_shard_regains_creations_edits_and_removals() {
    crate::support::seeds(150).for_each(check);
}

#[test]
fn recovered_shard_gives_an_offset_to_the_kafka_groups_that_it_has_missed() {
    let mut other = shard(RetentionPolicy::Limits, 1, true);
    other.configure(pb::ShardConfig {
        recovery_mark: 7,
        ..other.machine.config().clone()
    });
    for (created_us, expected) in [(6, Some(1)), (8, None)] {
        let group = pb::ConsumerRecord {
            id: created_us,
            revision: 1,
            created_us,
            spec: Some(ConsumerSpec {
                name: format!("g{created_us}"),
                kafka_group: format!("g{created_us}"),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(set(&mut other, &group, false));
        let committed = other.machine.consumer(group.id).unwrap().status().committed;
        assert_eq!(committed.map(|offset| offset.next), expected);
    }
}

#[test]
fn outcome_of_a_planned_promotion_survives_a_shard_that_missed_it() {
    for (is_original_removed, is_local_removed) in [(false, false), (true, false), (false, true)] {
        let retention = RetentionPolicy::Interest;
        let record = |id, start| pb::ConsumerRecord {
            id,
            revision: 1,
            created_us: id,
            spec: Some(ConsumerSpec {
                name: "c".into(),
                start,
                ..Default::default()
            }),
            ..Default::default()
        };
        let new = StartPosition {
            at: Some(start_position::At::New(Default::default())),
        };
        let mut origin = shard(retention, 0, false);
        assert!(set(&mut origin, &record(2, None), false));
        let [mut first, mut intact] = [0, 1].map(|index| shard(retention, index, true));
        for copy in [&mut first, &mut intact] {
            assert!(set(copy, &record(1, Some(new.clone())), false));
            copy.import_consumers_of(&origin);
        }
        if is_original_removed {
            remove(&mut origin, 2);
            intact.import_consumers_of(&origin);
        }
        promote(&mut intact, 6, Promotion::Planned);
        if is_local_removed {
            remove(&mut intact, 1);
        }
        promote(&mut first, 7, Promotion::Missed);
        collect(&mut first, &[&intact], retention);
        assert_eq!(
            first.consumer_ids(),
            intact.consumer_ids(),
            "removed: {is_original_removed}"
        );
    }
}

#[test]
fn recovered_shard_of_a_mirror_keeps_messages_for_lost_consumers_after_a_planned_promotion() {
    let mut other = shard(RetentionPolicy::Interest, 1, true);
    other.configure(pb::ShardConfig {
        recovery_mark: 7,
        ..other.machine.config().clone()
    });
    promote(&mut other, 8, Promotion::Planned);
    publish(&mut other);
    assert_eq!(other.machine.messages(), 1);
}

fn named_c(id: u64) -> pb::ConsumerRecord {
    pb::ConsumerRecord {
        id,
        revision: 1,
        created_us: id,
        spec: Some(ConsumerSpec {
            name: "c".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn changes_that_a_forced_promotion_has_discarded_do_not_return() {
    for promotion in [Promotion::Forced, Promotion::Missed] {
        let retention = RetentionPolicy::Interest;
        let mut origin = shard(retention, 0, false);
        let [mut first, mut ahead] = [0, 1].map(|index| shard(retention, index, true));
        assert!(set(&mut origin, &named_c(1), false));
        first.import_consumers_of(&origin);
        ahead.import_consumers_of(&origin);
        remove(&mut origin, 1);
        assert!(set(&mut origin, &named_c(2), false));
        ahead.import_consumers_of(&origin);

        promote(&mut first, 6, Promotion::Forced);
        promote(&mut ahead, 6, promotion);
        first.configure(pb::ShardConfig {
            epoch_mark: 7,
            recovery_mark: 7,
            ..first.machine.config().clone()
        });
        collect(&mut first, &[&ahead], retention);
        assert_eq!(first.consumer_ids(), [1]);
    }
}

#[test]
fn changes_that_a_missed_failover_has_discarded_do_not_outweigh_an_intact_shard() {
    let edited = |edits: u64, token| {
        let mut records = vec![named_c(1)];
        for _ in 0..edits {
            let mut record = records.last().unwrap().clone();
            record.list_edit(token);
            record.revision += 1;
            record.filter_revision = record.revision;
            record.spec.as_mut().unwrap().filters = vec![format!("s.{token}")];
            records.push(record);
        }
        records
    };
    for (discarded, kept, is_replaced) in [(0, 0, true), (1, 0, false), (1, 1, false), (1, 2, false)] {
        let retention = RetentionPolicy::Interest;
        let [mut first, mut intact] = [0, 1].map(|index| shard(retention, index, false));
        assert!(edited(discarded, 5).iter().all(|record| set(&mut first, record, false)));
        if is_replaced {
            remove(&mut first, 1);
            assert!(set(&mut first, &named_c(2), false));
        }
        // The other region never received those changes, and has returned the consumer with a failback.
        assert!(edited(kept, 6).iter().all(|record| set(&mut intact, record, false)));
        first.configure(pb::ShardConfig {
            recovery_mark: 7,
            role_revision: 1,
            ..first.machine.config().clone()
        });
        collect(&mut first, &[&intact], retention);
        let [(_, found)] = &records(&first)[..] else {
            panic!("{:?}", records(&first));
        };
        assert!(found.is_same_change(&records(&intact)[0].1), "{found:?}");
    }
}

#[test]
fn recovered_shard_of_a_mirror_counts_again_once_it_has_adopted_the_consumers() {
    let retention = RetentionPolicy::Limits;
    let [mut first, mut other] = [0, 1].map(|index| shard(retention, index, true));
    other.configure(pb::ShardConfig {
        recovery_mark: 6,
        role_revision: 1,
        ..other.machine.config().clone()
    });
    other.complete();
    assert!(set(&mut other, &named_c(1), false));
    first.configure(pb::ShardConfig {
        recovery_mark: 7,
        ..first.machine.config().clone()
    });
    collect(&mut first, &[&other], retention);
    assert_eq!(first.consumer_ids(), [1]);
}

#[test]
fn collected_filter_edit_of_an_original_keeps_its_acks() {
    let retention = RetentionPolicy::Limits;
    let mut origin = shard(retention, 0, false);
    let [mut first, mut intact] = [0, 1].map(|index| shard(retention, index, true));
    let mut record = named_c(1);
    assert!(set(&mut origin, &record, false));
    publish(&mut origin);
    let claimed = origin.fetch(1, 1, 20);
    origin.acknowledge(1, &claimed, 20);
    first.mirror(&origin.part(Sequence::FIRST, usize::MAX));
    first.import_consumers_of(&origin);
    assert_eq!(first.statuses()[0].next, 2);

    record.list_edit(5);
    (record.revision, record.filter_revision) = (2, 2);
    record.spec.as_mut().unwrap().filters = vec!["s".into()];
    assert!(set(&mut origin, &record, false));
    intact.import_consumers_of(&origin);
    collect(&mut first, &[&intact], retention);
    assert_eq!(
        (first.statuses()[0].consumer.revision, first.statuses()[0].next),
        (2, 2)
    );
}
