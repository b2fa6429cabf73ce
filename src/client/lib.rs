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
//! Types can gain fields and variants in a later release. Create protocol messages with [`message!`], and give each
//! `match` a wildcard arm. Items hidden from this documentation are shared with the server and may change in any version.
//!
//! A program that depends on the `mainstem` server crate gets the same API as `mainstem::client`.

// A match on a protocol enum needs a wildcard arm, which is unreachable if another crate enables the protocol's feature
// `unstable-exhaustive-types`.
#![allow(unreachable_patterns)]

mod access;
mod admin;
mod atomic;
mod backup;
mod client;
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
mod kv;
mod links;
mod lock;
mod publisher;
mod quarantine;
mod reader;
mod recovery;
mod region;
mod settings;
#[cfg_attr(not(feature = "opentelemetry"), path = "telemetry_disabled.rs")]
mod telemetry;
mod test_server;
#[cfg(test)]
mod testing;

pub use mainstem_protocol::kv::{BucketSettings, Entry};
pub use mainstem_protocol::message;
/// The generated protocol messages, which administrative calls take and return.
pub use mainstem_protocol::v1 as proto;

pub use crate::admin::Purge;
pub use crate::atomic::Expectations;
pub use crate::backup::ShardExport;
pub use crate::client::Client;
pub use crate::cluster::{ClusterEvents, Target};
pub use crate::config::{ClientConfig, DEFAULT_ADDRESS, TlsConfig};
pub use crate::consumer::{Consumer, ConsumerBuilder, Delivered, Output, Pulled};
pub use crate::error::{ClientError, RetryClass, reason};
pub use crate::error_details::{ErrorDetails, TlsMismatch};
pub use crate::kv::{Bucket, EntryDetails, Watch, WatchEvent, WatchFrom};
pub use crate::lock::Lock;
pub use crate::message::{Expect, Message, StoredMessage};
pub use crate::model::Codec;
pub use crate::model::access::{ApiKey, KeyError};
pub use crate::model::batch::{RecordFields, RecordView};
pub use crate::model::limits::{DUPLICATE_WINDOW_DEFAULT_US, REPLICAS_MAX, SHARDS_MAX};
pub use crate::model::rollup::Rollup;
pub use crate::publisher::{BatchReceipt, BatchReport, PendingAck, PubAck, Publisher, PublisherBuilder, WaitReport};
pub use crate::reader::{Fetched, MessageBatch, Messages, ReadEvent, Reader, ReaderBuilder, Start};
pub use crate::settings::{
    AckMode, ConsumerConfig, Discard, PartitionBy, Replay, Retention, Sharing, Source, StreamConfig,
};
#[cfg(feature = "opentelemetry")]
pub use crate::telemetry::trace_context;
pub use crate::test_server::TestServer;

#[doc(hidden)]
pub use mainstem_protocol::{backoff, kv::BucketName, model, model::instruction::EXPIRE_DELETE_MARKERS, retry, wire};

/// Another path to the items of the crate root.
#[doc(hidden)]
pub mod current {
    pub use crate::*;
}

/// Compiles the examples in the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct Readme;

/// Compiles the examples in the manual's Rust guide as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/develop/rust.md")]
struct Guide;

/// Compiles the Rust examples in the manual's tracing guide as doc tests.
#[cfg(all(doctest, feature = "opentelemetry"))]
#[doc = include_str!("../../docs/develop/tracing.md")]
struct TracingGuide;
