//! The requests with which the server passes consumers between shards. All decisions are those of `consumer_set`.

use mainstem::machine::FEATURE_LEVEL;
use mainstem_core::wire::consumer_set::{SetKind, newest};
use mainstem_core::wire::internal::v1 as pb;

use crate::support::copies::Copy;

impl Copy {
    fn index(&self) -> u32 {
        self.machine.config().shard_index
    }

    fn set_command(&self, record: pb::ConsumerRecord) -> pb::SetConsumer {
        let mut set = pb::SetConsumer::for_shard(record, self.index());
        // Some tests give a record no starts, for a consumer of all messages.
        set.next = set.next.max(1);
        set
    }

    pub fn set_consumer(&mut self, record: pb::ConsumerRecord) -> Option<pb::ConsumerSetStep> {
        let set = self.set_command(record);
        self.apply(|m, v, s| m.apply_set_consumer(v, s, FEATURE_LEVEL, &set).unwrap().unwrap())
    }

    pub fn remove_consumer(&mut self, id: u64) -> Option<pb::ConsumerSetStep> {
        let (_, step) = self.apply(|m, v, s| m.apply_remove_consumer(v, s, FEATURE_LEVEL, id).unwrap());
        step
    }

    pub fn query_set(&self, query: &pb::ConsumerSetQuery) -> pb::ConsumerSet {
        let statuses = self.statuses();
        let records = statuses.iter().filter_map(|status| status.record_for(query));
        query.answer(self.machine.consumer_set(), records)
    }

    fn compare_with(&self, source: &Self, kind: SetKind) -> (pb::ConsumerSet, pb::ConsumerSet) {
        let known = self.query_set(&pb::ConsumerSetQuery::fingerprints(kind));
        let wanted = source.query_set(&pb::ConsumerSetQuery::difference(kind, &known));
        assert_eq!(known.follows, wanted.follows);
        (known, wanted)
    }

    /// Returns whether the shard has the result of `step` afterwards.
    pub fn install(&mut self, step: pb::ConsumerSetStep, records: Vec<pb::ConsumerRecord>, removed: Vec<u64>) -> bool {
        let install = pb::InstallConsumers {
            shard_id: 0,
            step: Some(step),
            sets: records.into_iter().map(|record| self.set_command(record)).collect(),
            removed,
        };
        self.apply(|m, v, s| m.apply_install_consumers(v, s, &install).unwrap());
        self.machine.consumer_set().includes(&step)
    }

    /// Applies one change of the first shard, or takes its whole set after a gap.
    pub fn follow(
        &mut self,
        first: &Self,
        step: Option<pb::ConsumerSetStep>,
        record: Option<&pb::ConsumerRecord>,
        removed: Option<u64>,
    ) {
        let step = step.expect("the first shard counts its changes");
        if step.base.is_none() || !self.install(step, Vec::from_iter(record.cloned()), Vec::from_iter(removed)) {
            self.copy_set(first, 0);
        }
    }

    /// Returns the number of log entries.
    pub fn copy_set(&mut self, source: &Self, original_shards: u32) -> usize {
        for entries in 1.. {
            let (known, wanted) = self.compare_with(source, SetKind::Own);
            let step = known.step_to(&wanted);
            let mut difference = wanted.difference.unwrap();
            if self.index() == 0 {
                for record in &mut difference.records {
                    let own = self.machine.consumer(record.id).map(|own| own.consumer().clone());
                    record.recover_starts(own, original_shards);
                }
            }
            if difference.is_partial {
                self.install(step.partial(), difference.records, difference.removed);
            } else {
                assert!(self.install(step, difference.records, difference.removed));
                return entries;
            }
        }
        unreachable!()
    }

    /// Ends the shard's wait for consumers.
    pub fn complete(&mut self) {
        let complete = pb::SetConsumer {
            complete_at_revision: self.machine.revision().get().max(1),
            ..Default::default()
        };
        self.apply(|m, v, s| m.apply_set_consumer(v, s, FEATURE_LEVEL, &complete).unwrap().unwrap());
    }

    /// Takes the first shard's consumers, as after a forced promotion or a recovery.
    pub fn adopt(&mut self, first: &Self) {
        self.copy_set(first, 0);
        self.complete();
    }

    /// Gives this recovered first shard the newest set among its own and those of the `others`.
    pub fn collect(&mut self, others: &[&Self], original_shards: u32) {
        let shards = std::iter::once(&*self).chain(others.iter().copied());
        let sets = Vec::from_iter(shards.map(|copy| copy.machine.consumer_set()));
        if let Some(index @ 1..) = newest(&sets, SetKind::Own) {
            self.copy_set(others[index - 1], original_shards);
        }
        if let Some(index @ 1..) = newest(&sets, SetKind::Originals).filter(|_| self.machine.follows()) {
            let (known, wanted) = self.compare_with(others[index - 1], SetKind::Originals);
            self.import_consumers(known.import_of(wanted, original_shards));
        }
        self.complete();
    }
}
