//! Accepting the loss of a batch.

use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};

use crate::support::SHARD;
use crate::support::replica::Replica;

#[test]
fn accepted_loss_invalidates_watches_once() {
    let mut replica = Replica::new(pb::ShardConfig::default());
    for time_us in [10, 20, 30] {
        replica.publish(1, time_us);
    }
    let lost = pb::DropLostBatch {
        shard_id: SHARD.get(),
        base: 2,
        count: 1,
        append_time_us: 20,
        term: 1,
    };
    for _ in 0..2 {
        replica.apply_at(4, Op::DropLostBatch(lost));
        assert_eq!(replica.shard().watch_version(), 1);
    }
}
