//! The queue of messages that have no producer sequence yet: one open batch per shard, and a list of full batches.
//!
//! A push takes one short lock and copies the message directly into its batch, without a channel or an allocation.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::flight::EncodedBatch;
use super::partitioner::Partitioner;
use super::ticket::{Ticket, closed_error};
use crate::error::{ClientError, RetryClass, reason};
use crate::message::Message;
use crate::model::batch::{BuildError, RECORD_PREFIX_BYTES, RecordFields, content_bytes};
use crate::model::{BatchBuilder, Codec};
use crate::wire::v1;

/// The limits of a batch and of the queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    pub(super) batch_bytes: usize,
    pub(super) batch_messages: u32,
    /// Maximum number of messages with an ID per batch.
    pub(super) batch_ids: u32,
    pub(super) memory_bytes: usize,
    pub(super) linger: Duration,
}

const TICKET_PRUNE_MIN: usize = 1_024;

/// The queue, shared by the callers and the session task.
#[derive(Debug)]
pub(super) struct Queue {
    inner: Mutex<Inner>,
    /// Wakes the session task when there is work.
    pub(super) work: Notify,
    /// Wakes callers that wait for memory.
    pub(super) space: Notify,
}

#[derive(Debug)]
struct Inner {
    sizes: Sizes,
    splitter: Partitioner,
    open: Vec<Option<OpenBatch>>,
    /// The (shard, batch number) of each batch that is being filled, oldest first. A pair is stale if the shard has
    /// since started another batch.
    by_age: VecDeque<(u32, u64)>,
    full: VecDeque<OpenBatch>,
    next_batch: u64,
    next_ordinal: u64,
    memory: usize,
    /// The outcome handles of outstanding batches, oldest first, which `flush` waits for. May include some batches that
    /// have already completed.
    tickets: VecDeque<Arc<Ticket>>,
    /// The length of `tickets` at which those of completed batches are removed.
    prune_at: usize,
    /// Partially filled batches with a lower batch number than this are sent without waiting for more messages.
    flush_below: u64,
    /// The error for new messages once the queue is closed.
    closed: Option<ClientError>,
    /// The failures since the last `take_failure`, combined by [`add_failure`].
    failure: Option<ClientError>,
}

/// A batch that is being filled or is waiting to be sent.
#[derive(Debug)]
pub(super) struct OpenBatch {
    number: u64,
    shard: u32,
    builder: BatchBuilder,
    ticket: Arc<Ticket>,
    expect: Option<v1::Expectation>,
    ordinals: Vec<(u64, u64)>,
    /// Number of messages with an ID.
    ids: u32,
    memory: usize,
    since: Instant,
    is_encoded: bool,
}

/// The location of a queued message.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) ticket: Arc<Ticket>,
    /// The message's position in its batch.
    pub(super) position: u32,
}

/// Combines the failures of several batches. The result has the first failure's reason, and the retry class that is safe for all of
/// them: a retry can duplicate messages if any batch may be stored, and cannot succeed if any batch failed permanently.
pub(super) fn add_failure(combined: &mut Option<ClientError>, next: &ClientError) {
    let severity = |error: &ClientError| match error.retry {
        RetryClass::DidNotHappen => 0,
        RetryClass::CannotWork => 1,
        RetryClass::MayHaveHappened => 2,
    };
    let first = combined.get_or_insert_with(|| next.clone());
    if severity(next) > severity(first) {
        first.retry = next.retry;
        first.message = format!("{}; another batch also failed: {next}", first.message);
    }
}

impl Queue {
    pub(super) fn new(sizes: Sizes, splitter: Partitioner) -> Self {
        let mut open = Vec::new();
        open.resize_with(splitter.shards(), || None);
        Queue {
            inner: Mutex::new(Inner {
                sizes,
                splitter,
                open,
                by_age: VecDeque::new(),
                full: VecDeque::new(),
                next_batch: 0,
                next_ordinal: 0,
                memory: 0,
                tickets: VecDeque::new(),
                prune_at: TICKET_PRUNE_MIN,
                flush_below: 0,
                closed: None,
                failure: None,
            }),
            work: Notify::new(),
            space: Notify::new(),
        }
    }

