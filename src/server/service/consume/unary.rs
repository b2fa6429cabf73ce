//! Commits acks and claims messages without a session, for `Settle` and `Pull`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use futures_util::future::{select_all, try_join_all};
use prost::{Message, length_delimiter_len};
use tokio::time::Instant;

use super::DeliveryHandler;
use super::claimer::{ClaimError, ClaimedBatch, Claimer, Page, ack_wait, ranges_of};
use super::session::resume;
use super::{ResolvedConsumer, not_found};
use crate::access::Rate;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::base::tasks::Tasks;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::model::Sequence;
use crate::model::limits::DEAD_REASON_BYTES_MAX;
use crate::outgoing::RESPONSE_BYTES_MAX;
use crate::read::decode::Format;
use crate::read::message_of;
use crate::wire::consumer_spec::retry_delay_us;
use crate::wire::internal as pb;
use crate::wire::settled::{CALL_WEIGHT_MAX, ITEM_WEIGHT_MIN, weight};
use crate::wire::v1::{self, AckKind, AckPolicy, ConsumerSharing};
use crate::{RequestContext, ServiceError, drained};
use pb::SettledKind;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;

const MESSAGES_MAX: u32 = 1_000;
const DEFAULT_BYTES: usize = 1 << 20;
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// Duration of one long poll to a leader.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a request without messages waits for a shard that cannot tell yet whether it has any.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which such a shard is asked again.
const SHARD_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size of a response without its messages.
const OVERHEAD: usize = 1 << 10;

/// Validates a client's acks, and groups them by shard in the form that the leaders accept.
pub(super) fn acks_by_shard(
    acks: Vec<v1::Ack>,
    shards: usize,
) -> Result<BTreeMap<u32, Vec<pb::Settled>>, ServiceError> {
    let mut by_shard: BTreeMap<u32, Vec<pb::Settled>> = BTreeMap::new();
    for ack in acks {
        let bad = |why: String| Err(ServiceError::new(reason::BAD_REQUEST, why));
        let kind = match AckKind::try_from(ack.kind) {
            Ok(AckKind::Unspecified) if ack.delay_us > 0 || !ack.reason.is_empty() => {
                return bad("an ack with a delay or a reason needs a `kind`, such as ACK_KIND_RETURN".to_owned());
            }
            Ok(AckKind::Unspecified | AckKind::Done) => SettledKind::Done,
            Ok(AckKind::Return) => SettledKind::Returned,
            Ok(AckKind::InProgress) => SettledKind::InProgress,
            Ok(AckKind::Dead) => SettledKind::Dead,
            Ok(AckKind::Unused) => SettledKind::Unused,
            Err(_) => return bad(format!("unknown ack kind {}", ack.kind)),
        };
        if ack.shard as usize >= shards || ack.sequence == 0 {
            return bad(format!("there is no message {} in shard {}", ack.sequence, ack.shard));
        }
        // An ack or a dead letter applies regardless of which session holds the message now.
        let (session, attempt) = match kind {
            SettledKind::Dead | SettledKind::Done => (0, 0),
            SettledKind::Returned | SettledKind::InProgress | SettledKind::Unused => (ack.session, ack.attempt),
            // Clients cannot send these kinds.
            SettledKind::Unspecified
            | SettledKind::Ended
            | SettledKind::Left
            | SettledKind::Dropped
            | SettledKind::Passed
            | SettledKind::Revived => (0, 0),
        };
        let mut reason = if matches!(kind, SettledKind::Dead | SettledKind::Returned) {
            ack.reason
        } else {
            String::new()
        };
        // Truncate an overlong dead-letter reason. Rejecting it would end the session and cause a redelivery.
        reason.truncate(reason.floor_char_boundary(DEAD_REASON_BYTES_MAX));
        let settled = by_shard.entry(ack.shard).or_default();
        // Stop early, because an item takes far more memory than its weight.
        if settled.len() as u64 * ITEM_WEIGHT_MIN > CALL_WEIGHT_MAX {
            return Err(too_many_acks(ack.shard));
        }
        let range = [ack.sequence, ack.count.max(1)];
        match settled
            .last_mut()
            .filter(|last| last.kind() == kind && last.delay_us == ack.delay_us)
            .filter(|last| (last.session, last.attempt) == (session, attempt) && last.reason == reason)
        {
            Some(last) => match last.ranges.last_chunk_mut::<2>() {
                Some([first, count]) if first.checked_add(*count) == Some(ack.sequence) => {
                    *count = count.saturating_add(range[1]);
                }
                Some(_) | None => last.ranges.extend(range),
            },
            None => settled.push(pb::Settled {
                kind: kind.into(),
                ranges: range.to_vec(),
                delay_us: ack.delay_us,
                session,
                attempt,
                reason,
                ..pb::Settled::default()
            }),
        }
    }
    if let Some((shard, _)) = by_shard.iter().find(|(_, settled)| weight(settled) > CALL_WEIGHT_MAX) {
        return Err(too_many_acks(*shard));
    }
    Ok(by_shard)
}

