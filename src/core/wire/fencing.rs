//! Marks the ID of a bucket that may reuse the revisions of an earlier one, so that its fencing tokens start from its creation
//! time. Mirrors share the ID, so every region derives the same tokens.

use crate::model::StreamId;

/// A stream ID has the layout of a UUIDv7: 48 bits of milliseconds, and then 4 bits for the version.
const TIME_SHIFT: u32 = 80;
const VERSION_MASK: u128 = 0xf << 76;
const MARKED_VERSION: u128 = 8 << 76;

pub fn mark(id: StreamId) -> StreamId {
    StreamId::new((id.get() & !VERSION_MASK) | MARKED_VERSION)
}

/// Returns the creation time of a marked ID, in milliseconds since the Unix epoch.
pub fn marked_time_ms(id: StreamId) -> Option<u64> {
    (id.get() & VERSION_MASK == MARKED_VERSION).then_some((id.get() >> TIME_SHIFT) as u64)
}
