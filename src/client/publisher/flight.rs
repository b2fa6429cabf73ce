//! Tracks in-flight batches: which to send or resend, and the order in which their outcomes are reported. The module
//! performs no I/O and reads no clock, so that every case can be unit tested.
//!
//! Each shard's batches are kept, and reported, in producer sequence order. If the server rejects a batch without
//! consuming its sequence, it rejects all later batches as out of order. Once every sent batch has a response, the
//! batches are resent starting from the first rejected one. The server deduplicates a resent batch by its producer
//! sequence and its bytes, which are identical in every attempt.
//!
//! The server expires a producer's state after an idle hour. The shard's producer sequences then restart under the same
//! producer epoch. The publisher cannot raise the epoch, because the application assigns epochs and a higher one may
//! already belong to this publisher's successor.

mod resume;
mod split;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::moment::Moment;
use super::ticket::{BatchReceipt, Outcome, Ticket, closed_error};
use crate::error::{ClientError, RetryClass, reason};
use crate::message;
use crate::model::limits::{PRODUCER_IDLE_PARTS, PRODUCER_IDLE_US};
use crate::wire::v1;

/// A batch that has been assigned a producer sequence, with its send state.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) batch: EncodedBatch,
    sequence: u64,
    state: State,
    /// Whether an earlier attempt may have been applied.
    uncertain: bool,
    /// When the batch was first sent, ignoring attempts that are known to have failed.
    sent_at: Option<Moment>,
    /// The session in which the batch was last sent, or 0 before the first attempt.
    session: u64,
    /// Whether the batch was sent in more than one session.
    spans_sessions: bool,
    /// Positions of the messages that the stream rejected.
    rejected_positions: Vec<u32>,
    /// Whether later batches are held back until this one gets a response.
    is_barrier: bool,
    /// Whether the batch has several messages and was last sent without the `divisible` flag, so that one bad message
    /// makes the server reject all of them.
    is_indivisible: bool,
}

/// An encoded batch, and the [`Ticket`] through which its outcome reaches the waiting callers.
#[derive(Debug)]
pub(super) struct EncodedBatch {
    pub(super) shard: u32,
    pub(super) bytes: Bytes,
    pub(super) expect: Option<v1::Expectation>,
    pub(super) ticket: Arc<Ticket>,
    /// If a larger batch was split, the position of this part's first message in the original batch. Otherwise 0.
    pub(super) begin: u32,
    /// Whether this batch ends with the last message of the original batch. Always true unless that batch was split.
    pub(super) is_last: bool,
    pub(super) messages: u32,
    /// The publish-order numbers of the messages, as inclusive ranges. The publisher's first message is number 0.
    pub(super) ordinals: Vec<(u64, u64)>,
    /// The bytes counted against the publisher's memory limit.
    pub(super) memory: usize,
    /// When the first message was queued.
    pub(super) since: Instant,
    /// Whether the waiting callers have been given the outcome.
    pub(super) is_resolved: bool,
}

impl EncodedBatch {
    /// Passes the outcome to the waiting callers.
    pub(super) fn resolve(&mut self, outcome: Outcome) {
        self.is_resolved = true;
        if self.is_last {
            self.ticket.resolve(outcome)
        } else {
            self.ticket.resolve_below(self.begin + self.messages, outcome)
        };
    }
}

#[derive(Debug)]
enum State {
    /// Waiting to be sent.
    Waiting,
    /// Sent in this session and awaiting a response.
    Sent,
    /// Rejected with a retryable error.
    Rejected(ClientError),
    /// Complete. The outcome is reported after those of all earlier batches.
    Done(Result<BatchReceipt, ClientError>),
}

/// A batch whose outcome is known.
#[derive(Debug)]
pub(super) struct Completed {
    pub(super) batch: EncodedBatch,
    pub(super) outcome: Result<BatchReceipt, ClientError>,
}

