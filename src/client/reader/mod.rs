//! The streaming reader. It receives stored batches with credit-based flow control, and resumes from its cursor after a
//! connection failure.

mod batch;
mod partial;
mod settings;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

pub use batch::{MessageBatch, Messages};
pub use settings::{ReaderBuilder, Start};

use partial::PartialBatch;
use settings::ReaderConfig;

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Connection, Idempotency, Inbox, OpenRetries, retry_backoff, should_retry};
use super::error::{ClientError, RetryClass, reason};
use super::message::StoredMessage;
use crate::connection::liveness::{READER_PROBE_DELAY, SESSION_STALL_TIMEOUT, session_stalled};
use crate::connection::redirect::{PROMPT_REDIRECTS_MAX, Redirects, STREAM_IS_MIRROR};
use crate::message;
use crate::wire::v1::read_service_client::ReadServiceClient;
use crate::wire::v1::{self, read_session_request as request, read_session_response as response};

/// A page of messages.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fetched {
    /// The messages, in order within each shard.
    pub messages: Vec<StoredMessage>,
    /// The cursor at which the next page starts.
    pub cursor: Bytes,
    /// Whether the page reached the end of the stream.
    pub caught_up: bool,
    /// For a local read, the freshness of each replica.
    pub freshness: Vec<v1::Freshness>,
}

/// An event returned by [`Reader::next_event`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ReadEvent {
    /// A batch of messages.
    Batch(MessageBatch),
    /// The reader has received every committed message.
    CaughtUp {
        /// The index and next sequence of each shard.
        tails: Vec<(u32, u64)>,
        /// The cursor at which to resume.
        cursor: Bytes,
        /// For a local read, the freshness of each replica.
        freshness: Vec<v1::Freshness>,
    },
    /// Requested messages are no longer retained.
    Truncated {
        /// Index of the shard in the stream.
        shard: u32,
        /// The first missing sequence.
        from: u64,
        /// The sequence after the last missing one.
        to: u64,
    },
    /// The session is idle but still alive.
    Heartbeat {
        /// The index and next sequence of each shard.
        tails: Vec<(u32, u64)>,
        /// For a local read, the freshness of each replica.
        freshness: Vec<v1::Freshness>,
    },
}

/// Reads the messages of one stream, in order within each shard. The server stores no position for a reader.
///
/// If the connection breaks, the reader resumes after the last batch that it returned, without gaps or duplicates. The
/// checksums of every batch are verified. If a forced promotion loses messages that the reader has read, it fails with
/// `STREAM_REPLACED` or `STREAM_REMOVED`.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError, Start};
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// let mut reader = client.reader("orders").from(Start::Last(100)).filter("orders.*.eu").open().await?;
///
/// // One by one:
/// if let Some(message) = reader.next().await? {
///     println!("{}: {} bytes", message.sequence, message.payload.len());
/// }
///
/// // By batch, without copying anything:
/// while let Some(batch) = reader.next_batch().await? {
///     for (sequence, message) in &batch {
///         println!("{sequence}: {} {}", message.subject, message.payload.len());
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Reader {
    connection: Arc<Connection>,
    redirects: Redirects,
    config: ReaderConfig,
    transport: Option<Transport>,
    /// The stream's ID and epoch, once known.
    identity: Option<(String, u64)>,
    /// The cursor at which to resume, once known.
    cursor: Option<Bytes>,
    /// The sequence after the last one received, per shard.
    next: BTreeMap<u32, u64>,
    /// A batch that `next` has partially returned.
    partial: Option<PartialBatch>,
    /// For a reader that starts at the beginning of the stream, the first retained sequence of each shard.
    ///
    /// Messages that retention deletes before the reader has read anything from the shard only advance this position.
    /// Once the reader has read from the shard or caught up, an unread deletion is reported as a gap.
    beginnings: BTreeMap<u32, u64>,
    ended: bool,
    /// Whether the last frame was `caught_up`.
    caught_up: bool,
    /// Number of consecutive sessions that ended without a frame.
    empty_sessions: u32,
}

