//! Ends a watch after values were deleted without a delete marker, so that its client reloads the current values.
//!
//! The client carries each shard's watch version across reconnects, as an extra entry of `snapshot_end`.

use crate::broker::error::ReadError;
use crate::broker::read::reader::ShardReader;
use crate::wire::v1;

/// Added to the shard index of an entry that holds a watch version.
const VERSION_ENTRY: u32 = 1 << 31;

pub(super) struct Resync {
    /// The watch version of each reader's shard when the session opened. Empty unless the session is a live watch.
    versions: Vec<v1::ShardPosition>,
    /// Whether a version changed while the client was disconnected.
    is_outdated: bool,
    /// A watch finishes its snapshot first. Otherwise frequent purges could keep it from ever catching up.
    pub has_caught_up: bool,
}

impl Resync {
    pub fn new(open: &v1::ReadOpen, readers: &[(u32, ShardReader)]) -> Self {
        let mut resync = Self {
            versions: Vec::new(),
            is_outdated: false,
            has_caught_up: false,
        };
        let (Some(watch), false) = (&open.watch, open.stop_at_tail) else {
            return resync;
        };
        for (shard, reader) in readers {
            let (shard, sequence) = (shard | VERSION_ENTRY, reader.positions().watch_version);
            let resumed = watch.snapshot_end.iter().find(|entry| entry.shard == shard);
            resync.is_outdated |=
                !watch.snapshot_end.is_empty() && resumed.map_or(0, |entry| entry.sequence) != sequence;
            resync.versions.push(v1::ShardPosition { shard, sequence });
        }
        resync
    }

    /// Returns the entries to append to `snapshot_end`.
    pub fn entries(&self) -> impl Iterator<Item = v1::ShardPosition> {
        self.versions.iter().copied().filter(|entry| entry.sequence > 0)
    }

    pub fn check(&self, readers: &[(u32, ShardReader)]) -> Result<(), ReadError> {
        let mut shards = self.versions.iter().zip(readers);
        let has_changed = shards.any(|(opened, (_, reader))| reader.positions().watch_version > opened.sequence);
        if self.is_outdated || (self.has_caught_up && has_changed) {
            return Err(ReadError::WatchExpired);
        }
        Ok(())
    }
}
