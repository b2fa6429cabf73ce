//! The positions that a copy in a successor had in the successor's predecessors.
//!
//! The header [`ORIGIN_HEADER`] has one entry per predecessor, oldest first. Its entries belong to the last streams that
//! the header [`VIA`] names.

use std::collections::BTreeMap;

use crate::model::batch::RecordView;
use crate::model::instruction::VIA;
use crate::model::{BatchError, BatchView, OF_SOURCE, StreamId};
use crate::wire::internal::MirroredBatch;

/// Entries have the form `SHARD EPOCH SEQUENCE`, and are separated by commas. Only a successor keeps the header.
pub(super) const ORIGIN_HEADER: &str = "mainstem-origin";

/// One writer epoch of a predecessor's shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    pub stream: StreamId,
    pub shard: u32,
    pub epoch_mark: u64,
}

/// For each origin, the sequence below which each shard of a destination has copied it.
pub type CopiedBelow = BTreeMap<Origin, Vec<u64>>;

/// Returns whether a source has stored the batch. An application may publish a message again with the headers of a copy,
/// so the headers of other batches are not trusted.
pub(super) fn is_copied(batch: &MirroredBatch) -> bool {
    batch.producer.is_some_and(|stamp| stamp.epoch == OF_SOURCE)
}

fn text<'a>(record: &RecordView<'a>, header: &str) -> Option<&'a str> {
    str::from_utf8(record.headers.get(header)?).ok()
}

/// Returns the origins of a copy, with its sequence in each.
pub(super) fn origins<'a>(record: &RecordView<'a>) -> impl Iterator<Item = (Origin, u64)> + use<'a> {
    let entries = text(record, ORIGIN_HEADER).unwrap_or_default().rsplit_terminator(',');
    let streams = text(record, VIA).unwrap_or_default().rsplit(' ');
    entries.zip(streams).map_while(|(entry, stream)| {
        let mut fields = entry.split(' ');
        let origin = Origin {
            stream: StreamId::parse(stream)?,
            shard: fields.next()?.parse().ok()?,
            epoch_mark: fields.next()?.parse().ok()?,
        };
        Some((origin, fields.next()?.parse().ok()?))
    })
}

/// Returns the header for a successor's copy of a message. `copy` is that message if it is a copy itself.
pub(super) fn header(copy: Option<&RecordView<'_>>, (shard, epoch_mark): (u32, u64), sequence: u64) -> String {
    match copy.and_then(|copy| text(copy, ORIGIN_HEADER)) {
        Some(earlier) => format!("{earlier},{shard} {epoch_mark} {sequence}"),
        None => format!("{shard} {epoch_mark} {sequence}"),
    }
}

/// Returns the origins of a batch's messages, with the highest sequence in each.
pub fn last_origins(batch: &MirroredBatch) -> Result<BTreeMap<Origin, u64>, BatchError> {
    let mut last = BTreeMap::new();
    if is_copied(batch) {
        for record in BatchView::trusted(batch.batch.clone())?.records() {
            // A successor keeps the order of each origin.
            last.extend(origins(&record?));
        }
    }
    Ok(last)
}
