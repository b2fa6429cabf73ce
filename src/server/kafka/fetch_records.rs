//! Encodes the records that a fetch returns for one partition.

use bytes::Bytes;

use crate::message::{Mapping, offset_of};
use crate::model::Sequence;
use crate::model::batch::KafkaBatch;
use crate::records::Encoder;
use crate::service::kafka::{Delivery, ReadError};

/// Record batches, in parts that can share the buffers of stored batches.
#[derive(Debug, Default)]
pub struct Records {
    parts: Vec<Bytes>,
    bytes: usize,
}

impl Records {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub fn into_parts(self) -> Vec<Bytes> {
        self.parts
    }
}

impl Extend<Bytes> for Records {
    fn extend<T: IntoIterator<Item = Bytes>>(&mut self, parts: T) {
        for part in parts {
            self.bytes += part.len();
            self.parts.push(part);
        }
    }
}

/// Passes on the batches that have Kafka's encoding, and merges the others.
pub struct RecordsBuilder<'a> {
    mapping: &'a Mapping<'a>,
    records: Records,
    /// The sequence after `records`.
    end: Sequence,
    encoder: Encoder,
}

impl<'a> RecordsBuilder<'a> {
    pub fn new(mapping: &'a Mapping<'a>, start: Sequence, capacity: usize) -> Self {
        Self {
            mapping,
            records: Records::default(),
            end: start,
            encoder: Encoder::with_capacity(capacity),
        }
    }

    /// Returns the number of added bytes.
    pub fn push(&mut self, delivery: &Delivery) -> Result<usize, ReadError> {
        let Some(batch) = KafkaBatch::of(&delivery.batch) else {
            let mut bytes = 0;
            delivery.visit(|sequence, message| {
                let record = self.mapping.to_record(message, delivery.append_time);
                bytes += self.encoder.push(offset_of(sequence), &record);
            })?;
            return Ok(bytes);
        };
        if !self.encoder.is_empty() {
            self.encode_until(delivery.base);
        }
        let offset = Bytes::copy_from_slice(&offset_of(delivery.base).to_be_bytes());
        let rest = delivery.batch.slice_ref(&batch.records[offset.len()..]);
        self.records.extend([offset, rest]);
        self.end = delivery.base.plus(delivery.messages);
        Ok(batch.records.len())
    }

    /// Returns batches after which the client continues at `end`, even if the last messages before it are deleted.
    pub fn finish(mut self, end: Sequence) -> Records {
        if end > self.end {
            self.encode_until(end);
        }
        self.records
    }

    fn encode_until(&mut self, end: Sequence) {
        let encoded = std::mem::take(&mut self.encoder).finish(offset_of(end) - 1);
        self.records.extend([encoded.into()]);
    }
}
