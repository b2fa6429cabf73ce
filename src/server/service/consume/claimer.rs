//! Obtains messages of one shard for a consumer's client.
//!
//! The claimer asks the shard's leader to assign it ranges of sequences, which is called a *claim*, and then reads the
//! messages from any replica. It tells the leader which of those sequences do not match the consumer's filters or have
//! been deleted.
//!
//! For offloaded messages, a session waits for the download for at most half of the ack wait. It then returns its claim
//! as unused while the download continues, and claims nothing until the frame has arrived.

mod page;
mod waiting;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;

pub(super) use self::page::{Page, ranges_of};
pub(super) use self::waiting::claim_wait;
use crate::ServiceError;
use crate::broker::error::ReadError;
use crate::broker::read::reader::{Delivery, ShardReader, Step};
use crate::broker::{Broker, ShardAccess};
use crate::machine::Claimed;
use crate::model::limits::{ACK_PENDING_DEFAULT, DELIVERY_TIME_MIN_US};
use crate::model::{Sequence, micros};
use crate::read::decode::Format;
use crate::read::filters_of;
use crate::wire::{internal as pb, v1};
use pb::SettledKind;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;

/// Minimum and maximum number of sequences that a filtered consumer requests from the leader per call. The number adapts
/// to how many of the messages match.
const WINDOW_MIN: u64 = 1_024;
const WINDOW_MAX: u64 = 1 << 20;
/// Two assigned ranges of sequences are read in one pass if the gap between them is at most this many sequences.
const GAP_MAX: u64 = 4_096;
/// After this many consecutive deleted messages, the claims of an unfiltered consumer grow with the gap.
const LONG_GAP: u64 = 16;
/// Time to wait for the replica to apply the messages that the leader has assigned.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for scanning the assigned sequences for messages that match the filters.
const SCAN_TIME_LIMIT: Duration = Duration::from_secs(3);
/// If a request for messages takes longer than both this limit and a tenth of the ack wait, the messages are given back
/// and requested again. The leader starts the ack wait when it assigns the messages, but the client measures it from
/// their arrival, and allows only this much margin for the difference.
const CLAIM_DURATION_LIMIT: Duration = Duration::from_secs(1);

pub(super) enum ClaimError {
    /// The shard does not have the consumer.
    NoConsumer,
    Read(ReadError),
}

/// Returns how long a claimed message may still be sent: the shortest ack wait, or [`DELIVERY_TIME_MIN_US`] if longer.
pub(super) fn ack_wait(spec: &v1::ConsumerSpec) -> Duration {
    Duration::from_micros(spec.shortest_ack_wait_us().max(DELIVERY_TIME_MIN_US))
}

impl From<ReadError> for ClaimError {
    fn from(error: ReadError) -> Self {
        ClaimError::Read(error)
    }
}

/// Messages to deliver, with their delivery count including this delivery.
pub(super) struct ClaimedBatch {
    pub delivery: Delivery,
    pub attempt: u32,
}

/// Requests messages of one shard from its leader, and reads them for one client.
pub(super) struct Claimer {
    broker: Arc<Broker>,
    pub access: ShardAccess,
    reader: ShardReader,
    consumer: u64,
    /// The consumer's revision from which the reader's filters were taken.
    revision: u64,
    /// The session ID, or 0 for a unary request.
    session: u64,
    /// The ID and retry count of a unary request. `None` for a session.
    request: Option<(u64, u32)>,
    number: u64,
    has_filters: bool,
    window: u64,
    /// Number of sequences that were skipped since the last delivery.
    gap: u64,
    claimed: VecDeque<Claimed>,
    paged: page::Paged,
    /// Earliest time at which the ack wait of the most recently assigned messages can have started.
    pub claimed_at: Instant,
    ack_wait: Duration,
    /// Number of deliveries after which a message becomes a dead letter, or 0 for no limit. Also 0 for a consumer
    /// without filters, because the leader then enforces the limit itself.
    max_deliver: u32,
    /// Assigned ranges that had no matching message. The next request reports them to the leader, together with the
    /// dead letters in `dead`.
    skipped: Vec<u64>,
    dead: Vec<u64>,
    /// Ranges that the leader assigned but that were not sent to the client. Kept until the leader has taken them back.
    unused: Vec<u64>,
    /// Number of the currently assigned messages that may still be sent without exceeding `max_ack_pending`. A filtered
    /// consumer is assigned more sequences than this, because only some of the messages match.
    deliverable: u64,
    pending_max: u64,
    /// Set if a request for messages got no response, so that the leader may have assigned messages. Holds the
    /// request's generation (for an exclusive consumer) and start time.
    unconfirmed_claim: Option<(u64, Instant)>,
    /// Bytes that the rate limit still allows for the currently assigned messages. The last message may exceed this
    /// amount.
    allowed: Option<i64>,
    /// The session's priority, load thresholds and credit, which are reported to the leader.
    pub standing: Option<pb::Standing>,
    /// The leader's last response.
    pub last_response: pb::RelayConsumed,
    /// The consumer's revision when messages were last assigned. Acks carry this revision, so that the leader can
    /// ignore them if the consumer has been reset since.
    pub claim_revision: u64,
    /// Number of consecutive requests that did not reach the leader.
    pub failed_calls: u32,
}

