//! The objects that describe a shard, so that it can be recovered from the store alone.
//!
//! - The *description*, `shards/SHARD_ID`, has the stream's settings and owners, and the shard's floor and writer
//!   epochs. It precedes the first segment of each epoch, and is written again after each sweep.
//! - The *swept state*, `shards/SHARD_ID.state`, has the shard's positions, source positions, needed segments and
//!   deleted sequences. A sweep writes it before it changes any segment.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::{FormatError, SegmentName};
use crate::model::ShardId;
use crate::wire::internal as pb;

/// The folder of the descriptions, within that of a cluster.
pub const FOLDER: &str = "shards";
/// Maximum number of runs of deleted messages in a [`pb::SweptState`].
const RUNS_MAX: usize = 2_000_000;

/// Returns the key of a shard's [`pb::ShardDescription`].
pub fn description_key(shard: ShardId) -> String {
    format!("{FOLDER}/{:020}", shard.get())
}

/// Returns the key of a shard's [`pb::SweptState`].
pub fn state_key(shard: ShardId) -> String {
    description_key(shard) + ".state"
}

/// Returns the shard whose description has this key.
pub fn described_shard(key: &str) -> Option<ShardId> {
    let shard = ShardId::new(key.rsplit_once('/')?.1.parse().ok()?);
    (description_key(shard) == key).then_some(shard)
}

/// Encodes a message after its checksum.
pub fn seal(message: &impl Message) -> Bytes {
    let encoded = message.encode_to_vec();
    [&xxh3_64(&encoded).to_le_bytes()[..], &encoded].concat().into()
}

pub fn unseal<T: Message + Default>(object: &[u8]) -> Result<T, FormatError> {
    match object.split_first_chunk() {
        Some((checksum, encoded)) if u64::from_le_bytes(*checksum) == xxh3_64(encoded) => Ok(T::decode(encoded)?),
        Some(_) | None => Err(FormatError::Checksum),
    }
}

/// Collects ascending sequences as runs.
#[derive(Debug, Default)]
pub struct DeletedRuns {
    runs: Vec<Range<u64>>,
    is_truncated: bool,
}

impl DeletedRuns {
    /// Returns `false` if the list is full.
    pub fn push(&mut self, sequence: u64) -> bool {
        let is_full = self.runs.len() == RUNS_MAX;
        match self.runs.last_mut() {
            Some(last) if last.end >= sequence => last.end = last.end.max(sequence + 1),
            Some(_) if is_full => self.is_truncated = true,
            Some(_) | None => self.runs.push(sequence..sequence + 1),
        }
        !self.is_truncated
    }

    pub fn store_in(self, state: &mut pb::SweptState) {
        let mut previous = 0;
        for run in self.runs {
            state.deleted.extend([run.start - previous, run.end - run.start]);
            previous = run.end;
        }
        state.is_truncated = self.is_truncated;
    }
}

impl pb::SweptState {
    pub fn set_needed<'a>(&mut self, names: impl Iterator<Item = &'a SegmentName>) {
        self.needed = names.map(|name| xxh3_64(name.to_string().as_bytes())).collect();
        self.needed.sort_unstable();
    }

    /// Returns whether the shard had replaced or rejected a segment. Another copy of the cluster may have written it.
    pub fn is_unused(&self, name: &SegmentName) -> bool {
        let is_decided = name.sequences.start < self.end && name.generation <= self.generation && !self.is_truncated;
        is_decided
            && self
                .needed
                .binary_search(&xxh3_64(name.to_string().as_bytes()))
                .is_err()
    }

    /// Returns the runs of deleted messages, in order.
    pub fn deleted_runs(&self) -> Vec<Range<u64>> {
        let mut previous = 0_u64;
        let runs = self.deleted.as_chunks().0.iter().map(|&[gap, length]| {
            let start = previous.saturating_add(gap);
            previous = start.saturating_add(length);
            start..previous
        });
        runs.collect()
    }
}
