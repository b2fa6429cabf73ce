//! Estimates the cost of acks in a log entry.

use prost::Message as _;

use super::internal as pb;
use crate::model::limits::ACK_PENDING_MAX;

/// Maximum total [`weight`] of the acks that one RPC sends to one shard. The log entry that holds them must fit in a
/// peer protocol frame and be quick to apply.
pub const CALL_WEIGHT_MAX: u64 = 16 << 20;
/// Total [`weight`] of acks at which a log entry is considered full.
pub const ENTRY_WEIGHT: u64 = 1 << 20;
/// The [`weight`] of the smallest item, which covers one message and takes 6 bytes.
pub const ITEM_WEIGHT_MIN: u64 = 30;

/// Estimates the cost of acks in a log entry. The cost is their encoded size, plus a fixed overhead for fields that the
/// server adds, plus 8 for each message that they cover.
pub fn weight(settled: &[pb::Settled]) -> u64 {
    let of_one = |settled: &pb::Settled| {
        let messages = settled
            .ranges
            .as_chunks()
            .0
            .iter()
            .map(|&[_, count]| count.min(ACK_PENDING_MAX));
        settled.encoded_len() as u64 + 16 + 8 * messages.sum::<u64>()
    };
    settled.iter().map(of_one).sum()
}
