//! Batches in flight: which to send, which to resend, and in what order their outcomes are reported. There is no I/O
//! and no clock here, so that every case can be tested.
//!
//! Each shard has its entries in the order of their producer sequences, and outcomes are reported in that order. When a
//! batch is refused without having been stored, the server refuses those behind it as out of order. Once none is
//! unanswered, they are all sent again from the first refused one. The server recognises a repeated batch by its
//! producer sequence and by its bytes, which are the same each time.
//!
//! A server forgets a producer that is idle for an hour. The shard's sequences then start again under the same epoch:
//! the application assigns epochs, and a higher one may already belong to this publisher's successor.

mod divide;
mod resume;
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
use crate::model::limits::{PRODUCER_IDLE_PARTS, PRODUCER_IDLE_US};
use crate::wire::v1;

/// A batch that has a producer sequence.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) batch: Encoded,
    sequence: u64,
    state: State,
    /// An earlier attempt may have been applied.
    uncertain: bool,
    /// When it was first sent, not counting attempts that certainly failed.
    sent_at: Option<Moment>,
    /// The session in which it was last sent; 0 before the first attempt.
    session: u64,
    /// It was sent in more than one session.
    travelled: bool,
    /// Positions of its messages that the stream does not take.
    unfit: Vec<u32>,
    /// The batches behind it are not sent until it is answered.
    is_probe: bool,
    /// It has several messages, and was last sent to be stored or refused whole.
    is_whole: bool,
}

/// An encoded batch and the ticket on which its callers wait.
#[derive(Debug)]
pub(super) struct Encoded {
    pub(super) shard: u32,
    pub(super) bytes: Bytes,
    pub(super) expect: Option<v1::Expectation>,
    pub(super) ticket: Arc<Ticket>,
    /// Position of its first message in the ticket's batch …
    pub(super) begin: u32,
    /// … and whether it ends with that batch's last message.
    pub(super) is_last: bool,
    pub(super) messages: u32,
    /// Ordinals of its messages as inclusive ranges, if a hook wants them.
    pub(super) ordinals: Vec<(u64, u64)>,
    /// Bytes that it counts towards the publisher's memory limit.
    pub(super) memory: usize,
    /// When its first message was pushed.
    pub(super) since: Instant,
    /// The ticket has its outcome.
    pub(super) is_resolved: bool,
}

impl Encoded {
    /// Passes the outcome on to the callers that wait.
    pub(super) fn resolve(&mut self, outcome: Outcome) {
        self.is_resolved = true;
        match self.is_last {
            true => self.ticket.resolve(outcome),
            false => self.ticket.resolve_below(self.begin + self.messages, outcome),
        };
    }
}

#[derive(Debug)]
enum State {
    /// To be sent.
    Waiting,
    /// Sent in this session, not yet answered.
    Sent,
    /// To be sent again.
    Refused(ClientError),
    /// Its outcome is known and is reported after those of the batches before it.
    Done(Result<BatchReceipt, ClientError>),
}

/// A batch whose outcome is known.
#[derive(Debug)]
pub(super) struct Landed {
    pub(super) batch: Encoded,
    pub(super) outcome: Result<BatchReceipt, ClientError>,
}

#[derive(Debug, Default)]
struct Lane {
    entries: VecDeque<Entry>,
    /// Sequence of the last entry admitted.
    last_sequence: u64,
    /// How many entries are `Sent`.
    sent: usize,
    /// How many entries are `Waiting`.
    waiting: usize,
    /// Some entry is `Refused`.
    refused: bool,
    /// When the refused are sent again, once none is unanswered.
    resend_at: Option<Instant>,
    /// When an outcome was last reported, or when the first entry came to an empty lane.
    last_progress: Option<Instant>,
    /// Consecutive refusals, for growing pauses.
    strikes: u32,
    /// Nothing may be stored behind a refused message.
    strict: bool,
    /// The next session is in another cluster, which knows only the batches that it has.
    has_moved: bool,
    /// What a cluster that was left may know as the last sequence, if the numbers went back in the next one.
    former: Range<u64>,
}

/// What the session has to do after an answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Need {
    Nothing,
    /// The server remembers less of this producer than it has acknowledged: open a new session to learn what it
    /// remembers.
    Reopen,
}

