//! A read session: receives credit and sends batches.
//!
//! The session reads only if it has credit, its earlier frames have been sent, and the node has memory for another
//! frame. Nothing is read ahead for a client that has stopped reading.

mod deliver;
mod linger;
mod open;
mod resync;
mod snapshot_end;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::ReadHandler;
use super::credit::Credit;
use super::decode::Format;
use super::tail_check::TailCheck;
use crate::RequestContext;
use crate::access::Rate;
use crate::base::budget::BytePermit;
use crate::base::reason::{self, Reason};
use crate::broker::Consistency;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::broker::read::reader::{Delivery, ShardReader, Step};
use crate::control::view::{ShardPlace, StreamView};
use crate::model::{Cursor, Sequence};
use crate::outgoing;
use crate::outgoing::{Disconnected, FramePermit};
use crate::wire::v1;
use crate::wire::v1::read_session_request::Frame as In;
use crate::wire::v1::read_session_response::Frame as Out;
use crate::{Input, ServiceError, unless_drained};

/// It must be below the default read timeout of httpx, which is 5 seconds.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
/// With each heartbeat, the session checks that it can reach the shard leaders. After this many consecutive heartbeats
/// without a successful check, the client is sent to another node.
const UNCONFIRMED_MAX: u32 = 2;
/// A session that waits this long for its client or for memory drops its read-ahead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const STOPPING: &str = "the node is stopping";

type Output = outgoing::Sender<Result<v1::ReadSessionResponse, ServiceError>>;

struct Session {
    handler: Arc<ReadHandler>,
    context: RequestContext,
    stream: Arc<StreamView>,
    consistency: Consistency,
    /// The stream is the mirror of a mirror, so each heartbeat needs a read barrier on the writer.
    is_chained: bool,
    format: Format,
    places: Vec<ShardPlace>,
    /// One reader for each shard.
    readers: Vec<(u32, ShardReader)>,
    /// Index of the reader that starts the next round, so that no shard is starved.
    turn: usize,
    credit: Credit,
    stop_at_tail: bool,
    keep_open: bool,
    resync: resync::Resync,
    /// The client has closed its side and will grant no more credit.
    input_ended: bool,
    /// Time of the last frame sent, or of the last heartbeat skipped because the queue was full.
    last_sent: Instant,
    /// Memory held for the readers' read-ahead.
    ahead: Option<BytePermit>,
}

/// The reason that a session ended.
enum End {
    /// The client has disconnected or has received everything.
    Done,
    GoAway(v1::ReadGoAway),
    Rejected(Box<ServiceError>),
}

impl From<ServiceError> for End {
    fn from(error: ServiceError) -> Self {
        End::Rejected(Box::new(error))
    }
}

/// Serves one session until either side ends it, or the caller's access is revoked.
pub(super) async fn run(
    handler: Arc<ReadHandler>,
    context: RequestContext,
    input: Input<v1::ReadSessionRequest>,
    output: Output,
    format: Format,
) {
    tokio::select! {
        biased;
        error = context.revoked() => output.revoke(Err(error)),
        () = serve(handler, context.clone(), input, &output, format) => {}
    }
}

async fn serve(
    handler: Arc<ReadHandler>,
    context: RequestContext,
    mut input: Input<v1::ReadSessionRequest>,
    output: &Output,
    format: Format,
) {
    let (end, keep_open) = match open::open(&handler, context, &mut input, output, format).await {
        Ok(mut session) => (session.serve(&mut input, output).await, session.keep_open),
        Err(end) => (end, false),
    };
    // The last frame is dropped if the client has disconnected.
    match end {
        End::Done if keep_open => linger::until_closed(&handler, &mut input, output, None).await,
        End::Done => {}
        End::GoAway(away) if keep_open => linger::until_closed(&handler, &mut input, output, Some(away)).await,
        End::GoAway(away) => output.send_last(Ok(response(Out::GoAway(away)))),
        End::Rejected(error) => output.send_last(Err(*error)),
    }
}

fn response(frame: Out) -> v1::ReadSessionResponse {
    v1::ReadSessionResponse { frame: Some(frame) }
}

async fn send(output: &Output, frame: Out) -> Result<(), End> {
    unless_stalled(output, output.send(Ok(response(frame)), None)).await
}

/// Waits for `waited`, but ends the session if its client has stalled or disconnected.
async fn unless_stalled<T>(output: &Output, waited: impl Future<Output = Result<T, Disconnected>>) -> Result<T, End> {
    let mut waited = std::pin::pin!(waited);
    loop {
        tokio::select! {
            biased;
            done = &mut waited => return done.map_err(|_| End::Done),
            () = tokio::time::sleep(IDLE_TIMEOUT) => end_if_stalled(output)?,
        }
    }
}