impl Claimer {
    pub fn new(
        broker: &Arc<Broker>,
        access: ShardAccess,
        consumer: &pb::ConsumerRecord,
        session: u64,
    ) -> Result<Self, ServiceError> {
        let spec = consumer.spec.clone().unwrap_or_default();
        // The shard's leader applies the filters of a keyed consumer when it reads the ordering keys. Messages that it
        // read before an edit must be filtered again.
        let is_keyed = spec.sharing() == v1::ConsumerSharing::Keyed;
        let filters = if is_keyed && consumer.filter_revision == 0 {
            None
        } else {
            filters_of(&spec.filters)?
        };
        let has_filters = filters.is_some() && !is_keyed;
        let reader = broker
            .replicas()
            .reader(&access, access.positions().tail, filters)
            .skip_scheduled();
        Ok(Self {
            broker: broker.clone(),
            access,
            reader,
            consumer: consumer.id,
            revision: consumer.revision,
            session,
            request: (session == 0).then(|| (rand::random(), 0)),
            number: 0,
            has_filters,
            window: if has_filters { WINDOW_MIN } else { 0 },
            gap: 0,
            claimed: VecDeque::new(),
            paged: page::Paged::default(),
            claimed_at: Instant::now(),
            ack_wait: ack_wait(&spec),
            max_deliver: if has_filters { spec.max_deliver } else { 0 },
            skipped: Vec::new(),
            dead: Vec::new(),
            unused: Vec::new(),
            deliverable: 0,
            pending_max: match (has_filters, spec.max_ack_pending) {
                (false, _) => u64::MAX,
                (true, 0) => ACK_PENDING_DEFAULT,
                (true, max) => max.into(),
            },
            unconfirmed_claim: None,
            allowed: None,
            standing: None,
            last_response: pb::RelayConsumed::default(),
            claim_revision: 0,
            failed_calls: 0,
        })
    }

    /// Divides the read-ahead budget among `claimers` shards.
    pub fn share_read_ahead(mut self, claimers: usize) -> Self {
        self.reader = self.reader.share_read_ahead(claimers);
        self
    }

    /// Adapts the deliveries to the form in which the client receives them.
    pub(crate) fn in_format(mut self, format: Format) -> Self {
        self.reader = format.apply(self.reader);
        self
    }

    /// Sets the ID and retry count of the unary request.
    pub fn for_request(mut self, request: (u64, u32)) -> Self {
        self.request = self.request.and(Some(request));
        self
    }

    /// Takes over the messages of the request's earlier retries, without claiming others. Returns whether there are
    /// any. Must precede the first claim.
    pub async fn recover(&mut self) -> Result<bool, ClaimError> {
        if self.request.is_none() {
            return Ok(false);
        }
        let claim = pb::Claim {
            max: 1,
            call: self.call_id(0),
            may_hold: true,
            ..pb::Claim::default()
        };
        let started = Instant::now();
        self.unconfirmed_claim = Some((0, started));
        self.call(Vec::new(), Some(claim), Duration::ZERO).await?;
        self.unconfirmed_claim = None;
        (self.claimed_at, self.deliverable) = (started, self.pending_max);
        self.claimed = Claimed::from_numbers(&self.last_response.claimed).into();
        Ok(!self.claimed.is_empty())
    }