    /// Adds a message. Returns `None` if the memory limit is reached. The inner value is the message's location,
    /// returned only if `place` is set.
    pub(super) fn push(
        &self,
        fields: &RecordFields<'_>,
        expect: Option<&v1::Expectation>,
        place: bool,
    ) -> Result<Option<Option<Queued>>, ClientError> {
        let mut wake = false;
        let result = self.inner.lock().push(fields, expect, place, &mut wake);
        if wake {
            self.work.notify_one();
        }
        result
    }

    /// Adds the longest prefix of `messages` that fits the memory limit, under a single lock. Returns its length.
    pub(super) fn push_many(&self, messages: &[Message]) -> Result<usize, ClientError> {
        let mut wake = false;
        let mut taken = 0;
        let mut inner = self.inner.lock();
        let result = loop {
            let Some(message) = messages.get(taken) else {
                break Ok(taken);
            };
            match message.with_fields(|fields| inner.push(fields, None, false, &mut wake)) {
                Ok(Some(_)) => taken += 1,
                Ok(None) => break Ok(taken),
                Err(e) => break Err(e),
            }
        };
        drop(inner);
        if wake {
            self.work.notify_one();
        }
        result
    }

    /// Waits until memory may be available.
    pub(super) async fn wait_for_space(&self, bytes: usize) {
        let freed = self.space.notified();
        tokio::pin!(freed);
        freed.as_mut().enable();
        // Memory may have been freed before this task was listening.
        if !self.inner.lock().has_memory(bytes) {
            freed.await;
        }
    }

    /// Removes and encodes the next batch to send: a full batch, or a partial batch that need not wait for more
    /// messages.
    ///
    /// `shard_open` returns whether a shard accepts new batches, and `shard_idle` whether it has none in flight.
    pub(super) fn take(
        &self,
        now: Instant,
        codec: Codec,
        shard_open: impl Fn(u32) -> bool,
        shard_idle: impl Fn(u32) -> bool,
    ) -> Option<EncodedBatch> {
        let open = self.inner.lock().take(now, shard_open, shard_idle)?;
        Some(open.encode(codec))
    }

    /// Returns whether `take` has a batch now. If not, also returns when the linger time of the oldest partial batch
    /// ends.
    pub(super) fn ready(
        &self,
        now: Instant,
        shard_open: impl Fn(u32) -> bool,
        shard_idle: impl Fn(u32) -> bool,
    ) -> (bool, Option<Instant>) {
        let mut inner = self.inner.lock();
        inner.forget_stale();
        if inner.full.iter().any(|b| shard_open(b.shard)) {
            return (true, None);
        }
        if inner.due(now, &shard_open, &shard_idle).is_some() {
            return (true, None);
        }
        let linger = inner.sizes.linger;
        (false, inner.oldest_open(shard_open).map(|since| since + linger))
    }

    /// Records a batch's failure for the next `flush`. This must happen before the waiting callers are woken, because
    /// they check for a failure immediately. `ordinals` identifies the batch's messages in the error text.
    pub(super) fn failed(&self, failure: &ClientError, ordinals: &[(u64, u64)]) {
        let which = match (ordinals.first(), ordinals.last()) {
            (Some((first, _)), Some((_, last))) if first == last => Some(format!("message {first}")),
            (Some((first, _)), Some((_, last))) => Some(format!("a batch of messages {first} to {last}")),
            (None, _) | (_, None) => None,
        };
        let mut failure = failure.clone();
        if let Some(which) = which {
            failure.message = format!("{which} of this publisher (numbered from 0): {}", failure.message);
        }
        add_failure(&mut self.inner.lock().failure, &failure);
    }

    /// Frees the memory of a completed batch.
    pub(super) fn release(&self, memory: usize) {
        let mut inner = self.inner.lock();
        inner.memory -= memory;
        inner.prune_tickets();
        drop(inner);
        self.space.notify_waiters();
    }

    /// Makes all partial batches ready to send, and returns the outcome handles of all outstanding batches.
    pub(super) fn flush(&self) -> Vec<Arc<Ticket>> {
        let mut inner = self.inner.lock();
        inner.flush_below = inner.next_batch;
        let waiting = inner.tickets.iter().filter(|t| !t.is_resolved()).cloned().collect();
        drop(inner);
        self.work.notify_one();
        waiting
    }

    /// Returns and clears the combined failures since the last call.
    pub(super) fn take_failure(&self) -> Option<ClientError> {
        self.inner.lock().failure.take()
    }

