//! Paged reads (`Fetch`), start positions, and the entry point of read sessions.

pub(super) mod backlog;
mod credit;
pub(super) mod decode;
mod get;
mod markers;
mod memory_alarm;
pub(super) mod ordered;
pub(super) mod partition;
pub(super) mod session;
mod subjects;
mod tail;
mod tail_check;
mod writer_check;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::{Message, length_delimiter_len};
use tokio::time::Instant;

use super::outgoing::{Frames, RESPONSE_BYTES_MAX, outgoing};
use super::{Input, ServiceError, SessionKind};
use crate::access::Rate;
use crate::admission::Admission;
use crate::base::boxed;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::broker::read::lookup::{Consistency, Start};
use crate::broker::read::reader::{Codecs, OwnedRecord, ShardReader, Step};
use crate::broker::{Broker, READ_TIMEOUT, ShardAccess};
use crate::control::view::{ShardPlace, StreamView};
use crate::model::limits::READ_FILTERS_MAX;
use crate::model::subject::FilterSet;
use crate::model::{Cursor, Sequence, TimeUs};
use crate::resolver::{StreamResolver, check_bucket_keys};
use crate::topology::Topology;
use crate::wire::v1;
use crate::{Permission, RequestContext, Subjects};
use decode::Format;
use tail_check::CONFIRMATION_AGE_LIMIT;

const FETCH_MESSAGES: u32 = 100;
const FETCH_MESSAGES_MAX: u32 = 1_000;
const FETCH_BYTES: usize = 1 << 20;
const FETCH_WAIT_LIMIT: Duration = Duration::from_secs(30);
/// Time limit for filling a page. Without it, a filter that matches nothing could scan for longer than the client is
/// willing to wait.
const FETCH_SCAN_LIMIT: Duration = Duration::from_secs(1);
/// Size of a response without its messages. Each shard adds `SHARD_OVERHEAD` for its cursor position, freshness and
/// gap.
const PAGE_OVERHEAD: usize = 1 << 10;
const SHARD_OVERHEAD: usize = 128;

/// Handles reads that keep no position on the server: sessions, pages, point reads and subject lists.
pub struct ReadHandler {
    pub(super) broker: Arc<Broker>,
    pub(super) admission: Arc<Admission>,
    pub(super) resolver: Arc<StreamResolver>,
    pub(super) topology: Arc<Topology>,
}