/// Default time for which a read is retried.
const DEFAULT_RETRY_LIMIT: Duration = Duration::from_secs(60);
/// Maximum number of consecutive sessions that may end without a frame. Each one costs a connection.
const EMPTY_SESSIONS_MAX: u32 = 20;

#[derive(Debug)]
struct Transport {
    requests: mpsc::Sender<v1::ReadSessionRequest>,
    frames: Inbox<v1::ReadSessionResponse>,
    address: usize,
    /// Flow control credit that has been used and not yet granted to the server again.
    used: v1::ReadCredit,
}

fn connection_lost(what: &str) -> ClientError {
    ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, what).with_retry(RetryClass::DidNotHappen)
}

fn replaced(before: &str, what: &str) -> ClientError {
    let message = format!("stream {before} was replaced while it was being read: {what}");
    ClientError::local(Code::FailedPrecondition, "STREAM_REPLACED", message)
}

fn truncated(shard: u32, from: u64, to: u64) -> ClientError {
    let last = to - 1;
    let message =
        format!("sequences {from} to {last} of shard {shard} are no longer stored; reading continues after them");
    ClientError::local(Code::OutOfRange, reason::TRUNCATED, message)
}

fn positions(list: &[v1::ShardPosition]) -> Vec<(u32, u64)> {
    list.iter().map(|p| (p.shard, p.sequence)).collect()
}

impl Reader {
    /// Returns the stream's immutable ID as 32 hex digits.
    pub fn stream_id(&self) -> &str {
        self.identity.as_ref().map_or("", |(id, _)| id)
    }

    /// Returns a cursor from which a later reader can resume, using [`Start::Cursor`].
    ///
    /// The cursor points after the last returned message, even within a batch, and after any gap that has been
    /// reported. Before the first message it points at the start position.
    pub fn cursor(&self) -> Option<&Bytes> {
        match &self.partial {
            Some(partial) => partial.position(&self.next).cursor.as_ref(),
            None => self.cursor.as_ref(),
        }
    }

    /// Returns the next sequence to be read from each shard.
    pub fn positions(&self) -> &BTreeMap<u32, u64> {
        match &self.partial {
            Some(partial) => &partial.position(&self.next).positions,
            None => &self.next,
        }
    }

    /// Waits for the next message. Returns `None` at the end of the stream if
    /// [`stop_at_tail`](ReaderBuilder::stop_at_tail) is set.
    ///
    /// If messages were deleted before the reader reached them, one error with the reason
    /// [`TRUNCATED`](reason::TRUNCATED) reports their sequences. The next call continues after the gap, as does a
    /// reader that starts from the current [`cursor`](Self::cursor).
    pub async fn next(&mut self) -> Result<Option<StoredMessage>, ClientError> {
        loop {
            if let Some(partial) = &mut self.partial {
                let message = partial.next();
                if partial.is_exhausted() {
                    self.partial = None;
                }
                if message.is_some() {
                    return Ok(message);
                }
            }
            let before = self.cursor.clone();
            let Some(batch) = self.next_batch().await? else {
                return Ok(None);
            };
            self.partial = Some(PartialBatch::new(batch, before));
        }
    }

    /// Waits for the next batch of messages. The end of the stream and gaps are reported as by [`next`](Self::next).
    pub async fn next_batch(&mut self) -> Result<Option<MessageBatch>, ClientError> {
        loop {
            match self.next_event().await? {
                Some(ReadEvent::Batch(batch)) => return Ok(Some(batch)),
                // The start of the shard advanced before anything was read, which is not a gap.
                Some(ReadEvent::Truncated { shard, to, .. }) if self.beginnings.get(&shard) == Some(&to) => {}
                Some(ReadEvent::Truncated { shard, from, to }) => return Err(truncated(shard, from, to)),
                Some(ReadEvent::CaughtUp { .. } | ReadEvent::Heartbeat { .. }) => {}
                None => return Ok(None),
            }
        }
    }

