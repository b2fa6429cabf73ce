//! Decodes arbitrary record batches, and checks that their records survive encoding.
#![no_main]

use mainstem_protocol::records::{self, Batch, Encoder, Record, RecordError};

const BYTES_MAX: usize = 1 << 16;

fn decode<'a>(batch: &Batch<'_>, body: &'a [u8]) -> Result<Vec<Record<'a>>, RecordError> {
    let mut records = Vec::new();
    let visited = batch.visit(body, |record| {
        records.push(Record {
            timestamp_ms: record.timestamp_ms.max(0),
            ..record.clone()
        });
        Ok(())
    });
    visited.map(|()| records)
}

fn round_trip(encoded: &[u8]) -> Result<(), RecordError> {
    let batch = Batch::parse(encoded)?;
    let body = batch.body(BYTES_MAX)?;
    assert!(body.len() <= BYTES_MAX);
    let (records, mut encoder) = (decode(&batch, &body)?, Encoder::default());
    for (offset, record) in (0..).zip(&records) {
        encoder.push(offset, record);
    }
    let encoded = encoder.finish(records.len() as i64 - 1);
    let batch = Batch::parse(&encoded).unwrap();
    assert_eq!(decode(&batch, &batch.body(BYTES_MAX).unwrap()), Ok(records));
    Ok(())
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = round_trip(data);
    // A valid header lets the fuzzer reach the decompressors and the records.
    if let [codec, count, body @ ..] = data {
        let mut batch = Encoder::default().finish(0);
        (batch[22], batch[60]) = (*codec % 5, *count);
        batch.extend(body);
        let length = batch.len() as u32 - 12;
        batch[8..12].copy_from_slice(&length.to_be_bytes());
        records::seal(&mut batch);
        let _ = round_trip(&batch);
    }
});
