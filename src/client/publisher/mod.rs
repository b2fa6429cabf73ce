//! The streaming publisher: batching, pipelining, ordered acks and idempotent retries.

mod flight;
mod leaders;
mod moment;
mod open;
mod partitioner;
mod queue;
mod rules;
mod session;
mod stall;
mod ticket;

#[cfg(test)]
mod shutdown_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinHandle};

pub(crate) use moment::Moment;
pub use stall::WaitReport;
pub use ticket::{BatchReceipt, PendingAck, PubAck};

use self::flight::Flight;
use self::leaders::Leaders;
use self::open::open_retrying;
use self::partitioner::Partitioner;
use self::queue::{Queue, Queued, Sizes};
use self::rules::Rules;
use self::session::{Identity, Producer, Session};
use self::stall::StallState;
use super::config::FOREVER;
use super::connection::Connection;
use super::connection::redirect::Redirects;
use super::error::{ClientError, RetryClass, reason};
use super::message::{Expect, Message};
use crate::model::Codec;
use crate::model::batch::{RECORD_PREFIX_BYTES, RecordFields, content_bytes};
use crate::model::limits::MESSAGE_BYTES_MAX;
use crate::telemetry::Span;
use crate::wire::v1;

/// The outcome of a batch, for [`PublisherBuilder::on_batch`].
#[derive(Debug)]
#[non_exhaustive]
pub struct BatchReport<'a> {
    /// The number of messages in the batch.
    pub messages: u32,
    /// Encoded size, in bytes.
    pub bytes: usize,
    /// The messages in the batch, as inclusive ranges of their numbers in publish order. The publisher's first message
    /// is number 0.
    pub ordinals: &'a [(u64, u64)],
    /// When the first message of the batch was queued.
    pub since: Instant,
    /// The receipt if the batch was stored, or else the error.
    pub outcome: Result<&'a BatchReceipt, &'a ClientError>,
}

type Hook = Arc<dyn Fn(&BatchReport<'_>) + Send + Sync>;
type WaitHook = Arc<dyn Fn(&WaitReport<'_>) + Send + Sync>;

/// Maximum time for which a failed request to open a session is assumed to stay in the network. If such a request
/// reaches the server late, it replaces the session that a retry has opened.
const LATE_OPEN_LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone)]
struct PublisherConfig {
    stream: String,
    codec: Codec,
    retry_for: Duration,
    stop_at_failure: bool,
    on_batch: Option<Hook>,
    on_wait: Option<WaitHook>,
}

/// A builder for a [`Publisher`], created by [`Client::publisher`](crate::Client::publisher).
#[must_use = "a builder does nothing until `open` is called"]
pub struct PublisherBuilder {
    connection: Arc<Connection>,
    config: PublisherConfig,
    sizes: Sizes,
    producer: Option<Producer>,
    is_traced: bool,
}

impl std::fmt::Debug for PublisherBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut builder = f.debug_struct("PublisherBuilder");
        builder.field("stream", &self.config.stream).finish_non_exhaustive()
    }
}

