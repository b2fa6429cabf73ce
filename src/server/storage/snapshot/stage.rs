//! Receives a snapshot into table files under `incoming/GROUP/`, where it is invisible to readers.
//!
//! Completed files survive a lost connection or a restart. A new attempt, from the same or a different sender, starts
//! by comparing the sender's list of snapshot chunks with the local data. A staged file is reused if all of its chunks
//! are in the list. Matching chunks of the replica's own state are also reused: batches stay in place, and index
//! records are copied. Only the remaining chunks are transferred.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::export::ExportedShards;
use super::pieces::{ExportPosition, ExportRange, intersect_ranges, merge_ranges};
use super::staged_file::{CheckedPiece, StagedFile, TOC_SUFFIX, TableOptions, TableWriter, is_intact};
use crate::datadir::identity;
use crate::model::{GroupId, ShardId};
use crate::state::StateDb;

pub(crate) const INCOMING_DIR: &str = "incoming";
pub(crate) const INSTALL_FILE: &str = "INSTALL";
/// How long the files of an interrupted transfer are kept.
pub(crate) const STAGED_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Error returned when a snapshot cannot be staged. The applied state is unchanged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StageError {
    /// The received data is malformed or corrupt.
    #[error("invalid snapshot data: {0}")]
    Rejected(String),
    /// The transfer was interrupted.
    #[error("the transfer ended early")]
    Interrupted,
    #[error("cannot write the received snapshot: {0}")]
    Io(String),
    #[error("a snapshot of {0} is already being received")]
    Busy(GroupId),
}

pub(crate) fn io_error(e: impl std::fmt::Display) -> StageError {
    StageError::Io(e.to_string())
}

/// Exclusive access to a group's directory in `incoming/`.
pub(crate) struct IncomingDir {
    pub db: StateDb,
    pub group: GroupId,
    pub dir: PathBuf,
}

impl IncomingDir {
    fn new(db: &StateDb, group: GroupId) -> Result<Self, StageError> {
        let dir = db.incoming().join(group.to_string());
        let mut receiving = db.0.receiving.lock();
        fs::create_dir_all(&dir).map_err(io_error)?;
        // After a failed installation, the next start needs the files unchanged.
        if install_started(&dir) || !receiving.insert(group) {
            return Err(StageError::Busy(group));
        }
        Ok(Self {
            db: db.clone(),
            group,
            dir,
        })
    }
}

impl std::fmt::Debug for IncomingDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incoming")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl Drop for IncomingDir {
    fn drop(&mut self) {
        self.db.0.receiving.lock().remove(&self.group);
    }
}

/// Returns whether an installation from this directory has started. Assumes that it has if the check fails.
fn install_started(dir: &Path) -> bool {
    !matches!(dir.join(INSTALL_FILE).try_exists(), Ok(false))
}

pub(crate) fn remove_dir(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove a staged snapshot; will retry");
    }
}

/// The result of receiving one set of requested key ranges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Received {
    /// Number of records received intact.
    pub records: u64,
    /// Ranges that were corrupted in transit and must be resent, sorted and merged.
    pub resend: Vec<ExportRange>,
}

/// The result of verifying the staged files.
#[derive(Debug)]
pub enum Finish {
    Complete(StagedGroup),
    /// Some files were corrupt, and these ranges must be resent. The ranges are sorted and merged.
    Resend(Staging, Vec<ExportRange>),
}

/// A snapshot that is being received. Dropping it keeps the completed files on disk.
#[derive(Debug)]
pub struct Staging {
    pub(crate) incoming: IncomingDir,
    pub(crate) shards: ExportedShards,
    pub(crate) files: Vec<StagedFile>,
    next_file: u32,
    /// Start position of every known snapshot chunk. Each chunk extends to the start of the next.
    pub(crate) starts: BTreeSet<ExportPosition>,
    /// Ranges of local batches that match the snapshot and stay in place.
    pub(crate) kept: Vec<ExportRange>,
    /// The shards that may contain the kept batches.
    pub(crate) kept_shards: BTreeSet<ShardId>,
}

/// A snapshot that is complete and durable, but not yet installed.
#[derive(Debug)]
pub struct StagedGroup {
    pub(crate) incoming: IncomingDir,
    pub(crate) shards: ExportedShards,
    pub(crate) files: Vec<StagedFile>,
    /// Ranges of local batches that stay in place, sorted and merged.
    pub(crate) kept: Vec<ExportRange>,
    /// The shards that may contain the kept batches.
    pub(crate) kept_shards: BTreeSet<ShardId>,
    /// The number of records in the files.
    pub records: u64,
    /// Total size of those records in transfer format.
    pub bytes: u64,
}

