//! The parts of a fencing token that mirrors share with their origin, so that every region derives the same tokens.

use super::internal::WriterEpoch;
use crate::model::StreamId;

/// A stream ID has the layout of a UUIDv7: 48 bits of milliseconds, and then 4 bits for the version.
const TIME_SHIFT: u32 = 80;
const VERSION_MASK: u128 = 0xf << 76;
const MARKED_VERSION: u128 = 8 << 76;

/// A forced promotion raises the writer epoch by at least 2, which leaves room for 2^31 lost revisions.
const WRITER_EPOCH_STEP: u64 = 256;
/// A repeated recovery leaves room for 2^25 lost revisions.
const REPEAT_STEP: u64 = 8;

impl WriterEpoch {
    /// Returns a number that rises with each forced promotion and each recovery.
    pub fn takeover_rank(&self) -> u64 {
        let rank = self.last_forced.saturating_mul(WRITER_EPOCH_STEP);
        rank.saturating_add(u64::from(self.repeats) * REPEAT_STEP)
    }

    /// Returns whether one more repetition ranks below the next number.
    pub fn can_repeat(&self) -> bool {
        (u64::from(self.repeats) + 1) * REPEAT_STEP < WRITER_EPOCH_STEP
    }
}

/// Marks the ID of a bucket that may reuse the revisions of an earlier one, so that its tokens start from its creation time.
pub fn mark(id: StreamId) -> StreamId {
    StreamId::new((id.get() & !VERSION_MASK) | MARKED_VERSION)
}

/// Returns the creation time of a marked ID, in milliseconds since the Unix epoch.
pub fn marked_time_ms(id: StreamId) -> Option<u64> {
    (id.get() & VERSION_MASK == MARKED_VERSION).then_some((id.get() >> TIME_SHIFT) as u64)
}