#[derive(Debug)]
pub(super) struct Flight {
    strict: bool,
    /// Any batch may be refused whole, which uses up its sequence: a counter's total may leave its range.
    pub(super) has_counters: bool,
    lanes: Vec<Lane>,
    window: v1::PublishWindow,
    /// This session's number, from 1.
    session: u64,
    sent_batches: usize,
    sent_bytes: u64,
    /// The lane with which `next_to_send` begins, so that all lanes get their turn.
    turn: usize,
}

/// For how long after a batch with sequence 1 was first sent the server certainly recognises a repetition. A server
/// that has forgotten the producer would store it a second time. This is a minute less than the shortest time for which
/// producers are remembered, because clocks differ.
const KNOWN_FOR: Duration = Duration::from_micros(PRODUCER_IDLE_US / PRODUCER_IDLE_PARTS - 60_000_000);
const RESEND_FIRST: Duration = Duration::from_millis(5);
const RESEND_MAX: Duration = Duration::from_millis(1_000);

impl Flight {
    /// `strict`: a message that the stream may refuse is sent alone, and answered before anything behind it is sent.
    pub(super) fn new(strict: bool) -> Self {
        Flight {
            strict,
            has_counters: false,
            lanes: Vec::new(),
            window: v1::PublishWindow::default(),
            session: 0,
            sent_batches: 0,
            sent_bytes: 0,
            turn: 0,
        }
    }

    /// A session was opened on a stream with this many shards.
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

