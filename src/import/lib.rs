//! Copies streams, buckets and durable consumers from a running NATS JetStream, and keeps their sequences.

mod source;
mod transfer;

use std::io;
use std::path::PathBuf;

use mainstem_client::{Client, ClientError};

pub use source::{Source, SourceOptions};

/// Settings of an import.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The number of replicas, instead of the source stream's.
    pub replicas: Option<u32>,
    /// Whether to leave the stream unavailable, so that a later import can catch up with the source.
    pub no_finish: bool,
    /// Whether to check only that the settings of the stream and its consumers are supported.
    pub dry_run: bool,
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
    /// A dry run found the settings to be supported. It did not check the messages.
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
    /// The cluster rejected the final message count, because the source is still deleting messages.
    #[error(transparent)]
    StillDeleting(ClientError),
}

/// Imports one stream, or resumes its import. The source is only read. `on_progress` is called every few seconds.
pub async fn import(
    client: &Client,
    source: &Source,
    name: &str,
    options: &Options,
    on_progress: impl Fn(Progress),
) -> Result<Outcome, Error> {
    transfer::Transfer::run(client, source, name, options, &on_progress).await
}
