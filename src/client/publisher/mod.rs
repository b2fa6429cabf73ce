//! Publishing a steady flow: batches, acks in order, resends that are never stored twice.

mod flight;
mod leaders;
mod moment;
mod open;
mod queue;
mod rules;
mod session;
mod split;
mod ticket;
mod waiting;

#[cfg(test)]
mod ended_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinHandle};

pub(crate) use moment::Moment;
pub use ticket::{BatchReceipt, PendingAck, PubAck};
pub use waiting::WaitReport;

use self::flight::Flight;
use self::leaders::Leaders;
use self::open::open_retrying;
use self::queue::{Queue, Queued, Sizes};
use self::rules::Rules;
use self::session::{Identity, Producer, Session};
use self::split::Splitter;
use self::waiting::Waiting;
use super::config::FOREVER;
use super::connection::Connection;
use super::error::{ClientError, RetryClass, reason};
use super::message::{Expect, Message};
use crate::model::Codec;
use crate::model::batch::{RECORD_PREFIX_BYTES, RecordFields, content_bytes};
use crate::wire::v1;

/// The outcome of a batch, for [`PublisherBuilder::on_batch`].
#[derive(Debug)]
pub struct BatchReport<'a> {
    /// Messages in the batch.
    pub messages: u32,
    /// Encoded size, in bytes.
    pub bytes: usize,
    /// Which messages, as inclusive ranges of their ordinals: the publisher's first message has ordinal 0.
    pub ordinals: &'a [(u64, u64)],
    /// When the first message of the batch was given to the publisher.
    pub since: Instant,
    /// Where it was stored, or why it was not.
    pub outcome: Result<&'a BatchReceipt, &'a ClientError>,
}

