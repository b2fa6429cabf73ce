//! The background task of a consumer. It reopens sessions as needed and tracks unconfirmed acks.

mod acks;
mod confirmed;
mod connect;
mod failover;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;
use tonic::Code;

use self::confirmed::ConfirmedAcks;
use super::buffer::PrefetchBuffer;
use super::outbox::{Command, Outbox};
use super::transport::{SentAcks, Transport};
use super::{Delivered, DeliveryOptions, WaitHook};
use crate::connection::liveness::{READER_PROBE_DELAY, SESSION_STALL_TIMEOUT, session_stalled};
use crate::connection::redirect::{Redirects, STREAM_IS_MIRROR};
use crate::connection::{Connection, Idempotency, should_retry};
use crate::error::{ClientError, RetryClass, reason};
use crate::message;
use crate::model::limits::{ACK_PENDING_DEFAULT, ACK_WAIT_DEFAULT_US, DELIVERY_TIME_MIN_US};
use crate::reader::MessageBatch;
use crate::wire::v1::{self, consume_session_request::Frame as Out, consume_session_response::Frame as In};

/// Maximum number of commands per frame.
const ACKS_MAX: usize = 10_000;
/// Minimum interval between frames of non-urgent acks. Each frame costs an fsync on every replica.
const ACK_FLUSH_INTERVAL: Duration = Duration::from_millis(10);
/// Acks are not delayed for batching if the prefetch size or the consumer's `max_ack_pending` is below this value,
/// because the server may be waiting for them before it delivers more.
const ACK_LINGER_WINDOW_MIN: u64 = 256;

pub(super) struct Session {
    /// The connection to the cluster that serves the consumer.
    connection: Arc<Connection>,
    redirects: Redirects,
    pub(super) on_wait: Option<WaitHook>,
    /// The token of the last session, with which the server detects a region failover.
    resume_token: Bytes,
    /// How many region failovers the client has followed.
    failovers: u64,
    stream: String,
    name: String,
    credit: v1::ReadCredit,
    options: DeliveryOptions,
    retry_for: Option<Duration>,
    /// The client's conservative estimate of the ack wait, after which a message may go to another client.
    ack_wait: Duration,
    /// Whether delivery is ordered, so that returning a buffered message would let later ones overtake it.
    keeps_order: bool,
    /// Whether a nak withholds the later messages of its key. All messages of an exclusive consumer's shard have one key.
    orders_by_key: bool,
    /// Whether the server redelivers all unacknowledged messages when the session ends.
    is_exclusive: bool,
    /// Whether acks may be delayed by [`ACK_FLUSH_INTERVAL`] so that they can be batched.
    may_hold_acks: bool,
    last_acks: Option<Instant>,
    /// The consumer's ID, or 0 if it is not known yet.
    consumer_id: u64,
    /// The revision of the consumer's last reset.
    reset_revision: u64,
    /// How many times the client has seen the consumer reset.
    resets: u64,
    /// How many times the client has followed a region failover or, for an exclusive consumer, has reconnected.
    generation: u64,
    /// The server's ID of the current session.
    session_id: u64,
    buffer: Arc<PrefetchBuffer>,
    transport: Option<Transport>,
    /// With prefetching disabled, whether a message has been requested but has not arrived yet.
    has_requested: bool,
    /// Flow control credit that the application has used up and that has not been granted to the server again.
    used: v1::ReadCredit,
    /// The number of messages and bytes in the prefetch buffer. A new session starts with that much less flow control
    /// credit.
    buffered: v1::ReadCredit,
    sent: VecDeque<SentAcks>,
    confirmed: ConfirmedAcks,
    number: u64,
    closing: Option<oneshot::Sender<Result<(), ClientError>>>,
    /// Whether the server has been asked to stop delivering.
    is_stopped: bool,
    /// Whether the client has stopped resending an ack or a `term` (which makes a message a dead letter) that the
    /// server never confirmed. If so, `close` fails.
    has_abandoned_acks: bool,
    /// Under [`v1::AckPolicy::All`], the acks that the client stopped resending because their shard was unavailable.
    /// They are resent with the next ack for that shard, which is cumulative and must cover them.
    abandoned_acks: Vec<v1::Ack>,
    /// The consumer's settings and revision when the current session began.
    spec: v1::ConsumerSpec,
    revision: u64,
    /// The server has sent `go_away`.
    must_leave: bool,
}

