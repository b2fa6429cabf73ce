//! The settings of a reader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Reader;
use crate::connection::Connection;
use crate::connection::redirect::Redirects;
use crate::error::ClientError;
use crate::message;
use crate::wire::v1::{self, start_position::At};

/// The position at which reading starts in each shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Start {
    /// The first retained message.
    #[default]
    Beginning,
    /// Only messages written after the reader was opened.
    New,
    /// The message with this sequence.
    Sequence(u64),
    /// The first message appended at or after this time, in microseconds since the Unix epoch.
    TimeUs(u64),
    /// The last N messages of each shard, before filters.
    Last(u64),
    /// A cursor from an earlier read of the same stream.
    Cursor(Bytes),
}

impl From<Start> for v1::StartPosition {
    fn from(start: Start) -> Self {
        let at = match start {
            Start::Beginning => At::Beginning(v1::Beginning::default()),
            Start::New => At::New(v1::New::default()),
            Start::Sequence(s) => At::Sequence(s),
            Start::TimeUs(t) => At::TimeUs(t),
            Start::Last(n) => At::Last(n),
            Start::Cursor(c) => At::Cursor(c),
        };
        message!(v1::StartPosition { at: Some(at) })
    }
}

#[derive(Debug, Clone)]
pub(super) struct ReaderConfig {
    pub(super) stream: String,
    pub(super) start: Start,
    pub(super) shards: Vec<u32>,
    pub(super) filters: Vec<String>,
    pub(super) stop_at_tail: bool,
    pub(super) credit_messages: u64,
    pub(super) credit_bytes: u64,
    /// The retry time set by the caller, or `None` for the default.
    pub(super) retry_for: Option<Duration>,
    pub(super) consistency: v1::Consistency,
    /// Set if the reader serves a key-value watch. The first session records where the snapshot of current values ends,
    /// so that later sessions can resume correctly.
    pub(super) watch: Option<v1::ReadWatch>,
}

/// A builder for a [`Reader`], created by [`Client::reader`](crate::Client::reader).
#[derive(Debug)]
#[must_use = "a builder does nothing until `open` is called"]
pub struct ReaderBuilder {
    connection: Arc<Connection>,
    config: ReaderConfig,
}

impl ReaderBuilder {
    pub(crate) fn new(connection: Arc<Connection>, stream: String, consistency: v1::Consistency) -> Self {
        ReaderBuilder {
            connection,
            config: ReaderConfig {
                stream,
                start: Start::Beginning,
                shards: Vec::new(),
                filters: Vec::new(),
                stop_at_tail: false,
                credit_messages: 1_000_000,
                credit_bytes: 16 << 20,
                retry_for: None,
                consistency,
                watch: None,
            },
        }
    }

    /// Sets the start position. The default is the first retained message.
    pub fn from(mut self, start: Start) -> Self {
        self.config.start = start;
        self
    }

    /// Reads only these shards. The default is all shards.
    pub fn shards(mut self, shards: impl IntoIterator<Item = u32>) -> Self {
        self.config.shards = shards.into_iter().collect();
        self
    }

    /// Adds a subject filter, such as `orders.*.eu` or `orders.>`. A message is read if it matches any filter, or if
    /// there are no filters.
    pub fn filter(mut self, filter: impl Into<String>) -> Self {
        self.config.filters.push(filter.into());
        self
    }

    /// Ends the reader once it has read all stored messages. By default, it waits for new ones.
    pub fn stop_at_tail(mut self) -> Self {
        self.config.stop_at_tail = true;
        self
    }

    /// Sets how much the server may send ahead of the application. The default is 1,000,000 messages and 16 MiB.
    ///
    /// The reader's memory use is bounded by this credit plus one batch (8 MiB).
    pub fn credit(mut self, messages: u64, bytes: u64) -> Self {
        self.config.credit_messages = messages.max(1);
        self.config.credit_bytes = bytes.max(1);
        self
    }

    /// Sets how long to retry when opening the reader or after a connection failure.
    ///
    /// The default is 60 s. If no server is reachable when the reader is first opened, the default is
    /// [`ClientConfig::retry_for`](crate::ClientConfig::retry_for) instead.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.config.retry_for = Some(time.min(super::super::config::FOREVER));
        self
    }

    /// Reads the stream as a bucket: see [`v1::ReadWatch`].
    pub(crate) fn watch(mut self, history: bool) -> Self {
        self.config.watch = Some(message!(v1::ReadWatch {
            snapshot_end: Vec::new(),
            history,
        }));
        self
    }

    /// Connects and starts reading.
    pub async fn open(self) -> Result<Reader, ClientError> {
        let mut reader = Reader {
            redirects: Redirects::new(Arc::clone(&self.connection)),
            connection: self.connection,
            config: self.config,
            transport: None,
            identity: None,
            cursor: None,
            next: BTreeMap::new(),
            partial: None,
            beginnings: BTreeMap::new(),
            ended: false,
            caught_up: false,
            empty_sessions: 0,
        };
        let unreachable_limit = reader.connection.config.retry_for;
        reader
            .reopen(unreachable_limit.max(reader.config.retry_for.unwrap_or_default()))
            .await?;
        Ok(reader)
    }
}
