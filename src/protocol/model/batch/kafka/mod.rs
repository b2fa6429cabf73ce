//! Batches that keep a Kafka producer's bytes, so that neither replicas nor Kafka's consumers need a conversion.
//!
//! Only nodes store and exchange them. The header has the flag [`FLAG_KAFKA`](super::FLAG_KAFKA), and describes the
//! converted batch, so limits and budgets do not depend on the form. The body has these fields:
//!
//! | Size | Field |
//! |---|---|
//! | 8 | The highest event time, in microseconds |
//! | 1 + n | The subject of all messages, with its length |
//! | 4 + n | The size of each message as a varint, with the total length |
//! | the remainder | The record batch, with the offset 0 and without a producer |

#[cfg(feature = "unstable-kafka")]
mod convert;

use bytes::Bytes;

use super::{BatchError, BatchHeader, Codec, HEADER_BYTES, RecordBrief};
use crate::model::TimeUs;

/// The parts of a batch that keeps Kafka's encoding.
#[derive(Debug, Clone, Copy)]
pub struct KafkaBatch<'a> {
    pub header: BatchHeader,
    pub highest_time: TimeUs,
    pub subject: &'a str,
    sizes: &'a [u8],
    /// The record batch. Its checksum does not cover the offset in its first eight bytes.
    pub records: &'a [u8],
}

impl<'a> KafkaBatch<'a> {
    /// Returns `None` for any other batch.
    pub fn of(encoded: &'a [u8]) -> Option<Self> {
        let header = BatchHeader::peek(encoded).ok().filter(|header| header.is_kafka)?;
        let (highest_us, rest) = encoded[HEADER_BYTES..].split_first_chunk()?;
        let (subject_bytes, rest) = rest.split_first()?;
        let (subject, rest) = rest.split_at_checked(usize::from(*subject_bytes))?;
        let (sizes_bytes, rest) = rest.split_first_chunk()?;
        let (sizes, records) = rest.split_at_checked(u32::from_le_bytes(*sizes_bytes) as usize)?;
        Some(Self {
            header,
            highest_time: TimeUs::new(u64::from_le_bytes(*highest_us)),
            subject: str::from_utf8(subject).ok()?,
            sizes,
            records,
        })
    }

    /// Iterates over the briefs without decompressing the records.
    pub fn briefs(&self) -> KafkaBriefs<'a> {
        KafkaBriefs {
            subject: self.subject.as_bytes(),
            sizes: self.sizes,
            positions: 0..self.header.count,
        }
    }

    /// Returns the same messages as a native batch.
    pub fn to_native(&self, codec: Codec) -> Result<Bytes, BatchError> {
        let mut builder = self.convert()?;
        let (declared, found) = (self.header.body_bytes, builder.bytes() - HEADER_BYTES);
        let is_complete = found == declared as usize && builder.len() == self.header.count;
        let native = builder.build(codec).filter(|_| is_complete);
        native.ok_or(BatchError::DecompressedLength { declared, found })
    }

    /// Returns a native batch of a similar size, because senders limit their responses by the stored size.
    pub fn to_compact_native(&self) -> Result<Bytes, BatchError> {
        let has_tiny_records = self.header.body_bytes as usize > 2 * self.records.len();
        self.to_native(match self.header.codec {
            Codec::None if has_tiny_records => Codec::Lz4,
            codec @ (Codec::None | Codec::Lz4 | Codec::Zstd) => codec,
        })
    }

    #[cfg(not(feature = "unstable-kafka"))]
    fn convert(&self) -> Result<super::BatchBuilder, BatchError> {
        Err(BatchError::Flags {
            found: super::FLAG_KAFKA,
        })
    }
}

/// An iterator over the briefs of a [`KafkaBatch`].
#[derive(Debug, Clone)]
pub struct KafkaBriefs<'a> {
    subject: &'a [u8],
    sizes: &'a [u8],
    positions: std::ops::Range<u32>,
}

impl<'a> Iterator for KafkaBriefs<'a> {
    type Item = Result<RecordBrief<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let position = self.positions.next()?;
        let Ok(size) = prost::decode_length_delimiter(&mut self.sizes) else {
            let (declared, found) = (std::mem::take(&mut self.positions).end, position);
            return Some(Err(BatchError::Fewer { declared, found }));
        };
        Some(Ok(RecordBrief {
            position,
            size: size as u32,
            subject: self.subject,
            message_id: None,
        }))
    }
}

#[cfg(all(test, feature = "unstable-kafka"))]
mod tests;
