#![allow(clippy::unwrap_used)]
use std::assert_matches;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::error::OpenError;
use crate::keys::Key;
use crate::model::{StoredBatch, Term, TimeUs};
use crate::options::StoreOptions;
use crate::snapshot::stage::{INCOMING_DIR, StageError};
use crate::store::Store;

pub(crate) const GROUP: GroupId = GroupId::new(7);

pub(crate) fn open(dir: &Path) -> Arc<Store> {
    try_open(dir).unwrap()
}

fn try_open(dir: &Path) -> Result<Arc<Store>, OpenError> {
    let mut options = StoreOptions::new(dir);
    options.min_free_bytes = 0;
    // Low enough that some values go to blob files and others do not.
    options.min_blob_bytes = 512;
    Store::open(options, None)
}

/// Writes records of several kinds to each shard. Different seeds produce different contents.
pub(crate) fn fill(store: &Store, shards: &[u64], seed: u64) {
    for shard in shards.iter().map(|s| ShardId::new(*s)) {
        let mut batch = store.state().batch();
        batch.put_shard(shard, GROUP, &seed.to_le_bytes());
        batch.put_producer(shard, 5 + seed, b"producer");
        batch.put_ids(shard, Sequence::new(1), b"ids");
        batch.put_holes(shard, Sequence::new(11), &[1, 2]);
        for n in 0..50 {
            let base = Sequence::new(1 + n * 10);
            batch.put_posting(shard, "a.b", base, &[0, 3]);
            batch.put_batch(
                shard,
                &StoredBatch {
                    base,
                    append_time: TimeUs::new(n),
                    term: Term::new(seed),
                    record_count: 10,
                    rejected: vec![],
                    batch: vec![seed as u8; 100 + 50 * n as usize].into(),
                    producer: None,
                },
            );
        }
        batch.drop_batches(shard, Sequence::new(0), Sequence::new(21));
        batch.set_applied(GROUP, LogIndex::new(seed), b"marker");
        store.state().write(batch).unwrap();
    }
    store.state().flush().unwrap();
}

pub(crate) fn chunks(store: &Store) -> Vec<Bytes> {
    let mut out = Vec::new();
    let sink = |chunk: Bytes| {
        out.push(chunk);
        true
    };
    store.state().export_group(GROUP, sink).unwrap().unwrap();
    out
}

pub(crate) fn shards_of(store: &Store) -> ExportedShards {
    store
        .state()
        .view_group(GROUP, |view| Ok(view.shards().clone()))
        .unwrap()
}

/// Receives the whole state of `from`.
fn stage_all(store: &Store, from: &Store) -> StagedGroup {
    stage(store, from, &chunks(from)).unwrap()
}

fn stage(store: &Store, from: &Store, chunks: &[Bytes]) -> Result<StagedGroup, StageError> {
    let mut chunks = chunks.iter().cloned();
    store.state().stage_group(GROUP, shards_of(from), || Ok(chunks.next()))
}

pub(crate) fn incoming(dir: &Path) -> usize {
    fs::read_dir(dir.join(INCOMING_DIR)).map_or(0, Iterator::count)
}

fn manifest(staged: &StagedGroup) -> Manifest {
    Manifest::of(staged, &BTreeSet::new(), LogIndex::new(90), b"new marker", None)
}

