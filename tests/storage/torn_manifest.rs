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

fn spoil(file: &PathBuf, at: impl Fn(usize) -> usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = at(bytes.len());
    bytes[at] ^= 0x55;
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_record_that_never_counted_shuts_nobody_out() {
    let dir = tempfile::tempdir().unwrap();
    // Flush too few times to trigger a compaction, which would delete files that the earlier records need.
    let manifest = flushed(dir.path(), 1..=3);
    spoil(&manifest, |length| length - 1);
    let store = Store::open(StoreOptions::new(dir.path()), None).unwrap();
    let applied = store.state().durable_applied(GROUP);
    assert!(applied >= Some(LogIndex::new(2)), "all but the last flush: {applied:?}");
    let kept = fs::read_dir(dir.path().join("aside")).unwrap().count();
    assert_eq!(kept, 1, "the truncated bytes are saved");
}

#[test]
fn a_record_with_whole_ones_behind_it_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = flushed(dir.path(), 1..=5);
    spoil(&manifest, |length| length / 2);
    let refused = Store::open(StoreOptions::new(dir.path()), None).map(drop).unwrap_err();
    assert!(matches!(refused, OpenError::StateDamaged { .. }), "{refused}");
}
