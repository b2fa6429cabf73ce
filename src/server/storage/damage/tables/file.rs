//! Reads RocksDB's block-based table files (format versions 6 and 7) directly. RocksDB's C API can neither bypass the
//! block cache nor read past a damaged block.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::format::record::{take_u32, take_varint};

const FOOTER_BYTES: usize = 53;
/// Each block is followed by its compression type (1) and its checksum (4).
const TRAILER_BYTES: usize = 5;
/// A block with one restart point and no entries. RocksDB 11.8 crashes on a block without restart points.
const EMPTY_BLOCK: [u8; 8] = [0, 0, 0, 0, 1, 0, 0, 0];
const LZ4: u8 = 4;
/// RocksDB appends the type (1) and the sequence number (7) of an entry to its key.
pub(super) const KEY_SUFFIX_BYTES: usize = 8;

/// The position of a block, without its trailer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Handle {
    offset: u64,
    bytes: usize,
}

impl Handle {
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            offset: take_varint(bytes)?,
            bytes: take_varint(bytes)? as usize,
        })
    }
}

/// An entry of a block, with its positions in the block.
pub(super) struct Entry {
    pub start: usize,
    pub key: Vec<u8>,
    pub value: Range<usize>,
}

/// A table in which everything except the data blocks has been verified.
pub(super) struct Table {
    file: File,
    salt: u32,
    index: Handle,
    properties: Handle,
    pub blocks: Vec<DataBlock>,
}

pub(super) struct DataBlock {
    pub handle: Handle,
    /// An inclusive upper bound of the block's keys.
    pub last_key: Vec<u8>,
    /// The position of the block's size in the index block.
    size_field: Range<usize>,
}

pub(super) fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what} is corrupt"))
}

impl Table {
    pub fn open(path: &Path) -> io::Result<Self> {
        let (file, mut footer) = (File::open(path)?, [0; FOOTER_BYTES]);
        let end = file.metadata()?.len().saturating_sub(FOOTER_BYTES as u64);
        file.read_exact_at(&mut footer, end)?;
        let [stored, salt, bytes] = [5, 9, 13].map(|at| take_u32(&mut &footer[at..]).unwrap_or(0));
        let mut table = Self {
            file,
            salt,
            index: Handle::default(),
            properties: Handle::default(),
            blocks: Vec::new(),
        };
        footer[5..9].fill(0);
        if table.checksum(&footer, end) != stored {
            return Err(invalid("the footer"));
        }
        let directory = table.metadata(Handle {
            offset: end.saturating_sub(u64::from(bytes) + TRAILER_BYTES as u64),
            bytes: bytes as usize,
        })?;
        let mut index = Vec::new();
        for entry in entries(&directory) {
            let handle = Handle::take(&mut &directory[entry.value]).ok_or_else(|| invalid("a block handle"))?;
            let block = table.metadata(handle)?;
            match &entry.key[..] {
                b"rocksdb.index" => (table.index, index) = (handle, block),
                b"rocksdb.properties" => table.properties = handle,
                _ => {}
            }
        }
        let (has_user_keys, _) = property(&table.metadata(table.properties)?, "rocksdb.index.key.is.user.key")?;
        let suffix = if has_user_keys == 0 { KEY_SUFFIX_BYTES } else { 0 };
        table.blocks = parse_index(&index, suffix).ok_or_else(|| invalid("the block index"))?;
        Ok(table)
    }

    /// RocksDB's XXH3 checksum, which treats the last byte separately and depends on the file and the offset.
    fn checksum(&self, bytes: &[u8], offset: u64) -> u32 {
        let Some((last, rest)) = bytes.split_last() else {
            return 0;
        };
        let hash = xxhash_rust::xxh3::xxh3_64(rest) as u32 ^ u32::from(*last).wrapping_mul(0x6b90_83d9);
        hash.wrapping_add(self.salt ^ (offset as u32).wrapping_add((offset >> 32) as u32))
    }

    /// Returns the stored bytes of a block and, if the block is intact, its compression type.
    pub fn read(&self, handle: Handle) -> io::Result<(Vec<u8>, Option<u8>)> {
        let mut block = vec![0; handle.bytes + TRAILER_BYTES];
        self.file.read_exact_at(&mut block, handle.offset)?;
        let (covered, stored) = block.split_at(handle.bytes + 1);
        let is_intact = stored == self.checksum(covered, handle.offset).to_le_bytes();
        let compression = is_intact.then_some(block[handle.bytes]);
        block.truncate(handle.bytes);
        Ok((block, compression))
    }

    fn metadata(&self, handle: Handle) -> io::Result<Vec<u8>> {
        let block = match self.read(handle)? {
            (block, Some(LZ4)) => {
                let mut rest = &block[..];
                take_varint(&mut rest).and_then(|bytes| lz4_flex::block::decompress(rest, bytes as usize).ok())
            }
            (block, Some(_)) => Some(block),
            (_, None) => None,
        };
        block.ok_or_else(|| invalid("a metadata block"))
    }