    /// Waits for the next event. Returns `None` at the end of the stream if
    /// [`stop_at_tail`](ReaderBuilder::stop_at_tail) is set.
    pub async fn next_event(&mut self) -> Result<Option<ReadEvent>, ClientError> {
        if let Some(partial) = self.partial.take() {
            return Ok(Some(ReadEvent::Batch(partial.rest())));
        }
        loop {
            if self.ended {
                return Ok(None);
            }
            let Some(transport) = &mut self.transport else {
                self.reopen(self.retry_for()).await?;
                continue;
            };
            let address = transport.address;
            let frame = tokio::time::timeout(
                SESSION_STALL_TIMEOUT,
                transport.frames.message(Some(READER_PROBE_DELAY)),
            )
            .await;
            let frame = match frame.unwrap_or_else(|_| Err(session_stalled())) {
                Ok(Some(response)) => {
                    self.empty_sessions = 0;
                    response.frame
                }
                // A closed session marks the end of the stream only if the reader had caught up.
                Ok(None) if self.config.stop_at_tail && self.caught_up => {
                    self.ended = true;
                    return Ok(None);
                }
                Ok(None) => {
                    self.transport = None;
                    self.empty_sessions += 1;
                    if self.empty_sessions > EMPTY_SESSIONS_MAX {
                        return Err(connection_lost("the server keeps closing sessions immediately"));
                    }
                    continue;
                }
                Err(status) => {
                    self.transport = None;
                    let error = ClientError::from(status);
                    self.connection.fail_over(address, &error);
                    if error.reason == "STREAM_REMOVED" {
                        // A rejoin may have replaced a diverged copy with a new mirror of the same stream.
                        if self.open_once().await.is_err_and(|e| e.retry == RetryClass::CannotWork) {
                            return Err(error);
                        }
                    } else if error.reason != STREAM_IS_MIRROR && !should_retry(&error, Idempotency::Safe) {
                        return Err(error);
                    }
                    continue;
                }
            };
            match frame {
                Some(response::Frame::Batch(frame)) => {
                    self.caught_up = false;
                    if let Some(batch) = self.take_batch(frame)? {
                        return Ok(Some(ReadEvent::Batch(batch)));
                    }
                }
                Some(response::Frame::CaughtUp(caught)) => {
                    self.caught_up = true;
                    self.beginnings.clear();
                    self.cursor = Some(caught.cursor.clone());
                    return Ok(Some(ReadEvent::CaughtUp {
                        tails: positions(&caught.tails),
                        cursor: caught.cursor,
                        freshness: caught.freshness,
                    }));
                }
                Some(response::Frame::Heartbeat(heartbeat)) => {
                    return Ok(Some(ReadEvent::Heartbeat {
                        tails: positions(&heartbeat.tails),
                        freshness: heartbeat.freshness,
                    }));
                }
                Some(response::Frame::Truncated(gap)) => {
                    let next = self.next.entry(gap.shard).or_insert(gap.from);
                    // After a reconnect, the server may report the same gap again, or sequences that were never
                    // requested.
                    let (from, to) = (gap.from.max(*next), gap.to);
                    if !gap.cursor.is_empty() {
                        self.cursor = Some(gap.cursor);
                    }
                    if from < to {
                        *next = to;
                        let beginning = self.beginnings.get_mut(&gap.shard);
                        if let Some(beginning) = beginning.filter(|beginning| **beginning == from) {
                            *beginning = to;
                        }
                        let shard = gap.shard;
                        return Ok(Some(ReadEvent::Truncated { shard, from, to }));
                    }
                }
                Some(response::Frame::GoAway(away)) => {
                    let away = ClientError {
                        leader: away.addresses.first().cloned(),
                        ..ClientError::local(
                            Code::Unavailable,
                            reason::GO_AWAY,
                            "the server asked the client to reconnect",
                        )
                    };
                    self.connection.fail_over(address, &away);
                    self.transport = None;
                }
                Some(response::Frame::Nodes(nodes)) => self.connection.set_nodes(&nodes.nodes),
                Some(response::Frame::Opened(_)) => {
                    return Err(ClientError::bad_response("the server opened the session twice"));
                }
                // A frame of a newer protocol version.
                _ => {}
            }
        }
    }

