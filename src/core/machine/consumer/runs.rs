//! Tracks a consumer's unacknowledged messages and dead letters as *runs*: ranges of consecutive sequences in the same
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use prost::Message;

use super::calls::CallId;
use super::keys::Keys;
use crate::machine::LoadError;
use crate::model::TimeUs;
use crate::wire::internal::v1 as pb;

/// Number of consecutive sequences whose state is stored in one record. No message range crosses a multiple of this
/// size.
pub(super) const CHUNK: u64 = 1_024;
/// Number of integers that encode one [`Run`] in storage.
const FIELDS_PER_RUN: usize = 6;
/// A [`Run`] stores its state and key in one integer, as `state + KINDS * key`.
const KINDS: u64 = 4;
/// Bit positions of [`Run::unconfirmed`] and [`Run::losses`] in the integer that also stores the state and key.
const UNCONFIRMED_BIT: u32 = 18;
const LOSSES_SHIFT: u32 = 19;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    /// Delivered to `session`, which must acknowledge it by `due`.
    Held { session: u64, due: TimeUs },
    /// Ready for delivery at `from`.
    Waiting { from: TimeUs },
    /// A dead letter. It is not redelivered.
    Dead,
}

/// A range of consecutive messages that have the same delivery state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    pub count: u64,
    /// Delivery count.
    pub attempt: u32,
    pub state: RunState,
    /// For a keyed consumer, the hash of the messages' key, from 1 to 4,096. Always 0 for other consumers.
    pub key: u16,
    /// Whether the application may have missed the last delivery. For messages that are still assigned, true means that
    /// their session was lost. For other messages, true means that their last attempt ended without an ack or nak.
    pub unconfirmed: bool,
    /// The number of deliveries that ended with a lost session since the last nak, up to 3.
    pub losses: u8,
    /// The unary call that holds the messages. Always `None` below feature level 4.
    pub call: Option<CallId>,
}

impl Run {
    /// The state of messages that are ready for their first delivery.
    pub const NEW: Self = Self {
        count: 0,
        attempt: 0,
        state: RunState::Waiting { from: TimeUs::new(0) },
        key: 0,
        unconfirmed: false,
        losses: 0,
        call: None,
    };

    /// Returns the stored encoding of `unconfirmed` and `losses`. Always 0 below feature level 3.
    pub fn flags(&self) -> u64 {
        (u64::from(self.unconfirmed) << UNCONFIRMED_BIT) | (u64::from(self.losses) << LOSSES_SHIFT)
    }

    /// Returns the state of these dead letters after a replay.
    pub(super) fn revived(self) -> Self {
        Self {
            key: self.key,
            ..Self::NEW
        }
    }

    /// Returns whether these messages have never been delivered.
    pub fn is_new(&self) -> bool {
        self.attempt == 0 && matches!(self.state, RunState::Waiting { .. })
    }
}

/// Index key of an unassigned message range: whether it was never delivered, the time from which it can be delivered,
/// and its first sequence.
type WaitingEntry = (bool, TimeUs, u64);

/// A consumer's unacknowledged messages and dead letters, stored as ranges and indexed by deadline and by key.
#[derive(Debug, Default)]
pub struct Runs {
    by_sequence: BTreeMap<u64, Run>,
    /// The ack deadline and first sequence of each range that is assigned to a session.
    held: BTreeSet<(TimeUs, u64)>,
    /// The unassigned ranges of a consumer that is not keyed, by delivery time. Ranges that were never delivered come
    /// last.
    waiting: BTreeSet<WaitingEntry>,
    /// The first sequence of each range that a unary call holds.
    calls: BTreeSet<(CallId, u64)>,
    /// The per-key index of a keyed consumer.
    keys: Keys,
    /// Number of tracked messages that are not dead letters.
    pending: u64,
    /// Number of pending messages that were never delivered.
    new: u64,
    /// Number of tracked messages that were delivered more than once.
    redelivered: u64,
    dead: u64,
    /// The numbers of the stored records that must be rewritten. Each covers [`CHUNK`] sequences.
    changed: BTreeSet<u64>,
    dead_changed: bool,
    /// The ranges that the current log entry has made dead letters, with their delivery counts.
    newly_dead: Vec<(Range<u64>, u32)>,
}

