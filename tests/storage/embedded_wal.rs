//! A torn write whose payload is a copy of a WAL must not be mistaken for later writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use mainstem::model::{GroupId, LogIndex};

use super::damage::{content, copy_dir, last_index, last_wal, open, wait};

const BEFORE: u64 = 5;

/// Writes a few entries and then `message`. Returns the witness from before the last write, and that write's offset in
/// the WAL.
fn with_message(dir: &Path, message: impl FnOnce() -> Vec<u8>) -> (Vec<u8>, u64) {
    let store = open(dir).unwrap();
    for n in 0..BEFORE {
        let entries = vec![(LogIndex::new(n), content(n, 500))];
        wait(|done| store.log().append(GroupId::new(1), entries, done));
    }
    let witness = fs::read(dir.join("witness")).unwrap();
    let begin = fs::metadata(last_wal(dir)).unwrap().len();
    let entries = vec![(LogIndex::new(BEFORE), Bytes::from(message()))];
    wait(|done| store.log().append(GroupId::new(1), entries, done));
    (witness, begin)
}

/// Creates another store's WAL, with higher write numbers.
fn foreign_wal(dir: &Path) -> PathBuf {
    let store = open(dir).unwrap();
    for n in 0..100 {
        let entries = vec![(LogIndex::new(n), content(n, 700))];
        wait(|done| store.log().append(GroupId::new(1), entries, done));
    }
    last_wal(dir)
}

/// Extracts a data directory written by the first release, and returns its WAL.
fn first_release_wal(dir: &Path) -> PathBuf {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/golden/data-v1.tar.gz");
    let done = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir).status();
    assert!(done.unwrap().success());
    last_wal(&dir.join("data"))
}

#[test]
fn torn_write_containing_a_wal_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    let another = fs::read(foreign_wal(&place("another"))).unwrap();
    let first_version = fs::read(first_release_wal(dir.path())).unwrap();
    let own = place("own");
    for (name, message) in [("own", None), ("two", Some(another)), ("three", Some(first_version))] {
        let golden = place(name);
        let (witness, begin) = with_message(&golden, || message.unwrap_or_else(|| fs::read(last_wal(&own)).unwrap()));
        let wal = fs::read(last_wal(&golden)).unwrap();
        assert!(wal.len() as u64 > begin + 2_000, "{name}");
        // Lose the start of the write.
        for lost in [7, 100, 1_000] {
            let work = place("work");
            copy_dir(&golden, &work);
            let mut torn = wal.clone();
            torn[begin as usize..begin as usize + lost].fill(0);
            fs::write(last_wal(&work), torn).unwrap();
            assert!(
                last_index(&work).is_err(),
                "{name}, {lost}: with the current witness this is corruption"
            );
            fs::write(work.join("witness"), &witness).unwrap();
            let last = last_index(&work).unwrap_or_else(|e| panic!("{name}, {lost}: {e}"));
            assert_eq!(last, Some(BEFORE - 1), "{name}, {lost}");
            fs::remove_dir_all(&work).unwrap();
        }
    }
}

/// A log that the first release started can be extended without conversion.
#[test]
fn first_release_log_is_extended_and_verified() {
    let dir = tempfile::tempdir().unwrap();
    first_release_wal(dir.path());
    let data = dir.path().join("data");
    let group = GroupId::new(1_000_000);
    for n in 0..3 {
        let store = open(&data).unwrap();
        wait(|done| {
            store
                .log()
                .append(group, vec![(LogIndex::new(n), content(n, 900))], done);
        });
    }
    // Corruption in the old part of the log is still detected.
    let wals = fs::read_dir(data.join("log"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let with_writes =
        |path: &PathBuf| path.extension().is_some_and(|end| end == "log") && fs::metadata(path).unwrap().len() > 9_000;
    let oldest = wals.filter(with_writes).min().unwrap();
    let mut bytes = fs::read(&oldest).unwrap();
    bytes[4_000] ^= 1;
    fs::write(&oldest, bytes).unwrap();
    assert!(open(&data).map(|_| ()).unwrap_err().is_damage());
}
