//! Tests of snapshot installation, including a crash between the installation and the log purge.

use std::sync::atomic::{AtomicBool, Ordering};

use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, Snapshot};

use super::*;
use crate::model::LogIndex;
use crate::state_machine::load;
use crate::state_machine::snapshot::GroupSnapshot;

type Snap = Snapshot<LeaderId, crate::types::Membership, GroupSnapshot>;

fn id_of(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 1 }, index)
}

/// Builds entries 1 to `upto`. Entries up to 5 are in term 1. Later entries are in `term`, and their content differs by
/// term.
fn entries_of(term: u64, upto: u64) -> Vec<Entry> {
    let mut all = entries(upto);
    for entry in all.iter_mut().skip(5) {
        entry.log_id = id_of(term, entry.log_id.index);
        if let EntryPayload::Normal(proposal) = &mut entry.payload {
            let mut command = pb::GroupCommand::decode(proposal.0.clone()).unwrap();
            if let Some(pb::group_command::Op::Publish(publish)) = &mut command.op {
                publish.time_us += term * 1_000_000;
            }
            proposal.0 = command.encode_to_vec().into();
        }
    }
    all
}

fn export(store: &Store) -> Vec<u8> {
    let mut out = Vec::new();
    let sink = |chunk: Bytes| {
        out.extend_from_slice(&chunk);
        true
    };
    tokio::task::block_in_place(|| store.state().export_group(GROUP, sink)).unwrap();
    out
}

/// Returns a store that has applied `entries_of(term, upto)`, and a snapshot of it.
async fn donor(dir: &std::path::Path, term: u64, upto: u64) -> (Arc<Store>, Snap) {
    let store = open_store(dir);
    let (mut log, mut machine) = open_group(&store);
    append(&mut log, entries_of(term, upto)).await;
    apply(&mut machine, entries_of(term, upto)).await;
    let mut builder = machine.try_create_snapshot_builder(true).await.unwrap();
    builder.build_snapshot().await.unwrap();
    let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(id_of(term, upto)));
    (store, snapshot)
}

/// Opens a store together with its shard directory and state machine.
fn receiver(dir: &std::path::Path) -> (Arc<Store>, Arc<ShardDirectory>, GroupStateMachine) {
    let store = open_store(dir);
    let log = GroupLog::open(store.log().clone(), GROUP).unwrap();
    let context = context(&store);
    let directory = context.directory.clone();
    let machine = GroupStateMachine::open(GROUP, context, log).unwrap();
    (store, directory, machine)
}

/// A snapshot replaces everything up to its index, including conflicting log entries. The installation is durable when
/// it returns, even if the log is never purged.
#[tokio::test(flavor = "multi_thread")]
async fn install_replaces_everything_durably() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (donor, snapshot) = donor(dirs[0].path(), 3, 20).await;
    {
        let store = open_store(dirs[1].path());
        let (mut log, mut machine) = open_group(&store);
        // Entries 6 to 12 were never committed.
        append(&mut log, entries_of(1, 12)).await;
        apply(&mut machine, entries_of(1, 5)).await;
        assert_ne!(export(&store), export(&donor));
        machine
            .install_snapshot(&snapshot.meta, snapshot.snapshot)
            .await
            .unwrap();
        assert_eq!(export(&store), export(&donor));
        assert_eq!(stored(&store), stored(&donor));
        assert_eq!(machine.applied_state().await.unwrap().0, Some(id_of(3, 20)));
        // Simulate a crash before the log is purged.
    }
    let store = open_store(dirs[1].path());
    assert_eq!(export(&store), export(&donor));
    let (mut log, mut machine) = open_group(&store);
    assert_eq!(log.last(), Some(id_of(1, 12)));
    let installed = machine.installed().unwrap();
    log.align_with_snapshot(installed).await.unwrap();
    assert_eq!((log.last(), log.purged()), (Some(installed), Some(installed)));
    assert_eq!(machine.applied_state().await.unwrap().0, Some(id_of(3, 20)));
    // The replica continues from there.
    append(&mut log, entries_of(3, 22).split_off(20)).await;
    apply(&mut machine, entries_of(3, 22).split_off(20)).await;
    assert_eq!(log.try_get_log_entries(0..=30).await.unwrap().len(), 2);
    assert_eq!(stored(&store).len(), 20);
    drop((log, machine, store));
    // After another restart, there is nothing left to repair.
    let store = open_store(dirs[1].path());
    let (mut log, machine) = open_group(&store);
    log.align_with_snapshot(machine.installed().unwrap()).await.unwrap();
    assert_eq!(log.last(), Some(id_of(3, 22)));
}

