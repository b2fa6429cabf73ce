//! The temporary directory of `mainstem dev`. It is removed on exit or, if the process is killed, by the next
//! `mainstem dev`.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PREFIX: &str = "mainstem-dev-";
/// Lock file that is held while the directory is in use.
const LOCK: &str = "dev.lock";
/// Maximum number of attempts to remove the directory. An attempt can fail while an exiting node is still writing to
/// it.
const REMOVE_TRIES: u32 = 20;
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A directory that is removed on drop.
pub struct TemporaryDir {
    path: PathBuf,
    _lock: File,
}

impl TemporaryDir {
    pub fn create() -> std::io::Result<Self> {
        Self::create_in(&std::env::temp_dir())
    }

    fn create_in(parent: &Path) -> std::io::Result<Self> {
        let path = parent.join(format!("{PREFIX}{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&path)?;
        let lock = File::create(path.join(LOCK))?;
        lock.try_lock()?;
        remove_stale(parent, std::fs::metadata(&path)?.uid());
        Ok(Self { path, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

/// Removes a temporary directory. Used directly when the process exits without running destructors.
pub fn remove(path: &Path) {
    for tried in 1.. {
        match std::fs::remove_dir_all(path) {
            Ok(()) => return,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(_) if tried < REMOVE_TRIES => std::thread::sleep(REMOVE_RETRY_DELAY),
            Err(error) => {
                super::terminal::print_error(format_args!("cannot remove {}: {error}", path.display()));
                return;
            }
        }
    }
}

/// Removes the directories left behind by this user's killed processes.
fn remove_stale(parent: &Path, uid: u32) {
    let Ok(entries) = std::fs::read_dir(parent) else {
        return;
    };
    for entry in entries.flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        let lock = path.join(LOCK);
        let is_ours = |path: &Path, is: fn(&std::fs::Metadata) -> bool| {
            std::fs::symlink_metadata(path).is_ok_and(|found| found.uid() == uid && is(&found))
        };
        let is_one = name.to_string_lossy().starts_with(PREFIX)
            && is_ours(&path, std::fs::Metadata::is_dir)
            && is_ours(&lock, std::fs::Metadata::is_file);
        if is_one && File::open(&lock).is_ok_and(|lock| !matches!(lock.try_lock(), Err(TryLockError::WouldBlock))) {
            remove(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn stale_directories_are_removed_by_the_next_run() {
        let parent = tempfile::tempdir().unwrap();
        let living = TemporaryDir::create_in(parent.path()).unwrap();
        let dead = parent.path().join(format!("{PREFIX}dead"));
        std::fs::create_dir_all(dead.join("log")).unwrap();
        std::fs::write(dead.join(LOCK), "").unwrap();
        // A file or directory that only looks similar is not removed.
        let other = parent.path().join(format!("{PREFIX}notes"));
        std::fs::create_dir(&other).unwrap();
        let next = TemporaryDir::create_in(parent.path()).unwrap();
        assert!(!dead.exists() && other.exists() && living.path().exists());
        let path = next.path().to_owned();
        drop(next);
        assert!(!path.exists());
    }
}
