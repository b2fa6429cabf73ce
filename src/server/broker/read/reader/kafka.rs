//! Decides whether a reader receives a batch in Kafka's encoding, or converted.

use super::{ShardReader, damaged};
use crate::error::ReadError;
use crate::model::batch::{Codec, KafkaBatch};

/// The batches that a Kafka consumer can receive as they are stored. A step never splits one. If it exceeds the
/// step's byte limit, the step delivers nothing.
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

    /// Returns the size of the next batch in the read-ahead, if it would be delivered in Kafka's encoding.
    pub fn unconverted_bytes(&self) -> Option<usize> {
        let batch = KafkaBatch::of(&self.ahead.front()?.batch.batch)?;
        self.accepts_unconverted(&batch).then_some(batch.records.len())
    }

    /// Converts the next batch in the read-ahead unless it is delivered as it is, so that its slices share one conversion.
    pub(super) fn convert_next(&mut self, holes: &[u32]) -> Result<(), ReadError> {
        if let Some(next) = self.ahead.front()
            && let Some(batch) = KafkaBatch::of(&next.batch.batch)
            && !(self.accepts_unconverted(&batch) && self.wants_whole(&next.batch, holes))
        {
            let native = batch.to_native(Codec::None).map_err(damaged)?;
            self.ahead.replace_front(native);
        }
        Ok(())
    }
}