/// Ends the session if its client has stopped reading while other sessions wait for its memory.
fn end_if_stalled(output: &Output) -> Result<(), End> {
    if !output.is_stalled() {
        return Ok(());
    }
    output.clear();
    let seconds = outgoing::STALL_TIMEOUT.as_secs();
    Err(ServiceError::from(ReadError::NotReading { seconds }).into())
}

fn position(shard: u32, sequence: Sequence) -> v1::ShardPosition {
    v1::ShardPosition {
        shard,
        sequence: sequence.get(),
    }
}

impl Session {
    async fn serve(&mut self, input: &mut Input<v1::ReadSessionRequest>, output: &Output) -> End {
        match self.try_serve(input, output).await {
            Ok(()) => End::Done,
            Err(end) => end,
        }
    }

    async fn try_serve(&mut self, input: &mut Input<v1::ReadSessionRequest>, output: &Output) -> Result<(), End> {
        let mut draining = self.handler.admission.draining.clone();
        let (removal, reshaping) = (self.stream.removal.clone(), self.stream.reshaping.clone());
        let outdated = crate::resolver::takeover_token(&self.stream, self.consistency);
        let mut addresses = self.handler.broker.view().watch_addresses();
        let mut reported_caught_up = false;
        let mut tail_check = TailCheck::new(self.consistency);
        loop {
            for (_, reader) in &mut self.readers {
                reader.skip_unmatched();
            }
            if *draining.borrow() {
                self.send_last_cursor(output).await?;
                return Err(self.go_away(reason::STOPPING, STOPPING));
            }
            if outdated.is_cancelled() {
                return Err(self.go_away(reason::HANDING_OVER, "another cluster has taken over the stream"));
            }
            if removal.is_cancelled() {
                return Err(ServiceError::from(ReadError::Removed).into());
            }
            if reshaping.is_cancelled() {
                return Err(self.go_away(reason::NOT_READY, "the stream has new shards"));
            }
            self.resync.check(&self.readers).map_err(ServiceError::from)?;
            // Check here too, because a busy reader never reaches the `select!` below. Do not block on a full queue.
            if output.has_capacity() && addresses.has_changed().is_ok_and(|changed| changed) {
                addresses.mark_unchanged();
                self.send_nodes(output).await?;
            }
            // A filter may match nothing for a long time.
            if self.last_sent.elapsed() >= HEARTBEAT_INTERVAL {
                self.send_heartbeat(&mut tail_check, output).await?;
            }
            let throttled_until = self.context.delay(Rate::Read).map(|delay| Instant::now() + delay);
            if throttled_until.is_none() && self.credit.may_send() && self.round(output).await? {
                // A decoded session reports this only once, which saves a read barrier and a frame per live message.
                reported_caught_up &= self.format == Format::Decoded;
                let failed = tail_check.while_busy(HEARTBEAT_INTERVAL, &self.handler.broker, || self.accesses());
                self.leave_if_cut_off(failed)?;
                // Pick up new credit and errors even while there is more to send.
                self.drain_input(input)?;
                continue;
            }
            // The "caught up" frame must describe the replica that will be read next, so switch replicas even if there
            // is no credit.
            self.find_replicas().await?;
            let was_caught_up = self.is_caught_up();
            for (_, reader) in &mut self.readers {
                reader.sync_tail().await;
            }
            let caught_up = self.is_caught_up();
            if caught_up && !reported_caught_up {
                if tail_check.is_confirmed() {
                    reported_caught_up = true;
                    self.resync.has_caught_up = true;
                    self.send_position(Out::CaughtUp(self.caught_up()), output).await?;
                    self.last_sent = Instant::now();
                    tail_check.reset();
                    if self.stop_at_tail {
                        return Ok(());
                    }
                    continue;
                }
                tail_check.begin(&self.handler.broker, self.accesses());
            }
            if self.credit.is_used_up() && self.input_ended && !(caught_up && self.stop_at_tail) {
                return Err(End::GoAway(v1::ReadGoAway {
                    reason: "the credit is used up, and the client has closed its side and cannot grant more".into(),
                    addresses: Vec::new(),
                    cursor: self.cursor(),
                }));
            }
            if self.stop_at_tail && !caught_up && was_caught_up {
                // The end has moved, and no further change of the shard may follow.
                continue;
            }
            let mut changes = FuturesUnordered::from_iter(self.readers.iter_mut().map(|(_, r)| r.relevant_change()));
            let may_send = throttled_until.is_none() && self.credit.may_send();
            let heartbeat_at = self.last_sent + HEARTBEAT_INTERVAL;
            let resume_at = throttled_until.or(self.credit.coalescing_until());
            let wake_at = resume_at.map_or(heartbeat_at, |at| at.min(heartbeat_at));
            tokio::select! {
                _ = changes.next(), if may_send => {}
                result = tail_check.wait() => {
                    drop(changes);
                    // If the read barrier fails, a reader that follows the stream continues, and gets its "caught up"
                    // frame later. A reader that stops at the tail must get the error. The removal of the stream is
                    // always reported, because the shards learn of it before this node's view of the catalog does.
                    if let Err(e) = result
                        && (self.stop_at_tail || matches!(e, ReadError::Removed))
                        // The reader switches to another replica.
                        && !matches!(e, ReadError::ReplicaUnavailable)
                    {
                        return Err(ServiceError::from(e).into());
                    }
                }
                frame = input.message(), if !self.input_ended => {
                    drop(changes);
                    self.handle_input(frame)?;
                }
                // The heartbeat is sent at the start of the next round.
                () = tokio::time::sleep_until(wake_at) => {}
                () = crate::drained(&mut draining) => {}
                () = removal.cancelled() => {}
                () = outdated.cancelled() => {}
                () = reshaping.cancelled() => {}
                Ok(()) = addresses.changed(), if output.has_capacity() => {
                    drop(changes);
                    self.send_nodes(output).await?;
                }
                () = output.closed() => return Ok(()),
            }
        }
    }

