//! The producer behind an appender. It follows `docs/reference/producers.md`.
//!
//! Batches are sent in rounds, and their outcomes are handled in order. Small rounds overlap. If a batch does not consume its
//! producer sequence, the shard stores none of the later batches, so they can be sent again in a new epoch.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use mainstem_protocol::wire::topics::is_retired;
use tokio::sync::mpsc;

use super::{Appender, Entry, INLINE_BYTES_MAX, Queue, Receipt, lookups};
use crate::base::{RetryClass, reason};
use crate::broker::error::PublishError;
use crate::broker::publish::ingest::{Item, Outcome, ReplyTo};
use crate::control::view::StreamView;
use crate::model::limits::SESSION_WINDOW_BATCHES_MAX;
use crate::publish::producer_usage::consumes_sequence;
use crate::publish::rights::PublishRights;
use crate::publish::validated::ValidatedBatch;
use crate::publish::{PublishHandler, for_each_ack, lost_outcome, split};
use crate::resolver::{STALE_VIEW_REASONS, check_not_restoring};
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, ServiceError};

const BATCH_BYTES: usize = 1 << 20;
const BATCH_MESSAGES_MAX: usize = 4_096;
/// Time for which a message is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

struct Batch<R> {
    entries: Vec<Entry<R>>,
    /// Set once the batch has been sent in the current epoch. It may then be stored, and its bytes must not change.
    sent: Option<ValidatedBatch>,
}

impl<R> Batch<R> {
    fn is_overdue(&self) -> bool {
        self.entries
            .first()
            .is_some_and(|entry| entry.admitted.at.elapsed() > RETRY_TIMEOUT)
    }
}

pub(super) struct Producer<R> {
    appender: Weak<Appender<R>>,
    handler: Arc<PublishHandler>,
    stream: Arc<StreamView>,
    shard: u32,
    /// The producer, and the last sequence that it has consumed.
    stamp: pb::ProducerStamp,
    batches: VecDeque<Batch<R>>,
    /// The number of batches at the front whose outcome in an earlier round is unknown.
    unknown: usize,
    /// The catalog has been read since the current entries were queued.
    is_view_current: bool,
    was_used: bool,
}

impl<R: Receipt> Producer<R> {
    pub fn new(appender: &Arc<Appender<R>>, stream: Arc<StreamView>, shard: u32) -> Self {
        let stamp = pb::ProducerStamp {
            producer_id: rand::random_range(1..=u64::MAX >> 1),
            epoch: crate::wire::jetstream::FIRST_PRODUCER_EPOCH,
            sequence: 0,
        };
        Self {
            appender: Arc::downgrade(appender),
            handler: appender.handler.clone(),
            stream,
            shard,
            stamp,
            batches: VecDeque::new(),
            unknown: 0,
            is_view_current: false,
            was_used: false,
        }
    }

    /// Stores the entries in order, and completes all of their receipts. It can take further entries from `queue`.
    pub async fn store(&mut self, entries: Vec<Entry<R>>, queue: &Queue<R>) {
        self.add(entries);
        while !self.batches.is_empty() {
            if let Err(error) = self.rounds(queue).await {
                self.recover(&error).await;
            }
        }
    }

    /// Adds new batches, because the earlier ones may have been sent.
    fn add(&mut self, entries: Vec<Entry<R>>) {
        let (mut batches, mut bytes) = (Vec::<Batch<R>>::new(), 0);
        for entry in entries {
            // A condition applies to a whole batch, as does atomicity, so such an append fills one.
            let size = if entry.append.unit.is_some() {
                BATCH_BYTES
            } else {
                entry.append.bytes()
            };
            bytes += size;
            match batches.last_mut() {
                Some(open) if bytes <= BATCH_BYTES && open.entries.len() < BATCH_MESSAGES_MAX => {
                    open.entries.push(entry)
                }
                Some(_) | None => {
                    bytes = size;
                    batches.push(Batch {
                        entries: vec![entry],
                        sent: None,
                    });
                }
            }
        }
        self.batches.extend(batches);
        (self.is_view_current, self.was_used) = (false, true);
    }

