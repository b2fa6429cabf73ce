//! Moves the live batches out of a RocksDB blob file.
//!
//! RocksDB's own garbage collection does this in a compaction, where one unreadable blob makes the database read-only.
//! Here the batches are read and written again like any other, so an unreadable batch only keeps its own file on disk.
//!
//! RocksDB has no API that lists the keys of a blob file, so the file is parsed. The keys only select the batches to
//! rewrite. RocksDB supplies the values, and deletes the file once no table refers to it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};

use rocksdb::{DBPinnableSlice, WriteBatch};

use crate::damage::BatchId;
use crate::engine;
use crate::error::{Area, StorageError};
use crate::format::record::{take_u32, take_u64};
use crate::keys::Key;
use crate::log::wal_check::masked_crc;
use crate::reclaim::blob_files;
use crate::shared::read_error;
use crate::state::StateDb;

const FILE_HEADER_BYTES: i64 = 30;
/// Key length (8), value length (8), expiration (8), CRC of those fields (4), and CRC of the key and value (4).
const RECORD_HEADER_BYTES: usize = 32;
const KEY_BYTES: usize = 17;
/// Limits on one write, which blocks all other writers.
const WRITE_BYTES_MAX: u64 = 512 << 10;
const WRITE_BATCHES_MAX: usize = 64;

/// A record of a blob file.
#[derive(Debug, Clone, Copy)]
struct Blob {
    batch: BatchId,
    bytes: u64,
}

impl Blob {
    /// Parses a record's header and key.
    fn parse(record: &[u8]) -> Option<Self> {
        let (header, key) = record.split_at_checked(RECORD_HEADER_BYTES)?;
        let (fields, mut crc) = header.split_at(RECORD_HEADER_BYTES - 8);
        let Some(Key::Batch(shard, base)) = Key::decode(key) else {
            return None;
        };
        let (batch, bytes) = (BatchId { shard, base }, take_u64(&mut &fields[8..])?);
        (take_u32(&mut crc)? == masked_crc(fields) && bytes <= u64::from(u32::MAX)).then_some(Self { batch, bytes })
    }

    /// Reads the next record with a valid header, skipping any corrupt bytes before it.
    fn read_next(file: &mut BufReader<File>) -> io::Result<Option<Self>> {
        let mut record = [0; RECORD_HEADER_BYTES + KEY_BYTES];
        loop {
            match file.read_exact(&mut record) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                read => read?,
            }
            if let Some(blob) = Self::parse(&record) {
                file.seek_relative(blob.bytes as i64)?;
                return Ok(Some(blob));
            }
            file.seek_relative(1 - record.len() as i64)?;
        }
    }
}

/// Lists the blob files of a data directory by number.
pub(crate) fn files_on_disk(dir: &Path) -> BTreeMap<u64, PathBuf> {
    let numbered = |entry: fs::DirEntry| {
        let number: u64 = entry.file_name().to_str()?.strip_suffix(".blob")?.parse().ok()?;
        Some((number, entry.path()))
    };
    let entries = fs::read_dir(dir.join(Area::State.as_str()))
        .into_iter()
        .flatten()
        .flatten();
    entries.filter_map(numbered).collect()
}

impl StateDb {
    /// Deletes the `files` that the database no longer refers to. RocksDB 11.8 never deletes a blob file without a valid
    /// footer, such as a truncated file or the output of a flush that a crash interrupted.
    ///
    /// Call this at startup, with the files from before the open, so that none is being read or written.
    pub(crate) fn delete_orphaned_blob_files(&self, mut files: BTreeMap<u64, PathBuf>) {
        let live = blob_files(self);
        // An incomplete listing must not make a live file look orphaned.
        let count = self
            .0
            .db
            .property_int_value_cf(self.0.batches(), "rocksdb.num-blob-files");
        if count.ok().flatten() != Some(live.len() as u64) {
            return;
        }
        for file in live {
            files.remove(&file.number);
        }
        for path in files.values() {
            if let Err(error) = fs::remove_file(path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(file = %path.display(), %error, "cannot delete an orphaned blob file");
            }
        }
    }

    /// Rewrites the readable batches of a blob file, lists the others as damaged, and adds the written bytes to `moved`.
    /// The old copies become garbage after a flush and a compaction.
    pub(crate) fn evacuate_blob_file(&self, number: u64, moved: &mut u64) -> Result<(), StorageError> {
        let path = self.0.db.path().join(format!("{number:06}.blob"));
        let failed = |error: io::Error| StorageError::Engine {
            what: "scanning a blob file",
            detail: format!("{}: {error}", path.display()),
        };
        let mut file = match File::open(&path) {
            // A concurrent compaction may have deleted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => BufReader::new(opened.map_err(failed)?),
        };
        file.seek_relative(FILE_HEADER_BYTES).map_err(failed)?;
        let (mut live, mut bytes) = (Vec::new(), 0);
        while let Some(blob) = Blob::read_next(&mut file).map_err(failed)? {
            // This also fills the page cache, so that writers do not wait for the disk during the rewrite.
            match self.live_value(blob) {
                Ok(Some(_)) => {
                    live.push(blob);
                    bytes += blob.bytes;
                }
                Err(error) if blob.batch.base >= self.batch_floor(blob.batch.shard) => {
                    self.contain(blob.batch.shard, blob.batch.base, error);
                }
                Ok(None) | Err(_) => {}
            }
            if bytes >= WRITE_BYTES_MAX || live.len() >= WRITE_BATCHES_MAX {
                *moved += std::mem::take(&mut bytes);
                self.rewrite_blobs(&std::mem::take(&mut live))?;
            }
        }
        *moved += bytes;
        self.rewrite_blobs(&live)
    }

    /// Returns the batch's current value if it has the blob's size. It may be a newer copy, which is harmless to rewrite.
    fn live_value(&self, blob: Blob) -> Result<Option<DBPinnableSlice<'_>>, StorageError> {
        let found = self.0.db.get_pinned_cf(self.0.batches(), blob.batch.key());
        let found = found.map_err(|e| read_error(Area::State, "reading a batch", &e))?;
        Ok(found.filter(|value| value.len() as u64 == blob.bytes))
    }

    fn rewrite_blobs(&self, blobs: &[Blob]) -> Result<(), StorageError> {
        let (inner, mut writes) = (&*self.0, WriteBatch::default());
        // Flush first if the write could stall, because it blocks all other writers.
        if self.may_stall() {
            self.flush()?;
        }
        let _gate = inner.garbage.gate.write();
        for blob in blobs {
            // The batch may have been erased or dropped since the first read.
            if let Some(value) = self.live_value(*blob)? {
                writes.put_cf(inner.batches(), blob.batch.key(), value);
            }
        }
        inner.shared.check()?;
        let bytes = writes.size_in_bytes();
        let written = inner.db.write_opt(writes, &engine::unlogged());
        written.map_err(|e| inner.shared.poison("writing state/", e))?;
        self.record_write(bytes, 0);
        Ok(())
    }
}
