//! Tests of payload files: writing, reading, reclaiming, corruption and crashes.

mod blobs;
pub(super) mod crashes;
mod damage;
mod log_scrub;
mod markers;
mod reclaim;
mod records;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mainstem::machine::port::ShardSink;
use mainstem::model::{LogIndex, StoredBatch, Term, TimeUs};
use mainstem::storage::{Done, EntryBytes, OpenError, StateBatch, StorageError, Store, StoreOptions};

use super::damage::content;
use super::state::{g, q, s};

const BATCH_BYTES: usize = 5_000;
const HEAD: &[u8] = b"head";

/// Every commit uses a payload file, and a file holds four of the test's batches.
fn options(dir: &Path) -> StoreOptions {
    StoreOptions {
        payload_min_bytes: 0,
        blob_file_bytes: 4 * BATCH_BYTES as u64,
        ..super::state::options(dir)
    }
}

fn batch(shard: u64, base: u64) -> StoredBatch {
    StoredBatch {
        base: q(base),
        append_time: TimeUs::new(base),
        term: Term::new(1),
        record_count: 1,
        rejected: Vec::new(),
        batch: content(shard << 32 | base, BATCH_BYTES),
        producer: None,
    }
}

fn complete(submit: impl FnOnce(Done)) -> Result<(), StorageError> {
    let (done, result) = std::sync::mpsc::channel();
    submit(Box::new(move |result| done.send(result).unwrap()));
    result.recv().unwrap()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("payload")).into_iter().flatten();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Uses a store as the Raft layer does. Shard N belongs to group N, and each log entry holds one batch.
struct Replica(Arc<Store>);

impl Replica {
    fn open(dir: &Path) -> Self {
        Self::with(options(dir)).unwrap()
    }

    fn with(options: StoreOptions) -> Result<Self, OpenError> {
        let store = Store::open(options, None)?;
        store.log().enable_payload_files();
        Ok(Self(store))
    }

    fn append(&self, shard: u64, index: u64, body: Bytes) -> Result<(), StorageError> {
        let entry = (LogIndex::new(index), EntryBytes::new(HEAD.into(), body));
        complete(|done| self.0.log().append(g(shard), vec![entry], done))
    }

    fn body(&self, shard: u64, index: u64) -> Result<Bytes, StorageError> {
        let index = LogIndex::new(index);
        let (_, entry) = self.0.log().read(g(shard), index, index.next(), 0)?.remove(0);
        assert!(entry.starts_with(HEAD));
        Ok(entry.slice(HEAD.len()..))
    }

    /// Returns the writes that apply an entry.
    fn prepare(&self, shard: u64, index: u64, batch: &StoredBatch) -> StateBatch {
        let (mut writes, index) = (self.0.state().batch(), LogIndex::new(index));
        if let Some(synced) = self.0.log().synced_body(g(shard), index) {
            writes.set_source(batch.batch.clone(), synced);
        }
        writes.put_batch(s(shard), batch);
        writes.put_shard(s(shard), g(shard), b"");
        writes.set_applied(g(shard), index, b"");
        writes
    }

    fn publish(&self, shard: u64, base: u64) -> Result<(), StorageError> {
        let batch = batch(shard, base);
        self.append(shard, base, batch.batch.clone())?;
        self.0.state().write(self.prepare(shard, base, &batch))
    }

    /// Publishes batches `1..=last` to shards 1 and 2 in turn, so that each file has data of both.
    fn interleave(&self, last: u64) {
        for base in 1..=last {
            self.publish(1, base).unwrap();
            self.publish(2, base).unwrap();
        }
    }

    /// Flushes the state and purges the applied entries.
    fn purge(&self, shards: &[u64]) -> Result<(), StorageError> {
        self.0.state().flush()?;
        for group in shards.iter().copied().map(g) {
            let upto = self.0.state().durable_applied(group).unwrap();
            complete(|done| self.0.log().purge(group, upto, Bytes::new(), done))?;
        }
        Ok(())
    }

    fn trim(&self, shard: u64, floor: u64) -> Result<(), StorageError> {
        let mut writes = self.0.state().batch();
        writes.drop_batches(s(shard), q(0), q(floor));
        self.0.state().write(writes)
    }

    /// The first pass skips the newest file.
    fn reclaim(&self) -> Result<(), StorageError> {
        self.0.reclaim_now()?;
        self.0.reclaim_now()
    }