impl ReadHandler {
    /// Reads a page of messages. Hold the returned memory permit until the response has been sent.
    #[boxed]
    pub async fn fetch(
        &self,
        context: &RequestContext,
        request: v1::FetchRequest,
    ) -> Result<(v1::FetchResponse, Option<BytePermit>), ServiceError> {
        let permission = read_permission(&request.namespace, &request.stream, &request.filters)?;
        self.admission.ensure_accepting(context, permission)?;
        context.check_rate(Rate::Read)?;
        let mut retries = 0;
        loop {
            let page = self.fetch_page(context, request.clone());
            let page = if request.wait_us == 0 {
                page.await
            } else {
                context.keep(permission);
                tokio::select! {
                    biased;
                    error = context.revoked() => return Err(error),
                    page = page => page,
                }
            };
            match page {
                Ok((page, memory)) => {
                    context.charge(Rate::Read, memory.as_ref().map_or(0, BytePermit::bytes) as u64);
                    return Ok((page, memory));
                }
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        }
    }

    /// Opens a read session.
    pub fn read_session(
        self: &Arc<Self>,
        context: RequestContext,
        input: Input<v1::ReadSessionRequest>,
        codecs: Codecs,
    ) -> Result<Frames<Result<v1::ReadSessionResponse, ServiceError>>, ServiceError> {
        self.start_session(context, input, Format::Batches(codecs))
    }

    fn start_session(
        self: &Arc<Self>,
        context: RequestContext,
        input: Input<v1::ReadSessionRequest>,
        format: Format,
    ) -> Result<Frames<Result<v1::ReadSessionResponse, ServiceError>>, ServiceError> {
        let permit = self.admission.open_session(&context, SessionKind::Read)?;
        let (output, frames) = outgoing(self.admission.read_memory.clone(), permit);
        if format == Format::Decoded {
            output.send_on_demand();
        }
        let session = session::run(self.clone(), context, input, output, format);
        self.admission.tasks.spawn(SessionKind::Read.task_name(), session);
        Ok(frames)
    }

    async fn fetch_page(
        &self,
        context: &RequestContext,
        request: v1::FetchRequest,
    ) -> Result<(v1::FetchResponse, Option<BytePermit>), ServiceError> {
        let broker = &self.broker;
        let messages_max = match request.max_messages {
            0 => FETCH_MESSAGES,
            n if n <= FETCH_MESSAGES_MAX => n,
            n => {
                return Err(ServiceError::new(
                    reason::BAD_REQUEST,
                    format!("max_messages is 1 to {FETCH_MESSAGES_MAX} (0 means {FETCH_MESSAGES}), not {n}"),
                ));
            }
        };
        let wait = Duration::from_micros(request.wait_us).min(FETCH_WAIT_LIMIT);
        let filters = filters_of(&request.filters)?;
        let consistency = consistency_of(request.consistency)?;
        let stream = self
            .resolver
            .stream_to_read(&request.namespace, &request.stream, request.consistency())
            .await?;
        check_bucket_keys(&stream, &request.filters)?;
        let mut accesses = broker.shards_of(&stream, &request.shards)?;
        self.await_writer(context, &stream, &accesses, consistency).await?;
        let bytes_max = match request.max_bytes {
            0 => FETCH_BYTES,
            n => n as usize,
        }
        .min(RESPONSE_BYTES_MAX - PAGE_OVERHEAD - SHARD_OVERHEAD * accesses.len());
        let turn = first_shard_of(request.start.as_ref());
        let start = request.start.clone();
        let starts = resolve_start(broker, &stream, &mut accesses, request.start, consistency).await?;
        let confirmed = Instant::now();
        let mut readers: Vec<(ShardPlace, ShardReader)> = accesses
            .iter()
            .zip(starts)
            .map(|(access, next)| {
                let reader = broker
                    .replicas()
                    .reader(access, next, filters.clone())
                    .with_consistency(consistency);
                let mut reader = reader.with_unverified_epoch(unverified_epoch(start.as_ref(), access, next));
                reader.hide_unconfirmed(&stream);
                (access.place, reader.share_read_ahead(accesses.len()).decoding())
            })
            .collect();
        let indexed = readers.iter_mut().map(|(place, reader)| (place.index, reader));
        markers::report_missed_deletions(&stream, start.as_ref(), indexed).await?;
        let first = readers.iter().position(|(place, _)| Some(place.index) == turn);
        readers.rotate_left(first.unwrap_or(0));
        // Reserve memory only while there is something to read, so that a waiting reader holds none.
        let mut memory = None;
        let deadline = Instant::now() + wait;
        let mut page = Page::new(messages_max, bytes_max);
        let mut caught_up;
        loop {
            if stream.removal.is_cancelled() {
                return Err(ReadError::Removed.into());
            }
            if memory.is_none() && readers.iter().any(|(_, r)| r.has_more()) {
                memory = Some(self.admission.reserve_memory(bytes_max)?);
            }
            page.fill(broker, &mut readers, Instant::now() + FETCH_SCAN_LIMIT)
                .await?;
            for (_, reader) in &mut readers {
                reader.sync_tail().await;
            }
            caught_up = all_at_tail(&readers);
            if !page.messages.is_empty() || !caught_up || Instant::now() >= deadline {
                break;
            }
            memory = None;
            for (_, reader) in &mut readers {
                reader.drop_read_ahead();
            }
            let mut changes = FuturesUnordered::from_iter(readers.iter_mut().map(|(_, r)| r.relevant_change()));
            let mut draining = self.admission.draining.clone();
            tokio::select! {
                _ = changes.next() => {}
                () = stream.removal.cancelled() => {}
                error = self.resolver.taken_over(&stream), if consistency == Consistency::Linearizable => return Err(error),
                () = tokio::time::sleep_until(deadline) => break,
                () = super::drained(&mut draining) => break,
            }
        }
        for (_, reader) in &mut readers {
            reader.skip_unmatched();
        }
        if caught_up && consistency == Consistency::Linearizable && confirmed.elapsed() > CONFIRMATION_AGE_LIMIT {
            // After a long wait, confirm the tail again before reporting it as the end.
            let again = tokio::time::timeout(READ_TIMEOUT, self.confirm(&readers)).await;
            caught_up = matches!(again, Ok(Ok(()))) && all_at_tail(&readers);
        }
        let mut confirmations = Vec::new();
        for (_, reader) in &mut readers {
            confirmations.extend(reader.confirmation().await);
        }
        futures_util::future::try_join_all(confirmations).await?;
        let cursor = markers::cursor_of(&stream, readers.iter().map(|(place, reader)| (place.index, reader)));
        let read = page.messages.len() as u64;
        let response = v1::FetchResponse {
            messages: page.messages,
            cursor: cursor.encode(),
            caught_up,
            stream_id: stream.id.to_string(),
            epoch: stream.epoch.get(),
            freshness: match consistency {
                Consistency::Linearizable => Vec::new(),
                Consistency::Local => {
                    let accesses = readers.iter().filter_map(|(place, r)| r.access(*place).ok());
                    accesses.filter_map(|a| self.topology.freshness(&a)).collect()
                }
            },
            truncated: page.truncated,
        };
        if let Some(memory) = &mut memory {
            let bytes = response.encoded_len();
            self.admission.resize_permit(memory, bytes)?;
            broker.metrics().record_read(read, bytes as u64);
        }
        Ok((response, memory))
    }

    /// Runs a read barrier on each replica that is being read.
    async fn confirm(&self, readers: &[(ShardPlace, ShardReader)]) -> Result<(), ReadError> {
        let accesses: Result<Vec<ShardAccess>, ReadError> = readers.iter().map(|(place, r)| r.access(*place)).collect();
        self.broker.replicas().barriers(&accesses?).await
    }
}

/// Converts a decoded record.
pub fn message_of(shard: u32, sequence: Sequence, append_time: TimeUs, record: OwnedRecord) -> v1::StoredMessage {
    v1::StoredMessage {
        message: Some(v1::Message {
            subject: record.subject,
            payload: record.payload,
            headers: record
                .headers
                .into_iter()
                .map(|(name, value)| v1::Header { name, value })
                .collect(),
            key: record.key,
            message_id: record.message_id,
            event_time_us: record.event_time.map(TimeUs::get),
        }),
        shard,
        sequence: sequence.get(),
        append_time_us: append_time.get(),
    }
}

/// Parses the filters of a request. Returns `None` if they match every subject.
pub fn filters_of(filters: &[String]) -> Result<Option<FilterSet>, ServiceError> {
    if filters.is_empty() {
        return Ok(None);
    }
    if filters.len() > READ_FILTERS_MAX {
        let what = format!(
            "a read may have at most {READ_FILTERS_MAX} filters, not {}",
            filters.len()
        );
        return Err(ServiceError::new(reason::BAD_FILTER, what));
    }
    crate::wire::spec::check_total_length("filters", filters)
        .map_err(|e| ServiceError::new(reason::BAD_FILTER, e.to_string()))?;
    let set = FilterSet::parse(filters).map_err(|e| ServiceError::new(reason::BAD_FILTER, e.to_string()))?;
    Ok((!set.is_all()).then_some(set))
}

/// Returns the permission that a read with these filters needs. Fails if a filter is invalid.
fn read_permission<'a>(
    namespace: &'a str,
    stream: &'a str,
    filters: &'a [String],
) -> Result<Permission<'a>, ServiceError> {
    filters_of(filters)?;
    Ok(Permission::on(
        v1::Action::Read,
        namespace,
        stream,
        Subjects::Filters(filters),
    ))
}

