//! Requests the messages of one shard from its leader, and sends them to the session's client.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use prost::Message;
use tokio::sync::Mutex;

use super::isolation::Permit;
use super::{CHANGED, End, FAILED_CALLS_MAX, OUT_OF_REACH, Out, RETRY_DELAY, Session, TAKEN_AWAY, response};
use crate::access::Rate;
use crate::base::RetryClass;
use crate::broker::consume::{key_of, silence_timeout};
use crate::broker::error::ReadError;
use crate::broker::read::reader::Delivery;
use crate::consume::claimer::{ClaimError, ClaimedBatch, Claimer, Page, claim_wait, ranges_of};
use crate::consume::headers_only::without_payloads;
use crate::machine::consumer::ack_wait_us;
use crate::model::{Sequence, micros};
use crate::read::session::frame_of;
use crate::wire::consumer_spec::retry_delay_us;
use crate::wire::internal as pb;
use crate::wire::v1::{self, AckPolicy, ConsumerSharing};

/// Duration of one long poll to a leader.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between attempts to acquire an exclusive consumer, or to use a shard that has not yet applied a change to
/// the consumer.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a session contacts the shard leaders while it waits for its client, so that they do not consider
/// it lost.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// Time that a request for messages waits at the leader, which saves a round trip if a message arrives soon. It is
/// short, because the request holds client credit that another shard could use.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(20);
/// Upper bound on the size of a frame without its batch.
const FRAME_OVERHEAD: usize = 6;
/// Maximum number of frames that are queued together.
const PAGE_FRAMES_MAX: usize = 256;

/// Frames that are queued together.
struct Frames<'a> {
    session: &'a Session,
    frames: Vec<v1::ConsumeBatch>,
    messages: u64,
    messages_max: u64,
    batch_bytes: u64,
    frame_bytes: u64,
    frame_bytes_max: u64,
}

impl Page for Frames<'_> {
    // The session must not be cancelled while it holds unsent messages.
    const MAY_WAIT: bool = false;

    fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    fn room(&self, _: &Claimer) -> (u64, u64) {
        // Stop at half of the limit, so that large batches are not sliced to fill the page.
        if self.frames.len() >= PAGE_FRAMES_MAX || (!self.is_empty() && self.frame_bytes >= self.frame_bytes_max / 2) {
            return (0, 0);
        }
        (
            self.messages_max.saturating_sub(self.messages),
            self.frame_bytes_max - self.frame_bytes,
        )
    }

    fn add(&mut self, shard: u32, batch: ClaimedBatch) -> Result<(u64, Option<Sequence>), ReadError> {
        let (ClaimedBatch { mut delivery, attempt }, spec) = (batch, &self.session.spec);
        if spec.headers_only {
            delivery = without_payloads(delivery)?;
        }
        let bytes = delivery.batch.len() as u64;
        self.messages += delivery.messages;
        self.batch_bytes += bytes;
        let frame = v1::ConsumeBatch {
            keys: self.session.keys_of(&delivery)?,
            retry_delay_us: Some(retry_delay_us(spec, attempt)),
            batch: Some(frame_of(shard, delivery, bytes::Bytes::new())),
            attempt,
            age_us: u64::MAX,
        };
        self.frame_bytes += (frame.encoded_len() + FRAME_OVERHEAD) as u64;
        self.frames.push(frame);
        Ok((bytes, None))
    }
}

