//! Replaces a group's state by one that was received (`state_stage.rs`). This is quick, because the engine takes over
//! the files as they are, and batches that both states have in common stay in place:
//!
//! 1. if anything stays, `state/` is flushed, so that no crash can undo it (sealed shards stay as well: their target
//!    group adopts them from this node, and the snapshot may no longer have them);
//! 2. `INSTALL` is written beside the files and synced: from here on the installation will be finished, now or at the
//!    next start; the group's other data is void;
//! 3. the group's data is removed, except for what stays, and that is flushed;
//! 4. the engine takes over links to the files, or copies them if links are impossible;
//! 5. the floors and the applied marker are written and flushed, and `INSTALL` and the files are removed.
//!
//! Each step can be repeated. The group's state is neither read nor applied meanwhile.
//!
//! Why batches may stay: they were compared completely, and the sender has applied every entry that was applied here since. Such an entry
//! can have added later batches, raised a floor, or written a batch again without what is deleted, and the sender has all of that: a
//! batch that was equal when it was compared was not written again since. The index, which applies could change, is copied when it is compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::IngestExternalFileOptions;

use super::error::{Area, StorageError};
use super::floors::Floors;
use super::identity;
use super::keys::KeyRange;
use super::staged_file::{hex, unhex};
use super::state::StateDb;
use super::state_export::ExportedShards;
use super::state_pieces::{ExportPosition, Family, Stretch};
use super::state_stage::{INCOMING_DIR, INSTALL_FILE, StagedGroup, remove_dir};
use crate::machine::port::ShardSink as _;
use crate::model::{GroupId, LogIndex, Sequence, ShardId};

/// The applied marker of a group between its old state and the new one.
const INSTALLING: &[u8] = b"installing";

/// The content of `INSTALL`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Manifest {
    group: GroupId,
    applied: LogIndex,
    marker: Vec<u8>,
    shards: ExportedShards,
    files: Vec<(Family, String)>,
    /// The batches that stay, and the applied index when that was decided: `state/` must not be older. Ascending.
    kept: Vec<KeyRange>,
    base: Option<LogIndex>,
    /// Shards that stay completely.
    sealed: BTreeSet<ShardId>,
}

impl StateDb {
    /// Replaces a group's data by a received state, including the applied marker. Durable when it returns. Shards of
    /// `sealed` that are not received stay as they are: their next group adopts them from here. The caller ensures that
    /// the group's state is neither read nor applied meanwhile. Blocks, but not for long.
    ///
    /// After an error the store has stopped: the next start finishes the installation.
    pub fn install_group(
        &self,
        staged: StagedGroup,
        sealed: &BTreeSet<ShardId>,
        applied: LogIndex,
        marker: &[u8],
    ) -> Result<(), StorageError> {
        self.0.shared.check()?;
        let base = self.0.applied.lock().get(&staged.place.group).copied();
        let manifest = Manifest::of(&staged, sealed, applied, marker, base);
        if manifest.keeps() {
            self.still_owns(&staged)?;
            self.flush()?;
        }
        let dir = &staged.place.dir;
        let poison = |what, e: &dyn std::fmt::Display| StorageError::from(self.0.shared.poison(what, e));
        let incoming = self.incoming();
        // Sync the folder's own name as well, which may be new.
        let above = incoming.parent().unwrap_or(&incoming);
        identity::write_atomically(dir, INSTALL_FILE, &manifest.to_text())
            .and_then(|()| identity::sync_dir(&incoming))
            .and_then(|()| identity::sync_dir(above))
            .map_err(|e| poison("preparing to install a group", &e))?;
        // `INSTALL` is in force: if the store continued after an error, a later start would replace newer state by the
        // old snapshot.
        self.finish_install(dir, &manifest)
            .map_err(|e| poison("installing a group", &e))
    }

    /// Batches stay only in shards that belonged to the group all the time.
    fn still_owns(&self, staged: &StagedGroup) -> Result<(), StorageError> {
        let mut needed: BTreeSet<ShardId> = staged.kept_of.clone();
        for (shard, owner, _) in self.shards()? {
            if owner == staged.place.group {
                needed.remove(&shard);
            }
        }
        match needed.first() {
            None => Ok(()),
            Some(shard) => Err(StorageError::Engine {
                what: "installing a group",
                detail: format!("{shard} left the group after a part of it was to stay; it is received again"),
            }),
        }
    }

    fn finish_install(&self, dir: &Path, manifest: &Manifest) -> Result<(), StorageError> {
        self.remove_replaced(manifest)?;
        for family in Family::ALL {
            self.take_files_over(dir, manifest, family)?;
        }
        self.set_installed(manifest)?;
        let poison = |e: &dyn std::fmt::Display| StorageError::from(self.0.shared.poison("installing a group", e));
        fs::remove_file(dir.join(INSTALL_FILE))
            .and_then(|()| identity::sync_dir(dir))
            .map_err(|e| poison(&e))?;
        remove_dir(dir);
        Ok(())
    }