    /// Validates a batch and grants the server new flow control credit for it. Returns `None` if all of its messages
    /// were already delivered.
    fn take_batch(&mut self, frame: v1::ReadBatch) -> Result<Option<MessageBatch>, ClientError> {
        if let Some(transport) = &mut self.transport {
            transport.used.messages += u64::from(frame.messages);
            transport.used.bytes += frame.batch.len() as u64;
            // Grant new flow control credit once a quarter of it is used. This keeps the server from stalling and needs
            // few frames.
            if transport.used.messages >= self.config.credit_messages.div_ceil(4)
                || transport.used.bytes >= self.config.credit_bytes.div_ceil(4)
            {
                let credit = message!(v1::ReadSessionRequest {
                    frame: Some(request::Frame::Credit(transport.used)),
                });
                // If the request queue is full, the credit is granted with the next batch instead.
                if transport.requests.try_send(credit).is_ok() {
                    transport.used = v1::ReadCredit::default();
                }
            }
        }
        let mut batch = match MessageBatch::parse(frame) {
            Ok(batch) => batch,
            Err(e) => {
                // Continuing after a corrupted batch would skip messages silently.
                self.transport = None;
                return Err(e);
            }
        };
        let next = self.next.entry(batch.shard).or_insert(0);
        batch.skip_below(*next);
        *next = (*next).max(batch.end());
        self.cursor = Some(batch.cursor.clone());
        Ok(Some(batch).filter(|b| !b.is_empty()))
    }

    /// Returns the start position for a new session, after the messages already received.
    fn resume_at(&self) -> Start {
        if let Some(cursor) = &self.cursor {
            return Start::Cursor(cursor.clone());
        }
        // If a session was opened before, resume by sequence. Evaluating `New` or `Last` again could give a later
        // position.
        match self.next.values().min() {
            Some(&lowest) => Start::Sequence(lowest),
            None => self.config.start.clone(),
        }
    }

    fn retry_for(&self) -> Duration {
        self.config.retry_for.unwrap_or(DEFAULT_RETRY_LIMIT)
    }

