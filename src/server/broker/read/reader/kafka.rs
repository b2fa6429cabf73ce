//! Decides whether a reader receives a batch in Kafka's encoding, or converted.

use super::{ShardReader, damaged};
use crate::error::ReadError;
use crate::model::batch::{Codec, KafkaBatch};

/// The batches that a Kafka consumer can receive as they are stored. They are exempt from the byte limit of a step.
#[derive(Debug, Clone)]
pub struct UnconvertedBatches {
    /// The default subject. The consumer needs a header for any other.
    pub subject: String,
    pub allows_zstd: bool,
    pub bytes_max: usize,
}

impl ShardReader {
    /// Sets the batches that are delivered in Kafka's encoding. By default, all are converted.
    pub fn set_unconverted(&mut self, batches: Option<UnconvertedBatches>) {
        self.unconverted = batches.map(Box::new);
    }

    pub(super) fn accepts_unconverted(&self, batch: &KafkaBatch<'_>) -> bool {
        self.unconverted.as_ref().is_some_and(|accepted| {
            batch.subject == accepted.subject
                && batch.records.len() <= accepted.bytes_max
                && (accepted.allows_zstd || batch.header.codec != Codec::Zstd)
        })
    }

    /// Converts the next batch in the read-ahead if necessary, so that further slices of it need no conversion.
    pub(super) fn convert_next(&mut self) -> Result<(), ReadError> {
        let next = self.ahead.front().and_then(|ahead| KafkaBatch::of(&ahead.batch.batch));
        if let Some(batch) = next.filter(|batch| !self.accepts_unconverted(batch)) {
            let native = batch.to_native(Codec::None).map_err(damaged)?;
            self.ahead.replace_front(native);
        }
        Ok(())
    }
}
