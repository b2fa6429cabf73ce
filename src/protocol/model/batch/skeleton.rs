//! Skeletons: the part of a batch that a server needs to apply deletions and to dispatch consumers.

use bytes::Bytes;

use super::{BatchBuilder, BatchError, BatchView, Codec, RecordFields};
use crate::model::instruction::{KV_OPERATION, is_instruction};
use crate::model::limits::BATCH_BYTES_MAX;
use crate::model::schedule::waits;

impl BatchView {
    /// Returns a batch whose records have the same sizes, subjects and keys, and the headers that the server interprets.
    /// Their other bytes are zeros. Scheduled messages stay complete.
    #[doc(hidden)]
    pub fn skeleton(&self) -> Result<Bytes, BatchError> {
        let (mut skeleton, mut headers) = (BatchBuilder::new(), Vec::new());
        skeleton.reserve(std::iter::once(self.body_bytes()));
        for record in self.records() {
            let record = record?;
            if waits(record.headers) {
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
        let codec = if skeleton.bytes() > BATCH_BYTES_MAX {
            Codec::Zstd
        } else {
            Codec::None
        };
        // Keep the original if its producer compressed it better.
        let built = skeleton.build(codec).filter(|built| built.len() <= BATCH_BYTES_MAX);
        Ok(built.unwrap_or_else(|| self.encoded().clone()))
    }
}
