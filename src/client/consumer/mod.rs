//! Consumers: at-least-once delivery with a position and acks that the server stores.

mod admin;
mod buffer;
mod failover;
mod handler;
mod keys;
mod outbox;
mod output;
mod pull;
mod session;
mod transport;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::Stream;
use parking_lot::MutexGuard;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::error::ClientError;
use super::message::StoredMessage;
use crate::message;
use crate::model::limits::DEAD_REASON_BYTES_MAX;
use crate::model::micros;
use crate::wire::v1::{Ack, AckKind, ReadCredit};

use buffer::{KeyGuard, PrefetchBuffer};
use outbox::{Command, History, Outbox};
use session::Session;

pub use output::Output;
pub use pull::Pulled;

/// A builder for a [`Consumer`], created by [`Client::consumer`](crate::Client::consumer).
#[derive(Debug)]
#[must_use = "a builder does nothing until `open` is called"]
pub struct ConsumerBuilder {
    connection: Arc<Connection>,
    stream: String,
    name: String,
    credit: ReadCredit,
    retry_for: Option<Duration>,
    options: DeliveryOptions,
    one_per_key: bool,
    on_wait: Option<WaitHook>,
    is_traced: bool,
}

/// A session ID that the server never assigns, used to make an ack non-cumulative.
///
/// Under ack policy `All`, the server treats an ack with this ID as covering only the messages that it lists. The
/// client lists the earlier messages itself, because only the client knows which of them the application has received.
const NO_SESSION: u64 = u64::MAX;

/// Options that decide which of a consumer's clients the server delivers to.
#[derive(Debug, Default, Clone)]
struct DeliveryOptions {
    priority: u32,
    min_behind: u64,
    min_ack_pending: u64,
    client: String,
}

/// The hook of [`ConsumerBuilder::on_wait`].
#[derive(Clone)]
struct WaitHook(Arc<dyn Fn(&ClientError) + Send + Sync>);

impl std::fmt::Debug for WaitHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WaitHook")
    }
}

/// Returns the program name and process ID.
fn default_client_name() -> String {
    let program = std::env::args_os().next().unwrap_or_default();
    let program = std::path::Path::new(&program).file_name().unwrap_or_default();
    let program: String = program.to_string_lossy().chars().take(20).collect();
    format!("{program}:{}", std::process::id())
}

impl ConsumerBuilder {
    pub(crate) fn new(connection: Arc<Connection>, stream: String, name: String, is_traced: bool) -> Self {
        ConsumerBuilder {
            connection,
            stream,
            name,
            credit: message!(ReadCredit {
                messages: 1_000,
                bytes: 16 << 20,
            }),
            retry_for: None,
            one_per_key: false,
            on_wait: None,
            is_traced,
            options: DeliveryOptions {
                client: default_client_name(),
                ..DeliveryOptions::default()
            },
        }
    }

    /// Sets the maximum number of messages that are buffered ahead of [`Consumer::next`]. The default is 1,000, and the
    /// buffer is also limited to 16 MiB.
    ///
    /// Prefetched messages are not delivered to other clients of the consumer. With a value of 1, a message is
    /// requested only when [`Consumer::next`] waits for one, which is best if processing is slow.
    pub fn prefetch(mut self, messages: u32) -> Self {
        self.credit.messages = u64::from(messages.max(1));
        self
    }

