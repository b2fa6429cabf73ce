//! Shows, retries and skips a consumer's pending messages.

use std::time::Duration;

use super::show::{Backlog, totals};
use crate::client::Client;
use crate::client::proto::{AckKind, ConnectedClient, Consumer, MessagePosition, PendingMessage, SettlePendingRequest};
use crate::failure::Failure;
use crate::output;
use crate::units::show_age_us;

/// A consumer without sessions is unattended after this time without activity. Workers that fetch have no session.
const UNATTENDED_AFTER_US: u64 = 30_000_000;
const HOLDER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the pending messages that the server has listed, with their shards.
fn listed(consumer: &Consumer) -> impl Iterator<Item = (u32, &PendingMessage)> {
    let shards = consumer.shards.iter();
    shards.flat_map(|shard| shard.oldest_pending.iter().map(|message| (shard.index, message)))
}

/// Describes the progress of a consumer that is not paused.
pub(super) fn state(consumer: &Consumer, now_us: u64) -> &'static str {
    let is_kafka_group = consumer.spec.as_ref().is_some_and(|spec| !spec.kafka_group.is_empty());
    let last_activity_us = consumer.shards.iter().filter_map(|shard| shard.last_activity_us).max();
    let Some(last_activity_us) = last_activity_us.filter(|_| !is_kafka_group) else {
        return "active";
    };
    let [_, pending, ..] = totals(consumer);
    let has_workers = consumer.shards.iter().any(|shard| shard.sessions > 0)
        || listed(consumer).any(|(_, message)| message.is_held && message.due_us > now_us)
        || now_us.saturating_sub(last_activity_us) < UNATTENDED_AFTER_US;
    if pending + Backlog::of(&consumer.shards).messages == 0 {
        "active (idle)"
    } else if listed(consumer).any(|(_, message)| message.is_stuck(now_us)) {
        "active (stuck)"
    } else if has_workers {
        "active (working)"
    } else {
        "active (unattended)"
    }
}

/// Prints the oldest pending messages, if there are any.
pub(super) async fn show(client: &Client, consumer: &Consumer, now_us: u64) -> Result<(), Failure> {
    const ROWS_MAX: usize = 10;
    let mut messages = Vec::from_iter(listed(consumer));
    if messages.is_empty() {
        return Ok(());
    }
    messages.sort_by_key(|(_, message)| message.since_us);
    let spec = consumer.spec.clone().unwrap_or_default();
    // Only administrators may list clients.
    let filter = format!("{}/{}", spec.stream, spec.name);
    let lookup = tokio::time::timeout(HOLDER_LOOKUP_TIMEOUT, client.list_clients(&filter)).await;
    let clients = lookup.ok().and_then(Result::ok).unwrap_or_default().clients;
    let mut table = output::table(&["oldest pending", ">for at least", ">attempts", "state", "last error"]);
    for (shard, message) in messages.into_iter().take(ROWS_MAX) {
        let holds = |client: &&ConnectedClient| {
            let consumers = client.consumers.iter();
            let same = consumers
                .filter(|it| (&it.namespace, &it.stream, &it.name) == (&spec.namespace, &spec.stream, &spec.name));
            let mut ranges = same.flat_map(|it| &it.ranges).filter(|range| range.shard == shard);
            ranges.any(|range| (range.sequence..range.sequence + range.count).contains(&message.sequence))
        };
        let state = match clients.iter().find(holds) {
            _ if !message.is_held && message.due_us > now_us => {
                format!("retry in {}", show_age_us(message.due_us - now_us))
            }
            _ if !message.is_held || message.due_us <= now_us => "waiting for a worker".to_owned(),
            Some(holder) => format!(
                "held by {} at {}",
                output::printable(holder.name.as_bytes(), 40),
                holder.address
            ),
            None => "held by a client".to_owned(),
        };
        table.add_row([
            format!("{shard}:{}", message.sequence),
            show_age_us(now_us.saturating_sub(message.since_us)),
            message.attempts.to_string(),
            state,
            output::printable(message.last_error.as_bytes(), 256).to_string(),
        ]);
    }
    output::line(format!("\n{table}"))
}

async fn settle(client: &Client, stream: &str, name: &str, at: MessagePosition, kind: AckKind) -> Result<(), Failure> {
    let mut request = SettlePendingRequest {
        stream: stream.to_owned(),
        name: name.to_owned(),
        position: Some(at),
        kind: kind.into(),
        ..SettlePendingRequest::default()
    };
    if kind == AckKind::Dead {
        request.reason = "skipped with `mainstem consumer skip`".to_owned();
    }
    client.settle_pending(request).await.map_err(|error| {
        if error.reason == "NO_MESSAGE" {
            Failure::from(error).hint("`mainstem consumer info` lists them")
        } else {
            Failure::from(error)
        }
    })
}

pub(super) async fn retry(client: &Client, stream: &str, name: &str, at: MessagePosition) -> Result<(), Failure> {
    settle(client, stream, name, at, AckKind::Return).await?;
    output::line(format!(
        "{}:{} will be redelivered, unless it has no attempts left",
        at.shard, at.sequence
    ))
}

pub(super) async fn skip(client: &Client, stream: &str, name: &str, at: MessagePosition) -> Result<(), Failure> {
    settle(client, stream, name, at, AckKind::Dead).await?;
    output::line(format!(
        "{}:{} is a dead letter, unless a worker has just acknowledged it",
        at.shard, at.sequence
    ))
}