impl PublisherBuilder {
    pub(super) fn new(connection: Arc<Connection>, stream: String, is_traced: bool) -> Self {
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
            is_traced,
        }
    }

    /// Sets how long a partial batch waits for more messages while earlier batches of its shard are in flight. If none
    /// is in flight, the batch is sent immediately. The default is 1 ms.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.sizes.linger = linger;
        self
    }

    /// Sets the uncompressed size at which a batch is sent, at most 8 MiB. The default is 256 KiB.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.sizes.batch_bytes = bytes;
        self
    }

    /// Sets the number of messages at which a batch is sent, from 1 to 100,000. The default is 10,000.
    pub fn batch_messages(mut self, messages: u32) -> Self {
        self.sizes.batch_messages = messages.clamp(1, crate::model::limits::BATCH_RECORDS_MAX as u32);
        self
    }

    /// Sets the memory limit for unacknowledged messages. At the limit, publishing waits (backpressure). The default is
    /// 64 MiB.
    pub fn memory_bytes(mut self, bytes: usize) -> Self {
        self.sizes.memory_bytes = bytes;
        self
    }

    /// Sets the compression codec. The default is no compression.
    pub fn codec(mut self, codec: Codec) -> Self {
        self.config.codec = codec;
        self
    }

    /// Sets how long the publisher retries while a shard makes no progress. The default is 60 s, and `Duration::MAX`
    /// retries forever.
    ///
    /// With zero, each batch gets one attempt, which may take up to
    /// [`ClientConfig::call_timeout`](super::ClientConfig::call_timeout). If a shard's deduplication table is full, the
    /// publisher waits for the oldest IDs to expire even if that takes longer than this limit.
    ///
    /// When the limit is reached, all pending messages fail and the publisher closes permanently. Later calls fail with
    /// [`CLOSED`](reason::CLOSED), so open a new publisher.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.config.retry_for = time.min(FOREVER);
        self
    }

    /// Sets the producer ID and epoch, to take over from an earlier publisher.
    ///
    /// A higher epoch fences publishers with a lower one. With the same epoch, producer sequences continue where the
    /// earlier publisher stopped. Two publishers must not use the same epoch concurrently.
    ///
    /// [`open`](Self::open) waits until the earlier publisher's unacknowledged batches have been stored or dropped. If
    /// that publisher's server is partitioned from the cluster, they may still be stored later. Use a higher epoch in
    /// that case.
    pub fn producer(mut self, id: u64, epoch: u64) -> Self {
        self.producer = Some(Producer { id, epoch });
        self
    }

    /// Stops the publisher at the first failed message, so that all later messages fail too.
    ///
    /// This is intended for imports, which can resume from the failed message once the cause is fixed. By default, only
    /// the failed message is missing and the publisher continues.
    ///
    /// # Limitations
    ///
    /// - With a single caller, no shard stores a later message if the failure is due to the message's subject or size.
    ///   After other failures, such as a full shard, other shards may have stored later messages. Use
    ///   [`on_batch`](Self::on_batch) to find out which.
    /// - If the connection breaks at the time of the failure, later messages that fail with `MayHaveHappened` can still
    ///   be stored.
    /// - Single-message batches are not pipelined, so messages that each fill a batch are sent one at a time. On a
    ///   stream with counters, no batches are pipelined.
    pub fn stop_at_failure(mut self, stop: bool) -> Self {
        self.config.stop_at_failure = stop;
        self
    }

    /// Calls `hook` with the outcome of each batch, in order per shard. The hook must not block.
    ///
    /// Every accepted message is reported exactly once, unless the publisher is dropped first.
    pub fn on_batch(mut self, hook: impl Fn(&BatchReport<'_>) + Send + Sync + 'static) -> Self {
        self.config.on_batch = Some(Arc::new(hook));
        self
    }

    /// Calls `hook` with the cause when publishing stalls for about two seconds, again when the cause changes, and then
    /// once a minute. The hook must not block.
    pub fn on_wait(mut self, hook: impl Fn(&WaitReport<'_>) + Send + Sync + 'static) -> Self {
        self.config.on_wait = Some(Arc::new(hook));
        self
    }

    /// Connects and opens the session. Fails if the stream does not exist, or if no server is reachable within
    /// [`ClientConfig::retry_for`](super::ClientConfig::retry_for).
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
        let (transport, opened) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                // The stream may live in a linked cluster.
                self.connection = self.connection.redirect_target(&error).ok_or(error)?;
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
        let splitter = Partitioner::new(opened.spec.as_ref(), opened.map.as_ref())?;
        if opened.batch_bytes_max > 0 {
            self.sizes.batch_bytes = self.sizes.batch_bytes.min(opened.batch_bytes_max as usize);
        }
        self.sizes = self.sizes.capped_by(opened.spec.as_ref());
        let rules = self.config.stop_at_failure.then(|| Rules::new(opened.spec.as_ref()));
        let traced = self.is_traced.then(|| Destination {
            stream: self.config.stream.clone(),
            message_bytes_max: rules::message_bytes_max(opened.spec.as_ref()).min(MESSAGE_BYTES_MAX as u64) as usize,
        });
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
            redirects: Redirects::new(home),
            connection: self.connection,
            copy_id: opened.copy_id.clone(),
            late_open_deadline: (failed > 0 && self.producer.is_some()).then(|| Instant::now() + LATE_OPEN_LIMIT),
            config: self.config,
            queue: Arc::clone(&queue),
            flight,
            identity: identity.clone(),
            map_epoch,
            waiting_since: None,
            last_error: None,
            waiting: StallState::new(opened.spec.as_ref()),
            stop: None,
        };
        let ends = CloseOnDrop(Arc::clone(&queue));
        let task = tokio::spawn(async move {
            let _ends = ends;
            session.run(transport).await;
        });
        Ok(Publisher {
            queue,
            identity,
            rules,
            traced,
            abort: task.abort_handle(),
            task: Mutex::new(Some(task)),
        })
    }
}

