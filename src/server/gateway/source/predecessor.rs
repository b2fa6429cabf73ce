//! Skips the copies in a successor that the destination has already copied from the successor's predecessor.
//!
//! Each such copy names its position in the predecessor. The destination's shards keep their positions in a source that
//! was removed, so this also works after the predecessor is gone.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;

use mainstem_protocol::wire::topics::retired_subject;

use super::error::SourceError;
use super::store::probe_positions;
use super::{SourceTask, Sources, position_key};
use crate::broker::ShardAccess;
use crate::model::batch::RecordView;
use crate::model::instruction::VIA;
use crate::model::{BatchView, OF_SOURCE};
use crate::wire::internal as pb;

/// The header with the [`Origin`] of a copy in a successor. Copying the message again replaces or removes it.
pub(super) const ORIGIN_HEADER: &str = "mainstem-origin";

/// The position of a message in the stream that the header [`VIA`] names last.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub shard: u32,
    pub epoch_mark: u64,
    pub sequence: u64,
}

impl Origin {
    pub(super) fn of(record: &RecordView<'_>) -> Option<Self> {
        let mut fields = str::from_utf8(record.headers.get(ORIGIN_HEADER)?).ok()?.split(' ');
        Some(Self {
            shard: fields.next()?.parse().ok()?,
            epoch_mark: fields.next()?.parse().ok()?,
            sequence: fields.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.shard, self.epoch_mark, self.sequence)
    }
}

/// The destination's progress in one epoch of a predecessor's shard.
pub(super) struct Inherited {
    key: u64,
    /// The position of each destination shard.
    positions: Vec<u64>,
    /// Another source of the destination is still copying the predecessor.
    has_sibling: bool,
}

/// The inherited positions, by the successor's position key for the epoch.
pub(super) type PredecessorPositions = HashMap<u64, Inherited>;

impl Sources {
    /// Returns the sequence in the predecessor below which each destination shard has the messages of `batch`.
    pub(super) async fn copied_below<'a>(
        &self,
        task: &SourceTask,
        accesses: &[ShardAccess],
        batch: &pb::MirroredBatch,
        known: &'a mut PredecessorPositions,
    ) -> Result<&'a [u64], SourceError> {
        // An application may publish a message again with the headers of a copy.
        let Some(stamp) = batch.producer.filter(|stamp| stamp.epoch == OF_SOURCE) else {
            return Ok(&[]);
        };
        let probe = |key| probe_positions(&self.local.broker, &task.stream, accesses, key, None);
        let inherited = match known.entry(stamp.producer_id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let Some((id, origin)) = last_origin(batch)? else {
                    return Ok(&[]);
                };
                let key = position_key(&id, origin.shard, &task.source, origin.epoch_mark);
                unknown.insert(Inherited {
                    key,
                    positions: probe(key).await?,
                    has_sibling: self.has_sibling(task, &id).await,
                })
            }
        };
        // The sibling may be removed before it has copied these messages, so none is skipped on its promise.
        if inherited.has_sibling
            && let Some((_, last)) = last_origin(batch)?
        {
            let is_copied = |positions: &[u64]| positions.iter().all(|next| *next > last.sequence);
            if !is_copied(&inherited.positions) {
                inherited.positions = probe(inherited.key).await?;
            }
            if !is_copied(&inherited.positions) {
                return Err(SourceError::AwaitsPredecessor);
            }
        }
        Ok(&inherited.positions)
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

/// Returns the predecessor's ID and the origin of the last message, if the batch has copies in a successor.
fn last_origin(batch: &pb::MirroredBatch) -> Result<Option<(String, Origin)>, SourceError> {
    let view = BatchView::trusted(batch.batch.clone())?;
    let last = view.records().last().transpose()?;
    Ok(last.and_then(|record| {
        let via = str::from_utf8(record.headers.get(VIA)?).ok()?;
        Some((via.rsplit(' ').next()?.to_owned(), Origin::of(&record)?))
    }))
}