    /// Sets how long to keep reconnecting before [`Consumer::next`] fails.
    ///
    /// The default is 60 s, except while a reachable mirror has the consumer and the stream's writer is unreachable. The
    /// consumer then waits, also while it opens, until the writer returns or the mirror is promoted.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.retry_for = Some(time);
        self
    }

    /// Calls `hook` with the cause when the consumer starts to wait for a lost region to return, or for the promotion of
    /// its mirror. The hook must not block.
    pub fn on_wait(mut self, hook: impl Fn(&ClientError) + Send + Sync + 'static) -> Self {
        self.on_wait = Some(WaitHook(Arc::new(hook)));
        self
    }

    /// Sets the client's priority. Lower numbers take precedence, and the default is 0.
    ///
    /// This client receives messages only while no client with a lower number is accepting any. Give preferred clients
    /// a small [`prefetch`](Self::prefetch), because prefetched messages are unavailable to other clients.
    pub fn priority(mut self, priority: u32) -> Self {
        self.options.priority = priority;
        self
    }

    /// Makes this client receive messages from a shard only while the shard's backlog is at least `messages`. Use this
    /// for extra workers that should help only under load.
    pub fn min_behind(mut self, messages: u64) -> Self {
        self.options.min_behind = messages;
        self
    }

    /// Makes this client receive messages from a shard only while at least `messages` are unacknowledged there. If
    /// [`min_behind`](Self::min_behind) is also set, either condition is sufficient.
    pub fn min_ack_pending(mut self, messages: u64) -> Self {
        self.options.min_ack_pending = messages;
        self
    }

    /// Sets the client name shown to operators, at most 128 bytes. The default is the program name and process ID.
    pub fn client_name(mut self, name: impl Into<String>) -> Self {
        self.options.client = name.into();
        self
    }

    /// For a keyed consumer, withholds the next message with a key until the previous one is acknowledged, nak'd or
    /// dropped. For an exclusive consumer, each shard is one key.
    ///
    /// Enable this if one task receives the messages and processes them concurrently, for example by spawning a task
    /// for each. By default a key is withheld only from other tasks, so that a task can collect several messages before
    /// it acknowledges them.
    pub fn one_per_key(mut self, enabled: bool) -> Self {
        self.one_per_key = enabled;
        self
    }

    /// Opens a session and starts receiving messages. Fails if the consumer does not exist.
    pub async fn open(self) -> Result<Consumer, ClientError> {
        let outbox = Arc::new(Outbox::default());
        let buffer = Arc::new(PrefetchBuffer::default());
        buffer.set_one_per_key(self.one_per_key);
        let is_on_demand = self.credit.messages == 1;
        let mut session = Session::new(
            self.connection.clone(),
            (self.stream.clone(), self.name.clone()),
            self.credit,
            self.options,
            self.retry_for,
            buffer.clone(),
        );
        session.on_wait = self.on_wait;
        session.open(&outbox).await?;
        if session.orders_by_key() {
            outbox.enable_key_ordering();
        }
        let task = tokio::spawn(session.run(outbox.clone()));
        Ok(Consumer {
            connection: self.connection,
            stream: self.stream,
            name: self.name,
            buffer,
            outbox,
            task: Some(task),
            is_on_demand,
            is_traced: self.is_traced,
        })
    }
}

/// A client of a durable consumer, with at-least-once delivery.
///
/// A message that is not acknowledged within the ack wait is redelivered, to this client or another. If the connection
/// breaks, the client reconnects and resends any unconfirmed acks. After a region failover, it continues in the cluster
/// that writes the stream.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError};
/// use mainstem_client::proto::ConsumerSpec;
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// client.create_consumer("orders", ConsumerSpec { name: "billing".into(), ..ConsumerSpec::default() }).await?;
///
/// let mut consumer = client.consumer("orders", "billing").open().await?;
/// while let Some(message) = consumer.next().await? {
///     println!("{}: {} bytes", message.subject, message.payload.len());
///     message.ack();
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    connection: Arc<Connection>,
    stream: String,
    name: String,
    buffer: Arc<PrefetchBuffer>,
    outbox: Arc<Outbox>,
    task: Option<tokio::task::JoinHandle<()>>,
    /// Whether prefetching is disabled, so that each message is requested when the application waits for it.
    is_on_demand: bool,
    is_traced: bool,
}

