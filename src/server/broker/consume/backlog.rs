//! Counts the backlog of consumers: the undelivered messages that match their filters.
//!
//! One scan of the shard serves any number of consumers. The scan keeps a running count of matches for each distinct
//! set of filters. The number of matches in a range of sequences is then the count at the range's end minus the count
//! at its start.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::ShardSource;
use crate::broker::error::ReadError;
use crate::broker::read::Replicas;
use crate::broker::read::reader::{FILL_BYTES, ShardReader, Step};
use crate::machine::{ConsumerStatus, FilterIndex};
use crate::model::{Filter, FilterSet, Sequence};
use crate::raft::{Group, Positions, ShardHandle};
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
    let next = Sequence::new(status.next).max(at.floor);
    shard.subscriptions.first_candidate(status.consumer.id, next, at.tail)
}

fn length(range: &Range<u64>) -> u64 {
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

/// Returns the backlog of each consumer. Deleted messages and scheduled messages that are not yet due do not count.
pub(super) async fn backlogs(
    replicas: &Replicas,
    group: &Group,
    shard: &Arc<ShardHandle>,
    consumers: &[&ConsumerStatus],
    limit: ScanLimit,
) -> Result<Vec<Backlog>, ReadError> {
    let at = shard.positions();
    let is_dense = at.messages == at.tail.since(at.floor) && !at.has_schedules;
    let mut counter_ids: BTreeMap<&[String], usize> = BTreeMap::new();
    let (mut index, mut counters) = (FilterIndex::default(), Vec::<Counter>::new());
    // For each consumer: its undelivered ranges, and the index of its counter if those ranges must be scanned. The last
    // range holds the messages that were never assigned to a session.
    let mut plans = Vec::new();
    for status in consumers {
        let unclaimed = first_unclaimed(shard, status, &at).get()..at.tail.get();
        let retained = |range: Range<u64>| range.start.max(at.floor.get())..range.end.max(at.floor.get());
        let ranges: Vec<_> = status
            .returned_unused
            .iter()
            .cloned()
            .map(retained)
            .chain([unclaimed])
            .collect();
        let filters = status.filters();
        if filters.is_empty() && is_dense {
            plans.push((ranges, None));
            continue;
        }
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
        plans.push((ranges, Some(id)));
    }
    for counter in &mut counters {
        counter.checkpoints.sort_unstable_by(|a, b| b.cmp(a));
    }

    let scanned = plans.iter().filter(|(_, counter)| counter.is_some());
    let ranges = union(scanned.flat_map(|(ranges, _)| ranges.clone()).collect());
    // With a single set of filters, the reader can skip ahead by the subject index.
    let only = counter_ids
        .keys()
        .next()
        .filter(|only| counters.len() == 1 && !only.is_empty());
    let filters = only.and_then(|filters| FilterSet::parse(filters.iter()).ok());
    let source = ShardSource::Local {
        shared: shard.clone(),
        group: group.clone(),
    };
    let mut reader = ShardReader::new(replicas, source, at.tail, filters).skip_scheduled();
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

    let backlog = |(status, (ranges, counter)): (&&ConsumerStatus, &(Vec<Range<u64>>, Option<usize>))| {
        let assumed = |range: &Range<u64>| length(&(range.start.max(unscanned)..range.end));
        let count = |range: &Range<u64>| match counter {
            Some(id) if !range.is_empty() => counters[*id].matches_in(range) + assumed(range),
            Some(_) | None => length(range),
        };
        let listed: u64 = status.returned_unused.iter().map(length).sum();
        let unlisted = status.new_messages.saturating_sub(listed);
        let before_first = |range: &Range<u64>| length(&(range.start..range.end.min(first_match)));
        Backlog {
            messages: (unlisted + ranges.iter().map(count).sum::<u64>()).min(at.messages),
            is_upper_bound: counter.is_some() && ranges.iter().any(|range| assumed(range) > 0),
            before_first_match: counter.map_or(0, |_| ranges.iter().map(before_first).sum()),
        }
    };
    Ok(consumers.iter().zip(&plans).map(backlog).collect())
}