    /// Opens a session, retrying after retryable errors. `unreachable_limit` is how long to retry if no server is
    /// reachable.
    async fn reopen(&mut self, unreachable_limit: Duration) -> Result<(), ClientError> {
        let started = Instant::now();
        let mut backoff = retry_backoff();
        let (mut tried, mut redirects) = (0, 0);
        let mut earlier = None;
        let mut retries = OpenRetries::new(self.identity.is_some());
        loop {
            let error = match self.open_once().await {
                Ok(()) => {
                    self.redirects.reset();
                    return Ok(());
                }
                Err(e) => e,
            };
            tried += 1;
            // The stream may live in a linked cluster.
            let mut is_redirect = false;
            if let Some(other) = self.redirects.next(&self.connection, &error) {
                self.connection = other;
                redirects += 1;
                if redirects <= PROMPT_REDIRECTS_MAX {
                    continue;
                }
                is_redirect = error.reason == STREAM_IS_MIRROR;
            }
            if !is_redirect && !retries.should_retry(&error) {
                return Err(error);
            }
            let error = error.merge_earlier(earlier.take());
            earlier = Some(error.clone());
            if tried < self.connection.address_count() {
                continue;
            }
            let pause = backoff.next_delay();
            let is_unreachable = error.is_connection_failure() || error.reason == "CLUSTER_UNREACHABLE";
            // A client without retries gets a lost quorum reported as promptly as its other calls do.
            let is_final = error.reason == "NO_QUORUM" && unreachable_limit.is_zero();
            let retry_for = if is_unreachable || is_final {
                unreachable_limit
            } else {
                self.retry_for()
            };
            if started.elapsed() + pause >= retry_for {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn open_once(&mut self) -> Result<(), ClientError> {
        let connection = Arc::clone(&self.connection);
        let (address, channel) = connection.session_channel(&self.config.stream)?;
        let (probe_channel, used) = (channel.clone(), channel.clone());
        let credit = message!(v1::ReadCredit {
            messages: self.config.credit_messages,
            bytes: self.config.credit_bytes,
        });
        let open = message!(v1::ReadOpen {
            namespace: connection.config.namespace.clone(),
            stream: self.config.stream.clone(),
            shards: self.config.shards.clone(),
            start: Some(self.resume_at().into()),
            filters: self.config.filters.clone(),
            credit: Some(credit),
            stop_at_tail: self.config.stop_at_tail,
            consistency: self.config.consistency.into(),
            watch: self.config.watch.clone(),
            keep_open: false,
        });
        let opening = async {
            let (requests, receiver) = mpsc::channel(4);
            let first = message!(v1::ReadSessionRequest {
                frame: Some(request::Frame::Open(open)),
            });
            requests.try_send(first).expect("the channel is empty");
            let mut client = ReadServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            let frames = client.read_session(ReceiverStream::new(receiver)).await?;
            let mut frames = Inbox::new(frames.into_inner(), used);
            match frames.message(None).await?.and_then(|r| r.frame) {
                Some(response::Frame::Opened(opened)) => Ok((
                    Transport {
                        requests,
                        frames,
                        address,
                        used: v1::ReadCredit::default(),
                    },
                    opened,
                )),
                Some(response::Frame::GoAway(away)) => Err(ClientError {
                    leader: away.addresses.first().cloned(),
                    ..connection_lost(&format!("the server asked the client to reconnect: {}", away.reason))
                }),
                Some(_) => Err(ClientError::bad_response(
                    "the first frame of the session was not `opened`",
                )),
                None => Err(connection_lost("the server closed the session before opening it")),
            }
        };
        let opening = connection.unless_unresponsive(probe_channel.clone(), opening);
        let opened = match tokio::time::timeout(connection.config.call_timeout, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(connection_lost("timed out while opening the session")),
        };
        let (transport, opened) = match connection.verify_session(address, &probe_channel, opened).await {
            Ok(opened) => opened,
            Err(e) => {
                connection.discover_and_fail_over(address, probe_channel, &e).await;
                return Err(match &self.identity {
                    // The cursor was valid for the original stream, so the stream must have been replaced.
                    Some((id, _)) if e.reason == "BAD_CURSOR" => replaced(id, &e.message),
                    Some(_) | None => connection.explain(e),
                });
            }
        };
        connection.mark_reachable(address);
        connection.discover_nodes(address, probe_channel).await;
        match &self.identity {
            None => self.identity = Some((opened.stream_id, opened.epoch)),
            Some((id, epoch)) if *id == opened.stream_id && *epoch == opened.epoch => {}
            Some((id, _)) => {
                return Err(replaced(
                    id,
                    &format!("the name now refers to stream {}", opened.stream_id),
                ));
            }
        }
        if self.cursor.is_none()
            && let Some(watch) = &mut self.config.watch
        {
            watch.snapshot_end = opened.snapshot_end;
        }
        for position in &opened.positions {
            if self.config.start == Start::Beginning && !self.next.contains_key(&position.shard) {
                self.beginnings.insert(position.shard, position.sequence);
            }
            // Keep a position from an earlier session, so that no message is returned twice.
            self.next.entry(position.shard).or_insert(position.sequence);
        }
        if self.cursor.is_none() && !opened.cursor.is_empty() {
            self.cursor = Some(opened.cursor);
        }
        self.caught_up = false;
        self.transport = Some(transport);
        Ok(())
    }
}