fn connection_lost(what: &str) -> ClientError {
    ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, what).with_retry(RetryClass::DidNotHappen)
}

/// Returns the error for a consumer that was deleted and recreated. Unconfirmed acks belong to the old consumer and
/// must not be resent.
fn replaced(name: &str) -> ClientError {
    let message = format!("consumer {name:?} or its stream was deleted, and a different consumer now has this name");
    ClientError::local(Code::NotFound, reason::CONSUMER_NOT_FOUND, message)
}

impl Session {
    pub(super) fn new(
        connection: Arc<Connection>,
        (stream, name): (String, String),
        credit: v1::ReadCredit,
        options: DeliveryOptions,
        retry_for: Option<Duration>,
        buffer: Arc<PrefetchBuffer>,
    ) -> Self {
        Self {
            redirects: Redirects::new(Arc::clone(&connection)),
            on_wait: None,
            resume_token: Bytes::new(),
            failovers: 0,
            connection,
            stream,
            name,
            credit,
            options,
            retry_for,
            ack_wait: Duration::from_micros(ACK_WAIT_DEFAULT_US),
            keeps_order: false,
            orders_by_key: false,
            is_exclusive: false,
            may_hold_acks: false,
            last_acks: None,
            consumer_id: 0,
            reset_revision: 0,
            resets: 0,
            generation: 0,
            session_id: 0,
            buffer,
            transport: None,
            has_requested: false,
            used: v1::ReadCredit::default(),
            buffered: v1::ReadCredit::default(),
            sent: VecDeque::new(),
            confirmed: ConfirmedAcks::default(),
            number: 0,
            closing: None,
            is_stopped: false,
            has_abandoned_acks: false,
            abandoned_acks: Vec::new(),
            spec: v1::ConsumerSpec::default(),
            revision: 0,
            must_leave: false,
        }
    }

    /// Returns whether messages are requested one at a time instead of being prefetched.
    fn is_on_demand(&self) -> bool {
        self.credit.messages == 1
    }

    async fn open_once(&mut self, outbox: &Outbox) -> Result<(), ClientError> {
        let (transport, opened) = self.connect().await?;
        let consumer = opened.consumer.unwrap_or_default();
        if self.consumer_id != 0 && consumer.id != self.consumer_id {
            return Err(replaced(&self.name));
        }
        if let Some(failover) = &opened.failover {
            self.follow_failover(failover, outbox);
        }
        self.resume_token = opened.resume_token;
        // Messages may be redelivered before the server receives the acks that were queued while disconnected.
        outbox.note_waiting_late();
        if self.consumer_id != 0 && consumer.reset_revision > self.reset_revision {
            // The consumer was reset, so its messages are redelivered regardless of unconfirmed acks.
            self.resets = outbox.reset();
            self.sent.clear();
            self.abandoned_acks.clear();
            for message in self.buffer.remove(|_| true) {
                outbox.push(Command::Taken(message.size));
            }
        } else if consumer.revision > self.revision {
            // Return the prefetched messages, because the consumer may have been paused while this client was
            // disconnected.
            self.return_prefetched(outbox);
        }
        self.revision = consumer.revision;
        (self.consumer_id, self.reset_revision) = (consumer.id, consumer.reset_revision);
        let spec = consumer.spec.unwrap_or_default();
        self.spec = spec.clone();
        let is_keyed = spec.sharing() == v1::ConsumerSharing::Keyed;
        // Under ack policy `None`, a delivered message counts as done and is not redelivered when the session ends.
        let is_exclusive = spec.sharing() == v1::ConsumerSharing::Exclusive && spec.ack() != v1::AckPolicy::None;
        self.orders_by_key = is_keyed || is_exclusive;
        self.keeps_order =
            is_keyed || spec.sharing() == v1::ConsumerSharing::Exclusive || spec.ack() == v1::AckPolicy::All;
        self.ack_wait = if spec.ack() == v1::AckPolicy::None {
            // Under ack policy `None`, messages are never redelivered.
            Duration::MAX
        } else {
            // Stay below the server's ack wait, which started before the messages were sent.
            Duration::from_micros(spec.shortest_ack_wait_us().max(DELIVERY_TIME_MIN_US)).mul_f64(0.9)
        };
        outbox.set_ack_wait(self.ack_wait);
        self.buffer.configure(self.keeps_order, self.ack_wait);
        let pending_max = match spec.max_ack_pending {
            0 => ACK_PENDING_DEFAULT,
            max => max.into(),
        };
        self.may_hold_acks =
            !is_keyed && !spec.strict_order && pending_max.min(self.credit.messages) >= ACK_LINGER_WINDOW_MIN;
        self.used = v1::ReadCredit::default();
        outbox.set_cumulative_acks(spec.ack() == v1::AckPolicy::All);
        self.session_id = opened.session;
        // A new session redelivers an acknowledged message only on purpose, for example after a reset.
        self.confirmed = ConfirmedAcks::default();
        // Resend unconfirmed acks. This is safe because acks are idempotent, and a repeated nak does not take a message
        // away from the client that has received it since.
        self.abandon_old_acks(outbox);
        for sent in &mut self.sent {
            sent.resends += 1;
            let acks = message!(v1::ConsumeAcks {
                acks: sent.acks.clone(),
                number: sent.number,
                stop: false,
            });
            if !transport.send(Out::Acks(acks)).await {
                return Err(connection_lost("the connection broke"));
            }
        }
        self.transport = Some(transport);
        self.is_stopped = false;
        self.is_exclusive = is_exclusive;
        Ok(())
    }

