//! Replaces a group's state with a staged snapshot.
//!
//! Installation is fast, because RocksDB ingests the staged files as they are and batches common to both states stay in
//! place. Every step is idempotent. The group's state must not be read, and no log entry may be applied to it, in the
//! meantime.
//!
//! 1. If any local data is kept, flush `state/` so that a crash cannot revert that data. Shards that are sealed for a
//!    move are also kept, because their target group takes over their data on this node, and the snapshot may no longer
//!    contain them.
//! 2. Write and fsync the `INSTALL` file. This is the commit point: the installation will complete, either now or at
//!    the next start.
//! 3. Delete the group's data except for the kept parts, and flush.
//! 4. Ingest hard links to the staged files, or copies if hard links are unavailable.
//! 5. Write and flush each shard's first retained positions and the group's applied index, then remove `INSTALL` and
//!    the staged files.
//!
//! Keeping batches is safe even though entries may be applied between comparison and installation, because the sender
//! has applied those entries too. Those entries can append batches, remove the oldest batches, or rewrite a batch
//! without its deleted records. The snapshot already reflects all of that, so a batch that matched cannot have been
//! rewritten since. Index records can change, so matching index chunks are copied during the comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use rocksdb::{ErrorKind, IngestExternalFileOptions};

use super::export::ExportedShards;
use super::pieces::{ExportPosition, ExportRange, Family};
use super::stage::{INCOMING_DIR, INSTALL_FILE, StagedGroup, remove_dir};
use super::staged_file::unhex;
use crate::datadir::identity;
use crate::error::{Area, StorageError};
use crate::keys::KeyRange;
use crate::machine::port::ShardSink as _;
use crate::model::{GroupId, LogIndex, Sequence, ShardId};
use crate::state::StateDb;
use crate::state::floors::Floors;

/// Stored in place of a group's Raft metadata while its old state is deleted and the snapshot is not fully installed.
const INSTALLING: &[u8] = b"installing";
/// Each attempt waits for a flush, so retries need no delay.
const INGEST_ATTEMPTS_MAX: u32 = 20;

/// The contents of the `INSTALL` file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Manifest {
    group: GroupId,
    applied: LogIndex,
    marker: Vec<u8>,
    shards: ExportedShards,
    files: Vec<(Family, String)>,
    /// Sorted key ranges of the local batches to keep. They are valid only if `state/` has not reverted to before
    /// `base`, the applied index at the start of the installation.
    kept: Vec<KeyRange>,
    base: Option<LogIndex>,
    /// Shards that are frozen ("sealed") for a move to another group. All of their data is kept.
    sealed: BTreeSet<ShardId>,
}

impl StateDb {
    /// Replaces a group's data and applied index with a fully received snapshot, and blocks until the change is
    /// durable.
    ///
    /// `sealed` lists shards that are frozen for a move to another group. They are kept even if the snapshot does not
    /// contain them, because the other group takes over their data on this node. The caller must ensure that the group
    /// is not read or applied to in the meantime.
    ///
    /// Once the `INSTALL` file is written, any error stops the store, and the next start completes the installation.
    pub fn install_group(
        &self,
        staged: StagedGroup,
        sealed: &BTreeSet<ShardId>,
        applied: LogIndex,
        marker: &[u8],
    ) -> Result<(), StorageError> {
        self.0.shared.check()?;
        let base = self.applied_index(staged.incoming.group);
        let manifest = Manifest::of(&staged, sealed, applied, marker, base);
        if manifest.keeps_data() {
            self.still_owns(&staged)?;
            self.flush()?;
        }
        let dir = &staged.incoming.dir;
        let poison = |what, e: &dyn std::fmt::Display| StorageError::from(self.0.shared.poison(what, e));
        let incoming = self.incoming();
        // Also fsync the parent directories, whose entries may be new.
        let above = incoming.parent().unwrap_or(&incoming);
        identity::write_atomically(dir, INSTALL_FILE, &manifest.to_text())
            .and_then(|()| identity::sync_dir(&incoming))
            .and_then(|()| identity::sync_dir(above))
            .map_err(|e| poison("preparing to install a group", &e))?;
        // Past the commit point, any error must poison the store. If the store kept running, a later start would
        // overwrite newer state with this snapshot.
        self.finish_install(dir, &manifest)
            .map_err(|e| poison("installing a group", &e))
    }

