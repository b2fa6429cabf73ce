//! Carries, in cursors, which expired delete markers concern the reader of a compacted stream.

use crate::broker::error::ReadError;
use crate::broker::read::reader::{ALL_MARKERS, ShardReader};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::model::cursor::Cursor;
use crate::wire::v1::{self, start_position::At};

/// Makes the readers of a compacted stream, which begin at `start`, report missed deletions.
pub async fn report_missed_deletions(
    stream: &StreamView,
    start: Option<&v1::StartPosition>,
    readers: impl Iterator<Item = (u32, &mut ShardReader)>,
) -> Result<(), ReadError> {
    if stream.spec.compact_after_us.is_none() {
        return Ok(());
    }
    let start = start.and_then(|start| start.at.as_ref());
    let cursor = match start {
        Some(At::Cursor(raw)) => Cursor::decode(raw).ok(),
        _ => None,
    };
    // The client may have the earlier messages.
    let resumes = matches!(start, Some(At::Sequence(2..) | At::New(_)));
    let none = Sequence::new(0);
    for (shard, reader) in readers {
        let known = match &cursor {
            Some(cursor) if cursor.next.iter().any(|(index, _)| *index == shard) => {
                cursor.known_marker(shard).unwrap_or(none)
            }
            _ if resumes => none,
            _ => ALL_MARKERS,
        };
        reader.report_missed_deletions(stream, known).await?;
    }
    Ok(())
}

/// Returns the position of the readers of some shards.
pub fn cursor_of<'a>(stream: &StreamView, readers: impl Iterator<Item = (u32, &'a ShardReader)> + Clone) -> Cursor {
    let mut cursor = Cursor {
        stream: stream.id,
        epoch: stream.epoch,
        next: readers.clone().map(|(shard, reader)| (shard, reader.next())).collect(),
        marks: readers.clone().map(|(_, reader)| reader.epoch_token()).collect(),
    };
    for (shard, reader) in readers {
        if let Some(marker) = reader.known_marker() {
            cursor.push_known_marker(shard, marker);
        }
    }
    cursor
}
