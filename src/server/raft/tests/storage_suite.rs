//! Runs openraft's tests of a log store and a state machine.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt, stream};
use openraft::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, StorageError};
use tempfile::TempDir;

use super::{open_group, open_store};
use crate::log::GroupLog;
use crate::state_machine::GroupStateMachine;
use crate::state_machine::snapshot::GroupSnapshot;
use crate::storage::Store;
use crate::types::{Entry, LogId, Mainstem};

/// The suite skips purged entries instead of installing a snapshot, and the state machine refuses such a gap. This wrapper
/// fills each gap with blank entries.
struct GapFiller {
    machine: GroupStateMachine,
    last_index: Option<u64>,
}

impl RaftStateMachine<Mainstem> for GapFiller {
    type SnapshotData = GroupSnapshot;
    type SnapshotBuilder = <GroupStateMachine as RaftStateMachine<Mainstem>>::SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Mainstem>)> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Mainstem>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let id = entry.log_id;
            let first_missing = self.last_index.replace(id.index).map_or(id.index, |last| last + 1);
            let blank = |index| Entry {
                log_id: LogId::new(id.leader_id, index),
                payload: EntryPayload::Blank,
            };
            let gap = (first_missing..id.index).map(|index| (blank(index), None));
            let filled = Vec::from_iter(gap.chain([(entry, responder)]).map(Ok));
            self.machine.apply(stream::iter(filled)).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.machine.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Mainstem>, snapshot: GroupSnapshot) -> io::Result<()> {
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Mainstem, GroupSnapshot>>> {
        self.machine.get_current_snapshot().await
    }
}

struct Builder;

impl StoreBuilder<Mainstem, GroupLog, GapFiller, (Arc<Store>, TempDir)> for Builder {
    async fn build(&self) -> Result<((Arc<Store>, TempDir), GroupLog, GapFiller), StorageError<Mainstem>> {
        let dir = tempfile::tempdir().unwrap();
        let store = open_store(dir.path());
        let (log, machine) = open_group(&store);
        let machine = GapFiller {
            machine,
            last_index: None,
        };
        Ok(((store, dir), log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}
