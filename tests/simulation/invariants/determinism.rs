//! Applying an entry has the same effect on every replica, regardless of restarts and snapshots.

use std::collections::BTreeMap;

use mainstem::model::{GroupId, ShardId};
use mainstem_core::wire::internal as pb;

use super::{Verdict, violation};

pub const NAME: &str = "replicas apply entries identically";

/// The first shard record observed for each (shard, group, applied index), and the node that had it.
#[derive(Default)]
pub struct Determinism(BTreeMap<(ShardId, GroupId, u64), (pb::ShardRecord, String)>);

impl Determinism {
    /// Checks a shard's record on a node whose replica of `group` has applied the log up to `applied`.
    pub fn check_record(
        &mut self,
        shard: ShardId,
        group: GroupId,
        applied: u64,
        record: &pb::ShardRecord,
        by: &str,
    ) -> Verdict {
        let first = self.0.entry((shard, group, applied));
        let (first, first_by) = first.or_insert_with(|| (record.clone(), by.to_owned()));
        if first == record {
            return Ok(());
        }
        Err(violation(
            NAME,
            format!("{shard} after {group} #{applied}: {first_by} has {first:?}, {by} has {record:?}"),
        ))
    }
}

#[test]
fn replica_that_removed_less_is_caught() {
    let (shard, group) = (ShardId::new(73), GroupId::new(7));
    let record = |floor| pb::ShardRecord {
        floor,
        tail: 9,
        ..pb::ShardRecord::default()
    };
    let mut seen = Determinism::default();
    assert_eq!(seen.check_record(shard, group, 5, &record(3), "n1"), Ok(()));
    assert_eq!(seen.check_record(shard, group, 6, &record(4), "n1"), Ok(()));
    assert_eq!(seen.check_record(shard, group, 5, &record(3), "n2"), Ok(()));
    assert!(seen.check_record(shard, group, 6, &record(3), "n2").is_err());
}
