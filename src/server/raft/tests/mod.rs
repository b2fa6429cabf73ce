//! Single-node tests of the log store and the state machine.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use openraft::impls::EmptyNode;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, RaftLogReader};
use prost::Message;

use super::log::GroupLog;
use super::registry::Groups;
use super::shard::{RecentBudget, ShardDirectory};
use super::state_machine::catalog::{CatalogPublisher, MetaChange, MetaObserver};
use super::state_machine::{GroupContext, GroupStateMachine};
use super::types::{Entry, LeaderId, LogId, Mainstem, Membership, Proposal, Vote};
use crate::model::batch::{BatchBuilder, Codec, RecordFields};
use crate::model::{GroupId, ReplicaId, Sequence, ShardId};
use crate::storage::{Store, StoreOptions};
use crate::wire::internal as pb;

mod bundles;
mod moves;
mod snapshots;
mod storage_suite;

const GROUP: GroupId = GroupId::new(7);
const SHARD: ShardId = ShardId::new(3);

struct NoObserver;

impl MetaObserver for NoObserver {
    fn changed(&self, _changes: &[MetaChange]) {}
}

fn open_store(dir: &std::path::Path) -> Arc<Store> {
    Store::open(
        StoreOptions {
            dir: dir.to_owned(),
            min_free_bytes: 0,
            ..StoreOptions::default()
        },
        None,
    )
    .unwrap()
}

fn context(store: &Store) -> GroupContext {
    GroupContext {
        state: store.state().clone(),
        directory: Arc::new(ShardDirectory::default()),
        recent: RecentBudget::new(1 << 20),
        catalog: Arc::new(CatalogPublisher::new(Arc::new(NoObserver))),
        seals: Arc::default(),
        token: tokio_util::sync::CancellationToken::new(),
    }
}

fn open_group(store: &Store) -> (GroupLog, GroupStateMachine) {
    let log = GroupLog::open(store.log().clone(), GROUP).unwrap();
    let machine = GroupStateMachine::open(GROUP, context(store), log.clone()).unwrap();
    (log, machine)
}

fn id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 1, node_id: 1 }, index)
}

fn entry(index: u64, op: pb::group_command::Op) -> Entry {
    let command = pb::GroupCommand {
        feature_level: crate::machine::FEATURE_LEVEL,
        op: Some(op),
    };
    Entry {
        log_id: id(index),
        payload: EntryPayload::Normal(Proposal(command.encode_to_vec().into())),
    }
}

/// Builds entries 1 to `upto`: a membership, the creation of the shard, and then one message per entry.
fn entries(upto: u64) -> Vec<Entry> {
    let mut out = vec![
        Entry {
            log_id: id(1),
            payload: EntryPayload::Membership(
                Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, EmptyNode::new())])).unwrap(),
            ),
        },
        entry(
            2,
            pb::group_command::Op::CreateShard(pb::CreateShard {
                shard_id: SHARD.get(),
                config: Some(pb::ShardConfig {
                    stream_id: format!("{:032x}", 5),
                    subject_in_one_shard: true,
                    producers_max: 10,
                    producer_idle_us: 1_000_000,
                    ..pb::ShardConfig::default()
                }),
            }),
        ),
    ];
    for index in 3..=upto {
        let mut builder = BatchBuilder::new();
        builder
            .push(&RecordFields {
                subject: "a.b",
                key: None,
                message_id: None,
                event_time: None,
                headers: &[],
                payload: format!("message of entry {index}").as_bytes(),
            })
            .unwrap();
        out.push(entry(
            index,
            pb::group_command::Op::Publish(pb::Publish {
                shard_id: SHARD.get(),
                time_us: index * 1_000,
                items: vec![pb::PublishItem {
                    batch: builder.build(Codec::None).unwrap(),
                    ..pb::PublishItem::default()
                }],
                ..pb::Publish::default()
            }),
        ));
    }
    out.truncate(upto as usize);
    out
}

