//! Reads the messages of a quarantined shard directly from storage, because its replica may not be running.

use bytes::Bytes;
use prost::Message as _;

use crate::model::batch::{BatchView, RecordView};
use crate::model::{Sequence, ShardId, TimeUs};
use crate::storage::{StateDb, StorageError};
use crate::wire::v1;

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
        if let Ok(outline) = crate::wire::outline::parse(&batch) {
            return Err(unreadable(&format_args!(
                "it is offloaded to object {}",
                outline.object
            )));
        }
        let view = BatchView::trusted(batch.batch.clone()).map_err(|error| unreadable(&error))?;
        let mut stored = 0u32;
        for record in view.records() {
            let record = record.map_err(|error| unreadable(&error))?;
            // A record that was rejected as a duplicate has no sequence.
            if batch.rejected.binary_search(&record.position).is_ok() {
                continue;
            }
            let offset = stored;
            stored += 1;
            let sequence = batch.base.plus(u64::from(offset));
            if sequence < from || deleted.binary_search(&offset).is_ok() {
                continue;
            }
            if bytes >= PAGE_BYTES {
                page.next_sequence = Some(sequence.get());
                return Ok(page);
            }
            let message = v1::StoredMessage {
                message: Some(message_of(&record)),
                shard: copy.index,
                sequence: sequence.get(),
                append_time_us: batch.append_time.get(),
            };
            bytes += message.encoded_len();
            page.messages.push(message);
        }
    }
    Ok(page)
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