    /// Lets the shard forget the producer early, unless it was used since the last call. Returns `true` if it is closed.
    pub fn close_if_unused(&mut self) -> bool {
        if std::mem::take(&mut self.was_used) {
            return false;
        }
        let broker = &self.handler.broker;
        if self.stamp.sequence > 0
            && !self.stream.removal.is_cancelled()
            && let Ok(access) = broker.shard(&self.stream, self.shard)
        {
            broker.publishes().ingest(&access).mark_closed([self.stamp]);
        }
        true
    }

    /// Sends the first batches, and completes them up to the first one that needs recovery. Returns that batch's error.
    ///
    /// While every batch is in flight for the first time, a few new entries need not wait for the outcomes.
    async fn rounds(&mut self, queue: &Queue<R>) -> Result<(), ServiceError> {
        let mut sent = 0;
        let mut rounds = FuturesOrdered::from_iter([self.send(&mut sent).await?]);
        loop {
            let may_overlap = self.unknown == 0 && sent == self.batches.len() && queue.bytes() <= INLINE_BYTES_MAX;
            tokio::select! {
                biased;
                outcomes = rounds.next() => {
                    let Some(outcomes) = outcomes else { return Ok(()) };
                    if let Err(error) = self.complete(outcomes, &mut sent).await {
                        // No batch may be in flight during a recovery.
                        while rounds.next().await.is_some() {}
                        return Err(error);
                    }
                }
                () = queue.due.notified(), if may_overlap => {
                    self.add(queue.take());
                    // After an error, the new batches wait for the earlier ones, and then meet the error again.
                    if let Ok(round) = self.send(&mut sent).await {
                        rounds.push_back(round);
                    }
                }
            }
        }
    }

    /// Submits the batches after the first `sent`, and counts them. Returns their outcomes, or an error if it has
    /// submitted none.
    async fn send(&mut self, sent: &mut usize) -> Result<impl Future<Output = Vec<Outcome>> + use<R>, ServiceError> {
        let stream = self.handler.broker.view().stream_by_id(self.stream.id);
        self.stream = stream
            .filter(|stream| stream.state != v1::StreamState::Removed)
            .ok_or(PublishError::Removed)?;
        check_not_restoring(&self.stream)?;
        self.handler.resolver.check_writes(&self.stream)?;
        let (replies, mut received) = mpsc::channel(SESSION_WINDOW_BATCHES_MAX);
        let first = *sent;
        while *sent < self.batches.len().min(SESSION_WINDOW_BATCHES_MAX) && (self.unknown == 0 || *sent < self.unknown)
        {
            if self.batches[*sent].entries[0].append.has(|unit| unit.last_id.is_some()) {
                // The last message is known only when the earlier batches have their outcomes.
                if *sent > 0 {
                    break;
                }
                if let Some(unit) = &mut self.batches[0].entries[0].append.unit {
                    Box::pin(lookups::resolve_last_id(
                        &self.handler.broker,
                        &self.stream,
                        self.shard,
                        unit,
                    ))
                    .await?;
                }
            }
            match self.submit(*sent, &replies) {
                Ok(()) => *sent += 1,
                Err(error) if !self.is_view_current && STALE_VIEW_REASONS.contains(&error.reason) => {
                    self.catch_up().await
                }
                Err(error) if error.retry == RetryClass::CannotWork && self.unknown == 0 => self.isolate(*sent, &error),
                Err(error) if *sent == 0 => return Err(error),
                Err(_) => break,
            }
            tokio::task::consume_budget().await;
        }
        let count = *sent - first;
        Ok(async move {
            let mut outcomes: Vec<Outcome> = (0..count).map(|_| Err(lost_outcome())).collect();
            for _ in 0..count {
                let Some((tag, outcome)) = received.recv().await else {
                    break;
                };
                outcomes[tag as usize - first] = outcome;
            }
            outcomes
        })
    }

