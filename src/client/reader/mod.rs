//! Reading: batches as they are stored, with flow control by credit. After a broken connection, reading resumes where
//! it ended.

mod batch;
mod partly;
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

use partly::Partly;
use settings::ReaderConfig;

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::silence::{SILENT_READER, STUCK, stuck};
use super::connection::{Backoff, Connection, Inbox, Repeat, may_repeat};
use super::error::{ClientError, RetryClass, reason};
use super::message::StoredMessage;
use crate::wire::v1::read_service_client::ReadServiceClient;
use crate::wire::v1::{self, read_session_request as request, read_session_response as response};

/// A page of messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// In the order of each shard.
    pub messages: Vec<StoredMessage>,
    /// Where to continue.
    pub cursor: Bytes,
    /// Nothing more was stored when the server answered.
    pub caught_up: bool,
    /// Of a local read: how recent the replicas are.
    pub freshness: Vec<v1::Freshness>,
}

/// An event of a reader.
#[derive(Debug, Clone)]
pub enum ReadEvent {
    /// Messages.
    Batch(MessageBatch),
    /// Everything that was committed has been read.
    CaughtUp {
        /// Next sequence of each shard, by index.
        tails: Vec<(u32, u64)>,
        /// Where to continue.
        cursor: Bytes,
        /// Of a local read: how recent the replicas are.
        freshness: Vec<v1::Freshness>,
    },
    /// Requested messages are no longer retained.
    Truncated {
        /// Index of the shard in the stream.
        shard: u32,
        /// First sequence that is gone, inclusive.
        from: u64,
        /// Exclusive.
        to: u64,
    },
    /// Nothing happened for a while.
    Heartbeat {
        /// Next sequence of each shard, by index.
        tails: Vec<(u32, u64)>,
        /// Of a local read: how recent the replicas are.
        freshness: Vec<v1::Freshness>,
    },
}

/// Reads the messages of one stream, in the order of each shard.
///
/// When the connection breaks, the reader continues after the last batch that it returned: no message is missed and
/// none is delivered twice. Every batch's checksums are verified.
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
    config: ReaderConfig,
    line: Option<Line>,
    /// Id and epoch of the stream, once known.
    identity: Option<(String, u64)>,
    /// Where to continue, once something was read.
    cursor: Option<Bytes>,
    /// The sequence after the last one received, per shard.
    next: BTreeMap<u32, u64>,
    /// A batch of which `next` has returned a part.
    partly: Option<Partly>,
    /// For a reader that starts at the beginning: the first retained sequence of each shard. It advances while nothing
    /// of the shard was read, until the reader has caught up: whatever is removed unread after that is a gap.
    beginnings: BTreeMap<u32, u64>,
    ended: bool,
    /// The last frame left nothing to read.
    caught_up: bool,
    /// Consecutive sessions that ended without a frame.
    fruitless: u32,
}

/// How many clusters a session may be sent to.
const HOPS_MAX: usize = 3;

/// How long reading is retried by default.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// Sessions that may end without a frame before reading fails: each costs a connection.
const FRUITLESS_MAX: u32 = 20;

#[derive(Debug)]
struct Line {
    requests: mpsc::Sender<v1::ReadSessionRequest>,
    frames: Inbox<v1::ReadSessionResponse>,
    address: usize,
    /// Credit that was used and not yet returned.
    used: v1::ReadCredit,
}

fn lost(what: &str) -> ClientError {
    ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, what).with_retry(RetryClass::DidNotHappen)
}

fn replaced(before: &str, what: &str) -> ClientError {
    let message = format!("the stream is not the one that was read, {before}: {what}");
    ClientError::local(Code::FailedPrecondition, "STREAM_REPLACED", message)
}

fn truncated(shard: u32, from: u64, to: u64) -> ClientError {
    let last = to - 1;
    let message =
        format!("sequences {from} to {last} of shard {shard} are no longer stored; reading goes on behind them");
    ClientError::local(Code::OutOfRange, reason::TRUNCATED, message)
}

