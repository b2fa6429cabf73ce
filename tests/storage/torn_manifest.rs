//! Tests of a manifest whose last record was torn by a power failure.

use std::fs;
use std::path::PathBuf;

use mainstem::model::{GroupId, LogIndex};
use mainstem::storage::{OpenError, Store, StoreOptions};

const GROUP: GroupId = GroupId::new(7);

/// Creates a store and flushes its state once per log index. Returns the path of the state's manifest.
fn flushed(dir: &std::path::Path, indexes: std::ops::RangeInclusive<u64>) -> PathBuf {
    let store = Store::open(StoreOptions::new(dir), None).unwrap();
    for index in indexes {
        let mut batch = store.state().batch();
        batch.set_applied(GROUP, LogIndex::new(index), b"marker");
        store.state().write(batch).unwrap();
        store.state().flush().unwrap();
    }
    drop(store);
    let state = dir.join("state");
    let current = fs::read_to_string(state.join("CURRENT")).unwrap();
    state.join(current.trim_end())
}

fn corrupt_byte(file: &PathBuf, at: impl Fn(usize) -> usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = at(bytes.len());
    bytes[at] ^= 0x55;
    fs::write(file, bytes).unwrap();
}

#[test]
fn torn_last_record_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    // Flush too few times to trigger a compaction, which would delete files that the earlier records need.
    let manifest = flushed(dir.path(), 1..=3);
    corrupt_byte(&manifest, |length| length - 1);
    let store = Store::open(StoreOptions::new(dir.path()), None).unwrap();
    let applied = store.state().durable_applied(GROUP);
    assert!(applied >= Some(LogIndex::new(2)), "all but the last flush: {applied:?}");
    let kept = fs::read_dir(dir.path().join("aside")).unwrap().count();
    assert_eq!(kept, 1, "the truncated bytes are saved");
}

#[test]
fn corrupt_middle_record_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = flushed(dir.path(), 1..=5);
    corrupt_byte(&manifest, |length| length / 2);
    let refused = Store::open(StoreOptions::new(dir.path()), None).map(drop).unwrap_err();
    assert!(matches!(refused, OpenError::StateDamaged { .. }), "{refused}");
}
