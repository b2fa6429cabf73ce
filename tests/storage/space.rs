//! Tests of space reclamation and low-space detection.

use std::time::Duration;

use mainstem::machine::port::{MetaKind, ShardSink};
use mainstem::storage::{Store, StoreOptions};

use crate::state::{fill, g, open, options, q, s, state_bytes, write};

#[test]
fn trimmed_space_is_reclaimed_automatically() {
    assert_reclaimed(|options| options.reclaim_interval = Duration::from_millis(50));
}

#[test]
fn trimmed_space_is_reclaimed_early_before_space_is_low() {
    assert_reclaimed(|options| options.min_free_bytes = open(&options.dir).space().free / 10 * 6);
}

fn assert_reclaimed(configure: impl FnOnce(&mut StoreOptions)) {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    configure(&mut options);
    let store = Store::open(options, None).unwrap();
    fill(store.state(), &[1, 2], 200, 20_000);
    store.state().flush().unwrap();
    let before = state_bytes(dir.path());
    // Nothing else is written, so no flush is due for an hour.
    write(store.state(), |b| b.drop_batches(s(1), q(0), q(1991)));
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while state_bytes(dir.path()) as f64 > before as f64 * 0.6 {
        assert!(std::time::Instant::now() < deadline, "the space was not reclaimed");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(store.state().batches(s(1), q(0)).count(), 1);
    assert_eq!(store.state().batches(s(2), q(0)).count(), 200);
}

/// No later write triggers a compaction, as would be the case on a full disk.
#[test]
fn dropped_shard_space_is_reclaimed_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions {
        reclaim_interval: Duration::from_millis(50),
        ..options(dir.path())
    };
    let store = Store::open(options.clone(), None).unwrap();
    fill(store.state(), &[1, 2, 3], 200, 20_000);
    store.state().flush().unwrap();
    let before = state_bytes(dir.path()) as f64;
    let wait_for = |share: f64| {
        let deadline = std::time::Instant::now() + Duration::from_secs(30);
        while state_bytes(dir.path()) as f64 > before * share {
            assert!(std::time::Instant::now() < deadline, "the space was not reclaimed");
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    // An export pins its data until it finishes.
    let held = store.state().view_group(g(1), |_| {
        write(store.state(), |b| b.drop_shard(s(1)));
        store.reclaim_now()?;
        Ok(state_bytes(dir.path()) as f64)
    });
    assert!(held.unwrap() > before * 0.9);
    wait_for(0.75);
    drop(store);

    // Space is also reclaimed if the node stopped before reclaiming it.
    let idle = StoreOptions {
        reclaim_interval: Duration::from_hours(1),
        ..options.clone()
    };
    let store = Store::open(idle, None).unwrap();
    write(store.state(), |b| b.drop_shard(s(2)));
    store.close().unwrap();
    drop(store);
    let store = Store::open(options, None).unwrap();
    wait_for(0.4);
    assert_eq!(store.state().batches(s(3), q(0)).count(), 200);
}

#[test]
fn low_space_is_predicted_between_measurements() {
    let dir = tempfile::tempdir().unwrap();
    let free = open(dir.path()).space().free;
    assert!(free > 0);
    let dir = tempfile::tempdir().unwrap();
    let margin = 64 << 20;
    let store = Store::open(
        StoreOptions {
            min_free_bytes: free.saturating_sub(margin).max(1),
            // Disable measurements, so that other users of the disk do not affect the test.
            space_interval: Duration::from_hours(1),
            ..options(dir.path())
        },
        None,
    )
    .unwrap();
    if store.space().low {
        // Another process filled the disk in the meantime, so the test cannot run.
        return;
    }
    // Another process may also have freed space.
    let margin = margin + store.space().free.saturating_sub(free);
    let mut accepted = 0u64;
    while !store.space().low {
        assert!(accepted < 2 * margin, "writes must count before the next measurement");
        write(store.state(), |b| b.put_meta(MetaKind::Node, b"k", &[0; 1 << 20]));
        accepted += 1 << 20;
    }
    assert!(accepted > 0);
}
