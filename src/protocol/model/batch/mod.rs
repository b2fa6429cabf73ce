//! Encoding, validation and zero-copy reading of batches, as specified in `docs/reference/batch.md`.
//!
//! This is the hottest code path: every published and delivered message passes through it.

mod build;
mod kafka;
mod position;
mod record;
mod skeleton;
mod view;

use bytes::Bytes;

use super::limits::{
    BATCH_BODY_BYTES_MAX, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, HEADER_NAME_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX,
    MESSAGE_BYTES_MAX, MESSAGE_ID_BYTES_MAX,
};
use super::subject::SubjectError;

pub use build::{BatchBuilder, BuildError, RecordFields, content_bytes, erased_batch, subject_field_bytes};
#[doc(hidden)]
pub use kafka::KafkaBatch;
pub use record::{Headers, RecordBrief, RecordView};
pub use view::{BatchView, Briefs, Records, encoded_records, select_few};

/// Size of the batch header.
pub const HEADER_BYTES: usize = 24;
/// Size of the length and CRC that precede each record's content.
pub const RECORD_PREFIX_BYTES: usize = 8;
/// Minimum size of a record's content: the flags and a one-byte subject with its length.
pub const CONTENT_BYTES_MIN: usize = 3;

const MAGIC: [u8; 2] = *b"MB";
/// The format version of a batch without long subjects.
const VERSION: u8 = 1;
/// The format version of a batch in which at least one record has [`FLAG_LONG_SUBJECT`].
const VERSION_LONG_SUBJECTS: u8 = 2;

/// The flag of a [`KafkaBatch`].
const FLAG_KAFKA: u32 = 1;

const FLAG_KEY: u8 = 1;
const FLAG_MESSAGE_ID: u8 = 2;
const FLAG_EVENT_TIME: u8 = 4;
const FLAG_HEADERS: u8 = 8;
/// The subject is longer than 255 bytes, so its length takes two bytes.
const FLAG_LONG_SUBJECT: u8 = 16;
const FLAGS_VERSION_1: u8 = FLAG_KEY | FLAG_MESSAGE_ID | FLAG_EVENT_TIME | FLAG_HEADERS;

/// Returns whether an encoded batch has a subject of more than 255 bytes, and therefore has format version 2.
pub fn has_long_subjects(encoded: &[u8]) -> bool {
    encoded.get(2) == Some(&VERSION_LONG_SUBJECTS)
}

/// The compression codec of a batch body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Codec {
    /// Not compressed.
    #[default]
    None,
    /// The LZ4 block format, without a size prefix.
    Lz4,
    /// One zstd frame.
    Zstd,
}

impl Codec {
    fn code(self) -> u8 {
        match self {
            Codec::None => 0,
            Codec::Lz4 => 1,
            Codec::Zstd => 2,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Codec::None),
            1 => Some(Codec::Lz4),
            2 => Some(Codec::Zstd),
            _ => None,
        }
    }

    /// Returns the codec's name: `none`, `lz4` or `zstd`.
    pub fn as_str(self) -> &'static str {
        match self {
            Codec::None => "none",
            Codec::Lz4 => "lz4",
            Codec::Zstd => "zstd",
        }
    }

    /// The inverse of [`Codec::as_str`].
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "none" => Some(Codec::None),
            "lz4" => Some(Codec::Lz4),
            "zstd" => Some(Codec::Zstd),
            _ => None,
        }
    }
}

/// The reason why a batch is invalid. The server rejects the whole batch with the permanent error `BAD_BATCH`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch is shorter than its header.
    #[error("the batch has {bytes} bytes; a batch has at least {HEADER_BYTES}")]
    TooShort { bytes: usize },
    /// The batch exceeds the maximum size.
    #[error("the batch has {bytes} bytes; at most {BATCH_BYTES_MAX} are allowed")]
    TooLarge { bytes: usize },
    /// The batch does not start with the magic bytes `MB`.
    #[error("this is not a batch: it begins with {found:02x?} instead of \"MB\"")]
    Magic { found: [u8; 2] },
    /// The format version is not supported.
    #[error("the batch has format version {found}; expected 1, or 2 if it has a subject of more than 255 bytes")]
    Version { found: u8 },
    /// The codec is not supported.
    #[error("the batch has codec {found}; the supported codecs are 0 (none), 1 (lz4) and 2 (zstd)")]
    Codec { found: u8 },
    /// Batch flags must be 0.
    #[error("the batch has unsupported flags {found:#x}")]
    Flags { found: u32 },
    /// The record count is not between 1 and 100,000.
    #[error("the batch declares {count} records; 1-{BATCH_RECORDS_MAX} are allowed")]
    Count { count: u32 },
    /// The body length differs from the length in the header.
    #[error("the header declares a body of {declared} bytes, but the body has {found}")]
    BodyLength { declared: u32, found: usize },
    /// The decompressed body would be larger than allowed.
    #[error("the body would have {bytes} bytes when decompressed; at most {BATCH_BODY_BYTES_MAX} are allowed")]
    BodyTooLarge { bytes: u32 },
    /// The batch checksum does not match.
    #[error("the batch's CRC is {found:08x}, but its header declares {declared:08x}")]
    Crc { declared: u32, found: u32 },
    /// The body does not decompress.
    #[error("the body does not decompress as {}: {detail}", codec.as_str())]
    Decompress { codec: Codec, detail: String },
    /// The decompressed body does not have the length that the header declares.
    #[error("the body has {found} bytes when decompressed, but the header declares {declared}")]
    DecompressedLength { declared: u32, found: usize },
    /// The body has trailing bytes after the last declared record.
    #[error("the body has {bytes} trailing bytes after the {count} declared records")]
    LeftOver { bytes: usize, count: u32 },
    /// The body has fewer records than declared.
    #[error("the body ends after {found} records, but the header declares {declared}")]
    Fewer { declared: u32, found: u32 },
    /// A record is invalid.
    #[error("record {position}: {error}")]
    Record { position: u32, error: RecordError },
}