/// Performs the first `steps` steps of an installation, then simulates a crash.
pub(crate) fn crash_in_install(
    store: Arc<Store>,
    staged: StagedGroup,
    sealed: &BTreeSet<ShardId>,
    applied: LogIndex,
    steps: usize,
) {
    let state = store.state();
    let base = state.applied(GROUP).unwrap().map(|(index, _)| index);
    let manifest = Manifest::of(&staged, sealed, applied, b"new marker", base);
    if manifest.keeps_data() {
        state.flush().unwrap();
    }
    let dir = staged.incoming.dir.clone();
    if steps > 0 {
        identity::write_atomically(&dir, INSTALL_FILE, &manifest.to_text()).unwrap();
    }
    if steps > 1 {
        state.remove_replaced(&manifest).unwrap();
    }
    if steps > 2 {
        state.ingest_files(&dir, &manifest, Family::Index).unwrap();
    }
    if steps > 3 {
        state.ingest_files(&dir, &manifest, Family::Batches).unwrap();
    }
    if steps > 4 {
        state.set_installed(&manifest).unwrap();
    }
    let shards = staged.shards.clone();
    drop(staged);
    if steps > 0 {
        // The leader offers the snapshot again before the process exits.
        let again = crate::Staging::open(state, GROUP, shards);
        assert!(again.is_err() && dir.join(INSTALL_FILE).exists(), "after {steps} steps");
    }
    drop(store);
}

/// Number of steps in [`crash_in_install`].
pub(crate) const INSTALL_STEPS: usize = 5;

#[test]
fn install_matches_source_and_preserves_other_groups() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1, 2, 3], 40);
    fill(&to, &[2, 9], 20);
    let mut other = to.state().batch();
    other.put_shard(ShardId::new(50), GroupId::new(8), b"other");
    to.state().write(other).unwrap();
    let source = chunks(&from);
    let staged = stage_all(&to, &from);
    assert_ne!(chunks(&to), source, "staged data must not be visible");
    let marker = b"new marker";
    to.state()
        .install_group(staged, &BTreeSet::new(), LogIndex::new(90), marker)
        .unwrap();
    assert_eq!(chunks(&to), source);
    assert_eq!(to.state().batch_floor(ShardId::new(1)), Sequence::new(21));
    assert_eq!(to.state().durable_applied(GROUP), Some(LogIndex::new(90)));
    let shards: Vec<u64> = to.state().shards().unwrap().iter().map(|s| s.0.get()).collect();
    assert_eq!(shards, [1, 2, 3, 50]);
    // Compaction moves values into blob files, which must not affect reads.
    to.compact_all_for_test();
    assert_eq!(chunks(&to), source);
    drop(to);
    let to = open(dirs[1].path());
    assert_eq!(chunks(&to), source);
    assert_eq!(to.state().applied(GROUP).unwrap().unwrap().1, marker[..]);
    assert_eq!(incoming(dirs[1].path()), 0);
}

/// Not every file system has hard links.
#[test]
fn install_copies_files_if_linking_fails() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1, 2, 3], 40);
    let staged = stage_all(&to, &from);
    assert!(staged.files.len() > 1);
    for file in &staged.files {
        // A directory that blocks the link.
        std::fs::create_dir(staged.incoming.dir.join(format!("{}.link", file.name))).unwrap();
    }
    let (state, none) = (to.state(), BTreeSet::new());
    state
        .install_group(staged, &none, LogIndex::new(90), b"marker")
        .unwrap();
    assert_eq!(chunks(&to), chunks(&from));
    assert_eq!(incoming(dirs[1].path()), 0);
}

/// A shard that is sealed for a move and is missing from the snapshot has already moved to another group on the sender.
/// That group's local replica may be lagging, and no other node is guaranteed to have the shard. The shard must
/// therefore survive a crash at any step of the installation.
#[test]
fn install_keeps_sealed_shard_missing_from_snapshot() {
    for steps in 0..=INSTALL_STEPS {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
        fill(&from, &[1, 2], 40);
        fill(&to, &[2, 8, 9], 20);
        let messages = |store: &Store, shard: u64| -> Vec<StoredBatch> {
            let batches = store.state().batches(ShardId::new(shard), Sequence::FIRST);
            batches.map(Result::unwrap).collect()
        };
        let (received, sealed) = (messages(&from, 2), messages(&to, 9));
        assert!(!sealed.is_empty());
        let staged = stage_all(&to, &from);
        let kept = BTreeSet::from([ShardId::new(2), ShardId::new(9)]);
        crash_in_install(to, staged, &kept, LogIndex::new(90), steps);
        let to = open(dirs[1].path());
        assert_eq!(messages(&to, 9), sealed, "after {steps} steps");
        let shards: Vec<u64> = to.state().shards().unwrap().iter().map(|s| s.0.get()).collect();
        match steps {
            0 => assert_eq!(shards, [2, 8, 9], "the installation had not started"),
            _ => {
                assert_eq!(shards, [1, 2, 9], "after {steps} steps");
                assert_eq!(
                    messages(&to, 2),
                    received,
                    "a shard in the snapshot is replaced even if sealed"
                );
            }
        }
    }
}

