//! Models unsynced directory changes: creations, renames and removals. A power failure reverts a suffix of each
//! directory's changes, as a journaling file system may.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::rng::Rng;

#[derive(Debug)]
pub enum DirChange {
    /// A file or link was created.
    Made,
    MadeDir,
    /// The file was renamed from `from`. The file that it replaced is saved at `replaced`.
    Renamed {
        from: PathBuf,
        replaced: Option<PathBuf>,
    },
    /// The removed file is saved at `kept`.
    Removed {
        kept: Option<PathBuf>,
    },
    RemovedDir,
}

#[derive(Debug)]
struct Op {
    id: u64,
    name: OsString,
    what: DirChange,
}

/// One step in reverting a directory change.
#[derive(Debug, PartialEq, Eq)]
pub enum Undo {
    Rename(PathBuf, PathBuf),
    Unlink(PathBuf),
    MakeDir(PathBuf),
    /// Reverts the creation of a directory by moving it elsewhere.
    MoveAway(PathBuf),
}

#[derive(Default)]
pub struct Names {
    dirs: BTreeMap<PathBuf, Vec<Op>>,
    next_id: u64,
}

impl Names {
    pub fn record(&mut self, path: &Path, what: DirChange) {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
            return;
        };
        self.next_id += 1;
        if matches!(what, DirChange::RemovedDir) {
            self.dirs.remove(path);
        }
        self.dirs.entry(dir.to_path_buf()).or_default().push(Op {
            id: self.next_id,
            name: name.into(),
            what,
        });
    }

    /// Moves the pending changes below a renamed directory to its new path.
    pub fn moved_dir(&mut self, from: &Path, to: &Path) {
        let below: Vec<PathBuf> = self.dirs.keys().filter(|d| d.starts_with(from)).cloned().collect();
        for dir in below {
            if let (Some(ops), Ok(rest)) = (self.dirs.remove(&dir), dir.strip_prefix(from)) {
                self.dirs.insert(
                    if rest.as_os_str().is_empty() {
                        to.to_path_buf()
                    } else {
                        to.join(rest)
                    },
                    ops,
                );
            }
        }
    }

    pub fn begin_sync(&self) -> u64 {
        self.next_id
    }

    /// Marks the changes up to `ticket` as durable, in one directory or in all if `dir` is `None`. Returns the saved
    /// files that are no longer needed.
    pub fn end_sync(&mut self, dir: Option<&Path>, ticket: u64) -> Vec<PathBuf> {
        let mut gone = Vec::new();
        for (d, ops) in &mut self.dirs {
            if dir.is_none_or(|only| only == d) {
                ops.retain_mut(|op| {
                    if op.id > ticket {
                        return true;
                    }
                    match &mut op.what {
                        DirChange::Renamed { replaced: kept, .. } | DirChange::Removed { kept } => {
                            gone.extend(kept.take())
                        }
                        DirChange::Made | DirChange::MadeDir | DirChange::RemovedDir => {}
                    }
                    false
                });
            }
        }
        self.dirs.retain(|_, ops| !ops.is_empty());
        gone
    }

    pub fn pending(&self) -> usize {
        self.dirs.values().map(Vec::len).sum()
    }

    /// Randomly decides which changes are lost. Returns the undo steps, and the numbers of lost and pending changes for
    /// each directory.
    pub fn power_failure(&self, rng: &mut Rng) -> (Vec<Undo>, Vec<(PathBuf, usize, usize)>) {
        let mut undo = Vec::new();
        let mut losses = Vec::new();
        // Revert the deepest directories first, while their paths are still valid.
        let mut dirs: Vec<_> = self.dirs.iter().collect();
        dirs.sort_by_key(|(d, _)| (std::cmp::Reverse(d.components().count()), d.as_path().to_path_buf()));
        for (dir, ops) in dirs {
            let lost = match rng.below(10) {
                0..3 => ops.len(),
                3..6 => 0,
                _ => rng.below(ops.len() as u64 + 1) as usize,
            };
            losses.push((dir.clone(), lost, ops.len()));
            for op in ops.iter().rev().take(lost) {
                let path = dir.join(&op.name);
                match &op.what {
                    DirChange::Made => undo.push(Undo::Unlink(path)),
                    DirChange::MadeDir => undo.push(Undo::MoveAway(path)),
                    DirChange::Renamed { from, replaced } => {
                        undo.push(Undo::Rename(path.clone(), from.clone()));
                        undo.extend(replaced.clone().map(|kept| Undo::Rename(kept, path)));
                    }
                    DirChange::Removed { kept } => undo.extend(kept.clone().map(|kept| Undo::Rename(kept, path))),
                    DirChange::RemovedDir => undo.push(Undo::MakeDir(path)),
                }
            }
        }
        (undo, losses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsynced_changes_are_reverted() {
        let mut n = Names::default();
        n.record(Path::new("/d/a"), DirChange::Made);
        n.record(Path::new("/e/x"), DirChange::Made);
        let ticket = n.begin_sync();
        n.record(Path::new("/d/b"), DirChange::Made);
        n.end_sync(Some(Path::new("/d")), ticket);
        n.record(
            Path::new("/d/CURRENT"),
            DirChange::Renamed {
                from: "/d/tmp".into(),
                replaced: Some("/side/1".into()),
            },
        );
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let (undo, losses) = n.power_failure(&mut Rng::new(seed));
            assert!(!undo.contains(&Undo::Unlink("/d/a".into())));
            let d = losses.iter().find(|t| t.0 == Path::new("/d")).unwrap();
            assert_eq!(d.2, 2);
            if d.1 == 2 {
                let of_d: Vec<_> = undo.iter().filter(|u| **u != Undo::Unlink("/e/x".into())).collect();
                assert_eq!(
                    of_d,
                    [
                        &Undo::Rename("/d/CURRENT".into(), "/d/tmp".into()),
                        &Undo::Rename("/side/1".into(), "/d/CURRENT".into()),
                        &Undo::Unlink("/d/b".into()),
                    ]
                );
            }
            seen.insert(d.1);
        }
        assert_eq!(seen.len(), 3);
    }

    #[test]
    fn pending_changes_follow_renamed_directory() {
        let mut n = Names::default();
        n.record(Path::new("/d/tmp"), DirChange::MadeDir);
        n.record(Path::new("/d/tmp/f"), DirChange::Made);
        n.moved_dir(Path::new("/d/tmp"), Path::new("/d/final"));
        n.record(
            Path::new("/d/final"),
            DirChange::Renamed {
                from: "/d/tmp".into(),
                replaced: None,
            },
        );
        let all = (0..)
            .map(|s| n.power_failure(&mut Rng::new(s)))
            .find(|(u, _)| u.len() == 3)
            .unwrap();
        assert_eq!(
            all.0,
            [
                Undo::Unlink("/d/final/f".into()),
                Undo::Rename("/d/final".into(), "/d/tmp".into()),
                Undo::MoveAway("/d/tmp".into())
            ]
        );
    }
}
