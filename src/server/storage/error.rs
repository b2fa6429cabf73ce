//! Storage error types.

use std::path::PathBuf;

use crate::base::RetryClass;
use crate::model::{GroupId, LogIndex, NodeId};

/// One of the two databases of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Area {
    /// Raft entries and votes.
    Log,
    /// Applied state.
    State,
}

impl Area {
    /// Returns the name of the database's directory.
    pub fn as_str(self) -> &'static str {
        match self {
            Area::Log => "log",
            Area::State => "state",
        }
    }
}

impl std::fmt::Display for Area {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The fatal error, such as a failed fsync, that stopped ("poisoned") the store. All later writes fail with it, until a
/// restart verifies the data again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("storage stopped: {what} failed: {detail}; no further writes are accepted, restart the node")]
pub struct Poison {
    /// The storage operation that failed.
    pub what: &'static str,
    /// The error message from RocksDB or the operating system.
    pub detail: String,
}

/// Error returned by an operation on an open store.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// A record on disk is corrupt. Its contents are never returned, and the store keeps a report of the corruption.
    #[error("damaged data in {area}/: {kind} {key}: {detail}")]
    Corrupt {
        area: Area,
        /// The kind of key, from `Key::kind`.
        kind: &'static str,
        key: String,
        detail: String,
    },
    /// A required Raft log entry is missing.
    #[error("the log of {group} has no entry {index}, although it is above the purge marker")]
    Hole { group: GroupId, index: LogIndex },
    /// The requested log entry has already been purged.
    #[error("entry {index} of {group} is purged (up to {purged})")]
    Purged {
        group: GroupId,
        index: LogIndex,
        purged: LogIndex,
    },
    /// An append would leave a gap in the Raft log, or overwrite an entry that was not truncated first.
    #[error("{group}: cannot append entry {index}, the next index is {expected}")]
    Gap {
        group: GroupId,
        index: LogIndex,
        expected: LogIndex,
    },
    /// The write was addressed to a quarantined group.
    #[error("{0} is in quarantine and cannot be written to")]
    Quarantined(GroupId),
    /// The store has stopped after a fatal error.
    #[error(transparent)]
    Poisoned(#[from] Poison),
    /// A previous replica of the group is shutting down and still writing.
    #[error("the previous replica of {0} on this node is still shutting down")]
    Busy(GroupId),
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
    /// RocksDB failed a read.
    #[error("storage engine, {what}: {detail}")]
    Engine { what: &'static str, detail: String },
}

impl StorageError {
    /// Returns the retry class, which says whether a failed write may have taken effect. For example, the data may be
    /// on disk even though its fsync failed.
    pub fn retry_class(&self) -> RetryClass {
        match self {
            StorageError::Poisoned(_) | StorageError::Engine { .. } => RetryClass::MayHaveHappened,
            StorageError::Corrupt { .. }
            | StorageError::Hole { .. }
            | StorageError::Purged { .. }
            | StorageError::Gap { .. }
            | StorageError::Quarantined(_)
            | StorageError::Busy(_)
            | StorageError::Closed => RetryClass::DidNotHappen,
        }
    }
}

pub(super) const FOLDER_MISSING: &str = "the directory is missing";

/// Error returned when a data directory cannot be opened. Each message states the cause and the next step.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{dir:?} is in use by process {pid}; stop that process or choose another --data-dir")]
    Locked { dir: PathBuf, pid: String },
    #[error(
        "{dir:?} was written in data format {found}, but this binary supports formats up to {known}; run the newer \
         binary, because the format cannot be downgraded"
    )]
    NewerFormat { dir: PathBuf, found: u32, known: u32 },
    #[error("{dir:?} belongs to node {found}, but this node is {expected}; correct the node id or the --data-dir")]
    OtherNode {
        dir: PathBuf,
        expected: NodeId,
        found: NodeId,
    },
    #[error("{dir:?} is not empty and not a Mainstem data directory ({why}); choose another --data-dir")]
    NotADataDir { dir: PathBuf, why: String },
    #[error(
        "the log is damaged: {what} ({file:?}). Acknowledged data or a vote may be missing, so this node must not \
         vote or acknowledge writes again. Nothing was changed. If other nodes hold the data, replace this node \
         with a new, empty one. If this is the only copy, restore a copy of the directory if you have one"
    )]
    LogDamaged { what: String, file: PathBuf },
    #[error(
        "the applied state is damaged: {what} ({file:?}{}). The log is intact. Nothing was changed. Rebuild the \
         state from another replica. If this is the only copy, restore a copy of the directory if you have one",
        groups_suffix(groups)
    )]
    StateDamaged {
        what: String,
        file: PathBuf,
        /// The affected groups, if they are known.
        groups: Vec<GroupId>,
    },
    #[error(
        "cannot open {dir:?}: {what}: {detail}. This does not indicate damaged data. Fix the cause (permissions, \
         free space, device) and restart. If the device is no longer readable, replace the node with a new one that \
         has an empty directory"
    )]
    Io {
        dir: PathBuf,
        what: &'static str,
        detail: String,
    },
}

impl OpenError {
    /// Returns whether an entire database is missing, which suggests an unmounted volume rather than corruption.
    pub fn is_missing(&self) -> bool {
        match self {
            OpenError::LogDamaged { what, .. } | OpenError::StateDamaged { what, .. } => what == FOLDER_MISSING,
            OpenError::Locked { .. }
            | OpenError::NewerFormat { .. }
            | OpenError::OtherNode { .. }
            | OpenError::NotADataDir { .. }
            | OpenError::Io { .. } => false,
        }
    }

    /// Returns whether the error means corruption rather than a setup problem. The server exits with code 6 on
    /// corruption.
    pub fn is_damage(&self) -> bool {
        match self {
            OpenError::LogDamaged { .. } | OpenError::StateDamaged { .. } => true,
            OpenError::Locked { .. }
            | OpenError::NewerFormat { .. }
            | OpenError::OtherNode { .. }
            | OpenError::NotADataDir { .. }
            | OpenError::Io { .. } => false,
        }
    }
}

fn groups_suffix(groups: &[GroupId]) -> String {
    if groups.is_empty() {
        return String::new();
    }
    let list: Vec<String> = groups.iter().take(20).map(ToString::to_string).collect();
    let more = if groups.len() > 20 { ", …" } else { "" };
    format!("; groups {}{more}", list.join(", "))
}
