//! A promoted copy does not deliver a scheduled message that its original had deleted.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use mainstem::broker::publish::instructions::for_accepted_batch;
use mainstem::control::view::StreamView;
use mainstem::machine::ItemOutcome;
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::limits::TRIM_BATCHES_MAX;
use mainstem::model::rollup::ROLLUP;
use mainstem::model::schedule::{SCHEDULE, TARGET};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::spec::{normalise, shard_config};
use mainstem_core::wire::v1::StreamSpec;

use super::link::{Applied, Link, SharedCopy, Source};
use super::world::view_of;
use crate::support::copies::Copy;

/// A writer and its standby, with the real feed between them.
struct Pair {
    stream: Arc<StreamView>,
    origin: SharedCopy,
    mirror: Copy,
}

impl Pair {
    fn new(spec: StreamSpec) -> Self {
        let stream = view_of(normalise(&spec).unwrap());
        let config = shard_config(&stream.spec, "", 1, 0);
        Self {
            origin: Rc::new(RefCell::new(Copy::unchecked(config.clone()))),
            mirror: Copy::unchecked(pb::ShardConfig {
                follows: true,
                ..config
            }),
            stream,
        }
    }

    /// Publishes a batch with one message.
    fn publish(&self, subject: &str, headers: &[(&str, &[u8])]) {
        let mut builder = BatchBuilder::new();
        let fields = RecordFields {
            subject,
            headers,
            ..Default::default()
        };
        builder.push(&fields).unwrap();
        let batch = builder.build(Codec::None).unwrap();
        let item = pb::PublishItem {
            instructions: for_accepted_batch(&self.stream, &batch, true),
            batch,
            // Only a NATS client can displace a schedule with an ordinary message.
            is_jetstream: true,
            ..Default::default()
        };
        let outcomes = self.origin.borrow_mut().publish(1, vec![item]);
        assert!(matches!(outcomes[..], [ItemOutcome::Stored(_)]), "{outcomes:?}");
    }

    /// Opens a feed, and calls `check` after each of its log entries.
    fn catch_up(&mut self, page_size: usize, mut check: impl FnMut(&Copy)) {
        let source = Source {
            shard: self.origin.clone(),
            next: self.mirror.machine.tail(),
            is_for_standby: true,
            page_size,
        };
        let mut link = Link::open(source, &self.mirror);
        link.read(400);
        while link.apply(&mut self.mirror, &self.stream, usize::MAX) == Applied::Entry {
            self.mirror = self.mirror.snapshot();
            check(&self.mirror);
        }
        let tail = self.origin.borrow().machine.tail();
        assert_eq!(self.mirror.machine.confirmations().complete_tail, tail);
    }
}

#[test]
fn message_is_confirmed_only_after_the_schedules_of_deleted_deliveries_are_deleted() {
    let mut pair = Pair::new(StreamSpec {
        name: "s".into(),
        allow_schedules: true,
        max_per_subject: 1,
        ..Default::default()
    });
    // This message keeps the floor in place, so that the schedules need several pages of deletions.
    pair.publish("s.first", &[]);
    for job in 0..150 {
        let headers = [(SCHEDULE, &b"in 1s"[..]), (TARGET, &b"s.key"[..])];
        pair.publish(&format!("s.job{job}"), &headers);
    }
    pair.catch_up(200, |_| {});
    pair.origin.borrow_mut().expire(2_000_000);
    pair.publish("s.key", &[]);
    let tail = pair.origin.borrow().machine.tail();

    let mut was_held = false;
    pair.catch_up(200, |mirror| {
        let is_confirmed = mirror.machine.confirmations().complete_tail == tail;
        let has_schedules = mirror.contents().values().any(|content| content.is_scheduled);
        assert!(!(is_confirmed && has_schedules));
        was_held |= mirror.machine.tail() == tail && !is_confirmed;
    });
    assert!(was_held);
}

#[test]
fn promoted_copy_does_not_deliver_a_displaced_schedule() {
    let mut pair = Pair::new(StreamSpec {
        name: "s".into(),
        allow_schedules: true,
        max_per_subject: 1,
        ..Default::default()
    });
    // The scan for displaced messages needs several log entries to pass these.
    for other in 0..2 * TRIM_BATCHES_MAX + 1 {
        pair.publish(&format!("s.other{other}"), &[]);
    }
    pair.publish("s.key", &[(SCHEDULE, &b"in 1s"[..])]);
    pair.catch_up(TRIM_BATCHES_MAX, |_| {});
    pair.publish("s.key", &[]);
    let origin = pair.origin.borrow();
    pair.mirror.mirror(&origin.part(pair.mirror.machine.tail(), 1));
    pair.mirror.configure(pb::ShardConfig {
        epoch_mark: 7,
        awaits_consumers: true,
        ..origin.machine.config().clone()
    });

    pair.mirror.expire(2_000_000);
    assert_eq!(pair.mirror.machine.tail(), origin.machine.tail());
    assert_eq!(pair.mirror.machine.messages(), origin.machine.messages());
}

#[test]
fn message_is_confirmed_only_after_the_schedule_that_it_replaced_is_deleted() {
    let rollup = [(ROLLUP, &b"subject"[..])];
    let schedule = [(SCHEDULE, &b"in 1s"[..]), (TARGET, &b"s.target"[..])];
    for (max_per_subject, headers) in [(0, &rollup[..]), (0, &schedule[..]), (2, &[][..])] {
        let mut pair = Pair::new(StreamSpec {
            name: "s".into(),
            allow_schedules: true,
            allow_rollup: true,
            max_per_subject,
            ..Default::default()
        });
        // A new feed sends these deletions again, in several pages. The first message keeps the floor in place.
        pair.publish("s.first", &[]);
        (0..150).for_each(|_| pair.publish("s.other", &rollup));
        let scheduled = pair.origin.borrow().machine.tail().get();
        pair.publish("s.key", &schedule);
        pair.catch_up(200, |_| {});
        (0..max_per_subject.max(1)).for_each(|_| pair.publish("s.key", headers));
        assert!(!pair.origin.borrow().contents().contains_key(&scheduled));
        let tail = pair.origin.borrow().machine.tail();

        pair.catch_up(200, |mirror| {
            let is_confirmed = mirror.machine.confirmations().complete_tail == tail;
            let has_schedule = mirror.contents().contains_key(&scheduled);
            assert!(!(is_confirmed && has_schedule), "{headers:?}");
        });
    }
}
