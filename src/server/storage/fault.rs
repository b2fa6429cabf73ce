//! Classifies errors as corruption or as system errors. No other module makes this decision.
//!
//! A cluster node abandons corrupt data permanently, so only a failed integrity check counts as corruption: a wrong
//! checksum, a gap, or a missing file. Any failure to read or write is a system error, regardless of its error code.
//! Examples of system errors are a full disk, missing permissions, an unresponsive network disk and an unreadable
//! sector.

use std::fs;
use std::io;
use std::path::Path;

use rocksdb::ErrorKind;

use super::error::{Poison, StorageError};

/// The cause of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Data is corrupt or files are missing.
    Damage,
    /// An I/O operation failed.
    System,
}

/// Classifies a RocksDB error.
pub(super) fn of_engine(error: &rocksdb::Error) -> Fault {
    classify(error.kind(), error.as_ref())
}

/// Classifies an error from reading bytes that are known to have been fsynced.
pub(super) fn of_read(error: &io::Error) -> Fault {
    if [io::ErrorKind::NotFound, io::ErrorKind::UnexpectedEof].contains(&error.kind()) {
        Fault::Damage
    } else {
        Fault::System
    }
}

/// RocksDB's C API reports errors only as text, without the subcode or `errno`.
fn classify(kind: ErrorKind, text: &str) -> Fault {
    let failed_check = match kind {
        ErrorKind::Corruption => true,
        ErrorKind::IOError | ErrorKind::NotFound => text.contains("No such file"),
        // This is how RocksDB reports a missing `CURRENT` file or a truncated manifest. Any other error of this kind
        // means that our options are invalid.
        ErrorKind::InvalidArgument => ["create_if_missing is false", "Column famil"]
            .iter()
            .any(|words| text.contains(words)),
        // An older binary may find data from a newer one.
        ErrorKind::NotSupported
        | ErrorKind::Aborted
        | ErrorKind::Busy
        | ErrorKind::Expired
        | ErrorKind::Incomplete
        | ErrorKind::MergeInProgress
        | ErrorKind::ShutdownInProgress
        | ErrorKind::TimedOut
        | ErrorKind::TryAgain
        | ErrorKind::CompactionTooLarge
        | ErrorKind::ColumnFamilyDropped
        | ErrorKind::Unknown => false,
    };
    if failed_check { Fault::Damage } else { Fault::System }
}

impl Poison {
    /// Classifies the fatal error that stopped the store. It can be corruption: if a background compaction finds a
    /// corrupt file, RocksDB reports that on the next write. Like `rocksdb::Error::kind`, this relies on the prefix of
    /// the text.
    pub(super) fn fault(&self) -> Fault {
        if self.detail.starts_with("Corruption") {
            Fault::Damage
        } else {
            Fault::System
        }
    }
}

impl StorageError {
    pub(super) fn fault(&self) -> Fault {
        match self {
            StorageError::Corrupt { .. } | StorageError::Hole { .. } => Fault::Damage,
            StorageError::Poisoned(poison) => poison.fault(),
            StorageError::Purged { .. }
            | StorageError::Gap { .. }
            | StorageError::Quarantined(_)
            | StorageError::Busy(_)
            | StorageError::Closed
            | StorageError::Engine { .. } => Fault::System,
        }
    }
}

/// Returns whether the directory exists and is not empty. The contents matter because an unmounted volume leaves an
/// empty directory. An I/O error is returned as an error, and does not count as a missing directory.
pub(super) fn is_nonempty_dir(dir: &Path) -> io::Result<bool> {
    match fs::metadata(dir) {
        Ok(found) => Ok(found.is_dir() && fs::read_dir(dir)?.next().is_some()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{GroupId, LogIndex};

    /// The messages are those of RocksDB 11.8.
    #[test]
    fn only_a_failed_check_is_damage() {
        const READ: &str = "IO error: While pread offset 0 len 4096: /data/log/000012.sst: ";
        let io = |why: &str| (ErrorKind::IOError, format!("{READ}{why}"), Fault::System);
        let table = [
            io("Input/output error"),
            io("Stale file handle"),
            io("Connection timed out"),
            io("Remote I/O error"),
            io("No such device"),
            io("Transport endpoint is not connected"),
            io("Host is down"),
            io("Disk quota exceeded"),
            io("Read-only file system"),
            io("Permission denied"),
            io("Too many open files"),
            io("an unknown future error"),
            (ErrorKind::IOError, "IO error: Stale file handle".into(), Fault::System),
            (
                ErrorKind::IOError,
                "IO error: No space left on device: While appending to file: /data/state/MANIFEST-000005: No space left on device".into(),
                Fault::System,
            ),
            (
                ErrorKind::IOError,
                "IO error: No such file or directory: While open a file for random read: /data/state/000009.blob: No such \
                 file or directory"
                    .into(),
                Fault::Damage,
            ),
            (
                ErrorKind::Corruption,
                "Corruption: block checksum mismatch: stored = 1, computed = 2".into(),
                Fault::Damage,
            ),
            (
                ErrorKind::InvalidArgument,
                "Invalid argument: /data/log/CURRENT: does not exist (create_if_missing is false)".into(),
                Fault::Damage,
            ),
            (
                ErrorKind::InvalidArgument,
                "Invalid argument: Column family not found: batches".into(),
                Fault::Damage,
            ),
            (
                ErrorKind::InvalidArgument,
                "Invalid argument: Found options incompatible with filesystem: IO error: Input/output error".into(),
                Fault::System,
            ),
            (
                ErrorKind::InvalidArgument,
                "Invalid argument: keep_log_file_num must be greater than 0".into(),
                Fault::System,
            ),
            (
                ErrorKind::NotSupported,
                "Not implemented: File uses a future feature not supported in this version".into(),
                Fault::System,
            ),
            (ErrorKind::Unknown, "Unknown code(99): ".into(), Fault::System),
        ];
        for (kind, text, fault) in table {
            assert_eq!(classify(kind, &text), fault, "{text}");
        }
        let group = GroupId::new(1);
        let poisoned = |detail: &str| {
            StorageError::Poisoned(Poison {
                what: "flushing state/",
                detail: detail.into(),
            })
        };
        let index = LogIndex::new(1);
        for (error, fault) in [
            (StorageError::Hole { group, index }, Fault::Damage),
            (poisoned("Corruption: block checksum mismatch"), Fault::Damage),
            (poisoned("IO error: No space left on device"), Fault::System),
            (StorageError::Busy(group), Fault::System),
            (StorageError::Closed, Fault::System),
        ] {
            assert_eq!(error.fault(), fault, "{error}");
        }
    }
}