    /// Completes the first of the `sent` batches, up to the first one that needs recovery.
    async fn complete(&mut self, outcomes: Vec<Outcome>, sent: &mut usize) -> Result<(), ServiceError> {
        for outcome in outcomes {
            let is_final = consumes_sequence(&outcome);
            let count: usize = self.batches[0].entries.iter().map(|entry| entry.append.count()).sum();
            let positions: Vec<usize> = (0..count).collect();
            let mut acks = Vec::with_capacity(count);
            let result = for_each_ack(self.shard, &positions, outcome, |place, ack| acks.push((place, ack)));
            match result.map_err(ServiceError::from) {
                Ok(()) => {
                    if count > self.batches[0].entries.len() {
                        let last = acks.into_iter().max_by_key(|(_, ack)| (!ack.duplicate, ack.sequence));
                        acks = last.into_iter().collect();
                    }
                    if self.stream.spec.counters && acks.iter().any(|(_, ack)| ack.total.is_none()) {
                        Box::pin(lookups::add_totals(
                            &self.handler.broker,
                            &self.stream,
                            self.shard,
                            &mut acks,
                        ))
                        .await;
                    }
                    let entries = self.batches.pop_front().into_iter().flat_map(|batch| batch.entries);
                    entries
                        .zip(acks)
                        .for_each(|(entry, (_, ack))| entry.append.receipt.complete(&self.stream, Ok(&ack)));
                }
                Err(error) if is_final => self.fail(0, &error),
                Err(error) => {
                    if error.retry == RetryClass::MayHaveHappened {
                        self.unknown = self.unknown.max(*sent);
                    }
                    return Err(error);
                }
            }
            self.stamp.sequence += 1;
            *sent -= 1;
            self.unknown = self.unknown.saturating_sub(1);
        }
        Ok(())
    }

    fn encode(&self, entries: &[Entry<R>]) -> Result<ValidatedBatch, ServiceError> {
        let messages: Vec<_> = entries.iter().flat_map(|entry| entry.append.messages()).collect();
        let (count, first) = (messages.len(), &entries[0].append);
        let mut part = split(&self.stream, messages.into_iter())?
            .pop()
            .ok_or(PublishError::Removed)?;
        // The appender has checked each caller's grants.
        let system = RequestContext::system();
        let caller = (&system, &PublishRights::compile(&system, &self.stream)?);
        let mut batch = self
            .handler
            .validate_part(caller, &self.stream, &mut part, (count, first.expectation()))?;
        (batch.content.divisible, batch.content.atomic) = (entries.len() > 1, first.has(|unit| unit.is_atomic));
        batch.content.is_jetstream = true;
        if batch.content.divisible && batch.needs_split(&self.stream) {
            return Err(ServiceError::new(reason::BATCH_TOO_LARGE, "the batch must be split"));
        }
        Ok(batch)
    }

    fn submit(&mut self, index: usize, replies: &mpsc::Sender<(u64, Outcome)>) -> Result<(), ServiceError> {
        let encoded = match &self.batches[index].sent {
            Some(sent) => sent.clone(),
            None => self.encode(&self.batches[index].entries)?,
        };
        let broker = &self.handler.broker;
        let (access, permit) = (broker.shard(&self.stream, self.shard)?, encoded.reserve(&self.handler)?);
        let content = &mut self.batches[index].sent.insert(encoded).content;
        content.divisible &= index >= self.unknown;
        content.earlier_settled = index == 0;
        // A batch that is sent again goes to the stream as it is now.
        content.stream_revision = self.stream.revision.get();
        content.producer = Some(pb::ProducerStamp {
            sequence: self.stamp.sequence + 1 + index as u64,
            ..self.stamp
        });
        let item = Item::new(
            content.clone(),
            permit,
            ReplyTo::new(index as u64, Instant::now(), replies),
        );
        broker.publishes().submit(&access, item);
        Ok(())
    }

