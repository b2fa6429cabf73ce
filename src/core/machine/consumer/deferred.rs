//! Keeps a blocked key from stalling the other keys of a keyed consumer.
//!
//! The consumer reads ahead and tracks each message individually, up to [`READ_AHEAD_MAX`] messages. If all tracked
//! messages belong to keys that are being processed or retried, the consumer reads beyond that limit to find other
//! keys. If a key already has enough messages waiting, the consumer records only the sequence range that contains the
//! key's further messages. The key and those messages are then *deferred*. When the key runs out of tracked messages,
//! the leader reads that range again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::runs::Run;
use super::{ConsumerState, READ_AHEAD_MAX};
use crate::machine::migrate::FrozenRule;
use crate::wire::internal::v1 as pb;

/// Number of undelivered messages per key that a keyed consumer always tracks individually, even beyond its read-ahead
/// limit.
const PER_KEY_MIN: u64 = 16;
/// Maximum number of undelivered messages per key that are tracked individually beyond the read-ahead limit. Once the
/// consumer tracks twice [`READ_AHEAD_MAX`] undelivered messages in total, only `PER_KEY_MIN` applies. The higher limit
/// keeps batches large for keys that are not blocked.
const PER_KEY_MAX: u64 = 1_024;
/// Maximum number of sequences that one log entry may release to the shard for deletion. This bounds the work of
/// applying the entry.
const RELEASE_MAX: u64 = 16_384;

/// The sequence range that contains a key's deferred messages, which are undelivered and not tracked individually.
#[derive(Debug, Clone, Copy)]
struct Span {
    /// Lower bound for the sequences of the key's deferred messages.
    first: u64,
    last: u64,
    /// Number of deferred messages. This is an overestimate if the shard has deleted some of them.
    count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Deferred {
    spans: BTreeMap<u16, Span>,
    retained_from: Option<u64>,
}

impl Deferred {
    pub fn load(numbers: &[u64], retained_from: u64) -> Self {
        let span = |&[key, first, last, count]: &[u64; 4]| (key as u16, Span { first, last, count });
        Self {
            spans: numbers.as_chunks().0.iter().map(span).collect(),
            retained_from: (retained_from > 0).then_some(retained_from),
        }
    }

    pub fn to_numbers(&self) -> Vec<u64> {
        let numbers = |(key, span): (&u16, &Span)| [u64::from(*key), span.first, span.last, span.count];
        self.spans.iter().flat_map(numbers).collect()
    }

    /// Returns the sequence from which the shard must retain messages for deferred keys. From there on, an untracked
    /// message may still be undelivered.
    pub fn retained_from(&self) -> Option<u64> {
        self.retained_from
    }

    pub fn contains(&self, key: u16) -> bool {
        self.spans.contains_key(&key)
    }

    pub fn messages(&self) -> u64 {
        self.spans.values().map(|span| span.count).sum()
    }

    pub fn first(&self) -> Option<u64> {
        self.spans.values().map(|span| span.first).min()
    }

    pub fn add(&mut self, key: u16, sequence: u64) {
        let span = self.spans.entry(key).or_insert(Span {
            first: sequence,
            last: sequence,
            count: 0,
        });
        span.last = sequence;
        span.count += 1;
        self.retained_from.get_or_insert(sequence);
    }

    /// Forgets the messages below `floor`, the shard's first retained sequence.
    pub fn trim(&mut self, floor: u64) {
        self.spans.retain(|_, span| span.advance(floor));
        self.retained_from = self.retained_from.map(|from| from.max(floor));
    }

