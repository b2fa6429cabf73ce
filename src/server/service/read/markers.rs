//! Carries, in cursors, which expired delete markers concern the reader of a compacted stream.

use crate::broker::read::reader::{ALL_MARKERS, ShardReader};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::model::cursor::Cursor;
use crate::wire::v1::{self, start_position::At};

/// Returns the known marker of a shard's reader that begins at `start`.
pub fn known_marker(start: Option<&v1::StartPosition>, shard: u32) -> Sequence {
    let none = Sequence::new(0);
    match start.and_then(|start| start.at.as_ref()) {
        Some(At::Cursor(raw)) => match Cursor::decode(raw) {
            Ok(cursor) if cursor.next.iter().any(|(index, _)| *index == shard) => {
                cursor.known_marker(shard).unwrap_or(none)
            }
            _ => ALL_MARKERS,
        },
        // The client may have the earlier messages.
        Some(At::Sequence(2..) | At::New(_)) => none,
        _ => ALL_MARKERS,
    }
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
