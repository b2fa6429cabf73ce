//! Finds messages that a mirror has deleted although its origin retains them.
//!
//! Both shards may change during the comparison. A mirror deletes only what its origin has deleted earlier, so each page
//! of the mirror is compared with pages that are read from the origin afterwards.

use std::collections::VecDeque;
use std::ops::Range;

use crate::model::Sequence;
use crate::wire::internal as pb;

/// Returns the sequences that a page reports as deleted, ordered by their start.
fn deleted_in(page: &pb::FollowFrame) -> VecDeque<Range<u64>> {
    let mut ranges = VecDeque::new();
    let mut current = Sequence::FIRST.get()..page.floor;
    for batch in &page.deleted {
        for sequence in batch.offsets.iter().map(|offset| batch.base + u64::from(*offset)) {
            if sequence > current.end {
                ranges.push_back(std::mem::replace(&mut current, sequence..sequence));
            }
            current.end = current.end.max(sequence + 1);
        }
    }
    ranges.push_back(current);
    ranges.retain(|range| !range.is_empty());
    ranges
}

/// Removes the leading sequences of `unmatched` that are also in `deleted`.
fn remove_matched(unmatched: &mut VecDeque<Range<u64>>, deleted: &Range<u64>) {
    while let Some(first) = unmatched.front_mut()
        && deleted.contains(&first.start)
    {
        first.start = deleted.end;
        if first.start >= first.end {
            unmatched.pop_front();
        }
    }
}

/// Returns the first message that only the origin retains. Each function returns the page of its shard's deletions that
/// starts at a sequence; see `FollowRequest.deleted_from`.
pub async fn first_missing<E, M, O>(
    mirror: impl Fn(Sequence) -> M,
    origin: impl Fn(Sequence) -> O,
) -> Result<Option<Sequence>, E>
where
    M: Future<Output = Result<pb::FollowFrame, E>>,
    O: Future<Output = Result<pb::FollowFrame, E>>,
{
    let mut mirror_from = Sequence::FIRST;
    let mut origin_from = Sequence::FIRST;
    let mut matched_below = 0;
    loop {
        let own = mirror(mirror_from).await?;
        let mut unmatched = deleted_in(&own);
        remove_matched(&mut unmatched, &(0..matched_below));
        matched_below = unmatched.back().map_or(matched_below, |last| last.end);
        while !unmatched.is_empty() {
            let theirs = origin(origin_from).await?;
            deleted_in(&theirs)
                .iter()
                .for_each(|range| remove_matched(&mut unmatched, range));
            remove_matched(&mut unmatched, &(theirs.tail..u64::MAX));
            let Some(first) = unmatched.front() else { break };
            match theirs.deleted.last() {
                Some(last) if last.base < first.start => origin_from = Sequence::new(last.base + 1),
                Some(_) | None => return Ok(Some(Sequence::new(first.start))),
            }
        }
        match own.deleted.last() {
            Some(last) => mirror_from = Sequence::new(last.base + 1),
            None => return Ok(None),
        }
    }
}