/// Appends entries and waits for the fsync. Prepends entry 0 if the log is empty.
async fn append(log: &mut GroupLog, mut entries: Vec<Entry>) {
    if log.last().is_none() {
        let blank = Entry {
            log_id: id(0),
            payload: EntryPayload::Blank,
        };
        entries.insert(0, blank);
    }
    let (tx, rx) = Mainstem::oneshot();
    log.append(entries, IOFlushed::signal(tx)).await.unwrap();
    rx.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unapplied_entries_stay_within_tail_budget() {
    use futures_util::TryStreamExt;
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let (mut log, _) = open_group(&store);
    let large = |index| Entry {
        log_id: id(index),
        payload: EntryPayload::Normal(Proposal(Bytes::from(vec![index as u8; 1 << 20]))),
    };
    for index in 1..=48 {
        append(&mut log, vec![large(index)]).await;
        assert!(log.tail_bytes() <= super::log::TAIL_BYTES_MAX);
    }
    let read: Vec<Entry> = log.entries_stream(1..47).await.try_collect().await.unwrap();
    let first_byte = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(proposal) => u64::from(proposal.0[0]),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    assert!(read.iter().map(|entry| entry.log_id.index).eq(1..47));
    assert!(read.iter().map(first_byte).eq(1..47));
}

async fn apply(machine: &mut GroupStateMachine, entries: Vec<Entry>) {
    machine
        .apply(stream::iter(entries.into_iter().map(|e| Ok((e, None)))))
        .await
        .unwrap();
}

/// The other replicas may have executed the resolution while this one was down.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_replica_keeps_its_promise_although_the_batch_is_readable() {
    use crate::ResolutionStep::{Execute, Withdraw};
    let rejection = pb::Resolution {
        index: 5,
        batch: Some(pb::DropLostBatch {
            shard_id: SHARD.get(),
            base: 1,
            ..Default::default()
        }),
        ..Default::default()
    };
    for (step, added) in [(Execute(rejection), 0), (Withdraw, 1)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open_store(dir.path());
        let (mut log, mut machine) = open_group(&store);
        append(&mut log, entries(5)).await;
        apply(&mut machine, entries(4)).await;
        let (before, mut writes) = (stored(&store).len(), store.state().batch());
        let resolutions = pb::Resolutions {
            promised: Some(rejection),
            ..Default::default()
        };
        let marker = crate::codec::encode_marker(Some(&id(4)), machine.membership(), None, &resolutions);
        writes.set_applied(GROUP, crate::model::LogIndex::new(4), &marker);
        store.state().write(writes).unwrap();
        store.state().flush().unwrap();
        log.purge(id(4)).await.unwrap();
        let mut machine = GroupStateMachine::open(GROUP, context(&store), log).unwrap();
        let containment = machine.containment.clone();
        let mut applying = Box::pin(apply(&mut machine, entries(5).split_off(4)));
        tokio::select! {
            () = &mut applying => panic!("the entry was applied despite the promise"),
            () = containment.until_blocked() => {}
        }
        assert!(containment.take_step(&containment.blocked().unwrap(), step));
        applying.await;
        assert_eq!(stored(&store).len(), before + added);
    }
}

fn stored(store: &Store) -> Vec<(Sequence, Bytes)> {
    store
        .state()
        .batches(SHARD, Sequence::FIRST)
        .map(|b| b.unwrap())
        .map(|b| (b.base, b.batch))
        .collect()
}

/// The replica voted for the voter that was bootstrapping the group, and that voter then failed.
#[tokio::test(flavor = "multi_thread")]
async fn replica_with_only_a_vote_bootstraps_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let (mut log, _machine) = open_group(&store);
    log.save_vote(&Vote::new(1, 2)).await.unwrap();
    let groups = Groups::new(&store, 1 << 20, Arc::new(NoObserver));
    let group = groups.start(GROUP, ReplicaId::new(1)).await.unwrap();
    group.wait_ready(Duration::from_secs(10)).await.unwrap();
    assert_eq!(group.members().voters, BTreeSet::from([ReplicaId::new(1)]));
    groups.shutdown().await;
}

/// A reader never skips a missing entry, except for purged entries at the front.
#[tokio::test(flavor = "multi_thread")]
async fn purged_entries_are_absent_at_the_front_only() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let (mut log, _machine) = open_group(&store);
    append(&mut log, entries(10)).await;
    log.purge(id(4)).await.unwrap();
    for mut reader in [log.clone(), GroupLog::open(store.log().clone(), GROUP).unwrap()] {
        let got: Vec<u64> = reader
            .try_get_log_entries(1..=10)
            .await
            .unwrap()
            .iter()
            .map(|e| e.log_id.index)
            .collect();
        assert_eq!(got, (5..=10).collect::<Vec<_>>());
        assert!(!reader.limited_get_log_entries(5, 11).await.unwrap().is_empty());
        // A read for replication starts exactly at the requested entry, or is empty.
        assert!(reader.limited_get_log_entries(4, 11).await.unwrap().is_empty());
    }
    let gap = log.append(entries(12).split_off(11), IOFlushed::noop()).await;
    assert!(gap.unwrap_err().to_string().contains("would leave a gap"));
}

/// A log whose entries are all purged can be opened, and continues after them.
#[tokio::test(flavor = "multi_thread")]
async fn fully_purged_log_reopens() {
    let dir = tempfile::tempdir().unwrap();
    {
        let store = open_store(dir.path());
        let (mut log, mut machine) = open_group(&store);
        append(&mut log, entries(4)).await;
        apply(&mut machine, entries(4)).await;
        tokio::task::block_in_place(|| store.state().flush()).unwrap();
        log.purge(id(4)).await.unwrap();
        log.save_vote(&super::types::Vote::new(2, 1)).await.unwrap();
        tokio::task::block_in_place(|| store.close()).unwrap();
    }
    let store = open_store(dir.path());
    let (mut log, mut machine) = open_group(&store);
    assert_eq!(log.last(), Some(id(4)));
    assert_eq!(machine.applied_state().await.unwrap().0, Some(id(4)));
    assert!(machine.get_current_snapshot().await.unwrap().is_some());
    append(&mut log, entries(5).split_off(4)).await;
    assert_eq!(log.try_get_log_entries(0..=9).await.unwrap().len(), 1);
}

