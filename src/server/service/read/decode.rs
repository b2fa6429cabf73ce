//! Decodes the batches of a session for clients that use only generated stubs.
//!
//! Batches stay encoded in the session's queue, and are decoded when the transport polls for the next response.
//!
//! A decoded read reports `caught_up` only once, so that a live message costs no read barrier.

use super::message_of;
use crate::broker::error::ReadError;
use crate::broker::read::reader::{Codecs, Delivery, OwnedRecord, ShardReader};
use crate::model::batch::BatchHeader;
use crate::model::{Sequence, Term, TimeUs};
use crate::wire::v1;

/// Maximum size of the decompressed records in a response with more than one message. Protobuf needs up to six times
/// as much for the smallest records, which still fits gRPC's default limit.
const RECORD_BYTES_MAX: u64 = 256 << 10;

/// The form in which a session's client receives messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Batches(Codecs),
    Decoded,
}

impl Format {
    /// Adapts a reader's deliveries to this format.
    pub(crate) fn apply(self, reader: ShardReader) -> ShardReader {
        match self {
            Self::Batches(codecs) => reader.accepting(codecs),
            Self::Decoded => reader.decoding(),
        }
    }

    /// Returns the size above which a batch must be sliced.
    pub(crate) fn batch_bytes_max(self) -> u64 {
        match self {
            Self::Batches(_) => u64::MAX,
            Self::Decoded => RECORD_BYTES_MAX,
        }
    }
}

/// Decodes the batches of one response.
#[derive(Default)]
pub(crate) struct Decoder {
    record_bytes: u64,
}

impl Decoder {
    /// Returns `true` if the response has capacity for `batch` too.
    pub(crate) fn fits(&self, batch: &v1::ReadBatch) -> bool {
        self.record_bytes + record_bytes(batch) <= RECORD_BYTES_MAX
    }

    /// Calls `each` with every message that `batch` delivers.
    pub(crate) fn decode(
        &mut self,
        batch: v1::ReadBatch,
        mut each: impl FnMut(v1::StoredMessage),
    ) -> Result<(), ReadError> {
        if batch.messages == 0 {
            return Ok(());
        }
        self.record_bytes += record_bytes(&batch);
        let (shard, append_time) = (batch.shard, TimeUs::new(batch.append_time_us));
        let delivery = Delivery {
            base: Sequence::new(batch.base_sequence),
            append_time,
            term: Term::new(batch.term),
            batch: batch.batch,
            absent: batch.absent,
            offsets: batch.sequence_offsets,
            skip_below: batch.skip_below.map(Sequence::new),
            messages: batch.messages.into(),
        };
        delivery.visit(|sequence, record| each(message_of(shard, sequence, append_time, OwnedRecord::of(record))))
    }
}

fn record_bytes(batch: &v1::ReadBatch) -> u64 {
    BatchHeader::peek(&batch.batch).map_or(0, |header| header.body_bytes.into())
}
