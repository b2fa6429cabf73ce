//! One region's copy of a shard, with the commands that clients and leaders send to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstem::broker::mirror::ShardChunk;
use mainstem::machine::{ConsumerStatus, FEATURE_LEVEL, ShardMachine};
use mainstem::model::schedule::waits;
use mainstem::model::{GroupId, Sequence, Term};
use mainstem::raft::Positions;
use mainstem_core::wire::internal::v1 as pb;
use prost::Message as _;

use crate::support::SHARD;
use crate::support::copies::{Copy, mirrored};

/// The parts of a message that a reader sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Content {
    pub subject: String,
    pub payload: Vec<u8>,
    pub is_scheduled: bool,
}

/// The retained messages by sequence.
pub type Contents = BTreeMap<u64, Content>;

impl Copy {
    pub fn positions(&self) -> Positions {
        Positions {
            last_deletion: self.last_deletion,
            ..Positions::of(&self.machine, Term::new(1))
        }
    }

    pub fn contents(&self) -> Contents {
        Contents::from_iter(self.store.retained_as(self.machine.floor(), |sequence, record| {
            let content = Content {
                subject: record.subject.to_owned(),
                payload: record.payload.to_vec(),
                is_scheduled: waits(record.headers),
            };
            (sequence, content)
        }))
    }

    /// Returns the IDs whose retries fail with an unknown outcome.
    pub fn uncertain_ids(&self) -> BTreeSet<Vec<u8>> {
        let mut ids = BTreeSet::new();
        for block in self.store.0.borrow().ids.values() {
            let block = pb::IdBlock::decode(&block[..]).unwrap();
            if block.uncertain {
                ids.extend(block.fingerprints.chunks(16).map(<[u8]>::to_vec));
            }
        }
        ids
    }

    /// Returns a replica that has installed a snapshot of this one.
    pub fn snapshot(&self) -> Self {
        let store = self.store.snapshot();
        Self {
            machine: store.load(),
            store,
            is_checked: false,
            deletions: Default::default(),
            last_deletion: self.positions().removed_messages(),
        }
    }

    pub fn move_to_next_group(&mut self) {
        let from_group = self.machine.group().get();
        let target = GroupId::new(from_group + 1);
        assert!(self.apply(|machine, _, sink| machine.apply_seal(sink, target, from_group)));
        let adopt = pb::AdoptShard {
            update: None,
            shard_id: SHARD.get(),
            from_group,
            move_id: from_group,
            seal: Some(pb::Seal {
                tail: self.machine.tail().get(),
                digest: self.machine.digest(),
                ..Default::default()
            }),
        };
        self.machine =
            self.apply(|_, view, sink| ShardMachine::apply_adopt(view, sink, target, &adopt).unwrap().unwrap());
    }

    pub fn configure(&mut self, config: pb::ShardConfig) {
        self.update(self.machine.revision().get() + 1, config);
    }

    /// Does all work that is due at `time_us`.
    pub fn expire(&mut self, time_us: u64) {
        let expire = pb::Expire {
            time_us,
            due_us: time_us,
            ..Default::default()
        };
        while self
            .apply(|m, v, s| m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire).unwrap())
            .more
        {}
    }

    pub fn chunk(&self, from: Sequence, batches_max: usize) -> ShardChunk {
        let state = self.store.0.borrow();
        let from = from.max(self.machine.floor());
        let wanted = state
            .batches
            .values()
            .filter(|batch| batch.end() > from)
            .take(batches_max);
        let holes = |base| state.holes.get(&base).cloned().unwrap_or_default();
        ShardChunk {
            batches: wanted.map(|batch| mirrored(batch, holes(batch.base))).collect(),
            epochs: self.machine.epochs().clone(),
            at: self.positions(),
            expired_marker: 0,
        }
    }

    pub fn deleted_page(&self, from: Sequence, batches_max: usize) -> Vec<pb::DeletedRecords> {
        let later = self.deleted().into_iter().filter(|batch| batch.base >= from.get());
        later.take(batches_max).collect()
    }

    pub fn statuses(&self) -> Vec<Arc<ConsumerStatus>> {
        self.machine
            .consumers()
            .map(|(_, state)| Arc::new(state.status()))
            .collect()
    }

    pub fn consumer_ids(&self) -> Vec<u64> {
        self.machine.consumers().map(|(id, _)| id).collect()
    }

    pub fn consumer_summary(&self) -> pb::ConsumerSummary {
        let mut summary = pb::ConsumerSummary::default();
        for status in self.statuses() {
            summary.push(status.consumer.version());
        }
        summary
    }

    pub fn import_consumers_of(&mut self, origin: &Self) {
        let changes = pb::ConsumerChanges {
            existing: Some(pb::ConsumerIds {
                ids: origin.consumer_ids(),
            }),
            checkpoints: origin
                .machine
                .consumers()
                .flat_map(|(_, state)| state.checkpoint())
                .collect(),
            version: origin.machine.consumer_set().versions.unwrap().writer,
            // The feed withholds positions that may have passed messages whose replacements are missing.
            settings_only: self.machine.confirmations().complete_tail
                < origin.machine.tail().min(origin.machine.confirmations().replaced_below),
        };
        self.import_consumers(changes);
    }

    pub fn import_consumers(&mut self, changes: pb::ConsumerChanges) {
        let import = pb::ImportConsumers {
            changes: Some(changes),
            ..Default::default()
        };
        let imported = self.apply(|machine, _, sink| machine.apply_import_consumers(sink, FEATURE_LEVEL, &import));
        assert_eq!(imported.status(), pb::ImportStatus::Stored);
    }

    /// Claims up to `max` sequences for a new session.
    pub fn fetch(&mut self, consumer: u64, max: u64, time_us: u64) -> Vec<u64> {
        let claim = pb::Claim {
            session: time_us,
            number: 1,
            max,
            ..Default::default()
        };
        let consume = pb::Consume {
            consumer,
            time_us,
            claims: vec![claim],
            ..Default::default()
        };
        let consumed = self.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap().unwrap());
        let runs = consumed.claims.into_iter().flatten();
        runs.flat_map(|run| run.first.get()..run.first.get() + run.count)
            .collect()
    }

    pub fn acknowledge(&mut self, consumer: u64, sequences: &[u64], time_us: u64) {
        let done = |sequence: &u64| pb::Settled {
            kind: pb::SettledKind::Done.into(),
            ranges: vec![*sequence, 1],
            ..Default::default()
        };
        let consume = pb::Consume {
            consumer,
            time_us,
            settled: sequences.iter().map(done).collect(),
            ..Default::default()
        };
        self.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap().unwrap());
    }
}