impl Consumer {
    /// Waits for the next message. Returns `None` if the consumer was closed.
    pub async fn next(&mut self) -> Result<Option<Delivered>, ClientError> {
        std::future::poll_fn(|cx| self.poll(cx)).await.transpose()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivered, ClientError>>> {
        loop {
            let next = self.buffer.poll(cx);
            let Poll::Ready(Some(Ok(message))) = &next else {
                if next.is_pending() && self.is_on_demand && self.buffer.begin_request() {
                    self.outbox.push(Command::RequestMessage);
                }
                return next;
            };
            self.outbox.push(Command::Taken(message.size));
            if self.outbox.is_returning(message.position().0) {
                self.outbox.push(Command::Ack(message.unused_ack(), None));
                continue;
            }
            if self.outbox.was_settled(message.position()) {
                // This is a redelivery of an acknowledged message, and the first ack may have been lost.
                if let Some(_held) = message.if_valid() {
                    let ack = message.build_ack(AckKind::Done, Duration::ZERO);
                    self.outbox.push(Command::Ack(ack, None));
                }
                continue;
            }
            let ack = if !message.is_before_deadline() && !self.buffer.keeps_order() {
                // The ack wait has expired, so another client may have the message, and the application must not
                // receive it. If no other client has it, the `Unused` ack keeps this delivery from counting as an
                // attempt. Ordered consumers skip this check, because the buffer has just checked the deadline, and
                // skipping the message now would let the next one overtake it.
                message.unused_ack()
            } else {
                if let Some(_held) = message.if_valid() {
                    self.outbox.record_taken(message.position(), message.ack_deadline);
                }
                return next;
            };
            self.outbox.push(Command::Ack(ack, None));
        }
    }

    /// Closes the session. Returns the prefetched messages to the server and waits until all acks are durable.
    pub async fn close(mut self) -> Result<(), ClientError> {
        let unused = self.buffer.close();
        let unused = unused.iter().map(Delivered::unused_ack).collect();
        let (done, closed) = oneshot::channel();
        self.outbox.push(Command::Close(unused, done));
        let closed = closed.await;
        if let Some(task) = self.task.take() {
            let _ = task.await;
        }
        closed.unwrap_or_else(|_| Err(self.outbox.unconfirmed_error()))
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        for message in self.buffer.close() {
            self.outbox.push(Command::Ack(message.unused_ack(), None));
        }
    }
}

impl Stream for Consumer {
    type Item = Result<Delivered, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

/// A delivered message that has not been acknowledged yet. Dereferences to [`StoredMessage`].
///
/// Dropping it sends nothing, so the message is redelivered after the consumer's ack wait. For work that can take longer,
/// use [`Consumer::run`] or [`keep_during`](Self::keep_during).
#[derive(Debug)]
pub struct Delivered {
    message: StoredMessage,
    attempt: u32,
    backoff: Duration,
    /// The ordering key, for a keyed or exclusive consumer.
    key: Option<u32>,
    key_guard: Option<KeyGuard>,
    size: u64,
    /// The time after which the message may be redelivered to another client. `None` means never.
    ack_deadline: Option<Instant>,
    /// The client's generation when this message was delivered. The server redelivers messages from earlier generations.
    generation: u64,
    /// How many times the client had seen the consumer reset when this message was delivered. An ack is dropped if the
    /// count has changed since.
    resets: u64,
    /// How many region failovers the client had followed when this message was delivered.
    failovers: u64,
    /// The server's ID of the session that delivered the message.
    session_id: u64,
    /// If the message is still in the prefetch buffer at this time, the client returns it to the server or asks for
    /// more time.
    stale_at: Option<Instant>,
    outbox: Arc<Outbox>,
}

impl std::ops::Deref for Delivered {
    type Target = StoredMessage;

    fn deref(&self) -> &StoredMessage {
        &self.message
    }
}

impl Delivered {
    fn is_before_deadline(&self) -> bool {
        self.ack_deadline.is_none_or(|until| Instant::now() < until)
    }

    fn position(&self) -> (u32, u64) {
        (self.message.shard, self.message.sequence)
    }

    fn key(&self) -> Option<keys::Key> {
        self.key.map(|key| (self.message.shard, key))
    }

    /// Sets the deadlines for an ack wait that starts at `now`.
    fn start_ack_wait(&mut self, now: Instant, ack_wait: Duration) {
        self.ack_deadline = now.checked_add(ack_wait);
        self.stale_at = now.checked_add(ack_wait.mul_f64(0.7));
    }

    /// Builds the ack that returns the message without counting a delivery attempt.
    fn unused_ack(&self) -> Ack {
        self.build_ack(AckKind::Unused, Duration::ZERO)
    }

    /// Returns the number of delivery attempts, including this one.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns how many resets of the consumer this session had seen before the delivery. When the number increases,
    /// the acks of all earlier deliveries have no effect.
    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// Returns the message, giving up the ability to acknowledge it.
    pub fn into_message(self) -> StoredMessage {
        self.message
    }

    fn build_ack(&self, kind: AckKind, delay: Duration) -> Ack {
        message!(Ack {
            shard: self.message.shard,
            sequence: self.message.sequence,
            count: 1,
            kind: kind.into(),
            delay_us: micros(delay),
            session: if kind == AckKind::Done {
                NO_SESSION
            } else {
                self.session_id
            },
            attempt: self.attempt,
            reason: String::new(),
        })
    }

    fn if_valid(&self) -> Option<MutexGuard<'_, History>> {
        self.outbox.if_valid(self.resets, self.failovers, self.position())
    }