#[derive(Debug, Default)]
/// The in-flight batches of one shard.
struct Lane {
    entries: VecDeque<Entry>,
    /// The producer sequence that was assigned to the shard's most recent batch.
    last_sequence: u64,
    /// Number of batches that are awaiting a response.
    sent: usize,
    /// Number of batches that are waiting to be sent.
    waiting: usize,
    /// Whether any batch was rejected and is waiting to be resent.
    has_rejected: bool,
    /// When to resend the rejected batches. Set once every sent batch has a response.
    resend_at: Option<Instant>,
    /// When a batch of this shard last completed, or when the shard last went from idle to having batches.
    last_progress: Option<Instant>,
    /// Number of consecutive rejections, for exponential backoff.
    rejections: u32,
    /// Whether no message may be stored after a rejected one (`stop_at_failure`).
    strict: bool,
    /// Whether the next session goes to another cluster, which knows only the batches that were replicated to it.
    has_moved: bool,
    /// After a region failover, the range in which this producer's last sequence on the old cluster must lie. Set only
    /// if the new cluster was behind and the batches were renumbered. The range lets the publisher recognize its own
    /// sequences after a failback.
    previous_cluster_sequences: Range<u64>,
}

/// The action that the session must take after a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    Nothing,
    /// The server has lost producer state that it had acknowledged. Reopen the session to fetch its current sequences.
    Reopen,
}

#[derive(Debug)]
pub(super) struct Flight {
    strict: bool,
    /// Whether the stream has counters. Any batch may then overflow a counter, which rejects the whole batch and
    /// consumes its sequence.
    pub(super) has_counters: bool,
    lanes: Vec<Lane>,
    window: v1::PublishWindow,
    /// The number of the current session, starting at 1.
    session: u64,
    sent_batches: usize,
    sent_bytes: u64,
    /// The shard that `next_to_send` checks first, for round-robin fairness.
    next_lane: usize,
}

/// Maximum time after the first attempt for which a batch with producer sequence 1 can be resent safely.
///
/// After that time, the server may have expired the producer's state, and would then store the batch a second time. The
/// limit is the minimum lifetime of producer state, less one minute for clock differences.
const FIRST_BATCH_RETRY_LIMIT: Duration = Duration::from_micros(PRODUCER_IDLE_US / PRODUCER_IDLE_PARTS - 60_000_000);
const RESEND_DELAY_MIN: Duration = Duration::from_millis(5);
const RESEND_DELAY_MAX: Duration = Duration::from_millis(1_000);

impl Flight {
    /// Creates an empty tracker. If `strict` is set, a message that the stream may reject is sent alone, and later
    /// batches wait for its response.
    pub(super) fn new(strict: bool) -> Self {
        Flight {
            strict,
            has_counters: false,
            lanes: Vec::new(),
            window: v1::PublishWindow::default(),
            session: 0,
            sent_batches: 0,
            sent_bytes: 0,
            next_lane: 0,
        }
    }

    /// Records that a session was opened on a stream with this many shards.
    pub(super) fn opened(&mut self, shards: usize, window: v1::PublishWindow) {
        self.session += 1;
        if self.lanes.len() < shards {
            let strict = self.strict;
            let lane = || Lane {
                strict,
                ..Lane::default()
            };
            self.lanes.resize_with(shards, lane);
        }
        self.set_window(window);
    }

    pub(super) fn set_window(&mut self, window: v1::PublishWindow) {
        self.window = window;
    }