fn too_many_acks(shard: u32) -> ServiceError {
    let why = format!("too many acks for shard {shard} in one call or frame: send fewer at a time");
    ServiceError::new(reason::BAD_REQUEST, why)
}

impl ResolvedConsumer {
    /// Returns whether a shard has reported an edit of the filters since the lookup. The client must then send a new
    /// request, for which its grants are checked again.
    fn has_stale_filters(&self, claimer: &Claimer) -> bool {
        claimer.last_response.filter_revision > self.record.filter_revision
    }

    pub(super) fn claim_error(&self, error: ClaimError) -> ServiceError {
        match error {
            ClaimError::NoConsumer => not_found(&self.stream, &self.spec().name),
            ClaimError::Read(error) => error.into(),
        }
    }

    /// Converts an error from one shard. Only the stream's first shard is authoritative for whether the consumer
    /// exists; the other shards may lag behind it.
    pub(super) fn shard_claim_error(&self, shard: u32, error: ClaimError) -> ServiceError {
        match error {
            ClaimError::NoConsumer if shard > 0 => ServiceError::new(
                reason::NOT_READY,
                format!("shard {shard} does not have the consumer or its latest change yet"),
            ),
            error @ (ClaimError::NoConsumer | ClaimError::Read(_)) => self.claim_error(error),
        }
    }
}

/// Time that a request keeps collecting messages after it has received its first message.
const FILL_TIMEOUT: Duration = Duration::from_secs(1);

/// The identity of a `Pull` request, and the size of its tokens.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub id: u64,
    pub retry: u32,
    /// Space to reserve for each message's ack token.
    pub token_bytes: usize,
}

/// A shard's response to a request for messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// The page has every message that fits and that the shard can deliver.
    Complete,
    /// The shard may have further messages. It is not ready, or its scan for the filters is unfinished.
    Pending,
}

/// A `Pull` response under construction.
struct Response<'a> {
    spec: &'a v1::ConsumerSpec,
    /// Whether the page takes only the messages of the request's earlier retries.
    is_recovering: bool,
    /// The consumer's revision when the first message was claimed.
    revision: Option<u64>,
    /// The time and the revision of the claim whose messages are being added.
    claim: (Instant, u64),
    deliveries: Vec<v1::Delivery>,
    /// Time at which the leader assigned the page's first message, which starts that message's ack wait.
    claimed_at: Option<Instant>,
    /// Time after `claimed_at` at which the page is closed.
    fill_timeout: Duration,
    messages_max: usize,
    bytes_left: usize,
    is_full: bool,
}

impl Response<'_> {
    fn left(&self) -> u64 {
        let is_over = self.claimed_at.is_some_and(|at| at.elapsed() >= self.fill_timeout);
        if self.is_full || is_over {
            0
        } else {
            (self.messages_max - self.deliveries.len()) as u64
        }
    }
}