    /// Verifies that the group still owns every shard in which batches are kept.
    fn still_owns(&self, staged: &StagedGroup) -> Result<(), StorageError> {
        let mut needed: BTreeSet<ShardId> = staged.kept_shards.clone();
        for (shard, owner, _) in self.shards()? {
            if owner == staged.incoming.group {
                needed.remove(&shard);
            }
        }
        match needed.first() {
            None => Ok(()),
            Some(shard) => Err(StorageError::Engine {
                what: "installing a group",
                detail: format!("{shard} left the group during the transfer; the snapshot must be received again"),
            }),
        }
    }

    fn finish_install(&self, dir: &Path, manifest: &Manifest) -> Result<(), StorageError> {
        self.remove_replaced(manifest)?;
        for family in Family::ALL {
            self.ingest_files(dir, manifest, family)?;
        }
        self.set_installed(manifest)?;
        let poison = |e: &dyn std::fmt::Display| StorageError::from(self.0.shared.poison("installing a group", e));
        fs::remove_file(dir.join(INSTALL_FILE))
            .and_then(|()| identity::sync_dir(dir))
            .map_err(|e| poison(&e))?;
        remove_dir(dir);
        Ok(())
    }

    /// Deletes the group's data, except for the kept parts.
    fn remove_replaced(&self, manifest: &Manifest) -> Result<(), StorageError> {
        let mut replaced: BTreeSet<ShardId> = manifest.shards.keys().copied().collect();
        let of_group = self
            .shards()?
            .into_iter()
            .filter(|(shard, owner, _)| *owner == manifest.group && !manifest.sealed.contains(shard));
        replaced.extend(of_group.map(|(shard, _, _)| shard));
        let mut batch = self.batch();
        for shard in replaced {
            // A kept key range extends to the start of the next snapshot chunk, so it can cover shards that the sender
            // does not have. Keep nothing of those shards.
            let kept = if manifest.shards.contains_key(&shard) {
                &manifest.kept[..]
            } else {
                &[]
            };
            batch.drop_shard_except(shard, kept);
            // A kept range can also cover trimmed batches, whose payload files may be gone. Dropping the shard resets
            // the floor that hides them.
            if let Some(floors) = manifest.shards.get(&shard) {
                batch.delete_batches_before(shard, floors.batches);
            }
        }
        if manifest.group == GroupId::META {
            batch.drop_all_meta();
        }
        // Mark the group as partially installed. If the `INSTALL` file were lost, the remaining data could otherwise be
        // mistaken for the complete state at the old applied index.
        batch.set_applied(manifest.group, manifest.interim_index(), INSTALLING);
        self.write(batch)?;
        self.flush()
    }

    fn ingest_files(&self, dir: &Path, manifest: &Manifest, family: Family) -> Result<(), StorageError> {
        let poison = |e: &dyn std::fmt::Display| StorageError::from(self.0.shared.poison("installing a group", e));
        let of_family = manifest.files.iter().filter(|(f, _)| *f == family);
        let files: Vec<PathBuf> = of_family.map(|(_, name)| dir.join(name)).collect();
        if files.is_empty() {
            return Ok(());
        }
        let mut options = IngestExternalFileOptions::default();
        let files = match links_to(&files) {
            Ok(links) => {
                options.set_move_files(true);
                links
            }
            // Some file systems have no hard links, or do not permit them.
            Err(error) => {
                tracing::info!(%error, "cannot hard-link the snapshot files; copying them instead");
                options.set_move_files(false);
                files
            }
        };
        let handle = match family {
            Family::Index => self.0.index(),
            Family::Batches => self.0.batches(),
        };
        // An ingestion flushes the write buffers that it overlaps. If another flush is running, RocksDB 11.8 can stop
        // waiting when that one ends, because it compares each column family with the other's memtable ID. It then
        // returns `TryAgain` without having ingested anything.
        let (db, mut attempts) = (&self.0.db, 1);
        loop {
            match db.ingest_external_file_cf_opts(&handle, &options, files.clone()) {
                Err(error) if error.kind() == ErrorKind::TryAgain && attempts < INGEST_ATTEMPTS_MAX => {
                    tracing::debug!(group = %manifest.group, %error, "retrying the ingestion of snapshot files");
                    attempts += 1;
                }
                result => return result.map_err(|e| poison(&e)),
            }
        }
    }