impl StagedGroup {
    /// The IDs of the group's shards.
    pub fn shard_ids(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.shards.keys().copied()
    }

    /// The number of shards in the group.
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Deletes the staged files without installing them.
    pub fn discard(self) {
        remove_dir(&self.incoming.dir);
    }
}

impl Staging {
    /// Starts or resumes receiving a snapshot with these shards. Verifies every file left by an earlier attempt.
    pub fn open(db: &StateDb, group: GroupId, shards: ExportedShards) -> Result<Self, StageError> {
        let incoming = IncomingDir::new(db, group)?;
        let mut files = Vec::new();
        let mut others = Vec::new();
        let mut next_file = 0;
        for entry in fs::read_dir(&incoming.dir).map_err(io_error)? {
            let name = entry.map_err(io_error)?.file_name().to_string_lossy().into_owned();
            let number = name.split('.').next().and_then(|n| n.parse::<u32>().ok());
            next_file = next_file.max(number.map_or(0, |n| n + 1));
            others.push(name);
        }
        others.sort();
        for note in others.iter().filter(|name| name.ends_with(TOC_SUFFIX)) {
            let name = note.trim_end_matches(TOC_SUFFIX);
            let text = fs::read_to_string(incoming.dir.join(note)).unwrap_or_default();
            match StagedFile::parse(name, &text) {
                Some(file) if is_intact(&incoming.dir, &file) => files.push(file),
                Some(_) | None => {
                    tracing::warn!(%group, name, "a staged snapshot file is corrupt and will be received again");
                }
            }
        }
        let kept: HashSet<String> = files.iter().flat_map(|f| [f.name.clone(), f.toc_name()]).collect();
        for name in others.iter().filter(|name| !kept.contains(*name)) {
            fs::remove_file(incoming.dir.join(name)).map_err(io_error)?;
        }
        Ok(Self {
            incoming,
            shards,
            files,
            next_file,
            starts: BTreeSet::new(),
            kept: Vec::new(),
            kept_shards: BTreeSet::new(),
        })
    }

    /// Returns whether this node has staged files or applied state for the group, which could make part of the transfer
    /// unnecessary.
    pub fn has_local_data(&self) -> bool {
        let db = &self.incoming.db;
        !self.files.is_empty() || db.applied_index(self.incoming.group).is_some()
    }

    /// Deletes all staged files.
    pub fn discard(self) {
        remove_dir(&self.incoming.dir);
    }

    /// Returns the total size of the completed files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|f| f.bytes).sum()
    }

    pub(crate) fn writer<'o>(&self, options: &'o TableOptions) -> TableWriter<'o> {
        TableWriter::new(options, &self.incoming.dir, self.next_file)
    }

    pub(crate) fn collect_files(&mut self, writer: TableWriter<'_>) {
        self.next_file = writer.next;
        self.files.extend(writer.done);
    }

    /// Receives the snapshot chunks that cover `wanted`. `next` must yield them in order, each with its CRC-32, then
    /// `None`. If `next` fails, the chunks received so far are kept. Blocks, so do not call it from an async task.
    pub fn receive(
        &mut self,
        wanted: &[ExportRange],
        mut next: impl FnMut() -> Result<Option<(u32, Bytes)>, StageError>,
    ) -> Result<Received, StageError> {
        let options = TableOptions::new();
        let mut writer = self.writer(&options);
        let mut gaps = Gaps::default();
        let mut records = 0;
        let result = loop {
            let (crc, data) = match next() {
                Ok(Some(chunk)) => chunk,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            };
            if crc != crc32fast::hash(&data) {
                tracing::warn!(group = %self.incoming.group, "a snapshot piece was corrupted in transit and will be resent");
                gaps.damaged();
                continue;
            }
            let put = CheckedPiece::new(self.incoming.group, &self.shards, data).and_then(|piece| {
                if gaps.last.as_ref().is_some_and(|last| *last >= piece.from) {
                    return Err(StageError::Rejected("pieces are out of order".into()));
                }
                for (key, _) in piece
                    .records
                    .iter()
                    .filter(|(_, value)| value == crate::format::record::MARKER)
                {
                    self.incoming.db.check_marker(self.incoming.group, key)?;
                }
                writer.put(&piece)?;
                Ok(piece)
            });
            match put {
                Ok(piece) => {
                    records += piece.records.len() as u64;
                    gaps.received(&piece);
                    self.starts.insert(piece.from);
                }
                Err(error) => break Err(error),
            }
        };
        let closed = writer.close();
        self.collect_files(writer);
        match result.and(closed) {
            Ok(()) => Ok(Received {
                records,
                resend: intersect_ranges(&merge_ranges(gaps.end()), wanted),
            }),
            Err(error) => {
                // The disk may be full, so free the space.
                if matches!(error, StageError::Io(_)) {
                    self.files.clear();
                    remove_dir(&self.incoming.dir);
                }
                Err(error)
            }
        }
    }

    /// Verifies the CRC of every staged file. Blocks, so do not call it from an async task.
    pub fn finish(mut self) -> Result<Finish, StageError> {
        let dir = self.incoming.dir.clone();
        let mut again = Vec::new();
        let (starts, group) = (&self.starts, self.incoming.group);
        self.files.retain(|file| {
            if is_intact(&dir, file) {
                return true;
            }
            tracing::warn!(%group, name = file.name, "a staged snapshot file is corrupt and will be received again");
            again.extend(file.pieces.iter().map(|(place, _)| ExportRange {
                from: place.clone(),
                to: starts.range(place.after()..).next().cloned(),
            }));
            file.remove(&dir);
            false
        });
        if !again.is_empty() {
            return Ok(Finish::Resend(self, merge_ranges(again)));
        }
        identity::sync_dir(&dir).map_err(io_error)?;
        Ok(Finish::Complete(StagedGroup {
            records: self.files.iter().map(|f| f.records).sum(),
            bytes: self.bytes(),
            incoming: self.incoming,
            shards: self.shards,
            files: self.files,
            kept: self.kept,
            kept_shards: self.kept_shards,
        }))
    }
}

