//! Payload files: append-only files that hold the bodies of large log entries for all groups.
//!
//! The log and the state both store pointers to these bytes, so a message is written to disk once. Three rules keep the
//! pointers valid:
//!
//! 1. A pointer is created only from a [`SyncedBody`], which exists only after the bytes and the file's name are fsynced.
//! 2. A [`SyncedBody`] pins its file, and so does the writer. An unpinned file can gain no pointers, and only an unpinned
//!    file is reclaimed.
//! 3. A pointer is resolved only by a [`PayloadReader`] that was created before the pointer was read. A reclaimed file is
//!    unlinked after all readers that could have seen a pointer to it are dropped.
//!
//! A closed file never changes, each start of the node begins a new file, and names are never reused. The files are
//! local to a node: replication, snapshots and backups carry the bytes instead of pointers.
//!
//! | Rejected alternative | Reason |
//! |---|---|
//! | One RocksDB for log and state | The WAL and the flush still write each byte twice. |
//! | RocksDB's direct blob writes | RocksDB 11.8 does not recover active blob files from the WAL. |
//! | Ingesting table files | Each commit would fsync the manifest, and sequences are assigned only later. |
//! | Keeping WAL files as payload files | Most memory copies would remain, and the WAL format would be permanent. |

pub(super) mod file;
mod reader;
pub(super) mod reclaim;
pub(super) mod references;
mod writer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

use super::datadir::identity::Identity;
use super::error::{FOLDER_MISSING, OpenError, StorageError};
use super::format::pointer::Pointer;
use super::options::StoreOptions;
use file::OpenFiles;
pub(super) use reader::PayloadReader;
use writer::Writer;

/// The subdirectory that holds the files.
pub(super) const PAYLOAD_DIR: &str = "payload";

/// A payload file. Every `Arc` outside [`PayloadFiles::files`] is a pin.
#[derive(Debug)]
struct PayloadFile {
    number: u64,
    bytes: AtomicU64,
}

/// The location of a log entry's fsynced body. The file is not reclaimed while this value exists.
#[derive(Debug, Clone)]
pub struct SyncedBody {
    file: Arc<PayloadFile>,
    pub(super) offset: u64,
    pub(super) bytes: usize,
}

impl SyncedBody {
    pub(super) fn file(&self) -> u64 {
        self.file.number
    }
}

/// The payload files of a store.
pub(super) struct PayloadFiles {
    pub data_dir: PathBuf,
    store_id: u128,
    /// Smaller entry bodies and batches stay in RocksDB.
    pub value_bytes_min: usize,
    is_enabled: AtomicBool,
    files: Mutex<BTreeMap<u64, Arc<PayloadFile>>>,
    writer: Mutex<Writer>,
    open: OpenFiles,
    /// Cloned by each new reader, and replaced whenever files are reclaimed.
    epoch: RwLock<Arc<()>>,
}

impl PayloadFiles {
    /// Lists the existing files. They are never written again.
    pub fn open(opts: &StoreOptions, identity: &Identity) -> Result<Arc<Self>, OpenError> {
        let found = file::list(&opts.dir.join(PAYLOAD_DIR)).map_err(|error| OpenError::Io {
            dir: opts.dir.clone(),
            what: "listing payload/",
            detail: error.to_string(),
        })?;
        // Numbers start with the incarnation, so a name is not reused even after all files have been deleted.
        let after_existing = found.keys().last().map_or(0, |last| last.saturating_add(1));
        let next = after_existing.max((identity.incarnation + 1) << 32);
        let files = found.into_iter().map(|(number, bytes)| {
            let bytes = AtomicU64::new(bytes);
            (number, Arc::new(PayloadFile { number, bytes }))
        });
        Ok(Arc::new(Self {
            data_dir: opts.dir.clone(),
            store_id: identity.store_id,
            value_bytes_min: opts.min_blob_bytes.max(1) as usize,
            is_enabled: AtomicBool::new(false),
            files: Mutex::new(files.collect()),
            writer: Mutex::new(Writer::new(next, opts.blob_file_bytes)),
            open: OpenFiles::default(),
            epoch: RwLock::default(),
        }))
    }

    pub fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    fn dir(&self) -> PathBuf {
        self.data_dir.join(PAYLOAD_DIR)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir().join(file::name(number))
    }

    /// Pins the body of an entry that was found in the log at startup. Returns `None` if the file is missing.
    pub fn pin(&self, pointer: &Pointer) -> Option<SyncedBody> {
        Some(SyncedBody {
            file: self.files.lock().get(&pointer.file)?.clone(),
            offset: pointer.offset,
            bytes: pointer.bytes(),
        })
    }

    /// Makes readers open each file again, and stops appending to a file that has been deleted.
    pub fn reopen(&self) {
        let files = self.sizes();
        files.keys().for_each(|number| self.open.close(*number));
        if let Some(newest) = files.keys().next_back()
            && !self.path(*newest).exists()
        {
            self.close(*newest);
        }
    }

    fn is_pinned(&self, number: u64) -> bool {
        let mut files = self.files.lock();
        files.get_mut(&number).is_some_and(|file| Arc::get_mut(file).is_none())
    }

    /// Returns the size of each file, by number.
    pub fn sizes(&self) -> BTreeMap<u64, u64> {
        let size = |file: &Arc<PayloadFile>| (file.number, file.bytes.load(Ordering::Relaxed));
        self.files.lock().values().map(size).collect()
    }

    /// Reports the loss of all files as a missing directory. The likely cause is an unmounted volume or an incomplete
    /// copy, for which the node must not be rebuilt.
    pub fn explain(&self, error: &StorageError) -> Option<OpenError> {
        let is_about_file = matches!(error, StorageError::Corrupt { kind: file::KIND, .. });
        (is_about_file && self.files.lock().is_empty()).then(|| OpenError::LogDamaged {
            what: FOLDER_MISSING.into(),
            file: self.dir(),
        })
    }
}
