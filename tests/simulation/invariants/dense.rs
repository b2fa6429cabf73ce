//! Sequences have no gaps, and the content at a sequence is the same on every replica and never changes.

use std::collections::BTreeMap;

use mainstem::model::{ReplicaId, Sequence, ShardId, StoredBatch};

use super::{Verdict, violation};

#[derive(Default)]
pub struct Dense(BTreeMap<(ShardId, Sequence), (StoredBatch, ReplicaId)>);

impl Dense {
    /// Checks a batch that a replica exposes. `expected` is the next sequence that it should start at.
    pub fn check_batch(&mut self, shard: ShardId, expected: Sequence, batch: &StoredBatch, by: ReplicaId) -> Verdict {
        if batch.base != expected {
            return Err(violation(
                "sequences are dense",
                format!(
                    "{by} has a batch at {} of {shard}, but {expected} was expected",
                    batch.base
                ),
            ));
        }
        let (first, first_by) = self.0.entry((shard, batch.base)).or_insert_with(|| (batch.clone(), by));
        if first == batch {
            return Ok(());
        }
        Err(violation(
            "sequences never change their content",
            format!(
                "{shard} at {}: {first_by} showed {first:?}, {by} shows {batch:?}",
                batch.base
            ),
        ))
    }
}

#[test]
fn gaps_and_changes_are_caught() {
    use mainstem::model::{Term, TimeUs};
    let (shard, one, other) = (ShardId::new(73), ReplicaId::new(701), ReplicaId::new(702));
    let batch = |base: u64, content: &'static [u8]| StoredBatch {
        base: Sequence::new(base),
        append_time: TimeUs::new(1),
        term: Term::new(1),
        record_count: 1,
        rejected: Vec::new(),
        batch: content.into(),
        producer: None,
    };
    let mut seen = Dense::default();
    assert_eq!(seen.check_batch(shard, Sequence::FIRST, &batch(1, b"a"), one), Ok(()));
    assert_eq!(seen.check_batch(shard, Sequence::FIRST, &batch(1, b"a"), other), Ok(()));
    assert!(
        seen.check_batch(shard, Sequence::new(2), &batch(3, b"b"), one).is_err(),
        "a gap"
    );
    assert!(
        seen.check_batch(shard, Sequence::FIRST, &batch(1, b"c"), other)
            .is_err(),
        "different content"
    );
}
