//! The name and header of a payload file, and the cache of open files.
//!
//! Header layout, little endian: magic (8), version (4), store ID (16), file number (8) and a CRC-32 of those fields
//! (4). Entry bodies follow without framing, because their pointers hold the lengths and checksums.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::{Area, StorageError};

pub const HEADER_BYTES: usize = 40;
/// The `kind` of a corruption error for a payload file.
pub const KIND: &str = "pointer to payload file";
const MAGIC: &[u8; 8] = b"MSPAYLOD";
/// A new version also needs a new data format, so that an older binary rejects the directory as a whole.
const VERSION: u32 = 1;
const EXTENSION: &str = ".payload";
/// Maximum number of files that are kept open for reading.
const OPEN_FILES_MAX: usize = 128;

pub fn name(number: u64) -> String {
    format!("{number:016x}{EXTENSION}")
}

fn number_of(file_name: &str) -> Option<u64> {
    let number = u64::from_str_radix(file_name.strip_suffix(EXTENSION)?, 16).ok()?;
    (name(number) == file_name).then_some(number)
}

pub fn header(store_id: u128, number: u64) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.extend_from_slice(&VERSION.to_le_bytes());
    header.extend_from_slice(&store_id.to_le_bytes());
    header.extend_from_slice(&number.to_le_bytes());
    header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
    header
}

/// Returns the size of each payload file in `dir`, by number. The directory need not exist.
pub fn list(dir: &Path) -> io::Result<BTreeMap<u64, u64>> {
    let mut files = BTreeMap::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(number_of) {
            match fs::metadata(entry.path()) {
                // An open store can delete files during the scan.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => drop(files.insert(number, found?.len())),
            }
        }
    }
    Ok(files)
}

/// Builds the error for a damaged file. `area` is the database that points to the file.
pub fn damaged(area: Area, number: u64, detail: impl Into<String>) -> StorageError {
    StorageError::Corrupt {
        area,
        kind: KIND,
        key: format!("{}/{}", super::PAYLOAD_DIR, name(number)),
        detail: detail.into(),
    }
}

/// The files that are open for reading, most recently used first.
#[derive(Default)]
pub struct OpenFiles(Mutex<VecDeque<(u64, Arc<File>)>>);

impl OpenFiles {
    pub fn get(&self, number: u64) -> Option<Arc<File>> {
        let mut files = self.0.lock();
        let at = files.iter().position(|(open, _)| *open == number)?;
        let (_, file) = files.remove(at)?;
        files.push_front((number, file.clone()));
        Some(file)
    }

    pub fn insert(&self, number: u64, file: Arc<File>) {
        let mut files = self.0.lock();
        files.push_front((number, file));
        files.truncate(OPEN_FILES_MAX);
    }

    pub fn close(&self, number: u64) {
        self.0.lock().retain(|(open, _)| *open != number);
    }
}