    fn call_id(&self, number: u64) -> Option<pb::Call> {
        self.request.map(|(request, retry)| pb::Call { request, retry, number })
    }

    async fn call(
        &mut self,
        settled: Vec<pb::Settled>,
        claim: Option<pb::Claim>,
        wait: Duration,
    ) -> Result<(), ClaimError> {
        // A claim for zero messages assigns nothing. It only waits for messages to become available.
        let claims = claim.as_ref().is_some_and(|claim| claim.max > 0);
        let consume = pb::RelayConsume {
            unspent: self.allowed.take().unwrap_or_default(),
            standing: self.standing.clone(),
            consumer: self.consumer,
            settled,
            claim,
            wait_us: micros(wait),
            ..pb::RelayConsume::default()
        };
        self.failed_calls += 1;
        let response = self
            .broker
            .consumers()
            .consumer_request(&self.access, What::Consume(consume))
            .await?;
        self.failed_calls = 0;
        match response {
            ConsumerResponse::Consumed(consumed) => {
                self.allowed = consumed.bytes.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
                self.claim_revision = if claims { consumed.revision } else { self.claim_revision };
                self.last_response = consumed;
                Ok(())
            }
            ConsumerResponse::NoConsumer(_) => Err(ClaimError::NoConsumer),
            ConsumerResponse::Elsewhere(_)
            | ConsumerResponse::Checkpoints(_)
            | ConsumerResponse::Standby(_)
            | ConsumerResponse::Set(_)
            | ConsumerResponse::Removed(_)
            | ConsumerResponse::Consumers(_) => {
                Err(ReadError::Unreachable("another node sent an unexpected response".into()).into())
            }
        }
    }

    /// Waits up to `wait` for messages to become available, and returns whether there may be some.
    pub async fn wait(&mut self, wait: Duration) -> Result<bool, ClaimError> {
        let claim = pb::Claim {
            session: self.session,
            number: u64::MAX,
            call: self.standing.as_ref().and(self.call_id(u64::MAX)),
            ..pb::Claim::default()
        };
        self.call(Vec::new(), Some(claim), wait).await?;
        Ok(self.last_response.has_any)
    }

    /// Asks the leader to assign up to `messages` messages, waiting up to `wait`. Returns `false` if there were none.
    /// `generation` applies to exclusive consumers; see [`pb::Claim`].
    pub async fn claim(&mut self, messages: u64, generation: u64, wait: Duration) -> Result<bool, ClaimError> {
        if !self.claimed.is_empty() {
            return Ok(true);
        }
        self.claim_once(messages, generation, wait).await?;
        let is_slow = self.claimed_at.elapsed() > CLAIM_DURATION_LIMIT.max(self.ack_wait / 10);
        if is_slow && self.session != 0 && !self.claimed.is_empty() {
            self.give_back().await?;
            self.claim_once(messages, generation, wait).await?;
        }
        Ok(!self.claimed.is_empty())
    }

    async fn claim_once(&mut self, messages: u64, generation: u64, wait: Duration) -> Result<(), ClaimError> {
        if !self.unused.is_empty() {
            self.give_back().await?;
        }
        // Claim no unreadable messages, because they could count as delivered if this node stopped.
        if self.unconfirmed_claim.is_none()
            && self.last_response.revision == self.claim_revision
            && let Err(error) = self.reader.check_download()
        {
            // The call keeps the session alive, and reveals a reset.
            self.wait(Duration::ZERO).await?;
            return Err(error.into());
        }
        // A failed claim is retried with the same number, so the shard returns the same result.
        let number = self.number + 1;
        let claim = pb::Claim {
            session: self.session,
            number,
            max: if self.has_filters || self.reader.may_skip_scheduled() {
                self.window.max(messages).min(WINDOW_MAX)
            } else if self.gap >= LONG_GAP {
                messages.max(self.gap.min(WINDOW_MAX))
            } else {
                messages
            },
            takes_over: false,
            generation,
            call: self.call_id(number),
            may_hold: self.request.is_some() && self.unconfirmed_claim.is_some(),
        };
        let started = match self.unconfirmed_claim {
            Some((_, started)) if self.session != 0 => started,
            Some(_) | None => Instant::now(),
        };
        self.unconfirmed_claim = Some((generation, started));
        self.call(self.pending_reports(), Some(claim), wait).await?;
        self.unconfirmed_claim = None;
        self.clear_pending_reports();
        let waited = Duration::from_micros(self.last_response.waited_us).min(started.elapsed());
        (self.number, self.claimed_at, self.deliverable) = (number, started + waited, self.pending_max);
        self.claimed = Claimed::from_numbers(&self.last_response.claimed).into();
        Ok(())
    }

