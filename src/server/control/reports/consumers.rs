//! Reports the progress of a shard's consumers from memory, without reading any messages.

use prost::Message as _;

use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::raft::{Positions, ShardHandle};
use crate::wire::internal as pb;

/// Approximate limit on the encoded size of the consumers in one node report.
const REPORT_BYTES_MAX: usize = 2 << 20;

/// Limits the size of the consumers in one node report.
#[derive(Default)]
pub(super) struct ReportBudget {
    used_bytes: usize,
}

impl ReportBudget {
    /// Returns the positions of a shard's consumers, or `None` if they do not fit in the report.
    pub(super) fn positions(&mut self, shard: &ShardHandle, at: &Positions) -> Option<Vec<pb::ConsumerPosition>> {
        let mut positions = Vec::new();
        for status in shard.consumers() {
            if self.used_bytes > REPORT_BYTES_MAX {
                return None;
            }
            let (backlog, backlog_is_upper_bound) = backlog(shard, &status, at);
            let spec = status.consumer.spec.as_ref();
            let position = pb::ConsumerPosition {
                id: status.consumer.id,
                name: status.name().to_owned(),
                kafka_group: spec.map(|spec| spec.kafka_group.clone()).unwrap_or_default(),
                filters: status.filters().to_vec(),
                backlog,
                backlog_is_upper_bound,
                // Messages that are queued for their first delivery are part of the backlog.
                pending: status.pending.saturating_sub(status.new_messages),
                acknowledged: status.acknowledged,
                dead_letters: status.dead,
                sessions: shard.sessions.count(status.consumer.id),
                ack_floor: match status.pending {
                    0 => first_unclaimed(shard, &status, at).get(),
                    _ => status.ack_floor,
                },
                paused_until_us: spec.and_then(|spec| spec.paused_until_us),
                oldest_pending: status.oldest_pending.first().cloned(),
            };
            self.used_bytes += position.encoded_len();
            positions.push(position);
        }
        Some(positions)
    }
}

fn first_unclaimed(shard: &ShardHandle, status: &ConsumerStatus, at: &Positions) -> Sequence {
    let next = status.first_unread().max(at.floor);
    shard.subscriptions.first_candidate(status.filter_id(), next, at.tail)
}

/// Returns the number of messages that a consumer has not received yet, and whether that number is only an upper bound.
/// An exact count needs a scan if the consumer has filters, or if the shard has deleted or scheduled messages.
pub fn backlog(shard: &ShardHandle, status: &ConsumerStatus, at: &Positions) -> (u64, bool) {
    let next = first_unclaimed(shard, status, at).min(at.tail);
    let unclaimed = at.tail.since(next) - shard.unused_in(next..at.tail);
    let messages = (unclaimed + status.new_messages).min(at.messages);
    let is_dense = at.messages + shard.unused_in(at.floor..at.tail) == at.tail.since(at.floor) && !at.has_schedules;
    let is_exact = messages == 0 || (is_dense && status.filters().is_empty());
    (messages, !is_exact)
}