/// `state/` is ahead of the log: the reported position is clamped, and applied entries are not applied again.
#[tokio::test(flavor = "multi_thread")]
async fn state_ahead_of_the_log_is_clamped_and_not_applied_twice() {
    let dir = tempfile::tempdir().unwrap();
    {
        let store = open_store(dir.path());
        let (mut log, mut machine) = open_group(&store);
        append(&mut log, entries(5)).await;
        apply(&mut machine, entries(8)).await;
        tokio::task::block_in_place(|| store.state().flush()).unwrap();
        tokio::task::block_in_place(|| store.close()).unwrap();
    }
    let store = open_store(dir.path());
    let (mut log, mut machine) = open_group(&store);
    let (applied, _) = machine.applied_state().await.unwrap();
    assert_eq!(applied, Some(id(5)));
    let before = stored(&store);
    assert_eq!(before.len(), 6);
    append(&mut log, entries(9).split_off(5)).await;
    apply(&mut machine, entries(9).split_off(5)).await;
    let after = stored(&store);
    assert_eq!(after[..6], before[..]);
    assert_eq!(after.len(), 7);
    assert_eq!(after[6].0, Sequence::new(7));
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_after_purged_entries_that_were_never_applied_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let (mut log, mut machine) = open_group(&store);
    append(&mut log, entries(6)).await;
    apply(&mut machine, entries(3)).await;
    log.purge(id(5)).await.unwrap();
    let sixth = entries(6).split_off(5).into_iter().map(|entry| Ok((entry, None)));
    let error = machine.apply(stream::iter(sixth)).await.unwrap_err();
    assert!(error.to_string().contains("have been purged"), "{error}");
}

/// The log entry for the same change will be replicated again, and openraft must not treat it as outdated.
#[tokio::test(flavor = "multi_thread")]
async fn reported_membership_is_clamped_to_log_end() {
    let dir = tempfile::tempdir().unwrap();
    let both = BTreeSet::from([1, 2]);
    {
        let store = open_store(dir.path());
        let (mut log, mut machine) = open_group(&store);
        append(&mut log, entries(5)).await;
        let nodes = both
            .iter()
            .map(|id| (*id, EmptyNode::new()))
            .collect::<BTreeMap<_, _>>();
        let change = Entry {
            log_id: id(6),
            payload: EntryPayload::Membership(Membership::new(vec![both.clone()], nodes).unwrap()),
        };
        apply(&mut machine, [entries(5), vec![change]].concat()).await;
        tokio::task::block_in_place(|| store.state().flush()).unwrap();
        tokio::task::block_in_place(|| store.close()).unwrap();
    }
    let store = open_store(dir.path());
    let (_log, mut machine) = open_group(&store);
    let (applied, members) = machine.applied_state().await.unwrap();
    assert_eq!((applied, *members.log_id()), (Some(id(5)), Some(id(5))));
    assert_eq!(members.membership().get_joint_config(), &vec![both]);
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_index_beyond_log_is_clamped() {
    let dir = tempfile::tempdir().unwrap();
    {
        let store = open_store(dir.path());
        let (mut log, _machine) = open_group(&store);
        append(&mut log, entries(5)).await;
        log.save_committed(Some(id(9))).await.unwrap();
        // The commit index is written with the next synced write.
        append(&mut log, vec![]).await;
        log.save_vote(&super::types::Vote::new(2, 1)).await.unwrap();
        tokio::task::block_in_place(|| store.close()).unwrap();
    }
    let store = open_store(dir.path());
    let (mut log, _machine) = open_group(&store);
    assert_eq!(log.read_committed().await.unwrap(), Some(id(5)));
}

/// An unforced snapshot covers only flushed state, so the log is never purged beyond it.
#[tokio::test(flavor = "multi_thread")]
async fn purge_stops_at_durable_state() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let (mut log, mut machine) = open_group(&store);
    append(&mut log, entries(8)).await;
    apply(&mut machine, entries(5)).await;
    assert!(machine.try_create_snapshot_builder(false).await.is_none());
    tokio::task::block_in_place(|| store.state().flush()).unwrap();
    apply(&mut machine, entries(8).split_off(5)).await;
    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    let snapshot = openraft::RaftSnapshotBuilder::build_snapshot(&mut builder)
        .await
        .unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(id(5)));
    assert!(machine.try_create_snapshot_builder(false).await.is_none());
}

#[tokio::test]
async fn starting_replica_keeps_its_log_for_unknown_members() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let (log, machine) = open_group(&store);
    let options = crate::GroupsOptions {
        recent_bytes: 0,
        timings: Default::default(),
        retention: Default::default(),
        peers: None,
    };
    let group = crate::Group::start(GROUP, ReplicaId::new(1), crate::StartMode::Join, &options, log, machine)
        .await
        .unwrap();
    assert_eq!(group.peer_progress(), crate::log::purge::PeerProgress::Behind(0));
    group.shutdown().await;
}
