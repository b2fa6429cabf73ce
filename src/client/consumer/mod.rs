//! Consuming: the server remembers what was delivered and acknowledged.

mod admin;
mod buffer;
mod keys;
mod line;
mod outbox;
mod session;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::Stream;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::error::ClientError;
use super::message::StoredMessage;
use crate::model::limits::DEAD_REASON_BYTES_MAX;
use crate::wire::v1::{Ack, AckKind, ReadCredit};

use buffer::{KeyGuard, PrefetchBuffer};
use outbox::{Command, Outbox};
use session::Session;

/// Settings of a [`Consumer`], made by [`Client::consumer`](crate::Client::consumer).
#[derive(Debug)]
#[must_use = "nothing happens before `open`"]
pub struct ConsumerBuilder {
    connection: Arc<Connection>,
    stream: String,
    name: String,
    credit: ReadCredit,
    retry_for: Duration,
    standing: Standing,
    one_per_key: bool,
}

/// No session has this name. An ack with it is for its own messages only, whatever the consumer's ack policy: this client knows itself
/// which earlier ones the application has taken.
const NO_SESSION: u64 = u64::MAX;

/// When a client gets messages that others want, too.
#[derive(Debug, Default, Clone)]
struct Standing {
    priority: u32,
    min_behind: u64,
    min_ack_pending: u64,
    client: String,
}

/// The program and its process.
fn this_process() -> String {
    let program = std::env::args_os().next().unwrap_or_default();
    let program = std::path::Path::new(&program).file_name().unwrap_or_default();
    let program: String = program.to_string_lossy().chars().take(20).collect();
    format!("{program}:{}", std::process::id())
}

impl ConsumerBuilder {
    pub(crate) fn new(connection: Arc<Connection>, stream: String, name: String) -> Self {
        ConsumerBuilder {
            connection,
            stream,
            name,
            credit: ReadCredit {
                messages: 1_000,
                bytes: 16 << 20,
            },
            retry_for: Duration::from_secs(60),
            one_per_key: false,
            standing: Standing {
                client: this_process(),
                ..Standing::default()
            },
        }
    }

    /// How many messages may wait here, to be taken with [`Consumer::next`]. Other clients of the consumer do not get them
    /// meanwhile. Default: 1,000, and 16 MiB. With 1 a message is asked for when [`Consumer::next`] waits for it, and not before:
    /// that is best where a message takes long.
    pub fn prefetch(mut self, messages: u32) -> Self {
        self.credit.messages = u64::from(messages.max(1));
        self
    }

    /// How long to look for a server before [`Consumer::next`] fails. Default: 60 s.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.retry_for = time;
        self
    }

    /// Clients with a lower number come first: this one gets messages only while none of those takes any. Default: 0. Clients that come
    /// first should have a small [`prefetch`](Self::prefetch): what waits in them, no other one gets.
    pub fn priority(mut self, priority: u32) -> Self {
        self.standing.priority = priority;
        self
    }

    /// This client helps out: it gets messages of a shard only while there are at least so many that no client has got yet.
    pub fn min_behind(mut self, messages: u64) -> Self {
        self.standing.min_behind = messages;
        self
    }

    /// This client helps out: it gets messages of a shard only while at least so many are not acknowledged. With
    /// [`min_behind`](Self::min_behind), one of the two is enough.
    pub fn min_ack_pending(mut self, messages: u64) -> Self {
        self.standing.min_ack_pending = messages;
        self
    }

    /// The name under which operators see this client, at most 128 bytes. Default: the program, and the number of its process.
    pub fn client_name(mut self, name: impl Into<String>) -> Self {
        self.standing.client = name.into();
        self
    }

    /// For a keyed consumer: withholds the next message of a key until the previous one is settled or dropped. Enable this if one task
    /// receives the messages and processes them concurrently, for example by spawning a task for each.
    ///
    /// By default a key is withheld only from other tasks, so that a task can collect a batch before it acknowledges.
    pub fn one_per_key(mut self, enabled: bool) -> Self {
        self.one_per_key = enabled;
        self
    }

    /// Begins to consume. Fails if there is no such consumer.
    pub async fn open(self) -> Result<Consumer, ClientError> {
        let outbox = Arc::new(Outbox::default());
        let buffer = Arc::new(PrefetchBuffer::default());
        buffer.set_one_per_key(self.one_per_key);
        let is_on_demand = self.credit.messages == 1;
        let mut session = Session::new(
            self.connection,
            (self.stream, self.name),
            self.credit,
            self.standing,
            self.retry_for,
            buffer.clone(),
        );
        session.open(&outbox).await?;
        if session.is_keyed() {
            outbox.keep_keys();
        }
        let task = tokio::spawn(session.run(outbox.clone()));
        Ok(Consumer {
            buffer,
            outbox,
            task: Some(task),
            is_on_demand,
        })
    }
}

