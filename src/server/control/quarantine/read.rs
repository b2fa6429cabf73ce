//! Reads the messages of a quarantined shard directly from storage, because its replica may not be running.

use bytes::Bytes;
use prost::Message as _;

use super::offloaded::Offloaded;
use crate::model::batch::{BatchError, BatchView, RecordView};
use crate::model::{Sequence, ShardId, StoredBatch, TimeUs};
use crate::storage::{StateDb, StorageError};
use crate::wire::{outline, v1};

/// A page ends with the message that reaches this size.
const PAGE_BYTES: usize = 1 << 20;

/// A quarantined shard cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PageError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("cannot read the batch at sequence {base}: {detail}")]
    Batch { base: Sequence, detail: String },
}

/// Reads a page of the retained messages from sequence `from`. Deleted messages are left out.
pub fn read_page(
    state: &StateDb,
    offloaded: &Offloaded,
    copy: &v1::QuarantinedShard,
    from: u64,
) -> Result<v1::ReadQuarantinedResponse, PageError> {
    let shard = ShardId::new(copy.shard_id);
    let from = Sequence::new(from.max(copy.floor));
    let (mut page, mut bytes) = (v1::ReadQuarantinedResponse::default(), 0);
    for batch in state.read_batches_in(shard, from..Sequence::new(copy.tail), PAGE_BYTES)? {
        let unreadable = |error: &dyn std::fmt::Display| PageError::Batch {
            base: batch.base,
            detail: error.to_string(),
        };
        page.next_sequence = Some(batch.end().get()).filter(|end| *end < copy.tail);
        let deleted = state.deleted_in(shard, &batch).map_err(|error| unreadable(&error))?;
        let Some(deleted) = deleted.filter(|deleted| (deleted.len() as u64) < batch.stored_count()) else {
            continue;
        };
        let parts = if outline::is_outline(&batch.batch) {
            offloaded
                .expand(shard, &batch, &deleted)
                .map_err(|why| unreadable(&why))?
        } else {
            vec![(batch.clone(), deleted)]
        };
        for (part, deleted) in parts {
            let messages = messages_of(&part, &deleted, copy.index).map_err(|error| unreadable(&error))?;
            for message in messages.into_iter().filter(|message| message.sequence >= from.get()) {
                if bytes >= PAGE_BYTES {
                    page.next_sequence = Some(message.sequence);
                    return Ok(page);
                }
                bytes += message.encoded_len();
                page.messages.push(message);
            }
        }
    }
    Ok(page)
}

/// Returns the messages of a batch of the shard with this index, except for those at the offsets `deleted`.
pub fn messages_of(batch: &StoredBatch, deleted: &[u32], index: u32) -> Result<Vec<v1::StoredMessage>, BatchError> {
    let view = BatchView::trusted(batch.batch.clone())?;
    let mut messages = Vec::new();
    for record in view.records() {
        let record = record?;
        // A record that was rejected as a duplicate has no sequence.
        let Some(sequence) = batch.sequence_of(record.position) else {
            continue;
        };
        if deleted.binary_search(&(sequence.since(batch.base) as u32)).is_err() {
            messages.push(v1::StoredMessage {
                message: Some(message_of(&record)),
                shard: index,
                sequence: sequence.get(),
                append_time_us: batch.append_time.get(),
            });
        }
    }
    Ok(messages)
}

fn message_of(record: &RecordView<'_>) -> v1::Message {
    let headers = record.headers.into_iter().map(|(name, value)| v1::Header {
        name: name.to_owned(),
        value: Bytes::copy_from_slice(value),
    });
    v1::Message {
        subject: record.subject.to_owned(),
        payload: Bytes::copy_from_slice(record.payload),
        headers: headers.collect(),
        key: record.key.map(Bytes::copy_from_slice),
        message_id: record.message_id.map(str::to_owned),
        event_time_us: record.event_time.map(TimeUs::get),
    }
}