    /// Checks that the client and the shard leaders are still reachable, and sends each shard's tail to the client.
    async fn send_heartbeat(&mut self, tail_check: &mut TailCheck, output: &Output) -> Result<(), End> {
        end_if_stalled(output)?;
        self.handler.check_link(&self.context, &self.stream, self.consistency)?;
        // A promotion can turn the origin into a mirror at any time.
        if !self.is_chained
            && let Some(stream) = self.handler.broker.view().stream_by_id(self.stream.id)
        {
            self.is_chained = self.handler.is_chained(&self.context, &stream, self.consistency).await;
        }
        if self.is_chained
            && let Some(stream) = self.handler.broker.view().stream_by_id(self.stream.id)
            && let Ok(shards) = self.accesses()
        {
            let barrier = self
                .handler
                .await_writer(&self.context, &stream, &shards, self.consistency);
            self.is_chained = barrier.await?;
        }
        let confirmed = tail_check.for_heartbeat(&self.handler.broker, self.accesses()).await;
        self.leave_if_cut_off(confirmed.map_err(ServiceError::from)?)?;
        // Skip the heartbeat if the queue is full. The next heartbeat checks again whether the client has stalled.
        if output.has_capacity() {
            let frame = match self.format {
                Format::Batches(_) => Out::Heartbeat(v1::Heartbeat {
                    tails: self.tails(),
                    time_us: self.handler.broker.clock().now_us(),
                    freshness: self.freshness(),
                }),
                Format::Decoded => self.empty_batch(),
            };
            self.send_position(frame, output).await?;
        }
        self.last_sent = Instant::now();
        Ok(())
    }

    /// Returns a batch that only carries the cursor, which advances even if the filters match nothing.
    fn empty_batch(&self) -> Out {
        Out::Batch(v1::ReadBatch {
            cursor: self.cursor(),
            ..v1::ReadBatch::default()
        })
    }

    /// Sends the cursor of a decoded session that is about to end with an error. At an earlier cursor, the client would be
    /// told of deleted messages that its filters have already passed.
    async fn send_last_cursor(&mut self, output: &Output) -> Result<(), End> {
        let is_confirmed = self.readers.iter().all(|(_, r)| !r.may_depend_on_unconfirmed());
        if self.format == Format::Decoded && is_confirmed && output.has_capacity() {
            self.send_position(self.empty_batch(), output).await?;
        }
        Ok(())
    }

    fn leave_if_cut_off(&self, unconfirmed: u32) -> Result<(), End> {
        if unconfirmed >= UNCONFIRMED_MAX && !self.other_addresses().is_empty() {
            Err(self.go_away(reason::NOT_LEADER, "this node cannot reach the leaders of the stream"))
        } else {
            Ok(())
        }
    }

