//! Decides which objects a sweep deletes, and which it rewrites.

use std::ops::Range;

use super::inventory::Object;
use crate::wire::internal as pb;
use crate::wire::outline::{SEGMENT_BYTES, SEGMENT_OUTLINE_BYTES_MAX, SegmentName};

/// An object is sparse once one in this many of its messages is deleted.
const SPARSE_ONE_IN: u64 = 3;
/// Minimum number of objects that are merged, if they cannot be joined by a further one, and otherwise.
const FULL_MERGE_MIN: usize = 4;
const OPEN_MERGE_MIN: usize = 8;

/// Returns whether a command can still adopt a segment, or may have done so since the shard had this state. If not, that is
/// permanent.
pub(super) fn is_adoptable(name: &SegmentName, floor: u64, offloaded: pb::Offloaded) -> bool {
    let is_upload = name.generation == offloaded.upload_generation && name.sequences.start >= offloaded.end;
    name.sequences.end > floor && (is_upload || name.generation > offloaded.generation)
}

impl Object {
    /// Returns the number of messages in the object, and how many of them are deleted.
    fn contents(&self) -> (u64, u64) {
        let sequences = self.name.sequences.end - self.name.sequences.start;
        let erased = self.totals.erased;
        (sequences.saturating_sub(erased), self.deleted.saturating_sub(erased))
    }

    pub fn has_deleted(&self) -> bool {
        self.deleted > self.totals.erased
    }

    fn retained_bytes(&self) -> u64 {
        let (all, deleted) = self.contents();
        (self.totals.bytes as f64 * all.saturating_sub(deleted) as f64 / all.max(1) as f64) as u64
    }

    /// Returns the share of a full segment that the object would take after a rewrite.
    fn share(&self) -> f64 {
        let outlines = self.totals.outline_bytes as f64 / SEGMENT_OUTLINE_BYTES_MAX as f64;
        outlines.max(self.retained_bytes() as f64 / SEGMENT_BYTES as f64)
    }
}

/// Returns the runs of `objects` to rewrite, each as one object. One with deleted messages is rewritten if it is sparse, or if
/// `is_overdue`.
pub(super) fn rewrites(objects: &[Object], is_overdue: impl Fn(&Object) -> bool) -> Vec<Range<usize>> {
    let needs_erasure = |index: &usize| {
        let (all, deleted) = objects[*index].contents();
        deleted > 0 && (deleted * SPARSE_ONE_IN >= all || is_overdue(&objects[*index]))
    };
    let mut planned = Vec::new();
    let mut start = 0;
    while start < objects.len() {
        let end = start + fitting(&objects[start..]);
        let merged = end - to_merge(&objects[start..end], end < objects.len())..end;
        planned.extend(
            (start..merged.start)
                .filter(needs_erasure)
                .map(|index| index..index + 1),
        );
        if !merged.is_empty() {
            planned.push(merged);
        }
        start = end;
    }
    planned
}

/// Returns one run for each of the `objects` that is due.
pub(super) fn each_alone(objects: &[Object], is_due: impl Fn(&Object) -> bool) -> Vec<Range<usize>> {
    let due = (0..objects.len()).filter(|index| is_due(&objects[*index]));
    due.map(|index| index..index + 1).collect()
}

/// Returns how many of the first objects are adjacent and fit in one segment. It is at least one.
fn fitting(objects: &[Object]) -> usize {
    let mut share = objects[0].share();
    let further = objects.array_windows().take_while(|[one, next]| {
        share += next.share();
        one.adopted.end == next.adopted.start && share <= 1.0
    });
    1 + further.count()
}

