//! What acks cost in a log entry.

use prost::Message as _;

use super::internal as pb;
use crate::model::limits::ACK_PENDING_MAX;

/// The acks of one call for one shard weigh at most this: their entry must fit a frame between nodes, and be applied in a moment.
pub const CALL_WEIGHT_MAX: u64 = 16 << 20;
/// Acks that weigh this much are joined by no others.
pub const ENTRY_WEIGHT: u64 = 1 << 20;

/// Their bytes, with room for what a node adds, and eight for each message that apply may have to look at.
pub fn weight(settled: &[pb::Settled]) -> u64 {
    let of_one = |settled: &pb::Settled| {
        let messages = settled.ranges.chunks_exact(2).map(|pair| pair[1].min(ACK_PENDING_MAX));
        settled.encoded_len() as u64 + 16 + 8 * messages.sum::<u64>()
    };
    settled.iter().map(of_one).sum()
}
