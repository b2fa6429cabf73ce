//! What an entry does is the same on every replica, whatever each of them has been through.

use std::collections::BTreeMap;

use mainstem::model::{GroupId, ShardId};
use mainstem::wire::internal as pb;

use super::{Verdict, broken};

pub const NAME: &str = "replicas are alike";

/// By shard, group, and the last entry of that group that was applied: the first record seen, and who had it.
#[derive(Default)]
pub struct Alike(BTreeMap<(ShardId, GroupId, u64), (pb::ShardRecord, String)>);

impl Alike {
    /// The record of a shard on a node, whose replica of the group that has it has applied so much.
    pub fn holds(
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
        Err(broken(
            NAME,
            format!("{shard} after {group} #{applied}: {first_by} has {first:?}, {by} has {record:?}"),
        ))
    }
}

#[test]
fn a_replica_that_has_removed_less_is_caught() {
    let (shard, group) = (ShardId::new(73), GroupId::new(7));
    let record = |floor| pb::ShardRecord {
        floor,
        tail: 9,
        ..pb::ShardRecord::default()
    };
    let mut seen = Alike::default();
    assert_eq!(seen.holds(shard, group, 5, &record(3), "n1"), Ok(()));
    assert_eq!(seen.holds(shard, group, 6, &record(4), "n1"), Ok(()));
    assert_eq!(seen.holds(shard, group, 5, &record(3), "n2"), Ok(()));
    assert!(seen.holds(shard, group, 6, &record(3), "n2").is_err());
}