impl Runs {
    /// Loads the message ranges from the stored record with number `chunk`.
    pub fn load(&mut self, chunk: u64, record: &[u8]) -> Result<(), LoadError> {
        let bad = |why: &str| LoadError::new(format!("runs of consumer, part {chunk}"), why);
        let record = pb::ConsumerRuns::decode(record).map_err(|error| bad(&error.to_string()))?;
        let mut calls = record.calls.into_iter().map(CallId::from);
        for numbers in record.runs.chunks(FIELDS_PER_RUN) {
            let &[offset, count, attempt, kind, time, session] = numbers else {
                return Err(bad("the record ends in the middle of a run"));
            };
            let time = TimeUs::new(time);
            let key = (kind / KINDS) as u16;
            let losses @ 0..=3 = kind >> LOSSES_SHIFT else {
                return Err(bad("a run has unknown flags"));
            };
            let call = if kind % KINDS == 3 { calls.next() } else { None };
            let state = match kind % KINDS {
                0 => RunState::Held { session, due: time },
                1 => RunState::Waiting { from: time },
                2 => RunState::Dead,
                3 if call.is_some() => RunState::Held { session, due: time },
                _ => return Err(bad("a run has an unknown state")),
            };
            let attempt = u32::try_from(attempt).map_err(|_| bad("a run has too many attempts"))?;
            if count == 0 || offset.saturating_add(count) > CHUNK {
                return Err(bad("a run is empty or exceeds its chunk"));
            }
            let run = Run {
                count,
                attempt,
                state,
                key,
                unconfirmed: (kind >> UNCONFIRMED_BIT) & 1 == 1,
                losses: losses as u8,
                call,
            };
            self.put(chunk * CHUNK + offset, run);
        }
        self.changed.clear();
        Ok(())
    }

    /// Returns the number of tracked messages that are unacknowledged and are not dead letters.
    pub fn pending(&self) -> u64 {
        self.pending
    }

    /// Returns the number of pending messages that were never delivered.
    pub fn new_messages(&self) -> u64 {
        self.new
    }

    pub fn redelivered(&self) -> u64 {
        self.redelivered
    }

    pub fn dead(&self) -> u64 {
        self.dead
    }

    /// Returns the number of message ranges, which determines memory use.
    pub fn len(&self) -> usize {
        self.by_sequence.len()
    }

    /// Returns the first sequence that is unacknowledged or is a dead letter.
    pub fn first(&self) -> Option<u64> {
        self.by_sequence.keys().next().copied()
    }

    /// Returns the first sequence that is unacknowledged and is not a dead letter.
    pub fn first_pending(&self) -> Option<u64> {
        let mut pending = self.by_sequence.iter().filter(|(_, run)| run.state != RunState::Dead);
        pending.next().map(|(first, _)| *first)
    }

    /// Returns the earliest time at which an ack is due or a message can be delivered. Messages that were never
    /// delivered count only if `with_new` is true.
    pub fn next_time(&self, with_new: bool) -> Option<TimeUs> {
        let held = self.held.first().map(|(time, _)| *time);
        let (retry, new) = self.first_waiting();
        let new = if with_new { new } else { None };
        let waiting = retry.into_iter().chain(new).map(|(_, time, _)| time);
        held.into_iter()
            .chain(waiting)
            .chain(self.keys.next_time(with_new))
            .min()
    }

    /// Returns the earliest range that is waiting for redelivery, and the earliest that is waiting for its first
    /// delivery.
    fn first_waiting(&self) -> (Option<WaitingEntry>, Option<WaitingEntry>) {
        let new = (true, TimeUs::new(0), 0);
        let retry = self.waiting.range(..new).next().copied();
        (retry, self.waiting.range(new..).next().copied())
    }