    /// Removes the group's data, except for what stays.
    fn remove_replaced(&self, manifest: &Manifest) -> Result<(), StorageError> {
        let mut replaced: BTreeSet<ShardId> = manifest.shards.keys().copied().collect();
        let of_group = self
            .shards()?
            .into_iter()
            .filter(|(shard, owner, _)| *owner == manifest.group && !manifest.sealed.contains(shard));
        replaced.extend(of_group.map(|(shard, _, _)| shard));
        let mut batch = self.batch();
        for shard in replaced {
            // A range that stays extends to the start of the next piece, so it can contain shards that the sender does
            // not have.
            let kept = match manifest.shards.contains_key(&shard) {
                true => &manifest.kept[..],
                false => &[],
            };
            batch.drop_shard_but(shard, kept);
        }
        if manifest.group == GroupId::META {
            batch.drop_all_meta();
        }
        // If `INSTALL` is lost, what is left must not pass for the state at that index.
        batch.set_applied(manifest.group, manifest.index_meanwhile(), INSTALLING);
        self.write(batch)?;
        self.flush()
    }

    fn take_files_over(&self, dir: &Path, manifest: &Manifest, family: Family) -> Result<(), StorageError> {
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
                tracing::info!(%error, "what was received cannot be linked: it is copied");
                options.set_move_files(false);
                files
            }
        };
        let handle = match family {
            Family::Index => self.0.index(),
            Family::Batches => self.0.batches(),
        };
        self.0
            .db
            .ingest_external_file_cf_opts(&handle, &options, files)
            .map_err(|e| poison(&e))
    }

    fn set_installed(&self, manifest: &Manifest) -> Result<(), StorageError> {
        let mut batch = self.batch();
        for (shard, floors) in &manifest.shards {
            // The files contain the same values; they are written again to update the values in memory.
            batch.drop_batches(*shard, Sequence::new(0), floors.batches);
            batch.drop_ids(*shard, floors.ids);
        }
        batch.set_applied(manifest.group, manifest.applied, &manifest.marker);
        self.write(batch)?;
        self.flush()?;
        // Damage to the last record of the engine's manifest passes for a torn write. If that were the flush above, the new
        // data would be opened with the old applied marker.
        self.flush()
    }

    /// At start, when the interrupted installations are finished: no group is left in the middle of one.
    pub(super) fn check_installed(&self) -> Result<(), StorageError> {
        for (group, _) in self.applied_groups() {
            if self.applied(group)?.is_some_and(|(_, marker)| marker == INSTALLING) {
                return Err(StorageError::Corrupt {
                    area: Area::State,
                    kind: "install file",
                    key: group.to_string(),
                    detail: format!("a snapshot was being installed, and its files in {INCOMING_DIR}/ are gone"),
                });
            }
        }
        Ok(())
    }

    /// At start: finishes the interrupted installations. Incomplete transfers are kept, to be continued.
    pub(super) fn recover_incoming(&self) -> Result<(), StorageError> {
        let io = |e: io::Error| StorageError::Engine {
            what: "looking through incoming/",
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
                    let text = String::from_utf8(bytes).map_err(|_| bad("it is not text"))?;
                    let manifest = Manifest::parse(&text).ok_or_else(|| bad("it is not what was written"))?;
                    let here = self.0.applied.lock().get(&manifest.group).copied();
                    let expected = [manifest.base, Some(manifest.index_meanwhile()), Some(manifest.applied)];
                    if manifest.keeps() && !expected.contains(&here) {
                        return Err(bad("the state is not the one that a part of was to stay"));
                    }
                    for (_, name) in &manifest.files {
                        if !path.join(name).try_exists().map_err(io)? {
                            return Err(bad(&format!("{name}, which was received for it, is missing")));
                        }
                    }
                    // The manifest is in force from here on. That it can be read does not prove that it is on disk.
                    identity::write_atomically(&path, INSTALL_FILE, &text)
                        .and_then(|()| identity::sync_dir(&dir))
                        .map_err(io)?;
                    tracing::info!(group = %manifest.group, applied = %manifest.applied, "finishing a snapshot's install");
                    self.finish_install(&path, &manifest)?;
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {
                    tracing::info!(dir = %path.display(), "a part of a snapshot was received before the last stop");
                }
                Err(e) if e.kind() == io::ErrorKind::NotADirectory => {}
                Err(e) => return Err(io(e)),
            }
        }
        Ok(())
    }
}

impl Manifest {
    /// The applied index that goes with [`INSTALLING`].
    fn index_meanwhile(&self) -> LogIndex {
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
            group: staged.place.group,
            applied,
            marker: marker.to_vec(),
            shards: staged.shards.clone(),
            files: staged.files.iter().map(|f| (f.family, f.name.clone())).collect(),
            kept: staged.kept.iter().map(batches_in).collect(),
            base,
            sealed: sealed.iter().filter(|shard| !received(shard)).copied().collect(),
        }
    }

    /// Whether any old data stays.
    fn keeps(&self) -> bool {
        !self.kept.is_empty() || !self.sealed.is_empty()
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "mainstem-install 3\ngroup {}\napplied {}\nmarker {}\n",
            self.group.get(),
            self.applied.get(),
            hex(&self.marker)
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
            let _ = writeln!(text, "kept {} {}", hex(from), hex(to));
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

/// Links to these files, which the engine may take away. Links left over from an earlier attempt are replaced.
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

/// The batches in a stretch, as a range of keys.
fn batches_in(stretch: &Stretch) -> KeyRange {
    let end = |place: &ExportPosition| place.key.to_vec();
    // Larger than any key of a batch.
    let to = stretch.to.as_ref().map_or_else(|| vec![u8::MAX; 32], end);
    (stretch.from.key.to_vec(), to)
}

#[cfg(test)]
pub(super) mod tests;
