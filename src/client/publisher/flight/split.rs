//! Splits a batch in which only some messages were rejected, so that the other messages are stored in order.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Completed, EncodedBatch, Entry, Lane, State};
use crate::error::{ClientError, RetryClass, reason};
use crate::model::BatchView;
use crate::model::batch::BatchHeader;

/// Errors that the server returns before it checks whether a batch is a duplicate. They do not reveal whether an
/// earlier attempt stored the batch.
const CURRENT_STATE_ERRORS: [&str; 4] = ["PRODUCER_FENCED", "STREAM_REMOVED", "STREAM_NOT_FOUND", "DAMAGED"];
/// Errors that individual messages in a batch can cause.
const PER_MESSAGE_ERRORS: [&str; 11] = [
    reason::AUTHENTICATION_REQUIRED,
    reason::PERMISSION_DENIED,
    "BAD_MESSAGE",
    "BATCH_LARGER_THAN_STREAM",
    "COUNTER_FULL",
    "HEADER_NOT_ALLOWED",
    "MESSAGE_TOO_LARGE",
    "ROLLUP_TOO_LARGE",
    "SUBJECT_FULL",
    "SUBJECT_NOT_IN_STREAM",
    "TOO_MANY_MESSAGE_IDS",
];

impl Entry {
    pub(super) fn new(sequence: u64, batch: EncodedBatch) -> Self {
        Entry {
            batch,
            sequence,
            state: State::Waiting,
            uncertain: false,
            sent_at: None,
            session: 0,
            spans_sessions: false,
            rejected_positions: Vec::new(),
            is_barrier: false,
            is_indivisible: false,
        }
    }

    /// Adjusts a permanent batch error so that its retry class is correct for each message in the batch.
    pub(super) fn failure(&self, mut error: ClientError) -> ClientError {
        let reason = error.reason.as_str();
        if self.uncertain && (CURRENT_STATE_ERRORS.contains(&reason) || error.is_access_denied()) {
            error.retry = RetryClass::MayHaveHappened;
        } else if self.is_indivisible && PER_MESSAGE_ERRORS.contains(&reason) {
            error.retry = RetryClass::DidNotHappen;
            error.message = format!(
                "the whole batch was rejected, possibly because of another message: {}",
                error.message
            );
        }
        error
    }

    /// Returns whether the batch can be given a new producer sequence. That is safe only if no earlier attempt can
    /// still be stored under the old one.
    fn can_renumber(&self) -> bool {
        !self.spans_sessions && !self.uncertain
    }

    fn is_rejected_with(&self, reason: &str) -> bool {
        matches!(&self.state, State::Rejected(why) if why.reason == reason)
    }

    fn is_rejected_as_full(&self) -> bool {
        self.is_rejected_with(reason::STREAM_FULL)
    }

    /// Returns the positions at which to split a batch with rejected messages.
    fn split_points(&self) -> Vec<u32> {
        let mut ends = isolating_split_points(&self.rejected_positions);
        // The server reports only the first message whose subject is full. To locate any others, split the rest of the
        // batch into parts of doubling size.
        if self.is_rejected_with("SUBJECT_FULL")
            && let Some(&last) = ends.last()
        {
            ends.extend((0..u32::BITS).filter_map(|n| last.checked_add(1 << n)));
        }
        ends
    }
}

impl Lane {
    /// Returns whether all batches of this shard can be given new producer sequences, which splitting a batch requires.
    pub(super) fn is_divisible(&self) -> bool {
        self.entries.iter().all(Entry::can_renumber)
    }

    /// Records the positions of the messages that the server rejected in a batch.
    pub(super) fn set_rejected_positions(&mut self, sequence: u64, messages: &[u32]) {
        if let Some(entry) = self.entries.iter_mut().find(|e| e.sequence == sequence) {
            entry.rejected_positions = messages.to_vec();
        }
    }