fn positions(list: &[v1::ShardPosition]) -> Vec<(u32, u64)> {
    list.iter().map(|p| (p.shard, p.sequence)).collect()
}

impl Reader {
    /// The stream's immutable id, 32 hex digits.
    pub fn stream_id(&self) -> &str {
        self.identity.as_ref().map_or("", |(id, _)| id)
    }

    /// Where reading would continue: pass it to [`Start::Cursor`]. It is behind the last message that was returned,
    /// also within a batch, and behind messages that were reported as trimmed. Before a reader has returned anything,
    /// it is where the reader began; `None` from servers that do not send that.
    pub fn cursor(&self) -> Option<&Bytes> {
        match &self.partly {
            Some(partly) => partly.standing(&self.next).cursor.as_ref(),
            None => self.cursor.as_ref(),
        }
    }

    /// Whether the server has opened this reader as a watch. Older servers ignore that option.
    pub(crate) fn has_snapshot(&self) -> bool {
        let watch = self.config.watch.as_ref();
        watch.is_some_and(|watch| !watch.snapshot_end.is_empty())
    }

    /// Next sequence to be returned, per shard.
    pub fn positions(&self) -> &BTreeMap<u32, u64> {
        match &self.partly {
            Some(partly) => &partly.standing(&self.next).positions,
            None => &self.next,
        }
    }

    /// The next message; `None` at the end, which only a reader with `stop_at_tail` has.
    ///
    /// Messages that were trimmed before this reader got to them are reported by one error with the reason
    /// [`TRUNCATED`](reason::TRUNCATED), which names them. The next call continues behind them, and so does a reader
    /// that starts from the [`cursor`](Self::cursor) saved then.
    pub async fn next(&mut self) -> Result<Option<StoredMessage>, ClientError> {
        loop {
            if let Some(partly) = &mut self.partly {
                let message = partly.next();
                if partly.is_over() {
                    self.partly = None;
                }
                if message.is_some() {
                    return Ok(message);
                }
            }
            let before = self.cursor.clone();
            let Some(batch) = self.next_batch().await? else {
                return Ok(None);
            };
            self.partly = Some(Partly::new(batch, before));
        }
    }

    /// The next messages; `None` at the end, which only a reader with `stop_at_tail` has. Trimmed messages are reported
    /// as by [`next`](Self::next).
    pub async fn next_batch(&mut self) -> Result<Option<MessageBatch>, ClientError> {
        loop {
            match self.next_event().await? {
                Some(ReadEvent::Batch(batch)) => return Ok(Some(batch)),
                // The first retained message has changed since the reader was opened: nothing is missing between two
                // that are returned.
                Some(ReadEvent::Truncated { shard, to, .. }) if self.beginnings.get(&shard) == Some(&to) => {}
                Some(ReadEvent::Truncated { shard, from, to }) => return Err(truncated(shard, from, to)),
                Some(ReadEvent::CaughtUp { .. } | ReadEvent::Heartbeat { .. }) => {}
                None => return Ok(None),
            }
        }
    }