    /// Widens the spans so that they also cover those of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (key, theirs) in &other.spans {
            let span = self.spans.entry(*key).or_insert(*theirs);
            span.first = span.first.min(theirs.first);
            span.last = span.last.max(theirs.last);
            span.count = span.count.max(theirs.count);
        }
        self.retained_from = self.retained_from.into_iter().chain(other.retained_from).min();
    }

    /// Forgets the messages from `next` on, which the consumer has yet to read.
    pub fn cap(&mut self, next: u64) {
        self.spans.retain(|_, span| {
            if span.last >= next {
                span.last = next - 1;
                span.count = span.count.min(next.saturating_sub(span.first));
            }
            span.first <= span.last
        });
        let retained_from = self.retained_from.into_iter().chain(self.first()).min();
        self.retained_from = retained_from.filter(|from| *from < next);
    }

    /// Returns whether [`release`](Self::release) can advance `retained_from` further.
    pub fn has_unreleased(&self) -> bool {
        self.retained_from.is_some() && self.retained_from != self.first()
    }

    /// Advances `retained_from` toward the first deferred message, and returns the sequences that no longer need to be
    /// retained for deferred keys. The shard then deletes those that the consumer has finished.
    pub fn release(&mut self, next: u64) -> Range<u64> {
        let Some(from) = self.retained_from else {
            return 0..0;
        };
        let to = self.first().unwrap_or(next).min(from + RELEASE_MAX);
        self.retained_from = (to < next).then_some(to);
        from..to
    }
}

impl Span {
    /// Removes the sequences below `sequence` from the span. Returns whether any remain.
    fn advance(&mut self, sequence: u64) -> bool {
        self.first = self.first.max(sequence);
        self.count = self.count.min((self.last + 1).saturating_sub(self.first));
        self.first <= self.last
    }
}

impl ConsumerState {
    /// Returns whether `max_ack_pending` allows more deliveries, but every key with tracked messages is being processed
    /// or retried.
    pub(super) fn is_blocked_by_keys(&self) -> bool {
        FrozenRule::DeferredKeys.is_active(self.level)
            && self.delivery_capacity() > 0
            && !self.runs.keys().has_free_new()
    }

    /// Returns whether another message of `key` may be tracked individually although the consumer has reached
    /// [`READ_AHEAD_MAX`].
    pub(super) fn may_track(&self, key: u16) -> bool {
        let waiting = self.runs.keys().waiting_messages(key);
        waiting < PER_KEY_MIN || (waiting < PER_KEY_MAX && self.runs.new_messages() < 2 * READ_AHEAD_MAX)
    }

    /// Returns the sequence from which the leader must read message keys again, because a key with deferred messages
    /// has few individually tracked messages left.
    pub(super) fn refill_from(&self) -> Option<u64> {
        let spans = self.deferred.spans.iter();
        let low = spans.filter(|(key, _)| self.runs.keys().waiting_messages(**key) < PER_KEY_MIN);
        low.map(|(_, span)| span.first).min()
    }

    /// Starts tracking deferred messages individually. `keys` lists the key of each message in a range that the leader
    /// has read again.
    pub(super) fn refill(&mut self, keys: &pb::Keys) {
        let has_space = self.runs.new_messages() < READ_AHEAD_MAX;
        // Refill only the keys whose first deferred message is in the range. A key with deferred messages before the
        // range would otherwise skip them.
        let spans = self.deferred.spans.iter();
        let in_range = spans.filter(|(_, span)| (keys.from..keys.upto).contains(&span.first));
        let mut open: BTreeSet<u16> = in_range.map(|(key, _)| *key).collect();
        for (offset, key) in keys.offsets.iter().zip(&keys.keys) {
            let sequence = keys.from + u64::from(*offset);
            let Some(key) = u16::try_from(*key).ok().filter(|key| open.contains(key)) else {
                continue;
            };
            let is_tracked = has_space || self.may_track(key);
            let Some(span) = self.deferred.spans.get_mut(&key) else {
                continue;
            };
            if !(span.first..=span.last).contains(&sequence) {
                continue;
            }
            if is_tracked {
                span.first = sequence + 1;
                span.count = span.count.saturating_sub(1);
                // After an interrupted import, a span can include messages that are already tracked.
                if self.runs.at(sequence).is_none() {
                    self.runs.add(sequence..sequence + 1, Run { key, ..Run::NEW });
                }
            } else {
                span.first = sequence;
                open.remove(&key);
            }
        }
        let spans = &mut self.deferred.spans;
        spans.retain(|key, span| !open.contains(key) || span.advance(keys.upto));
    }
}
