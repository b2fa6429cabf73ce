//! Catalog operations for backups and restores.

use std::sync::Arc;

use super::streams::StreamAdmin;
use super::view::{StreamView, View};
use super::{AdminError, Origin, unexpected_response};
use crate::machine::MetaOutcome;
use crate::machine::meta::is_backup_overdue;
use crate::model::StreamId;
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};

impl View {
    /// Returns the backups whose next run should have finished by `now_us`.
    pub fn overdue_backups(&self, now_us: u64) -> Vec<v1::BackupRecord> {
        let mut backups = self.cluster().map(|cluster| cluster.backups).unwrap_or_default();
        backups.retain(|backup| is_backup_overdue(backup, now_us));
        backups
    }
}

/// Returns a problem for each overdue backup. Its text does not change over time, because a change is an event.
pub(super) fn problems(view: &View, now_us: u64) -> impl Iterator<Item = v1::Problem> {
    view.overdue_backups(now_us).into_iter().map(|backup| v1::Problem {
        kind: v1::ProblemKind::Alarm.into(),
        text: format!(
            "backup {} is overdue: its last successful run was {}",
            backup.name, backup.run
        ),
        next: format!(
            "check the job that runs it; if it is no longer needed, run `mainstem backup forget {}`",
            backup.name
        ),
        node_id: None,
        group_id: None,
        overdue_backup: Some(backup.name),
    })
}

impl StreamAdmin {
    /// Creates a stream that accepts only restored data, and waits until its shards exist. `spec` must be normalised.
    pub async fn create_restoring(
        &self,
        spec: v1::StreamSpec,
        stream_id: StreamId,
        origin: Origin,
    ) -> Result<Arc<StreamView>, AdminError> {
        let (namespace, name) = (spec.namespace.clone(), spec.name.clone());
        let create = pb::CreateStream {
            stream_id: stream_id.to_string(),
            owners: self.local.view.assign_owners(None, &spec, origin.actor.as_ref())?,
            spec: Some(spec),
            // A quarantined stream has the right properties: it accepts no publishes, it follows no other cluster,
            // and it cannot be promoted or detached.
            copy: Some(pb::StreamCopy {
                role: pb::CopyRole::Aside.into(),
                restoring: true,
                ..pb::StreamCopy::default()
            }),
            ..pb::CreateStream::default()
        };
        let outcome = self.catalog.propose_as(origin, Op::CreateStream(create)).await?;
        let is_created = |stream: &StreamView| stream.state != v1::StreamState::Creating;
        self.wait_for_outcome(&namespace, &name, outcome, is_created).await
    }

    /// Makes a restored stream an ordinary one. Its shards apply the change later.
    pub async fn end_restoring(&self, stream: &StreamView, origin: Origin) -> Result<(), AdminError> {
        let set = pb::SetCopy {
            stream_id: stream.id.to_string(),
            base_revision: stream.revision.get(),
            copy: None,
        };
        let outcome = self.catalog.propose_as(origin, Op::SetCopy(set)).await?;
        let (namespace, name) = stream.key();
        let changed = self.wait_for_outcome(&namespace, &name, outcome, |_| true).await;
        changed.map(drop)
    }

    /// Replaces the settings of a stream that is being restored. `spec` must be normalised.
    pub async fn update_restoring(
        &self,
        stream: &StreamView,
        spec: v1::StreamSpec,
        origin: Origin,
    ) -> Result<Arc<StreamView>, AdminError> {
        let (namespace, name) = stream.key();
        let update = pb::UpdateStream {
            namespace: namespace.clone(),
            name: name.clone(),
            spec: Some(spec),
            base_revision: stream.revision.get(),
            stream_id: stream.id.to_string(),
            ..pb::UpdateStream::default()
        };
        let outcome = self.catalog.propose_as(origin, Op::UpdateStream(update)).await?;
        self.wait_for_outcome(&namespace, &name, outcome, |_| true).await
    }

    /// Records the latest successful run of a backup.
    pub async fn record_backup(&self, backup: v1::BackupRecord, origin: Origin) -> Result<(), AdminError> {
        self.change_cluster(Op::RecordBackup(backup), origin).await
    }

    /// Deletes the record of a backup, if there is one.
    pub async fn forget_backup(&self, name: String, origin: Origin) -> Result<(), AdminError> {
        self.change_cluster(Op::ForgetBackup(name), origin).await
    }

    /// Proposes a command that changes only the cluster record.
    pub async fn change_cluster(&self, op: Op, origin: Origin) -> Result<(), AdminError> {
        let outcome = self.catalog.propose_as(origin, op).await?;
        if let MetaOutcome::Rejected(rejection) = outcome {
            Err(AdminError::Refused(rejection))
        } else if matches!(outcome, MetaOutcome::ClusterChanged(_)) {
            Ok(())
        } else {
            Err(unexpected_response())
        }
    }
}
