//! The last step of every command: storing the cluster record with the next revision.

use std::sync::Arc;

use super::{MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::port::ShardSink;
use crate::wire::internal::v1 as pb;

pub(super) type Applied = Result<Commit, MetaRejection>;

/// The work that remains after a command has written its nodes, groups, streams or access rules.
#[must_use]
pub(super) enum Commit {
    /// Nothing remains to be written.
    Done(MetaOutcome),
    /// Increment the revision.
    Revision(MetaOutcome),
    /// Store this cluster record.
    Record(pb::ClusterRecord, MetaOutcome),
    /// Store this cluster record, and return the stored record as the outcome.
    Cluster(pb::ClusterRecord),
    /// Increment the revision, and store it as the revision of the access rules.
    Access(pb::AccessChange),
}

impl MetaMachine {
    pub(super) fn commit(&mut self, sink: &mut dyn ShardSink, commit: Commit) -> MetaOutcome {
        match commit {
            Commit::Done(outcome) => outcome,
            Commit::Revision(outcome) => {
                self.raise_revision(sink);
                outcome
            }
            Commit::Record(cluster, outcome) => {
                self.put_cluster(sink, cluster);
                outcome
            }
            Commit::Cluster(cluster) => MetaOutcome::ClusterChanged(self.put_cluster(sink, cluster)),
            Commit::Access(change) => {
                self.raise_revision(sink);
                self.access.store_revision(sink, self.cluster.revision());
                self.access.outcome(change)
            }
        }
    }

    /// Stores the cluster record with the change's tombstones, and updates the access rules that are derived from it.
    pub(super) fn put_cluster(
        &mut self,
        sink: &mut dyn ShardSink,
        mut cluster: pb::ClusterRecord,
    ) -> Arc<pb::ClusterRecord> {
        self.groups.add_tombstones(&mut cluster);
        let cluster = self.cluster.put(sink, cluster);
        if self.access.derive_link_scopes(&self.cluster) {
            self.access.store_revision(sink, self.cluster.revision());
        }
        cluster
    }

    pub(super) fn raise_revision(&mut self, sink: &mut dyn ShardSink) {
        if let Ok(cluster) = self.cluster.edit() {
            self.put_cluster(sink, cluster);
        }
    }
}
