//! Damage to a blob file affects neither the store nor the collection of other files.

use std::fs;
use std::time::{Duration, Instant};

use super::damage::flip;
use super::*;

/// Lists the files of a database that have this extension, oldest first.
pub(super) fn files_in(db: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(db).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|end| end == extension));
    files.sort();
    files
}

fn open(dir: &Path) -> Replica {
    Replica(crate::state::open(dir))
}

/// Writes three blob files, each with one batch of shard 1 followed by one of shard 2, and closes the store.
fn closed_store() -> (tempfile::TempDir, Vec<PathBuf>) {
    let dir = tempfile::tempdir().unwrap();
    let replica = open(dir.path());
    for base in 1..=3 {
        replica.publish(1, base).unwrap();
        replica.publish(2, base).unwrap();
        replica.purge(&[1, 2]).unwrap();
    }
    let files = files_in(&dir.path().join("state"), "blob");
    assert_eq!(files.len(), 3);
    (dir, files)
}

/// RocksDB can delete files after the compaction has returned.
fn wait_until_deleted(files: &[PathBuf]) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while let Some(file) = files.iter().find(|file| file.exists()) {
        assert!(Instant::now() < deadline, "{} was not deleted", file.display());
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn trim_and_collect(replica: &Replica, shard: u64) {
    replica.trim(shard, 4).unwrap();
    replica.0.state().flush().unwrap();
    replica.reclaim().unwrap();
    replica.0.state().flush().unwrap();
}

#[test]
fn damaged_blob_file_is_contained_and_others_are_collected() {
    let (intact, _) = closed_store();
    let intact = open(intact.path());
    for (fault, is_known) in [
        ("body", false),
        ("body", true),
        ("record", false),
        ("header", false),
        ("truncate", false),
        ("remove", false),
    ] {
        println!("{fault}, known: {is_known}");
        let (dir, files) = closed_store();
        match fault {
            "body" => flip(&files[0], 200),
            "record" => flip(&files[0], 40),
            "header" => flip(&files[0], 1),
            "truncate" => fs::write(&files[0], &fs::read(&files[0]).unwrap()[..200]).unwrap(),
            _ => fs::remove_file(&files[0]).unwrap(),
        }
        let replica = open(dir.path());
        if is_known {
            replica.read(1).unwrap_err();
        }
        trim_and_collect(&replica, 2);
        wait_until_deleted(&files[1..]);
        replica.read(1).unwrap_err();
        let state = replica.0.state();
        let listed = state.damaged_batches().borrow().clone();
        assert_eq!(listed.len(), 1);
        for id in listed {
            assert!(
                state
                    .repair_batch(id, &intact.0.state().copy_of(id, 0).unwrap())
                    .unwrap()
            );
        }
        replica.reclaim().unwrap();
        drop(replica);
        open(dir.path()).assert_has(1, 1..=3);
        assert!(!files[0].exists());
    }
}

#[test]
fn corrupt_garbage_does_not_keep_a_blob_file() {
    let (dir, files) = closed_store();
    // The length, the key and the value of a record.
    for (file, at) in files.iter().zip([40, 62, 200]) {
        flip(file, at);
    }
    let replica = open(dir.path());
    trim_and_collect(&replica, 1);
    wait_until_deleted(&files);
    replica.assert_has(2, 1..=3);
}