/// Returns how many of the last objects of a run are worth merging.
fn to_merge(mut run: &[Object], is_full: bool) -> usize {
    // Each merge at least doubles an object that can still grow, which bounds the number of its rewrites.
    let mut share: f64 = run.iter().map(Object::share).sum();
    while let [first, rest @ ..] = run
        && !is_full
        && 2.0 * first.share() > share
    {
        share -= first.share();
        run = rest;
    }
    let minimum = if is_full { FULL_MERGE_MIN } else { OPEN_MERGE_MIN };
    if run.len() >= minimum { run.len() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::batch::{BatchBuilder, Codec, RecordFields};
    use crate::model::{Sequence, StoredBatch, Term, TimeUs};
    use crate::wire::outline::{self, SegmentBuilder};

    fn name(sequences: &Range<u64>, generation: u64) -> SegmentName {
        let mut name = SegmentName::parse(&format!("{:020}-{:020}-{:032x}", sequences.start, sequences.end, 0))
            .expect("it is valid");
        name.generation = generation;
        name
    }

    fn object(sequences: Range<u64>, totals: pb::ObjectTotals, deleted: u64) -> Object {
        Object {
            name: name(&sequences, 0),
            first_retained: sequences.start,
            adopted: sequences,
            deleted,
            totals,
        }
    }

    #[test]
    fn only_later_uploads_and_rewrites_are_adoptable() {
        let offloaded = pb::Offloaded {
            first: 12,
            end: 30,
            bytes: 1,
            generation: 5,
            upload_generation: 3,
        };
        let cases = [
            (30..40, 3, true),
            (30..40, 2, false),
            (20..40, 3, false),
            (12..30, 6, true),
            (12..30, 5, false),
            (1..15, 6, false),
        ];
        for (sequences, generation, expected) in cases {
            assert_eq!(
                is_adoptable(&name(&sequences, generation), 15, offloaded),
                expected,
                "{sequences:?} {generation}"
            );
        }
    }

    #[test]
    fn only_sparse_and_overdue_objects_are_erased() {
        let totals = |erased| pb::ObjectTotals {
            bytes: SEGMENT_BYTES as u64,
            outline_bytes: 1,
            erased,
            has_whole_tombstones: true,
        };
        let objects = [
            object(1..101, totals(0), 40),
            object(101..201, totals(0), 1),
            object(201..301, totals(50), 50),
        ];
        assert_eq!(rewrites(&objects, |_| false), std::slice::from_ref(&(0..1)));
        assert_eq!(rewrites(&objects, |_| true), [0..1, 1..2]);
    }

    /// One message a minute gives a segment every ten minutes, and a sweep runs every hour.
    #[test]
    fn a_year_of_a_trickle_leaves_few_objects() {
        let mut builder = SegmentBuilder::new(0);
        for number in 1..=10 {
            let mut batch = BatchBuilder::new();
            let fields = RecordFields {
                subject: "sensors.17",
                payload: &[7; 1_024],
                ..RecordFields::default()
            };
            batch.push(&fields).expect("it fits");
            let batch = StoredBatch {
                base: Sequence::new(number),
                append_time: TimeUs::new(1_800_000_000_000_000 + number * 60_000_017),
                term: Term::new(1),
                record_count: 1,
                rejected: Vec::new(),
                batch: batch.build(Codec::None).expect("it has a record"),
                producer: None,
            };
            builder.push(batch, Vec::new(), Sequence::FIRST).expect("it is valid");
        }
        let first = builder
            .finish()
            .ok()
            .flatten()
            .expect("it has batches")
            .outlines
            .remove(0);
        let totals = outline::parse(&first.to_stored())
            .ok()
            .and_then(|outline| outline.totals)
            .expect("it has totals");
        let mut objects = Vec::new();
        let mut rewritten_bytes = 0;
        for number in 0..52_560 {
            objects.push(object(number * 10..(number + 1) * 10, totals, 0));
            if number % 6 > 0 {
                continue;
            }
            for run in rewrites(&objects, |_| true).into_iter().rev() {
                let parts = Vec::from_iter(objects.drain(run.clone()));
                let merged = pb::ObjectTotals {
                    bytes: parts.iter().map(|part| part.totals.bytes).sum(),
                    outline_bytes: parts.iter().map(|part| part.totals.outline_bytes).sum(),
                    ..totals
                };
                rewritten_bytes += merged.bytes;
                objects.insert(
                    run.start,
                    object(parts[0].adopted.start..parts[parts.len() - 1].adopted.end, merged, 0),
                );
            }
        }
        let rewrites = rewritten_bytes / (52_560 * totals.bytes);
        println!("{} objects; each byte is rewritten {rewrites} times", objects.len());
        assert!(objects.len() < 300 && rewrites <= 8);
    }
}