    /// Prepares the next round after the first batch has failed without consuming its sequence.
    async fn recover(&mut self, error: &ServiceError) {
        // The standby has already had its time, and a NATS client would time out during a retry.
        let is_permanent = error.retry == RetryClass::CannotWork || error.reason == reason::STANDBY_UNAVAILABLE;
        if self.unknown > 0 && (is_permanent || self.batches[0].is_overdue()) {
            let unknown = ServiceError::new(reason::OUTCOME_UNKNOWN, error.message.clone());
            (0..std::mem::take(&mut self.unknown)).for_each(|_| self.fail(0, &unknown));
            return self.begin_epoch();
        }
        if self.unknown == 0 {
            self.begin_epoch();
            match error.reason {
                reason::STREAM_FULL => return self.reject_for_full_stream(error),
                // Single messages consume their sequences even if they are rejected, so they can share a round.
                reason::SUBJECT_FULL | reason::ROLLUP_TOO_LARGE | reason::COUNTER_FULL
                    if self.batches[0].entries.len() > 1 =>
                {
                    return self.divide(0, 1);
                }
                reason::MESSAGE_IDS_FULL | reason::QUOTA_EXCEEDED => return self.isolate(0, error),
                reason::DISK_LOW => return self.fail(0, error),
                _ if is_permanent || self.appender_if_retired(error).is_some() => return self.fail(0, error),
                _ => {}
            }
            while self.batches.front().is_some_and(Batch::is_overdue) {
                self.fail(0, error);
            }
        }
        if error.reason == reason::STREAM_CHANGED {
            self.catch_up().await;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    /// Restarts the sequences. The first batch of the new epoch fences all delayed copies of earlier batches.
    fn begin_epoch(&mut self) {
        (self.stamp.epoch, self.stamp.sequence) = (self.stamp.epoch + 1, 0);
        self.batches.iter_mut().for_each(|batch| batch.sent = None);
    }

    async fn catch_up(&mut self) {
        // If the catalog is unreachable, the local view decides.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.handler.control.catch_up()).await;
        self.is_view_current = true;
        if let Some(stream) = self.handler.broker.view().stream_by_id(self.stream.id) {
            self.stream = stream;
        }
    }

    /// Once a single message does not fit, also rejects the queued messages that cannot fit either. Each would otherwise
    /// need its own round. A duplicate or a replacement needs no space, so it is still sent.
    fn reject_for_full_stream(&mut self, error: &ServiceError) {
        let size = if let [entry] = &self.batches[0].entries[..]
            && entry.append.count() == 1
        {
            entry.append.bytes()
        } else {
            usize::MAX
        };
        self.isolate(0, error);
        let spec = &self.stream.spec;
        if spec.max_per_subject > 0 || spec.allow_rollup {
            return;
        }
        let cannot_fit =
            |entry: &mut Entry<R>| entry.append.message.message_id.is_none() && entry.append.bytes() >= size;
        self.batches.retain_mut(|batch| {
            let rejected = batch.entries.extract_if(.., cannot_fit);
            rejected.for_each(|entry| entry.append.receipt.complete(&self.stream, Err(error)));
            !batch.entries.is_empty()
        });
    }

    /// Halves a rejected batch, so that only the messages that caused the error fail.
    fn isolate(&mut self, index: usize, error: &ServiceError) {
        match self.batches[index].entries.len() {
            1 => self.fail(index, error),
            count => self.divide(index, count.div_ceil(2)),
        }
    }

    fn divide(&mut self, index: usize, size: usize) {
        let Some(mut batch) = self.batches.remove(index) else {
            return;
        };
        while !batch.entries.is_empty() {
            let entries = batch.entries.split_off(batch.entries.len().saturating_sub(size));
            self.batches.insert(index, Batch { entries, sent: None });
        }
    }

    /// Returns the appender if a batch was not stored, and the stream has passed its subjects on.
    fn appender_if_retired(&self, error: &ServiceError) -> Option<Arc<Appender<R>>> {
        let stream = self.handler.broker.view().stream_by_id(self.stream.id)?;
        if error.retry == RetryClass::MayHaveHappened || !is_retired(&stream.spec) {
            return None;
        }
        self.appender.upgrade()
    }

    fn fail(&mut self, index: usize, error: &ServiceError) {
        let entries = self.batches.remove(index).into_iter().flat_map(|batch| batch.entries);
        let appender = self.appender_if_retired(error);
        for entry in entries {
            let entry = match &appender {
                Some(appender) => appender.pass_on(&self.stream, entry),
                None => Some(entry),
            };
            let Some(entry) = entry else { continue };
            if error.reason == reason::STREAM_IS_MIRROR {
                entry
                    .append
                    .receipt
                    .redirect(&self.stream, &entry.append.message, error);
            } else if error.reason == reason::EXPECTATION_FAILED && entry.append.has(|unit| unit.fails_by_id) {
                let error = ServiceError::new(error.reason, "the last message has another ID, or has been deleted");
                entry.append.receipt.complete(&self.stream, Err(&error));
            } else {
                entry.append.receipt.complete(&self.stream, Err(error));
            }
        }
    }
}