/// A batching, pipelined publisher for one stream.
///
/// Messages are batched by size and time, and batches are sent without waiting for earlier acks. Acks arrive in publish
/// order within each shard. After a connection failure or a retryable error, batches are resent with their original
/// producer sequences, so no message is stored twice. Publishing waits when unacknowledged messages reach the [memory
/// limit](PublisherBuilder::memory_bytes).
///
/// If the stream rejects a message, the other messages in its batch are still stored. The exception is a batch that was
/// in flight when a connection broke: all of its messages then fail with
/// [`DidNotHappen`](crate::RetryClass::DidNotHappen).
///
/// **Call [`close`](Self::close) when done, or [`finish`](Self::finish) if the publisher is shared.** Messages are sent
/// in the background. Dropping the publisher discards unsent messages and only logs a warning.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError, Message};
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// let publisher = client.publisher("orders").open().await?;
///
/// // The first await waits for buffer space, and the second for the ack.
/// let ack = publisher.publish(&Message::new("orders.eu", "hello")).await?.await?;
/// println!("stored at {:?} of shard {}", ack.sequence, ack.shard);
///
/// // `send` returns no ack. `flush` reports whether all messages were stored.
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
    /// The stream's subjects and size limits, used to predict rejections. Set only with
    /// [`stop_at_failure`](PublisherBuilder::stop_at_failure).
    rules: Option<Rules>,
    /// Set only with tracing.
    traced: Option<Destination>,
    abort: AbortHandle,
    /// The background session task, or `None` once it has been joined.
    task: Mutex<Option<JoinHandle<()>>>,
}

/// The stream of a traced publisher.
#[derive(Debug)]
struct Destination {
    stream: String,
    message_bytes_max: usize,
}

impl Publisher {
    /// Queues a message, waiting for buffer space if necessary. The returned future resolves to the message's ack.
    pub async fn publish(&self, message: &Message) -> Result<PendingAck, ClientError> {
        self.publish_inner(message, None).await
    }

    /// Like [`publish`](Self::publish), with a precondition. The message is sent in a batch of its own.
    pub async fn publish_expecting(&self, message: &Message, expect: Expect) -> Result<PendingAck, ClientError> {
        self.publish_inner(message, Some(&expect.into())).await
    }

    async fn publish_inner(
        &self,
        message: &Message,
        expect: Option<&v1::Expectation>,
    ) -> Result<PendingAck, ClientError> {
        match &self.traced {
            // Boxed, so that the future of an untraced call stays small.
            Some(to) => Box::pin(self.publish_traced(to, message.clone(), expect)).await,
            None => self.publish_unchanged(message, expect).await,
        }
    }

    /// Queues a message in a `send` span, which ends when the ack resolves or is dropped.
    async fn publish_traced(
        &self,
        to: &Destination,
        mut message: Message,
        expect: Option<&v1::Expectation>,
    ) -> Result<PendingAck, ClientError> {
        let span = Span::send(&to.stream, &mut message, to.message_bytes_max);
        let queued = self.publish_unchanged(&message, expect).await;
        let mut ack = queued.inspect_err(|error| span.fail(&error.reason, &error.message))?;
        ack.span = Some(Box::new(span));
        Ok(ack)
    }