    /// Fails the messages that a full stream rejected, and splits batches that contain rejected messages. Call this
    /// only when no batch is awaiting a response.
    ///
    /// Returns whether anything changed. If so, the remaining batches have new sequences and must be resent.
    pub(super) fn split_rejected(&mut self, completed: &mut Vec<Completed>) -> bool {
        let is_open = |e: &Entry| e.can_renumber() && matches!(e.state, State::Rejected(_) | State::Waiting);
        let Some(mut sequence) = self.entries.front().map(|e| e.sequence) else {
            return false;
        };
        if !self.entries.iter().all(is_open) {
            return false;
        }
        let mut changed = self.fail_rejected_as_full(completed);
        let entries = std::mem::take(&mut self.entries);
        let mut divided = VecDeque::with_capacity(entries.len());
        for (index, mut entry) in entries.into_iter().enumerate() {
            let mut ends = match index {
                // Split the batch into parts of doubling size, to find out how many messages still fit in the stream.
                0 if entry.is_rejected_as_full() => (1..u32::BITS).map(|n| (1 << n) - 1).collect(),
                _ => entry.split_points(),
            };
            ends.retain(|end| *end < entry.batch.messages);
            if ends.is_empty() {
                divided.push_back(entry);
                continue;
            }
            changed = true;
            let rejected = std::mem::take(&mut entry.rejected_positions);
            divided.extend(entry.batch.split(&ends).into_iter().map(|part| {
                let first = part.begin - entry.batch.begin;
                Entry {
                    is_barrier: self.strict && rejected.binary_search(&first).is_ok(),
                    ..Entry::new(0, part)
                }
            }));
            // Mark the original batch as resolved, because its parts report the outcomes instead.
            entry.batch.is_resolved = true;
        }
        self.entries = divided;
        if changed {
            for entry in &mut self.entries {
                entry.sequence = sequence;
                sequence += 1;
            }
            self.last_sequence = sequence - 1;
        }
        changed
    }

    /// Fails the messages that a full stream with the "discard new" policy rejected. If one message does not fit, the
    /// rest of its original batch fails too.
    fn fail_rejected_as_full(&mut self, completed: &mut Vec<Completed>) -> bool {
        let mut found = false;
        while let Some(front) = self.entries.front()
            && front.is_rejected_as_full()
            && front.batch.messages == 1
        {
            let ticket = Arc::clone(&front.batch.ticket);
            let State::Rejected(why) = &front.state else { break };
            let why = why.clone();
            let of_batch = |entry: &mut Entry| Arc::ptr_eq(&entry.batch.ticket, &ticket);
            while let Some(entry) = self.entries.pop_front_if(of_batch) {
                completed.push(Completed {
                    batch: entry.batch,
                    outcome: Err(why.clone()),
                });
            }
            found = true;
        }
        found
    }
}

/// Returns the positions at which to split a batch so that each message in `positions` gets a batch of its own.
fn isolating_split_points(positions: &[u32]) -> Vec<u32> {
    let mut ends: Vec<u32> = positions
        .iter()
        .flat_map(|&at| [at, at + 1])
        .filter(|&end| end > 0)
        .collect();
    ends.dedup();
    ends
}

impl EncodedBatch {
    /// Splits the batch before each of these positions. The parts share the original batch's
    /// [`Ticket`](crate::publisher::ticket::Ticket).
    fn split(&self, ends: &[u32]) -> Vec<EncodedBatch> {
        let parts = BatchView::trusted(self.bytes.clone()).and_then(|view| view.divide(ends.iter().copied()));
        let mut ordinals = self.ordinals.iter().copied().collect::<VecDeque<_>>();
        let mut begin = self.begin;
        let mut divided = Vec::new();
        for bytes in parts.expect("a locally built batch is valid") {
            let header = BatchHeader::peek(&bytes).expect("a locally built batch has a header");
            divided.push(EncodedBatch {
                shard: self.shard,
                expect: None,
                ticket: Arc::clone(&self.ticket),
                begin,
                is_last: false,
                messages: header.count,
                ordinals: take_first(&mut ordinals, u64::from(header.count)),
                memory: header.body_bytes as usize,
                since: self.since,
                is_resolved: false,
                bytes,
            });
            begin += header.count;
        }
        if let Some(last) = divided.last_mut() {
            last.is_last = self.is_last;
        }
        divided
    }
}

/// Removes and returns the first `count` numbers of a list of inclusive ranges.
fn take_first(ranges: &mut VecDeque<(u64, u64)>, mut count: u64) -> Vec<(u64, u64)> {
    let mut taken = Vec::new();
    while count > 0
        && let Some((first, last)) = ranges.pop_front()
    {
        let end = last.min(first + count - 1);
        taken.push((first, end));
        count -= end + 1 - first;
        if end < last {
            ranges.push_front((end + 1, last));
        }
    }
    taken
}
