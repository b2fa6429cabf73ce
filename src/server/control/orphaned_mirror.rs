//! Frees the name of a mirror whose stream was removed by a cluster that shares names, and keeps the mirror's data.
//!
//! Only a removal notice from the writer has this effect. If a stream is merely missing, its cluster may have lost it,
//! and the mirror may be the only copy.

use super::streams::StreamAdmin;
use super::view::StreamView;
use super::{AdminError, Origin};
use crate::base::boxed;
use crate::model::StreamId;
use crate::wire::{internal as pb, v1};

/// Maximum number of catalog changes for one notice, including those that conflict with a concurrent change.
const MAX_STEPS: usize = 6;
/// Maximum number of characters of a name that precede the suffix `-aside-N`.
const PREFIX_MAX: usize = 50;

fn epoch_number(copy: &pb::StreamCopy) -> u64 {
    copy.epoch.map_or(0, |epoch| epoch.number)
}

impl StreamView {
    /// Returns the notice for other clusters if this cluster has removed the stream as its writer. A removal notice is
    /// a declaration with an ID and no name.
    pub fn removal_notice(&self) -> Option<pb::DirectoryEntry> {
        let copy = self.copy.clone().unwrap_or_default();
        let is_writer = copy.role() == pb::CopyRole::Writer && !copy.detached;
        (is_writer && self.state == v1::StreamState::Removed).then(|| pb::DirectoryEntry {
            stream_id: self.id.to_string(),
            epoch: epoch_number(&copy),
            settings_revision: Some(self.settings_revision),
            ..pb::DirectoryEntry::default()
        })
    }

    /// Returns true for the empty stream that briefly has the name of an orphaned mirror after it is set aside.
    pub fn is_placeholder(&self) -> bool {
        self.copy
            .as_ref()
            .is_some_and(|copy| copy.role() == pb::CopyRole::Aside && !copy.restoring && !copy.aside_id.is_empty())
    }
}

impl StreamAdmin {
    /// Applies a removal notice from `cluster`. Has no effect unless the stream is a mirror that follows that cluster.
    #[boxed]
    pub async fn set_orphan_aside(&self, cluster: &str, notice: &pb::DirectoryEntry) -> Result<(), AdminError> {
        let is_orphan = |stream: &StreamView| {
            // An undelete raises the revision.
            let removed_at = (notice.epoch, notice.settings_revision());
            stream.copy.as_ref().is_some_and(|copy| {
                copy.role() == pb::CopyRole::Mirror
                    && copy.cluster == cluster
                    && copy.hand_over == 0
                    && (epoch_number(copy), stream.settings_revision) <= removed_at
            })
        };
        let mut result = Ok(());
        for _ in 0..MAX_STEPS {
            self.catalog.barrier().await?;
            let stream = StreamId::parse(&notice.stream_id).and_then(|id| self.local.view.stream_by_id(id));
            result = match stream.filter(|stream| stream.state != v1::StreamState::Removed) {
                Some(stream) if stream.is_placeholder() => self.remove_placeholder(&stream).await,
                Some(stream) if is_orphan(&stream) => self.replace_with_placeholder(&stream).await,
                Some(_) | None => return Ok(()),
            };
        }
        result
    }

    /// Returns an unused name under which a stream can be set aside.
    pub fn free_aside_name(&self, stream: &StreamView) -> String {
        let prefix: String = stream.spec.name.chars().take(PREFIX_MAX).collect();
        (1..u64::MAX)
            .map(|n| format!("{prefix}-aside-{n}"))
            .find(|name| self.local.view.stream(&stream.spec.namespace, name).is_none())
            .unwrap_or_default()
    }

    async fn replace_with_placeholder(&self, mirror: &StreamView) -> Result<(), AdminError> {
        let aside = self.free_aside_name(mirror);
        // A policy does not record the removal of a stream with this role, so it mirrors an undeleted stream again.
        let copy = pb::StreamCopy {
            role: pb::CopyRole::Aside.into(),
            ..pb::StreamCopy::default()
        };
        self.quarantine_stream(mirror, aside.clone(), (copy, mirror.spec.shards), None)
            .await?;
        tracing::info!(stream = %mirror.spec.name, aside, "a mirror was set aside, because its stream was removed");
        Ok(())
    }

    /// Deletes a [placeholder](StreamView::is_placeholder), which frees its name and subjects.
    pub async fn remove_placeholder(&self, stream: &StreamView) -> Result<(), AdminError> {
        let (namespace, name) = stream.key();
        let expected = (stream.id.to_string(), Some(stream.revision.get()));
        self.remove_stream(&namespace, &name, Some(0), expected, Origin::default())
            .await?;
        Ok(())
    }
}
