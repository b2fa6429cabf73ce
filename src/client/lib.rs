//! The Rust client: [`Client`], [`Publisher`], [`Reader`], [`Consumer`], [`Bucket`], [`Lock`], and the administration of streams.
//!
//! ```no_run
//! use mainstem_client::{Client, ClientError, Message, Start, StreamConfig};
//!
//! # async fn example() -> Result<(), ClientError> {
//! let client = Client::connect("127.0.0.1:7411").await?;
//! client.create_stream(StreamConfig::new("orders").build()).await?;
//!
//! let publisher = client.publisher("orders").open().await?;
//! publisher.publish(&Message::new("orders.eu", "hello")).await?.await?;
//!
//! let mut reader = client.reader("orders").from(Start::Beginning).stop_at_tail().open().await?;
//! while let Some(message) = reader.next().await? {
//!     println!("{} {}", message.sequence, message.subject);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Items that are hidden from this documentation are shared with the server, and may change with every version.

mod admin;
mod atomic;
mod cluster;
mod config;
mod connection;
mod consumer;
mod counter;
mod error;
mod gather;
mod get;
mod kv;
mod links;
mod lock;
mod message;
#[doc(hidden)]
pub mod model;
mod publisher;
mod reader;
mod repeat;
#[doc(hidden)]
pub mod retry;
mod settings;
#[cfg(test)]
mod testing;
#[doc(hidden)]
pub mod wire;

use std::sync::Arc;

use self::connection::Connection;

pub use admin::Purge;
pub use atomic::Expectations;
pub use cluster::{ClusterEvents, Target};
pub use config::{ClientConfig, DEFAULT_ADDRESS, TlsConfig};
pub use consumer::{Consumer, ConsumerBuilder, Delivered};
pub use error::{ClientError, RetryClass, reason};
pub use kv::{Bucket, BucketSettings, Entry, EntryDetails, Watch, WatchEvent, WatchFrom};
pub use lock::Lock;
pub use message::{Expect, Message, StoredMessage};
pub use publisher::{BatchReceipt, BatchReport, PendingAck, PubAck, Publisher, PublisherBuilder, WaitReport};
pub use reader::{Fetched, MessageBatch, Messages, ReadEvent, Reader, ReaderBuilder, Start};
pub use settings::{AckMode, ConsumerConfig, Discard, PartitionBy, Replay, Retention, Sharing, Source, StreamConfig};

pub use crate::model::Codec;
pub use crate::model::batch::{RecordFields, RecordView};
#[doc(hidden)]
pub use crate::model::instruction::EXPIRE_DELETE_MARKERS;
pub use crate::model::limits::{DUPLICATE_WINDOW_DEFAULT_US, REPLICAS_MAX, SHARDS_MAX};
pub use crate::model::rollup::Rollup;
/// The protocol's messages, which admin calls take and return.
pub use crate::wire::v1 as proto;

/// Compiles the examples in the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct Readme;

/// A connection to a cluster, for any number of addresses. Cheap to clone; clones share connections.
///
/// Connections are opened on first use, and again after they broke. Calls that certainly did not happen, or can be
/// repeated safely, are retried, also at the other addresses and at the cluster's other nodes, which the client learns
/// from the first node that answers ([`ClientConfig::learn_nodes`]). Publishes go to the leader's node once an answer
/// has named it.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError};
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// for stream in client.list_streams("").await? {
///     println!("{}", stream.spec.unwrap_or_default().name);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    connection: Arc<Connection>,
    consistency: proto::Consistency,
    /// The id of the stream that is meant by its name.
    meant: Option<Arc<str>>,
}

impl Client {
    /// Connects to a server, or to several (`a:7411,b:7411`), without TLS; fails if none answers.
    pub async fn connect(addresses: &str) -> Result<Self, ClientError> {
        let addresses = addresses.split(',').map(str::trim).filter(|a| !a.is_empty());
        let client = Self::new(ClientConfig::new(addresses))?;
        client.server_info().await?;
        Ok(client)
    }

    /// Checks the configuration; connects at the first call. Needs a tokio runtime from then on.
    pub fn new(config: ClientConfig) -> Result<Self, ClientError> {
        Ok(Client {
            connection: Connection::new(config.bounded())?,
            consistency: proto::Consistency::Linearizable,
            meant: None,
        })
    }

    /// The same client, with reads of this consistency. [`Local`](proto::Consistency::Local) reads return what a
    /// replica has applied: they work without a leader, and report how stale they may be.
    pub fn with_consistency(mut self, consistency: proto::Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// The same client, whose updates, removals and purges of streams are for this one only: if another stream has its name by then, they
    /// fail.
    pub fn meaning(&self, stream: &proto::Stream) -> Self {
        Client {
            meant: Some(stream.stream_id.as_str().into()),
            ..self.clone()
        }
    }

    /// Settings of a publisher to this stream; `open` makes it.
    pub fn publisher(&self, stream: impl Into<String>) -> PublisherBuilder {
        PublisherBuilder::new(Arc::clone(&self.connection), stream.into())
    }

    /// Settings of a reader of this stream; `open` makes it.
    pub fn reader(&self, stream: impl Into<String>) -> ReaderBuilder {
        ReaderBuilder::new(Arc::clone(&self.connection), stream.into(), self.consistency)
    }
}
