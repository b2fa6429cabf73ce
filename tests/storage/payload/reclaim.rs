//! A file is deleted as soon as it is garbage, and never while anything can still refer to it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstem::storage::{ExportRange, Finish, StagedGroup, Staging};

use super::*;
use crate::state::write;

/// Returns a replica with `last` batches in each of shards 1 and 2, and purged logs.
fn interleaved(last: u64) -> (tempfile::TempDir, Replica) {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(last);
    replica.purge(&[1, 2]).unwrap();
    (dir, replica)
}

#[test]
fn equal_retention_deletes_files_and_mixed_retention_rewrites_survivors() {
    let (dir, replica) = interleaved(9);
    let all = files(dir.path());
    replica.reclaim().unwrap();
    assert_eq!(files(dir.path()), all);
    replica.trim(1, 5).unwrap();
    replica.trim(2, 5).unwrap();
    replica.reclaim().unwrap();
    assert_eq!(files(dir.path()), all[2..]);
    write(replica.0.state(), |writes| writes.drop_shard(s(1)));
    replica.reclaim().unwrap();
    assert!(files(dir.path()).is_empty(), "the active file is reclaimed too");
    drop(replica);
    let replica = Replica::open(dir.path());
    replica.assert_has(1, []);
    replica.assert_has(2, 5..=9);
    replica.publish(2, 10).unwrap();
    assert!(files(dir.path()).first() > all.last(), "names are not reused");
}

#[test]
fn entries_retained_for_an_offline_replica_do_not_retain_garbage() {
    for is_quarantined in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let replica = Replica::open(dir.path());
        replica.interleave(8);
        replica.trim(1, 9).unwrap();
        replica.trim(2, 9).unwrap();
        replica.reclaim().unwrap();
        assert_eq!(files(dir.path()).len(), 4, "the logs still need all files");
        if is_quarantined {
            complete(|done| replica.0.log().quarantine(g(2), done)).unwrap();
        }
        replica.purge(&[1]).unwrap();
        replica.reclaim().unwrap();
        assert!(files(dir.path()).is_empty());
        drop(replica);
        let replica = Replica::open(dir.path());
        assert!((1..=8).all(|index| replica.body(2, index).unwrap() == batch(2, index).batch));
    }
}

#[test]
fn queued_purge_and_truncation_keep_the_file_and_are_not_undone() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(2);
    replica.trim(1, 3).unwrap();
    replica.trim(2, 3).unwrap();
    replica.purge(&[1]).unwrap();
    drop(replica);
    let mut manual = options(dir.path());
    manual.threads = false;
    let replica = Replica::with(manual).unwrap();
    let (log, first, done) = (replica.0.log(), LogIndex::new(1), || Box::new(Result::unwrap));
    log.purge(g(2), first, Bytes::new(), done());
    log.truncate_after(g(2), Some(first), done());
    log.append(g(2), vec![(first.next(), Bytes::from("headnew"))], done());
    assert!(log.synced_body(g(2), first.next()).is_none());
    // This queues a rewrite of the two old entries behind the requests above.
    replica.reclaim().unwrap();
    assert_eq!(files(dir.path()).len(), 1);
    replica.0.commit_waiting();
    replica.reclaim().unwrap();
    assert!(files(dir.path()).is_empty());
    drop(replica);
    assert_eq!(Replica::open(dir.path()).body(2, 2).unwrap(), "new");
}

#[test]
fn entry_that_is_being_applied_pins_its_file() {
    let (dir, replica) = interleaved(1);
    let applied = batch(3, 1);
    replica.append(3, 1, applied.batch.clone()).unwrap();
    let writes = replica.prepare(3, 1, &applied);
    replica.trim(1, 2).unwrap();
    replica.reclaim().unwrap();
    assert_eq!(files(dir.path()).len(), 1);
    replica.0.state().write(writes).unwrap();
    replica.reclaim().unwrap();
    assert!(files(dir.path()).is_empty());
    replica.assert_has(3, [1]);
}

#[test]
fn earlier_readers_and_exports_delay_the_unlink() {
    let (dir, replica) = interleaved(8);
    let (state, before) = (replica.0.state(), replica.export(1));
    let mut lookups = state.lookups(s(2));
    lookups.record(q(1)).unwrap();
    let mut exported = Vec::new();
    let export = state.view_group(g(1), |view| {
        replica.trim(2, 5)?;
        for floor in [5, 9] {
            replica.trim(1, floor)?;
            replica.reclaim()?;
        }
        view.export(&[ExportRange::everything()], |chunk| {
            exported.push(chunk);
            true
        })
    });
    assert!(export.unwrap().is_some() && exported == before);
    replica.reclaim().unwrap();
    assert_eq!(files(dir.path()).len(), 4);
    assert_eq!(lookups.record(q(8)).unwrap().unwrap().batch, batch(2, 8).batch);
    drop(lookups);
    state.view_group(g(2), |_| replica.reclaim()).unwrap();
    assert!(files(dir.path()).is_empty(), "a later export does not need the files");
}