/// Parses the consistency of a request. The default is linearizable.
pub fn consistency_of(requested: i32) -> Result<Consistency, ServiceError> {
    match v1::Consistency::try_from(requested) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable | v1::Consistency::Writer) => {
            Ok(Consistency::Linearizable)
        }
        Ok(v1::Consistency::Local) => Ok(Consistency::Local),
        Err(_) => Err(ServiceError::new(
            reason::BAD_REQUEST,
            format!("unknown consistency {requested}: expected linearizable (1), local (2) or writer (3)"),
        )),
    }
}

/// Prepares the shards for reading, and resolves a start position to the first sequence in each.
pub async fn resolve_start(
    broker: &Broker,
    stream: &StreamView,
    accesses: &mut [ShardAccess],
    start: Option<v1::StartPosition>,
    consistency: Consistency,
) -> Result<Vec<Sequence>, ServiceError> {
    use v1::start_position::At;
    broker.replicas().all_ready(accesses, consistency).await?;
    let start = match start.and_then(|s| s.at) {
        None | Some(At::Beginning(_)) => Start::Beginning,
        Some(At::New(_)) => Start::New,
        Some(At::Sequence(sequence)) => Start::Sequence(Sequence::new(sequence)),
        Some(At::TimeUs(time)) => Start::Time(TimeUs::new(time)),
        Some(At::Last(n)) => Start::Last(n),
        Some(At::Cursor(raw)) => {
            let cursor = Cursor::decode(&raw).map_err(|e| ReadError::BadCursor(e.to_owned()))?;
            if cursor.stream != stream.id || cursor.epoch != stream.epoch {
                return Err(ReadError::BadCursor(format!(
                    "it belongs to stream id {} epoch {}, but stream {:?} has id {} epoch {} (was it created again?)",
                    cursor.stream, cursor.epoch, stream.spec.name, stream.id, stream.epoch
                ))
                .into());
            }
            check_epochs(broker, stream, accesses, &cursor).await?;
            // A shard that is not in the cursor starts at its first retained sequence.
            return Ok(accesses
                .iter()
                .map(|access| {
                    cursor
                        .next
                        .iter()
                        .find(|(index, _)| *index == access.place.index)
                        .map_or(access.positions().floor, |(_, next)| *next)
                })
                .collect());
        }
    };
    let mut out = Vec::with_capacity(accesses.len());
    for access in accesses {
        out.push(broker.lookups().start_of(access, start, consistency).await?);
        // Fetch the writer epochs, which are needed to build a cursor. A remote replica reports them only in response
        // to a fetch.
        if stream.copy.is_some() {
            broker.mirroring().epochs_of(access).await?;
        }
    }
    Ok(out)
}

