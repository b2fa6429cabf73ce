//! The API of release 0.2.0, as a layer over [`current`]. Add nothing to it.

#[macro_use]
mod convert;
mod client;
mod consumer;
mod error;
mod kv;
mod messages;
mod publisher;
mod reader;
mod settings;

pub use self::client::{Client, ClusterEvents, ShardExport};
pub use self::consumer::{Consumer, ConsumerBuilder, Delivered, Pulled};
pub use self::error::ClientError;
pub use self::kv::{Bucket, BucketSettings, Lock, Watch};
pub use self::messages::proto;
pub use self::publisher::{BatchReceipt, BatchReport, PendingAck, PubAck, Publisher, PublisherBuilder, WaitReport};
pub use self::reader::{Fetched, ReadEvent, Reader, ReaderBuilder};
pub use self::settings::{ConsumerConfig, StreamConfig};
use crate::current;
pub use crate::current::{
    AckMode, ApiKey, ClientConfig, Codec, DEFAULT_ADDRESS, DUPLICATE_WINDOW_DEFAULT_US, Discard, Entry, EntryDetails,
    Expect, Expectations, KeyError, Message, MessageBatch, Messages, PartitionBy, Purge, REPLICAS_MAX, RecordFields,
    RecordView, Replay, Retention, RetryClass, Rollup, SHARDS_MAX, Sharing, Source, Start, StoredMessage, Target,
    TlsConfig, WatchEvent, WatchFrom, reason,
};