    async fn publish_unchanged(
        &self,
        message: &Message,
        expect: Option<&v1::Expectation>,
    ) -> Result<PendingAck, ClientError> {
        if message.with_fields(|fields| self.fits(fields)) {
            let push = || message.with_fields(|fields| self.push(fields, expect));
            return self.enqueue(push).await;
        }
        let expect = expect.cloned().unwrap_or_default();
        self.publish_isolated(|| message.with_fields(|fields| self.push(fields, Some(&expect))))
            .await
    }

    /// Queues a message and returns its position. If the buffer is full, returns the required size as the inner error.
    fn push(
        &self,
        fields: &RecordFields<'_>,
        expect: Option<&v1::Expectation>,
    ) -> Result<Result<Queued, usize>, ClientError> {
        Ok(match self.queue.push(fields, expect, true)? {
            Some(place) => Ok(place.expect("the position was requested")),
            None => Err(RECORD_PREFIX_BYTES + content_bytes(fields)),
        })
    }

    async fn enqueue(
        &self,
        push: impl Fn() -> Result<Result<Queued, usize>, ClientError>,
    ) -> Result<PendingAck, ClientError> {
        yield_if_needed().await;
        loop {
            match push()? {
                Ok(Queued { ticket, position }) => {
                    return Ok(PendingAck {
                        outcome: ticket.wait(),
                        position,
                        span: None,
                    });
                }
                Err(bytes) => self.queue.wait_for_space(bytes).await,
            }
        }
    }

    /// Returns whether the message can share a batch. This is always true unless `stop_at_failure` is set.
    fn fits(&self, fields: &RecordFields<'_>) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.fits(fields))
    }

    /// Publishes a message that the stream will probably reject. The message is sent in a batch of its own, after all
    /// earlier messages have completed and before any later ones.
    ///
    /// `push` must attach a publish precondition, possibly empty, because a message with a precondition always gets its
    /// own batch.
    async fn publish_isolated(
        &self,
        push: impl Fn() -> Result<Result<Queued, usize>, ClientError>,
    ) -> Result<PendingAck, ClientError> {
        for ticket in self.queue.flush() {
            // After a failure, the publisher is closed and `push` returns the error.
            let _ = ticket.wait().await;
        }
        let ack = self.enqueue(push).await?;
        ack.outcome.ticket().wait().await.map_err(|e| ClientError::clone(&e))?;
        // The message was stored after all, so the cached subjects and size limits are out of date.
        if let Some(rules) = &self.rules {
            rules.invalidate();
        }
        Ok(ack)
    }

    /// Queues a message that has only a subject and a payload.
    ///
    /// This is the cheapest way to publish: it does not allocate and returns no ack. [`Publisher::flush`] reports
    /// failures.
    pub async fn send(&self, subject: &str, payload: &[u8]) -> Result<(), ClientError> {
        self.send_fields(&RecordFields {
            subject,
            payload,
            ..RecordFields::default()
        })
        .await
    }

    /// Queues a message from borrowed fields, without returning an ack. [`Publisher::flush`] reports failures.
    pub async fn send_fields(&self, fields: &RecordFields<'_>) -> Result<(), ClientError> {
        if let Some(to) = &self.traced {
            return Box::pin(self.publish_traced(to, to_message(fields), None))
                .await
                .map(drop);
        }
        if !self.fits(fields) {
            let alone = v1::Expectation::default();
            return self
                .publish_isolated(|| self.push(fields, Some(&alone)))
                .await
                .map(drop);
        }
        yield_if_needed().await;
        while self.queue.push(fields, None, false)?.is_none() {
            self.queue
                .wait_for_space(RECORD_PREFIX_BYTES + content_bytes(fields))
                .await;
        }
        Ok(())
    }