    fn pending_reports(&self) -> Vec<pb::Settled> {
        let kinds = [(SettledKind::Passed, &self.skipped), (SettledKind::Dead, &self.dead)];
        let kinds = kinds.into_iter().filter(|(_, ranges)| !ranges.is_empty());
        kinds.map(|(kind, ranges)| self.settled(kind, ranges.clone())).collect()
    }

    fn clear_pending_reports(&mut self) {
        self.skipped.clear();
        self.dead.clear();
    }

    /// Returns `true` if some assigned messages have not been sent yet and their ack wait has not expired.
    pub fn has_any(&self) -> bool {
        !self.claimed.is_empty() && !self.is_overdue()
    }

    /// Returns the number of assigned sequences that have not been read yet.
    pub fn unread(&self) -> u64 {
        self.claimed.iter().map(|run| run.count).sum()
    }

    /// Returns `true` if the next assigned messages have been delivered before.
    pub fn is_redelivery_next(&self) -> bool {
        self.claimed.front().is_some_and(|run| run.attempt > 1)
    }

    /// Returns `true` if the ack wait of the most recently assigned messages has expired.
    pub fn is_overdue(&self) -> bool {
        self.claimed_at.elapsed() >= self.ack_wait
    }

    /// Drops the assigned messages without telling the leader, which redelivers them after the ack wait.
    pub fn forget(&mut self) {
        self.claimed.clear();
    }

    /// Drops the assigned messages if their ack wait has expired, because another client may have received or
    /// acknowledged them. Call this after every await.
    pub fn forget_if_overdue(&mut self) -> bool {
        let is_overdue = self.is_overdue();
        if is_overdue {
            // The leader's timer may have started later and not have expired yet. Give the messages back before the
            // next claim, so that they are redelivered before newer messages.
            if self.session != 0 {
                self.mark_unused();
            }
            self.forget();
        }
        is_overdue
    }

    fn mark_unused(&mut self) {
        let claimed = self.claimed.drain(..);
        self.unused.extend(claimed.flat_map(|run| [run.first.get(), run.count]));
    }

    fn settled(&self, kind: SettledKind, ranges: Vec<u64>) -> pb::Settled {
        pb::Settled {
            kind: kind.into(),
            ranges,
            session: self.session,
            of_calls: self.session == 0,
            call: self.call_id(self.number),
            // Acks and dead letters apply regardless of which session holds the message. They carry the consumer's
            // revision, so that the leader can ignore them after a reset. Skipped ranges are invalidated by an edit of
            // the filters.
            revision: if matches!(kind, SettledKind::Done | SettledKind::Dead) {
                self.claim_revision
            } else if kind == SettledKind::Passed {
                self.revision
            } else {
                0
            },
            ..pb::Settled::default()
        }
    }

    /// Returns the next assigned ranges that are close enough together to be read in one pass.
    fn next_ranges(&self) -> Vec<(Sequence, Sequence)> {
        let mut ranges: Vec<(Sequence, Sequence)> = Vec::new();
        let mut attempt = None;
        for run in &self.claimed {
            let is_near = ranges
                .last()
                .is_none_or(|(_, end)| *end <= run.first && run.first.since(*end) <= GAP_MAX);
            if !is_near || attempt.is_some_and(|attempt| attempt != run.attempt) {
                break;
            }
            attempt = Some(run.attempt);
            ranges.push((run.first, run.first.plus(run.count)));
        }
        ranges
    }

    /// Records the sequences in `ranges` below `next` for which the reader delivered no message, so that the leader can
    /// mark them as finished. Sequences between the ranges are not recorded, because the client may still be processing
    /// those messages.
    fn record_skipped(&mut self, ranges: &[(Sequence, Sequence)], next: Sequence, delivered: &[(Sequence, Sequence)]) {
        let mut delivered = delivered.iter().copied().peekable();
        for (first, end) in ranges {
            let (mut at, end) = (*first, next.min(*end));
            while at < end {
                while delivered.next_if(|(_, to)| *to <= at).is_some() {}
                let (from, to) = delivered.peek().copied().unwrap_or((end, end));
                let from = from.min(end);
                if at < from {
                    self.skipped.extend([at.get(), from.since(at)]);
                }
                at = from.max(to.min(end));
            }
        }
    }

