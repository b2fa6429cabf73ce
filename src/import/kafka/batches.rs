//! Selects the committed batches of a fetch by their headers. The server decodes the records.

use std::collections::HashSet;

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::fetch_response::PartitionData;
use mainstem_client::current::proto::KafkaRecords;

use super::Error;

/// The size of the offset and the length, which the length excludes.
const PREFIX_BYTES: usize = 12;
const EPOCH_AT: usize = 12;
const FORMAT_AT: usize = 16;
const HEADER_BYTES: usize = 61;
const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;

/// The fields of a batch in format 2.
struct Header {
    end_offset: u64,
    leader_epoch: Option<u32>,
    attributes: i16,
    producer: i64,
    count: u64,
}

impl Header {
    fn parse(batch: &[u8]) -> Result<Self, Error> {
        let first_offset = (&batch[..]).get_u64();
        if batch.len() < HEADER_BYTES || batch[FORMAT_AT] != 2 {
            let why = format!("the batch at offset {first_offset} is not in format 2, which Kafka 0.11 introduced");
            return Err(Error::Unsupported(vec![why]));
        }
        Ok(Self {
            leader_epoch: (&batch[EPOCH_AT..]).get_i32().try_into().ok(),
            attributes: (&batch[21..]).get_i16(),
            end_offset: first_offset.saturating_add(u64::from((&batch[23..]).get_u32()) + 1),
            producer: (&batch[43..]).get_i64(),
            count: (&batch[57..]).get_u32().into(),
        })
    }
}

/// Removes the first batch. A response can end with a partial batch.
fn next_batch(records: &mut Bytes) -> Option<Bytes> {
    let size = PREFIX_BYTES + records.get(8..PREFIX_BYTES)?.get_u32() as usize;
    (size <= records.len()).then(|| records.split_to(size))
}

/// Returns the committed batches of a fetch from `offset`, and the number of their records.
pub fn committed(data: PartitionData, offset: u64) -> Result<(KafkaRecords, u64), Error> {
    let mut aborted = data.aborted_transactions.unwrap_or_default();
    aborted.sort_by_key(|transaction| transaction.first_offset);
    let (mut aborted, mut aborting) = (aborted.into_iter().peekable(), HashSet::new());
    let (mut selected, mut count) = (KafkaRecords::default(), 0);
    (selected.first_offset, selected.end_offset) = (offset, offset);
    let mut records = data.records.unwrap_or_default();
    while let Some(batch) = next_batch(&mut records) {
        let header = Header::parse(&batch)?;
        while let Some(started) = aborted.next_if(|next| (next.first_offset as u64) < header.end_offset) {
            aborting.insert(started.producer_id.0);
        }
        selected.end_offset = selected.end_offset.max(header.end_offset);
        selected.leader_epoch = header.leader_epoch;
        let is_aborted = header.attributes & TRANSACTIONAL != 0 && aborting.contains(&header.producer);
        if header.attributes & CONTROL != 0 {
            aborting.remove(&header.producer);
        } else if !is_aborted && header.count > 0 {
            count += header.count;
            selected.batches.push(batch);
        }
    }
    if selected.end_offset == offset {
        return Err(Error::Source(format!(
            "the response for offset {offset} has no complete batch"
        )));
    }
    Ok((selected, count))
}