#[test]
fn survivors_are_not_rewritten_during_an_export() {
    let (dir, replica) = interleaved(200);
    let held = || mainstem::storage::held_and_free(dir.path()).unwrap().0 as usize;
    replica.trim(1, 201).unwrap();
    let before = held();
    replica.0.state().view_group(g(2), |_| replica.reclaim()).unwrap();
    assert!(held() < before + 100 * BATCH_BYTES, "the survivors exist twice");
    replica.reclaim().unwrap();
    assert!(files(dir.path()).len() < 25);
}

/// Stages a snapshot of group 2 that reuses batches of the receiver.
fn transfer(sender: &Replica, receiver: &Replica) -> StagedGroup {
    let staging = sender.0.state().view_group(g(2), |view| {
        let mut staging = Staging::open(receiver.0.state(), g(2), view.shards().clone()).unwrap();
        let (mut pieces, mut chunks) = (Vec::new(), Vec::new());
        view.pieces(|piece| {
            pieces.insert(0, piece);
            true
        })?;
        let compared = staging.compare(|| Ok(pieces.pop())).unwrap();
        assert!(compared.reused_bytes > 100 * BATCH_BYTES as u64, "{compared:?}");
        view.export(&compared.wanted, |chunk| {
            chunks.insert(0, (crc32fast::hash(&chunk), chunk));
            true
        })?;
        staging.receive(&compared.wanted, || Ok(chunks.pop())).unwrap();
        Ok(staging)
    });
    let Finish::Complete(staged) = staging.unwrap().finish().unwrap() else {
        panic!("the transfer is incomplete")
    };
    staged
}

#[test]
fn snapshot_from_an_inline_replica_keeps_local_pointers() {
    let (dir, receiver) = interleaved(400);
    let other = tempfile::tempdir().unwrap();
    let sender = Replica(Store::open(options(other.path()), None).unwrap());
    (1..=400).for_each(|base| sender.publish(2, base).unwrap());
    assert!(sender.export(2) == receiver.export(2));
    sender.publish(2, 401).unwrap();
    let staged = transfer(&sender, &receiver);
    receiver.trim(1, 101).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| receiver.reclaim().unwrap());
        let state = receiver.0.state();
        state
            .install_group(staged, &BTreeSet::new(), LogIndex::new(401), b"")
            .unwrap();
    });
    receiver.reclaim().unwrap();
    assert!((1..200).contains(&files(dir.path()).len()));
    drop(receiver);
    Replica::open(dir.path()).assert_has(2, 1..=401);
}

/// An installation resets the shard's floor for a moment, which would expose pointers to deleted files.
#[test]
fn installation_keeps_no_trimmed_pointers() {
    let [(_dir, receiver), (_other, sender)] = [interleaved(400), interleaved(400)];
    for replica in [&receiver, &sender] {
        // With two shards in the group, one kept range spans the trimmed batches of the second.
        write(replica.0.state(), |writes| writes.put_shard(s(1), g(2), b""));
        replica.trim(2, 5).unwrap();
    }
    let (state, staged) = (receiver.0.state(), transfer(&sender, &receiver));
    state
        .install_group(staged, &BTreeSet::new(), LogIndex::new(401), b"")
        .unwrap();
    receiver.assert_has(2, 5..=400);
    assert_eq!(receiver.0.raw_counts_for_test(s(2)).2, 396);
}

#[test]
fn moved_shard_outlives_the_log_of_its_old_group() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(4);
    replica.purge(&[1]).unwrap();
    let state = replica.0.state();
    write(state, |writes| writes.put_shard(s(2), g(9), b""));
    state.drop_shard_of(g(2), s(2), |_| true).unwrap();
    complete(|done| replica.0.log().clear(g(2), None, done)).unwrap();
    state.drop_group(g(2)).unwrap();
    replica.trim(1, 3).unwrap();
    replica.reclaim().unwrap();
    assert_eq!(files(dir.path()).len(), 1);
    replica.assert_has(2, 1..=4);
}

#[test]
fn rewriting_survivors_never_restores_erased_or_dropped_batches() {
    const LAST: u64 = 200;
    let erased = |base| StoredBatch {
        batch: "erased".into(),
        ..batch(2, base)
    };
    for drops in [false, true, false, true] {
        let (dir, replica) = interleaved(LAST);
        let (state, is_done) = (replica.0.state(), AtomicBool::new(false));
        replica.trim(1, LAST + 1).unwrap();
        let replacements: Vec<_> = (1..=LAST).map(erased).collect();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let result = replica.reclaim();
                is_done.store(true, Ordering::Relaxed);
                result.unwrap();
            });
            // Start when the first survivor has been rewritten, and then overtake the rewriting.
            while state.dirty_bytes() < BATCH_BYTES && !is_done.load(Ordering::Relaxed) {
                std::thread::yield_now();
            }
            write(state, |writes| {
                if drops {
                    writes.drop_shard(s(2));
                } else {
                    replacements.iter().for_each(|batch| writes.replace_batch(s(2), batch));
                }
            });
        });
        replica.reclaim().unwrap();
        assert!(files(dir.path()).is_empty() && replica.0.first_damage().is_none());
        assert!(replica.read(2).unwrap() == if drops { Vec::new() } else { replacements });
    }
}