    /// Returns `true` if the bytes that the rate limit allows for the currently assigned messages are used up.
    pub fn is_spent(&self) -> bool {
        matches!(self.allowed, Some(..=0))
    }

    /// Reads the next assigned messages. Returns `None` if none are left or the rate limit allows no more.
    async fn next(&mut self, messages: u64, bytes: u64) -> Result<Option<ClaimedBatch>, ClaimError> {
        self.forget_if_overdue();
        let bytes = match self.allowed {
            Some(..=0) => return Ok(None),
            Some(allowed) => bytes.min(allowed.unsigned_abs()),
            None => bytes,
        };
        if self.deliverable == 0 {
            self.give_back().await?;
        }
        let messages = messages.min(self.deliverable);
        while let Some(run) = self.claimed.front().copied() {
            let ranges = self.next_ranges();
            let end = ranges.last().map_or(run.first, |(_, end)| *end);
            self.reader.read_ranges(&ranges);
            self.reader
                .set_download_timeout(self.scan_time_limit().saturating_sub(self.claimed_at.elapsed()));
            let step = self.reader.step(messages, bytes).await;
            let step = match step {
                Ok(step) => step,
                Err(error @ ReadError::Tier(_)) => {
                    // `next_ready` stops here, because it must not start a call.
                    tokio::task::yield_now().await;
                    // If their ack wait expired, the unread messages would count as delivered.
                    self.give_back().await?;
                    return Err(error.into());
                }
                Err(error) => {
                    let error = self.broker.replicas().record_damage(self.reader.shard(), error);
                    if matches!(error, ReadError::Unreachable(_) | ReadError::Barrier(_)) {
                        // Another replica has the messages too.
                        self.reader.switch_replica().await?;
                    }
                    return Err(error.into());
                }
            };
            if self.forget_if_overdue() {
                return Ok(None);
            }
            let next = self.reader.next().min(end);
            match step {
                Step::Deliver(delivery) => {
                    self.gap = 0;
                    self.record_skipped(&ranges, next, &delivery.ranges());
                    self.advance(ranges.len(), next);
                    if next < end {
                        self.window = if self.has_filters {
                            // Next time, claim at most twice as many sequences as this delivery covered.
                            self.window.min(next.since(run.first) * 2)
                        } else {
                            // The reader is past the scheduled messages, so stop claiming more sequences than are
                            // needed. If this node failed, messages that were claimed but not sent would count as
                            // delivered.
                            0
                        };
                    }
                    let attempt = run.attempt;
                    if self.max_deliver > 0 && attempt > self.max_deliver {
                        let dead = delivery.ranges();
                        self.dead
                            .extend(dead.iter().flat_map(|(from, to)| [from.get(), to.since(*from)]));
                        continue;
                    }
                    let delivered = delivery.ranges().iter().map(|(from, to)| to.since(*from)).sum();
                    self.deliverable = self.deliverable.saturating_sub(delivered);
                    return Ok(Some(ClaimedBatch { delivery, attempt }));
                }
                Step::Skipped | Step::Truncated { .. } => {
                    self.gap += next.get().saturating_sub(run.first.get()).min(run.count);
                    self.record_skipped(&ranges, next, &[]);
                    self.advance(ranges.len(), next);
                    if self.claimed_at.elapsed() >= self.scan_time_limit() {
                        // Report the skipped ranges before their ack wait expires.
                        self.window = (self.window / 2).max(WINDOW_MIN);
                        self.give_back().await?;
                        return Ok(None);
                    }
                    self.window = (self.window * 2).clamp(WINDOW_MIN, WINDOW_MAX);
                }
                // The replica has not yet applied all the messages that the leader assigned.
                Step::AtTail(_) => {
                    if tokio::time::timeout(CATCH_UP_TIMEOUT, self.reader.wait_for_message())
                        .await
                        .is_err()
                    {
                        self.reader.switch_replica().await?;
                    }
                }
            }
        }
        Ok(None)
    }