    /// Returns each shard together with the replica that the session currently reads it from.
    fn accesses(&self) -> Result<Vec<ShardAccess>, ReadError> {
        let readers = self.places.iter().zip(&self.readers);
        readers.map(|(place, (_, reader))| reader.access(*place)).collect()
    }

    async fn find_replicas(&mut self) -> Result<(), End> {
        for (_, reader) in &mut self.readers {
            match unless_drained(&self.handler.admission.draining, reader.find_replica()).await {
                Some(Ok(())) => {}
                Some(Err(e)) => return Err(self.failed(e)),
                None => return Err(self.go_away(reason::STOPPING, STOPPING)),
            }
        }
        Ok(())
    }

    /// Converts a read error. If the stream was removed, reports that instead, because it is the likely cause.
    fn failed(&self, e: ReadError) -> End {
        let e = if self.stream.removal.is_cancelled() {
            ReadError::Removed
        } else {
            e
        };
        ServiceError::from(e).into()
    }

    async fn send_nodes(&self, output: &Output) -> Result<(), End> {
        let nodes = self.handler.topology.nodes();
        send(output, Out::Nodes(v1::ServerNodes { nodes })).await
    }

    fn is_caught_up(&self) -> bool {
        self.readers.iter().all(|(_, r)| r.is_caught_up())
    }

    fn caught_up(&self) -> v1::CaughtUp {
        // Report no tail beyond the reader's position, because newer messages have not been sent.
        let tail = |r: &ShardReader| r.positions().tail.min(r.next());
        v1::CaughtUp {
            tails: self.readers.iter().map(|(s, r)| position(*s, tail(r))).collect(),
            cursor: self.cursor(),
            freshness: self.freshness(),
        }
    }

    /// Returns the freshness of each replica, for reads with local consistency.
    fn freshness(&self) -> Vec<v1::Freshness> {
        match self.consistency {
            Consistency::Linearizable => Vec::new(),
            Consistency::Local => {
                let accesses = self.accesses().unwrap_or_default();
                accesses
                    .iter()
                    .filter_map(|a| self.handler.topology.freshness(a))
                    .collect()
            }
        }
    }

    /// Handles the frames that have already arrived.
    fn drain_input(&mut self, input: &mut Input<v1::ReadSessionRequest>) -> Result<(), End> {
        while !self.input_ended
            && let Some(frame) = input.message().now_or_never()
        {
            self.handle_input(frame)?;
        }
        Ok(())
    }

    fn handle_input(&mut self, frame: Result<Option<v1::ReadSessionRequest>, ServiceError>) -> Result<(), End> {
        match frame {
            Ok(Some(frame)) => self.handle_frame(frame),
            // The client may still expect messages for the credit that it has granted.
            Ok(None) => {
                self.input_ended = true;
                self.credit.close();
                Ok(())
            }
            // For example, a malformed frame or a disconnect.
            Err(error) => Err(error.into()),
        }
    }

    fn handle_frame(&mut self, frame: v1::ReadSessionRequest) -> Result<(), End> {
        match frame.frame {
            Some(In::Credit(credit)) => {
                self.credit.grant(credit);
                Ok(())
            }
            Some(In::Open(_)) => {
                Err(ServiceError::new(reason::ALREADY_OPEN, "a session is opened once, by its first frame").into())
            }
            None => Err(ServiceError::new(
                reason::UNKNOWN_FRAME,
                "the frame is neither `open` nor `credit`; this server may be older than the client",
            )
            .into()),
        }
    }

    fn other_addresses(&self) -> Vec<String> {
        self.handler.topology.other_addresses(&self.stream.shards)
    }

    fn go_away(&self, reason: Reason, message: &str) -> End {
        // After an error, the client resumes at its last cursor.
        if self.format == Format::Decoded || self.readers.iter().any(|(_, r)| r.may_depend_on_unconfirmed()) {
            return ServiceError::new(reason, message).into();
        }
        End::GoAway(v1::ReadGoAway {
            reason: message.into(),
            addresses: self.other_addresses(),
            cursor: self.cursor(),
        })
    }

    /// Reserves memory for a frame. Drops the read-ahead during a long wait.
    async fn reserve_frame(&mut self, output: &Output) -> Result<FramePermit, End> {
        let mut draining = self.handler.admission.draining.clone();
        let mut reserve = std::pin::pin!(output.reserve());
        loop {
            tokio::select! {
                biased;
                room = &mut reserve => return room.map_err(|_| End::Done),
                () = crate::drained(&mut draining) => return Err(self.go_away(reason::STOPPING, STOPPING)),
                () = tokio::time::sleep(IDLE_TIMEOUT) => {
                    self.drop_read_ahead();
                    end_if_stalled(output)?;
                }
            }
        }
    }

