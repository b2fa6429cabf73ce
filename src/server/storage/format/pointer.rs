//! Encoding of a pointer to bytes in a payload file.
//!
//! The bytes are divided into blocks, each with its own CRC-32, so that a single record of a batch can be read and
//! verified without the rest. Layout: file number, offset and block count as varints, and then for each block its record
//! count and length as varints and its CRC (4 bytes, little endian).

use std::ops::Range;

use super::record::{put_varint, take_u32, take_varint};
use crate::model::batch::{BatchHeader, Codec, HEADER_BYTES, encoded_records};

/// A block ends at the first record boundary after this many bytes.
const BLOCK_BYTES_MIN: usize = 4 << 10;
/// Large batches get larger blocks. This keeps a pointer below the default size at which RocksDB uses a blob file.
const BLOCKS_MAX: usize = 100;

/// The location and checksums of a log entry's body or of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pointer {
    pub file: u64,
    pub offset: u64,
    /// Contiguous and never empty. Only an uncompressed batch has more than one block.
    pub blocks: Vec<Block>,
}

/// The smallest unit that can be read and verified. The first block of a batch includes the batch header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// Positions of the block's records in their batch. Empty if the bytes are not divided into records.
    pub records: Range<u32>,
    /// The block's byte range, relative to [`Pointer::offset`].
    pub bytes: Range<usize>,
    pub crc: u32,
}

impl Block {
    fn new(data: &[u8], records: Range<u32>, bytes: Range<usize>) -> Self {
        let crc = crc32fast::hash(&data[bytes.clone()]);
        Self { records, bytes, crc }
    }
}

impl Pointer {
    /// Creates a pointer to data that is always read whole.
    pub fn undivided(file: u64, offset: u64, data: &[u8]) -> Self {
        Self::with_checksum(file, offset, data.len(), crc32fast::hash(data))
    }

    /// Like [`undivided`](Self::undivided), for data whose checksum is known.
    pub fn with_checksum(file: u64, offset: u64, length: usize, crc: u32) -> Self {
        let (records, bytes) = (0..0, 0..length);
        let blocks = vec![Block { records, bytes, crc }];
        Self { file, offset, blocks }
    }

    /// Creates a pointer to an encoded batch.
    pub fn to_batch(file: u64, offset: u64, batch: &[u8]) -> Self {
        match divide(batch) {
            Some(blocks) => Self { file, offset, blocks },
            None => Self::undivided(file, offset, batch),
        }
    }

    /// Returns the length of the data.
    pub fn bytes(&self) -> usize {
        self.blocks.last().map_or(0, |last| last.bytes.end)
    }

    /// Returns the block that holds the record at `position`, or `None` if the data must be read whole.
    pub fn block_of(&self, position: u32) -> Option<&Block> {
        let at = self.blocks.partition_point(|block| block.records.end <= position);
        self.blocks.get(at)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.file, self.offset, self.blocks.len() as u64] {
            put_varint(out, number);
        }
        for block in &self.blocks {
            put_varint(out, block.records.len() as u64);
            put_varint(out, block.bytes.len() as u64);
            out.extend_from_slice(&block.crc.to_le_bytes());
        }
    }

    /// Consumes a pointer from the front of `input`.
    pub fn take(input: &mut &[u8]) -> Option<Self> {
        let (file, offset, count) = (take_varint(input)?, take_varint(input)?, take_varint(input)?);
        let mut blocks = Vec::with_capacity(count.min(BLOCKS_MAX as u64) as usize);
        let (mut position, mut start) = (0u32, 0u32);
        for _ in 0..count {
            let next = position.checked_add(take_varint(input)?.try_into().ok()?)?;
            let end = start.checked_add(take_varint(input)?.try_into().ok()?)?;
            blocks.push(Block {
                records: position..next,
                bytes: start as usize..end as usize,
                crc: take_u32(input)?,
            });
            (position, start) = (next, end);
        }
        offset.checked_add(start.into())?;
        (count > 0).then_some(Self { file, offset, blocks })
    }
}

/// Divides an uncompressed batch at record boundaries.
fn divide(batch: &[u8]) -> Option<Vec<Block>> {
    let header = BatchHeader::peek(batch).ok()?;
    if header.codec != Codec::None || header.is_kafka {
        return None;
    }
    let block_bytes = BLOCK_BYTES_MIN.max(batch.len().div_ceil(BLOCKS_MAX));
    let mut blocks = Vec::with_capacity(batch.len().div_ceil(block_bytes));
    let (mut first, mut start, mut end) = (0, 0, HEADER_BYTES);
    for record in encoded_records(&batch[HEADER_BYTES..], 0..header.count) {
        let (position, record) = record.ok()?;
        end += record.len();
        if end - start >= block_bytes || end == batch.len() {
            blocks.push(Block::new(batch, first..position + 1, start..end));
            (first, start) = (position + 1, end);
        }
    }
    Some(blocks)
}
