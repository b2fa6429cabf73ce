//! The complete API, whose types can gain fields and variants in a later release.
//!
//! Start with [`Client`], which manages streams and opens a [`Publisher`], [`Reader`], [`Consumer`] or key-value
//! [`Bucket`].
//!
//! ```no_run
//! use mainstem_client::current::{Client, ClientError, Message, Start, StreamConfig};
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
pub use crate::test_server::TestServer;

#[doc(hidden)]
pub use mainstem_protocol::{backoff, kv::BucketName, model, model::instruction::EXPIRE_DELETE_MARKERS, retry, wire};
