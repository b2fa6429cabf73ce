//! Copies topics from a running Kafka cluster, and keeps their offsets and the commits of their groups.

mod batches;
mod connection;
mod fetch;
mod groups;
mod members;
mod rebatch;
mod run;
mod security;
mod settings;
mod source;
mod transfer;

use kafka_protocol::ResponseError;
use mainstem_client::{Client, ClientError};

pub use self::security::{Login, Mechanism, SourceOptions};
pub use self::source::Source;
use crate::Options;

/// A report about one topic.
#[derive(Debug)]
pub enum Event {
    /// Is sent every few seconds.
    Progress(Progress),
    /// The last event of the topic.
    Ended(Result<Outcome, Error>),
}

/// The position of a running import, in offsets of all partitions.
#[derive(Debug)]
#[non_exhaustive]
pub struct Progress {
    pub copied: u64,
    pub total: u64,
}

/// The result of a successful import.
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// A dry run found no problem.
    Supported { records: u64, groups: usize },
    /// An earlier import finished, and the source has no newer records or commits.
    AlreadyImported,
    /// The records were copied, and the stream is still unavailable.
    Copied,
    /// The stream is complete and available.
    Imported { partitions: usize, groups: usize },
}

/// A failed import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An address, a certificate, a key or the name of a setting in the options is invalid.
    #[error("{0}")]
    InvalidOption(String),
    /// A failure of the source that a retry can overcome.
    #[error("cannot read from Kafka: {0}")]
    Unavailable(String),
    /// A failure of the source that a retry would repeat.
    #[error("cannot read from Kafka: {0}")]
    Source(String),
    #[error("cannot trust the certificate of {0}: {1}")]
    Certificate(String, rustls::CertificateError),
    #[error("the source has no such topic")]
    UnknownTopic,
    #[error("the source has received records since the import finished")]
    AlreadyFinished,
    /// The way in which a group has used the source after the stream became available.
    #[error("the import has finished, but {0}")]
    GroupDiffers(String),
    /// The reason for which the import cannot finish yet.
    #[error("the source is still in use: {0}")]
    InUse(String),
    /// Each obstacle to the import.
    #[error("{}", .0.join("\n"))]
    Unsupported(Vec<String>),
}

/// Converts an error code of Kafka.
fn check(code: i16, what: &str) -> Result<(), Error> {
    match ResponseError::try_from_code(code) {
        None => Ok(()),
        Some(error) if error.is_retriable() => Err(Error::Unavailable(format!("{what}: {error}"))),
        Some(error) => Err(Error::Source(format!("{what}: {error}"))),
    }
}

/// Imports the topics in `options.streams`, or resumes their imports. The source is only read. An error concerns all topics
/// that have not ended.
pub async fn import(
    client: &Client,
    source: &Source,
    options: &Options,
    on_event: impl Fn(&str, Event),
) -> Result<(), Error> {
    run::run(client, source, options, &on_event).await
}
