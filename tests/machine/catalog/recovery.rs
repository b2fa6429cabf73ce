//! The writer epochs that recoveries begin.

use mainstem::control::failover::{force_promotion, is_later};
use mainstem::machine::FEATURE_LEVEL;
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};

use crate::support::catalog::Catalog;

/// Recovers a group, and returns the epoch of the stream `name`.
fn recover(catalog: &mut Catalog, group: u64, name: &str) -> pb::WriterEpoch {
    let record = catalog.group(group);
    let choice = pb::RecoveredGroup {
        group_id: group,
        base_epoch: record.epoch,
        recovery: Some(pb::GroupRecovery {
            replica_id: record.replicas[0].replica_id,
            ..Default::default()
        }),
        last_index: 1,
    };
    catalog.apply_ok(Op::RecoverGroups(pb::RecoverGroups {
        groups: vec![choice],
        ..Default::default()
    }));
    let stream = catalog.machine.stream_by_name("default", name).unwrap();
    assert_eq!(stream.role_revision, 0, "a recovery is no change of the writer");
    stream.copy.as_ref().unwrap().epoch.unwrap()
}

#[test]
fn forced_promotion_outranks_repeated_recoveries() {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(FEATURE_LEVEL);
    let (_, _, group) = catalog.stream("s", 3, true);
    let mirror = pb::StreamCopy {
        role: pb::CopyRole::Mirror.into(),
        ..Default::default()
    };
    let promoted = force_promotion(&mirror, 1).unwrap().epoch.unwrap();
    let mut last = pb::WriterEpoch::default();
    for _ in 0..3 {
        let epoch = recover(&mut catalog, group, "s");
        for (earlier, later) in [(last, epoch), (epoch, promoted)] {
            assert!(is_later(Some(later), Some(earlier)), "{earlier:?} {later:?}");
            assert!(later.takeover_rank() > earlier.takeover_rank());
        }
        assert_eq!(epoch.gap_count, last.gap_count + 1);
        last = epoch;
    }
}