    /// Returns the sequence ranges that are waiting for their first delivery, typically because a client returned them
    /// unprocessed. Empty for a keyed consumer.
    pub fn returned_unused(&self) -> impl Iterator<Item = Range<u64>> {
        let firsts = self.waiting.range((true, TimeUs::new(0), 0)..);
        firsts.filter_map(|(_, _, first)| Some(*first..first + self.by_sequence.get(first)?.count))
    }

    /// Returns the message ranges that start at or after `sequence`, each with its first sequence.
    pub fn from(&self, sequence: u64) -> impl Iterator<Item = (u64, Run)> {
        self.by_sequence.range(sequence..).map(|(first, run)| (*first, *run))
    }

    /// Returns the message range that starts before `sequence` and contains it.
    pub fn before(&self, sequence: u64) -> Option<(u64, Run)> {
        let (first, run) = self.by_sequence.range(..sequence).next_back()?;
        (first + run.count > sequence).then_some((*first, *run))
    }

    /// Returns whether the message at `sequence` is a dead letter.
    pub fn is_dead(&self, sequence: u64) -> bool {
        self.at(sequence).is_some_and(|run| run.state == RunState::Dead)
    }

    /// Returns the assigned message range with the earliest ack deadline, if that deadline has passed.
    pub fn overdue(&self, now: TimeUs) -> Option<(u64, Run)> {
        let (due, first) = self.held.first()?;
        (*due <= now).then(|| (*first, self.by_sequence[first]))
    }

    /// Returns the next message range that can be delivered at `now`. Messages that were never delivered count only if
    /// `with_new` is true.
    pub fn ready(&self, now: TimeUs, with_new: bool) -> Option<(u64, Run)> {
        let (retry, new) = self.first_waiting();
        let new = if with_new { new } else { None };
        let ready = retry.into_iter().chain(new);
        let ready = ready.filter(|(_, from, _)| *from <= now);
        let (.., first) = ready.min_by_key(|(.., first)| *first)?;
        Some((first, self.by_sequence[&first]))
    }

    /// Returns the first unassigned message range that starts at or after `sequence`. Always `None` for a keyed consumer.
    pub fn next_waiting(&self, sequence: u64) -> Option<(u64, Run)> {
        self.waiting.first()?;
        self.from(sequence)
            .find(|(_, run)| matches!(run.state, RunState::Waiting { .. }))
    }

