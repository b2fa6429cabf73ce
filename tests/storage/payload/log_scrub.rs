//! The scrubber finds damage in the WAL, the tables and the payload files of an open log.

use super::blobs::files_in;
use super::damage::flip;
use super::*;

/// Runs a pass, and returns the verified bytes.
fn scrub(replica: &Replica) -> Result<u64, StorageError> {
    let mut pass = replica.0.log().scrub()?;
    std::iter::from_fn(|| pass.step(replica.0.state()))
        .map(|step| step.map(|work| work.bytes))
        .sum()
}

#[test]
fn corrupt_wal_is_replaced_and_corrupt_table_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (log, replica) = (dir.path().join("log"), Replica(crate::state::open(dir.path())));
    for index in 1..=12 {
        replica.append(1, index, content(index, 100_000)).unwrap();
    }
    let tables = files_in(&log, "sst");
    assert!(scrub(&replica).unwrap() > 2 * 1_200_000);
    assert_eq!(files_in(&log, "sst"), tables, "an intact log is not flushed");
    flip(files_in(&log, "log").last().unwrap(), 1_100_000);
    scrub(&replica).unwrap();
    assert!(replica.0.first_damage().is_none());
    drop(replica);
    let replica = Replica::open(dir.path());
    assert!((1..=12).all(|index| replica.body(1, index).unwrap() == content(index, 100_000)));
    flip(files_in(&log, "sst").last().unwrap(), 1_050_000);
    scrub(&replica).unwrap_err();
    assert!(replica.0.first_damage().is_some());
}

#[test]
fn corrupt_body_is_reported_until_its_entry_is_purged() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(2);
    flip(&files(dir.path())[0], 100);
    scrub(&replica).unwrap_err();
    assert_eq!(replica.0.state().durable_applied(g(1)), Some(LogIndex::new(2)));
    replica.purge(&[1]).unwrap();
    scrub(&replica).unwrap();
    assert!(replica.0.first_damage().is_none());
}