/// Returns the epoch token of a cursor whose position is beyond this shard's tail, which happens if the client last
/// read from another cluster. The token lets the reader check later that both clusters have the same history.
pub fn unverified_epoch(start: Option<&v1::StartPosition>, access: &ShardAccess, next: Sequence) -> Option<u64> {
    let Some(v1::start_position::At::Cursor(raw)) = start?.at.as_ref() else {
        return None;
    };
    let cursor = Cursor::decode(raw).ok()?;
    let at = cursor.next.iter().position(|(index, _)| *index == access.place.index)?;
    let token = cursor.marks.get(at).copied().unwrap_or(0);
    (next > access.positions().tail).then_some(token)
}

/// Rejects a cursor from a history that this stream no longer has. If a mirror was promoted at a sequence below the
/// cursor, the stream now has different messages there than the client has read, and the reader would miss them.
async fn check_epochs(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    cursor: &Cursor,
) -> Result<(), ServiceError> {
    if stream.copy.is_none() && cursor.marks.is_empty() {
        return Ok(());
    }
    for access in accesses {
        let at = cursor.next.iter().position(|(index, _)| *index == access.place.index);
        let Some((index, next)) = at.and_then(|at| cursor.next.get(at)) else {
            continue;
        };
        let token = at.and_then(|at| cursor.marks.get(at)).copied().unwrap_or(0);
        let epochs = broker.mirroring().epochs_of(access).await?;
        if !epochs.continues(*next, token) {
            let is_unknown = epochs.starts().iter().all(|epoch| epoch.mark != token);
            if is_unknown && stream.written_elsewhere().is_some() && *next > access.positions().tail {
                let message = "the cursor is from after a failover that this mirror has not copied yet; retry, or read \
                               from the writer";
                return Err(ServiceError::new(reason::HANDING_OVER, message));
            }
            return Err(ReadError::BadCursor(format!(
                "its position {next} in shard {index} is after messages that this copy of stream {:?} does not have, \
                 because it was recovered or promoted at an earlier sequence. Start from a time before that",
                stream.spec.name
            ))
            .into());
        }
    }
    Ok(())
}

fn all_at_tail(readers: &[(ShardPlace, ShardReader)]) -> bool {
    readers.iter().all(|(_, r)| r.next() >= r.positions().tail)
}

/// Returns the shard that a `Fetch` request reads first. The previous response put that shard first in its cursor.
fn first_shard_of(start: Option<&v1::StartPosition>) -> Option<u32> {
    match start?.at.as_ref()? {
        v1::start_position::At::Cursor(raw) => Some(Cursor::decode(raw).ok()?.next.first()?.0),
        v1::start_position::At::Beginning(_)
        | v1::start_position::At::New(_)
        | v1::start_position::At::Sequence(_)
        | v1::start_position::At::TimeUs(_)
        | v1::start_position::At::Last(_) => None,
    }
}

