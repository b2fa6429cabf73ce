//! Estimates the cost of acks in a log entry.

use prost::Message as _;

use super::internal as pb;
use crate::model::limits::ACK_PENDING_MAX;

/// Maximum weight of the acks of one call for one shard. Their entry must fit in a frame between nodes and be quick to
/// apply.
pub const CALL_WEIGHT_MAX: u64 = 16 << 20;
/// Once the acks in an entry reach this weight, no more are added.
pub const ENTRY_WEIGHT: u64 = 1 << 20;

/// Returns the weight of acks: their encoded size, an allowance for fields that a node adds, and 8 for each message
/// that apply may have to visit.
pub fn weight(settled: &[pb::Settled]) -> u64 {
    let of_one = |settled: &pb::Settled| {
        let messages = settled.ranges.chunks_exact(2).map(|pair| pair[1].min(ACK_PENDING_MAX));
        settled.encoded_len() as u64 + 16 + 8 * messages.sum::<u64>()
    };
    settled.iter().map(of_one).sum()
}