#[test]
fn uninstalled_snapshot_is_invisible_and_expires() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1, 2], 40);
    fill(&to, &[2], 20);
    let before = chunks(&to);
    let staged = stage_all(&to, &from);
    to.state().sweep_incoming(Duration::ZERO);
    assert_eq!(incoming(dirs[1].path()), 1, "an active transfer is not swept");
    drop((staged, to));
    let to = open(dirs[1].path());
    assert_eq!(chunks(&to), before);
    to.state().sweep_incoming(Duration::from_hours(1));
    assert_eq!(incoming(dirs[1].path()), 1, "a recent transfer can still resume");
    to.state().sweep_incoming(Duration::ZERO);
    assert_eq!(incoming(dirs[1].path()), 0);
    let staged = stage_all(&to, &from);
    staged.discard();
    assert_eq!(incoming(dirs[1].path()), 0);
    assert_eq!(chunks(&to), before);
}

#[test]
fn interrupted_install_completes_at_next_start() {
    for steps in 0..=INSTALL_STEPS {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
        fill(&from, &[1, 2], 40);
        fill(&to, &[2, 4], 20);
        let (before, source) = (chunks(&to), chunks(&from));
        let staged = stage_all(&to, &from);
        crash_in_install(to, staged, &BTreeSet::new(), LogIndex::new(90), steps);
        let to = open(dirs[1].path());
        let started = steps > 0;
        assert_eq!(chunks(&to), if started { source } else { before }, "{steps} steps");
        let applied = LogIndex::new(if started { 90 } else { 20 });
        assert_eq!(to.state().durable_applied(GROUP), Some(applied));
        assert_eq!(incoming(dirs[1].path()), usize::from(!started));
    }
}

/// Interrupts an installation after `steps` steps. Returns the directories, the expected contents and the staging
/// directory.
fn interrupted_install(steps: usize) -> ([tempfile::TempDir; 2], Vec<Bytes>, PathBuf) {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1, 2], 40);
    fill(&to, &[2, 4], 20);
    let staged = stage_all(&to, &from);
    let received = staged.incoming.dir.clone();
    crash_in_install(to, staged, &BTreeSet::new(), LogIndex::new(90), steps);
    (dirs, chunks(&from), received)
}

/// If RocksDB cannot fsync its manifest, it deletes the file that it was ingesting, although the manifest lists it.
#[test]
fn install_is_repeated_if_ingested_file_is_missing() {
    for steps in [3, 4] {
        let (dirs, source, received) = interrupted_install(steps);
        let inode = |path: &Path| fs::metadata(path).unwrap().ino();
        let files = |dir: &Path| -> Vec<PathBuf> {
            let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
            all.filter(|path| path.extension().is_some_and(|end| end == "sst"))
                .collect()
        };
        let ours: Vec<u64> = files(&received).iter().map(|path| inode(path)).collect();
        let taken_over = files(&dirs[1].path().join("state"));
        let last = taken_over.iter().filter(|path| ours.contains(&inode(path))).max();
        fs::remove_file(last.unwrap()).unwrap();
        let to = open(dirs[1].path());
        assert_eq!(chunks(&to), source, "after {steps} steps");
        assert_eq!(to.state().durable_applied(GROUP), Some(LogIndex::new(90)));
        drop(to);
        assert_eq!(chunks(&open(dirs[1].path())), source);
    }
}