    /// Returns whether no batch is queued or in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.iter().all(|l| l.entries.is_empty())
    }

    /// Returns whether every sent batch has received a response.
    pub(super) fn is_quiet(&self) -> bool {
        self.sent_batches == 0
    }

    /// Returns whether this shard has no batches queued or in flight.
    pub(super) fn shard_is_idle(&self, shard: u32) -> bool {
        self.lanes.get(shard as usize).is_some_and(|l| l.entries.is_empty())
    }

    /// Returns whether a batch of this size fits in the server's flow control window. If nothing is in flight, a batch
    /// of any size fits.
    fn fits_window(&self, bytes: usize) -> bool {
        self.sent_batches == 0
            || (self.sent_batches < self.window.batches as usize
                && self.sent_bytes.saturating_add(bytes as u64) <= self.window.bytes)
    }

    /// Returns whether another batch can be taken from the queue. If that batch turns out to exceed the flow control
    /// window, it waits, and no further batch is taken until it is sent.
    pub(super) fn wants_more(&self) -> bool {
        self.fits_window(1) && self.lanes.iter().all(|l| l.waiting == 0 || l.has_rejected)
    }

    /// Returns whether this shard accepts new batches. It does not while a rejected batch awaits a resend. It also does
    /// not while a batch has an unknown outcome, because new batches could then not be split and renumbered after a
    /// rejection.
    pub(super) fn shard_is_open(&self, shard: u32) -> bool {
        self.lanes
            .get(shard as usize)
            .is_some_and(|l| !l.has_rejected && l.is_divisible())
    }

    /// Assigns the next producer sequence to a batch and queues it for sending.
    pub(super) fn admit(&mut self, batch: EncodedBatch, now: Instant) {
        let lane = &mut self.lanes[batch.shard as usize];
        if lane.entries.is_empty() {
            lane.last_progress = Some(now);
        }
        lane.last_sequence += 1;
        lane.waiting += 1;
        lane.entries.push_back(Entry::new(lane.last_sequence, batch));
    }

    /// Returns whether `next_to_send` has a batch to send.
    pub(super) fn can_send(&self) -> bool {
        self.lanes
            .iter()
            .filter(|l| !l.has_rejected)
            .filter_map(|l| l.first_waiting().map(|index| &l.entries[index]))
            .any(|e| self.fits_window(e.batch.bytes.len()))
    }

    /// Returns the next batch to send and marks it as sent.
    ///
    /// Fails if a resend could create a duplicate, because the server may have stored the batch and then expired the
    /// producer.
    pub(super) fn next_to_send(
        &mut self,
        map_epoch: u64,
        now: Moment,
    ) -> Result<Option<v1::PublishBatch>, ClientError> {
        let lanes = self.lanes.len();
        for step in 0..lanes {
            let at = (self.next_lane + step) % lanes;
            let lane = &self.lanes[at];
            if lane.has_rejected {
                continue;
            }
            let Some(index) = lane.first_waiting() else {
                continue;
            };
            let bytes = lane.entries[index].batch.bytes.len();
            if !self.fits_window(bytes) {
                return Ok(None);
            }
            let lane = &mut self.lanes[at];
            let divisible = lane.is_divisible() && lane.entries[index].batch.messages > 1;
            let entry = &mut lane.entries[index];
            entry.is_indivisible = !divisible && entry.batch.messages > 1;
            // In strict mode, hold back later batches if a rejection would consume this batch's sequence. Otherwise the
            // server would store them after the rejected message.
            entry.is_barrier |= lane.strict && (!divisible || self.has_counters);
            // Only sequence 1 can be stored twice. For any later sequence, a server that has expired the producer
            // returns an error.
            if entry.sequence == 1
                && entry.uncertain
                && entry.sent_at.is_some_and(|at| now.since(at) >= FIRST_BATCH_RETRY_LIMIT)
            {
                return Err(producer_expired());
            }
            entry.sent_at.get_or_insert(now);
            entry.state = State::Sent;
            entry.spans_sessions |= entry.session != 0 && entry.session != self.session;
            entry.session = self.session;
            lane.waiting -= 1;
            lane.sent += 1;
            self.sent_batches += 1;
            self.sent_bytes += bytes as u64;
            self.next_lane = at + 1;
            return Ok(Some(message!(v1::PublishBatch {
                shard: at as u32,
                map_epoch,
                producer_sequence: entry.sequence,
                batch: entry.batch.bytes.clone(),
                expect: entry.batch.expect.clone(),
                divisible,
            })));
        }
        Ok(None)
    }

    /// Handles an ack. Returns the batches whose outcome can now be reported, in order.
    pub(super) fn acked(
        &mut self,
        receipt: BatchReceipt,
        sequence: u64,
        now: Instant,
    ) -> Result<(Vec<Completed>, NextStep), ClientError> {
        let shard = receipt.shard;
        let lane = self.record_response(shard, sequence, State::Done(Ok(receipt)), false)?;
        if sequence + 1 >= lane.previous_cluster_sequences.end {
            lane.previous_cluster_sequences = 0..0;
        }
        lane.rejections = 0;
        Ok(lane.settle(now))
    }

    /// Handles a batch error. Retryable batches are resent, and permanent failures are returned in order.
    pub(super) fn rejected(
        &mut self,
        error: &v1::BatchError,
        now: Instant,
    ) -> Result<(Vec<Completed>, NextStep), ClientError> {
        let found = ClientError::from_batch_error(error);
        let found_retry = found.retry;
        // `UNKNOWN_PRODUCER` means that this attempt was not stored. Attempts from earlier sessions that got no
        // response are already marked as uncertain.
        let uncertain = found.retry == RetryClass::MayHaveHappened && found.reason != reason::UNKNOWN_PRODUCER;
        let state = match found.retry {
            RetryClass::CannotWork => State::Done(Err(found)),
            // Do not retry: the producer sequence is consumed, and another attempt would not reveal the outcome.
            RetryClass::MayHaveHappened if found.reason == reason::ANSWER_FORGOTTEN => State::Done(Err(found)),
            RetryClass::DidNotHappen | RetryClass::MayHaveHappened => State::Rejected(found),
        };
        let lane = self.record_response(error.shard, error.producer_sequence, state, uncertain)?;
        if found_retry == RetryClass::DidNotHappen && !error.records.is_empty() {
            lane.set_rejected_positions(error.producer_sequence, &error.records);
        }
        Ok(lane.settle(now))
    }

    /// Records the response to a sent batch.
    fn record_response(
        &mut self,
        shard: u32,
        sequence: u64,
        state: State,
        uncertain: bool,
    ) -> Result<&mut Lane, ClientError> {
        let stray = || {
            ClientError::bad_response(format!(
                "the server responded to batch {sequence} of shard {shard}, which was not sent"
            ))
            .with_retry(RetryClass::MayHaveHappened)
        };
        let lane = self.lanes.get_mut(shard as usize).ok_or_else(stray)?;
        let first = lane.entries.front().map_or(u64::MAX, |e| e.sequence);
        let index = sequence.checked_sub(first).ok_or_else(stray)? as usize;
        let entry = lane
            .entries
            .get_mut(index)
            .filter(|e| matches!(e.state, State::Sent))
            .ok_or_else(stray)?;
        lane.has_rejected |= matches!(state, State::Rejected(_));
        entry.state = match state {
            State::Done(Err(error)) => State::Done(Err(entry.failure(error))),
            State::Done(Ok(mut receipt)) => {
                receipt.clear_unreliable_first(entry.batch.messages);
                State::Done(Ok(receipt))
            }
            state @ (State::Waiting | State::Sent | State::Rejected(_)) => state,
        };
        entry.uncertain |= uncertain;
        if !entry.uncertain {
            entry.sent_at = None;
        }
        lane.sent -= 1;
        self.sent_batches -= 1;
        self.sent_bytes -= entry.batch.bytes.len() as u64;
        Ok(lane)
    }

    /// Returns the earliest time at which rejected batches are due to be resent.
    pub(super) fn resend_at(&self) -> Option<Instant> {
        self.lanes.iter().filter_map(|l| l.resend_at).min()
    }

    /// Queues the rejected batches whose backoff has elapsed for sending.
    pub(super) fn rewind_due(&mut self, now: Instant) {
        for lane in &mut self.lanes {
            if lane.resend_at.is_some_and(|at| at <= now) {
                lane.rewind();
            }
        }
    }

    /// Handles the end of a session. Batches without a response are resent in the next session.
    pub(super) fn disconnected(&mut self) {
        self.sent_batches = 0;
        self.sent_bytes = 0;
        for lane in &mut self.lanes {
            for entry in &mut lane.entries {
                if matches!(entry.state, State::Sent) {
                    entry.state = State::Waiting;
                    entry.uncertain = true;
                }
            }
            lane.rewind();
        }
    }

    /// Returns when any shard last made progress, or `None` if nothing is in flight.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        if self.is_empty() {
            return None;
        }
        self.lanes.iter().filter_map(|l| l.last_progress).max()
    }

    /// Returns when the longest-stalled shard last made progress, or `None` if nothing is in flight.
    pub(super) fn stuck_since(&self) -> Option<Instant> {
        self.lanes
            .iter()
            .filter(|l| !l.entries.is_empty())
            .filter_map(|l| l.last_progress)
            .min()
    }

    /// Fails all batches with this error. Batches that may have been stored get the retry class `MayHaveHappened`.
    pub(super) fn fail_all(&mut self, error: &ClientError) -> Vec<Completed> {
        self.sent_batches = 0;
        self.sent_bytes = 0;
        let mut completed = Vec::new();
        for lane in &mut self.lanes {
            for entry in lane.entries.drain(..) {
                let uncertain = entry.uncertain || matches!(entry.state, State::Sent);
                let outcome = match entry.state {
                    State::Done(outcome) => outcome,
                    State::Waiting | State::Sent | State::Rejected(_) if uncertain => Err(error.for_unknown_outcome()),
                    // The batch was never stored, whatever the retry class of the session's error.
                    State::Waiting | State::Sent | State::Rejected(_) => Err(error.for_unsent()),
                };
                completed.push(Completed {
                    batch: entry.batch,
                    outcome,
                });
            }
            *lane = Lane {
                last_sequence: lane.last_sequence,
                ..Lane::default()
            };
        }
        completed
    }
}

