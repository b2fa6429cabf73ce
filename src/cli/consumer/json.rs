//! JSON output of `mainstem consumer`. Scripts depend on the field names.

use serde::Serialize;

use super::show::{skipped, totals};
use crate::client::proto::{Consumer, ConsumerShard, PendingMessage};
use crate::client::wire::options::CONSUMER;
use crate::stream::json::options_json;

/// A consumer's settings, and its counters summed over all shards.
#[derive(Debug, Serialize)]
pub(super) struct ConsumerJson {
    #[serde(flatten)]
    options: serde_json::Value,
    stream: String,
    name: String,
    id: String,
    revision: u64,
    created_us: u64,
    behind: u64,
    pending: u64,
    dead_letters: u64,
    delivered: u64,
    acknowledged: u64,
    backlog: Option<u64>,
    backlog_is_upper_bound: bool,
    skipped: u64,
    shards: Vec<ShardJson>,
}

pub(super) fn consumer_json(consumer: &Consumer) -> ConsumerJson {
    let spec = consumer.spec.clone().unwrap_or_default();
    let [behind, pending, dead_letters, delivered, acknowledged] = totals(consumer);
    ConsumerJson {
        options: options_json(CONSUMER, &spec),
        stream: spec.stream,
        name: spec.name,
        id: format!("{:016x}", consumer.id),
        revision: consumer.revision,
        created_us: consumer.created_us,
        behind,
        pending,
        dead_letters,
        delivered,
        acknowledged,
        backlog: consumer.shards.iter().map(|shard| shard.backlog).sum(),
        backlog_is_upper_bound: consumer.shards.iter().any(|shard| shard.backlog_is_upper_bound),
        skipped: skipped(consumer),
        shards: consumer.shards.iter().map(shard_json).collect(),
    }
}

#[derive(Debug, Serialize)]
struct ShardJson {
    shard: u32,
    next: u64,
    ack_floor: u64,
    pending: u64,
    delivered: u64,
    acknowledged: u64,
    dead_letters: u64,
    tail: u64,
    sessions: u32,
    silent: bool,
    holder: String,
    ack_times: Vec<u64>,
    backlog: Option<u64>,
    backlog_is_upper_bound: bool,
    skipped: u64,
    oldest_pending: Vec<PendingJson>,
}

#[derive(Debug, Serialize)]
struct PendingJson {
    sequence: u64,
    attempts: u32,
    since_us: u64,
    held: bool,
    due_us: u64,
    last_error: String,
}

fn pending_json(message: &PendingMessage) -> PendingJson {
    PendingJson {
        sequence: message.sequence,
        attempts: message.attempts,
        since_us: message.since_us,
        held: message.is_held,
        due_us: message.due_us,
        last_error: message.last_error.clone(),
    }
}

fn shard_json(shard: &ConsumerShard) -> ShardJson {
    ShardJson {
        shard: shard.index,
        next: shard.next,
        ack_floor: shard.ack_floor,
        pending: shard.pending,
        delivered: shard.delivered,
        acknowledged: shard.acknowledged,
        dead_letters: shard.dead_letters,
        tail: shard.tail,
        sessions: shard.sessions,
        silent: shard.silent,
        holder: shard.holder.clone(),
        ack_times: shard.ack_times.clone(),
        backlog: shard.backlog,
        backlog_is_upper_bound: shard.backlog_is_upper_bound,
        skipped: shard.skipped,
        oldest_pending: shard.oldest_pending.iter().map(pending_json).collect(),
    }
}
