//! Parses and validates counter increments. The headers are read once, before the batch is proposed.

use bytes::Bytes;

use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::model::batch::{BatchHeader, BatchView, RecordView};
use crate::model::counter::{INCREMENT, TOTAL_BYTES_MAX, increment_of};
use crate::model::limits::BATCH_BYTES_MAX;

fn bad(text: String) -> PublishError {
    PublishError::BadMessage(text)
}

/// Checks that a message has an increment if and only if the stream is a counter stream.
pub(crate) fn check_increment(stream: &StreamView, record: &RecordView<'_>) -> Result<(), PublishError> {
    let name = &stream.spec.name;
    if !stream.spec.counters {
        return match record.headers.get(INCREMENT) {
            None => Ok(()),
            Some(_) => Err(bad(format!(
                "stream {name:?} is not a counter stream, so the header {INCREMENT} is not allowed; create a stream \
                 with `counters`"
            ))),
        };
    }
    let mut increments = record.headers.into_iter().filter(|(header, _)| *header == INCREMENT);
    let (Some((_, value)), None) = (increments.next(), increments.next()) else {
        let why = format!(
            "stream {name:?} is a counter stream: each message needs exactly one {INCREMENT} header with the amount \
             to add"
        );
        return Err(bad(why));
    };
    if increment_of(value).is_none() {
        let value = String::from_utf8_lossy(value);
        let why = format!("the header {INCREMENT} is {value:?}, which is not a 64-bit integer");
        return Err(bad(why));
    }
    if record.payload.is_empty() {
        Ok(())
    } else {
        Err(bad(
            "a counter increment must have an empty payload, because the server stores the total there".into(),
        ))
    }
}

/// Checks that a batch for a counter stream will stay within the size limit once the shard has written each counter's
/// new total into the messages.
pub(crate) fn check_size_with_totals(stream: &StreamView, batch: &Bytes) -> Result<(), PublishError> {
    let header = BatchHeader::peek(batch).map_err(|error| PublishError::BadBatch(error.to_string()))?;
    let bytes = header.body_bytes as usize + header.count as usize * TOTAL_BYTES_MAX + 1_024;
    if stream.spec.counters && bytes > BATCH_BYTES_MAX {
        Err(PublishError::BadBatch(
            "it would exceed the size limit with the counter totals added; send smaller batches".into(),
        ))
    } else {
        Ok(())
    }
}

/// Returns the increment of each message in a validated batch. The result is empty unless `stream` is a counter stream.
pub fn increments(stream: &StreamView, batch: &Bytes) -> Vec<i64> {
    if !stream.spec.counters || batch.is_empty() {
        return Vec::new();
    }
    let Ok(view) = BatchView::trusted(batch.clone()) else {
        return Vec::new();
    };
    let of_record = |record: RecordView<'_>| record.headers.get(INCREMENT).and_then(increment_of);
    view.records()
        .map(|record| record.ok().and_then(of_record).unwrap_or(0))
        .collect()
}
