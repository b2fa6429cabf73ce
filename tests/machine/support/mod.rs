//! Shared test utilities: an in-memory store, and batch builders.

pub mod catalog;
pub mod copies;
pub mod naive;
pub mod replica;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use mainstem::machine::ShardMachine;
use mainstem::machine::port::{
    Location, MetaKind, Posting, ShardSink, ShardState, ShardView, TimerEntry, TimerKind, ViewError,
};
use mainstem::model::batch::{BatchBuilder, BatchView, Codec, RecordFields, RecordView};
use mainstem::model::{GroupId, Sequence, ShardId, StoredBatch, TimeUs};
use mainstem_core::wire::internal::v1::{DeliveryAdvisory, IdBlock};
use prost::Message as _;

pub const SHARD: ShardId = ShardId::new(7);
pub const GROUP: GroupId = GroupId::new(3);

/// Returns the number of random cases to run: `MACHINE_CASES` if set, and otherwise `usual`. A debug build is ten times
/// slower, and runs a fifth of them.
pub fn cases(usual: u32) -> u32 {
    let usual = if cfg!(debug_assertions) {
        usual.div_ceil(5)
    } else {
        usual
    };
    std::env::var("MACHINE_CASES").map_or(usual, |text| text.parse().expect("MACHINE_CASES is a number"))
}

/// Returns one seed for each of the [`cases`].
pub fn seeds(usual: u32) -> std::ops::Range<u64> {
    0..cases(usual).into()
}

#[derive(Debug, Default, Clone)]
pub struct State {
    /// Whether the store keeps batches that may be dropped. A machine must behave the same either way.
    pub lazy: bool,
    pub batches: BTreeMap<Sequence, StoredBatch>,
    pub holes: BTreeMap<Sequence, Vec<u32>>,
    pub postings: BTreeMap<(String, Sequence), Vec<u32>>,
    pub locations: BTreeMap<(String, Sequence), Location>,
    pub ids: BTreeMap<Sequence, Vec<u8>>,
    pub producers: BTreeMap<u64, Vec<u8>>,
    pub consumers: BTreeMap<(u64, u64), Vec<u8>>,
    pub due: BTreeMap<(TimerKind, TimeUs, Sequence), Vec<u8>>,
    pub shard: Option<Vec<u8>>,
    /// The group that owns the shard.
    pub group: Option<GroupId>,
    pub meta: BTreeMap<(MetaKind, Vec<u8>), Vec<u8>>,
    /// The first sequence of each advisory that did not fit in the queue.
    pub overflow: Vec<u64>,
    /// Every write, in order.
    pub writes: Vec<String>,
    /// Whether to skip recording `writes`, which costs more than the writes themselves.
    pub quiet: bool,
    pub reads: usize,
}

/// An in-memory view and sink. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Store(pub Rc<RefCell<State>>);

impl Store {
    pub fn new(lazy: bool) -> Self {
        let store = Self::default();
        store.0.borrow_mut().lazy = lazy;
        store
    }

    /// Creates a store that does not record its writes.
    pub fn quiet() -> Self {
        let store = Self::default();
        store.0.borrow_mut().quiet = true;
        store
    }

    /// Returns an independent copy, as a replica would get from a snapshot.
    pub fn snapshot(&self) -> Self {
        Self(Rc::new(RefCell::new(self.0.borrow().clone())))
    }

    fn log(&self, write: fmt::Arguments<'_>) {
        let mut state = self.0.borrow_mut();
        if !state.quiet {
            state.writes.push(write.to_string());
        }
    }

    /// Loads the shard as a restarted process would.
    pub fn load(&self) -> ShardMachine {
        let state = self.0.borrow();
        ShardMachine::load(
            SHARD,
            state.group.expect("the shard was written"),
            state.shard.as_deref().expect("the shard was written"),
            state.producers.iter().map(|(id, bytes)| (*id, bytes.as_slice())),
            state.ids.iter().map(|(at, bytes)| (*at, bytes.as_slice())),
        )
        .and_then(|machine| {
            let consumers = state
                .consumers
                .iter()
                .map(|(key, raw)| (*key, Bytes::copy_from_slice(raw)));
            machine.with_consumers(&consumers.collect::<Vec<_>>())
        })
        .expect("the stored records should load")
    }

    /// Returns the sequence and subject of every retained message at or above `floor`.
    pub fn retained(&self, floor: Sequence) -> Vec<(u64, String)> {
        self.retained_as(floor, |sequence, record| (sequence, record.subject.to_owned()))
    }