/// The reason why a record is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// A field extends past the end of the record.
    #[error("its {field} extends past the end of the record")]
    PastEnd { field: &'static str },
    /// The record checksum does not match.
    #[error("its CRC is {found:08x}, but it declares {declared:08x}")]
    Crc { declared: u32, found: u32 },
    /// The record has unsupported flags.
    #[error("it has flags {found:#x}; the supported flags are 1, 2, 4, 8 and, for a long subject in version 2, 16")]
    Flags { found: u8 },
    /// The subject is invalid.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The key is empty or longer than 1,024 bytes.
    #[error("its key has {bytes} bytes; 1-{KEY_BYTES_MAX} are allowed")]
    Key { bytes: usize },
    /// The message ID is empty or longer than 255 bytes.
    #[error("its message id has {bytes} bytes; 1-{MESSAGE_ID_BYTES_MAX} are allowed")]
    MessageId { bytes: usize },
    /// The header count is not between 1 and 64.
    #[error("it has {count} headers; a header section must have 1-{HEADERS_MAX}")]
    HeaderCount { count: usize },
    /// A header name is empty or longer than 255 bytes.
    #[error("a header's name has {bytes} bytes; 1-{HEADER_NAME_BYTES_MAX} are allowed")]
    HeaderName { bytes: usize },
    /// A text field is not valid UTF-8.
    #[error("its {field} is not UTF-8")]
    NotUtf8 { field: &'static str },
    /// The record exceeds the maximum message size.
    #[error("its size is {bytes} bytes; at most {MESSAGE_BYTES_MAX} are allowed")]
    TooLarge { bytes: usize },
}

/// The header's fields, checked as far as possible without the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// How the body is compressed.
    pub codec: Codec,
    /// The number of records, from 1 to 100,000.
    pub count: u32,
    /// The size of the decompressed body.
    pub body_bytes: u32,
    /// Whether this is a [`KafkaBatch`]. The other fields then describe the converted batch.
    #[doc(hidden)]
    pub is_kafka: bool,
    crc: u32,
}

impl BatchHeader {
    /// Reads the header of an encoded batch, validating its fields but not the CRC. This is enough to estimate the work
    /// and memory that the batch needs.
    pub fn peek(encoded: &[u8]) -> Result<Self, BatchError> {
        let Some((header, body)) = encoded.split_first_chunk::<HEADER_BYTES>() else {
            return Err(BatchError::TooShort { bytes: encoded.len() });
        };
        let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        if encoded.len() > BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge { bytes: encoded.len() });
        }
        if header[..2] != MAGIC {
            return Err(BatchError::Magic {
                found: [header[0], header[1]],
            });
        }
        if !matches!(header[2], VERSION | VERSION_LONG_SUBJECTS) {
            return Err(BatchError::Version { found: header[2] });
        }
        let codec = Codec::from_code(header[3]).ok_or(BatchError::Codec { found: header[3] })?;
        let (count, stored, body_bytes, flags) = (word(4), word(8), word(12), word(16));
        let is_kafka = flags == FLAG_KAFKA;
        if flags != 0 && !is_kafka {
            return Err(BatchError::Flags { found: flags });
        }
        if count == 0 || count as usize > BATCH_RECORDS_MAX {
            return Err(BatchError::Count { count });
        }
        if stored as usize != body.len() {
            return Err(BatchError::BodyLength {
                declared: stored,
                found: body.len(),
            });
        }
        if body_bytes as usize > BATCH_BODY_BYTES_MAX {
            return Err(BatchError::BodyTooLarge { bytes: body_bytes });
        }
        if codec == Codec::None && !is_kafka && body_bytes != stored {
            return Err(BatchError::DecompressedLength {
                declared: body_bytes,
                found: body.len(),
            });
        }
        Ok(Self {
            codec,
            count,
            body_bytes,
            is_kafka,
            crc: word(20),
        })
    }

    /// Returns the total size of the messages, which is the body size without the record prefixes.
    pub fn message_bytes(&self) -> u64 {
        u64::from(self.body_bytes).saturating_sub(u64::from(self.count) * RECORD_PREFIX_BYTES as u64)
    }
}

/// Computes the CRC of a batch over the header (excluding the CRC field) and the stored body.
fn batch_crc(encoded: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&encoded[..20]);
    crc.update(&encoded[HEADER_BYTES..]);
    crc.finalize()
}

/// Fills in the header, for which the first [`HEADER_BYTES`] of `encoded` are reserved.
fn seal(mut encoded: Vec<u8>, (version, flags): (u8, u32), codec: Codec, count: u32, body_bytes: usize) -> Bytes {
    let stored = (encoded.len() - HEADER_BYTES) as u32;
    encoded[..2].copy_from_slice(&MAGIC);
    encoded[2] = version;
    encoded[3] = codec.code();
    encoded[4..8].copy_from_slice(&count.to_le_bytes());
    encoded[8..12].copy_from_slice(&stored.to_le_bytes());
    encoded[12..16].copy_from_slice(&(body_bytes as u32).to_le_bytes());
    encoded[16..20].copy_from_slice(&flags.to_le_bytes());
    let crc = batch_crc(&encoded);
    encoded[20..24].copy_from_slice(&crc.to_le_bytes());
    Bytes::from(encoded)
}

#[cfg(test)]
mod tests;