    fn drop_read_ahead(&mut self) {
        for (_, reader) in &mut self.readers {
            reader.drop_read_ahead();
        }
        self.ahead = None;
    }

    /// Charges the read-ahead to the node's read memory, or drops it if that would leave less than half of the memory
    /// free.
    fn account_ahead(&mut self) {
        let is_scarce = self.handler.admission.read_memory.free() < self.handler.admission.read_memory.limit() / 2;
        for (_, reader) in &mut self.readers {
            reader.set_no_read_ahead(is_scarce);
        }
        let bytes: usize = self.readers.iter().map(|(_, r)| r.ahead_bytes()).sum();
        let held = self.ahead.as_ref().map_or(0, BytePermit::bytes);
        if bytes == 0 {
            self.ahead = None;
        } else if bytes <= held {
            if let Some(permit) = &mut self.ahead {
                permit.shrink_to(bytes);
            }
        } else {
            let memory = &self.handler.admission.read_memory;
            let more = (memory.free() >= memory.limit() / 2 + bytes - held)
                .then(|| memory.try_acquire(bytes - held))
                .flatten();
            match (more, &mut self.ahead) {
                (Some(more), Some(permit)) => permit.merge(more),
                (Some(more), None) => self.ahead = Some(more),
                (None, _) => self.drop_read_ahead(),
            }
        }
    }

    /// Advances the reader of each shard by one step. Returns `true` if any reader made progress.
    async fn round(&mut self, output: &Output) -> Result<bool, End> {
        let mut moved = false;
        let count = self.readers.len();
        let mut burst = self.context.burst(Rate::Read);
        for n in 0..count {
            if self.credit.is_used_up() || burst == 0 {
                break;
            }
            let at = (self.turn + n) % count.max(1);
            if !self.readers.get(at).is_some_and(|(_, r)| r.has_more()) {
                continue;
            }
            let permit = self.reserve_frame(output).await?;
            let broker = self.handler.broker.clone();
            let Some((shard, reader)) = self.readers.get_mut(at) else {
                break;
            };
            let shard = *shard;
            let step = reader.step(
                self.credit.messages(),
                self.credit
                    .bytes()
                    .min(permit.bytes())
                    .min(burst)
                    .min(self.format.batch_bytes_max()),
            );
            let step = match unless_drained(&self.handler.admission.draining, step).await {
                Some(Ok(step)) => step,
                Some(Err(e)) => {
                    let e = broker.replicas().record_damage(reader.shard(), e);
                    return Err(self.failed(e));
                }
                None => return Err(self.go_away(reason::STOPPING, STOPPING)),
            };
            match step {
                Step::Deliver(delivery) => {
                    moved = true;
                    let bytes = self.deliver(at, delivery, burst, permit, output).await?;
                    burst = burst.saturating_sub(bytes);
                }
                Step::Skipped => moved = true,
                Step::Truncated { from, to } => {
                    moved = true;
                    drop(permit);
                    let frame = v1::Truncated {
                        shard,
                        from: from.get(),
                        to: to.get(),
                        cursor: self.cursor(),
                    };
                    self.send_position(Out::Truncated(frame), output).await?;
                    self.last_sent = Instant::now();
                }
                Step::AtTail(_) => {}
            }
        }
        self.account_ahead();
        self.turn = (self.turn + 1) % count.max(1);
        Ok(moved)
    }

    fn tails(&self) -> Vec<v1::ShardPosition> {
        self.readers
            .iter()
            .map(|(shard, r)| position(*shard, r.positions().tail))
            .collect()
    }

    fn cursor(&self) -> bytes::Bytes {
        self.position().encode()
    }

    fn position(&self) -> Cursor {
        super::markers::cursor_of(
            &self.stream,
            self.readers.iter().map(|(shard, reader)| (*shard, reader)),
        )
    }
}

pub(crate) fn frame_of(shard: u32, delivery: Delivery, cursor: bytes::Bytes) -> v1::ReadBatch {
    v1::ReadBatch {
        shard,
        base_sequence: delivery.base.get(),
        append_time_us: delivery.append_time.get(),
        term: delivery.term.get(),
        batch: delivery.batch,
        absent: delivery.absent,
        sequence_offsets: delivery.offsets,
        skip_below: delivery.skip_below.map(Sequence::get),
        messages: u32::try_from(delivery.messages).unwrap_or(u32::MAX),
        cursor,
    }
}

#[cfg(test)]
mod tests;
