//! The blocking file operations of a store in a directory. Only the owner can read what they create.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use super::Entry;

const EIO: i32 = 5;

/// Returns whether a network file system can cause this error during an outage.
pub fn is_transient(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
        || matches!(
            error.kind(),
            ErrorKind::TimedOut
                | ErrorKind::StaleNetworkFileHandle
                | ErrorKind::NotConnected
                | ErrorKind::HostUnreachable
        )
}

pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Creates a directory and its missing parents durably.
pub fn create(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    for parent in path.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// If `key` is a temporary file, returns the key that was being written.
pub fn unfinished_key(key: &str) -> Option<&str> {
    let (key, number) = key.rsplit_once('#')?;
    number.parse::<u64>().is_ok().then_some(key)
}

/// Writes a file atomically and durably.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let parent = path.parent().ok_or(ErrorKind::InvalidInput)?;
    create(parent)?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!("#{}", rand::random::<u64>()));
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if let Err(error) = written.and_then(|()| fs::rename(&temporary, path)) {
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    File::open(parent)?.sync_all()
}

/// Lists the keys of all files below the directory `path`, whose own key is `prefix`. Includes temporary files.
pub fn keys(path: &Path, prefix: &str) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in if_found(fs::read_dir(path))?.into_iter().flatten() {
        let entry = entry?;
        let (Ok(name), Some(kind)) = (entry.file_name().into_string(), if_found(entry.file_type())?) else {
            continue;
        };
        let key = format!("{prefix}/{name}");
        if kind.is_dir() || (kind.is_symlink() && entry.path().is_dir()) {
            found.extend(keys(&entry.path(), &key)?);
        } else {
            found.push(key);
        }
    }
    Ok(found)
}

/// Lists the names of the directories in `path`.
pub fn folders(path: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in if_found(fs::read_dir(path))?.into_iter().flatten() {
        let entry = entry?;
        if entry.path().is_dir() {
            found.extend(entry.file_name().into_string());
        }
    }
    Ok(found)
}

/// Describes the files that exist among `keys`.
pub fn entries(root: &Path, keys: Vec<String>) -> io::Result<Vec<Entry>> {
    let mut found = Vec::new();
    for key in keys {
        if let Some(file) = if_found(fs::metadata(root.join(&key)))? {
            let (bytes, modified_ms) = (file.len(), file.mtime().saturating_mul(1_000));
            found.push(Entry {
                key,
                bytes,
                modified_ms,
            });
        }
    }
    Ok(found)
}
