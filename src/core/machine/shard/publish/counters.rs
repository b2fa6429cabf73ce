//! Counter streams, in which each message adds to a total kept per subject.
//!
//! A message is stored with the new total as its payload, so the last message of a subject holds the current total.
//!
//! Duplicates are detected before anything is added. The digest that identifies a retry is that of the batch as the
//! producer sent it.
//!
//! If the leader computed the totals before proposing, most batches would conflict and be retried under load. Separate
//! records for the totals would be faster when many old totals are in large batches, but would add a record type to
//! snapshots, shard moves and digests.

use std::collections::HashMap;

use super::subjects::Subjects;
use crate::machine::outcome::{Duplicate, PublishRejection};
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::model::Sequence;
use crate::model::batch::BatchView;
use crate::wire::internal::v1 as pb;

/// Parses the total in a payload. A payload that is not a number, such as that of a delete marker, resets the counter
/// to 0.
fn total_in(payload: &[u8]) -> i64 {
    let text = std::str::from_utf8(payload).ok();
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// A published batch after its increments were added to the counters.
pub(crate) struct Counted {
    /// The batch to store in place of the producer's batch.
    pub view: BatchView,
    /// For each record, the total of its subject's counter after that record. A duplicate record gets the current
    /// total.
    pub totals: Vec<i64>,
}

impl ShardMachine {
    /// Returns the current total of each subject in `groups`, which holds indexes into `subjects`. Messages of the
    /// current log entry, which starts at sequence `base`, are included.
    fn totals(
        &self,
        view: &dyn ShardView,
        base: Sequence,
        subjects: &Subjects,
        groups: &[u32],
    ) -> Result<HashMap<u32, i64>, ViewError> {
        let mut groups = groups.to_vec();
        groups.sort_unstable();
        groups.dedup();
        let mut totals = HashMap::with_capacity(groups.len());
        let mut places = Vec::new();
        for group in groups {
            let subject = subjects.of_group(group).0;
            let last = match subjects.last(subject) {
                Some(offset) => Some(base.plus(u64::from(offset))),
                None => self.store.last_by_subject(view, subject)?,
            };
            totals.insert(group, 0);
            places.extend(last.map(|last| (last, group)));
        }
        places.sort_unstable();
        let mut left = places.into_iter().peekable();
        while let Some((first, _)) = left.peek() {
            // Read each batch once, even if it holds several totals.
            let batch = self.store.batch_at(view, *first)?;
            let mut rejected = batch.rejected.iter().copied().peekable();
            let mut sequence = batch.base;
            for record in self.store.open(&batch)?.records() {
                let record = record.map_err(|error| self.store.damaged(&batch, error))?;
                if rejected.next_if_eq(&record.position).is_some() {
                    continue;
                }
                if let Some((_, group)) = left.next_if(|(last, _)| *last == sequence) {
                    totals.insert(group, total_in(record.payload));
                }
                sequence = sequence.plus(1);
            }
            if left.peek().is_some_and(|(last, _)| *last < batch.end()) {
                return Err(self
                    .store
                    .damaged(&batch, "it has fewer records than its header states"));
            }
        }
        Ok(totals)
    }

    /// Adds the increment of each record in a batch to its subject's counter, and rewrites the batch with the new
    /// totals as payloads.
    pub(crate) fn count(
        &self,
        view: &dyn ShardView,
        base: Sequence,
        (subjects, groups): (&Subjects, &[u32]),
        (batch, duplicates): (&BatchView, &[Duplicate]),
        item: &pb::PublishItem,
    ) -> Result<Result<Counted, PublishRejection>, ViewError> {
        let increments = &item.increments;
        if increments.len() != groups.len() {
            return Ok(Err(PublishRejection::BadBatch));
        }
        let mut now = self.totals(view, base, subjects, groups)?;
        let mut duplicates = duplicates.iter().map(|duplicate| duplicate.position).peekable();
        let mut totals = Vec::with_capacity(groups.len());
        let mut payloads = Vec::with_capacity(groups.len());
        for ((position, group), increment) in (0..).zip(groups).zip(increments) {
            let total = now.entry(*group).or_default();
            if duplicates.next_if_eq(&position).is_some() {
                payloads.push(None);
            } else {
                let Some(sum) = total.checked_add(*increment) else {
                    let divisible = item.divisible && batch.len() > 1;
                    return Ok(Err(PublishRejection::CounterFull { position, divisible }));
                };
                *total = sum;
                payloads.push(Some(sum.to_string()));
            }
            totals.push(*total);
        }
        let payloads = payloads.iter().map(|payload| payload.as_ref().map(String::as_bytes));
        let counted = batch.with_payloads(payloads).and_then(BatchView::trusted);
        Ok(match counted {
            Ok(view) => Ok(Counted { view, totals }),
            Err(_) => Err(PublishRejection::BadBatch),
        })
    }
}
