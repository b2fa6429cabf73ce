//! The Rust client for Mainstem.
//!
//! Start with [`Client`], which manages streams and opens a [`Publisher`], [`Reader`], [`Consumer`] or key-value
//! [`Bucket`].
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
//! Items hidden from this documentation are shared with the server and may change in any version.

mod access;
mod admin;
mod atomic;
#[doc(hidden)]
pub mod backoff;
mod backup;
mod cluster;
mod coalescer;
mod config;
mod connection;
mod consumer;
mod counter;
mod error;
mod error_details;
mod get;
mod idempotency;
mod integrity;
#[doc(hidden)]
pub mod kv;
mod links;
mod lock;
mod message;
#[doc(hidden)]
pub mod model;
mod publisher;
mod quarantine;
mod reader;
mod region;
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
pub use backup::ShardExport;
pub use cluster::{ClusterEvents, Target};
pub use config::{ClientConfig, DEFAULT_ADDRESS, TlsConfig};
pub use consumer::{Consumer, ConsumerBuilder, Delivered, Pulled};
pub use error::{ClientError, RetryClass, reason};
#[doc(hidden)]
pub use error_details::{ErrorDetails, TlsMismatch};
pub use kv::{Bucket, BucketSettings, Entry, EntryDetails, Watch, WatchEvent, WatchFrom};
pub use lock::Lock;
pub use message::{Expect, Message, StoredMessage};
pub use publisher::{BatchReceipt, BatchReport, PendingAck, PubAck, Publisher, PublisherBuilder, WaitReport};
pub use reader::{Fetched, MessageBatch, Messages, ReadEvent, Reader, ReaderBuilder, Start};
pub use settings::{AckMode, ConsumerConfig, Discard, PartitionBy, Replay, Retention, Sharing, Source, StreamConfig};

pub use crate::model::Codec;
pub use crate::model::access::{ApiKey, KeyError};
pub use crate::model::batch::{RecordFields, RecordView};
#[doc(hidden)]
pub use crate::model::instruction::EXPIRE_DELETE_MARKERS;
pub use crate::model::limits::{DUPLICATE_WINDOW_DEFAULT_US, REPLICAS_MAX, SHARDS_MAX};
pub use crate::model::rollup::Rollup;
/// The generated protocol messages, which administrative calls take and return.
pub use crate::wire::v1 as proto;

/// Compiles the examples in the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct Readme;

/// Compiles the examples in the manual's Rust guide as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/develop/rust.md")]
struct Guide;

/// A handle to a cluster. Cloning is cheap, and clones share connections.
///
/// Connections are opened lazily and reopened after a failure. A failed call is retried if it is known to have had no
/// effect, or if it is idempotent. Retries rotate through the configured addresses and the other nodes of the cluster,
/// which the client discovers from the first node that responds (see [`ClientConfig::learn_nodes`]). Once a response
/// has identified the leader of a stream, publishes go directly to that node.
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
    /// If set, updates, deletions and purges apply only to the stream with this ID. See [`Client::meaning`].
    pinned_stream_id: Option<Arc<str>>,
}

impl Client {
    /// Connects without TLS to one address or a comma-separated list (`a:7411,b:7411`). Fails if no server responds.
    pub async fn connect(addresses: &str) -> Result<Self, ClientError> {
        let client = Self::for_addresses(addresses)?;
        client.server_info().await?;
        Ok(client)
    }

    fn for_addresses(addresses: &str) -> Result<Self, ClientError> {
        let addresses = addresses.split(',').map(str::trim).filter(|a| !a.is_empty());
        Self::new(ClientConfig::new(addresses))
    }

    /// Validates the configuration and creates a client. The first call connects, and requires a Tokio runtime.
    pub fn new(config: ClientConfig) -> Result<Self, ClientError> {
        Ok(Client {
            connection: Connection::new(config.bounded())?,
            consistency: proto::Consistency::Linearizable,
            pinned_stream_id: None,
        })
    }

    /// Sets the consistency level of reads.
    ///
    /// [`Local`](proto::Consistency::Local) reads return the state that one replica has applied. They work without a
    /// leader, and report how stale they may be.
    pub fn with_consistency(mut self, consistency: proto::Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Returns a client whose stream updates, deletions and purges are pinned to the ID of `stream`.
    ///
    /// These calls fail if the name refers to a different stream by the time they run.
    pub fn meaning(&self, stream: &proto::Stream) -> Self {
        Client {
            pinned_stream_id: Some(stream.stream_id.as_str().into()),
            ..self.clone()
        }
    }

    /// Returns a builder for a publisher to `stream`.
    pub fn publisher(&self, stream: impl Into<String>) -> PublisherBuilder {
        PublisherBuilder::new(Arc::clone(&self.connection), stream.into())
    }

    /// Returns a builder for a reader of `stream`.
    pub fn reader(&self, stream: impl Into<String>) -> ReaderBuilder {
        ReaderBuilder::new(Arc::clone(&self.connection), stream.into(), self.consistency)
    }
}