/// Tracks the key ranges of snapshot chunks that were dropped because of a CRC mismatch.
#[derive(Default)]
struct Gaps {
    /// The last record received.
    last: Option<ExportPosition>,
    open: Option<ExportPosition>,
    gaps: Vec<ExportRange>,
}

impl Gaps {
    fn damaged(&mut self) {
        let from = || {
            self.last
                .as_ref()
                .map_or_else(ExportPosition::start, ExportPosition::after)
        };
        self.open = Some(self.open.take().unwrap_or_else(from));
    }

    fn received(&mut self, piece: &CheckedPiece) {
        if let Some(from) = self.open.take() {
            self.gaps.push(ExportRange {
                from,
                to: Some(piece.from.clone()),
            });
        }
        self.last = Some(piece.last());
    }

    fn end(mut self) -> Vec<ExportRange> {
        self.gaps.extend(self.open.map(|from| ExportRange { from, to: None }));
        self.gaps
    }
}

impl StateDb {
    pub(crate) fn incoming(&self) -> PathBuf {
        let state = self.0.db.path();
        state.parent().unwrap_or(state).join(INCOMING_DIR)
    }

    /// Receives a complete snapshot in one pass, discarding any files from earlier attempts. `next` must yield the
    /// chunks in order, then `None`. Blocks, so do not call it from an async task.
    pub fn stage_group(
        &self,
        group: GroupId,
        shards: ExportedShards,
        mut next: impl FnMut() -> Result<Option<Bytes>, StageError>,
    ) -> Result<StagedGroup, StageError> {
        let mut staging = Staging::open(self, group, shards)?;
        for file in staging.files.drain(..) {
            file.remove(&staging.incoming.dir);
        }
        let with_crc = |data: Bytes| (crc32fast::hash(&data), data);
        staging.receive(&[ExportRange::everything()], || Ok(next()?.map(with_crc)))?;
        match staging.finish()? {
            Finish::Complete(staged) => Ok(staged),
            Finish::Resend(..) => Err(StageError::Io("a staged file failed verification".into())),
        }
    }

    /// Deletes the files of transfers that have been idle for at least `idle_for`.
    pub fn sweep_incoming(&self, idle_for: Duration) {
        let Ok(entries) = fs::read_dir(self.incoming()) else {
            return;
        };
        // Hold the lock throughout, so that no transfer starts writing to a directory that is being removed.
        let receiving = self.0.receiving.lock();
        let active: BTreeSet<String> = receiving.iter().map(GroupId::to_string).collect();
        for dir in entries.flatten() {
            let name = dir.file_name().to_string_lossy().into_owned();
            let path = dir.path();
            if active.contains(&name) || install_started(&path) {
                continue;
            }
            let touched = last_modified(&path);
            let idle = touched.and_then(|at| SystemTime::now().duration_since(at).ok());
            if idle.is_some_and(|idle| idle >= idle_for) {
                tracing::info!(dir = %path.display(), "removing an incomplete snapshot");
                remove_dir(&path);
            }
        }
    }
}

/// Returns the latest modification time of a directory and its files.
fn last_modified(dir: &Path) -> Option<SystemTime> {
    let of = |path: &Path| fs::metadata(path).and_then(|meta| meta.modified()).ok();
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| of(&file.path())).chain(of(dir)).max()
}

#[cfg(test)]
mod tests;
