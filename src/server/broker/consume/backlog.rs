//! Counts the backlog of consumers: the undelivered messages that match their filters.
//!
//! One scan of the shard serves any number of consumers. The scan keeps a running count of matches for each distinct
//! set of filters. The number of matches in a range of sequences is then the count at the range's end minus the count
//! at its start.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::ShardSource;
use crate::error::ReadError;
use crate::machine::{ConsumerStatus, FilterIndex};
use crate::model::{Filter, FilterSet, Sequence};
use crate::raft::{Group, Positions, ShardHandle};
use crate::read::Replicas;
use crate::read::reader::{FILL_BYTES, ShardReader, Step};
use crate::wire::internal as pb;

/// Time limit for scanning one shard for a consumer info request.
const REPORT_TIME_LIMIT: Duration = Duration::from_millis(500);

/// A consumer's backlog in one shard.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backlog {
    pub messages: u64,
    /// The count may be too high, because the scan stopped early and assumed that all remaining messages match.
    pub is_upper_bound: bool,
    /// Number of undelivered sequences before the first message that matches the filters. Only meaningful if the shard
    /// was scanned for this consumer alone.
    pub before_first_match: u64,
}

/// Limits that stop a scan early.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScanLimit {
    pub time: Duration,
    /// The scan stops after this many matches, and the result is then a lower bound.
    pub matches: u64,
}

/// The running count of the messages that match one set of filters.
#[derive(Default)]
struct Counter {
    count: u64,
    /// The last sequence that was counted. Prevents counting a message twice if several filters of the set match it.
    last: u64,
    /// Checkpoints that the scan has not reached yet, in descending order. A checkpoint is a sequence at which the
    /// running count must be recorded.
    checkpoints: Vec<u64>,
    /// For each sequence at which the running count was recorded, the number of matches below that sequence.
    below: BTreeMap<u64, u64>,
}

impl Counter {
    fn add(&mut self, sequence: u64) {
        while let Some(checkpoint) = self.checkpoints.pop_if(|checkpoint| *checkpoint <= sequence) {
            self.below.insert(checkpoint, self.count);
        }
        self.count += u64::from(std::mem::replace(&mut self.last, sequence) != sequence);
    }

    fn matches_in(&self, range: &Range<u64>) -> u64 {
        let below = |sequence| self.below.get(&sequence).copied().unwrap_or(self.count);
        below(range.end) - below(range.start)
    }
}

/// Returns the first sequence that has not been assigned to any of the consumer's sessions and that may match its
/// filters.
pub(super) fn first_unclaimed(shard: &ShardHandle, status: &ConsumerStatus, at: &Positions) -> Sequence {
    let next = status.first_unread().max(at.floor);
    shard.subscriptions.first_candidate(status.filter_id(), next, at.tail)
}

pub(super) fn length(range: &Range<u64>) -> u64 {
    range.end.saturating_sub(range.start)
}

/// Sorts and joins overlapping ranges.
fn union(mut ranges: Vec<Range<u64>>) -> Vec<(Sequence, Sequence)> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    let mut joined: Vec<(Sequence, Sequence)> = Vec::new();
    for range in ranges {
        match joined.last_mut().filter(|(_, end)| end.get() >= range.start) {
            Some((_, end)) => *end = Sequence::new(range.end).max(*end),
            None => joined.push((Sequence::new(range.start), Sequence::new(range.end))),
        }
    }
    joined
}

/// Fills in the backlog of each consumer in a report. The backlog stays unset if the shard cannot be read.
pub(super) async fn report_backlogs(
    replicas: &Replicas,
    group: &Group,
    shard: &Arc<ShardHandle>,
    all: &mut [pb::ConsumerFigures],
) {
    let (statuses, reports): (Vec<_>, Vec<_>) = all
        .iter_mut()
        .filter_map(|report| Some((shard.consumer(report.consumer.as_ref()?.id)?, report.shard.as_mut()?)))
        .unzip();
    let limit = ScanLimit {
        time: REPORT_TIME_LIMIT,
        matches: u64::MAX,
    };
    let statuses: Vec<&ConsumerStatus> = statuses.iter().map(Arc::as_ref).collect();
    let backlogs = backlogs(replicas, group, shard, &statuses, limit).await;
    for (report, backlog) in reports.into_iter().zip(backlogs.unwrap_or_default()) {
        report.backlog = Some(backlog.messages);
        report.backlog_is_upper_bound = backlog.is_upper_bound;
    }
}

/// Returns the ranges that hold a consumer's undelivered messages. The last range holds the messages that were never
/// assigned to a session.
pub(super) fn undelivered_ranges(shard: &ShardHandle, status: &ConsumerStatus, at: &Positions) -> Vec<Range<u64>> {
    let unclaimed = first_unclaimed(shard, status, at).get()..at.tail.get();
    let retained = |range: &Range<u64>| range.start.max(at.floor.get())..range.end.max(at.floor.get());
    status.returned_unused.iter().map(retained).chain([unclaimed]).collect()
}

/// Returns the number of undelivered messages that are not in [`undelivered_ranges`].
pub(super) fn unlisted_messages(status: &ConsumerStatus) -> u64 {
    let listed: u64 = status.returned_unused.iter().map(length).sum();
    status.new_messages.saturating_sub(listed)
}

