//! Copies of a shard in several clusters.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mainstem::machine::port::{ShardSink, ShardView as _};
use mainstem::machine::shard::{PurgesSent, known_ids};
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, MirrorOutcome, ShardMachine};
use mainstem::model::{Revision, Sequence, StoredBatch, Term, TimeUs};
use mainstem::raft::{DeletionLog, Positions};
use mainstem_core::wire::internal::v1 as pb;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{Deferred, GROUP, Record, SHARD, Store, encode};
use mainstem::model::batch::{BatchView, Codec};

thread_local! {
    /// The subject and the ID of each published message, by its fingerprint.
    static PUBLISHED_IDS: RefCell<BTreeMap<Vec<u8>, (String, String)>> = RefCell::default();
}

/// Computes the fingerprints of a batch's IDs. They are part of the storage format.
fn remember_ids(item: &pb::PublishItem) {
    let Ok(view) = BatchView::trusted(item.batch.clone()) else {
        return;
    };
    for record in view.records().flatten() {
        if let Some(id) = record.message_id {
            let fingerprint = [&[0x10], &Sha256::digest(format!("{} {id}", record.subject))[..15]].concat();
            PUBLISHED_IDS.with_borrow_mut(|known| known.insert(fingerprint, (record.subject.into(), id.into())));
        }
    }
}

pub struct Copy {
    pub machine: ShardMachine,
    pub store: Store,
    /// Whether each step is checked against a restarted replica.
    pub is_checked: bool,
    pub deletions: DeletionLog,
    pub last_deletion: u64,
}

impl Copy {
    pub fn new(config: pb::ShardConfig) -> Self {
        let store = Store::new(false);
        Self {
            machine: ShardMachine::create(&mut store.clone(), SHARD, GROUP, config),
            store,
            is_checked: true,
            deletions: DeletionLog::default(),
            last_deletion: 0,
        }
    }

    /// Creates a copy for long searches, which neither records its writes nor checks each step.
    pub fn unchecked(config: pb::ShardConfig) -> Self {
        let store = Store::quiet();
        Self {
            machine: ShardMachine::create(&mut store.clone(), SHARD, GROUP, config),
            store,
            is_checked: false,
            deletions: DeletionLog::default(),
            last_deletion: 0,
        }
    }

    /// Runs an apply, and checks that a restarted replica would have the same digest.
    pub fn apply<T>(&mut self, apply: impl FnOnce(&mut ShardMachine, &Store, &mut dyn ShardSink) -> T) -> T {
        let mut sink = Deferred::default();
        let outcome = apply(&mut self.machine, &self.store, &mut sink);
        if !sink.changed_holes.is_empty() {
            let version = Positions::of(&self.machine, Term::new(1)).last_deletion;
            self.deletions.record(self.last_deletion, version, &sink.changed_holes);
            self.last_deletion = version;
        }
        sink.commit(&self.store);
        if self.is_checked {
            assert_eq!(self.store.load().digest(), self.machine.digest());
        }
        outcome
    }