    /// Returns the next message range that is ready for its first delivery.
    pub fn ready_new(&self, now: TimeUs) -> Option<(u64, Run)> {
        let (.., first) = self.first_waiting().1.filter(|(_, from, _)| *from <= now)?;
        Some((first, self.by_sequence[&first]))
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the first `max` unassigned message ranges of `key`.
    pub fn waiting_of_key(&self, key: u16, max: usize) -> Vec<(u64, Run)> {
        let firsts = self.keys.waiting(key, max).into_iter();
        firsts.map(|first| (first, self.by_sequence[&first])).collect()
    }

    /// Returns the message range that contains `sequence`.
    pub fn at(&self, sequence: u64) -> Option<Run> {
        let (first, run) = self.by_sequence.range(..=sequence).next_back()?;
        (first + run.count > sequence).then_some(*run)
    }

    /// Returns the sequences that are assigned to `session`.
    pub fn held_by(&self, session: u64) -> Vec<Range<u64>> {
        let held = self.held.iter().map(|(_, first)| (*first, self.by_sequence[first]));
        held.filter(|(_, run)| matches!(run.state, RunState::Held { session: holder, .. } if holder == session))
            .map(|(first, run)| first..first + run.count)
            .collect()
    }

    /// Returns the message ranges that these calls hold, in the order of the calls.
    pub fn held_by_calls(&self, calls: RangeInclusive<CallId>) -> impl DoubleEndedIterator<Item = (u64, Run)> {
        let held = self.calls.range((*calls.start(), 0)..=(*calls.end(), u64::MAX));
        held.map(|(_, first)| (*first, self.by_sequence[first]))
    }

    /// Returns the latest ack deadline or end of a redelivery delay.
    pub fn last_deadline(&self) -> Option<TimeUs> {
        let held = self.held.last().map(|(due, _)| *due);
        let delayed = self.waiting.range(..(true, TimeUs::new(0), 0)).next_back();
        held.max(delayed.map(|(_, from, _)| *from)).max(self.keys.last_retry())
    }

    /// Returns whether delivering the messages in `run` is subject to `max_ack_pending`.
    ///
    /// First deliveries are subject to it, unless a later message with the same key is waiting for redelivery, as
    /// happens when a dead letter is replayed. Without this exception, the two messages could block each other forever.
    pub fn needs_capacity(&self, first: u64, run: &Run) -> bool {
        run.is_new() && !self.keys.blocks_retry(run.key, first)
    }

    fn index(&mut self, first: u64, run: &Run, is_present: bool) {
        self.keys.update(first, run, is_present);
        match run.call {
            Some(call) if is_present => self.calls.insert((call, first)),
            Some(call) => self.calls.remove(&(call, first)),
            None => false,
        };
        match run.state {
            RunState::Held { due, .. } if is_present => self.held.insert((due, first)),
            RunState::Held { due, .. } => self.held.remove(&(due, first)),
            RunState::Waiting { from } if run.key == 0 && is_present => {
                self.waiting.insert((run.is_new(), from, first))
            }
            RunState::Waiting { from } => self.waiting.remove(&(run.is_new(), from, first)),
            RunState::Dead => false,
        };
    }

    /// Returns whether the set of dead letters has changed since the last call.
    pub fn take_dead_changed(&mut self) -> bool {
        std::mem::take(&mut self.dead_changed)
    }

    pub fn take_newly_dead(&mut self) -> Vec<(Range<u64>, u32)> {
        std::mem::take(&mut self.newly_dead)
    }

    fn count(&mut self, run: &Run) -> &mut u64 {
        self.dead_changed |= run.state == RunState::Dead;
        match run.state {
            RunState::Dead => &mut self.dead,
            RunState::Held { .. } | RunState::Waiting { .. } => &mut self.pending,
        }
    }

    fn take(&mut self, first: u64) -> Option<Run> {
        let run = self.by_sequence.remove(&first)?;
        self.index(first, &run, false);
        *self.count(&run) -= run.count;
        self.new -= if run.is_new() { run.count } else { 0 };
        self.redelivered -= if run.attempt > 1 { run.count } else { 0 };
        self.changed.insert(first / CHUNK);
        Some(run)
    }

    /// Inserts a message range that does not cross a multiple of [`CHUNK`], and merges it with adjacent ranges in the
    /// same state.
    fn put(&mut self, mut first: u64, mut run: Run) {
        if !matches!(run.state, RunState::Held { .. }) {
            run.call = None;
        }
        let is_same = |other: &Run| {
            Run {
                count: run.count,
                ..*other
            } == run
        };
        let before = self.by_sequence.range(..first).next_back().map(|(at, run)| (*at, *run));
        let before =
            before.filter(|(at, other)| at + other.count == first && at / CHUNK == first / CHUNK && is_same(other));
        let after = first + run.count;
        let after = self
            .by_sequence
            .get(&after)
            .copied()
            .filter(|other| after / CHUNK == first / CHUNK && is_same(other));
        if after.is_some() {
            self.take(first + run.count);
        }
        if let Some((at, other)) = before {
            self.take(at);
            first = at;
            run.count += other.count;
        }
        run.count += after.map_or(0, |other| other.count);
        *self.count(&run) += run.count;
        self.new += if run.is_new() { run.count } else { 0 };
        self.redelivered += if run.attempt > 1 { run.count } else { 0 };
        self.index(first, &run, true);
        self.changed.insert(first / CHUNK);
        self.by_sequence.insert(first, run);
    }

    /// Adds the messages in `range` with the state of `template`. None of them may be tracked already.
    pub fn add(&mut self, range: Range<u64>, template: Run) {
        let mut at = range.start;
        while at < range.end {
            let end = range.end.min((at / CHUNK + 1) * CHUNK);
            let count = end - at;
            self.put(at, Run { count, ..template });
            at = end;
        }
    }

    /// Replaces the state of the tracked messages in `range` with the result of `change`. If `change` returns `None`,
    /// those messages are no longer tracked.
    pub fn change(&mut self, range: Range<u64>, mut change: impl FnMut(Range<u64>, Run) -> Option<Run>) {
        let begin = self.before(range.start).map_or(range.start, |(first, _)| first);
        let found: Vec<u64> = self
            .by_sequence
            .range(begin..range.end.max(begin))
            .map(|(first, _)| *first)
            .collect();
        let mut put = Vec::new();
        for first in found {
            let Some(run) = self.take(first) else { continue };
            let end = first + run.count;
            let (from, to) = (first.max(range.start), end.min(range.end));
            let part = |range: Range<u64>| {
                let count = range.end - range.start;
                (count > 0).then_some((range.start, Run { count, ..run }))
            };
            put.extend(part(first..from));
            let inner = Run {
                count: to - from,
                ..run
            };
            put.extend(change(from..to, inner).map(|changed| {
                if changed.state == RunState::Dead && run.state != RunState::Dead {
                    self.newly_dead.push((from..to, changed.attempt));
                }
                (
                    from,
                    Run {
                        count: to - from,
                        ..changed
                    },
                )
            }));
            put.extend(part(to..end));
        }
        for (first, run) in put {
            self.put(first, run);
        }
    }

    /// Replaces the runs in `range` with `runs`, none of which may cross a multiple of [`CHUNK`]. Only the stored records
    /// whose runs differ are rewritten.
    pub fn replace(&mut self, range: Range<u64>, mut runs: BTreeMap<u64, Run>) {
        let old = self.before(range.start).into_iter().chain(self.from(range.start));
        let mut stale = Vec::new();
        for (first, run) in old.take_while(|(first, _)| *first < range.end) {
            if runs.get(&first) == Some(&run) {
                runs.remove(&first);
            } else {
                stale.push(first.max(range.start)..range.end.min(first + run.count));
            }
        }
        for range in stale {
            self.change(range, |_, _| None);
        }
        for (first, run) in runs {
            self.put(first, run);
        }
    }

    /// Calls `write` with the number and contents of each stored record that has changed. `None` means that the record
    /// must be deleted.
    pub fn write(&mut self, mut write: impl FnMut(u64, Option<Vec<u8>>)) {
        debug_assert!(self.new <= self.pending, "a new message is not pending");
        debug_assert!(
            self.redelivered <= self.pending + self.dead,
            "a redelivered message is not tracked"
        );
        debug_assert_eq!(
            self.by_sequence.is_empty(),
            self.pending + self.dead == 0,
            "the counts do not match the ranges"
        );
        debug_assert!(
            self.held.len() + self.waiting.len() <= self.len(),
            "an index has a removed range"
        );
        for chunk in std::mem::take(&mut self.changed) {
            let begin = chunk * CHUNK;
            let mut record = pb::ConsumerRuns::default();
            for (first, run) in self.by_sequence.range(begin..begin + CHUNK) {
                let (kind, time, session) = match run.state {
                    RunState::Held { session, due } if run.call.is_some() => (3, due.get(), session),
                    RunState::Held { session, due } => (0, due.get(), session),
                    RunState::Waiting { from } => (1, from.get(), 0),
                    RunState::Dead => (2, 0, 0),
                };
                let kind = kind + KINDS * u64::from(run.key) + run.flags();
                let numbers = [first - begin, run.count, u64::from(run.attempt), kind, time, session];
                record.runs.extend(numbers);
                record.calls.extend(run.call.map(pb::Call::from));
            }
            write(chunk, (!record.runs.is_empty()).then(|| record.encode_to_vec()));
        }
    }
}
