//! The outcome of one batch, awaited by the futures of its messages. One allocation per batch, none per message.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use crate::error::{ClientError, RetryClass, reason};
use crate::telemetry::Span;
use crate::wire::v1;

/// The acknowledgement of one published message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PubAck {
    /// The stream's immutable ID, as 32 hex digits.
    pub stream_id: Arc<str>,
    /// The stream's epoch.
    pub epoch: u64,
    /// Index of the shard in the stream.
    pub shard: u32,
    /// The message's sequence in the shard.
    ///
    /// It is `None` for a duplicate sent by a [`Publisher`](super::Publisher). It is also `None` if the message was
    /// stored before a connection failure and the server no longer knows its sequence.
    pub sequence: Option<u64>,
    /// Whether the message was skipped because its ID had already been stored.
    pub duplicate: bool,
    /// The shard's next sequence at the time the batch was stored.
    pub tail: u64,
    /// The Raft term.
    pub term: u64,
    /// The append time, in microseconds since the Unix epoch.
    pub append_time_us: u64,
    /// The durability guarantee of this ack.
    pub durability: v1::Durability,
}

/// The acknowledgement of one published batch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchReceipt {
    /// The stream's immutable ID, as 32 hex digits.
    pub stream_id: Arc<str>,
    /// The stream's epoch.
    pub epoch: u64,
    /// Index of the shard in the stream.
    pub shard: u32,
    /// The first stored sequence. It is `None` if every message was a duplicate, or if the sequence is no longer known
    /// (see [`PubAck::sequence`]).
    pub first: Option<u64>,
    /// The last stored sequence, inclusive.
    pub last: Option<u64>,
    /// The shard's next sequence.
    pub tail: u64,
    /// The Raft term.
    pub term: u64,
    /// The append time, in microseconds since the Unix epoch.
    pub append_time_us: u64,
    /// The ascending positions of the messages that were skipped as duplicates.
    pub duplicates: Vec<u32>,
    /// Whether this acknowledges a resend of a batch that had already been applied.
    pub repeated: bool,
    /// The durability guarantee of this ack.
    pub durability: v1::Durability,
}

impl BatchReceipt {
    pub(crate) fn from_ack(ack: v1::BatchAck, stream_id: &Arc<str>, epoch: u64) -> Self {
        BatchReceipt {
            stream_id: Arc::clone(stream_id),
            epoch,
            shard: ack.shard,
            first: ack.first,
            last: ack.last,
            tail: ack.tail,
            term: ack.term,
            append_time_us: ack.append_time_us,
            durability: ack.durability(),
            repeated: ack.duplicate,
            duplicates: ack.duplicates,
        }
    }

    /// Clears `first` if per-message sequences computed from it could be wrong. This happens if retention deleted a
    /// stored batch before it was resent, because the ack then no longer lists which messages were duplicates.
    pub(super) fn clear_unreliable_first(&mut self, messages: u32) {
        let stored = self.first.zip(self.last).map(|(first, last)| last + 1 - first);
        if self.repeated && stored.is_some_and(|stored| stored + self.duplicates.len() as u64 != u64::from(messages)) {
            self.first = None;
        }
    }

    /// Returns the ack of the message at `position` in the batch.
    fn ack_at(&self, position: u32) -> PubAck {
        let (duplicate, before) = match self.duplicates.binary_search(&position) {
            Ok(_) => (true, 0),
            Err(before) => (false, before as u64),
        };
        let sequence = match self.first {
            Some(first) if !duplicate => Some(first + u64::from(position) - before),
            Some(_) | None => None,
        };
        PubAck {
            stream_id: Arc::clone(&self.stream_id),
            epoch: self.epoch,
            shard: self.shard,
            sequence,
            duplicate,
            tail: self.tail,
            term: self.term,
            append_time_us: self.append_time_us,
            durability: self.durability,
        }
    }
}

pub(super) type Outcome = Result<Arc<BatchReceipt>, Arc<ClientError>>;