    /// Rejects further messages with this error.
    pub(super) fn close(&self, why: ClientError) {
        self.inner.lock().closed.get_or_insert(why);
        self.work.notify_one();
        self.space.notify_waiters();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.inner.lock().closed.is_some()
    }

    /// Returns whether any message's outcome has not been reported.
    pub(super) fn has_unreported(&self) -> bool {
        self.inner.lock().memory > 0
    }

    /// Returns whether no messages are queued.
    pub(super) fn is_empty(&self) -> bool {
        let inner = self.inner.lock();
        inner.full.is_empty() && inner.open.iter().all(Option::is_none)
    }

    /// Returns the number of unsent messages.
    pub(super) fn unsent(&self) -> u64 {
        let inner = self.inner.lock();
        let batches = inner.full.iter().chain(inner.open.iter().flatten());
        batches.map(|batch| u64::from(batch.builder.len())).sum()
    }

    /// Removes and returns all unsent batches.
    pub(super) fn drain(&self) -> Vec<OpenBatch> {
        let mut inner = self.inner.lock();
        let mut all: Vec<_> = inner.full.drain(..).collect();
        all.extend(inner.open.iter_mut().filter_map(Option::take));
        inner.by_age.clear();
        all
    }

    /// Sets the shard map for future messages.
    pub(super) fn set_splitter(&self, splitter: Partitioner) {
        let mut inner = self.inner.lock();
        if inner.open.len() < splitter.shards() {
            inner.open.resize_with(splitter.shards(), || None);
        }
        inner.splitter = splitter;
    }

    pub(super) fn splitter(&self) -> Partitioner {
        self.inner.lock().splitter.clone()
    }

    /// Returns the number of messages pushed so far.
    pub(super) fn taken(&self) -> u64 {
        self.inner.lock().next_ordinal
    }
}

impl Inner {
    fn has_memory(&self, bytes: usize) -> bool {
        // A closed queue fails in `push` instead of blocking. An empty queue accepts a message of any size.
        self.closed.is_some() || self.memory == 0 || self.memory + bytes <= self.sizes.memory_bytes
    }

    /// Implements [`Queue::push`]. Sets `wake` if the session task must be woken.
    fn push(
        &mut self,
        fields: &RecordFields<'_>,
        expect: Option<&v1::Expectation>,
        place: bool,
        wake: &mut bool,
    ) -> Result<Option<Option<Queued>>, ClientError> {
        if let Some(why) = &self.closed {
            return Err(why.clone());
        }
        let bytes = RECORD_PREFIX_BYTES + content_bytes(fields);
        if !self.has_memory(bytes) {
            // Flush the partial batches. The session may be waiting for them to fill, which cannot happen while memory
            // is exhausted.
            self.flush_below = self.next_batch;
            *wake = true;
            return Ok(None);
        }
        let shard = self.splitter.shard_of(fields)?;
        let is_full = |b: &OpenBatch, sizes: &Sizes| {
            b.builder.len() >= sizes.batch_messages
                || b.ids >= sizes.batch_ids
                || b.builder.bytes() + bytes > sizes.batch_bytes
        };
        let slot = &mut self.open[shard as usize];
        if let Some(open) = slot.take_if(|b| expect.is_some() || is_full(b, &self.sizes)) {
            self.full.push_back(open);
            *wake = true;
        }
        let open = match slot {
            Some(open) => open,
            None => {
                let number = self.next_batch;
                let open = OpenBatch {
                    number,
                    shard,
                    builder: BatchBuilder::with_bytes_max(self.sizes.batch_bytes),
                    ticket: Ticket::new(),
                    expect: expect.cloned(),
                    ordinals: Vec::new(),
                    ids: 0,
                    memory: 0,
                    since: Instant::now(),
                    is_encoded: false,
                };
                slot.insert(open)
            }
        };
        if let Err(e) = open.builder.push(fields) {
            let fresh = open.builder.is_empty();
            let full = match e {
                BuildError::Record(e) => {
                    if fresh {
                        *slot = None;
                    }
                    return Err(ClientError::invalid(
                        reason::BAD_MESSAGE,
                        format!("the message cannot be sent: {e}"),
                    ));
                }
                BuildError::Full { .. } => format!("a message of {bytes} bytes exceeds the maximum batch size"),
            };
            if fresh {
                *slot = None;
            }
            return Err(ClientError::invalid(reason::BAD_MESSAGE, full));
        }
        let position = open.builder.len() - 1;
        if position == 0 {
            self.by_age.push_back((shard, open.number));
            self.tickets.push_back(Arc::clone(&open.ticket));
            self.next_batch += 1;
            *wake = true;
        }
        open.memory += bytes;
        self.memory += bytes;
        open.ids += u32::from(fields.message_id.is_some());
        match open.ordinals.last_mut() {
            Some((_, last)) if *last + 1 == self.next_ordinal => *last += 1,
            Some(_) | None => open.ordinals.push((self.next_ordinal, self.next_ordinal)),
        }
        self.next_ordinal += 1;
        let queued = place.then(|| Queued {
            ticket: Arc::clone(&open.ticket),
            position,
        });
        if expect.is_some() || is_full(open, &self.sizes) {
            // A publish precondition applies to one message, so nothing more may be added to that message's batch.
            self.full.extend(slot.take());
            *wake = true;
        }
        Ok(Some(queued))
    }