    /// Maps every retained message at or above `floor` with `each`.
    pub fn retained_as<T>(&self, floor: Sequence, each: impl Fn(u64, &RecordView<'_>) -> T) -> Vec<T> {
        let state = self.0.borrow();
        let mut found = Vec::new();
        for batch in state.batches.values().filter(|batch| batch.end() > floor) {
            let holes = state.holes.get(&batch.base).cloned().unwrap_or_default();
            let view = BatchView::parse(native(&batch.batch)).expect("stored batches are valid");
            for record in view.records() {
                let record = record.unwrap();
                let Some(sequence) = batch.sequence_of(record.position) else {
                    continue;
                };
                let offset = sequence.since(batch.base) as u32;
                if sequence >= floor && !holes.contains(&offset) {
                    found.push(each(sequence.get(), &record));
                }
            }
        }
        found
    }
}

impl ShardView for Store {
    fn batch_at_or_before(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        assert_eq!(shard, SHARD);
        self.0.borrow_mut().reads += 1;
        let state = self.0.borrow();
        Ok(state
            .batches
            .range(..=sequence)
            .next_back()
            .map(|(_, batch)| batch.clone()))
    }

    fn batch_at_or_after(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        assert_eq!(shard, SHARD);
        self.0.borrow_mut().reads += 1;
        let state = self.0.borrow();
        Ok(state.batches.range(sequence..).next().map(|(_, batch)| batch.clone()))
    }

    fn holes(&self, _: ShardId, base: Sequence) -> Result<Vec<u32>, ViewError> {
        Ok(self.0.borrow().holes.get(&base).cloned().unwrap_or_default())
    }

    fn holes_at_or_before(&self, _: ShardId, sequence: Sequence) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        let state = self.0.borrow();
        let found = state.holes.range(..=sequence).next_back();
        Ok(found.map(|(base, offsets)| (*base, offsets.clone())))
    }

    fn last_posting(&self, shard: ShardId, subject: &str) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        self.posting_before(shard, subject, Sequence::new(u64::MAX))
    }

    fn posting_before(
        &self,
        _: ShardId,
        subject: &str,
        below: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        let state = self.0.borrow();
        let range = (subject.to_string(), Sequence::new(0))..(subject.to_string(), below);
        Ok(state
            .postings
            .range(range)
            .next_back()
            .map(|((_, base), offsets)| (*base, offsets.clone())))
    }

    fn subject_after(&self, _: ShardId, prefix: &str, after: &str) -> Result<Option<String>, ViewError> {
        let state = self.0.borrow();
        let names = state.postings.keys().map(|(subject, _)| subject);
        let mut subjects = names.filter(|name| !name.starts_with(mainstem::machine::port::KEY_INDEX_MARK));
        let found = subjects.find(|subject| subject.starts_with(prefix) && subject.as_str() > after);
        Ok(found.cloned())
    }

    fn posting(&self, shard: ShardId, subject: &str, below: Option<Sequence>) -> Result<Option<Posting>, ViewError> {
        let found = self.posting_before(shard, subject, below.unwrap_or(Sequence::new(u64::MAX)))?;
        Ok(found.map(|(base, offsets)| Posting {
            base,
            offsets,
            location: self.0.borrow().locations.get(&(subject.to_string(), base)).copied(),
        }))
    }

    fn due_from(
        &self,
        _: ShardId,
        what: TimerKind,
        at: TimeUs,
        first: Sequence,
    ) -> Result<Option<TimerEntry>, ViewError> {
        let state = self.0.borrow();
        let found = state.due.range((what, at, first)..).next();
        let found = found.filter(|((of, ..), _)| *of == what);
        Ok(found.map(|((_, at, first), raw)| (*at, *first, Bytes::copy_from_slice(raw))))
    }

    fn shard_state(&self, shard: ShardId) -> Result<Option<ShardState>, ViewError> {
        assert_eq!(shard, SHARD);
        let state = self.0.borrow();
        let (Some(group), Some(record)) = (state.group, &state.shard) else {
            return Ok(None);
        };
        let bytes = |raw: &Vec<u8>| Bytes::copy_from_slice(raw);
        Ok(Some(ShardState {
            group,
            record: bytes(record),
            producers: state.producers.iter().map(|(id, raw)| (*id, bytes(raw))).collect(),
            id_blocks: state.ids.iter().map(|(at, raw)| (*at, bytes(raw))).collect(),
            consumers: state.consumers.iter().map(|(key, raw)| (*key, bytes(raw))).collect(),
        }))
    }
}