/// A flipped bit must be reported as corruption, even if it produces invalid UTF-8, so that the node can be rebuilt.
#[test]
fn corrupt_install_file_is_reported_as_damage() {
    for bit in [0, 7] {
        let (dirs, _, received) = interrupted_install(1);
        let file = received.join(INSTALL_FILE);
        let mut bytes = fs::read(&file).unwrap();
        bytes[20] ^= 1 << bit;
        fs::write(&file, bytes).unwrap();
        let refused = try_open(dirs[1].path()).map(|_| ()).unwrap_err();
        assert!(matches!(refused, OpenError::StateDamaged { .. }), "{refused}");
    }
}

/// A shard that is sealed for a move is kept when its replica is deleted, so a new replica can find such a shard before
/// it has applied anything.
#[test]
fn first_install_with_sealed_shard_is_recovered() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1, 2], 40);
    let staged = stage_all(&to, &from);
    crash_in_install(to, staged, &[ShardId::new(9)].into(), LogIndex::new(90), 2);
    assert_eq!(chunks(&open(dirs[1].path())), chunks(&from));
}

#[test]
fn missing_staging_directory_is_reported_as_damage() {
    let (dirs, _, received) = interrupted_install(2);
    fs::remove_dir_all(received).unwrap();
    let refused = try_open(dirs[1].path()).map(|_| ()).unwrap_err();
    assert!(matches!(refused, OpenError::StateDamaged { .. }), "{refused}");
}

/// An I/O error such as a full disk must not be reported as corruption, which would make the node abandon its data.
#[test]
fn install_is_retried_after_io_error() {
    let (dirs, source, received) = interrupted_install(2);
    let in_the_way = received.join("INSTALL.tmp");
    fs::create_dir(&in_the_way).unwrap();
    for _ in 0..2 {
        let refused = try_open(dirs[1].path()).map(|_| ()).unwrap_err();
        assert!(matches!(refused, OpenError::Io { .. }), "{refused}");
    }
    fs::remove_dir(in_the_way).unwrap();
    assert_eq!(chunks(&open(dirs[1].path())), source);
    // A missing snapshot file is permanent, so it does count as corruption.
    let (dirs, _, received) = interrupted_install(2);
    fs::remove_file(received.join("000000.sst")).unwrap();
    let refused = try_open(dirs[1].path()).map(|_| ()).unwrap_err();
    assert!(matches!(refused, OpenError::StateDamaged { .. }), "{refused}");
}

#[test]
fn install_fails_if_kept_state_was_lost() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1], 40);
    let mut staged = stage_all(&to, &from);
    let (begin, _) = crate::keys::batches_of(ShardId::new(1));
    staged.kept = vec![ExportRange {
        from: ExportPosition::new(Family::Batches, begin),
        to: None,
    }];
    let mut manifest = manifest(&staged);
    manifest.base = Some(LogIndex::new(70));
    identity::write_atomically(&staged.incoming.dir, INSTALL_FILE, &manifest.to_text()).unwrap();
    drop((staged, to));
    let mut options = StoreOptions::new(dirs[1].path());
    options.min_free_bytes = 0;
    let refused = Store::open(options, None).map(|_| ()).unwrap_err();
    assert!(refused.to_string().contains("install file"), "{refused}");
}

#[test]
fn corrupt_or_foreign_records_are_rejected() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[1], 40);
    let source = chunks(&from);
    let mut damaged = source[0].to_vec();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    let refused = |chunks: &[Bytes]| matches!(stage(&to, &from, chunks), Err(StageError::Rejected(_)));
    assert!(refused(&[damaged.into()]));
    assert!(refused(&[source[0].slice(..source[0].len() - 1)]));
    assert!(refused(&[source[0].clone(), source[0].clone()]), "out of order");
    assert!(refused(&[Bytes::new()]));
    let state = to.state();
    let all = || {
        let mut chunks = source.clone().into_iter();
        move || Ok(chunks.next())
    };
    let other = state.stage_group(GroupId::new(8), shards_of(&from), all());
    assert_matches!(other, Err(StageError::Rejected(_)));
    let unknown = state.stage_group(GROUP, ExportedShards::new(), all());
    assert_matches!(unknown, Err(StageError::Rejected(_)));
    let mut floors = shards_of(&from);
    for floors in floors.values_mut() {
        floors.batches = Sequence::new(1);
    }
    let floors = state.stage_group(GROUP, floors, all());
    assert_matches!(floors, Err(StageError::Rejected(_)));
    let ended = state.stage_group(GROUP, shards_of(&from), || Err(StageError::Interrupted));
    assert_matches!(ended, Err(StageError::Interrupted));
}