/// The outcome of a batch, shared between the session task that sets it and any number of callers that wait for it. If
/// the batch is split, each part has its own outcome.
#[derive(Debug, Default)]
pub(super) struct Ticket {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The outcomes of the parts that have completed, in message order. A batch that was not split has one part.
    parts: Vec<Part>,
    /// Whether all messages of the batch have an outcome.
    complete: bool,
    /// Wakers in registration order, so that acks wake in message order.
    wakers: Vec<Waker>,
    /// Incremented whenever `wakers` is emptied, so that a future can tell that its index into `wakers` is stale.
    generation: u32,
}

#[derive(Debug)]
struct Part {
    /// The position after the part's last message.
    end: u32,
    outcome: Outcome,
}

impl State {
    /// Returns the outcome of the message at `position`, and the position at which its part starts.
    fn outcome_at(&self, position: u32) -> Option<(Outcome, u32)> {
        let index = self.parts.partition_point(|part| part.end <= position);
        let part = self.parts.get(index)?;
        let begin = index.checked_sub(1).map_or(0, |before| self.parts[before].end);
        Some((part.outcome.clone(), begin))
    }

    /// Returns the outcome of the whole batch once it is complete: the first failure, if any.
    fn batch_outcome(&self) -> Option<Outcome> {
        if !self.complete {
            return None;
        }
        let failed = self.parts.iter().find(|part| part.outcome.is_err());
        let first_failure_or_last = failed.or(self.parts.last())?;
        Some(first_failure_or_last.outcome.clone())
    }
}

impl Ticket {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Ticket::default())
    }

    /// Sets the outcome of all messages that have none yet. Returns `false`, with no effect, if the batch was already
    /// complete.
    pub(super) fn resolve(&self, outcome: Outcome) -> bool {
        self.resolve_below(u32::MAX, outcome)
    }

    /// Sets the outcome of the messages before position `end` that have none yet.
    pub(super) fn resolve_below(&self, end: u32, outcome: Outcome) -> bool {
        let wakers = {
            let mut state = self.state.lock();
            if state.complete {
                return false;
            }
            state.parts.push(Part { end, outcome });
            state.complete = end == u32::MAX;
            state.generation = state.generation.wrapping_add(1);
            std::mem::take(&mut state.wakers)
        };
        wakers.into_iter().for_each(Waker::wake);
        true
    }

    pub(super) fn is_resolved(&self) -> bool {
        self.state.lock().complete
    }

    fn poll<T>(
        &self,
        slot: &mut Option<(u32, usize)>,
        cx: &Context<'_>,
        check: impl FnOnce(&State) -> Option<T>,
    ) -> Poll<T> {
        let mut state = self.state.lock();
        if let Some(found) = check(&state) {
            return Poll::Ready(found);
        }
        let turn = state.generation;
        match slot
            .filter(|(of, _)| *of == turn)
            .and_then(|(_, at)| state.wakers.get_mut(at))
        {
            Some(waker) => waker.clone_from(cx.waker()),
            None => {
                *slot = Some((turn, state.wakers.len()));
                state.wakers.push(cx.waker().clone());
            }
        }
        Poll::Pending
    }

    /// Waits for the batch's outcome.
    pub(super) fn wait(self: &Arc<Self>) -> OutcomeFuture {
        OutcomeFuture {
            ticket: Arc::clone(self),
            slot: None,
        }
    }
}

/// Returns the error for a batch that is dropped without a response.
pub(super) fn closed_error(sent: bool) -> ClientError {
    let (retry, what) = if sent {
        (
            RetryClass::MayHaveHappened,
            "the publisher was closed before the server responded",
        )
    } else {
        (
            RetryClass::DidNotHappen,
            "the publisher was closed before the message was sent",
        )
    };
    ClientError::local(tonic::Code::Cancelled, reason::CLOSED, what).with_retry(retry)
}

/// A future that resolves to the outcome of a batch.
#[derive(Debug)]
pub(super) struct OutcomeFuture {
    ticket: Arc<Ticket>,
    slot: Option<(u32, usize)>,
}

impl OutcomeFuture {
    pub(super) fn ticket(&self) -> &Arc<Ticket> {
        &self.ticket
    }
}

impl Future for OutcomeFuture {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let OutcomeFuture { ticket, slot } = &mut *self;
        ticket.poll(slot, cx, State::batch_outcome)
    }
}