impl Lane {
    /// Removes the batches with a known outcome from the front.
    fn pop_completed(&mut self) -> Vec<Completed> {
        let mut completed = Vec::new();
        while self.entries.front().is_some_and(|e| matches!(e.state, State::Done(_))) {
            if let Some(Entry {
                batch,
                state: State::Done(outcome),
                ..
            }) = self.entries.pop_front()
            {
                completed.push(Completed { batch, outcome });
            }
        }
        completed
    }

    fn first_waiting(&self) -> Option<usize> {
        if self.waiting == 0 {
            return None;
        }
        let first = self.entries.iter().position(|e| matches!(e.state, State::Waiting))?;
        let is_held = |e: &Entry| e.is_barrier && matches!(e.state, State::Sent);
        (!self.entries.range(..first).any(is_held)).then_some(first)
    }

    /// Removes completed batches. If some batch was rejected and none is awaiting a response, also decides how to
    /// retry.
    fn settle(&mut self, now: Instant) -> (Vec<Completed>, NextStep) {
        let mut completed = self.pop_completed();
        if !completed.is_empty() {
            self.last_progress = Some(now);
        }
        if self.sent > 0 || !self.has_rejected {
            return (completed, NextStep::Nothing);
        }
        if self.split_rejected(&mut completed) {
            self.last_progress = Some(now);
            self.rewind();
            return (completed, NextStep::Nothing);
        }
        if let Some(Entry {
            state: State::Rejected(why),
            is_barrier: is_probe,
            ..
        }) = self.entries.front_mut()
        {
            if matches!(why.reason.as_str(), reason::OUT_OF_ORDER | reason::UNKNOWN_PRODUCER) {
                // All earlier batches have completed, so the server must have lost the producer's state.
                return (completed, NextStep::Reopen);
            }
            // Hold back the later batches, which cannot succeed until this one is accepted.
            *is_probe = true;
        }
        self.schedule_resend(now);
        (completed, NextStep::Nothing)
    }

