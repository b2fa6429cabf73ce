//! Zeros ahead of the WAL's records neither look like damage nor hide it.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use mainstem::model::{GroupId, LogIndex};
use mainstem::storage::Store;

use super::damage::{content, open, wait};
use super::failed_syncs::TestDir;

const GROUP: GroupId = GroupId::new(7);

fn append(store: &Store, indexes: Range<u64>) {
    store.log().enable_zero_fill();
    for n in indexes {
        wait(|done| {
            store
                .log()
                .append(GROUP, vec![(LogIndex::new(n), content(n, 1_500))], done)
        });
    }
}

/// Verifies the entries, and returns their number.
fn entries(store: &Store) -> u64 {
    let all = store
        .log()
        .read(GROUP, LogIndex::new(0), LogIndex::new(u64::MAX), usize::MAX)
        .unwrap();
    assert!(all.iter().all(|(index, entry)| *entry == content(index.get(), 1_500)));
    all.len() as u64
}

fn newest_wal(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir.join("log")).unwrap().map(|file| file.unwrap().path());
    files
        .filter(|file| file.extension().is_some_and(|end| end == "log"))
        .max()
        .unwrap()
}

#[test]
fn parity_and_scrubber_end_at_the_last_record() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    for n in 0..200 {
        store.update_parity();
        append(&store, n..n + 1);
    }
    let (wal, mut pass) = (newest_wal(dir.path()), store.log().scrub().unwrap());
    assert!(std::iter::from_fn(|| pass.step(store.state())).all(|step| step.is_ok()));
    assert_eq!(newest_wal(dir.path()), wal, "an intact log is not flushed");
    drop((pass, store));
    let mut bytes = fs::read(&wal).unwrap();
    bytes[10_000] ^= 1;
    fs::write(&wal, bytes).unwrap();
    assert_eq!(entries(&open(dir.path()).unwrap()), 200);
}

#[test]
fn older_wal_may_end_with_zeros_unless_they_replace_records() {
    for is_damaged in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path()).unwrap();
        append(&store, 0..5);
        let wal = newest_wal(dir.path());
        let mut bytes = fs::read(&wal).unwrap();
        // No later check would notice that a vote is missing.
        wait(|done| store.log().save_vote(GROUP, "vote".into(), done));
        if !is_damaged {
            bytes = fs::read(&wal).unwrap();
        }
        drop(store);
        append(&open(dir.path()).unwrap(), 5..10);
        assert!(wal.exists());
        bytes.resize(100_000, 0);
        fs::write(&wal, bytes).unwrap();
        fs::remove_dir_all(dir.path().join("parity")).unwrap();
        let opened = open(dir.path())
            .map(|store| entries(&store))
            .map_err(|error| error.is_damage());
        assert_eq!(opened, if is_damaged { Err(true) } else { Ok(10) });
    }
}

/// Prints the index of each acknowledged entry until the power fails.
pub fn workload(dir: &TestDir, fault: &str) -> String {
    let store = open(&dir.data()).unwrap();
    let first = entries(&store);
    // RocksDB can switch to a new file just after a fill, so check after each write.
    let filled = (first..first + 1_000)
        .find(|n| {
            append(&store, *n..n + 1);
            fs::read(newest_wal(&dir.data())).unwrap().ends_with(&[0; 100_000])
        })
        .expect("the WAL is filled with zeros");
    println!("\n@{filled} ");
    dir.command(fault);
    for n in filled + 1..filled + 2_000 {
        append(&store, n..n + 1);
        println!("@{n} ");
    }
    "the power is on".to_owned()
}

#[test]
fn acknowledged_entries_survive_power_failures() {
    let temp = tempfile::tempdir().unwrap();
    let dir = TestDir(temp.path().canonicalize().unwrap());
    drop(open(&dir.data()).unwrap());
    for seed in 1..=24 {
        let (output, acks) = dir.run("zeros", &format!("power-fail-after {} {seed}", seed * 31));
        let last: u64 = acks
            .split_whitespace()
            .last()
            .and_then(|last| last.parse().ok())
            .unwrap_or_else(|| panic!("{output:?}"));
        assert!(entries(&open(&dir.data()).unwrap()) > last, "seed {seed}");
    }
}