    /// The next event; `None` at the end, which only a reader with `stop_at_tail` has.
    pub async fn next_event(&mut self) -> Result<Option<ReadEvent>, ClientError> {
        if let Some(partly) = self.partly.take() {
            return Ok(Some(ReadEvent::Batch(partly.rest())));
        }
        loop {
            if self.ended {
                return Ok(None);
            }
            let Some(line) = &mut self.line else {
                self.reopen(self.retry_for()).await?;
                continue;
            };
            let address = line.address;
            let frame = tokio::time::timeout(STUCK, line.frames.message(Some(SILENT_READER))).await;
            let frame = match frame.unwrap_or_else(|_| Err(stuck())) {
                Ok(Some(answer)) => {
                    self.fruitless = 0;
                    answer.frame
                }
                // If the session ends before that, the stream has not ended.
                Ok(None) if self.config.stop_at_tail && self.caught_up => {
                    self.ended = true;
                    return Ok(None);
                }
                Ok(None) => {
                    self.line = None;
                    self.fruitless += 1;
                    if self.fruitless > FRUITLESS_MAX {
                        return Err(lost("the server ends every session at once"));
                    }
                    continue;
                }
                Err(status) => {
                    self.line = None;
                    let error = ClientError::from(status);
                    self.connection.move_on(address, &error);
                    if !may_repeat(&error, Repeat::Safe) {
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
                Some(response::Frame::Truncated(gone)) => {
                    let next = self.next.entry(gone.shard).or_insert(gone.from);
                    // A repeated session reports this again, or reports messages that were never requested.
                    let (from, to) = (gone.from.max(*next), gone.to);
                    if !gone.cursor.is_empty() {
                        self.cursor = Some(gone.cursor);
                    }
                    if from < to {
                        *next = to;
                        let beginning = self.beginnings.get_mut(&gone.shard);
                        if let Some(beginning) = beginning.filter(|beginning| **beginning == from) {
                            *beginning = to;
                        }
                        let shard = gone.shard;
                        return Ok(Some(ReadEvent::Truncated { shard, from, to }));
                    }
                }
                Some(response::Frame::GoAway(away)) => {
                    let away = ClientError {
                        leader: away.addresses.first().cloned(),
                        ..ClientError::local(Code::Unavailable, reason::GO_AWAY, "the server asks to reconnect")
                    };
                    self.connection.move_on(address, &away);
                    self.line = None;
                }
                Some(response::Frame::Nodes(nodes)) => self.connection.take_nodes(&nodes.nodes),
                Some(response::Frame::Opened(_)) => {
                    return Err(ClientError::bad_answer("the server opened the session twice"));
                }
                // A frame of a newer protocol version.
                None => {}
            }
        }
    }

    /// Checks a batch and returns its credit. `None` if all of it has been returned to the caller before.
    fn take_batch(&mut self, frame: v1::ReadBatch) -> Result<Option<MessageBatch>, ClientError> {
        if let Some(line) = &mut self.line {
            line.used.messages += u64::from(frame.messages);
            line.used.bytes += frame.batch.len() as u64;
            // Often enough that the server never waits, and rarely enough to cost nothing.
            if line.used.messages >= self.config.credit_messages.div_ceil(4)
                || line.used.bytes >= self.config.credit_bytes.div_ceil(4)
            {
                let credit = v1::ReadSessionRequest {
                    frame: Some(request::Frame::Credit(line.used)),
                };
                // If the connection does not take it now, it is sent with the next batch.
                if line.requests.try_send(credit).is_ok() {
                    line.used = v1::ReadCredit::default();
                }
            }
        }
        let mut batch = match MessageBatch::parse(frame) {
            Ok(batch) => batch,
            Err(e) => {
                // Continuing after damage would skip messages silently.
                self.line = None;
                return Err(e);
            }
        };
        let next = self.next.entry(batch.shard).or_insert(0);
        batch.skip_below(*next);
        *next = (*next).max(batch.end());
        self.cursor = Some(batch.cursor.clone());
        Ok(Some(batch).filter(|b| !b.is_empty()))
    }

    /// Where a new session starts: after what was returned.
    fn resume_at(&self) -> Start {
        if let Some(cursor) = &self.cursor {
            return Start::Cursor(cursor.clone());
        }
        // Opened before, but nothing has arrived yet: "new" or "the last N" must not be evaluated a second time.
        match self.next.values().min() {
            Some(&lowest) => Start::Sequence(lowest),
            None => self.config.start.clone(),
        }
    }

    fn retry_for(&self) -> Duration {
        self.config.retry_for.unwrap_or(RETRY_FOR)
    }

    /// Opens a session, with retries where they can help. `silence`: how long to retry if no server answers at all.
    async fn reopen(&mut self, silence: Duration) -> Result<(), ClientError> {
        let begun = Instant::now();
        let mut backoff = Backoff::new();
        let mut tried = 0;
        let mut earlier = None;
        loop {
            let error = match self.open_once().await {
                Ok(()) => return Ok(()),
                Err(e) => e,
            };
            tried += 1;
            // A linked cluster may have the stream.
            if let Some(other) = self.connection.toward(&error).filter(|_| tried < HOPS_MAX) {
                self.connection = other;
                continue;
            }
            if !may_repeat(&error, Repeat::Safe) {
                return Err(error);
            }
            let error = error.after(earlier.take());
            if tried < self.connection.choices() {
                earlier = Some(error);
                continue;
            }
            let pause = backoff.next();
            let is_away = error.is_silence() || error.reason == "CLUSTER_UNREACHABLE";
            let retry_for = if is_away { silence } else { self.retry_for() };
            if begun.elapsed() + pause >= retry_for {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn open_once(&mut self) -> Result<(), ClientError> {
        let connection = Arc::clone(&self.connection);
        let (address, channel) = connection.session_channel(&self.config.stream).await?;
        let (same, used) = (channel.clone(), channel.clone());
        let credit = v1::ReadCredit {
            messages: self.config.credit_messages,
            bytes: self.config.credit_bytes,
        };
        let open = v1::ReadOpen {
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
        };
        let opening = async {
            let (requests, receiver) = mpsc::channel(4);
            let first = v1::ReadSessionRequest {
                frame: Some(request::Frame::Open(open)),
            };
            requests.try_send(first).expect("the channel is empty");
            let mut client = ReadServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            let frames = client.read_session(ReceiverStream::new(receiver)).await?;
            let mut frames = Inbox::new(frames.into_inner(), used);
            match frames.message(None).await?.and_then(|r| r.frame) {
                Some(response::Frame::Opened(opened)) => Ok((
                    Line {
                        requests,
                        frames,
                        address,
                        used: v1::ReadCredit::default(),
                    },
                    opened,
                )),
                Some(response::Frame::GoAway(away)) => Err(ClientError {
                    leader: away.addresses.first().cloned(),
                    ..lost(&format!("the server asks to reconnect: {}", away.reason))
                }),
                Some(
                    response::Frame::Batch(_)
                    | response::Frame::CaughtUp(_)
                    | response::Frame::Heartbeat(_)
                    | response::Frame::Truncated(_)
                    | response::Frame::Nodes(_),
                ) => Err(ClientError::bad_answer("the session did not begin with `opened`")),
                None => Err(lost("the server ended the session before it began")),
            }
        };
        let opened = match tokio::time::timeout(connection.config.call_timeout, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(lost("the server did not open the session")),
        };
        let (line, opened) = match connection.vet(address, &same, opened).await {
            Ok(opened) => opened,
            Err(e) => {
                connection.failed(address, same, &e).await;
                return Err(match &self.identity {
                    // The cursor came from the stream that was read.
                    Some((id, _)) if e.reason == "BAD_CURSOR" => replaced(id, &e.message),
                    Some(_) | None => connection.explain(e),
                });
            }
        };
        connection.answered(address);
        connection.learn(address, same).await;
        match &self.identity {
            None => self.identity = Some((opened.stream_id, opened.epoch)),
            Some((id, epoch)) if *id == opened.stream_id && *epoch == opened.epoch => {}
            Some((id, _)) => return Err(replaced(id, &format!("it is {}", opened.stream_id))),
        }
        if let Some(watch) = self.config.watch.as_mut().filter(|_| self.cursor.is_none()) {
            watch.snapshot_end = opened.snapshot_end;
        }
        for position in &opened.positions {
            if self.config.start == Start::Beginning && !self.next.contains_key(&position.shard) {
                self.beginnings.insert(position.shard, position.sequence);
            }
            // Messages that were returned before are not returned again.
            self.next.entry(position.shard).or_insert(position.sequence);
        }
        if self.cursor.is_none() && !opened.cursor.is_empty() {
            self.cursor = Some(opened.cursor);
        }
        self.caught_up = false;
        self.line = Some(line);
        Ok(())
    }
}