/// A replica whose state is ahead of its log discards a snapshot that it has already applied, but still purges its log.
/// It must then have a snapshot to send if it becomes the leader.
#[tokio::test(flavor = "multi_thread")]
async fn already_applied_snapshot_can_be_forwarded() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_donor, snapshot) = donor(dirs[0].path(), 1, 8).await;
    let store = open_store(dirs[1].path());
    let (mut log, mut machine) = open_group(&store);
    append(&mut log, entries(5)).await;
    apply(&mut machine, entries(9)).await;
    assert!(machine.get_current_snapshot().await.unwrap().is_none());
    machine
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    log.purge(id(8)).await.unwrap();
    let own = machine.get_current_snapshot().await.unwrap().unwrap();
    assert!(own.meta.last_log_id >= Some(id(8)), "{:?}", own.meta);
    assert!(store.state().durable_applied(GROUP) >= Some(LogIndex::new(8)));
}

#[tokio::test(flavor = "multi_thread")]
async fn matching_entries_after_snapshot_are_kept() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_donor, snapshot) = donor(dirs[0].path(), 3, 20).await;
    let store = open_store(dirs[1].path());
    let (mut log, mut machine) = open_group(&store);
    append(&mut log, entries_of(3, 25)).await;
    apply(&mut machine, entries_of(3, 5)).await;
    machine
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    log.align_with_snapshot(machine.installed().unwrap()).await.unwrap();
    assert_eq!((log.last(), log.purged()), (Some(id_of(3, 25)), Some(id_of(3, 20))));
}

/// A shard that is absent from a newer snapshot is removed. A snapshot that is not ahead of the applied state changes
/// nothing.
#[tokio::test(flavor = "multi_thread")]
async fn install_updates_published_shards() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_donor, snapshot) = donor(dirs[0].path(), 3, 20).await;
    let (store, directory, mut machine) = receiver(dirs[1].path());
    let other = ShardId::new(99);
    let create = entry(
        2,
        pb::group_command::Op::CreateShard(pb::CreateShard {
            shard_id: other.get(),
            config: Some(pb::ShardConfig {
                stream_id: format!("{:032x}", 6),
                ..pb::ShardConfig::default()
            }),
        }),
    );
    apply(&mut machine, vec![create]).await;
    let handle = directory.get(other).unwrap();
    assert!(!handle.positions().removed);
    machine
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    assert!(handle.positions().removed && directory.get(other).is_none());
    let tail = directory.get(SHARD).unwrap().positions().tail;
    assert_eq!(tail, Sequence::new(19));
    let loaded = load::machine(GROUP, store.state(), &directory).unwrap();
    assert_eq!(loaded.shards().map(|s| s.tail()).collect::<Vec<_>>(), [tail]);
    let meta = snapshot.meta.clone();
    machine.install_snapshot(&meta, GroupSnapshot::local(0)).await.unwrap();
    assert_eq!(directory.get(SHARD).unwrap().positions().tail, tail);
}

/// A reader never misses published messages during an installation, because its handle is detached before any data is
/// removed.
#[tokio::test(flavor = "multi_thread")]
async fn reader_misses_nothing_during_install() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_donor, snapshot) = donor(dirs[0].path(), 3, 20).await;
    let (store, directory, mut machine) = receiver(dirs[1].path());
    apply(&mut machine, entries(12)).await;
    let (handle, state) = (directory.get(SHARD).unwrap(), store.state().clone());
    let (read, ended) = (handle.clone(), Arc::new(AtomicBool::new(false)));
    let end = ended.clone();
    let reader = tokio::task::spawn_blocking(move || {
        let mut reads = 0;
        while !end.load(Ordering::Acquire) {
            let tail = read.positions().tail;
            let found = state.read_batches(SHARD, Sequence::FIRST, usize::MAX).unwrap();
            let upto = found.last().map_or(Sequence::FIRST, |batch| batch.end());
            assert!(upto >= tail || read.group() != GROUP, "{upto} of {tail}");
            reads += 1;
        }
        reads
    });
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    machine
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    ended.store(true, Ordering::Release);
    assert!(reader.await.unwrap() > 0);
    let now = directory.get(SHARD).unwrap();
    assert!(handle.group() != GROUP && !Arc::ptr_eq(&handle, &now));
    assert_eq!((now.group(), now.positions().tail), (GROUP, Sequence::new(19)));
}