    fn set_installed(&self, manifest: &Manifest) -> Result<(), StorageError> {
        let mut batch = self.batch();
        for (shard, floors) in &manifest.shards {
            // The files already contain each shard's first retained positions. Writing them again updates the in-memory
            // copy.
            batch.drop_batches(*shard, Sequence::new(0), floors.batches);
            batch.drop_ids(*shard, floors.ids);
        }
        batch.set_applied(manifest.group, manifest.applied, &manifest.marker);
        self.write(batch)?;
        self.flush()?;
        // Flush twice, because a corrupt last manifest record is treated as a torn write and dropped. If that record
        // belonged to the flush above, the new data would be opened with the old applied index.
        self.flush()
    }

    /// Verifies at startup, after `recover_incoming`, that no group is left partially installed.
    pub(crate) fn check_installed(&self) -> Result<(), StorageError> {
        for (group, _) in self.applied_groups() {
            if self.applied(group)?.is_some_and(|(_, marker)| marker == INSTALLING) {
                return Err(StorageError::Corrupt {
                    area: Area::State,
                    kind: "install file",
                    key: group.to_string(),
                    detail: format!("a snapshot was being installed, but its files in {INCOMING_DIR}/ are missing"),
                });
            }
        }
        Ok(())
    }

    /// Completes interrupted installations at startup. Incomplete transfers are kept so that they can resume.
    pub(crate) fn recover_incoming(&self) -> Result<(), StorageError> {
        let io = |e: io::Error| StorageError::Engine {
            what: "scanning incoming/",
            detail: e.to_string(),
        };
        let dir = self.incoming();
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(io(e)),
        };
        for entry in entries {
            let path = entry.map_err(io)?.path();
            match fs::read(path.join(INSTALL_FILE)) {
                Ok(bytes) => {
                    let bad = |detail: &str| StorageError::Corrupt {
                        area: Area::State,
                        kind: "install file",
                        key: path.display().to_string(),
                        detail: detail.into(),
                    };
                    let text = String::from_utf8(bytes).map_err(|_| bad("the file is not valid UTF-8"))?;
                    let manifest = Manifest::parse(&text).ok_or_else(|| bad("the file is corrupt"))?;
                    let here = self.applied_index(manifest.group);
                    let expected = [manifest.base, Some(manifest.interim_index()), Some(manifest.applied)];
                    if manifest.keeps_data() && !expected.contains(&here) {
                        return Err(bad(
                            "the local state is not the one that the snapshot was compared with",
                        ));
                    }
                    for (_, name) in &manifest.files {
                        if !path.join(name).try_exists().map_err(io)? {
                            return Err(bad(&format!("the snapshot file {name} is missing")));
                        }
                    }
                    // Rewrite and fsync the file before acting on it. Being readable does not prove that it is on disk.
                    identity::write_atomically(&path, INSTALL_FILE, &text)
                        .and_then(|()| identity::sync_dir(&dir))
                        .map_err(io)?;
                    tracing::info!(group = %manifest.group, applied = %manifest.applied, "completing an interrupted snapshot installation");
                    self.finish_install(&path, &manifest)?;
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {
                    tracing::info!(dir = %path.display(), "found a partially received snapshot");
                }
                Err(e) if e.kind() == io::ErrorKind::NotADirectory => {}
                Err(e) => return Err(io(e)),
            }
        }
        Ok(())
    }
}

