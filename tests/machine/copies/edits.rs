//! Resets and filter edits of consumers, which the shards of a copy receive independently.

use mainstem::gateway::copying::surviving_consumers;
use mainstem_core::wire::internal::v1 as pb;
use rand::prelude::*;

use super::world::World;

/// The model identifies an edit by its entry in the record, which lists only a few.
const EDITS_MAX: usize = 8;

impl World {
    pub fn edit_consumer(&mut self) {
        let shards = self.writer().shards.clone();
        let Some(status) = shards[0].borrow().statuses().into_iter().choose(&mut self.rng) else {
            return self.create_consumer();
        };
        let mut record = status.consumer.clone();
        if record.edits.len() == EDITS_MAX {
            return;
        }
        self.time_us += 250_000;
        record.list_edit(self.time_us);
        record.revision += 1;
        if self.rng.random_bool(0.6) {
            let filter = [None, Some("s.0"), Some("s.1")].choose(&mut self.rng).unwrap();
            record.spec.as_mut().unwrap().filters = Vec::from_iter(filter.map(String::from));
            record.filter_revision = record.revision;
        } else {
            let tails = shards.iter().map(|copy| copy.borrow().machine.tail().get());
            record.starts = tails.map(|tail| self.rng.random_range(1..=tail)).collect();
            record.starts_before_epoch = 0;
            record.reset_revision = record.revision;
        }
        trace!("edit {record:?}");
        self.store_consumer(&record);
    }

    /// Commits a record in the writer's first shard, and passes it to the others.
    pub fn store_consumer(&mut self, record: &pb::ConsumerRecord) {
        let shards = self.writer().shards[..self.shards_in(self.writer())].to_vec();
        let step = shards[0].borrow_mut().set_consumer(record.clone());
        for other in &shards[1..] {
            other.borrow_mut().follow(&shards[0].borrow(), step, Some(record), None);
        }
        for (shard, model) in self.models.iter_mut().enumerate() {
            model.note_start(record, shard);
        }
    }
}

#[test]
fn lost_edit_does_not_stand_in_for_another_with_its_revision() {
    let edited_with = |token| {
        let mut record = pb::ConsumerRecord {
            id: 7,
            ..Default::default()
        };
        record.list_edit(token);
        record.revision += 1;
        record.filter_revision = record.revision;
        let mut summary = pb::ConsumerSummary::default();
        summary.push(record.version());
        summary
    };
    let (lost, current) = (edited_with(1), edited_with(2));
    assert_eq!(surviving_consumers(&current, &current).ids, [7]);
    assert!(surviving_consumers(&current, &lost).ids.is_empty());
}

#[test]
fn standby_has_a_change_only_with_its_revision_and_its_token() {
    let record = |revision, change_token| pb::ConsumerRecord {
        revision,
        change_token,
        ..Default::default()
    };
    for (revision, token, expected) in [(2, 7, true), (2, 0, true), (2, 8, false), (3, 8, false)] {
        let mut theirs = pb::ConsumerSummary::default();
        theirs.push(record(revision, token).version());
        assert_eq!(
            theirs.has(&record(2, 7)),
            expected,
            "revision {revision}, token {token}"
        );
    }
}