/// A future that resolves to the [`PubAck`] of a queued message. Dropping it does not cancel the publish.
#[derive(Debug)]
#[must_use = "await the ack to find out whether the message was stored"]
pub struct PendingAck {
    pub(super) outcome: OutcomeFuture,
    pub(super) position: u32,
    pub(super) span: Option<Box<Span>>,
}

impl Future for PendingAck {
    type Output = Result<PubAck, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let position = self.position;
        let OutcomeFuture { ticket, slot } = &mut self.outcome;
        let fate = ticket.poll(slot, cx, |state| state.outcome_at(position));
        let (outcome, begin) = std::task::ready!(fate);
        if let (Some(span), Err(error)) = (self.span.take(), &outcome) {
            span.fail(&error.reason, &error.message);
        }
        Poll::Ready(match outcome {
            Ok(receipt) => Ok(receipt.ack_at(position - begin)),
            Err(e) => Err(ClientError::clone(&e)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(first: Option<u64>, duplicates: Vec<u32>) -> BatchReceipt {
        BatchReceipt {
            stream_id: "0".into(),
            epoch: 1,
            shard: 0,
            first,
            last: None,
            tail: 0,
            term: 1,
            append_time_us: 0,
            duplicates,
            repeated: false,
            durability: v1::Durability::QuorumSynced,
        }
    }

    /// A batch with one duplicate and one new message was stored, and then trimmed before it was resent.
    #[test]
    fn resend_ack_without_duplicates_has_no_sequence() {
        for (repeated, messages, first) in [(true, 2, None), (true, 1, Some(10)), (false, 1, Some(10))] {
            let mut repetition = BatchReceipt {
                repeated,
                last: Some(10),
                ..receipt(Some(10), Vec::new())
            };
            repetition.clear_unreliable_first(messages);
            assert_eq!(repetition.first, first);
        }
    }

    #[test]
    fn sequences_skip_the_duplicates_of_the_batch() {
        let r = receipt(Some(10), vec![1, 2, 5]);
        let got: Vec<_> = (0..7).map(|i| (r.ack_at(i).sequence, r.ack_at(i).duplicate)).collect();
        assert_eq!(
            got,
            [
                (Some(10), false),
                (None, true),
                (None, true),
                (Some(11), false),
                (Some(12), false),
                (None, true),
                (Some(13), false)
            ]
        );
        assert_eq!(receipt(None, vec![0]).ack_at(0).sequence, None);
    }

    #[tokio::test]
    async fn first_outcome_wins_and_reaches_every_waiter() {
        let ticket = Ticket::new();
        let waiting = tokio::spawn(ticket.wait());
        tokio::task::yield_now().await;
        assert!(!ticket.is_resolved());
        assert!(ticket.resolve(Ok(Arc::new(receipt(Some(3), vec![])))));
        assert!(!ticket.resolve(Err(Arc::new(closed_error(true)))));
        assert_eq!(waiting.await.expect("task").expect("stored").first, Some(3));
        assert_eq!(
            PendingAck {
                outcome: ticket.wait(),
                position: 2,
                span: None,
            }
            .await
            .expect("stored")
            .sequence,
            Some(5)
        );
    }

    /// Each message gets the outcome of its part as soon as that is known. A caller that waits for the whole batch gets
    /// the first failure.
    #[tokio::test]
    async fn split_batch_has_one_outcome_per_part() {
        let ticket = Ticket::new();
        let message = |position| PendingAck {
            outcome: ticket.wait(),
            position,
            span: None,
        };
        let all = tokio::spawn(ticket.wait());
        let last = tokio::spawn(message(7));
        tokio::task::yield_now().await;
        ticket.resolve_below(5, Ok(Arc::new(receipt(Some(10), vec![]))));
        assert_eq!(message(4).await.expect("stored").sequence, Some(14));
        // Both tasks were woken and must register their wakers again.
        tokio::task::yield_now().await;
        ticket.resolve_below(6, Err(Arc::new(closed_error(false))));
        assert!(message(5).await.is_err());
        tokio::task::yield_now().await;
        assert!(!ticket.is_resolved() && !all.is_finished());
        ticket.resolve(Ok(Arc::new(receipt(Some(15), vec![]))));
        assert_eq!(last.await.expect("task").expect("stored").sequence, Some(16));
        assert!(all.await.expect("task").is_err());
    }
}
