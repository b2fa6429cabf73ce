//! `ApplyView` shares iterators between lookups, and must return the same results as individual lookups.

use mainstem::machine::port::{Location, ShardSink, ShardView};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::state::{open, q, s};

#[test]
fn shared_iterators_match_single_lookups() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let state = store.state();
    let mut rng = StdRng::seed_from_u64(1);
    let subject = |key: u32| format!("key.{key}");
    let location = |key: u32| Location {
        batch_offset: key % 2,
        batch_messages: 100_000,
        size: key + 3,
    };
    for round in 1..=8 {
        let mut batch = state.batch();
        for key in 0..200 {
            let (shard, base) = (s(rng.random_range(1..=2)), q(round * 10));
            if key % 2 == 0 {
                batch.put_located_posting(shard, &subject(key), base, &[1, 5], location(key));
            } else {
                batch.put_posting(shard, &subject(key), base, &[2]);
            }
            // A long run of subjects has nothing but tombstones.
            if (100..160).contains(&key) || rng.random_bool(0.3) {
                batch.drop_posting(shard, &subject(key), base);
            }
        }
        batch.drop_batches(s(1), q(1), q(23));
        state.write(batch).unwrap();
        if round % 3 == 0 {
            state.flush().unwrap();
        }
    }
    let view = state.apply_view();
    let mut located = 0;
    for _ in 0..1_000 {
        let (shard, key) = (s(rng.random_range(1..=3)), rng.random_range(0..210));
        let mut below = rng.random_bool(0.3).then(|| q(rng.random_range(0..90)));
        loop {
            let found = view.posting(shard, &subject(key), below).unwrap();
            assert_eq!(found, state.posting(shard, &subject(key), below).unwrap());
            let Some(found) = found else { break };
            assert_eq!(found.location, (key % 2 == 0).then(|| location(key)));
            located += usize::from(found.location.is_some());
            below = Some(found.base);
        }
    }
    assert!(located > 100);
}