impl ShardSink for Store {
    fn replace_range(&mut self, shard: ShardId, sequences: std::ops::Range<Sequence>, outlines: &[StoredBatch]) {
        self.0.borrow_mut().batches.retain(|base, _| !sequences.contains(base));
        outlines.iter().for_each(|outline| self.put_batch(shard, outline));
    }

    fn put_batch(&mut self, _: ShardId, batch: &StoredBatch) {
        self.log(format_args!("batch {batch:?}"));
        let old = self.0.borrow_mut().batches.insert(batch.base, batch.clone());
        assert_eq!(old, None, "a batch is written once");
    }

    fn replace_batch(&mut self, _: ShardId, batch: &StoredBatch) {
        self.log(format_args!("replaced {batch:?}"));
        let old = self.0.borrow_mut().batches.insert(batch.base, batch.clone());
        let old = old.expect("a replaced batch must exist");
        let (old, new) = [&old, batch]
            .map(|batch| (batch.record_count, &batch.rejected, batch.append_time))
            .into();
        assert_eq!(old, new);
    }

    fn put_posting(&mut self, _: ShardId, subject: &str, base: Sequence, offsets: &[u32]) {
        self.log(format_args!("posting {subject} {base} {offsets:?}"));
        assert!(offsets.is_sorted() && !offsets.is_empty());
        let key = (subject.to_string(), base);
        let old = self.0.borrow_mut().postings.insert(key, offsets.to_vec());
        assert_eq!(old, None, "one posting per subject per publish");
    }

    fn put_located_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32], last: Location) {
        self.put_posting(shard, subject, base, offsets);
        self.0.borrow_mut().locations.insert((subject.to_string(), base), last);
    }

    fn drop_posting(&mut self, _: ShardId, subject: &str, base: Sequence) {
        self.log(format_args!("drop posting {subject} {base}"));
        self.0.borrow_mut().postings.remove(&(subject.to_string(), base));
    }

    fn put_holes(&mut self, _: ShardId, base: Sequence, offsets: &[u32]) {
        self.log(format_args!("holes {base} {offsets:?}"));
        assert!(offsets.is_sorted_by(|a, b| a < b));
        let mut state = self.0.borrow_mut();
        let (first, record) = state.batches.range(..=base).next_back().unwrap();
        assert!(*first == base || mainstem_core::wire::outline::is_outline(&record.batch));
        let old = state.holes.insert(base, offsets.to_vec()).unwrap_or_default();
        assert!(old.iter().all(|offset| offsets.contains(offset)), "holes only grow");
    }

    fn put_ids(&mut self, _: ShardId, at: Sequence, block: &[u8]) {
        self.log(format_args!("ids {at} {block:02x?}"));
        let old = self.0.borrow_mut().ids.insert(at, block.to_vec());
        if let Some(old) = old {
            let mut old = IdBlock::decode(old.as_slice()).unwrap();
            old.uncertain |= IdBlock::decode(block).unwrap().uncertain;
            assert!(
                block.len() <= old.encoded_len(),
                "an ID block grows only when it is marked as uncertain"
            );
        }
    }

    fn drop_ids(&mut self, _: ShardId, below: Sequence) {
        self.log(format_args!("drop ids {below}"));
        self.0.borrow_mut().ids.retain(|at, _| *at >= below);
    }

    fn put_producer(&mut self, _: ShardId, producer: u64, record: &[u8]) {
        self.log(format_args!("producer {producer} {record:02x?}"));
        self.0.borrow_mut().producers.insert(producer, record.to_vec());
    }

    fn drop_producer(&mut self, _: ShardId, producer: u64) {
        self.log(format_args!("drop producer {producer}"));
        self.0.borrow_mut().producers.remove(&producer);
    }

    fn put_consumer(&mut self, _: ShardId, consumer: u64, part: u64, record: Option<&[u8]>) {
        self.log(format_args!("consumer {consumer} {part} {record:02x?}"));
        let mut state = self.0.borrow_mut();
        match record {
            Some(record) => drop(state.consumers.insert((consumer, part), record.to_vec())),
            None => drop(state.consumers.remove(&(consumer, part))),
        }
    }

    fn drop_consumer(&mut self, _: ShardId, consumer: u64) {
        self.log(format_args!("drop consumer {consumer}"));
        self.0.borrow_mut().consumers.retain(|(id, _), _| *id != consumer);
    }

    fn put_due(&mut self, _: ShardId, what: TimerKind, at: TimeUs, first: Sequence, record: Option<&[u8]>) {
        self.log(format_args!("due {what:?} {at} {first} {record:02x?}"));
        let mut state = self.0.borrow_mut();
        let old = match record {
            Some(record) => state.due.insert((what, at, first), record.to_vec()),
            None => state.due.remove(&(what, at, first)),
        };
        assert_eq!(
            old.is_some(),
            record.is_none(),
            "a timer record is written once and deleted once"
        );
    }

    fn put_shard(&mut self, shard: ShardId, group: GroupId, record: &[u8]) {
        assert_eq!(shard, SHARD);
        self.log(format_args!("shard {record:02x?}"));
        let mut state = self.0.borrow_mut();
        state.shard = Some(record.to_vec());
        state.group = Some(group);
    }

    fn drop_batches(&mut self, _: ShardId, from: Sequence, to: Sequence) {
        self.log(format_args!("drop batches {from} {to}"));
        let mut state = self.0.borrow_mut();
        assert!(
            from < to && state.batches.contains_key(&from),
            "from is the base of a batch"
        );
        let first_needed = state.batches.range(to..).next().map(|(base, _)| *base);
        assert!(
            first_needed.is_none_or(|base| base == to),
            "to is the base of the first batch needed"
        );
        assert!(
            state.batches.range(from..to).all(|(_, batch)| batch.end() <= to),
            "no batch is cut"
        );
        if !state.lazy {
            assert_eq!(state.batches.keys().next(), Some(&from), "nothing was left behind");
            state.batches.retain(|base, _| *base >= to);
            state.holes.retain(|base, _| *base >= to);
            state
                .postings
                .retain(|(_, base), offsets| base.plus(u64::from(*offsets.last().unwrap())) >= to);
        }
    }

    fn drop_shard(&mut self, _: ShardId) {
        self.log(format_args!("drop shard"));
        let lazy = self.0.borrow().lazy;
        *self.0.borrow_mut() = State {
            lazy,
            ..State::default()
        };
    }

    fn put_meta(&mut self, kind: MetaKind, key: &[u8], record: &[u8]) {
        self.log(format_args!("meta {kind:?} {key:02x?} {record:02x?}"));
        self.0.borrow_mut().meta.insert((kind, key.to_vec()), record.to_vec());
    }

    fn drop_meta(&mut self, kind: MetaKind, key: &[u8]) {
        self.log(format_args!("drop meta {kind:?} {key:02x?}"));
        self.0.borrow_mut().meta.remove(&(kind, key.to_vec()));
    }
}