    /// No batch is queued or in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.iter().all(|l| l.entries.is_empty())
    }

    /// No sent batch is unanswered.
    pub(super) fn is_quiet(&self) -> bool {
        self.sent_batches == 0
    }

    /// This shard has no batches queued or in flight.
    pub(super) fn shard_is_idle(&self, shard: u32) -> bool {
        self.lanes.get(shard as usize).is_some_and(|l| l.entries.is_empty())
    }

    /// Whether the window has room for a batch of this size. An empty window takes any one batch.
    fn has_room(&self, bytes: usize) -> bool {
        self.sent_batches == 0
            || (self.sent_batches < self.window.batches as usize
                && self.sent_bytes.saturating_add(bytes as u64) <= self.window.bytes)
    }

    /// Whether there is room for a new batch. If the batch turns out larger than the room, it waits, and no other is
    /// taken meanwhile.
    pub(super) fn wants_more(&self) -> bool {
        self.has_room(1) && self.lanes.iter().all(|l| l.waiting == 0 || l.refused)
    }

    /// Whether this shard takes new batches: not while refused ones wait to be resent, or a new one could not be divided.
    pub(super) fn shard_is_open(&self, shard: u32) -> bool {
        self.lanes
            .get(shard as usize)
            .is_some_and(|l| !l.refused && l.is_divisible())
    }

    /// Gives the batch its producer sequence. It is sent when its turn comes.
    pub(super) fn admit(&mut self, batch: Encoded, now: Instant) {
        let lane = &mut self.lanes[batch.shard as usize];
        if lane.entries.is_empty() {
            lane.last_progress = Some(now);
        }
        lane.last_sequence += 1;
        lane.waiting += 1;
        lane.entries.push_back(Entry::new(lane.last_sequence, batch));
    }

    /// Whether `next_to_send` would return something.
    pub(super) fn can_send(&self) -> bool {
        self.lanes
            .iter()
            .filter(|l| !l.refused)
            .filter_map(|l| l.first_waiting().map(|index| &l.entries[index]))
            .any(|e| self.has_room(e.batch.bytes.len()))
    }

    /// The next batch to send, now counted as sent. Fails if the server may have stored the batch, forgotten the
    /// producer, and would store it again.
    pub(super) fn next_to_send(
        &mut self,
        map_epoch: u64,
        now: Moment,
    ) -> Result<Option<v1::PublishBatch>, ClientError> {
        let lanes = self.lanes.len();
        for step in 0..lanes {
            let at = (self.turn + step) % lanes;
            let lane = &self.lanes[at];
            let Some(index) = lane.first_waiting().filter(|_| !lane.refused) else {
                continue;
            };
            let bytes = lane.entries[index].batch.bytes.len();
            if !self.has_room(bytes) {
                return Ok(None);
            }
            let lane = &mut self.lanes[at];
            let divisible = lane.is_divisible() && lane.entries[index].batch.messages > 1;
            let entry = &mut lane.entries[index];
            entry.is_whole = !divisible && entry.batch.messages > 1;
            // If it is refused, it uses up its number, and the batches behind it would be stored.
            entry.is_probe |= lane.strict && (!divisible || self.has_counters);
            // With any other sequence, a server that has forgotten the producer answers with an error.
            if entry.sequence == 1 && entry.uncertain && entry.sent_at.is_some_and(|at| now.since(at) >= KNOWN_FOR) {
                return Err(forgotten());
            }
            entry.sent_at.get_or_insert(now);
            entry.state = State::Sent;
            entry.travelled |= entry.session != 0 && entry.session != self.session;
            entry.session = self.session;
            lane.waiting -= 1;
            lane.sent += 1;
            self.sent_batches += 1;
            self.sent_bytes += bytes as u64;
            self.turn = at + 1;
            return Ok(Some(v1::PublishBatch {
                shard: at as u32,
                map_epoch,
                producer_sequence: entry.sequence,
                batch: entry.batch.bytes.clone(),
                expect: entry.batch.expect.clone(),
                divisible,
            }));
        }
        Ok(None)
    }

    /// Handles an ack. Returns the batches whose outcome can now be reported, in order.
    pub(super) fn acked(
        &mut self,
        receipt: BatchReceipt,
        sequence: u64,
        now: Instant,
    ) -> Result<(Vec<Landed>, Need), ClientError> {
        let shard = receipt.shard;
        let lane = self.answered(shard, sequence, State::Done(Ok(receipt)), false)?;
        if sequence + 1 >= lane.former.end {
            lane.former = 0..0;
        }
        lane.strikes = 0;
        Ok(lane.settle(now))
    }

    /// Handles a refusal. What can be retried is sent again; other failures are returned in their turn.
    pub(super) fn refused(&mut self, error: &v1::BatchError, now: Instant) -> Result<(Vec<Landed>, Need), ClientError> {
        let found = ClientError::from_batch_error(error);
        let found_retry = found.retry;
        // The server does not know the producer, so it did not store this attempt. Attempts in earlier sessions that
        // were never answered are already marked as uncertain.
        let uncertain = found.retry == RetryClass::MayHaveHappened && found.reason != reason::UNKNOWN_PRODUCER;
        let state = match found.retry {
            RetryClass::CannotWork => State::Done(Err(found)),
            // Its sequence is used up, and no later attempt learns more.
            RetryClass::MayHaveHappened if found.reason == reason::ANSWER_FORGOTTEN => State::Done(Err(found)),
            RetryClass::DidNotHappen | RetryClass::MayHaveHappened => State::Refused(found),
        };
        let lane = self.answered(error.shard, error.producer_sequence, state, uncertain)?;
        if found_retry == RetryClass::DidNotHappen && !error.records.is_empty() {
            lane.is_unfit(error.producer_sequence, &error.records);
        }
        Ok(lane.settle(now))
    }

    /// Marks a sent batch as answered.
    fn answered(&mut self, shard: u32, sequence: u64, state: State, uncertain: bool) -> Result<&mut Lane, ClientError> {
        let stray = || {
            ClientError::bad_answer(format!(
                "the server answered batch {sequence} of shard {shard}, which was not sent"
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
        lane.refused |= matches!(state, State::Refused(_));
        entry.state = match state {
            State::Done(Err(error)) => State::Done(Err(entry.failure(error))),
            State::Done(Ok(mut receipt)) => {
                receipt.drop_uncertain_place(entry.batch.messages);
                State::Done(Ok(receipt))
            }
            state @ (State::Waiting | State::Sent | State::Refused(_)) => state,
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

    /// When some refused batches are to be sent again.
    pub(super) fn resend_at(&self) -> Option<Instant> {
        self.lanes.iter().filter_map(|l| l.resend_at).min()
    }

    /// Makes refused batches whose pause is over ready to be sent.
    pub(super) fn rewind_due(&mut self, now: Instant) {
        for lane in &mut self.lanes {
            if lane.resend_at.is_some_and(|at| at <= now) {
                lane.rewind();
            }
        }
    }

    /// The session is over: unanswered batches are sent again in the next one.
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

    /// Since when no shard has made progress. None if nothing is in flight.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let last = self.lanes.iter().filter_map(|l| l.last_progress).max();
        last.filter(|_| !self.is_empty())
    }

    /// Since when the shard that is stuck longest has made no progress. None if nothing is in flight.
    pub(super) fn stuck_since(&self) -> Option<Instant> {
        self.lanes
            .iter()
            .filter(|l| !l.entries.is_empty())
            .filter_map(|l| l.last_progress)
            .min()
    }

    /// Fails all batches with this error, adjusted to whether each may have been stored.
    pub(super) fn give_up(&mut self, error: &ClientError) -> Vec<Landed> {
        self.sent_batches = 0;
        self.sent_bytes = 0;
        let mut landed = Vec::new();
        for lane in &mut self.lanes {
            for entry in lane.entries.drain(..) {
                let uncertain = entry.uncertain || matches!(entry.state, State::Sent);
                let outcome = match entry.state {
                    State::Done(outcome) => outcome,
                    State::Waiting | State::Sent | State::Refused(_) if uncertain => Err(error.of_uncertain()),
                    // An error that is permanent for the session still means that this batch was never stored.
                    State::Waiting | State::Sent | State::Refused(_) => Err(error.of_unsent()),
                };
                landed.push(Landed {
                    batch: entry.batch,
                    outcome,
                });
            }
            *lane = Lane {
                last_sequence: lane.last_sequence,
                ..Lane::default()
            };
        }
        landed
    }
}

impl Lane {
    /// Removes the batches with a known outcome from the front.
    fn land(&mut self) -> Vec<Landed> {
        let mut landed = Vec::new();
        while self.entries.front().is_some_and(|e| matches!(e.state, State::Done(_))) {
            if let Some(Entry {
                batch,
                state: State::Done(outcome),
                ..
            }) = self.entries.pop_front()
            {
                landed.push(Landed { batch, outcome });
            }
        }
        landed
    }

    fn first_waiting(&self) -> Option<usize> {
        if self.waiting == 0 {
            return None;
        }
        let first = self.entries.iter().position(|e| matches!(e.state, State::Waiting))?;
        let is_held = |e: &Entry| e.is_probe && matches!(e.state, State::Sent);
        (!self.entries.range(..first).any(is_held)).then_some(first)
    }

    /// Removes the batches with a known outcome. Once everything is answered and something was refused, decides what to
    /// do next.
    fn settle(&mut self, now: Instant) -> (Vec<Landed>, Need) {
        let mut landed = self.land();
        if !landed.is_empty() {
            self.last_progress = Some(now);
        }
        if self.sent > 0 || !self.refused {
            return (landed, Need::Nothing);
        }
        if self.divide(&mut landed) {
            self.last_progress = Some(now);
            self.rewind();
            return (landed, Need::Nothing);
        }
        if let Some(Entry {
            state: State::Refused(why),
            is_probe,
            ..
        }) = self.entries.front_mut()
        {
            if matches!(why.reason.as_str(), reason::OUT_OF_ORDER | reason::UNKNOWN_PRODUCER) {
                // Everything before the first entry was answered, so the server should have known it.
                return (landed, Need::Reopen);
            }
            // Until this one is accepted, resending all the others over and over is useless.
            *is_probe = true;
        }
        self.pause(now);
        (landed, Need::Nothing)
    }

    fn pause(&mut self, now: Instant) {
        if self.refused {
            let pause = RESEND_FIRST.saturating_mul(1 << self.strikes.min(8)).min(RESEND_MAX);
            self.strikes += 1;
            self.resend_at = Some(now + pause);
        }
    }

    /// Refused batches are to be sent again. Batches behind them with a known outcome keep it: their sequences are used
    /// up.
    fn rewind(&mut self) {
        self.resend_at = None;
        self.refused = false;
        self.sent = 0;
        for entry in &mut self.entries {
            if matches!(entry.state, State::Refused(_)) {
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

fn forgotten() -> ClientError {
    ClientError::local(
        tonic::Code::Aborted,
        "PRODUCER_FORGOTTEN",
        "the server has forgotten this producer while batches were unanswered: whether they were stored is unknown",
    )
    .with_retry(RetryClass::MayHaveHappened)
}

impl Drop for Encoded {
    fn drop(&mut self) {
        // A dropped batch must not leave its callers waiting for ever.
        if !self.is_resolved {
            self.resolve(Err(Arc::new(closed_error(true))));
        }
    }
}