/// Gets the messages of a consumer, each until it is acknowledged.
///
/// A message that is neither acknowledged nor returned in time is delivered again, here or to another client. When the
/// connection breaks, the consumer connects again; acks that were on their way are repeated.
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
    buffer: Arc<PrefetchBuffer>,
    outbox: Arc<Outbox>,
    task: Option<tokio::task::JoinHandle<()>>,
    /// No message is fetched before it is wanted.
    is_on_demand: bool,
}

impl Consumer {
    /// The next message; waits for one. `None`: the consumer was closed.
    pub async fn next(&mut self) -> Result<Option<Delivered>, ClientError> {
        std::future::poll_fn(|cx| self.poll(cx)).await.transpose()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivered, ClientError>>> {
        loop {
            let next = self.buffer.poll(cx);
            let Poll::Ready(Some(Ok(message))) = &next else {
                if next.is_pending() && self.is_on_demand && self.buffer.ask() {
                    self.outbox.push(Command::Want);
                }
                return next;
            };
            self.outbox.push(Command::Taken(message.size));
            if self.outbox.is_returning(message.place().0) {
                self.outbox.push(Command::Ack(message.unused(), None));
                continue;
            }
            let said = if self.outbox.was_settled(message.place()) {
                // The first ack may not have come through.
                message.ack_of(AckKind::Done, Duration::ZERO)
            } else if !message.is_in_time() && !self.buffer.keeps_order() {
                // Another client may have it by now. If none has, this delivery does not count. Where order matters, the buffer has
                // just checked the deadline, and skipping the message now would let the next one overtake it.
                message.unused()
            } else {
                self.outbox.took(message.place(), message.until);
                return next;
            };
            self.outbox.push(Command::Ack(said, None));
        }
    }

    /// Ends the session: waits until all acks are durable, and returns messages that were not taken.
    pub async fn close(mut self) -> Result<(), ClientError> {
        let unused = self.buffer.close();
        let unused = unused.iter().map(Delivered::unused).collect();
        let (done, closed) = oneshot::channel();
        self.outbox.push(Command::Close(unused, done));
        let closed = closed.await;
        if let Some(task) = self.task.take() {
            let _ = task.await;
        }
        closed.unwrap_or_else(|_| Err(self.outbox.why_over()))
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        for message in self.buffer.close() {
            self.outbox.push(Command::Ack(message.unused(), None));
        }
    }
}

impl Stream for Consumer {
    type Item = Result<Delivered, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

/// A message, until it is acknowledged.
///
/// Dropping it does nothing: the message is delivered again after the consumer's ack wait.
#[derive(Debug)]
pub struct Delivered {
    message: StoredMessage,
    attempt: u32,
    backoff: Duration,
    /// The ordering key, for a keyed consumer.
    key: Option<u32>,
    key_guard: Option<KeyGuard>,
    size: u64,
    /// Until then no other client gets it. `None`: never.
    until: Option<Instant>,
    /// Of an exclusive consumer: in which session it came.
    session: u64,
    /// After how many resets of the consumer it came.
    resets: u64,
    /// What the server calls that session.
    holder: u64,
    /// When it is given back, if nobody has looked at it.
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
    fn is_in_time(&self) -> bool {
        self.until.is_none_or(|until| Instant::now() < until)
    }

    fn place(&self) -> (u32, u64) {
        (self.message.shard, self.message.sequence)
    }

    fn key(&self) -> Option<keys::Key> {
        self.key.map(|key| (self.message.shard, key))
    }

    /// The server has given it to this client for so long.
    fn hold_for(&mut self, now: Instant, ack_wait: Duration) {
        self.until = now.checked_add(ack_wait);
        self.stale_at = now.checked_add(ack_wait.mul_f64(0.7));
    }

