//! Encodes records again if the server cannot take their batch: it has an old format, or is too large for one call.

use bytes::{Buf as _, Bytes};
use mainstem_protocol::model::limits::MIB;
use mainstem_protocol::records::legacy::Message;
use mainstem_protocol::records::{Batch, Compression, Encoder, Input, LENGTH_FROM, Record, RecordError, compress};

use super::Error;

/// Maximum size of a batch after decompression.
const BODY_BYTES_MAX: usize = 256 * MIB;
/// Size at which a new batch ends.
const BATCH_BYTES: usize = MIB;

#[derive(Debug, thiserror::Error)]
enum RebatchError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Compression(#[from] std::io::Error),
}

fn unreadable(batch: &[u8], error: &RebatchError) -> Error {
    Error::Unsupported(vec![format!("the batch at offset {}: {error}", (&batch[..]).get_u64())])
}

pub struct Rebatcher {
    /// Records below this offset are omitted.
    next: i64,
    encoder: Encoder,
    encoded_bytes: usize,
    /// Whether any record in the encoder was compressed. The server compresses what it receives compressed.
    was_compressed: bool,
    finished: Vec<Bytes>,
}

impl Rebatcher {
    pub fn new(first_offset: u64) -> Self {
        Self {
            next: first_offset as i64,
            encoder: Encoder::default(),
            encoded_bytes: 0,
            was_compressed: false,
            finished: Vec::new(),
        }
    }

    /// Adds a batch in format 2.
    pub fn add(&mut self, encoded: &[u8]) -> Result<(), Error> {
        let mut add = || {
            let batch = Batch::parse_stored(encoded)?;
            let body = batch.body(BODY_BYTES_MAX)?;
            batch.visit_with_offsets(&body, |offset, record| self.push(offset, record, batch.compression))
        };
        add().map_err(|error| unreadable(encoded, &error))
    }

    /// Adds a message in format 0 or 1.
    pub fn add_legacy(&mut self, encoded: &[u8]) -> Result<(), Error> {
        let mut add = || {
            let message = Message::read(&mut Input(encoded))?;
            message.visit(BODY_BYTES_MAX, |offset, record| {
                self.push(offset, record, message.compression)
            })
        };
        add().map_err(|error| unreadable(encoded, &error))
    }

    /// Returns the batches of the records that were added since the last call.
    pub fn take(&mut self) -> Result<Vec<Bytes>, Error> {
        self.flush().map_err(|error| Error::Source(error.to_string()))?;
        Ok(std::mem::take(&mut self.finished))
    }

    fn push(&mut self, offset: i64, record: &Record<'_>, compression: Compression) -> Result<(), RebatchError> {
        if offset < self.next {
            return Ok(());
        }
        self.encoded_bytes += self.encoder.push(offset, record);
        self.next = offset.saturating_add(1);
        self.was_compressed |= compression != Compression::None;
        if self.encoded_bytes >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), RebatchError> {
        if std::mem::take(&mut self.encoded_bytes) == 0 {
            return Ok(());
        }
        let mut plain = Bytes::from(std::mem::take(&mut self.encoder).finish(self.next - 1));
        let was_compressed = std::mem::take(&mut self.was_compressed);
        while let Some(batch) = next_batch(&mut plain) {
            self.finished.push(if was_compressed {
                compress(&batch)?.into()
            } else {
                batch
            });
        }
        Ok(())
    }
}

/// Removes the first batch. A response can end with a partial batch.
pub fn next_batch(records: &mut Bytes) -> Option<Bytes> {
    let size = LENGTH_FROM + records.get(8..LENGTH_FROM)?.get_u32() as usize;
    (size <= records.len()).then(|| records.split_to(size))
}