type Hook = Arc<dyn Fn(&BatchReport<'_>) + Send + Sync>;
type WaitHook = Arc<dyn Fn(&WaitReport<'_>) + Send + Sync>;

/// How long after a session was opened an earlier attempt may still arrive.
const LATE_OPEN: Duration = Duration::from_secs(30);

#[derive(Clone)]
struct PublisherConfig {
    stream: String,
    codec: Codec,
    retry_for: Duration,
    stop_at_failure: bool,
    on_batch: Option<Hook>,
    on_wait: Option<WaitHook>,
}

/// Settings of a [`Publisher`], made by [`Client::publisher`](super::Client::publisher).
#[must_use = "nothing happens before `open`"]
pub struct PublisherBuilder {
    connection: Arc<Connection>,
    config: PublisherConfig,
    sizes: Sizes,
    producer: Option<Producer>,
}

impl PublisherBuilder {
    pub(super) fn new(connection: Arc<Connection>, stream: String) -> Self {
        PublisherBuilder {
            connection,
            config: PublisherConfig {
                stream,
                codec: Codec::None,
                retry_for: Duration::from_secs(60),
                stop_at_failure: false,
                on_batch: None,
                on_wait: None,
            },
            sizes: Sizes {
                batch_bytes: 256 << 10,
                batch_messages: 10_000,
                batch_ids: u32::MAX,
                memory_bytes: 64 << 20,
                linger: Duration::from_millis(1),
            },
            producer: None,
        }
    }

    /// How long a batch that is not full waits for more messages while earlier ones of its shard are on their way. With
    /// none on their way, a batch is sent at once. Default: 1 ms.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.sizes.linger = linger;
        self
    }

    /// Size at which a batch is sent, in bytes before compression, at most 8 MiB. Default: 256 KiB.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.sizes.batch_bytes = bytes;
        self
    }

    /// Number of messages at which a batch is sent, 1–100,000. Default: 10,000.
    pub fn batch_messages(mut self, messages: u32) -> Self {
        self.sizes.batch_messages = messages.clamp(1, crate::model::limits::BATCH_RECORDS_MAX as u32);
        self
    }

    /// Upper bound of the messages kept until they are acknowledged, in bytes; `publish` waits while it is reached.
    /// Default: 64 MiB.
    pub fn memory_bytes(mut self, bytes: usize) -> Self {
        self.sizes.memory_bytes = bytes;
        self
    }

    /// Compression of the batches. Default: none.
    pub fn codec(mut self, codec: Codec) -> Self {
        self.config.codec = codec;
        self
    }

    /// How long the publisher retries while a shard makes no progress, before it gives everything up. Zero: every batch
    /// is tried once, and that attempt may take as long as a call
    /// ([`ClientConfig::call_timeout`](super::ClientConfig::call_timeout)). Default: 60 s.
    ///
    /// If a shard already remembers the maximum number of message ids, the publisher waits until the first ones expire,
    /// even if that takes longer.
    ///
    /// A publisher that has given up takes nothing more: its errors are [`CLOSED`](reason::CLOSED) from then on. Open a
    /// new one, or set a longer time; `Duration::MAX` is for ever.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.config.retry_for = time.min(FOREVER);
        self
    }

    /// Replaces an earlier publisher: a higher epoch fences those with a lower one; with the same epoch, sequences
    /// continue where the earlier one's ended. Two publishers must not use the same epoch at the same time.
    ///
    /// Batches that the earlier one has sent without getting an answer may be stored or not; [`open`](Self::open) waits
    /// until that is decided. If the earlier one's server is cut off from the cluster it may be decided later: use a
    /// higher epoch then.
    pub fn producer(mut self, id: u64, epoch: u64) -> Self {
        self.producer = Some(Producer { id, epoch });
        self
    }

    /// Stores nothing after a message that fails: the publisher ends there, and all later messages fail, too. For
    /// imports, which continue from there once the cause is removed. Without this the publisher continues, and only the
    /// message itself is missing.
    ///
    /// With a single caller, this holds across all shards if the message's subject or size is the reason. For other reasons, such
    /// as a full shard, other shards may have later messages: [`on_batch`](Self::on_batch) reports what is stored.
    /// If the connection broke just then, later messages that fail as "may have happened" can be stored all the same.
    ///
    /// A batch of one message is answered before the next one is sent, so messages that fill a batch go one at a time.
    /// So do all batches of a stream of counters.
    pub fn stop_at_failure(mut self, stop: bool) -> Self {
        self.config.stop_at_failure = stop;
        self
    }

    /// Calls `hook` for each batch when its outcome is known, in order per shard. It must be quick. Every message that
    /// the publisher took is reported once, unless the publisher is dropped before that.
    pub fn on_batch(mut self, hook: impl Fn(&BatchReport<'_>) + Send + Sync + 'static) -> Self {
        self.config.on_batch = Some(Arc::new(hook));
        self
    }

    /// Calls `hook` with the reason when messages have to wait for more than a moment; again when the reason changes,
    /// and once a minute. It must be quick.
    pub fn on_wait(mut self, hook: impl Fn(&WaitReport<'_>) + Send + Sync + 'static) -> Self {
        self.config.on_wait = Some(Arc::new(hook));
        self
    }

    /// Connects and opens the session. Fails if the stream does not exist or no server answers for as long as the
    /// client tries again ([`ClientConfig::retry_for`](super::ClientConfig::retry_for)).
    pub async fn open(mut self) -> Result<Publisher, ClientError> {
        let retry_for = self.connection.config.retry_for;
        let (home, mut failed) = (Arc::clone(&self.connection), 0);
        let opened = open_retrying(
            &self.connection,
            &self.config.stream,
            self.producer,
            retry_for,
            &mut failed,
        )
        .await;
        let (line, opened) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                // A linked cluster may have the stream.
                self.connection = self.connection.toward(&error).ok_or(error)?;
                open_retrying(
                    &self.connection,
                    &self.config.stream,
                    self.producer,
                    retry_for,
                    &mut failed,
                )
                .await?
            }
        };
        let splitter = Splitter::new(opened.spec.as_ref(), opened.map.as_ref())?;
        if opened.batch_bytes_max > 0 {
            self.sizes.batch_bytes = self.sizes.batch_bytes.min(opened.batch_bytes_max as usize);
        }
        self.sizes = self.sizes.within(opened.spec.as_ref());
        let rules = self.config.stop_at_failure.then(|| Rules::new(opened.spec.as_ref()));
        let mut flight = Flight::new(self.config.stop_at_failure);
        flight.has_counters = opened.spec.as_ref().is_some_and(|spec| spec.counters);
        flight.opened(splitter.shards(), opened.window.unwrap_or_default());
        flight.start_after(|shard| opened.last_producer_sequence.get(&shard).copied().unwrap_or(0));
        let identity = Identity {
            stream_id: opened.stream_id.as_str().into(),
            stream_epoch: opened.epoch,
            producer: Producer {
                id: opened.producer_id,
                epoch: opened.producer_epoch,
            },
        };
        let map_epoch = splitter.epoch();
        let queue = Arc::new(Queue::new(self.sizes, splitter));
        let mut leaders = Leaders::default();
        leaders.opened(&opened);
        let session = Session {
            leaders,
            home,
            connection: self.connection,
            unreached: 0,
            late_opens: (failed > 0 && self.producer.is_some()).then(|| Instant::now() + LATE_OPEN),
            config: self.config,
            queue: Arc::clone(&queue),
            flight,
            identity: identity.clone(),
            map_epoch,
            waiting_since: None,
            trouble: None,
            waiting: Waiting::new(opened.spec.as_ref()),
            stop: None,
        };
        let ends = Ends(Arc::clone(&queue));
        let task = tokio::spawn(async move {
            let _ends = ends;
            session.run(line).await;
        });
        Ok(Publisher {
            queue,
            identity,
            rules,
            abort: task.abort_handle(),
            task: Mutex::new(Some(task)),
        })
    }
}