    pub fn publish(&mut self, time: u64, items: Vec<pb::PublishItem>) -> Vec<ItemOutcome> {
        items.iter().for_each(remember_ids);
        let publish = pb::Publish {
            time_us: time,
            items,
            ..pb::Publish::default()
        };
        self.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap())
    }

    pub fn update(&mut self, revision: u64, config: pb::ShardConfig) {
        self.apply(|m, v, s| {
            m.apply_update(v, s, FEATURE_LEVEL, Revision::new(revision), config)
                .unwrap()
        });
    }

    /// Returns a mirror transfer of up to `batches_max` batches, starting at `from`.
    pub fn part(&self, from: Sequence, batches_max: usize) -> pb::Mirror {
        let (floor, tail) = (self.machine.floor(), self.machine.tail());
        let state = self.store.0.borrow();
        let from = from.max(floor);
        let wanted = state.batches.values().filter(|batch| batch.end() > from);
        let batches = wanted.take(batches_max).map(|batch| {
            let deleted = state.holes.get(&batch.base).cloned().unwrap_or_default();
            mirrored(batch, deleted)
        });
        pb::Mirror {
            epochs: self.machine.epochs().stored().to_vec(),
            clock_us: self.machine.last_time().map_or(0, TimeUs::get),
            floor: floor.get(),
            batches: batches.collect(),
            is_empty: floor == tail,
            ..pb::Mirror::default()
        }
    }

    /// Adds the message ids to a transfer if the mirror needs them.
    pub fn add_ids(&self, part: &mut pb::Mirror, purges_sent: &mut PurgesSent) {
        let (purged, tail) = (self.machine.ids_purged(), self.machine.tail());
        if purges_sent.needs_ids(purged, part.batches.first()) {
            let state = self.store.0.borrow();
            let blocks: Vec<_> = state
                .ids
                .iter()
                .map(|(at, block)| (*at, block.clone().into()))
                .collect();
            let ids = known_ids(&blocks, tail, purged).unwrap();
            purges_sent.note_sent(&ids);
            part.ids = Some(ids);
        }
    }

    /// Returns the sequence of each stored message ID.
    pub fn ids(&self) -> BTreeMap<String, u64> {
        self.ids_where(|_| true)
    }

    /// Like [`ids`](Self::ids), for the subjects that `is_selected` accepts.
    pub fn ids_where(&self, is_selected: impl Fn(&str) -> bool) -> BTreeMap<String, u64> {
        let state = self.store.0.borrow();
        let blocks = state.ids.values().map(|block| pb::IdBlock::decode(&block[..]).unwrap());
        let mut ids = BTreeMap::new();
        for block in blocks {
            let mut end = 0;
            let sequences = block.runs.chunks(2).flat_map(|run| {
                end += run[0] + run[1];
                end - run[1]..end
            });
            for (fingerprint, sequence) in block.fingerprints.chunks(16).zip(sequences) {
                let (subject, id) = PUBLISHED_IDS.with_borrow(|known| known[fingerprint].clone());
                ids.extend(is_selected(&subject).then_some((id, sequence)));
            }
        }
        ids
    }

    /// Returns all deletions within retained batches.
    pub fn deleted(&self) -> Vec<pb::DeletedRecords> {
        let state = self.store.0.borrow();
        let all = state.holes.iter().map(|(base, offsets)| pb::DeletedRecords {
            base: base.get(),
            offsets: offsets.clone(),
        });
        all.collect()
    }

    pub fn mirror(&mut self, mirror: &pb::Mirror) -> MirrorOutcome {
        let mirror = pb::Mirror {
            revision: self.machine.revision().get(),
            ..mirror.clone()
        };
        self.apply(|m, v, s| m.apply_mirror(v, s, FEATURE_LEVEL, &mirror).unwrap())
    }

    /// Returns the stored batch that contains `sequence`.
    pub fn batch(&self, sequence: Sequence) -> Option<StoredBatch> {
        let batch = self.store.batch_at_or_before(SHARD, sequence).unwrap();
        batch.filter(|batch| batch.end() > sequence)
    }
}

pub fn mirrored(batch: &StoredBatch, deleted: Vec<u32>) -> pb::MirroredBatch {
    pb::MirroredBatch {
        base: batch.base.get(),
        append_time_us: batch.append_time.get(),
        term: batch.term.get(),
        record_count: batch.record_count,
        rejected: batch.rejected.clone(),
        deleted,
        batch: batch.batch.clone(),
        producer: batch.producer.map(|number| pb::ProducerStamp {
            producer_id: number.producer,
            epoch: number.epoch,
            sequence: number.sequence,
        }),
        instructions: None,
    }
}

/// Builds a batch with these message ids and an optional producer id and sequence.
pub fn item(ids: &[Option<String>], producer: Option<(u64, u64)>) -> pb::PublishItem {
    let record = |(at, id): (usize, &Option<String>)| Record {
        subject: ["a", "b", "c.d"][at % 3].into(),
        id: id.clone(),
        payload: at,
    };
    let records: Vec<_> = ids.iter().enumerate().map(record).collect();
    pb::PublishItem {
        batch: encode(&records, Codec::None),
        producer: producer.map(|(producer_id, sequence)| pb::ProducerStamp {
            producer_id,
            epoch: 1,
            sequence,
        }),
        ..pb::PublishItem::default()
    }
}

/// Builds the retry of a message, which must keep its subject.
pub fn retry(subject: &str, id: Option<String>) -> pb::PublishItem {
    let (subject, payload) = (subject.into(), 0);
    pb::PublishItem {
        batch: encode(&[Record { subject, id, payload }], Codec::None),
        ..pb::PublishItem::default()
    }
}
