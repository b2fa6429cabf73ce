//! Salvage of damaged blocks in the tables that hold small batches.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstem::machine::port::ShardSink;
use mainstem::model::{LogIndex, StoredBatch, Term, TimeUs};
use mainstem::storage::{BatchId, Finish, Staging, Store};
use mainstem_core::wire::internal as pb;
use prost::Message as _;

use super::state::{g, open, q, s, write};

/// Returns a batch of two messages. Every tenth batch is stored in a blob file.
fn batch(shard: u64, base: u64) -> StoredBatch {
    let repeats = if base % 20 == 19 { 200 } else { 20 };
    StoredBatch {
        base: q(base),
        append_time: TimeUs::new(base),
        term: Term::new(1),
        record_count: 2,
        rejected: Vec::new(),
        batch: format!("<{shard}/{base:06}>").repeat(repeats).into(),
        producer: None,
    }
}

/// Appends to three shards, and flushes one table.
fn fill(store: &Store, floor: u64, bases: Range<u64>) {
    let record = pb::ShardRecord {
        floor,
        tail: bases.end,
        ..Default::default()
    };
    write(store.state(), |b| {
        for shard in 1..=3 {
            b.put_shard(s(shard), g(1), &record.encode_to_vec());
            for base in bases.clone().step_by(2) {
                b.put_batch(s(shard), &batch(shard, base));
            }
        }
    });
    store.state().flush().unwrap();
}

/// Returns the table that contains `text`, and its position.
fn find(dir: &Path, text: &str) -> (PathBuf, u64) {
    let files = fs::read_dir(dir.join("state"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let mut tables = files.filter(|file| file.extension().is_some_and(|end| end == "sst"));
    let position = |file: PathBuf| {
        let at = fs::read(&file)
            .unwrap()
            .windows(text.len())
            .position(|bytes| bytes == text.as_bytes())?;
        Some((file, at as u64))
    };
    tables.find_map(position).unwrap()
}

fn overwrite((file, at): (PathBuf, u64), bytes: usize) {
    let file = fs::File::options().write(true).open(file).unwrap();
    file.write_all_at(&vec![0xA5; bytes], at).unwrap();
}

fn is_intact(store: &Store) -> bool {
    let state = store.state();
    state
        .tables()
        .unwrap()
        .iter()
        .all(|table| state.scrub_table(table).is_ok())
}

fn salvage(store: Arc<Store>, dir: &Path) -> Arc<Store> {
    assert!(!is_intact(&store));
    assert!(*store.state().needs_salvage().borrow() && store.first_damage().is_none());
    drop(store);
    let store = open(dir);
    assert!(is_intact(&store));
    store
}

fn listed(store: &Store) -> Vec<BatchId> {
    store.state().damaged_batches().borrow().iter().copied().collect()
}

/// Returns the number of unreadable batches, and asserts that all others are correct.
fn unreadable(store: &Store, bases: Range<u64>) -> usize {
    let mut count = 0;
    for shard in 1..=3 {
        for base in bases.clone().step_by(2) {
            match store.state().read_batches(s(shard), q(base + 1), 1) {
                Ok(read) => assert_eq!(read, [batch(shard, base)]),
                Err(_) => count += 1,
            }
        }
    }
    count
}

fn repair(store: &Store, peer: &Store) {
    while let Some(&id) = listed(store).first() {
        let copy = peer.state().copy_of(id, 0).unwrap();
        assert!(store.state().repair_batch(id, &copy).unwrap());
    }
}

#[test]
fn damage_anywhere_in_data_blocks_is_contained_and_repaired() {
    let create = |dir: &Path| {
        let store = open(dir);
        fill(&store, 1, 1..41);
        fill(&store, 1, 41..161);
        store
    };
    let peer_dir = tempfile::tempdir().unwrap();
    let peer = create(peer_dir.path());
    // The three lengths, the key, the type and the value of an entry; sectors; whole blocks and shards.
    let bytes = [0, 1, 2, 11, 20, 21, 30, 100].map(|at| (at, 1, 16));
    for (at, bytes, lost_max) in bytes
        .into_iter()
        .chain([(12_288, 4_096, 40), (8_192, 512, 20), (0, 36_000, 180)])
    {
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        // The block cache now has every block.
        assert_eq!(unreadable(&store, 1..161), 0);
        overwrite((find(dir.path(), "<1/000041>").0, at), bytes);
        let store = salvage(store, dir.path());
        assert_eq!(unreadable(&store, 1..41), 0, "{at}");
        let lost = unreadable(&store, 41..161);
        assert!(lost <= lost_max, "{at}: {lost}");
        store.compact_all_for_test();
        assert_eq!(unreadable(&store, 1..161), lost, "{at}");
        repair(&store, &peer);
        assert_eq!(unreadable(&store, 1..161), 0, "{at}");
        store.close().unwrap();
    }
}

#[test]
fn read_of_a_lost_batch_names_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    fill(&store, 1, 1..161);
    overwrite((find(dir.path(), "<1/000041>").0, 0), 36_000);
    let store = salvage(store, dir.path());
    let error = store.state().read_batches(s(1), q(1), 1).unwrap_err().to_string();
    assert!(error.contains("damaged table block"), "{error}");
}

#[test]
fn store_recovers_after_a_compaction_reads_the_block() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    fill(&store, 1, 1..11);
    fill(&store, 1, 11..21);
    overwrite(find(dir.path(), "<2/000005>"), 1);
    store.compact_all_for_test();
    assert!(store.state().flush().is_err());
    assert!(*store.state().needs_salvage().borrow());
    let store = salvage(store, dir.path());
    store.compact_all_for_test();
    fill(&store, 1, 21..31);
    assert_eq!(unreadable(&store, 1..31), 1);
}

