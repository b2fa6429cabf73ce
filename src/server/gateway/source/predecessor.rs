//! Skips the copies in a successor that the destination has already copied from one of the successor's predecessors.
//!
//! Each such copy names its [origins](super::origin). The destination's shards keep their positions in a source that was
//! removed, so this also works after the predecessor is gone.
//!
//! A restored predecessor has a new ID, so a destination that has read only the original copies its messages again.

use std::collections::BTreeSet;

use mainstem_protocol::wire::topics::retired_subject;

use super::error::SourceError;
use super::origin::{CopiedBelow, Origin, last_origins};
use super::store::probe_positions;
use super::{SourceTask, Sources, position_key};
use crate::broker::ShardAccess;
use crate::wire::internal as pb;

/// The destination's progress in the predecessors of a source.
#[derive(Default)]
pub(super) struct Inherited {
    pub copied: CopiedBelow,
    /// The origins that another source of the destination is still copying.
    with_sibling: BTreeSet<Origin>,
}

impl Sources {
    /// Adds the destination's positions in the origins of `batch` to `inherited`.
    pub(super) async fn probe_origins(
        &self,
        task: &SourceTask,
        accesses: &[ShardAccess],
        batch: &pb::MirroredBatch,
        inherited: &mut Inherited,
    ) -> Result<(), SourceError> {
        for (origin, last) in last_origins(batch)? {
            let id = origin.stream.to_string();
            if !inherited.copied.contains_key(&origin) && self.has_sibling(task, &id).await {
                inherited.with_sibling.insert(origin);
            }
            // The sibling may be removed before it has copied these messages, so none is skipped on its promise.
            let has_sibling = inherited.with_sibling.contains(&origin);
            let suffices = |positions: &Vec<u64>| !has_sibling || positions.iter().all(|next| *next > last);
            if inherited.copied.get(&origin).is_some_and(suffices) {
                continue;
            }
            let key = position_key(&id, origin.shard, &task.source, origin.epoch_mark);
            let positions = probe_positions(&self.local.broker, &task.stream, accesses, key, None).await?;
            if !suffices(&positions) {
                return Err(SourceError::AwaitsPredecessor);
            }
            inherited.copied.insert(origin, positions);
        }
        Ok(())
    }

    /// Returns whether another source of the destination copies the same messages from the stream `id`.
    async fn has_sibling(&self, task: &SourceTask, id: &str) -> bool {
        let own = &task.source;
        for other in &task.stream.spec.sources {
            if (&other.cluster, &other.filter, &other.subject) == (&own.cluster, &own.filter, &own.subject)
                && self
                    .find_stream(task, &other.stream)
                    .await
                    .is_ok_and(|(found, _)| found == id)
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the task's source has passed its subjects to a successor.
    pub(super) fn is_retired(&self, task: &SourceTask) -> bool {
        let (view, namespace) = (self.local.control.view(), &task.stream.spec.namespace);
        let (name, cluster) = (&task.source.stream, &task.source.cluster);
        let retired = [retired_subject(name)];
        if task.is_local {
            return view
                .stream(namespace, name)
                .is_some_and(|found| found.spec.subjects == retired);
        }
        let listed = view.directory().by_name(namespace, name);
        match listed.iter().find(|found| *found.cluster == **cluster) {
            Some(found) => found.entry.subjects == retired,
            None => task.progress.lock().source_spec.subjects == retired,
        }
    }
}
