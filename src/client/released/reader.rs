//! Readers and their events.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::convert::{Convert, Result};
use super::*;

handles!(
    Reader,
    #[must_use = "a builder does nothing until `open` is called"]
    ReaderBuilder
);

forward!(ReaderBuilder {
    fn from(self, start: Start) -> Self;
    fn shards(self, shards: impl IntoIterator<Item = u32>) -> Self;
    fn filter(self, filter: impl Into<String>) -> Self;
    fn stop_at_tail(self) -> Self;
    fn credit(self, messages: u64, bytes: u64) -> Self;
    fn retry_for(self, time: Duration) -> Self;
    async fn open(self) -> Result<Reader>;
});

forward!(Reader {
    fn stream_id(&self) -> &str;
    fn cursor(&self) -> Option<&Bytes>;
    fn positions(&self) -> &BTreeMap<u32, u64>;
    async fn next(&mut self) -> Result<Option<StoredMessage>>;
    async fn next_batch(&mut self) -> Result<Option<MessageBatch>>;
    async fn next_event(&mut self) -> Result<Option<ReadEvent>>;
});

record!(
    #[derive(Debug, Clone, PartialEq, Eq)]
    Fetched {
        messages: Vec<StoredMessage>,
        cursor: Bytes,
        caught_up: bool,
        freshness: Vec<proto::Freshness>,
    }
);

/// See [`current::ReadEvent`], which describes the variants.
#[derive(Debug, Clone)]
pub enum ReadEvent {
    Batch(MessageBatch),
    CaughtUp {
        tails: Vec<(u32, u64)>,
        cursor: Bytes,
        freshness: Vec<proto::Freshness>,
    },
    Truncated {
        shard: u32,
        from: u64,
        to: u64,
    },
    Heartbeat {
        tails: Vec<(u32, u64)>,
        freshness: Vec<proto::Freshness>,
    },
}

impl Convert<ReadEvent> for current::ReadEvent {
    fn convert(self) -> ReadEvent {
        match self {
            Self::Batch(batch) => ReadEvent::Batch(batch),
            Self::CaughtUp {
                tails,
                cursor,
                freshness,
            } => ReadEvent::CaughtUp {
                tails,
                cursor,
                freshness: freshness.convert(),
            },
            Self::Truncated { shard, from, to } => ReadEvent::Truncated { shard, from, to },
            Self::Heartbeat { tails, freshness } => ReadEvent::Heartbeat {
                tails,
                freshness: freshness.convert(),
            },
        }
    }
}
