//! Copies streams, buckets and durable consumers from a running NATS JetStream, and keeps their sequences. The module
//! [`kafka`] does the same for topics.

pub mod kafka;
mod origins;
mod restore_key;
mod settings;
mod source;
mod tls;
mod transfer;

use std::io;
use std::path::PathBuf;

use mainstem_client::{Client, ClientError};

pub use settings::DROPPABLE_SETTINGS;
pub use source::{Source, SourceOptions};

/// Settings of an import.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The number of replicas, instead of the source stream's.
    pub replicas: Option<u32>,
    /// Whether to leave the stream unavailable, so that a later import can catch up with the source.
    pub no_finish: bool,
    /// Whether to check the stream, its consumers and its messages without storing anything.
    pub dry_run: bool,
    /// The [`DROPPABLE_SETTINGS`] that streams and consumers are imported without.
    pub drop_settings: Vec<String>,
    /// Whether a Kafka topic may exceed its `retention.bytes`, which then deletes its oldest records.
    pub trim: bool,
    /// All streams of this run. A source that is neither among them nor in the cluster causes a warning.
    pub streams: Vec<String>,
}

/// The position of a running import.
#[derive(Debug)]
#[non_exhaustive]
pub struct Progress {
    pub sequence: u64,
    pub last_sequence: u64,
}

/// The result of a successful import.
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// A dry run found no problem.
    Supported { messages: u64 },
    /// An earlier import finished, and the source has no newer messages.
    AlreadyImported,
    /// The messages were copied, and the stream is still unavailable.
    Copied { last_sequence: u64 },
    /// The stream is complete and available.
    Imported {
        last_sequence: u64,
        messages: u64,
        consumers: usize,
    },
}

/// A failed import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("invalid URL: {0}")]
    InvalidUrl(#[source] io::Error),
    #[error("invalid credentials: {0}")]
    InvalidCredentials(#[source] io::Error),
    #[error("{0}: {1}")]
    File(PathBuf, #[source] io::Error),
    #[error("cannot read from NATS: {0}")]
    Source(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the source has received messages since the import finished")]
    AlreadyFinished,
    #[error("the source is still receiving messages")]
    StillReceiving,
    #[error("its source {0:?} is offline or lags in NATS, so its position is unknown")]
    SourcePositionUnknown(String),
    /// The problems that a dry run has found.
    #[error("{}", .0.join("\n"))]
    Unsupported(Vec<String>),
    /// The cluster rejected the final message count, because the source is still deleting messages.
    #[error(transparent)]
    StillDeleting(ClientError),
}

/// Imports one stream, or resumes its import. The source is only read. `on_progress` is called every few seconds.
/// `on_warning` receives each way in which the imported stream will differ from the source.
pub async fn import(
    client: &Client,
    source: &Source,
    name: &str,
    options: &Options,
    on_progress: impl Fn(Progress),
    on_warning: impl Fn(String),
) -> Result<Outcome, Error> {
    transfer::Transfer::run(client, source, name, options, &on_progress, &on_warning).await
}
