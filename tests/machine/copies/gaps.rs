//! The unused sequences of forced promotions and recoveries.

use mainstem::model::Sequence;
use mainstem_core::wire::internal::v1 as pb;

use super::backup::Backup;
use super::workload::Kind;
use super::world::view_of;
use crate::support::copies::{Copy, retry};

/// Long enough to be stored as two batches.
const SKIPPED_MIN: u64 = 60_000;

fn publish(copy: &mut Copy) {
    copy.publish(10, vec![retry("a", None)]);
}

fn new_mirror() -> Copy {
    Copy::unchecked(pb::ShardConfig {
        follows: true,
        ..Default::default()
    })
}

fn copy_batches(mirror: &mut Copy, origin: &Copy, batches: usize) {
    mirror.mirror(&origin.part(Sequence::FIRST, batches));
}

/// Applies the stream's forced promotion or recovery with the number `gap_count`.
fn take_over(copy: &mut Copy, gap_count: u32) {
    copy.configure(pb::ShardConfig {
        epoch_mark: gap_count.into(),
        awaits_consumers: true,
        skipped_min: SKIPPED_MIN,
        gap_count,
        ..Default::default()
    });
}

/// Returns the original writer, and its former mirror with one message on each side of a gap.
fn diverged() -> (Copy, Copy) {
    let (mut eu, mut us) = (Copy::unchecked(pb::ShardConfig::default()), new_mirror());
    publish(&mut eu);
    copy_batches(&mut us, &eu, 1);
    take_over(&mut us, 1);
    publish(&mut us);
    assert_eq!(us.machine.tail().get(), SKIPPED_MIN + 3);
    (eu, us)
}

#[test]
fn writer_skips_the_gaps_that_it_has_missed() {
    let (mut eu, mut us) = diverged();
    take_over(&mut eu, 2);
    assert!(eu.machine.tail() >= us.machine.tail().plus(SKIPPED_MIN));
    take_over(&mut us, 3);
    assert!(us.machine.tail() >= eu.machine.tail().plus(SKIPPED_MIN));
}

#[test]
fn third_region_skips_the_part_of_a_gap_that_it_has_not_copied() {
    let (_, us) = diverged();
    for batches in 1..=4 {
        let mut ap = new_mirror();
        copy_batches(&mut ap, &us, batches);
        take_over(&mut ap, 2);
        let tail = ap.machine.tail().get();
        let expected = 2 * (SKIPPED_MIN + 2)..=2 * (SKIPPED_MIN + 3);
        assert!(expected.contains(&tail), "{tail} after {batches} batches");
        assert_eq!(ap.machine.epochs().unused_in(1..tail), tail - 1 - ap.machine.messages());
    }
}

#[test]
fn restored_shard_and_its_mirror_keep_the_gaps() {
    let stream = view_of(Kind::Growing.spec());
    let (_, mut us) = diverged();
    take_over(&mut us, 2);
    let mut backup = Backup::default();
    backup.run(&us, &stream);
    let (mut restored, mut mirror) = (new_mirror(), new_mirror());
    // An interrupted restore is repeated.
    backup.restore(&mut restored, &stream);
    backup.restore(&mut restored, &stream);
    restored.configure(pb::ShardConfig::default());
    for batches in [1, usize::MAX] {
        copy_batches(&mut mirror, &restored, batches);
    }
    for copy in [&restored, &mirror] {
        let (epochs, tail) = (copy.machine.epochs(), copy.machine.tail());
        assert_eq!((tail, epochs.newest()), (us.machine.tail(), 0));
        assert!(epochs.gaps().eq(us.machine.epochs().gaps()));
        assert_eq!(epochs.before_gaps(tail).get(), SKIPPED_MIN + 3);
    }
}
