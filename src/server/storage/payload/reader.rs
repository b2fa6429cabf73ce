//! Resolves pointers. Every byte is verified before it is returned.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};

use super::{PayloadFiles, file};
use crate::error::{Area, StorageError};
use crate::fault::{self, Fault};
use crate::format::envelope::{self, Body};
use crate::format::pointer::{Block, Pointer};
use crate::model::StoredBatch;
use crate::model::batch::{BatchBuilder, HEADER_BYTES};

/// Reads payload files. Create the reader before the RocksDB iterator, snapshot or lookup that yields the pointers, and
/// drop it soon, because it delays the deletion of reclaimed files.
pub(crate) struct PayloadReader<'a> {
    files: &'a PayloadFiles,
    /// The database that holds the pointers.
    area: Area,
    _epoch: Arc<()>,
}

impl PayloadFiles {
    pub fn reader(&self, area: Area) -> PayloadReader<'_> {
        PayloadReader {
            files: self,
            area,
            _epoch: self.epoch.read().clone(),
        }
    }
}

impl PayloadReader<'_> {
    /// Returns `prefix` followed by the data that `pointer` refers to.
    pub fn read(&self, prefix: &[u8], pointer: &Pointer) -> Result<Bytes, StorageError> {
        self.read_blocks(prefix, pointer, &pointer.blocks).map(Bytes::from)
    }

    /// Decodes a stored batch, wherever its bytes are.
    pub fn batch(&self, key: &[u8], value: &[u8]) -> Result<StoredBatch, StorageError> {
        let (head, body) = envelope::decode(key, value)?;
        self.complete(head, &body)
    }

    /// Adds the bytes of a batch to its decoded header.
    pub fn complete(&self, head: StoredBatch, body: &Body<'_>) -> Result<StoredBatch, StorageError> {
        let batch = match body {
            Body::Inline(bytes) => Bytes::copy_from_slice(bytes),
            Body::External(pointer) => self.read(&[], pointer)?,
        };
        Ok(StoredBatch { batch, ..head })
    }

    /// Reads one block of a batch, and adds the records for which `wanted(position, subject)` is true to `out`.
    pub fn select(
        &self,
        pointer: &Pointer,
        block: &Block,
        out: &mut BatchBuilder,
        wanted: impl FnMut(u32, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let data = self.read_blocks(&[], pointer, std::slice::from_ref(block))?;
        let header = HEADER_BYTES.saturating_sub(block.bytes.start);
        out.push_selected(data.get(header..).unwrap_or_default(), block.records.clone(), wanted)
            .map_err(|error| file::damaged(self.area, pointer.file, error.to_string()))
    }

    /// Returns `prefix` followed by adjacent blocks.
    fn read_blocks(&self, prefix: &[u8], pointer: &Pointer, blocks: &[Block]) -> Result<Vec<u8>, StorageError> {
        let start = blocks.first().map_or(0, |first| first.bytes.start);
        let end = blocks.last().map_or(0, |last| last.bytes.end);
        let mut buffer = Vec::with_capacity(prefix.len() + end - start);
        buffer.extend_from_slice(prefix);
        fill(&mut buffer, &*self.open(pointer.file)?, pointer.offset + start as u64)
            .map_err(|error| self.read_error(pointer.file, &error))?;
        let data = &buffer[prefix.len()..];
        for block in blocks {
            let crc = crc32fast::hash(&data[block.bytes.start - start..block.bytes.end - start]);
            if crc != block.crc {
                let offset = pointer.offset + block.bytes.start as u64;
                let detail = format!("CRC {crc:08x} instead of {:08x} at offset {offset}", block.crc);
                return Err(file::damaged(self.area, pointer.file, detail));
            }
        }
        Ok(buffer)
    }

    fn open(&self, number: u64) -> Result<Arc<File>, StorageError> {
        if let Some(open) = self.files.open.get(number) {
            return Ok(open);
        }
        let failed = |error| self.read_error(number, &error);
        let opened = Arc::new(File::open(self.files.path(number)).map_err(failed)?);
        let mut header = [0; file::HEADER_BYTES];
        opened.read_exact_at(&mut header, 0).map_err(failed)?;
        if header[..] != file::header(self.files.store_id, number) {
            let detail = "the header is corrupt, or belongs to another file or store";
            return Err(file::damaged(self.area, number, detail));
        }
        self.files.open.insert(number, opened.clone());
        Ok(opened)
    }

    fn read_error(&self, number: u64, error: &io::Error) -> StorageError {
        match fault::of_read(error) {
            Fault::Damage => file::damaged(self.area, number, "the file is missing or truncated"),
            Fault::System => StorageError::Engine {
                what: "reading a payload file",
                detail: format!("{}: {error}", file::name(number)),
            },
        }
    }
}

/// Fills the spare capacity of `buffer`. A zeroed buffer would cost as much as the read, mostly in page faults.
fn fill(buffer: &mut Vec<u8>, file: &File, mut offset: u64) -> io::Result<()> {
    while buffer.len() < buffer.capacity() {
        match retry_on_intr(|| pread(file, spare_capacity(buffer), offset))? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            bytes => offset += bytes as u64,
        }
    }
    Ok(())
}
