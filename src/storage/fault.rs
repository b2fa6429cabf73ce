//! Classifies errors: this is the only place that decides whether data is damaged.
//!
//! A node of a cluster gives damaged data up for good. So only a failed check counts: a wrong checksum, a gap, a file
//! that must exist and does not. An error that only says that something could not be read or written at the moment (no
//! space, no permission, a network disk that does not answer, an unreadable sector) is a system error, whatever its
//! number.

use std::fs;
use std::io;
use std::path::Path;

use rocksdb::ErrorKind;

use super::error::{Poison, StorageError};

/// The cause of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The bytes are not what was written, or files are missing.
    Damage,
    /// The system could not read or write.
    System,
}

/// Classifies an error of the engine.
pub(super) fn of_engine(error: &rocksdb::Error) -> Fault {
    judge(error.kind(), error.as_ref())
}

fn judge(kind: ErrorKind, text: &str) -> Fault {
    let failed_check = match kind {
        ErrorKind::Corruption => true,
        ErrorKind::IOError | ErrorKind::NotFound => text.contains("No such file"),
        // RocksDB reports a missing `CURRENT`, and a manifest that has lost its end, in this way. Other errors of this
        // kind mean that our own settings are invalid.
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
    match failed_check {
        true => Fault::Damage,
        false => Fault::System,
    }
}

impl Poison {
    /// Classifies the step that stopped the store. A compaction may find a damaged file before any reader does; then
    /// the error appears at a write.
    pub(super) fn fault(&self) -> Fault {
        match self.detail.starts_with("Corruption") {
            true => Fault::Damage,
            false => Fault::System,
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

/// Whether the folder exists and holds anything: a volume that is not mounted leaves an empty one. An error while checking does not mean that it is missing.
pub(super) fn has_folder(dir: &Path) -> io::Result<bool> {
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

    /// Error texts from the engine (11.8).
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
            io("an error of tomorrow"),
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
            assert_eq!(judge(kind, &text), fault, "{text}");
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