/// Publishes a steady flow of messages to one stream.
///
/// Messages are gathered into batches, by size and by time, and sent without waiting for earlier ones. Acks come in
/// the order of the messages of each shard. When the connection breaks or the server is busy, batches are sent again
/// under the numbers they had, so that none is stored twice. Memory is bounded: `publish` waits while too much is
/// unacknowledged. A message that the stream does not take fails alone, whatever else was in its batch. Only a
/// batch that was under way when a connection broke fails whole, as [`DidNotHappen`](crate::RetryClass::DidNotHappen).
///
/// **End it with [`close`](Self::close), or [`finish`](Self::finish) where it is shared.** Messages are sent in the
/// background: what is not yet sent when a publisher is dropped is lost, and only a warning in the log shows it.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError, Message};
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// let publisher = client.publisher("orders").open().await?;
///
/// // One by one: the first await waits for room, the second for the ack.
/// let ack = publisher.publish(&Message::new("orders.eu", "hello")).await?.await?;
/// println!("stored at {:?} of shard {}", ack.sequence, ack.shard);
///
/// // In bulk: no single acks, `flush` returns whether all were stored.
/// for n in 0..1_000_000 {
///     publisher.send("orders.eu", format!("message {n}").as_bytes()).await?;
/// }
/// publisher.flush().await?;
/// publisher.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Publisher {
    queue: Arc<Queue>,
    identity: Identity,
    /// Only with [`stop_at_failure`](PublisherBuilder::stop_at_failure).
    rules: Option<Rules>,
    abort: AbortHandle,
    /// None once it has ended.
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Publisher {
    /// Gives a message to the publisher, waiting while there is no room for it. The future returned is its ack.
    pub async fn publish(&self, message: &Message) -> Result<PendingAck, ClientError> {
        self.publish_inner(message, None).await
    }

    /// The same under a condition. The message goes in a batch of its own.
    pub async fn publish_expecting(&self, message: &Message, expect: Expect) -> Result<PendingAck, ClientError> {
        self.publish_inner(message, Some(&expect.into())).await
    }

    async fn publish_inner(
        &self,
        message: &Message,
        expect: Option<&v1::Expectation>,
    ) -> Result<PendingAck, ClientError> {
        if message.with_fields(|fields| self.fits(fields)) {
            let push = || message.with_fields(|fields| self.push(fields, expect));
            return self.placed(push).await;
        }
        let expect = expect.cloned().unwrap_or_default();
        self.apart(|| message.with_fields(|fields| self.push(fields, Some(&expect))))
            .await
    }

    /// The message's place, or its size if there is no room for it yet.
    fn push(
        &self,
        fields: &RecordFields<'_>,
        expect: Option<&v1::Expectation>,
    ) -> Result<Result<Queued, usize>, ClientError> {
        Ok(match self.queue.push(fields, expect, true)? {
            Some(place) => Ok(place.expect("the place was asked for")),
            None => Err(RECORD_PREFIX_BYTES + content_bytes(fields)),
        })
    }

    async fn placed(
        &self,
        push: impl Fn() -> Result<Result<Queued, usize>, ClientError>,
    ) -> Result<PendingAck, ClientError> {
        give_way().await;
        loop {
            match push()? {
                Ok(Queued { ticket, position }) => {
                    return Ok(PendingAck {
                        fate: ticket.wait(),
                        position,
                    });
                }
                Err(bytes) => self.queue.wait_for_space(bytes).await,
            }
        }
    }

    /// Whether the message can share a batch. Always, unless the publisher stops at failures.
    fn fits(&self, fields: &RecordFields<'_>) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.fits(fields))
    }

    /// Publishes a message that the stream will probably refuse in a batch of its own, after everything pushed before
    /// it and before anything else. An expectation, even an empty one, gives a message its own batch.
    async fn apart(
        &self,
        push: impl Fn() -> Result<Result<Queued, usize>, ClientError>,
    ) -> Result<PendingAck, ClientError> {
        for ticket in self.queue.flush() {
            // If it failed, the publisher has ended and `push` returns the error.
            let _ = ticket.wait().await;
        }
        let ack = self.placed(push).await?;
        ack.fate.ticket().wait().await.map_err(|e| ClientError::clone(&e))?;
        // It was stored, so the stream has changed since this publisher was opened.
        if let Some(rules) = &self.rules {
            rules.forget();
        }
        Ok(ack)
    }

    /// Gives a message without key, id and headers to the publisher. The cheapest way: nothing is allocated, and there
    /// is no ack for this message; [`Publisher::flush`] reports failures.
    pub async fn send(&self, subject: &str, payload: &[u8]) -> Result<(), ClientError> {
        self.send_fields(&RecordFields {
            subject,
            payload,
            ..RecordFields::default()
        })
        .await
    }

    /// Gives any message to the publisher without waiting for its ack; [`Publisher::flush`] reports failures.
    pub async fn send_fields(&self, fields: &RecordFields<'_>) -> Result<(), ClientError> {
        if !self.fits(fields) {
            let alone = v1::Expectation::default();
            return self.apart(|| self.push(fields, Some(&alone))).await.map(drop);
        }
        give_way().await;
        while self.queue.push(fields, None, false)?.is_none() {
            self.queue
                .wait_for_space(RECORD_PREFIX_BYTES + content_bytes(fields))
                .await;
        }
        Ok(())
    }

    /// Gives many messages to the publisher without waiting for their acks; [`Publisher::flush`] reports failures. If this
    /// fails, the messages before the failing one were taken: [`taken`](Self::taken) tells how many.
    pub async fn send_all(&self, messages: &[Message]) -> Result<(), ClientError> {
        if self.rules.is_some() {
            for message in messages {
                drop(self.publish_inner(message, None).await?);
            }
            return Ok(());
        }
        let mut rest = messages;
        loop {
            rest = &rest[self.queue.push_many(rest)?..];
            let Some(next) = rest.first() else {
                return Ok(());
            };
            let bytes = next.with_fields(content_bytes);
            self.queue.wait_for_space(RECORD_PREFIX_BYTES + bytes).await;
        }
    }

    /// Sends the queued messages and waits until all earlier messages are acknowledged or have failed.
    ///
    /// The error has the reason of the first failure since the last flush. Its retry class covers all failures: `MayHaveHappened` if
    /// any failed batch may be stored, otherwise `CannotWork` if any cannot work.
    pub async fn flush(&self) -> Result<(), ClientError> {
        let mut of_tickets = None;
        for ticket in self.queue.flush() {
            if let Err(error) = ticket.wait().await {
                queue::add_failure(&mut of_tickets, &error);
            }
        }
        // The queue keeps failures in order, including those of batches that were answered before. A failure that only
        // a ticket has means that the session ended without reporting it.
        let mut failure = self.queue.take_failure();
        if let Some(error) = of_tickets {
            queue::add_failure(&mut failure, &error);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Takes no more messages, waits until all are answered, and ends the session. Fails as
    /// [`flush`](Self::flush) does.
    ///
    /// Cancelling this call, as a timeout does, drops the publisher and loses what it has not sent yet.
    /// [`finish`](Self::finish) can be cancelled and called again.
    pub async fn close(self) -> Result<(), ClientError> {
        self.finish().await
    }

    /// The same for a publisher that is shared, as in an `Arc`.
    pub async fn finish(&self) -> Result<(), ClientError> {
        self.queue.close(closed());
        drop(self.queue.flush());
        // The task ends by itself when everything is answered.
        let mut task = self.task.lock().await;
        if let Some(running) = task.as_mut() {
            let _ = running.await;
            *task = None;
        }
        // Last: a call that is cancelled must not take the failure with it.
        self.flush().await
    }

    /// How many messages were given to the publisher: the ordinal of the next.
    pub fn taken(&self) -> u64 {
        self.queue.taken()
    }

    /// The stream's immutable id, 32 hex digits.
    pub fn stream_id(&self) -> &str {
        &self.identity.stream_id
    }

    /// This publisher's producer id, to take its place later: see [`PublisherBuilder::producer`].
    pub fn producer_id(&self) -> u64 {
        self.identity.producer.id
    }

    /// The epoch that goes with [`producer_id`](Self::producer_id).
    pub fn producer_epoch(&self) -> u64 {
        self.identity.producer.epoch
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.queue.close(closed());
        self.abort.abort();
        let unsent = self.queue.unsent();
        if unsent > 0 {
            tracing::warn!(
                messages = unsent,
                "a publisher was dropped with messages that were never sent: end it with `close` or `finish`"
            );
        }
        // The end of the task resolves batches that were sent; these never were.
        drop(self.queue.drain());
    }
}

/// Ends all waits when the session's task is gone, also if its runtime was dropped or a hook panicked.
struct Ends(Arc<Queue>);

impl Drop for Ends {
    fn drop(&mut self) {
        self.0.close(gone());
        if self.0.has_unreported() {
            self.0.failed(&gone().of_uncertain(), &[]);
        }
        drop(self.0.drain());
    }
}

/// A caller that never yields would keep the session's task, which it has just woken, from running on its thread.
async fn give_way() {
    tokio::task::coop::consume_budget().await;
}

fn gone() -> ClientError {
    let why = "the publisher has ended: its runtime is gone, or one of its hooks has panicked; open a new one";
    ClientError::local(tonic::Code::Cancelled, reason::CLOSED, why).with_retry(RetryClass::CannotWork)
}

fn closed() -> ClientError {
    ClientError::local(tonic::Code::Cancelled, reason::CLOSED, "the publisher is closed")
        .with_retry(RetryClass::DidNotHappen)
}
