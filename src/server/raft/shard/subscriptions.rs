//! Tracks which new batches match the filters of a shard's active consumers, and of its waiting readers.
//!
//! Each batch is compared once with an index of all filters. A consumer whose filters do not match is not woken, and
//! skips the batch without writing a Raft log entry.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::machine::FilterIndex;
use crate::model::batch::BatchView;
use crate::model::{Filter, Sequence, StoredBatch};

/// After this many consecutive batches have matched a consumer's filters, the next batch is expected to match as well.
const STREAK_MIN: u32 = 4;

#[derive(Debug)]
struct Subscriber {
    filters: Vec<Filter>,
    /// Number of live [`Subscription`]s. There can be two while the task that serves the consumer is being replaced.
    handles: usize,
    wake: Arc<Notify>,
    /// Matches are tracked only from this sequence on.
    since: Sequence,
    /// First sequence of the earliest batch at or after `since` that may match the filters.
    first: Option<Sequence>,
    /// The sequence after the latest batch that may match the filters.
    end: Sequence,
    streak: u32,
}

impl Subscriber {
    fn record(&mut self, from: Sequence, end: Sequence) {
        self.streak = if self.end == from {
            self.streak.saturating_add(1)
        } else {
            1
        };
        self.first.get_or_insert(from);
        self.end = end;
    }

    fn first_candidate(&mut self, next: Sequence, tail: Sequence) -> Sequence {
        if self.first.is_some() && self.end <= next {
            (self.since, self.first) = (self.end, None);
        }
        if next < self.since {
            return next;
        }
        self.first.unwrap_or(tail).min(tail).max(next)
    }
}

#[derive(Debug)]
struct State {
    subscribers: HashMap<u64, Subscriber>,
    index: FilterIndex,
    /// Matches have been recorded for every message below this sequence.
    tail: Sequence,
    /// Consumers that match a new batch. They are woken once that batch is visible to readers.
    matched: HashSet<u64>,
}

impl State {
    /// Treats the messages below `end` that were never compared with the filters as matching every consumer. For
    /// example, such messages arrive in a snapshot.
    fn record_gap(&mut self, end: Sequence) {
        if self.tail >= end {
            return;
        }
        for (id, subscriber) in &mut self.subscribers {
            subscriber.record(self.tail, end);
            self.matched.insert(*id);
        }
        self.tail = end;
    }

    /// Returns the subscribers that match a record of the batch, or `None` if the batch cannot be parsed.
    fn matching(&self, batch: &StoredBatch) -> Option<HashSet<u64>> {
        let view = BatchView::trusted(batch.batch.clone()).ok()?;
        let (mut matched, mut seen_filters) = (HashSet::new(), HashSet::new());
        let mut previous: &[u8] = &[];
        for brief in view.briefs() {
            let subject = brief.ok()?.subject;
            if std::mem::replace(&mut previous, subject) == subject {
                continue;
            }
            let mut add = |ids: &BTreeSet<u64>| {
                if seen_filters.insert(std::ptr::from_ref(ids)) {
                    matched.extend(ids);
                }
            };
            self.index.matching(std::str::from_utf8(subject).ok()?, &mut add);
            if matched.len() == self.subscribers.len() {
                break;
            }
        }
        Some(matched)
    }
}

/// The filtered consumers that this node currently serves from one shard.
#[derive(Debug)]
pub struct Subscriptions(Mutex<State>);

impl Default for Subscriptions {
    fn default() -> Self {
        Self(Mutex::new(State {
            subscribers: HashMap::new(),
            index: FilterIndex::default(),
            tail: Sequence::FIRST,
            matched: HashSet::new(),
        }))
    }
}

impl Subscriptions {
    /// Tracks the consumer's matches until the returned handle is dropped. `consumer` is its `filter_id`, which changes
    /// with its filters.
    pub fn subscribe(self: &Arc<Self>, consumer: u64, filters: Vec<Filter>) -> Subscription {
        let state = &mut *self.0.lock();
        let subscriber = state.subscribers.entry(consumer).or_insert_with(|| {
            filters.iter().for_each(|filter| state.index.insert(filter, consumer));
            Subscriber {
                filters,
                handles: 0,
                wake: Arc::default(),
                since: state.tail,
                first: None,
                end: state.tail,
                streak: 0,
            }
        });
        subscriber.handles += 1;
        Subscription {
            all: self.clone(),
            consumer,
            wake: subscriber.wake.clone(),
        }
    }

    /// Returns the first sequence at or after `next` that may match the consumer's filters, or `tail` if there is none.
    /// Every message below `tail` must be visible to readers. Returns `next` for a consumer without a subscription.
    pub fn first_candidate(&self, consumer: u64, next: Sequence, tail: Sequence) -> Sequence {
        let mut state = self.0.lock();
        let subscriber = state.subscribers.get_mut(&consumer);
        subscriber.map_or(next, |subscriber| subscriber.first_candidate(next, tail))
    }

    /// Records which consumers match a new batch. Must be called before the batch becomes visible to readers.
    pub(crate) fn record(&self, batch: &StoredBatch) {
        let state = &mut *self.0.lock();
        state.record_gap(batch.base);
        if batch.end() <= state.tail {
            return;
        }
        if !state.subscribers.is_empty() {
            let Some(matched) = state.matching(batch) else {
                return state.record_gap(batch.end());
            };
            for id in matched {
                if let Some(subscriber) = state.subscribers.get_mut(&id) {
                    subscriber.record(batch.base, batch.end());
                    state.matched.insert(id);
                }
            }
        }
        state.tail = batch.end();
    }

    /// Calls `publish`, which makes the messages below `tail` visible to readers, and then wakes the consumers with new
    /// matches.
    pub(crate) fn advance(&self, tail: Sequence, publish: impl FnOnce()) {
        let state = &mut *self.0.lock();
        state.record_gap(tail);
        publish();
        for id in std::mem::take(&mut state.matched) {
            if let Some(subscriber) = state.subscribers.get(&id) {
                subscriber.wake.notify_one();
            }
        }
    }
}

/// One consumer's registration in [`Subscriptions`].
#[derive(Debug)]
pub struct Subscription {
    all: Arc<Subscriptions>,
    consumer: u64,
    wake: Arc<Notify>,
}

impl Subscription {
    /// Waits until a batch has matched the consumer's filters since the last call.
    pub async fn matched(&self) {
        self.wake.notified().await;
    }

    /// Like [`Subscriptions::first_candidate`].
    pub fn first_candidate(&self, next: Sequence, tail: Sequence) -> Sequence {
        self.all.first_candidate(self.consumer, next, tail)
    }

    /// Returns whether the next batch is likely to match the consumer's filters, because the latest batches all did.
    pub fn expects_match(&self) -> bool {
        let state = self.all.0.lock();
        let subscriber = state.subscribers.get(&self.consumer);
        subscriber.is_some_and(|subscriber| subscriber.streak >= STREAK_MIN && subscriber.end == state.tail)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let state = &mut *self.all.0.lock();
        let Some(subscriber) = state.subscribers.get_mut(&self.consumer) else {
            return;
        };
        subscriber.handles -= 1;
        if subscriber.handles == 0 {
            for filter in &subscriber.filters {
                state.index.remove(filter, self.consumer);
            }
            state.subscribers.remove(&self.consumer);
        }
    }
}