/// The description of a test message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub subject: String,
    pub id: Option<String>,
    pub payload: usize,
}

impl Record {
    fn fields<'a>(&'a self, payload: &'a [u8]) -> RecordFields<'a> {
        RecordFields {
            subject: &self.subject,
            message_id: self.id.as_deref(),
            payload: &payload[..self.payload],
            ..RecordFields::default()
        }
    }

    pub fn size(&self) -> u64 {
        let payload = vec![b'x'; self.payload];
        mainstem::model::batch::content_bytes(&self.fields(&payload)) as u64
    }
}

pub fn encode(records: &[Record], codec: Codec) -> Bytes {
    let payload = vec![b'x'; records.iter().map(|record| record.payload).max().unwrap_or(0)];
    let mut builder = BatchBuilder::new();
    for record in records {
        builder.push(&record.fields(&payload)).unwrap();
    }
    builder.build(codec).unwrap()
}

/// A sink that hides its writes until they are committed, like a write batch.
#[derive(Default)]
pub struct Deferred {
    writes: Vec<Write>,
    pub changed_holes: Vec<Sequence>,
}

type Write = Box<dyn FnOnce(&mut Store)>;

impl Deferred {
    pub fn commit(self, store: &Store) {
        let mut store = store.clone();
        for write in self.writes {
            write(&mut store);
        }
    }

    fn push(&mut self, write: impl FnOnce(&mut Store) + 'static) {
        self.writes.push(Box::new(write));
    }
}

impl ShardSink for Deferred {
    fn replace_range(&mut self, shard: ShardId, sequences: std::ops::Range<Sequence>, outlines: &[StoredBatch]) {
        let outlines = outlines.to_vec();
        self.push(move |store| store.replace_range(shard, sequences, &outlines));
    }