    /// Queues an ack. It is dropped if the consumer was reset after the delivery, since the message will be
    /// redelivered. It is also dropped if a forced failover lost the message, since its sequence is reused.
    fn send(&self, ack: Ack, confirmed: Option<oneshot::Sender<()>>) {
        let Some(_held) = self.if_valid() else {
            return;
        };
        let kind = ack.kind();
        if kind == AckKind::Done {
            self.note_late();
        } else if kind == AckKind::Return {
            self.outbox.begin_return(self.message.shard);
        }
        if kind != AckKind::InProgress {
            self.settle_earlier(kind == AckKind::Done);
        }
        // If the session has ended, the ack is dropped and the message is redelivered.
        self.outbox.push(Command::Ack(ack, confirmed));
    }

    /// Under ack policy `All`, also acknowledges the earlier messages that the application has received.
    fn settle_earlier(&self, is_done: bool) {
        let is_late = self.outbox.has_newer_generation(self.generation);
        for (sequence, count) in self.outbox.settle(self.position(), is_done) {
            if is_late {
                let shard = self.message.shard;
                let places = (sequence..sequence + count).map(|sequence| (shard, sequence));
                self.outbox.note_late(places);
            }
            let earlier = message!(Ack {
                sequence,
                count,
                ..self.build_ack(AckKind::Done, Duration::ZERO)
            });
            self.outbox.push(Command::Ack(earlier, None));
        }
    }

    fn note_late(&self) {
        if !self.is_before_deadline() || self.outbox.has_newer_generation(self.generation) {
            self.outbox.note_late([self.position()]);
        }
    }

    /// Acknowledges the message without waiting for confirmation.
    ///
    /// The ack is sent within 10 ms and resent until the server confirms it. If the message's shard stays unavailable
    /// for about 30 s, the ack is abandoned and the message may be redelivered.
    pub fn ack(self) {
        self.send(self.build_ack(AckKind::Done, Duration::ZERO), None);
    }

    /// Acknowledges the message and waits until the ack is durable, after which the message is never redelivered.
    ///
    /// Fails if the consumer was reset after the message was delivered, or if a forced region failover lost the message.
    pub async fn ack_confirmed(self) -> Result<(), ClientError> {
        let (confirmed, confirmation) = oneshot::channel();
        self.send(self.build_ack(AckKind::Done, Duration::ZERO), Some(confirmed));
        confirmation.await.map_err(|_| self.outbox.unconfirmed_error())
    }

    /// Returns the redelivery delay that the consumer's `backoff` setting specifies for this attempt, or zero if it has
    /// none. [`retry`](Self::retry) uses this delay.
    pub fn backoff(&self) -> Duration {
        self.backoff
    }

    /// Requests redelivery after the consumer's [back-off](Self::backoff). This is a nak without an explicit delay.
    pub fn retry(self) {
        let delay = self.backoff;
        self.nak(delay);
    }

    /// Requests redelivery after `delay`, regardless of the consumer's back-off; zero means immediately. With a keyed consumer, later
    /// messages with the same key wait for this one, and with an exclusive consumer, those of the same shard.
    pub fn nak(self, delay: Duration) {
        self.send(self.build_ack(AckKind::Return, delay), None);
    }

    /// Like [`nak`](Self::nak). If this was the last allowed attempt, the dead letter has the first 256 bytes of `reason`.
    pub fn nak_with(self, delay: Duration, reason: &str) {
        self.send_with_reason(self.build_ack(AckKind::Return, delay), reason);
    }

    /// Returns the message without counting this attempt. Use this if the worker itself cannot continue, and then close
    /// the consumer.
    pub fn release(self) {
        if let Some(_held) = self.if_valid() {
            // A later cumulative ack must not cover this message.
            self.settle_earlier(false);
            self.outbox.push(Command::Ack(self.unused_ack(), None));
        }
    }

    /// Reports that the message is still being processed, which restarts its ack wait.
    pub fn in_progress(&self) {
        if let Some(guard) = &self.key_guard {
            guard.extend();
        }
        let ack = self.build_ack(AckKind::InProgress, Duration::ZERO);
        self.outbox.push_if_idle(Command::Ack(ack, None));
    }

    /// Stops redelivery of the message and makes it a dead letter.
    pub fn term(self) {
        self.term_with("");
    }

    /// Like [`term`](Self::term), but stores a reason with the dead letter. The reason is truncated to 256 bytes.
    pub fn term_with(self, reason: &str) {
        self.send_with_reason(self.build_ack(AckKind::Dead, Duration::ZERO), reason);
    }

    fn send_with_reason(&self, mut ack: Ack, reason: &str) {
        ack.reason = reason[..reason.floor_char_boundary(DEAD_REASON_BYTES_MAX)].to_owned();
        self.send(ack, None);
    }
}
