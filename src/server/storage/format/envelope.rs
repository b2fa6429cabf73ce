//! Encoding of a stored batch: a header with its position and time, followed by the producer's bytes, unchanged.
//!
//! Payload layout, little endian: base sequence (8), append time (8), term (8), record count (4), length of the list of
//! rejected records (4), that list (see `offsets`), an optional producer number, and the batch. The producer number is
//! present if the top bit of the list length is set. It consists of the producer ID (8), then the epoch and sequence as
//! varints. The frame's CRC covers the whole payload. In the external layout, a `pointer` replaces the batch.

use bytes::Bytes;

use super::offsets;
use super::pointer::Pointer;
use super::record::{
    FRAME_BYTES, Layout, corrupt, frame_as, frame_into, put_varint, take_u32, take_u64, take_varint, unframe_any,
};
use crate::error::{Area, StorageError};
use crate::keys::Key;
use crate::model::{ProducerNumber, Sequence, ShardId, StoredBatch, Term, TimeUs};

const HEAD_BYTES: usize = 32;
/// Set in the length field of the rejected-records list if the producer's ID, epoch and sequence follow that list.
const NUMBERED: u32 = 1 << 31;
const NUMBER_BYTES: usize = 28;

/// The location of a stored batch's bytes.
#[derive(Debug, PartialEq, Eq)]
pub enum Body<'v> {
    Inline(&'v [u8]),
    External(Pointer),
}

impl Body<'_> {
    /// Returns the bytes if they are an outline, which is always stored inline.
    pub fn outline(&self) -> Option<&[u8]> {
        match self {
            Body::Inline(bytes) if crate::wire::outline::is_outline(bytes) => Some(bytes),
            Body::Inline(_) | Body::External(_) => None,
        }
    }

    /// Returns the size of the batch.
    pub fn bytes(&self) -> usize {
        match self {
            Body::Inline(bytes) => bytes.len(),
            Body::External(pointer) => pointer.bytes(),
        }
    }
}

/// Encodes a batch for its key into a reusable buffer.
pub fn encode_into(out: &mut Vec<u8>, key: &[u8], batch: &StoredBatch) {
    out.reserve(FRAME_BYTES + HEAD_BYTES + NUMBER_BYTES + batch.rejected.len() + batch.batch.len() + 8);
    frame_into(out, key, |out| {
        put_head(out, batch);
        out.extend_from_slice(&batch.batch);
    });
}

/// Encodes a batch whose bytes are in a payload file.
pub fn encode_external_into(out: &mut Vec<u8>, key: &[u8], batch: &StoredBatch, pointer: &Pointer) {
    frame_as(Layout::External, out, key, |out| {
        put_head(out, batch);
        pointer.encode(out);
    });
}

fn put_head(out: &mut Vec<u8>, batch: &StoredBatch) {
    out.extend_from_slice(&batch.base.get().to_le_bytes());
    out.extend_from_slice(&batch.append_time.get().to_le_bytes());
    out.extend_from_slice(&batch.term.get().to_le_bytes());
    out.extend_from_slice(&batch.record_count.to_le_bytes());
    let at = out.len();
    out.extend_from_slice(&[0; 4]);
    if !batch.rejected.is_empty() {
        offsets::encode(out, &batch.rejected);
    }
    let mut list = (out.len() - at - 4) as u32;
    if let Some(number) = &batch.producer {
        list |= NUMBERED;
        out.extend_from_slice(&number.producer.to_le_bytes());
        put_varint(out, number.epoch);
        put_varint(out, number.sequence);
    }
    out[at..at + 4].copy_from_slice(&list.to_le_bytes());
}

/// Verifies a stored batch without copying it. Returns the header, with an empty `batch` field, and the body.
pub fn decode<'v>(key: &[u8], value: &'v [u8]) -> Result<(StoredBatch, Body<'v>), StorageError> {
    let (layout, payload) = unframe_any(Area::State, key, value)?;
    let bad = |detail: &str| corrupt(Area::State, key, detail);
    let mut rest = payload;
    let (base, append_time, term, record_count, list) = (
        take_u64(&mut rest).ok_or_else(|| bad("too short"))?,
        take_u64(&mut rest).ok_or_else(|| bad("too short"))?,
        take_u64(&mut rest).ok_or_else(|| bad("too short"))?,
        take_u32(&mut rest).ok_or_else(|| bad("too short"))?,
        take_u32(&mut rest).ok_or_else(|| bad("too short"))?,
    );
    let (is_numbered, list) = (list & NUMBERED != 0, list & !NUMBERED);
    let (list, mut batch) = rest.split_at_checked(list as usize).ok_or_else(|| bad("too short"))?;
    let producer = if is_numbered {
        Some(take_number(&mut batch).ok_or_else(|| bad("invalid producer number"))?)
    } else {
        None
    };
    let rejected = if list.is_empty() {
        Vec::new()
    } else {
        offsets::decode(list, offsets::OFFSETS_MAX).ok_or_else(|| bad("bad list of rejected records"))?
    };
    if rejected.len() as u64 > u64::from(record_count) || rejected.last().is_some_and(|&last| last >= record_count) {
        return Err(bad("the list of rejected records is out of range"));
    }
    match Key::decode(key) {
        Some(Key::Batch(_, at)) if at.get() == base => {}
        _ => return Err(bad("the base sequence does not match the key")),
    }
    let head = StoredBatch {
        base: Sequence::new(base),
        append_time: TimeUs::new(append_time),
        term: Term::new(term),
        record_count,
        rejected,
        batch: Bytes::new(),
        producer,
    };
    let body = match layout {
        Layout::Inline => Body::Inline(batch),
        Layout::External => Body::External(Pointer::take(&mut batch).ok_or_else(|| bad("invalid pointer"))?),
    };
    Ok((head, body))
}

fn take_number(bytes: &mut &[u8]) -> Option<ProducerNumber> {
    Some(ProducerNumber {
        producer: take_u64(bytes)?,
        epoch: take_varint(bytes)?,
        sequence: take_varint(bytes)?,
    })
}

/// The key of a batch.
pub fn key(shard: ShardId, base: Sequence) -> Vec<u8> {
    Key::Batch(shard, base).encode()
}