    fn prune_tickets(&mut self) {
        while self.tickets.front().is_some_and(|t| t.is_resolved()) {
            self.tickets.pop_front();
        }
        // Prune the whole list. Otherwise a stalled shard would cause the resolved tickets of other shards to
        // accumulate.
        if self.tickets.len() >= self.prune_at {
            self.tickets.retain(|t| !t.is_resolved());
            self.prune_at = TICKET_PRUNE_MIN.max(2 * self.tickets.len());
        }
    }

    fn is_current(&self, (shard, number): (u32, u64)) -> bool {
        self.open[shard as usize].as_ref().is_some_and(|b| b.number == number)
    }

    fn forget_stale(&mut self) {
        while self.by_age.front().is_some_and(|&f| !self.is_current(f)) {
            self.by_age.pop_front();
        }
        // Popping from the front is not enough: the stale entries of busy shards pile up behind the entry of an idle
        // shard.
        if self.by_age.len() > 2 * self.open.len() + 16 {
            let mut by_age = std::mem::take(&mut self.by_age);
            by_age.retain(|&f| self.is_current(f));
            self.by_age = by_age;
        }
    }

    /// Returns the index in `by_age` of the oldest partial batch that is ready to be sent.
    fn due(&self, now: Instant, shard_open: &impl Fn(u32) -> bool, shard_idle: &impl Fn(u32) -> bool) -> Option<usize> {
        self.by_age.iter().position(|&(shard, number)| {
            self.open[shard as usize].as_ref().is_some_and(|b| {
                b.number == number
                    && shard_open(shard)
                    && (shard_idle(shard) || number < self.flush_below || now >= b.since + self.sizes.linger)
            })
        })
    }

    fn oldest_open(&self, shard_open: impl Fn(u32) -> bool) -> Option<Instant> {
        self.by_age
            .iter()
            .filter(|&&(shard, _)| shard_open(shard))
            .filter(|&&f| self.is_current(f))
            .find_map(|&(shard, _)| self.open[shard as usize].as_ref())
            .map(|b| b.since)
    }

    fn take(
        &mut self,
        now: Instant,
        shard_open: impl Fn(u32) -> bool,
        shard_idle: impl Fn(u32) -> bool,
    ) -> Option<OpenBatch> {
        if let Some(index) = self.full.iter().position(|b| shard_open(b.shard)) {
            return self.full.remove(index);
        }
        self.forget_stale();
        let index = self.due(now, &shard_open, &shard_idle)?;
        let (shard, _) = self.by_age.remove(index)?;
        self.open[shard as usize].take()
    }
}

impl OpenBatch {
    pub(super) fn encode(mut self, codec: Codec) -> EncodedBatch {
        let messages = self.builder.len();
        let bytes = self
            .builder
            .build(codec)
            .expect("a batch is opened by its first message");
        self.is_encoded = true;
        EncodedBatch {
            shard: self.shard,
            bytes,
            expect: self.expect.take(),
            ticket: Arc::clone(&self.ticket),
            begin: 0,
            is_last: true,
            messages,
            ordinals: std::mem::take(&mut self.ordinals),
            memory: self.memory,
            since: self.since,
            is_resolved: false,
        }
    }
}

impl Drop for OpenBatch {
    fn drop(&mut self) {
        if !self.is_encoded && !self.builder.is_empty() && !self.ticket.is_resolved() {
            self.ticket.resolve(Err(Arc::new(closed_error(false))));
        }
    }
}
