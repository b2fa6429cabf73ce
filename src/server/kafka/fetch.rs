//! `Fetch`. A connection keeps a cursor for each partition, so that sequential fetches need no read barrier.
//!
//! Each read runs in its own task and can outlast a request. An unavailable shard or a slow download therefore delays no
//! other partition.
//!
//! `OFFSET_OUT_OF_RANGE` makes clients skip records. An offset beyond the end therefore gets that error only from the
//! writer, and after a read barrier.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::{FetchRequest, FetchResponse};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::base::BytePermit;
use crate::connection::IDLE_TIMEOUT;
use crate::error::{Code, Error, Result};
use crate::fetch_records::{Records, RecordsBuilder};
use crate::frame::Response;
use crate::message::{Mapping, offset_of, sequence_of};
use crate::model::limits::MIB;
use crate::model::{Sequence, StreamId};
use crate::request::{Request, distinct, partition};
use crate::service::StreamView;
use crate::service::kafka::{PartitionReader, UnconvertedBatches, partition_permission};

/// A cursor's memory is released after this long without a fetch.
pub const UNUSED_TIMEOUT: Duration = Duration::from_secs(5);
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// How long after its start a read can delay a response that is otherwise complete.
const READ_GRACE: Duration = Duration::from_millis(200);
/// The same for a read that was dropped between two fetches. A client that polls rarely would otherwise never receive it.
const REPEATED_READ_GRACE: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 8 * MIB;
const PARTITIONS_MAX: usize = 10_000;
const FIRST_ZSTD_VERSION: i16 = 10;

#[derive(Default)]
pub struct Cursors(HashMap<(StreamId, u32), Cursor>);