/// A `Fetch` response under construction.
struct Page {
    messages: Vec<v1::StoredMessage>,
    truncated: Vec<v1::Truncated>,
    messages_max: usize,
    /// Bytes left for encoded messages. Only the first message of a page may exceed this.
    bytes_left: usize,
    /// The next message does not fit.
    is_full: bool,
}

impl Page {
    fn new(messages_max: u32, bytes_max: usize) -> Self {
        Self {
            messages: Vec::new(),
            truncated: Vec::new(),
            messages_max: messages_max as usize,
            bytes_left: bytes_max,
            is_full: false,
        }
    }

    /// Adds a message if it fits, and returns whether it did.
    fn try_push(&mut self, message: v1::StoredMessage) -> bool {
        let bytes = message.encoded_len();
        let bytes = 1 + length_delimiter_len(bytes) + bytes;
        if bytes > self.bytes_left && !self.messages.is_empty() {
            self.is_full = true;
            return false;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.messages.push(message);
        true
    }

    /// Adds messages until the page is full or `until` has passed. The shards take one step each in round-robin order.
    /// On return, the next shard to be read is first in `readers`.
    async fn fill(
        &mut self,
        broker: &Broker,
        readers: &mut [(ShardPlace, ShardReader)],
        until: Instant,
    ) -> Result<(), ServiceError> {
        let mut at_tail = 0;
        while at_tail < readers.len() && self.messages.len() < self.messages_max && self.bytes_left > 0 && !self.is_full
        {
            let Some((place, reader)) = readers.first_mut() else {
                break;
            };
            let left = (self.messages_max - self.messages.len()) as u64;
            let step = reader.step(left, self.bytes_left as u64).await;
            at_tail += 1;
            match step.map_err(|e| broker.replicas().record_damage(reader.shard(), e))? {
                Step::Deliver(delivery) => {
                    at_tail = 0;
                    let before = self.messages.len();
                    for (sequence, record) in delivery.records()? {
                        let message = message_of(place.index, sequence, delivery.append_time, record);
                        if !self.try_push(message) {
                            reader.seek(sequence);
                            break;
                        }
                    }
                    // A shard whose message did not fit keeps its turn. Otherwise a busy shard could starve it.
                    if self.is_full && self.messages.len() == before {
                        break;
                    }
                }
                Step::Skipped => at_tail = 0,
                Step::Truncated { from, to } => {
                    at_tail = 0;
                    self.truncated(place.index, from.get(), to.get());
                }
                Step::AtTail(_) => {}
            }
            readers.rotate_left(1);
            if Instant::now() >= until {
                break;
            }
        }
        Ok(())
    }

    fn truncated(&mut self, shard: u32, from: u64, to: u64) {
        let before = self.truncated.iter_mut().find(|t| t.shard == shard && t.to == from);
        match before {
            Some(before) => before.to = to,
            None => self.truncated.push(v1::Truncated {
                shard,
                from,
                to,
                ..v1::Truncated::default()
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::testing::TestBroker;

    #[tokio::test(flavor = "multi_thread")]
    async fn page_ends_on_time_if_filter_matches_nothing() {
        let lab = TestBroker::start(1 << 20).await;
        // Publish more batches than one call to `step` examines.
        for _ in 0..300 {
            lab.publish(&["a"], 0).await;
        }
        lab.publish(&["b"], 0).await;
        let broker = &lab.broker;
        let stream = broker.stream("", "s").expect("the stream");
        let access = broker.shard(&stream, 0).expect("its shard");
        let filters = filters_of(&["b".to_owned()]).ok().flatten();
        let reader = broker.replicas().reader(&access, Sequence::FIRST, filters).scanning();
        let mut readers = [(access.place, reader)];
        let mut page = Page::new(10, 1 << 20);
        assert!(page.fill(broker, &mut readers, Instant::now()).await.is_ok());
        let position = readers[0].1.next().get();
        assert!(page.messages.is_empty() && position > 1 && position < 301, "{position}");
        let later = Instant::now() + Duration::from_secs(60);
        assert!(page.fill(broker, &mut readers, later).await.is_ok());
        assert_eq!(page.messages[0].sequence, 301);
        lab.shutdown().await;
    }
}