    fn read(&self, shard: u64) -> Result<Vec<StoredBatch>, StorageError> {
        self.0.state().batches(s(shard), q(0)).collect()
    }

    #[track_caller]
    fn assert_has(&self, shard: u64, bases: impl IntoIterator<Item = u64>) {
        let expected: Vec<_> = bases.into_iter().map(|base| batch(shard, base)).collect();
        assert!(self.read(shard).unwrap() == expected, "shard {shard}");
        assert!(self.0.first_damage().is_none(), "{:?}", self.0.first_damage());
    }

    fn export(&self, shard: u64) -> Vec<Bytes> {
        let mut chunks = Vec::new();
        let sink = |chunk| {
            chunks.push(chunk);
            true
        };
        self.0.state().export_group(g(shard), sink).unwrap().unwrap();
        chunks
    }
}

#[test]
fn format_is_raised_only_by_the_first_payload_file() {
    let dir = tempfile::tempdir().unwrap();
    let format = || std::fs::read_to_string(dir.path().join("FORMAT")).unwrap();
    let replica = Replica(Store::open(options(dir.path()), None).unwrap());
    replica.publish(1, 1).unwrap();
    replica.0.log().enable_payload_files();
    replica.append(2, 1, content(0, 1_000)).unwrap();
    assert!(format().starts_with("mainstem-data 1") && !dir.path().join("payload").exists());
    replica.publish(1, 2).unwrap();
    assert!(format().starts_with("mainstem-data 2"));
    assert_eq!(files(dir.path()).len(), 1);
    replica.assert_has(1, 1..=2);
}

#[test]
fn small_entries_of_many_groups_share_a_payload_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    (options.threads, options.payload_min_bytes) = (false, 3 * BATCH_BYTES);
    let replica = Replica::with(options).unwrap();
    let log = replica.0.log();
    for (index, groups, is_external) in [(1, 3, true), (2, 2, false)] {
        let index = LogIndex::new(index);
        for group in 1..=groups {
            log.append(g(group), vec![(index, batch(group, 1).batch)], Box::new(Result::unwrap));
        }
        assert!(log.synced_body(g(1), index).is_none(), "the entry is not synced yet");
        replica.0.commit_waiting();
        assert!((1..=groups).all(|group| log.synced_body(g(group), index).is_some() == is_external));
        assert_eq!(log.expects_payload_file(BATCH_BYTES), is_external);
    }
}

#[test]
fn bytes_are_written_once_and_closed_files_never_change() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(101);
    let published = 202 * BATCH_BYTES;
    assert!(
        replica.0.state().dirty_bytes() >= published / 4,
        "payloads must count towards flushes"
    );
    replica.purge(&[1]).unwrap();
    drop(replica);
    let (held, _) = mainstem::storage::held_and_free(dir.path()).unwrap();
    assert!((published..published * 3 / 2).contains(&(held as usize)), "{held}");
    let contents = || files(dir.path()).into_iter().map(|file| std::fs::read(file).unwrap());
    let before: Vec<_> = contents().collect();
    let replica = Replica::open(dir.path());
    replica.publish(1, 102).unwrap();
    replica.reclaim().unwrap();
    assert_eq!(contents().len(), before.len() + 1);
    assert!(contents().take(before.len()).eq(before));
    replica.assert_has(1, 1..=102);
    assert!((1..=101).all(|index| replica.body(2, index).unwrap() == batch(2, index).batch));
}

#[test]
fn thousands_of_files_need_few_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    options.blob_file_bytes = 1;
    let replica = Replica::with(options).unwrap();
    (1..=5_000).for_each(|base| replica.publish(1, base).unwrap());
    assert_eq!(files(dir.path()).len(), 5_000);
    replica.assert_has(1, 1..=5_000);
    let payload = dir.path().canonicalize().unwrap().join("payload");
    let open_files = || {
        let targets = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let targets = targets.filter_map(|fd| fd.path().read_link().ok());
        targets.filter(|target| target.starts_with(&payload)).count()
    };
    assert!((1..=128).contains(&open_files()), "{}", open_files());
    replica.trim(1, 5_001).unwrap();
    replica.purge(&[1]).unwrap();
    replica.reclaim().unwrap();
    assert_eq!((files(dir.path()).len(), open_files()), (0, 0));
}