impl Cursors {
    pub fn prune(&mut self) {
        let now = Instant::now();
        self.0.retain(|_, cursor| {
            if now < cursor.used + UNUSED_TIMEOUT {
                return true;
            }
            if matches!(cursor.state, State::Reading(..)) {
                *cursor = Cursor {
                    used: cursor.used,
                    attempt: Attempt::Repeated,
                    ..Cursor::new(cursor.stream.clone(), cursor.shard, cursor.buffered.start)
                };
            }
            cursor.attempt == Attempt::Repeated && now < cursor.used + IDLE_TIMEOUT
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    /// The previous read was dropped between two fetches.
    Repeated,
}

impl Attempt {
    /// Returns how long the next fetch waits for the read.
    fn grace(self) -> Duration {
        match self {
            Self::First => READ_GRACE,
            Self::Repeated => REPEATED_READ_GRACE,
        }
    }
}

enum State {
    /// Holds no reader before the first read.
    Idle(Option<Box<PartitionReader>>),
    Reading(Instant, oneshot::Receiver<Result<Chunk>>),
    Failed(Error),
}

/// The result of one read.
struct Chunk {
    reader: Box<PartitionReader>,
    records: Records,
    memory: Option<BytePermit>,
}

struct Cursor {
    stream: Arc<StreamView>,
    shard: u32,
    state: State,
    /// The sequences that `records` covers.
    buffered: Range<Sequence>,
    records: Records,
    memory: Vec<BytePermit>,
    /// The shard's sequences after the last read. Before it, they convert to the offset -1, which means unknown.
    retained: Range<Sequence>,
    bytes_max: usize,
    used: Instant,
    /// The last time at which a response had records of this partition.
    served: Option<Instant>,
    attempt: Attempt,
}

impl Cursor {
    fn new(stream: Arc<StreamView>, shard: u32, next: Sequence) -> Self {
        Self {
            stream,
            shard,
            state: State::Idle(None),
            buffered: next..next,
            records: Records::default(),
            memory: Vec::new(),
            retained: Range::default(),
            bytes_max: 0,
            used: Instant::now(),
            served: None,
            attempt: Attempt::First,
        }
    }

    fn is_complete(&self) -> bool {
        self.records.bytes() > self.bytes_max / 2 || matches!(self.state, State::Failed(_))
    }

    fn can_read(&self) -> bool {
        !self.is_complete()
            && matches!(&self.state, State::Idle(reader) if reader.as_ref().is_none_or(|reader| reader.has_more()))
    }

    /// Returns the size that the next read probably needs, because it cannot split a batch that has Kafka's encoding.
    fn needed_bytes(&self) -> usize {
        match &self.state {
            State::Idle(Some(reader)) => reader.batch_bytes(),
            State::Idle(None) | State::Reading(..) | State::Failed(_) => 0,
        }
    }

    /// `share` is the partition's part of a response of at most `response_bytes_max`.
    fn start_read(&mut self, request: &Request<'_>, share: usize, response_bytes_max: usize) {
        let needed = self.needed_bytes();
        let State::Idle(reader) = &mut self.state else { return };
        let (reader, handler, context) = (reader.take(), request.service.read.clone(), request.context.clone());
        let (stream, shard, next) = (self.stream.clone(), self.shard, self.buffered.end);
        // A batch is larger in storage than in a request, and splitting it would cost as much as converting it. As in
        // Kafka, the limit of a partition is therefore not strict.
        let limit = self.bytes_max + self.bytes_max / 4 - self.records.bytes();
        let bytes_max = share.min(limit.max(with_margin(needed)));
        let allows_zstd = request.header.version >= FIRST_ZSTD_VERSION;
        let read = async move {
            let mut reader = match reader {
                Some(reader) => reader,
                None => Box::new(Box::pin(handler.open_partition(context, stream.clone(), shard, next)).await?),
            };
            let mapping = Mapping::new(&stream);
            let unconverted = mapping.fixed_subject().map(|subject| UnconvertedBatches {
                subject: subject.to_owned(),
                allows_zstd,
                bytes_max: response_bytes_max,
            });
            let (mut records, mut memory) = (RecordsBuilder::new(&mapping, next, bytes_max), None);
            if reader.has_more() {
                let read = reader.read_batches(bytes_max, unconverted, |delivery| records.push(delivery));
                memory = Some(read.await?);
            }
            Ok(Chunk {
                records: records.finish(reader.next()),
                reader,
                memory,
            })
        };
        let (mut done, result) = oneshot::channel();
        self.state = State::Reading(Instant::now(), result);
        request.kafka.tasks.spawn_cancellable("Kafka read", async move {
            tokio::select! {
                chunk = read => drop(done.send(chunk)),
                () = done.closed() => {}
            }
        });
    }

    /// Waits until a read finishes or the shard changes. Cancel safe.
    async fn progress(&mut self) {
        match &mut self.state {
            State::Idle(None) | State::Failed(_) => std::future::pending().await,
            State::Idle(Some(reader)) => reader.changed().await,
            State::Reading(_, result) => match result.await.unwrap_or(Err(Code::NotLeaderOrFollower.into())) {
                Err(error) => self.state = State::Failed(error),
                Ok(Chunk {
                    reader,
                    records,
                    memory,
                }) => {
                    self.records.extend(records.into_parts());
                    self.memory.extend(memory);
                    (self.buffered.end, self.retained) = (reader.next(), reader.retained());
                    self.state = State::Idle(Some(reader));
                }
            },
        }
    }
}

/// Allows for a batch that is somewhat larger than its predecessor.
fn with_margin(batch_bytes: usize) -> usize {
    batch_bytes + batch_bytes / 8
}

impl Request<'_> {
    pub async fn fetch(&self, request: FetchRequest, kept: &mut Cursors) -> Result<Response> {
        // A response without a session ID declines a new fetch session.
        let mut response = FetchResponse::default();
        if request.session_epoch > 0 {
            return self
                .header
                .respond(&response.with_error_code(Code::FetchSessionIdNotFound.code()));
        }
        let mut deadline = Instant::now() + Duration::from_millis(request.max_wait_ms.max(0) as u64).min(WAIT_LIMIT);
        let (mut cursors, mut places) = (Vec::new(), Vec::new());
        for wanted in request.topics {
            let topic = self.topic(&wanted.topic).await;
            let mut listed = FetchableTopicResponse::default().with_topic(wanted.topic);
            for wanted in distinct(wanted.partitions, |wanted| wanted.partition) {
                let mut data = PartitionData::default()
                    .with_partition_index(wanted.partition)
                    .with_high_watermark(-1);
                match partition(&topic, wanted.partition) {
                    Ok((stream, shard)) if places.len() < PARTITIONS_MAX => {
                        let next = sequence_of(wanted.fetch_offset);
                        let cursor = kept.0.remove(&(stream.id, shard));
                        let cursor = cursor.filter(|cursor| {
                            cursor.buffered.start == next && cursor.stream.revision == stream.revision
                        });
                        let cursor = cursor.unwrap_or_else(|| Cursor::new(stream.clone(), shard, next));
                        cursors.push(Cursor {
                            bytes_max: wanted.partition_max_bytes.max(0) as usize,
                            ..cursor
                        });
                        places.push((response.responses.len(), listed.partitions.len()));
                    }
                    Ok(_) => {
                        return Err(crate::frame::invalid(format!(
                            "a fetch has more than {PARTITIONS_MAX} partitions"
                        )));
                    }
                    Err(error) => {
                        (data.error_code, deadline) = (error.report(), deadline.min(Instant::now() + READ_GRACE))
                    }
                }
                listed.partitions.push(data);
            }
            response.responses.push(listed);
        }
        kept.prune();
        let bytes_max = (request.max_bytes.max(1) as usize).min(RESPONSE_BYTES_MAX);
        self.fill(&mut cursors, request.min_bytes.max(0) as usize, bytes_max, deadline)
            .await;

        let (mut bytes, mut records, mut memory) = (0, HashMap::new(), Vec::new());
        for (mut cursor, (topic, index)) in cursors.into_iter().zip(places) {
            let data = &mut response.responses[topic].partitions[index];
            // The grant may have been revoked since the cursor was opened.
            let permission = partition_permission(self.context, &cursor.stream);
            let result = match &cursor.state {
                State::Failed(error) if cursor.records.is_empty() => Err(error.clone()),
                // The next fetch reports a failure that follows buffered records.
                State::Idle(_) | State::Reading(..) | State::Failed(_) => {
                    self.context.require(permission).map_err(Error::from)
                }
            };
            if let Err(error) = result {
                data.error_code = error.if_temporary(Code::NotLeaderOrFollower).report();
                continue;
            }
            // A deletion moves the start without waking a reader at the end.
            if let State::Idle(Some(reader)) = &cursor.state {
                cursor.retained.start = reader.retained().start.min(cursor.retained.end);
            }
            (data.log_start_offset, data.high_watermark) =
                (offset_of(cursor.retained.start), offset_of(cursor.retained.end));
            data.last_stable_offset = data.high_watermark;
            if bytes == 0 || bytes + cursor.records.bytes() <= bytes_max {
                if !cursor.records.is_empty() {
                    cursor.served = Some(Instant::now());
                }
                bytes += cursor.records.bytes();
                records.insert((topic, index), std::mem::take(&mut cursor.records));
                memory.append(&mut cursor.memory);
                cursor.buffered.start = cursor.buffered.end;
            }
            cursor.used = Instant::now();
            cursor.attempt = Attempt::First;
            kept.0.insert((cursor.stream.id, cursor.shard), cursor);
        }
        let mut response = crate::fetch_response::encode(&self.header, &response, records)?;
        response.memory.append(&mut memory);
        Ok(response)
    }

    /// Divides the `free` bytes of a response among the partitions that have records. If their batches are larger than
    /// equal parts, they take turns, and the result is `false`.
    fn start_reads(&self, cursors: &mut [Cursor], mut free: usize, bytes_max: usize) -> bool {
        let mut readable = Vec::from_iter(cursors.iter_mut().filter(|cursor| cursor.can_read()));
        readable.sort_by_key(|cursor| cursor.served);
        let equal_part = free / readable.len().max(1);
        for cursor in readable {
            // The client may have lowered its limit.
            let needed = cursor.needed_bytes().min(bytes_max);
            if free < needed.max(equal_part) {
                return false;
            }
            let share = with_margin(needed).clamp(equal_part, free);
            free -= share;
            cursor.start_read(self, share, bytes_max);
        }
        true
    }

    /// Reads until the cursors hold `bytes_min` bytes, or the deadline has passed.
    async fn fill(&self, cursors: &mut [Cursor], bytes_min: usize, bytes_max: usize, deadline: Instant) {
        let buffered = |cursors: &[Cursor]| cursors.iter().map(|cursor| cursor.records.bytes()).sum::<usize>();
        let is_enough = |cursors: &[Cursor]| {
            buffered(cursors) >= bytes_min.min(bytes_max) || cursors.iter().any(Cursor::is_complete)
        };
        for round in 0.. {
            // Records that did not fit in the previous response go first, so that no partition starves.
            let may_read = buffered(cursors) == 0 || !is_enough(cursors);
            let is_full =
                may_read && !self.start_reads(cursors, bytes_max.saturating_sub(buffered(cursors)), bytes_max);
            for cursor in cursors.iter_mut() {
                if let State::Reading(started, _) = cursor.state {
                    let _ = timeout_at(started + cursor.attempt.grace(), cursor.progress()).await;
                }
            }
            // The first round may only have found out how large the batches are.
            let has_waiting_batch = cursors
                .iter()
                .any(|cursor| cursor.can_read() && cursor.needed_bytes() > 0);
            if round == 0 && buffered(cursors) == 0 && has_waiting_batch {
                continue;
            }
            let is_complete = is_enough(cursors) || (is_full && buffered(cursors) > 0);
            if is_complete || Instant::now() >= deadline || cursors.is_empty() {
                return;
            }
            if !cursors.iter().any(Cursor::can_read) {
                let mut changes = FuturesUnordered::from_iter(cursors.iter_mut().map(Cursor::progress));
                let _ = timeout_at(deadline, changes.next()).await;
            }
        }
    }
}