impl Page for Response<'_> {
    fn is_empty(&self) -> bool {
        self.deliveries.is_empty()
    }

    fn room(&self, _: &Claimer) -> (u64, u64) {
        (self.left(), self.bytes_left as u64)
    }

    fn seal(&mut self) {
        self.is_full = true;
    }

    fn add(&mut self, shard: u32, taken: ClaimedBatch) -> Result<(u64, Option<Sequence>), ReadError> {
        let (spec, before) = (self.spec, self.bytes_left);
        for (sequence, mut record) in taken.delivery.records()? {
            if spec.headers_only {
                record.payload = bytes::Bytes::new();
            }
            let delivery = v1::Delivery {
                message: Some(message_of(shard, sequence, taken.delivery.append_time, record)),
                attempt: taken.attempt,
                reason: String::new(),
                retry_delay_us: Some(retry_delay_us(spec, taken.attempt)),
            };
            let bytes = delivery.encoded_len();
            let bytes = 1 + length_delimiter_len(bytes) + bytes;
            if bytes > self.bytes_left && !self.deliveries.is_empty() {
                self.is_full = true;
                return Ok(((before - self.bytes_left) as u64, Some(sequence)));
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.deliveries.push(delivery);
            self.claimed_at.get_or_insert(self.claim.0);
            self.revision.get_or_insert(self.claim.1);
        }
        Ok(((before - self.bytes_left) as u64, None))
    }
}

/// The per-shard state of one `Pull` request. Dropping it gives the unsent assigned messages back to the leaders,
/// even if the client cancelled the request.
struct Claimers<'a> {
    all: Vec<Claimer>,
    tasks: &'a Tasks,
}

impl Drop for Claimers<'_> {
    fn drop(&mut self) {
        for mut claimer in std::mem::take(&mut self.all).into_iter().filter(Claimer::has_any) {
            self.tasks.spawn(
                "return undelivered messages",
                async move { drop(claimer.give_back().await) },
            );
        }
    }
}

impl DeliveryHandler {
    /// Commits acks. They are durable when this returns. Returns the consumer's next sequence in each of their shards,
    /// or `None` if a concurrent reset has voided them.
    pub(super) async fn commit_acks(
        &self,
        resolved: &ResolvedConsumer,
        settled: BTreeMap<u32, Vec<pb::Settled>>,
    ) -> Result<Option<BTreeMap<u32, u64>>, ServiceError> {
        let revision = resolved.record.revision;
        let calls = settled.into_iter().filter_map(|(shard, mut settled)| {
            settled.iter_mut().for_each(|one| one.revision = revision);
            let access = resolved.shards.get(shard as usize)?;
            let consume = pb::RelayConsume {
                consumer: resolved.record.id,
                settled,
                ..pb::RelayConsume::default()
            };
            Some(
                self.broker
                    .consumers()
                    .consumer_request(access, What::Consume(consume))
                    .map_ok(move |answer| (shard, answer)),
            )
        });
        let (mut next, mut is_changed) = (BTreeMap::new(), false);
        for (shard, response) in try_join_all(calls).await? {
            let ConsumerResponse::Consumed(consumed) = response else {
                return Err(resolved.shard_claim_error(shard, ClaimError::NoConsumer));
            };
            is_changed |= consumed.revision > revision;
            next.insert(shard, consumed.next);
        }
        if is_changed {
            let (stream, name) = (&resolved.stream.spec, resolved.spec().name);
            let now = self
                .directory
                .consumer(&stream.namespace, &stream.name, &name)
                .await?
                .record;
            if now.id != resolved.record.id || now.reset_revision > revision {
                return Ok(None);
            }
        }
        Ok(Some(next))
    }

