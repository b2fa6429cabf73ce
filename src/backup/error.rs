//! The error of a backup operation.

use std::io;

use mainstem_client::ClientError;
use mainstem_objects::StoreError;

use super::manifest::{FORMAT, NAME_LENGTH_MAX};
use super::{Damage, Location, RunId};

/// A failed backup operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("use 1 to {NAME_LENGTH_MAX} letters, digits, '_' or '-'")]
    InvalidName,
    #[error(transparent)]
    Setup(#[from] super::SetupError),
    #[error("cannot create {0}: {1}")]
    Create(Location, #[source] io::Error),
    #[error("{0} is not a directory")]
    NoDirectory(Location),
    #[error("cannot {action} {key} in {location}: {source}")]
    Store {
        action: &'static str,
        key: String,
        location: Location,
        source: StoreError,
    },
    #[error("invalid object key: {0:?}")]
    InvalidKey(String),
    #[error("{0} does not list an object that was just written")]
    InconsistentListing(Location),
    #[error("the lease in {0} could not be renewed in time")]
    LeaseLost(Location),
    #[error("another backup run holds {0}")]
    Busy(String),
    #[error("the operation was stopped")]
    Stopped,
    #[error("{key} has backup format {format}, and this release supports formats up to {FORMAT}")]
    UnsupportedFormat { key: String, format: u32 },
    #[error("the backup is damaged: {0}")]
    Damaged(#[from] Damage),
    /// A prune deleted no data object, because the manifest of this run is damaged.
    #[error("the backup is damaged: {1}")]
    PruneBlocked(RunId, #[source] Damage),
    /// A prune deleted nothing, because every run of this backup that would remain has a damaged object.
    #[error("the backup is damaged: {1}")]
    NoIntactRun(String, #[source] Damage),
    #[error("{0} holds no complete backup run")]
    NoRuns(Location),
    #[error("an encryption key must be 32 random bytes in base64")]
    InvalidEncryptionKey,
    #[error("{0} is encrypted, and no encryption key was given")]
    KeyRequired(Location),
    #[error("{0} is encrypted with another key")]
    WrongKey(Location),
    #[error("{0} holds an unencrypted backup")]
    NotEncrypted(Location),
    #[error("the new encryption key is the same as the current one")]
    SameKey,
    #[error("the backup is damaged, and has no usable copy of its data key: {0}")]
    DataKeyLost(#[source] Damage),
    #[error("no stream or bucket matches {0}")]
    NoMatch(String),
    #[error("namespace {0} has no streams to back up")]
    NoStreams(String),
    #[error("the selected run has no users")]
    NoUsers,
    #[error("the server ended the export before it was complete")]
    ExportEnded,
    #[error(
        "messages were replaced during every export, and the server does not support snapshots; upgrade the cluster"
    )]
    Inconsistent,
    #[error("the settings of {0} kept changing during the run")]
    SettingsChanged(String),
    #[error("{shard}: {source}")]
    Export { shard: String, source: Box<Error> },
    /// A restore failed after it had created the stream. Repeating the restore resumes it.
    #[error("{source}")]
    PartlyRestored {
        namespace: String,
        name: String,
        source: Box<Error>,
    },
}

impl Error {
    /// Returns whether the location cannot be used with the given encryption key, or without one.
    pub fn is_key_failure(&self) -> bool {
        matches!(
            self,
            Error::KeyRequired(_) | Error::WrongKey(_) | Error::NotEncrypted(_) | Error::DataKeyLost(_)
        )
    }

    /// Returns whether the location has run out of space.
    pub fn is_storage_full(&self) -> bool {
        let is_full =
            |error: &io::Error| [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind());
        if let Error::Export { source, .. } = self {
            return source.is_storage_full();
        }
        matches!(self, Error::Store { source: StoreError::Io(error), .. } if is_full(error))
    }
}
