//! Skeletons: the part of a batch that a server needs to apply deletions and to dispatch consumers.

use bytes::Bytes;

use super::{BatchBuilder, BatchError, BatchView, Codec, RecordFields, RecordView};
use crate::model::instruction::{KV_OPERATION, is_instruction, is_removal};
use crate::model::limits::BATCH_BYTES_MAX;
use crate::model::schedule::waits;

impl RecordView<'_> {
    /// Returns whether Kafka clients see a null value. They see any message with a payload as a value, whatever its headers.
    #[doc(hidden)]
    pub fn is_tombstone(&self) -> bool {
        self.payload.is_empty() && is_removal(self.headers)
    }
}

impl BatchView {
    /// Returns a batch whose records have the same sizes, subjects and keys, and the headers that the server interprets.
    /// Their other bytes are zeros. Scheduled messages stay complete, and so do tombstones, which padding would turn into values.
    #[doc(hidden)]
    pub fn skeleton(&self) -> Result<Bytes, BatchError> {
        let (mut skeleton, mut headers) = (BatchBuilder::new(), Vec::new());
        skeleton.reserve(std::iter::once(self.body_bytes()));
        for record in self.records() {
            let record = record?;
            if waits(record.headers) || record.is_tombstone() {
                skeleton.push_raw(record.raw);
                continue;
            }
            headers.clear();
            headers.extend(
                record
                    .headers
                    .into_iter()
                    .filter(|(name, _)| *name == KV_OPERATION || is_instruction(name)),
            );
            let fields = RecordFields {
                subject: record.subject,
                key: record.key,
                headers: &headers,
                ..RecordFields::default()
            };
            skeleton.push_padded(&fields, record.size);
        }
        Ok(self.built_or_unchanged(skeleton))
    }

    /// Returns this skeleton with the complete tombstones of `batch`, whose deleted messages may since have been erased.
    #[doc(hidden)]
    pub fn with_tombstones_of(&self, batch: &Self) -> Result<Bytes, BatchError> {
        let mut skeleton = BatchBuilder::new();
        for (padded, record) in self.records().zip(batch.records()) {
            let (padded, record) = (padded?, record?);
            skeleton.push_raw(if record.is_tombstone() { record.raw } else { padded.raw });
        }
        Ok(self.built_or_unchanged(skeleton))
    }

    /// Keeps this batch if the skeleton is too large, which means that the producer compressed it better.
    fn built_or_unchanged(&self, mut skeleton: BatchBuilder) -> Bytes {
        let codec = if skeleton.bytes() > BATCH_BYTES_MAX {
            Codec::Zstd
        } else {
            Codec::None
        };
        let built = skeleton.build(codec).filter(|built| built.len() <= BATCH_BYTES_MAX);
        built.unwrap_or_else(|| self.encoded().clone())
    }
}