    /// Returns the next messages, still without their ack tokens.
    pub(super) async fn serve_call(
        &self,
        context: &RequestContext,
        request: &v1::PullRequest,
        call: Call,
    ) -> Result<(v1::PullResponse, Option<BytePermit>), ServiceError> {
        let permission = context.consumer_lookup(&request.namespace, &request.stream, &request.consumer);
        self.admission.ensure_accepting(context, permission)?;
        if request.max_messages > MESSAGES_MAX {
            let what = format!("max_messages must be 0 to {MESSAGES_MAX}, not {}", request.max_messages);
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        let resolved = resume::resolve_call(self, request).await?;
        context.require(resolved.consume_permission())?;
        let spec = resolved.spec();
        if matches!(spec.sharing(), ConsumerSharing::Exclusive | ConsumerSharing::Keyed) {
            let what = "an exclusive or keyed consumer delivers to sessions only; use a shared consumer, a \
                        client library or DecodedService.ConsumeSession";
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        self.resolver.check_current(&resolved.stream)?;
        self.directory.check_delivers(&resolved)?;
        let mut response = resume::empty_response(self, &resolved, &request.resume_token).await;
        context.check_rate(Rate::Read)?;
        let shards = resolved.shards.len();
        let claimer = |access: &ShardAccess| {
            let claimer = Claimer::new(&self.broker, access.clone(), &resolved.record, 0);
            claimer.map(|claimer| {
                claimer
                    .share_read_ahead(shards)
                    .in_format(Format::Decoded)
                    .for_request((call.id, call.retry))
            })
        };
        let mut claimers = Claimers {
            all: resolved.shards.iter().map(claimer).collect::<Result<_, _>>()?,
            tasks: &self.admission.tasks,
        };
        let claimers = &mut claimers.all;
        // Start at a random shard, for fairness.
        let turn = rand::random_range(0..claimers.len().max(1));
        claimers.rotate_left(turn);
        let until = Instant::now() + Duration::from_micros(request.wait_us).min(WAIT_LIMIT);
        let bytes_max = match request.max_bytes {
            0 => DEFAULT_BYTES,
            bytes => bytes as usize,
        };
        // After a failover, a token also takes up to three characters for each shard.
        let token_bytes = call.token_bytes + 3 * shards;
        let messages_max = request.max_messages.max(1) as usize;
        let tokens_max = token_bytes * messages_max;
        let mut page = Response {
            spec: &spec,
            claim: (Instant::now(), 0),
            is_recovering: call.retry > 0,
            revision: None,
            deliveries: Vec::new(),
            fill_timeout: FILL_TIMEOUT.min(ack_wait(&spec) / 4),
            claimed_at: None,
            messages_max,
            bytes_left: bytes_max.min(RESPONSE_BYTES_MAX.saturating_sub(OVERHEAD + tokens_max)),
            is_full: false,
        };
        let ack_wait = ack_wait(&spec);
        let pending_until = until.max(Instant::now() + SHARD_TIMEOUT);
        // The tail of each shard when it first assigned messages. A scan is complete there, even if the shard keeps growing.
        let mut tails = vec![None; shards];
        let mut memory;
        loop {
            // Reserve memory before claiming messages. If the reservation failed afterwards and the messages could not
            // be given back, they would count as delivered.
            memory = Some(self.admission.reserve_memory(page.bytes_left)?);
            let (mut failed, mut pending) = (None, None);
            for (claimer, tail) in claimers.iter_mut().zip(&mut tails) {
                // A leaderless shard must not use up the ack wait of messages from other shards.
                let used = page.claimed_at.map(|at| at.elapsed());
                let left = used.map(|used| (ack_wait / 2).saturating_sub(used));
                let filling = self.fill(&mut page, claimer, &resolved, tail);
                match tokio::time::timeout(left.unwrap_or(Duration::MAX), filling).await {
                    Ok(Ok(Answer::Complete)) => {}
                    Ok(Ok(Answer::Pending)) => pending = Some(claimer.access.place.index),
                    Ok(Err(error)) => {
                        // If this fails too, the messages are redelivered after the ack wait.
                        let _ = claimer.give_back().await;
                        failed = Some(resolved.shard_claim_error(claimer.access.place.index, error));
                    }
                    Err(_) => {
                        // The shard may have assigned messages that it was too slow to read.
                        let _ = tokio::time::timeout(ack_wait / 4, claimer.give_back()).await;
                        break;
                    }
                }
            }
            if std::mem::take(&mut page.is_recovering) && page.deliveries.is_empty() {
                drop(memory.take());
                continue;
            }
            if page.deliveries.is_empty()
                && let Some(error) = failed
            {
                return Err(error);
            }
            let left = until.saturating_duration_since(Instant::now());
            let mut draining = self.admission.draining.clone();
            let is_stale = claimers.iter().any(|claimer| resolved.has_stale_filters(claimer));
            let must_return = is_stale || *draining.borrow();
            if !page.deliveries.is_empty() || (pending.is_none() && (left.is_zero() || must_return)) {
                break;
            }
            drop(memory.take());
            if let Some(shard) = pending {
                if must_return || Instant::now() >= pending_until {
                    let why = format!("shard {shard} cannot tell yet whether it has messages for the consumer");
                    return Err(ServiceError::new(reason::NOT_READY, why));
                }
                tokio::time::sleep(SHARD_POLL_INTERVAL).await;
                context.require(resolved.consume_permission())?;
                continue;
            }
            let waits = claimers.iter_mut().map(|claimer| {
                let (resolved, shard) = (&resolved, claimer.access.place.index);
                Box::pin(
                    claimer
                        .wait(left.min(POLL_TIMEOUT))
                        .map_err(move |error| resolved.shard_claim_error(shard, error)),
                )
            });
            context.keep(resolved.consume_permission());
            tokio::select! {
                biased;
                error = context.revoked() => return Err(error),
                (waited, ..) = select_all(waits) => drop(waited?),
                error = self.resolver.taken_over(&resolved.stream) => return Err(error),
                () = drained(&mut draining) => {}
            }
        }
        if page.claimed_at.is_some_and(|at| at.elapsed() >= ack_wait) {
            // Another client may have received and acknowledged these messages.
            let why = "the consumer's ack wait expired while its messages were being read";
            return Err(ServiceError::new(reason::NOT_READY, why));
        }
        // The consumer may have been reset during the wait.
        if let Some((mut token, revision)) = resume::decode(&response.resume_token)?.zip(page.revision) {
            token.revision = revision;
            response.resume_token = token.encode_to_vec().into();
        }
        response.behind = claimers
            .iter()
            .map(|claimer| &claimer.last_response)
            .map(|last| last.tail.saturating_sub(last.next + last.unused))
            .sum();
        response.messages = Vec::from_iter(page.deliveries.into_iter().map(|delivery| v1::PulledMessage {
            delivery: Some(delivery),
            ack_token: String::new(),
        }));
        if let Some(memory) = &mut memory {
            let bytes = response.encoded_len();
            if let Err(error) = self
                .admission
                .resize_permit(memory, bytes + token_bytes * response.messages.len())
            {
                for claimer in claimers.iter_mut() {
                    claimer.end_page(0);
                    // If this fails too, the messages are redelivered after the ack wait.
                    let _ = claimer.give_back().await;
                }
                return Err(error);
            }
            self.broker
                .metrics()
                .record_read(response.messages.len() as u64, bytes as u64);
            context.charge(Rate::Read, bytes as u64);
        }
        // Acknowledge last, because the request must not fail afterwards.
        for claimer in claimers.iter_mut() {
            let delivered = claimer.end_page(u64::MAX);
            if spec.ack() == AckPolicy::None && !delivered.is_empty() {
                // If this fails, the messages may be redelivered.
                let _ = claimer.acknowledge(ranges_of(&delivered)).await;
            }
        }
        Ok((response, memory))
    }

    /// Adds the messages of one shard to the page. `first_tail` keeps the shard's tail between the calls of a request.
    async fn fill(
        &self,
        page: &mut Response<'_>,
        claimer: &mut Claimer,
        resolved: &ResolvedConsumer,
        first_tail: &mut Option<u64>,
    ) -> Result<Answer, ClaimError> {
        if page.is_recovering && !claimer.recover().await? {
            return Ok(Answer::Pending);
        }
        let (started, mut answer) = (Instant::now(), Answer::Complete);
        while page.left() > 0
            && !claimer.is_spent()
            && (!page.is_recovering || claimer.has_any())
            && claimer.claim(page.left(), 0, Duration::ZERO).await?
        {
            let tail = *first_tail.get_or_insert(claimer.last_response.tail);
            let is_backlog = claimer.last_response.claimed.first().is_some_and(|first| *first < tail);
            if resolved.has_stale_filters(claimer) || claimer.is_behind(&resolved.record) {
                answer = Answer::Pending;
                break;
            }
            // One token covers the page, so a reset must not lie between its messages.
            let is_changed = |revision: u64| {
                revision.max(resolved.record.revision) != claimer.claim_revision.max(resolved.record.revision)
            };
            if page.revision.is_some_and(is_changed) {
                break;
            }
            page.claim = (claimer.claimed_at.into(), claimer.claim_revision);
            if !claimer.fill(page).await? {
                break;
            }
            // Limit the time, so that a busy shard without matches does not starve the others.
            if started.elapsed() >= FILL_TIMEOUT {
                if is_backlog {
                    answer = Answer::Pending;
                }
                break;
            }
        }
        claimer.give_back().await?;
        Ok(if claimer.is_ready(&resolved.record) {
            answer
        } else {
            Answer::Pending
        })
    }
}