    /// Returns the numbers of the damaged data blocks.
    pub fn damaged_blocks(&self) -> io::Result<Vec<usize>> {
        let mut damaged = Vec::new();
        for (number, block) in self.blocks.iter().enumerate() {
            if self.read(block.handle)?.1.is_none() {
                damaged.push(number);
            }
        }
        Ok(damaged)
    }

    /// Replaces the damaged blocks with empty blocks in `target`, a copy of this uncompressed table.
    pub fn clear_damaged_blocks(&self, target: &File) -> io::Result<()> {
        let write = |handle: Handle, mut block: Vec<u8>| {
            block.push(0);
            let checksum = self.checksum(&block, handle.offset);
            block.extend(checksum.to_le_bytes());
            target.write_all_at(&block, handle.offset)
        };
        let (mut index, mut properties) = (self.metadata(self.index)?, self.metadata(self.properties)?);
        let (mut count, _) = property(&properties, "rocksdb.num.range-deletions")?;
        for block in &self.blocks {
            if let (bytes, Some(_)) = self.read(block.handle)? {
                count += entries(&bytes).count() as u64;
            } else {
                write(block.handle, EMPTY_BLOCK.to_vec())?;
                overwrite_varint(&mut index[block.size_field.clone()], EMPTY_BLOCK.len() as u64);
            }
        }
        // A compaction fails unless it reads this many entries.
        let (_, field) = property(&properties, "rocksdb.num.entries")?;
        overwrite_varint(&mut properties[field], count);
        write(self.index, index)?;
        write(self.properties, properties)?;
        target.sync_all()
    }
}

/// Replaces a varint with a smaller value, padded to the same length.
fn overwrite_varint(field: &mut [u8], mut value: u64) {
    for byte in field {
        *byte = (*byte & 0x80) | (value as u8 & 0x7F);
        value >>= 7;
    }
}

/// Returns the value of a numeric property, and its position in the block.
fn property(block: &[u8], name: &str) -> io::Result<(u64, Range<usize>)> {
    entries(block)
        .find(|entry| entry.key == name.as_bytes())
        .and_then(|entry| Some((take_varint(&mut &block[entry.value.clone()])?, entry.value)))
        .ok_or_else(|| invalid(name))
}

/// Index entries share no key prefix, and have no value length.
fn parse_index(block: &[u8], suffix: usize) -> Option<Vec<DataBlock>> {
    let ((mut rest, _), mut blocks) = (split(block)?, Vec::new());
    let end = rest.len();
    while !rest.is_empty() {
        rest = rest.strip_prefix(&[0])?;
        let bytes = take_varint(&mut rest)? as usize;
        let last_key = rest.get(..bytes.checked_sub(suffix)?)?.to_vec();
        rest = rest.get(bytes..)?;
        let offset = take_varint(&mut rest)?;
        let size_at = end - rest.len();
        let bytes = take_varint(&mut rest)? as usize;
        blocks.push(DataBlock {
            handle: Handle { offset, bytes },
            last_key,
            size_field: size_at..end - rest.len(),
        });
    }
    Some(blocks)
}

/// Splits a block into its entries and its restart points, the offsets of the entries that have a complete key.
pub(super) fn split(block: &[u8]) -> Option<(&[u8], Vec<usize>)> {
    let (rest, count) = block.split_last_chunk::<4>()?;
    // The top four bits are flags.
    let count = (u32::from_le_bytes(*count) & 0x0FFF_FFFF) as usize;
    let (entries, mut list) = rest.split_at(rest.len().checked_sub(count * 4)?);
    let restarts = std::iter::from_fn(|| take_u32(&mut list))
        .map(|at| at as usize)
        .collect();
    (count > 0).then_some((entries, restarts))
}

fn entries(block: &[u8]) -> impl Iterator<Item = Entry> {
    entries_from(split(block).unwrap_or_default().0, 0)
}

/// Parses entries from a restart point on, until one is malformed.
pub(super) fn entries_from(block: &[u8], mut at: usize) -> impl Iterator<Item = Entry> {
    let mut key = Vec::new();
    std::iter::from_fn(move || {
        let (start, mut rest) = (at, block.get(at..)?);
        let mut length = || take_varint(&mut rest).map(|bytes| bytes as usize);
        let (shared, unshared, bytes) = (length()?, length()?, length()?);
        let (suffix, rest) = rest.split_at_checked(unshared)?;
        key.truncate(shared);
        key.extend_from_slice(suffix);
        at = block.len() - rest.len().checked_sub(bytes)?;
        Some(Entry {
            start,
            key: key.clone(),
            value: at - bytes..at,
        })
    })
}
