//! Records which shard a restored shard was exported from, so that the streams that copy it can resume.
//!
//! Source positions are keyed by the source's stream ID. A shard that is restored under its original name therefore records
//! the exported stream's ID, last writer epoch and tail. A stream that has no position in the restored shard starts at its
//! position in the ancestor, capped at that tail.
//!
//! The record is stored among the restored shard's own source positions. It is therefore replicated and mirrored, and
//! reaches every reader of the shard, without changing the settings that applications declare.

use xxhash_rust::xxh3::xxh3_64;

use super::internal::v1::SourceStamp;
use crate::model::StreamId;

/// The shard from which a restored shard was exported.
#[derive(Debug, Clone, Copy)]
pub struct Ancestor {
    pub stream: StreamId,
    /// The writer epoch of the last exported message.
    pub epoch_mark: u64,
    /// Both shards have the same messages below this sequence.
    pub tail: u64,
}

impl Ancestor {
    /// Returns the position keys under which the stream `restored` stores its record.
    pub fn keys(restored: StreamId) -> [u64; 4] {
        ["high", "low", "epoch", "tail"].map(|field| xxh3_64(format!("ancestor {restored} {field}").as_bytes()))
    }

    /// Encodes the record of the stream `restored`.
    pub fn to_stamps(self, restored: StreamId) -> Vec<SourceStamp> {
        let id = self.stream.get();
        let values = [(id >> 64) as u64, id as u64, self.epoch_mark, self.tail];
        let fields = Self::keys(restored).into_iter().zip(values);
        fields
            .map(|(source, upto)| SourceStamp { source, from: 0, upto })
            .collect()
    }

    /// Returns the record of the stream `restored`, if its source positions have one.
    pub fn find(restored: StreamId, stamps: &[SourceStamp]) -> Option<Self> {
        let value = |key: u64| stamps.iter().find(|stamp| stamp.source == key).map(|stamp| stamp.upto);
        let [high, low, epoch_mark, tail] = Self::keys(restored).map(value);
        Some(Self {
            stream: StreamId::new((u128::from(high?) << 64) | u128::from(low?)),
            epoch_mark: epoch_mark?,
            tail: tail?,
        })
    }
}