    /// Nobody has looked at it.
    fn unused(&self) -> Ack {
        self.ack_of(AckKind::Unused, Duration::ZERO)
    }

    /// How often it was delivered, this time included.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The message itself, without a way to acknowledge it.
    pub fn into_message(self) -> StoredMessage {
        self.message
    }

    fn ack_of(&self, kind: AckKind, delay: Duration) -> Ack {
        Ack {
            shard: self.message.shard,
            sequence: self.message.sequence,
            count: 1,
            kind: kind.into(),
            delay_us: u64::try_from(delay.as_micros()).unwrap_or(u64::MAX),
            session: match kind == AckKind::Done {
                true => NO_SESSION,
                false => self.holder,
            },
            attempt: self.attempt,
            reason: String::new(),
        }
    }

    /// After a reset it says nothing: the message comes again.
    fn send(&self, ack: Ack, confirmed: Option<oneshot::Sender<()>>) {
        let Some(_held) = self.outbox.unless_reset(self.resets) else {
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
        // Without a session, the message is delivered again.
        self.outbox.push(Command::Ack(ack, confirmed));
    }

    /// An ack may be for the messages before it, too.
    fn settle_earlier(&self, is_done: bool) {
        let is_late = self.outbox.has_begun_again(self.session);
        for (sequence, count) in self.outbox.settle(self.place(), is_done) {
            if is_late {
                let shard = self.message.shard;
                let places = (sequence..sequence + count).map(|sequence| (shard, sequence));
                self.outbox.note_late(places);
            }
            let earlier = Ack {
                sequence,
                count,
                ..self.ack_of(AckKind::Done, Duration::ZERO)
            };
            self.outbox.push(Command::Ack(earlier, None));
        }
    }

    fn note_late(&self) {
        if !self.is_in_time() || self.outbox.has_begun_again(self.session) {
            self.outbox.note_late([self.place()]);
        }
    }

    /// It is done. The ack is sent within 10 ms, and repeated until a server has confirmed it. If only its shard is away, it is given up
    /// after half a minute, and the message may come again.
    pub fn ack(self) {
        self.send(self.ack_of(AckKind::Done, Duration::ZERO), None);
    }

    /// It is done. Returns when the ack is durable: the message is never delivered again. Fails if the consumer was reset since
    /// the message came.
    pub async fn ack_confirmed(self) -> Result<(), ClientError> {
        let (confirmed, confirmation) = oneshot::channel();
        self.send(self.ack_of(AckKind::Done, Duration::ZERO), Some(confirmed));
        confirmation.await.map_err(|_| self.outbox.why_over())
    }

    /// The consumer's back-off step for this attempt, which [`retry`](Self::retry) waits for. Zero if the consumer has no back-off.
    pub fn backoff(&self) -> Duration {
        self.backoff
    }

    /// Requests redelivery after the consumer's [back-off](Self::backoff). This is a nak without an explicit delay.
    pub fn retry(self) {
        let delay = self.backoff;
        self.nak(delay);
    }

    /// Requests redelivery after `delay`, regardless of the consumer's back-off; zero means immediately. With a keyed consumer, later
    /// messages with the same key wait for this one.
    pub fn nak(self, delay: Duration) {
        self.send(self.ack_of(AckKind::Return, delay), None);
    }

    /// More time is needed: the wait for the ack begins again.
    pub fn in_progress(&self) {
        if let Some(guard) = &self.key_guard {
            guard.extend();
        }
        let ack = self.ack_of(AckKind::InProgress, Duration::ZERO);
        self.outbox.push_if_idle(Command::Ack(ack, None));
    }

    /// No client can handle it: it becomes a dead letter.
    pub fn term(self) {
        self.term_with("");
    }

    /// As [`term`](Self::term), with a reason that is listed with the dead letter. Its first 256 bytes are kept.
    pub fn term_with(self, reason: &str) {
        let kept = reason.char_indices().take_while(|(at, _)| *at < DEAD_REASON_BYTES_MAX);
        self.send(
            Ack {
                reason: kept.map(|(_, char)| char).collect(),
                ..self.ack_of(AckKind::Dead, Duration::ZERO)
            },
            None,
        );
    }
}
