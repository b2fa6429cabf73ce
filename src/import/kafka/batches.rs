//! Selects the committed batches of a fetch by their headers. The server decodes the records.

use std::collections::HashSet;

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::fetch_response::PartitionData;
use mainstem_client::proto::KafkaRecords;
use mainstem_protocol::model::limits::{BATCH_BYTES_MAX, GRPC_MESSAGE_BYTES_MAX, MIB};
use mainstem_protocol::records::{FORMAT, HEADER_BYTES};

use super::Error;
use super::rebatch::{Rebatcher, next_batch};

const EPOCH_AT: usize = 12;
const FORMAT_AT: usize = 16;
const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;
/// Size above which the batches of a fetch are sent in several calls.
const CALL_BYTES: usize = 4 * MIB;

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
        let offset = (&batch[..]).get_u64();
        if batch.len() < HEADER_BYTES || batch[FORMAT_AT] != FORMAT {
            let why = format!("the batch at offset {offset} has an unknown format");
            return Err(Error::Unsupported(vec![why]));
        }
        Ok(Self {
            leader_epoch: (&batch[EPOCH_AT..]).get_i32().try_into().ok(),
            attributes: (&batch[21..]).get_i16(),
            end_offset: offset.saturating_add(u64::from((&batch[23..]).get_u32()) + 1),
            producer: (&batch[43..]).get_i64(),
            count: (&batch[57..]).get_u32().into(),
        })
    }
}

/// The committed records in a range of offsets.
pub struct Committed {
    /// Consecutive parts of the range, each of which fits in one call.
    pub parts: Vec<KafkaRecords>,
    pub end_offset: u64,
    /// The leader epoch at the end of the range.
    pub leader_epoch: Option<u32>,
    pub count: u64,
    /// The size of the batches in the last part.
    part_bytes: usize,
}

impl Committed {
    /// Returns a range without records.
    pub fn gap(first_offset: u64, end_offset: u64) -> Self {
        Self {
            parts: vec![KafkaRecords {
                first_offset,
                end_offset,
                ..KafkaRecords::default()
            }],
            end_offset,
            leader_epoch: None,
            count: 0,
            part_bytes: 0,
        }
    }

    /// Selects from the response to a fetch from `offset`.
    pub fn select(data: PartitionData, offset: u64) -> Result<Self, Error> {
        let mut aborted = data.aborted_transactions.unwrap_or_default();
        aborted.sort_by_key(|transaction| transaction.first_offset);
        let (mut aborted, mut aborting) = (aborted.into_iter().peekable(), HashSet::new());
        let mut selected = Self::gap(offset, offset);
        let mut rebatcher = Rebatcher::new(offset);
        let mut records = data.records.unwrap_or_default();
        while let Some(batch) = next_batch(&mut records) {
            if batch.get(FORMAT_AT).is_some_and(|format| *format < FORMAT) {
                // Consecutive messages in an old format share a batch.
                rebatcher.add_legacy(&batch)?;
                continue;
            }
            selected.take(&mut rebatcher, None)?;
            let header = Header::parse(&batch)?;
            while let Some(started) = aborted.next_if(|next| (next.first_offset as u64) < header.end_offset) {
                aborting.insert(started.producer_id.0);
            }
            let is_aborted = header.attributes & TRANSACTIONAL != 0 && aborting.contains(&header.producer);
            if header.attributes & CONTROL != 0 {
                aborting.remove(&header.producer);
            } else if !is_aborted && batch.len() > BATCH_BYTES_MAX {
                rebatcher.add(&batch)?;
                selected.take(&mut rebatcher, header.leader_epoch)?;
            } else if !is_aborted && header.count > 0 {
                selected.push(batch, &header)?;
            }
            selected.extend_to(header.end_offset, header.leader_epoch);
        }
        selected.take(&mut rebatcher, None)?;
        if selected.end_offset == offset {
            return Err(Error::Source(format!(
                "the response for offset {offset} has no complete batch"
            )));
        }
        Ok(selected)
    }

    fn take(&mut self, rebatcher: &mut Rebatcher, leader_epoch: Option<u32>) -> Result<(), Error> {
        for batch in rebatcher.take()? {
            let header = Header::parse(&batch)?;
            self.push(batch, &Header { leader_epoch, ..header })?;
        }
        Ok(())
    }

    fn push(&mut self, batch: Bytes, header: &Header) -> Result<(), Error> {
        if batch.len() > GRPC_MESSAGE_BYTES_MAX - MIB {
            let offset = header.end_offset - 1;
            let why = format!("the record at offset {offset} is too large, with {} bytes", batch.len());
            return Err(Error::Unsupported(vec![why]));
        }
        if self.part_bytes > 0 && self.part_bytes + batch.len() > CALL_BYTES {
            self.parts.extend(Self::gap(self.end_offset, self.end_offset).parts);
            self.part_bytes = 0;
        }
        self.part_bytes += batch.len();
        self.count += header.count;
        if let Some(part) = self.parts.last_mut() {
            part.batches.push(batch);
        }
        self.extend_to(header.end_offset, header.leader_epoch);
        Ok(())
    }

    fn extend_to(&mut self, end_offset: u64, leader_epoch: Option<u32>) {
        self.end_offset = self.end_offset.max(end_offset);
        self.leader_epoch = leader_epoch;
        if let Some(part) = self.parts.last_mut() {
            part.end_offset = self.end_offset;
            part.leader_epoch = leader_epoch;
        }
    }
}
