//! The messages that one call to `ShardReader::step` returns.

use bytes::Bytes;

use super::damaged;
use crate::error::ReadError;
use crate::model::batch::{BatchView, RecordView};
use crate::model::{Sequence, Term, TimeUs};

/// A stored batch, or a slice of one, that is ready to be sent to a client.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// Sequence of the batch's first stored message.
    pub base: Sequence,
    pub append_time: TimeUs,
    pub term: Term,
    /// The batch in its wire encoding. It is either the whole batch as stored, or a new batch with only the selected
    /// records.
    pub batch: Bytes,
    /// For a batch that is sent as stored, the positions of the records that the client must ignore. These records were
    /// dropped as duplicates at publish time, and have no sequence.
    pub absent: Vec<u32>,
    /// For a batch that was sliced to some of its records, each record's sequence minus `base`. Empty for a batch that
    /// is sent as stored.
    pub offsets: Vec<u32>,
    /// Set if the batch starts before the reader's position. The client must skip the records below this sequence.
    pub skip_below: Option<Sequence>,
    /// Number of messages delivered.
    pub messages: u64,
}

impl Delivery {
    /// Returns the delivered sequences as half-open ranges.
    pub fn ranges(&self) -> Vec<(Sequence, Sequence)> {
        if self.offsets.is_empty() {
            let first = self.skip_below.unwrap_or(self.base);
            return vec![(first, first.plus(self.messages))];
        }
        let runs = self.offsets.chunk_by(|one, next| one + 1 == *next);
        let run = |run: &[u32]| {
            let first = self.base.plus(u64::from(run[0]));
            (first, first.plus(run.len() as u64))
        };
        runs.map(run).collect()
    }

    /// Returns the delivered records with their sequences.
    pub fn records(&self) -> Result<Vec<(Sequence, OwnedRecord)>, ReadError> {
        let mut out = Vec::new();
        self.visit(|sequence, record| out.push((sequence, OwnedRecord::of(record))))?;
        Ok(out)
    }

    /// Calls `each` with every delivered record and its sequence.
    pub fn visit(&self, mut each: impl FnMut(Sequence, &RecordView<'_>)) -> Result<(), ReadError> {
        let view = BatchView::trusted(self.batch.clone()).map_err(damaged)?;
        let mut absent = self.absent.iter().copied().peekable();
        let mut next = 0u32;
        for record in view.records() {
            let record = record.map_err(damaged)?;
            let offset = if self.offsets.is_empty() {
                if absent.next_if_eq(&record.position).is_some() {
                    continue;
                }
                next += 1;
                next - 1
            } else {
                match self.offsets.get(record.position as usize) {
                    Some(offset) => *offset,
                    None => {
                        return Err(ReadError::Damaged(
                            "a sliced batch has more records than offsets".into(),
                        ));
                    }
                }
            };
            let sequence = self.base.plus(u64::from(offset));
            if self.skip_below.is_none_or(|floor| sequence >= floor) {
                each(sequence, &record);
            }
        }
        Ok(())
    }
}

/// A record copied out of its batch, for unary requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedRecord {
    pub subject: String,
    pub key: Option<Bytes>,
    pub message_id: Option<String>,
    pub event_time: Option<TimeUs>,
    pub headers: Vec<(String, Bytes)>,
    pub payload: Bytes,
}

impl OwnedRecord {
    /// Returns the approximate size in memory.
    pub fn bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len());
        self.subject.len() + self.key.as_ref().map_or(0, Bytes::len) + headers.sum::<usize>() + self.payload.len()
    }

    pub fn of(record: &RecordView<'_>) -> Self {
        Self {
            subject: record.subject.to_owned(),
            key: record.key.map(Bytes::copy_from_slice),
            message_id: record.message_id.map(str::to_owned),
            event_time: record.event_time,
            headers: record
                .headers
                .into_iter()
                .map(|(name, value)| (name.to_owned(), Bytes::copy_from_slice(value)))
                .collect(),
            payload: Bytes::copy_from_slice(record.payload),
        }
    }
}