    /// Queues several messages without returning acks. [`Publisher::flush`] reports failures.
    ///
    /// If this call fails, the messages before the failing one remain queued. Use [`taken`](Self::taken) to count them.
    pub async fn send_all(&self, messages: &[Message]) -> Result<(), ClientError> {
        if self.rules.is_some() || self.traced.is_some() {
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
    /// The error has the reason of the first failure since the last flush. Its retry class covers all failures: it is
    /// `MayHaveHappened` if any failed batch may have been stored, and otherwise `CannotWork` if any batch failed
    /// permanently.
    pub async fn flush(&self) -> Result<(), ClientError> {
        let mut ticket_failure = None;
        for ticket in self.queue.flush() {
            if let Err(error) = ticket.wait().await {
                queue::add_failure(&mut ticket_failure, &error);
            }
        }
        // Take the queue's failure first, because the queue records failures in order, including those of batches that
        // completed earlier. The tickets matter only if the session ended without reporting a failure to the queue.
        let mut failure = self.queue.take_failure();
        if let Some(error) = ticket_failure {
            queue::add_failure(&mut failure, &error);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Stops accepting messages, waits for all outstanding acks and closes the session. Reports failures as
    /// [`flush`](Self::flush) does.
    ///
    /// This method is not cancel safe: cancelling it, for example with a timeout, drops the publisher and discards
    /// unsent messages. [`finish`](Self::finish) can be cancelled and called again.
    pub async fn close(self) -> Result<(), ClientError> {
        self.finish().await
    }

    /// Like [`close`](Self::close), for a publisher that is shared, for example in an `Arc`.
    pub async fn finish(&self) -> Result<(), ClientError> {
        self.queue.close(closed());
        drop(self.queue.flush());
        // The task exits once every batch has completed.
        let mut task = self.task.lock().await;
        if let Some(running) = task.as_mut() {
            let _ = running.await;
            *task = None;
        }
        // Take the failure last, so that it is not lost if this call is cancelled.
        self.flush().await
    }

    /// Returns the number of messages accepted so far, which is also the ordinal of the next message.
    pub fn taken(&self) -> u64 {
        self.queue.taken()
    }

    /// Returns the stream's immutable ID as 32 hex digits.
    pub fn stream_id(&self) -> &str {
        &self.identity.stream_id
    }

    /// Returns the producer ID, which a successor can pass to [`PublisherBuilder::producer`].
    pub fn producer_id(&self) -> u64 {
        self.identity.producer.id
    }

    /// Returns the epoch of the [producer](Self::producer_id).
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
                "publisher dropped with unsent messages; call `close` or `finish` before dropping it"
            );
        }
        // Fail the unsent batches. Sent batches fail when the aborted task is dropped.
        drop(self.queue.drain());
    }
}

/// Fails all pending operations when the session task exits, even if its runtime was dropped or a hook panicked.
struct CloseOnDrop(Arc<Queue>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close(task_exited());
        if self.0.has_unreported() {
            self.0.failed(&task_exited().for_unknown_outcome(), &[]);
        }
        drop(self.0.drain());
    }
}

fn to_message(fields: &RecordFields<'_>) -> Message {
    let header = |&(name, value): &(&str, &[u8])| (name.to_owned(), Bytes::copy_from_slice(value));
    Message {
        subject: fields.subject.to_owned(),
        payload: Bytes::copy_from_slice(fields.payload),
        key: fields.key.map(Bytes::copy_from_slice),
        message_id: fields.message_id.map(str::to_owned),
        event_time_us: fields.event_time.map(|time| time.get()),
        headers: fields.headers.iter().map(header).collect(),
    }
}

/// Yields occasionally. Otherwise a caller that never blocks could starve the session task on the same thread.
async fn yield_if_needed() {
    tokio::task::coop::consume_budget().await;
}

fn task_exited() -> ClientError {
    let why = "the publisher has stopped because its runtime shut down or a hook panicked; open a new one";
    ClientError::local(tonic::Code::Cancelled, reason::CLOSED, why).with_retry(RetryClass::CannotWork)
}

fn closed() -> ClientError {
    ClientError::local(tonic::Code::Cancelled, reason::CLOSED, "the publisher is closed")
        .with_retry(RetryClass::DidNotHappen)
}