    fn schedule_resend(&mut self, now: Instant) {
        if self.has_rejected {
            let pause = RESEND_DELAY_MIN
                .saturating_mul(1 << self.rejections.min(8))
                .min(RESEND_DELAY_MAX);
            self.rejections += 1;
            self.resend_at = Some(now + pause);
        }
    }

    /// Queues the rejected batches for resending. Later batches that have already completed are not resent, because the
    /// server has used up their producer sequences.
    fn rewind(&mut self) {
        self.resend_at = None;
        self.has_rejected = false;
        self.sent = 0;
        for entry in &mut self.entries {
            if matches!(entry.state, State::Rejected(_)) {
                entry.state = State::Waiting;
            }
        }
        self.waiting = self
            .entries
            .iter()
            .filter(|e| matches!(e.state, State::Waiting))
            .count();
    }
}

fn producer_expired() -> ClientError {
    ClientError::local(
        tonic::Code::Aborted,
        "PRODUCER_FORGOTTEN",
        "the server expired this producer while batches were in flight, so it is unknown whether they were stored",
    )
    .with_retry(RetryClass::MayHaveHappened)
}

impl Drop for EncodedBatch {
    fn drop(&mut self) {
        // A dropped batch must not leave its callers waiting forever.
        if !self.is_resolved {
            self.resolve(Err(Arc::new(closed_error(true))));
        }
    }
}