    fn report_overflow(&mut self, advisory: DeliveryAdvisory) {
        self.push(move |store| store.0.borrow_mut().overflow.push(advisory.first));
    }
    fn put_batch(&mut self, shard: ShardId, batch: &StoredBatch) {
        let batch = batch.clone();
        self.push(move |store| store.put_batch(shard, &batch));
    }
    fn replace_batch(&mut self, shard: ShardId, batch: &StoredBatch) {
        let batch = batch.clone();
        self.push(move |store| store.replace_batch(shard, &batch));
    }
    fn put_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32]) {
        let (subject, offsets) = (subject.to_string(), offsets.to_vec());
        self.push(move |store| store.put_posting(shard, &subject, base, &offsets));
    }
    fn put_located_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32], last: Location) {
        let (subject, offsets) = (subject.to_string(), offsets.to_vec());
        self.push(move |store| store.put_located_posting(shard, &subject, base, &offsets, last));
    }
    fn drop_posting(&mut self, shard: ShardId, subject: &str, base: Sequence) {
        let subject = subject.to_string();
        self.push(move |store| store.drop_posting(shard, &subject, base));
    }
    fn put_holes(&mut self, shard: ShardId, base: Sequence, offsets: &[u32]) {
        let offsets = offsets.to_vec();
        self.changed_holes.push(base);
        self.push(move |store| store.put_holes(shard, base, &offsets));
    }
    fn put_ids(&mut self, shard: ShardId, at: Sequence, block: &[u8]) {
        let block = block.to_vec();
        self.push(move |store| store.put_ids(shard, at, &block));
    }
    fn drop_ids(&mut self, shard: ShardId, below: Sequence) {
        self.push(move |store| store.drop_ids(shard, below));
    }
    fn put_producer(&mut self, shard: ShardId, producer: u64, record: &[u8]) {
        let record = record.to_vec();
        self.push(move |store| store.put_producer(shard, producer, &record));
    }
    fn drop_producer(&mut self, shard: ShardId, producer: u64) {
        self.push(move |store| store.drop_producer(shard, producer));
    }
    fn put_consumer(&mut self, shard: ShardId, consumer: u64, part: u64, record: Option<&[u8]>) {
        let record = record.map(<[u8]>::to_vec);
        self.push(move |store| store.put_consumer(shard, consumer, part, record.as_deref()));
    }
    fn drop_consumer(&mut self, shard: ShardId, consumer: u64) {
        self.push(move |store| store.drop_consumer(shard, consumer));
    }
    fn put_due(&mut self, shard: ShardId, what: TimerKind, at: TimeUs, first: Sequence, record: Option<&[u8]>) {
        let record = record.map(<[u8]>::to_vec);
        self.push(move |store| store.put_due(shard, what, at, first, record.as_deref()));
    }
    fn put_shard(&mut self, shard: ShardId, group: GroupId, record: &[u8]) {
        let record = record.to_vec();
        self.push(move |store| store.put_shard(shard, group, &record));
    }
    fn drop_batches(&mut self, shard: ShardId, from: Sequence, to: Sequence) {
        self.push(move |store| store.drop_batches(shard, from, to));
    }
    fn drop_shard(&mut self, shard: ShardId) {
        self.push(move |store| store.drop_shard(shard));
    }
    fn put_meta(&mut self, kind: MetaKind, key: &[u8], record: &[u8]) {
        let (key, record) = (key.to_vec(), record.to_vec());
        self.push(move |store| store.put_meta(kind, &key, &record));
    }
    fn drop_meta(&mut self, kind: MetaKind, key: &[u8]) {
        let key = key.to_vec();
        self.push(move |store| store.drop_meta(kind, &key));
    }
}

/// Returns the CPU time that this thread has used. Unlike wall time, it does not depend on other load.
#[allow(unsafe_code)]
pub fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid, writable `timespec`.
    assert_eq!(
        unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) },
        0
    );
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Summaries of a shard's expiry deadlines.
pub trait NextExpiry {
    /// Returns the earliest deadline, if any.
    fn next_expiry(&self) -> Option<TimeUs>;

    /// Returns whether the leader should propose an expiry at `now`.
    fn needs_expiry(&self, now: TimeUs) -> bool {
        self.next_expiry().is_some_and(|due| due <= now)
    }
}

impl NextExpiry for ShardMachine {
    fn next_expiry(&self) -> Option<TimeUs> {
        let due = self.due();
        [due.messages, due.timed, due.ids, due.producers]
            .into_iter()
            .flatten()
            .min()
    }
}

/// Converts a batch that has Kafka's encoding.
fn native(batch: &bytes::Bytes) -> bytes::Bytes {
    let kafka = mainstem::model::batch::KafkaBatch::of(batch);
    kafka.map_or(batch.clone(), |kafka| kafka.to_compact_native().unwrap())
}
