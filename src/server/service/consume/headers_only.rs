//! Strips payloads for consumers with `headers_only`.

use crate::broker::error::ReadError;
use crate::broker::read::reader::Delivery;
use crate::model::batch::{BatchBuilder, BatchView, Codec, RecordFields};

/// Returns the same messages with empty payloads.
pub(super) fn without_payloads(delivery: Delivery) -> Result<Delivery, ReadError> {
    let damaged = |error: String| ReadError::Damaged(error);
    let view = BatchView::trusted(delivery.batch.clone()).map_err(|error| damaged(error.to_string()))?;
    let mut builder = BatchBuilder::new();
    for record in view.records() {
        let record = record.map_err(|error| damaged(error.to_string()))?;
        let headers: Vec<_> = record.headers.into_iter().collect();
        let fields = RecordFields {
            payload: &[],
            ..record.with_headers(&headers)
        };
        builder.push(&fields).map_err(|error| damaged(error.to_string()))?;
    }
    Ok(Delivery {
        batch: builder.build(Codec::None).unwrap_or_default(),
        ..delivery
    })
}