impl Manifest {
    /// Returns the applied index that is stored with [`INSTALLING`].
    fn interim_index(&self) -> LogIndex {
        self.base.unwrap_or(LogIndex::new(0))
    }

    fn of(
        staged: &StagedGroup,
        sealed: &BTreeSet<ShardId>,
        applied: LogIndex,
        marker: &[u8],
        base: Option<LogIndex>,
    ) -> Self {
        let received = |shard: &ShardId| staged.shards.contains_key(shard);
        Self {
            group: staged.incoming.group,
            applied,
            marker: marker.to_vec(),
            shards: staged.shards.clone(),
            files: staged.files.iter().map(|f| (f.family, f.name.clone())).collect(),
            kept: staged.kept.iter().map(batches_in).collect(),
            base,
            sealed: sealed.iter().filter(|shard| !received(shard)).copied().collect(),
        }
    }

    /// Returns whether any local data is kept.
    fn keeps_data(&self) -> bool {
        !self.kept.is_empty() || !self.sealed.is_empty()
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "mainstem-install 3\ngroup {}\napplied {}\nmarker {}\n",
            self.group.get(),
            self.applied.get(),
            HEXLOWER.encode(&self.marker)
        );
        // Writing to a string cannot fail.
        for (shard, f) in &self.shards {
            let _ = writeln!(text, "shard {} {} {}", shard.get(), f.batches.get(), f.ids.get());
        }
        for (family, name) in &self.files {
            let _ = writeln!(text, "file {} {name}", family.name());
        }
        if let Some(base) = self.base {
            let _ = writeln!(text, "base {}", base.get());
        }
        for (from, to) in &self.kept {
            let _ = writeln!(text, "kept {} {}", HEXLOWER.encode(from), HEXLOWER.encode(to));
        }
        for shard in &self.sealed {
            let _ = writeln!(text, "sealed {}", shard.get());
        }
        identity::seal(text)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = identity::unseal(text).ok()?.lines();
        if lines.next()? != "mainstem-install 3" {
            return None;
        }
        let mut manifest = Self {
            group: GroupId::new(lines.next()?.strip_prefix("group ")?.parse().ok()?),
            applied: LogIndex::new(lines.next()?.strip_prefix("applied ")?.parse().ok()?),
            marker: unhex(lines.next()?.strip_prefix("marker ")?)?,
            shards: BTreeMap::new(),
            files: Vec::new(),
            kept: Vec::new(),
            base: None,
            sealed: BTreeSet::new(),
        };
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["shard", shard, batches, ids] => {
                    let number = |s: &str| s.parse().ok().map(Sequence::new);
                    let f = Floors {
                        batches: number(batches)?,
                        ids: number(ids)?,
                    };
                    manifest.shards.insert(ShardId::new(shard.parse().ok()?), f);
                }
                ["file", "index", name] => manifest.files.push((Family::Index, name.to_string())),
                ["file", "batches", name] => manifest.files.push((Family::Batches, name.to_string())),
                ["base", index] => manifest.base = Some(LogIndex::new(index.parse().ok()?)),
                ["sealed", shard] => drop(manifest.sealed.insert(ShardId::new(shard.parse().ok()?))),
                ["kept", from, to] => manifest.kept.push((unhex(from)?, unhex(to)?)),
                _ => return None,
            }
        }
        Some(manifest)
    }
}

/// Creates hard links that RocksDB may move, replacing any links from an earlier attempt.
fn links_to(files: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let link_to = |file: &PathBuf| {
        let link = file.with_extension("sst.link");
        match fs::remove_file(&link) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            Ok(()) | Err(_) => {}
        }
        fs::hard_link(file, &link).map(|()| link)
    };
    files.iter().map(link_to).collect()
}

/// Converts a range of the batches column family to a key range.
fn batches_in(range: &ExportRange) -> KeyRange {
    let end = |place: &ExportPosition| place.key.to_vec();
    // Sorts after every batch key.
    let to = range.to.as_ref().map_or_else(|| vec![u8::MAX; 32], end);
    (range.from.key.to_vec(), to)
}

#[cfg(test)]
pub(crate) mod tests;
