//! The per-key index of a keyed consumer. It records which keys a session is processing, and which keys have messages
//! waiting.
//!
//! A key belongs to at most one session, and to none while it has no outstanding message. Keys are mapped to the 4,096
//! slots that also distribute messages over shards.
//!
//! | Rejected alternative | Reason |
//! |---|---|
//! | One message in flight per key | Each key would be limited to one message per round trip. |
//! | Assign ranges of keys to clients | Ranges move as clients join or leave, and then wait for slow clients. |

use std::collections::{BTreeMap, BTreeSet};

use super::runs::{Run, RunState};
use crate::model::TimeUs;

/// An index entry for a key that no session is processing. The fields are:
///
/// 1. Whether none of the key's waiting messages were delivered before.
/// 2. The time from which the key's first message can be delivered.
/// 3. The sequence of that message.
/// 4. The key.
type FreeKey = (bool, TimeUs, u64, u16);

#[derive(Debug, Default)]
struct KeyState {
    /// Number of this key's message ranges that are assigned to a session.
    held: usize,
    /// The key's unassigned message ranges. Maps the first sequence of each range to the time from which the range can
    /// be delivered.
    waiting: BTreeMap<u64, TimeUs>,
    /// First sequences of the ranges in `waiting` that were delivered before.
    retries: BTreeSet<u64>,
    /// The number of messages in `waiting`.
    messages: u64,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    by_key: BTreeMap<u16, KeyState>,
    free: BTreeSet<FreeKey>,
}

impl Keys {
    fn free_of(&self, key: u16) -> Option<FreeKey> {
        let state = self.by_key.get(&key).filter(|of_key| of_key.held == 0)?;
        let (first, from) = state.waiting.first_key_value()?;
        Some((state.retries.is_empty(), *from, *first, key))
    }

    /// Adds the message range `run`, which starts at sequence `first`, to the index if `is_present` is true. Otherwise
    /// removes the range.
    pub fn update(&mut self, first: u64, run: &Run, is_present: bool) {
        if run.key == 0 || run.state == RunState::Dead {
            return;
        }
        if let Some(free) = self.free_of(run.key) {
            self.free.remove(&free);
        }
        let state = self.by_key.entry(run.key).or_default();
        match run.state {
            RunState::Held { .. } if is_present => state.held += 1,
            RunState::Held { .. } => state.held -= 1,
            RunState::Waiting { from } if is_present => {
                state.waiting.insert(first, from);
                state.messages += run.count;
                state.retries.extend((!run.is_new()).then_some(first));
            }
            RunState::Waiting { .. } | RunState::Dead => {
                state.waiting.remove(&first);
                state.messages -= run.count;
                state.retries.remove(&first);
            }
        }
        if state.held == 0 && state.waiting.is_empty() {
            self.by_key.remove(&run.key);
        }
        if let Some(free) = self.free_of(run.key) {
            self.free.insert(free);
        }
    }

    /// Returns up to `max` keys that no session is processing and whose first message can be delivered now.
    ///
    /// Keys whose waiting messages were never delivered are included only if `with_new` is true. They come before the
    /// keys with redeliveries if `new_first` is true.
    pub fn free(&self, now: TimeUs, with_new: bool, new_first: bool, max: usize) -> Vec<u16> {
        let new = (true, TimeUs::new(0), 0, 0);
        let retries = self.free.range(..new).take_while(|(_, from, ..)| *from <= now);
        let new = self
            .free
            .range(new..)
            .take_while(|(_, from, ..)| with_new && *from <= now);
        if new_first {
            new.chain(retries).map(|(.., key)| *key).take(max).collect()
        } else {
            retries.chain(new).map(|(.., key)| *key).take(max).collect()
        }
    }

    /// Returns whether there is a key that no session is processing and that has no pending redelivery.
    pub fn has_free_new(&self) -> bool {
        self.free.last().is_some_and(|(is_new, ..)| *is_new)
    }

    /// Returns the latest redelivery time among the keys that no session is processing.
    pub fn last_retry(&self) -> Option<TimeUs> {
        let last = self.free.range(..(true, TimeUs::new(0), 0, 0)).next_back();
        last.map(|(_, from, ..)| *from)
    }

    /// Returns the number of messages of `key` that are waiting for delivery.
    pub fn waiting_messages(&self, key: u16) -> u64 {
        self.by_key.get(&key).map_or(0, |state| state.messages)
    }

    /// Returns the earliest delivery time among the keys that no session is processing.
    pub fn next_time(&self, with_new: bool) -> Option<TimeUs> {
        let new = (true, TimeUs::new(0), 0, 0);
        let retries = self.free.range(..new).next();
        let new = if with_new { self.free.range(new..).next() } else { None };
        retries.into_iter().chain(new).map(|(_, from, ..)| *from).min()
    }

    /// Returns whether a message of `key` with a sequence above `sequence` is waiting for redelivery.
    pub fn blocks_retry(&self, key: u16, sequence: u64) -> bool {
        let last = self.by_key.get(&key).and_then(|state| state.retries.last());
        last.is_some_and(|last| *last > sequence)
    }

    /// Returns the first sequences of up to `max` unassigned message ranges of `key`.
    pub fn waiting(&self, key: u16, max: usize) -> Vec<u64> {
        let waiting = self.by_key.get(&key).into_iter().flat_map(|state| state.waiting.keys());
        waiting.copied().take(max).collect()
    }
}