#[test]
fn salvage_resumes_after_the_block_was_emptied() {
    let [dir, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = open(dir.path());
    fill(&store, 1, 1..21);
    let (table, at) = find(dir.path(), "<2/000005>");
    overwrite((table.clone(), at), 1);
    assert!(!is_intact(&store));
    drop(store);
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-R")
            .arg(dir.path().join("."))
            .arg(crashed.path())
            .status()
            .unwrap()
            .success()
    );
    let (state, name) = (crashed.path().join("state"), table.file_name().unwrap());
    fs::copy(&table, state.join("salvage").join(name).with_extension("original")).unwrap();
    let mut emptied = fs::File::open(&table).unwrap();
    drop(open(dir.path()));
    std::io::copy(&mut emptied, &mut fs::File::create(state.join(name)).unwrap()).unwrap();
    assert_eq!(unreadable(&open(crashed.path()), 1..21), 1);
}

#[test]
fn salvage_restores_no_deleted_data() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    fill(&store, 1, 1..21);
    let erased = StoredBatch {
        batch: "erased".into(),
        ..batch(2, 7)
    };
    write(store.state(), |b| {
        b.drop_shard(s(1));
        b.put_holes(s(2), q(7), &[0, 1]);
        b.replace_batch(s(2), &erased);
    });
    store.state().flush().unwrap();
    overwrite(find(dir.path(), "<1/000005>"), 1);
    let store = salvage(store, dir.path());
    assert_eq!(store.raw_counts_for_test(s(1)).2, 0);
    assert_eq!(store.state().read_batches(s(2), q(7), 1).unwrap(), [erased]);
    assert!(listed(&store).is_empty());
}

#[test]
fn lost_rewrite_does_not_expose_the_previous_version() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    fill(&store, 1, 1..21);
    let erased = StoredBatch {
        batch: "erased".into(),
        ..batch(2, 7)
    };
    write(store.state(), |b| {
        b.put_holes(s(2), q(7), &[0, 1]);
        b.replace_batch(s(2), &erased);
    });
    store.state().flush().unwrap();
    overwrite(find(dir.path(), "erased"), 1);
    let store = salvage(store, dir.path());
    assert_eq!(unreadable(&store, 1..21), 1);
    assert!(store.state().restore_survivor(listed(&store)[0]).unwrap());
    assert_eq!(unreadable(&store, 1..21), 0);
    assert_eq!(store.state().deleted_offsets(s(2), q(7)).unwrap(), Some(vec![0, 1]));
}

#[test]
fn first_batch_after_skipped_sequences_is_repaired() {
    for first in [501, 500_001] {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [store, peer] = [0, 1].map(|n| open(dirs[n].path()));
        fill(&store, first + 1, first..first + 10);
        fill(&peer, first + 1, first..first + 10);
        overwrite(find(dirs[0].path(), &format!("<2/{first:06}>")), 1);
        let store = salvage(store, dirs[0].path());
        assert_eq!(unreadable(&store, first..first + 10), 1);
        repair(&store, &peer);
        assert_eq!(store.state().batches(s(2), q(0)).map(Result::unwrap).count(), 5);
    }
}

#[test]
fn scrubber_reports_damage_that_cannot_be_salvaged() {
    for is_metadata in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        // Enough blocks for a compressed block index.
        write(store.state(), |b| {
            (0..100).for_each(|n| b.put_producer(s(1), n, &[7; 20_000]))
        });
        fill(&store, 1, 1..21);
        assert_eq!(store.state().producers(s(1)).unwrap().len(), 100);
        assert!(is_intact(&store));
        let (index, at) = find(dir.path(), "fullfilter");
        overwrite((index, if is_metadata { at } else { 0 }), 4);
        assert!(!is_intact(&store));
        assert!(store.first_damage().is_some() && !*store.state().needs_salvage().borrow());
    }
}

/// A snapshot's tables have another format version and block size, and also hold the large batches.
#[test]
fn table_from_a_snapshot_is_salvaged() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [store, peer] = [0, 1].map(|n| open(dirs[n].path()));
    fill(&peer, 1, 1..41);
    write(peer.state(), |b| b.set_applied(g(1), LogIndex::new(1), b""));
    let staging = peer.state().view_group(g(1), |view| {
        let mut staging = Staging::open(store.state(), g(1), view.shards().clone()).unwrap();
        let (mut pieces, mut chunks) = (Vec::new(), Vec::new());
        view.pieces(|piece| {
            pieces.insert(0, piece);
            true
        })?;
        let wanted = staging.compare(|| Ok(pieces.pop())).unwrap().wanted;
        view.export(&wanted, |chunk| {
            chunks.insert(0, (crc32fast::hash(&chunk), chunk));
            true
        })?;
        staging.receive(&wanted, || Ok(chunks.pop())).unwrap();
        Ok(staging)
    });
    let Finish::Complete(staged) = staging.unwrap().finish().unwrap() else {
        panic!("the transfer is incomplete")
    };
    store
        .state()
        .install_group(staged, &Default::default(), LogIndex::new(1), b"")
        .unwrap();
    assert!(is_intact(&store));
    overwrite(find(dirs[0].path(), "<2/000019>"), 1);
    let store = salvage(store, dirs[0].path());
    assert_eq!(unreadable(&store, 1..41), 1);
    repair(&store, &peer);
    store.compact_all_for_test();
    assert_eq!(unreadable(&store, 1..41), 0);
    store.close().unwrap();
}