    pub(super) fn orders_by_key(&self) -> bool {
        self.orders_by_key
    }

    /// Runs until the application closes or drops the consumer, or until reconnecting fails.
    pub(super) async fn run(mut self, outbox: Arc<Outbox>) {
        let ended = self.serve(&outbox).await;
        // Closing the request stream tells the server that it can redeliver the remaining messages to other clients.
        if let Some(Transport {
            requests, mut frames, ..
        }) = self.transport.take()
        {
            drop(requests);
            let rest = async { while let Ok(Some(_)) = frames.message(None).await {} };
            const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, rest).await;
        }
        match (self.closing.take(), ended) {
            (Some(closing), ended) => drop(closing.send(ended)),
            (None, Err(error)) => {
                self.discard_if_deleted(&error, &outbox);
                self.discard_if_denied(&error);
                outbox.end(Some(error.clone()));
                return self.buffer.end(Some(error));
            }
            (None, Ok(())) => {}
        }
        outbox.end(None);
        self.buffer.end(None);
    }

    async fn serve(&mut self, outbox: &Arc<Outbox>) -> Result<(), ClientError> {
        loop {
            if self.closing.is_some() && self.is_stopped && self.sent.is_empty() && outbox.is_empty() {
                return if self.has_abandoned_acks {
                    Err(outbox.unconfirmed_error())
                } else {
                    Ok(())
                };
            }
            // Once the consumer and all its delivered messages are dropped, no further ack can be queued.
            let is_abandoned = self.buffer.is_closed() && Arc::strong_count(outbox) <= 1;
            let has_stopped = self.is_stopped || self.transport.is_none();
            if is_abandoned && has_stopped && self.closing.is_none() && outbox.is_empty() && self.sent.is_empty() {
                return Ok(());
            }
            if std::mem::take(&mut self.must_leave) {
                self.leave(outbox).await;
                continue;
            }
            if self.transport.is_none() {
                if self.is_exclusive {
                    self.generation = outbox.next_generation();
                    for message in self.buffer.remove(|_| true) {
                        outbox.push(Command::Ack(message.unused_ack(), None));
                    }
                    self.buffered = v1::ReadCredit::default();
                }
                // Messages may be redelivered before the server receives the resent acks.
                outbox.note_late(self.sent.iter().flat_map(SentAcks::settled));
                self.open(outbox).await?;
            }
            let Some(transport) = &mut self.transport else { continue };
            let linger_until = self
                .last_acks
                .filter(|_| self.may_hold_acks)
                .map(|last| last + ACK_FLUSH_INTERVAL);
            tokio::select! {
                stale = self.buffer.stale() => {
                    if self.keeps_order && stale.iter().any(|(_, removed)| removed.is_some()) {
                        // Reconnect, so that messages in flight cannot overtake those that are being returned to the
                        // server.
                        self.transport = None;
                    }
                    for (ack, removed) in stale {
                        if let Some(size) = removed {
                            outbox.push(Command::Taken(size));
                        }
                        outbox.push(Command::Ack(ack, None));
                    }
                }
                () = self.buffer.closed(), if !self.is_stopped => {
                    // Ask the server to stop delivering. Once it confirms this request, all messages in flight have
                    // arrived.
                    self.is_stopped = true;
                    self.number += 1;
                    self.sent.push_back(SentAcks::new(self.number, Vec::new(), Vec::new()));
                    let stop = message!(v1::ConsumeAcks {
                        stop: true,
                        number: self.number,
                        acks: Vec::new(),
                    });
                    self.send(Out::Acks(stop)).await;
                }
                commands = outbox.take(ACKS_MAX, linger_until) => self.handle_commands(commands).await,
                frame = transport.frames.message(Some(READER_PROBE_DELAY)) => self.handle_frame(frame, outbox),
                () = tokio::time::sleep(SESSION_STALL_TIMEOUT) => self.handle_frame(Err(session_stalled()), outbox),
            }
        }
    }

    async fn handle_commands(&mut self, commands: Vec<Command>) {
        let (mut acks, mut waiting, mut wanted) = (Vec::new(), Vec::new(), 0);
        for command in commands {
            match command {
                Command::RequestMessage => {
                    self.has_requested = true;
                    wanted = 1;
                }
                Command::Taken(bytes) => {
                    self.used.messages += u64::from(!self.is_on_demand());
                    self.used.bytes += bytes;
                    self.buffered.messages = self.buffered.messages.saturating_sub(1);
                    self.buffered.bytes = self.buffered.bytes.saturating_sub(bytes);
                }
                Command::Ack(ack, confirmed) => {
                    if ack.kind() == v1::AckKind::Done {
                        acks.extend(self.abandoned_acks.extract_if(.., |earlier| earlier.shard == ack.shard));
                    }
                    waiting.extend(confirmed.map(|confirmed| (ack.shard, confirmed)));
                    acks.push(ack);
                }
                Command::Close(unused, done) => {
                    acks.extend(unused);
                    self.closing = Some(done);
                }
            }
        }
        if !acks.is_empty() {
            self.last_acks = Some(Instant::now());
            self.number += 1;
            let number = self.number;
            self.sent.push_back(SentAcks::new(number, acks.clone(), waiting));
            let stop = false;
            self.send(Out::Acks(message!(v1::ConsumeAcks { acks, number, stop })))
                .await;
        }
        // Grant new flow control credit once a quarter of it is used. This keeps the server from stalling and needs few
        // frames.
        let is_due = wanted > 0
            || (!self.is_on_demand() && self.used.messages >= self.credit.messages.div_ceil(4))
            || self.used.bytes >= self.credit.bytes.div_ceil(4);
        if is_due && self.closing.is_none() {
            let mut used = std::mem::take(&mut self.used);
            used.messages += wanted;
            self.send(Out::Credit(used)).await;
        }
    }

    async fn send(&mut self, frame: Out) {
        if let Some(transport) = &self.transport
            && !transport.send(frame).await
        {
            self.transport = None;
        }
    }

    fn handle_frame(&mut self, frame: Result<Option<v1::ConsumeSessionResponse>, tonic::Status>, outbox: &Arc<Outbox>) {
        let address = self.transport.as_ref().map_or(0, |transport| transport.address);
        let frame = match frame {
            Ok(Some(response)) => response.frame,
            Ok(None) => return self.transport = None,
            Err(status) => {
                let error = ClientError::from(status);
                self.connection.fail_over(address, &error);
                self.discard_if_deleted(&error, outbox);
                if [STREAM_IS_MIRROR, "HANDING_OVER"].contains(&error.reason.as_str()) {
                    // The next writer redelivers these messages, possibly to other clients.
                    self.return_prefetched(outbox);
                }
                self.transport = None;
                if !should_retry(&error, Idempotency::Safe) {
                    // Reopening the session shows whether the error is permanent.
                    tracing::debug!(%error, "consumer session ended");
                }
                return;
            }
        };
        match frame {
            Some(In::Batch(batch)) => self.deliver(batch, outbox),
            Some(In::Acked(acked)) => self.confirm(acked, outbox),
            Some(In::GoAway(away)) => {
                let away = ClientError {
                    leader: away.addresses.first().cloned(),
                    ..ClientError::local(
                        Code::Unavailable,
                        reason::GO_AWAY,
                        "the server asked the client to reconnect",
                    )
                };
                self.connection.fail_over(address, &away);
                self.return_prefetched(outbox);
                self.must_leave = true;
            }
            Some(In::Nodes(nodes)) => self.connection.set_nodes(&nodes.nodes),
            // Heartbeats, and frames of a newer protocol version.
            _ => {}
        }
    }

    /// Calls [`finish_nak`](Self::finish_nak) for each nak in a frame that the server has confirmed or the client has
    /// stopped resending.
    fn finish_naks(&self, sent: &SentAcks, outbox: &Outbox) {
        for returned in sent.acks.iter().filter(|ack| ack.kind() == v1::AckKind::Return) {
            self.finish_nak(returned.shard, outbox);
        }
    }

    /// On a keyed or exclusive consumer, resumes delivery from a shard after a nak. The shard's prefetched messages are returned to
    /// the server first, because they may have the same key as the nak'd message.
    fn finish_nak(&self, shard: u32, outbox: &Outbox) {
        if !self.orders_by_key {
            return;
        }
        for message in self.buffer.remove(|message| message.position().0 == shard) {
            outbox.push(Command::Taken(message.size));
            outbox.push(Command::Ack(message.unused_ack(), None));
        }
        outbox.end_return(shard);
    }

    /// Stops resending unconfirmed `Unused` acks for messages that have just been redelivered.
    ///
    /// An `Unused` ack returns a prefetched message to the server without counting a delivery attempt, so the
    /// redelivery has the same attempt number. If the ack were resent, the server would apply it to the new delivery.
    fn forget_unused(&mut self, delivered: &[Delivered]) {
        let has_come = |ack: &v1::Ack| {
            delivered
                .binary_search_by_key(&(ack.shard, ack.sequence), Delivered::position)
                .is_ok()
        };
        for sent in self.sent.iter_mut().filter(|sent| sent.has_unused) {
            sent.acks
                .retain(|ack| ack.kind() != v1::AckKind::Unused || !has_come(ack));
        }
    }

    fn deliver(&mut self, frame: v1::ConsumeBatch, outbox: &Arc<Outbox>) {
        let (attempt, age) = (frame.attempt, Duration::from_micros(frame.age_us));
        let backoff = Duration::from_micros(frame.retry_delay_us());
        // If the server sends no ordering keys, all messages of a shard are treated as having the same key.
        let mut keys = frame.keys.into_iter().chain(std::iter::repeat(0));
        let batch = match MessageBatch::parse(frame.batch.unwrap_or_default()) {
            Ok(batch) => batch,
            Err(error) => {
                // Reconnecting makes the server redeliver the corrupted batch.
                tracing::warn!(%error, "received an invalid batch; reopening the consumer session");
                return self.transport = None;
            }
        };
        let now = Instant::now();
        let since = now.checked_sub(age).unwrap_or(now);
        let size = (batch.encoded_bytes() as u64).div_ceil(u64::from(batch.len().max(1)));
        self.has_requested = false;
        let mut messages = Vec::with_capacity(batch.len() as usize);
        for (sequence, record) in &batch {
            self.buffered.messages += 1;
            self.buffered.bytes += size;
            let mut delivered = Delivered {
                message: batch.to_owned_message(sequence, &record),
                attempt,
                backoff,
                key: if self.orders_by_key { keys.next() } else { None },
                key_guard: None,
                size,
                ack_deadline: None,
                generation: self.generation,
                resets: self.resets,
                failovers: self.failovers,
                session_id: self.session_id,
                stale_at: None,
                outbox: outbox.clone(),
            };
            delivered.start_ack_wait(since, self.ack_wait);
            messages.push(delivered);
        }
        self.forget_unused(&messages);
        for duplicate in messages.extract_if(.., |message| self.confirmed.covers(message)) {
            outbox.push(Command::Taken(duplicate.size));
            if self.is_on_demand() {
                outbox.push(Command::RequestMessage);
            }
        }
        for unused in self.buffer.put(messages) {
            outbox.push(Command::Ack(unused.unused_ack(), None));
        }
    }
}