#[test]
fn install_file_round_trips() {
    let manifest = Manifest {
        group: GROUP,
        applied: LogIndex::new(9),
        marker: vec![0, 255, 16],
        shards: BTreeMap::from([(ShardId::new(3), Floors::default())]),
        files: vec![
            (Family::Index, "000000.sst".into()),
            (Family::Batches, "000001.sst".into()),
        ],
        kept: vec![(vec![0x10, 1], vec![0xFF; 32])],
        base: Some(LogIndex::new(7)),
        sealed: BTreeSet::from([ShardId::new(5)]),
    };
    let text = manifest.to_text();
    assert_eq!(Manifest::parse(&text), Some(manifest));
    assert_eq!(Manifest::parse(&text.replace("shard 3", "shard 4")), None);
}

/// Starts a slow flush of both column families, as RocksDB does when a write buffer is full, and then writes only to
/// the index. The shards of another group surround shard 2, so an ingestion for that shard needs another flush.
fn write_during_background_flush(state: &StateDb, round: u64) {
    let write = |batches: u64| {
        let mut batch = state.batch();
        for shard in [1, 3].map(ShardId::new) {
            batch.put_shard(shard, GroupId::new(8), &round.to_le_bytes());
            for n in 0..batches {
                let stored = StoredBatch {
                    base: Sequence::new(1 + n),
                    append_time: TimeUs::new(n),
                    term: Term::new(1),
                    record_count: 1,
                    rejected: vec![],
                    batch: vec![1; 1 << 20].into(),
                    producer: None,
                };
                batch.put_batch(shard, &stored);
            }
        }
        state.write(batch).unwrap();
    };
    // RocksDB confuses the families' memtable IDs, which matters only once they differ.
    state.flush().unwrap();
    write(4);
    let mut background = rocksdb::FlushOptions::default();
    background.set_wait(false);
    let families = [state.0.index(), state.0.batches()];
    state.0.db.flush_cfs_opt(&families, &background).unwrap();
    write(0);
}

#[test]
fn ingestion_succeeds_during_a_background_flush() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (from, to) = (open(dirs[0].path()), open(dirs[1].path()));
    fill(&from, &[2], 40);
    let (state, staged) = (to.state(), stage_all(&to, &from));
    let manifest = manifest(&staged);
    for round in 0..10 {
        state.remove_replaced(&manifest).unwrap();
        write_during_background_flush(state, round);
        for family in Family::ALL {
            state.ingest_files(&staged.incoming.dir, &manifest, family).unwrap();
        }
        state.set_installed(&manifest).unwrap();
        assert_eq!(chunks(&to), chunks(&from), "round {round}");
    }
}

/// The wait that ends too early in an ingestion must not end too early in a flush, which allows the log to be purged.
#[test]
fn flush_is_durable_during_a_background_flush() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let state = store.state();
    for round in 0..10 {
        write_during_background_flush(state, round);
        state.flush().unwrap();
        let mut on_disk = rocksdb::ReadOptions::default();
        on_disk.set_read_tier(rocksdb::ReadTier::Persisted);
        let key = Key::Shard(ShardId::new(1)).encode();
        let flushed = state.0.db.get_opt(&key, &on_disk).unwrap();
        assert!(flushed.is_some());
        assert_eq!(flushed, state.0.db.get(&key).unwrap(), "round {round}");
    }
}