impl Session {
    /// Delivers the messages of one shard.
    pub(super) async fn deliver(&self, shard: usize, claimer: &Mutex<Claimer>) -> End {
        let mut claimer = claimer.lock().await;
        loop {
            let mut credit = v1::ReadCredit::default();
            let end = self.deliver_from(shard, &mut claimer, &mut credit).await;
            self.grant_back(credit.messages);
            self.idleness.set(shard, false);
            match end {
                Ok(end) => return end,
                Err(ClaimError::Read(error)) if error.is_standby() => return End::Rejected(error.into()),
                Err(ClaimError::Read(_))
                    if claimer.failed_calls >= FAILED_CALLS_MAX && !self.other_addresses().is_empty() =>
                {
                    return End::GoAway(OUT_OF_REACH);
                }
                // The other shards continue while this one has no leader, or waits for an object.
                Err(ClaimError::Read(error))
                    if matches!(error, ReadError::Tier(_)) || error.retry_class() == RetryClass::DidNotHappen =>
                {
                    tracing::debug!(shard, %error, "a consumer's shard cannot be served now");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                // Only the first shard is authoritative for whether the consumer exists. This shard may be lagging, and
                // catches up soon.
                Err(ClaimError::NoConsumer) if shard > 0 => tokio::time::sleep(RECHECK_INTERVAL).await,
                Err(error) => return self.consumer.claim_error(error).into(),
            }
        }
    }

    /// Runs the delivery loop of one shard. On return, `credit` holds the credit that was taken but not used.
    async fn deliver_from(
        &self,
        shard: usize,
        claimer: &mut Claimer,
        credit: &mut v1::ReadCredit,
    ) -> Result<End, ClaimError> {
        let is_exclusive = self.spec.sharing() == ConsumerSharing::Exclusive;
        let shards = self.consumer.shards.len() as u64;
        let (mut has_none, mut isolate) = (false, false);
        loop {
            // A claim waits only after an empty one, which shows that the shard is idle.
            let may_wait = has_none && shards == 1 && !claimer.last_response.has_ranks;
            let wait = if may_wait { claim_wait(&self.spec) } else { None };
            if has_none {
                claimer.drop_read_ahead();
            }
            // Wait for messages without holding credit that another shard could use.
            if has_none && wait.is_none() && self.credit.messages() > 0 {
                self.update_standing(claimer);
                let has_any = claimer.wait(POLL_TIMEOUT).await?;
                if let Some(end) = self.end_reason(claimer) {
                    return Ok(end);
                }
                self.idleness.set(shard, !has_any && self.is_ready(claimer));
                if !has_any {
                    continue;
                }
            }
            let generation = if is_exclusive && shard > 0 {
                // Until then, the first shard responds for this one.
                self.while_idle(shard, self.wait_for_generation()).await
            } else {
                0
            };
            let take_credit = async {
                self.context.throttle(Rate::Read).await;
                let mut credit = self.credit.take(shards).await;
                if self.spec.strict_order {
                    self.grant_back(std::mem::replace(&mut credit.messages, 1) - 1);
                }
                credit.bytes = credit.bytes.min(self.context.burst(Rate::Read).div_ceil(shards));
                credit
            };
            *credit = match self.keep_alive(claimer, take_credit).await? {
                Ok(credit) => credit,
                Err(end) => return Ok(end),
            };
            let permit = match &self.isolation {
                Some(isolation) => match self
                    .keep_alive(claimer, self.while_idle(shard, isolation.permit(isolate)))
                    .await?
                {
                    Ok(permit) => Some(permit),
                    Err(end) => return Ok(end),
                },
                None => None,
            };
            self.update_standing(claimer);
            let has_some = {
                let state = &self.shard_states[shard];
                let _unused = state.unused.lock().await;
                match wait {
                    Some(wait) => {
                        claimer
                            .claim_until(credit.messages, wait.min(POLL_TIMEOUT), state.withdraw.notified())
                            .await?
                    }
                    // Another shard may need the credit that this request holds.
                    None if shards > 1 && self.credit.messages() < shards => {
                        claimer.claim(credit.messages, generation, Duration::ZERO).await?
                    }
                    None => claimer.claim(credit.messages, generation, CLAIM_TIMEOUT).await?,
                }
            };
            if let Some(end) = self.end_reason(claimer) {
                return Ok(end);
            }
            self.idleness.set(shard, !has_some && self.is_ready(claimer));
            if self.is_behind(claimer) {
                claimer.give_back().await?;
                drop(permit);
                self.grant_back(std::mem::take(credit).messages);
                tokio::time::sleep(RECHECK_INTERVAL).await;
                continue;
            }
            if is_exclusive && shard == 0 {
                let is_ours = claimer.last_response.holder == self.id;
                let held = if is_ours { claimer.last_response.generation } else { 0 };
                if self.generation.send_replace(held) == 0 && is_ours {
                    (1..self.consumer.shards.len()).for_each(|other| self.idleness.set(other, false));
                }
                if !is_ours {
                    claimer.forget();
                    drop(permit);
                    self.grant_back(std::mem::take(credit).messages);
                    tokio::time::sleep(RECHECK_INTERVAL).await;
                    continue;
                }
            }
            if is_exclusive && claimer.last_response.generation > generation && shard > 0 {
                // Another session holds the consumer or is about to. The first shard's loop ends this session.
                claimer.forget();
                drop(permit);
                self.grant_back(std::mem::take(credit).messages);
                tokio::time::sleep(RECHECK_INTERVAL).await;
                continue;
            }
            has_none = !has_some;
            isolate = has_some && claimer.last_response.isolate && permit.is_some();
            if isolate {
                // A suspected poison message must be sent alone, which needs an exclusive permit. Without that permit,
                // give the claimed messages back and claim them again with one.
                let messages = u64::from(permit.as_ref().is_some_and(Permit::is_exclusive));
                self.grant_back(std::mem::replace(&mut credit.messages, messages) - messages);
            }
            if has_some && !self.send_claimed(claimer, credit).await? {
                return Ok(End::Disconnected);
            }
            self.grant_back(std::mem::take(credit).messages);
            if let Some(permit) = permit.filter(|permit| isolate && permit.is_exclusive())
                && let Err(end) = self
                    .keep_alive(claimer, self.while_idle(shard, permit.release_when_settled()))
                    .await?
            {
                return Ok(end);
            }
        }
    }

    /// Returns `true` if a shard is missing a reset, a pause or new filters that
    /// the stream's first shard has applied.
    fn is_behind(&self, claimer: &Claimer) -> bool {
        let (consumer, clock) = (&self.consumer.record, self.handler.broker.clock());
        let is_paused = self.spec.paused_until_us.is_some_and(|until| clock.now_us() < until);
        claimer.is_behind(consumer) || (is_paused && claimer.last_response.revision < consumer.revision)
    }

    /// Returns whether an empty response of the shard means that it has no message to deliver.
    fn is_ready(&self, claimer: &Claimer) -> bool {
        claimer.is_ready(&self.consumer.record) && !self.is_behind(claimer)
    }

    /// Counts a shard as idle while it waits for something that the session's client or another client must do first.
    async fn while_idle<T>(&self, shard: usize, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        if let Some(output) = (&mut future).now_or_never() {
            return output;
        }
        self.idleness.set(shard, true);
        let output = future.await;
        self.idleness.set(shard, false);
        output
    }

    /// Returns the ordering key of each message, for a keyed consumer.
    fn keys_of(&self, delivery: &Delivery) -> Result<Vec<u32>, ReadError> {
        let mut keys = Vec::new();
        if self.spec.sharing() == ConsumerSharing::Keyed {
            let partitioning = &self.consumer.stream.partitioning;
            delivery.visit(|_, record| keys.push(key_of(partitioning, record.subject, record.key)))?;
        }
        Ok(keys)
    }

    /// Returns the reason to end the session, if the leader's last response shows one.
    fn end_reason(&self, claimer: &Claimer) -> Option<End> {
        if self.spec.sharing() == ConsumerSharing::Exclusive && self.has_lost_exclusive(claimer) {
            return Some(End::GoAway(TAKEN_AWAY));
        }
        (claimer.last_response.revision > self.consumer.record.revision).then_some(End::GoAway(CHANGED))
    }

    /// Returns `true` if the session no longer holds an exclusive consumer that it held before. Every shard is checked,
    /// because a delayed release may be visible in only one of them.
    fn has_lost_exclusive(&self, claimer: &Claimer) -> bool {
        let (known, response) = (*self.generation.borrow(), &claimer.last_response);
        let is_others = claimer.access.place.index == 0 && response.holder != self.id;
        // A newer generation means that the consumer was released, even if it has been reacquired since. An older
        // generation is ignored, because it may come from a former leader.
        known > 0 && (response.generation > known || (response.generation == known && is_others))
    }

    fn update_standing(&self, claimer: &mut Claimer) {
        let credit = self.credit.messages();
        claimer.standing = Some(pb::Standing {
            credit,
            ..self.standing.clone()
        });
    }

    /// Waits for `future` while calling the leader regularly, so that the session is not considered lost.
    async fn keep_alive<T>(
        &self,
        claimer: &mut Claimer,
        future: impl Future<Output = T>,
    ) -> Result<Result<T, End>, ClaimError> {
        let mut future = Box::pin(future);
        let interval =
            silence_timeout(&self.spec).map_or(KEEPALIVE_INTERVAL, |timeout| KEEPALIVE_INTERVAL.min(timeout / 2));
        // Tell the leader immediately that the client's credit is exhausted, because sessions of lower priority receive
        // no messages until then.
        let mut pause = if claimer.last_response.has_ranks {
            Duration::ZERO
        } else {
            interval
        };
        loop {
            tokio::select! {
                biased;
                output = &mut future => return Ok(Ok(output)),
                () = tokio::time::sleep(pause) => {
                    claimer.drop_read_ahead();
                    self.update_standing(claimer);
                    claimer.wait(Duration::ZERO).await?;
                    if let Some(end) = self.end_reason(claimer) {
                        return Ok(Err(end));
                    }
                    pause = interval;
                }
            }
        }
    }

    async fn wait_for_generation(&self) -> u64 {
        let mut generation = self.generation.subscribe();
        let known = generation.wait_for(|generation| *generation > 0).await;
        known.map_or(0, |generation| *generation)
    }

    fn grant_back(&self, messages: u64) {
        if messages > 0 {
            self.credit.grant(v1::ReadCredit { messages, bytes: 0 });
        }
    }

    /// Sends as many of the assigned messages as the client's credit allows, and gives the rest back to the leader.
    /// Returns `false` if the client has disconnected.
    async fn send_claimed(&self, claimer: &mut Claimer, credit: &mut v1::ReadCredit) -> Result<bool, ClaimError> {
        let metrics = self.handler.broker.metrics();
        let state = &self.shard_states[claimer.access.place.index as usize];
        while credit.messages > 0 && credit.bytes > 0 && !self.credit.is_stopped() {
            let Ok(permit) = self.output.reserve().await else {
                return Ok(false);
            };
            let mut page = Frames {
                session: self,
                frames: Vec::new(),
                messages: 0,
                messages_max: credit.messages,
                batch_bytes: 0,
                frame_bytes: 0,
                frame_bytes_max: credit.bytes.min(permit.bytes()).min(self.format.batch_bytes_max()),
            };
            if let Err(error) = claimer.fill(&mut page).await {
                claimer.put_page_back();
                return Err(error);
            }
            if page.frames.is_empty() {
                break;
            }
            let (count, size) = (page.messages, page.batch_bytes);
            let Ok(permit) = self.output.fit(permit, page.frame_bytes as usize).await else {
                return Ok(false);
            };
            let sending = state.sending.lock().await;
            if claimer.is_overdue() || self.credit.is_stopped() || state.has_new_nak.swap(false, Ordering::Relaxed) {
                claimer.put_page_back();
                claimer.forget_if_overdue();
                break;
            }
            credit.messages = credit.messages.saturating_sub(count);
            credit.bytes = credit.bytes.saturating_sub(size);
            self.credit.spend_bytes(size);
            self.context.charge_session(Rate::Read, size);
            metrics.record_read(count, size);
            let age_us = micros(claimer.claimed_at.elapsed());
            let sent = claimer.end_page(u64::MAX);
            for run in &sent {
                let range = [(run.first, run.first.plus(run.count))];
                let sequences = run.first.get()..run.first.get() + run.count;
                if self.spec.ack() == AckPolicy::All {
                    state.sent.lock().add(&range);
                }
                if self.spec.ack() != AckPolicy::None {
                    let ack_wait = Duration::from_micros(ack_wait_us(&self.spec, run.attempt));
                    self.held.sent(claimer.access.place.index, sequences.clone(), ack_wait);
                }
                state.delivered.lock().add(sequences);
            }
            let frames = page.frames.into_iter();
            let frames =
                Vec::from_iter(frames.map(|batch| Ok(response(Out::Batch(v1::ConsumeBatch { age_us, ..batch })))));
            if self.output.send_all(frames, Some(permit)).await.is_err() {
                return Ok(false);
            }
            drop(sending);
            if self.spec.ack() == AckPolicy::None && !sent.is_empty() {
                claimer.acknowledge(ranges_of(&sent)).await?;
            }
        }
        claimer.give_back().await?;
        Ok(true)
    }
}