    /// Like [`next`](Self::next), but returns only messages that were read ahead. It never waits, so the caller cannot
    /// be cancelled while it holds unsent messages.
    fn next_ready(&mut self, messages: u64, bytes: u64) -> Result<Option<ClaimedBatch>, ClaimError> {
        let may_call_leader = self.deliverable == 0 || self.claimed_at.elapsed() >= self.scan_time_limit() / 2;
        if may_call_leader || self.allowed.is_some() || self.reader.ahead_bytes() == 0 {
            return Ok(None);
        }
        self.next(messages, bytes).now_or_never().unwrap_or(Ok(None))
    }

    fn scan_time_limit(&self) -> Duration {
        SCAN_TIME_LIMIT.min(self.ack_wait / 2)
    }

    /// Removes the sequences below `next` from the first `runs` assigned ranges, which are in ascending order.
    fn advance(&mut self, runs: usize, next: Sequence) {
        for _ in 0..runs {
            let Some(run) = self.claimed.front_mut().filter(|run| run.first < next) else {
                return;
            };
            run.count -= next.since(run.first).min(run.count);
            run.first = next;
            if run.count > 0 {
                return;
            }
            self.claimed.pop_front();
        }
    }

    /// Skips the assigned messages below `start` without reading them. Returns their ranges, which the caller must
    /// acknowledge, if `returns_ranges` is set.
    pub fn skip_below(&mut self, start: Sequence, returns_ranges: bool) -> Vec<u64> {
        let mut ranges = Vec::new();
        self.claimed.retain_mut(|run| {
            if run.first < start {
                let count = start.since(run.first).min(run.count);
                ranges.extend([run.first.get(), count]);
                (run.first, run.count) = (start, run.count - count);
            }
            run.count > 0
        });
        if !returns_ranges {
            self.skipped.append(&mut ranges);
        }
        ranges
    }

    /// Gives the unsent assigned messages back to the leader, and reports the ranges that had no matching message.
    pub async fn give_back(&mut self) -> Result<(), ClaimError> {
        let mut settled = self.pending_reports();
        // Never deliver these messages after this point, because the leader may reassign them even if its response is
        // lost. If the call fails, they are given back again before the next claim.
        self.mark_unused();
        if !self.unused.is_empty() {
            settled.push(self.settled(SettledKind::Unused, self.unused.clone()));
        }
        if !settled.is_empty() {
            let returned = self.call(settled, None, Duration::ZERO).await;
            // A unary request does not retry. It has no session ID, so a retry could take the messages away from
            // another client that has received them since.
            if returned.is_ok() || self.session == 0 {
                self.unused.clear();
            }
            returned?;
        }
        self.clear_pending_reports();
        Ok(())
    }

    /// Drops the reader's read-ahead if no messages are assigned.
    pub fn drop_read_ahead(&mut self) {
        self.reader.drop_read_ahead();
    }

    /// Acknowledges delivered messages on behalf of a consumer whose ack policy is `none`.
    pub async fn acknowledge(&mut self, ranges: Vec<u64>) -> Result<(), ClaimError> {
        let settled = self.settled(SettledKind::Done, ranges);
        let allowed = self.allowed.take();
        self.call(vec![settled], None, Duration::ZERO).await?;
        self.allowed = allowed;
        Ok(())
    }

    /// Gives all unsent assigned messages back to the leader, including any from a request whose response was lost.
    pub async fn return_unsent(&mut self) -> Result<(), ClaimError> {
        if let Some((generation, _)) = self.unconfirmed_claim {
            // Repeat the claim to learn its result.
            self.claim_once(1, generation, Duration::ZERO).await?;
        }
        self.give_back().await
    }

    /// Tells the leader that the session has ended. `kinds` says how it ended; see [`pb::Settled`]. `received` is a
    /// message that the application is known to have received.
    pub async fn end(&mut self, kinds: &[SettledKind], received: Option<u64>) -> Result<(), ClaimError> {
        self.return_unsent().await?;
        let ranges = received.map_or_else(Vec::new, |sequence| vec![sequence, 1]);
        let settled = kinds.iter().map(|kind| self.settled(*kind, ranges.clone())).collect();
        self.call(settled, None, Duration::ZERO).await
    }
}