/// Returns `false` if every retained sequence holds a message for the consumer.
pub(super) fn needs_scan(status: &ConsumerStatus, at: &Positions) -> bool {
    !status.filters().is_empty() || at.messages != at.tail.since(at.floor) || at.has_schedules
}

/// Asks for the number of messages in `ranges` that match `filters`.
pub(super) struct Query<'a> {
    pub filters: &'a [String],
    pub ranges: &'a [Range<u64>],
}

/// The result of a [`scan`].
pub(super) struct Scan {
    /// For each query, the number of matches below `unscanned`.
    pub matches: Vec<u64>,
    /// The sequence at which time ran out, or `u64::MAX`.
    pub unscanned: u64,
    /// The first sequence that was read, or `u64::MAX`.
    first_match: u64,
}

/// Answers all queries in one pass over the shard. Deleted messages and scheduled messages that are not yet due do not
/// count.
pub(super) async fn scan(
    replicas: &Replicas,
    source: ShardSource,
    tail: Sequence,
    queries: &[Query<'_>],
    limit: ScanLimit,
) -> Result<Scan, ReadError> {
    let mut counter_ids: BTreeMap<&[String], usize> = BTreeMap::new();
    let (mut index, mut counters) = (FilterIndex::default(), Vec::<Counter>::new());
    for Query { filters, ranges } in queries {
        let id = *counter_ids.entry(filters).or_insert_with(|| {
            let texts = filters
                .iter()
                .map(String::as_str)
                .chain(filters.is_empty().then_some(">"));
            for filter in texts.filter_map(|text| Filter::parse(text).ok()) {
                index.insert(&filter, counters.len() as u64);
            }
            counters.push(Counter::default());
            counters.len() - 1
        });
        let ends = ranges.iter().flat_map(|range| [range.start, range.end]);
        counters[id].checkpoints.extend(ends);
    }
    for counter in &mut counters {
        counter.checkpoints.sort_unstable_by(|a, b| b.cmp(a));
    }

    let ranges = union(queries.iter().flat_map(|query| query.ranges).cloned().collect());
    // With a single set of filters, the reader can skip ahead by the subject index.
    let only = counter_ids
        .keys()
        .next()
        .filter(|only| counters.len() == 1 && !only.is_empty());
    let filters = only.and_then(|filters| FilterSet::parse(filters.iter()).ok());
    let mut reader = ShardReader::new(replicas, source, tail, filters)
        .skip_scheduled()
        .without_payloads();
    reader.read_ranges(&ranges);
    let end = ranges.last().map_or(Sequence::FIRST, |(_, end)| *end);
    let (started, mut found, mut first_match, mut unscanned) = (Instant::now(), 0, u64::MAX, u64::MAX);
    while reader.next() < end && found < limit.matches {
        if started.elapsed() >= limit.time {
            unscanned = reader.next().get();
            break;
        }
        match reader.step(limit.matches - found, FILL_BYTES as u64).await? {
            Step::Deliver(delivery) => {
                found += delivery.messages;
                delivery.visit(|sequence, record| {
                    first_match = first_match.min(sequence.get());
                    index.matching(record.subject, &mut |ids| {
                        ids.iter().for_each(|id| counters[*id as usize].add(sequence.get()));
                    });
                })?;
            }
            Step::Skipped | Step::Truncated { .. } => {}
            Step::AtTail(_) => break,
        }
        tokio::task::consume_budget().await;
    }

    let matches = queries.iter().map(|query| {
        let counter = &counters[counter_ids[query.filters]];
        let ranges = query.ranges.iter().filter(|range| !range.is_empty());
        ranges.map(|range| counter.matches_in(range)).sum()
    });
    Ok(Scan {
        matches: matches.collect(),
        unscanned,
        first_match,
    })
}

/// Returns the backlog of each consumer.
pub(super) async fn backlogs(
    replicas: &Replicas,
    group: &Group,
    shard: &Arc<ShardHandle>,
    consumers: &[&ConsumerStatus],
    limit: ScanLimit,
) -> Result<Vec<Backlog>, ReadError> {
    let at = shard.positions();
    let undelivered: Vec<_> = consumers
        .iter()
        .map(|status| undelivered_ranges(shard, status, &at))
        .collect();
    let mut queries = Vec::new();
    for (status, ranges) in consumers.iter().zip(&undelivered) {
        if needs_scan(status, &at) {
            let filters = status.filters();
            queries.push(Query { filters, ranges });
        }
    }
    let source = ShardSource::Local {
        shared: shard.clone(),
        group: group.clone(),
    };
    let scanned = scan(replicas, source, at.tail, &queries, limit).await?;

    let mut matches = scanned.matches.iter();
    let backlogs = consumers.iter().zip(&undelivered).map(|(status, ranges)| {
        let length_within = |from: u64, to: u64| -> u64 {
            let parts = ranges.iter().map(|range| range.start.max(from)..range.end.min(to));
            parts.map(|part| length(&part)).sum()
        };
        let (counted, assumed, before_first_match) = if needs_scan(status, &at) {
            (
                matches.next().copied().unwrap_or_default(),
                length_within(scanned.unscanned, u64::MAX),
                length_within(0, scanned.first_match),
            )
        } else {
            (length_within(0, u64::MAX), 0, 0)
        };
        Backlog {
            messages: (unlisted_messages(status) + counted + assumed).min(at.messages),
            is_upper_bound: assumed > 0,
            before_first_match,
        }
    });
    Ok(backlogs.collect())
}
