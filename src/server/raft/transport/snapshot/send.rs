//! Sends a snapshot to a replica that is too far behind to catch up from the log.
//!
//! The transfer is rate limited and uses its own connection, so it blocks no other traffic. Data that the replica
//! already has is skipped, and data that is damaged in transit is resent.

use std::time::{Duration, Instant};

use openraft::Snapshot;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::error::SendError;
use super::progress::{RateLimiter, SnapshotDirection, SnapshotPhase, Transfer};
use crate::base::blocking::await_thread;
use crate::base::metric_names as names;
use crate::codec::{log_id_to_pb, stored_membership_to_pb, vote_from_pb, vote_to_pb};
use crate::model::ReplicaId;
use crate::state_machine::snapshot::{Content, ExportItem, GroupSnapshot, PinnedView};
use crate::storage::{ExportPosition, ExportRange};
use crate::transport::error::{GrpcError, SessionError};
use crate::transport::handshake::{ClientHandshake, rejection};
use crate::transport::network::PeerConnection;
use crate::transport::peers::{FRAME_BYTES_LIMIT, Peers};
use crate::types::{LeaderId, LogId, Vote};
use crate::wire::internal as pb;
use pb::peer_client::PeerClient;
use pb::snapshot_frame::Kind;

/// Time to wait for a session to the receiver's node that is still being opened.
const SESSION_TIMEOUT: Duration = Duration::from_millis(100);
/// Delay before retrying a transfer that was aborted because this node was low on disk space. The delay lets the node
/// free the data that the transfer kept from being deleted.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(40);
/// Capacity of the queue of outgoing frames.
const FRAME_QUEUE_LEN: usize = 2;
/// Maximum number of key range hashes in one frame.
const PIECES_PER_FRAME: usize = 64;
/// Interval between keep-alives while there is nothing else to send.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// For rate limiting, bytes that are only read and hashed count as their size divided by this number, because hashing a
/// byte is cheaper than sending it.
const DIGEST_COST_DIVISOR: u64 = 4;
/// Maximum number of times that the receiver may request data in one transfer. Damaged data is requested again, and
/// repeated damage indicates a faulty network or disk.
pub(super) const ROUNDS_MAX: usize = 8;

const UNEXPECTED_RESPONSE: SendError = SendError::Protocol("unexpected response");

type Frames = tonic::Streaming<pb::SnapshotFrame>;

fn frame(kind: Kind) -> pb::SnapshotFrame {
    pb::SnapshotFrame { kind: Some(kind) }
}

/// The connection to the receiver.
struct Sender {
    frames: mpsc::Sender<pb::SnapshotFrame>,
    /// The transfer fails if the connection accepts no frame for this long.
    stall: Duration,
}

impl Sender {
    async fn push(&self, kind: Kind) -> Result<(), SendError> {
        match tokio::time::timeout(self.stall, self.frames.send(frame(kind))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(SendError::Closed),
            Err(_) => Err(SendError::Stalled(self.stall)),
        }
    }

    /// Waits until the rate limit allows `bytes`, sending keep-alives in the meantime.
    async fn pace(&self, limiter: &RateLimiter, bytes: u64) -> Result<(), SendError> {
        let send_at = limiter.reserve(bytes, Instant::now());
        loop {
            let wait = send_at.saturating_duration_since(Instant::now());
            if wait <= KEEPALIVE_INTERVAL {
                tokio::time::sleep(wait).await;
                return Ok(());
            }
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            self.push(Kind::Alive(pb::SnapshotAlive {})).await?;
        }
    }
}

impl PeerConnection {
    /// Sends a snapshot, waits until it is installed, and returns the receiver's vote. This method is cancel safe.
    pub(crate) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot<LeaderId, crate::types::Membership, GroupSnapshot>,
    ) -> Result<Vote, SendError> {
        let bytes = snapshot.snapshot.bytes;
        let Content::Pinned(pin) = snapshot.snapshot.content else {
            return Err(SendError::NoView);
        };
        // Do not send a snapshot with a shard that is sealed for a move, because the shard's new group may already have
        // changed it on the receiver. The shard never needs to be sent, because every node already has the data that
        // the move needs.
        if let Some(shard) = pin.sealed {
            return Err(SendError::ShardMoving(shard));
        }
        // The receiver would apply the next entry without being bound by this replica's promise.
        if pin.marker.resolutions.promised.is_some() {
            return Err(SendError::Unresolved);
        }
        // The snapshot's view of the state database keeps removed messages on disk, so release it immediately if the
        // receiver is down.
        self.peers()?.session(self.to, SESSION_TIMEOUT).await?;
        let last = snapshot.meta.last_log_id.ok_or(SendError::Empty)?;
        if pin.marker.applied != Some(last) {
            return Err(SendError::StateMismatch(last));
        }
        let held = self.hold.pin(last.index);
        let shards = pin.shards.iter().map(|(shard, floors)| pb::SnapshotShard {
            shard_id: shard.get(),
            batch_floor: floors.batches.get(),
            id_floor: floors.ids.get(),
        });
        let offer = pb::SnapshotOffer {
            group_id: self.group.get(),
            to_replica: self.to.get(),
            vote: Some(vote_to_pb(&vote)),
            last: Some(log_id_to_pb(&last)),
            membership: Some(stored_membership_to_pb(&snapshot.meta.last_membership)),
            shards: shards.collect(),
            bytes,
        };
        let peers = self.peers()?;
        let guard = peers
            .0
            .transfers
            .begin(SnapshotDirection::Sent, self.group, self.to, bytes);
        let done = tokio::select! {
            biased;
            done = self.deliver(peers, &pin, last, offer, &guard.running) => Some(done),
            () = pin.disk_nearly_full() => None,
        };
        let Some(done) = done else {
            drop((pin, held, guard));
            tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
            return Err(SendError::DiskFull);
        };
        let done = match done {
            Ok(done) => done,
            Err(SendError::ViewClosed) => return Err(SendError::View(pin.failure().await)),
            Err(error) => return Err(error),
        };
        metrics::counter!(names::RAFT_SNAPSHOT_INSTALLS_TOTAL).increment(1);
        done.vote
            .as_ref()
            .map(vote_from_pb)
            .ok_or(SendError::Protocol("the response is missing a vote"))
    }

    async fn deliver(
        &self,
        peers: &Peers,
        pin: &PinnedView,
        last: LogId,
        offer: pb::SnapshotOffer,
        running: &Transfer,
    ) -> Result<pb::SnapshotDone, SendError> {
        let begun = Instant::now();
        let stall = peers.0.config.snapshot_stall_timeout;
        let (sender, mut inbound) = within(stall, "connecting", open(peers, self.to)).await?;
        sender.push(Kind::Offer(offer)).await?;
        let Kind::Ready(ready) = next_response(stall, &mut inbound).await? else {
            return Err(UNEXPECTED_RESPONSE);
        };
        tracing::info!(group = %self.group, to = %self.to, last = %last, compare = ready.compare, "sending a snapshot");
        let mut wanted = vec![ExportRange::everything()];
        if ready.compare {
            let describing = self.send_digests(peers, pin, &sender);
            tokio::select! {
                error = wait_for_abort(&mut inbound) => return Err(error),
                described = describing => described?,
            }
            wanted = self.receive_wanted_ranges(stall, &mut inbound, running).await?;
        }
        let mut number = 0;
        for _ in 0..ROUNDS_MAX {
            running.set_phase(SnapshotPhase::Transferring);
            let streaming = self.send_chunks(peers, pin, wanted, &sender, running, &mut number);
            tokio::select! {
                error = wait_for_abort(&mut inbound) => return Err(error),
                sent = streaming => sent?,
            }
            running.set_phase(SnapshotPhase::Installing);
            match next_response(stall, &mut inbound).await? {
                Kind::Done(done) => {
                    tracing::info!(
                        group = %self.group, to = %self.to, bytes = running.bytes(),
                        seconds = begun.elapsed().as_secs_f64(), "a snapshot was installed"
                    );
                    return Ok(done);
                }
                Kind::Wanted(first) => {
                    tracing::warn!(group = %self.group, to = %self.to, "parts of a snapshot were damaged in transit; resending them");
                    wanted = receive_ranges(stall, &mut inbound, first).await?.0;
                }
                other @ (Kind::Handshake(_)
                | Kind::Offer(_)
                | Kind::Ready(_)
                | Kind::Chunk(_)
                | Kind::End(_)
                | Kind::Error(_)
                | Kind::Pieces(_)
                | Kind::Alive(_)) => return Err(unexpected(Some(other))),
            }
        }
        Err(SendError::Damaged)
    }

    /// Sends the hash of each key range of the snapshot, so that the receiver can skip data that it already has.
    async fn send_digests(&self, peers: &Peers, pin: &PinnedView, sender: &Sender) -> Result<(), SendError> {
        let mut pieces = pin.pieces();
        let mut message = pb::SnapshotPieces::default();
        let mut sent_at = Instant::now();
        loop {
            let piece = tokio::time::timeout(KEEPALIVE_INTERVAL, await_thread(pieces.recv())).await;
            match piece {
                Err(_) => {}
                Ok(None) => return Err(SendError::ViewClosed),
                Ok(Some(None)) => break,
                Ok(Some(Some(piece))) => {
                    sender
                        .pace(&peers.0.transfers.sent, piece.bytes / DIGEST_COST_DIVISOR)
                        .await?;
                    message.pieces.push(pb::SnapshotPiece {
                        from: piece.from.encode(),
                        bytes: piece.bytes,
                        digest: piece.digest.to_bytes(),
                    });
                }
            }
            if message.pieces.len() >= PIECES_PER_FRAME || sent_at.elapsed() >= KEEPALIVE_INTERVAL {
                sender.push(Kind::Pieces(std::mem::take(&mut message))).await?;
                sent_at = Instant::now();
            }
        }
        message.last = true;
        sender.push(Kind::Pieces(message)).await
    }

    async fn receive_wanted_ranges(
        &self,
        stall: Duration,
        inbound: &mut Frames,
        running: &Transfer,
    ) -> Result<Vec<ExportRange>, SendError> {
        let Kind::Wanted(first) = next_response(stall, inbound).await? else {
            return Err(UNEXPECTED_RESPONSE);
        };
        let (wanted, wanted_bytes, reused_bytes) = receive_ranges(stall, inbound, first).await?;
        running.set_totals(wanted_bytes, reused_bytes);
        tracing::info!(group = %self.group, to = %self.to, wanted_bytes, reused_bytes, "the replica already has part of the snapshot");
        Ok(wanted)
    }

    /// Sends the data of the requested key ranges, followed by an end marker.
    async fn send_chunks(
        &self,
        peers: &Peers,
        pin: &PinnedView,
        wanted: Vec<ExportRange>,
        sender: &Sender,
        running: &Transfer,
        number: &mut u64,
    ) -> Result<(), SendError> {
        let mut parts = pin.export(wanted);
        let first = *number;
        loop {
            match tokio::time::timeout(KEEPALIVE_INTERVAL, await_thread(parts.recv())).await {
                Err(_) => sender.push(Kind::Alive(pb::SnapshotAlive {})).await?,
                Ok(None) => return Err(SendError::ViewClosed),
                Ok(Some(ExportItem::Chunk(data))) => {
                    let bytes = data.len() as u64;
                    sender.pace(&peers.0.transfers.sent, bytes).await?;
                    let crc = crc32fast::hash(&data);
                    let chunk = pb::SnapshotChunk {
                        number: *number,
                        crc,
                        data,
                    };
                    sender.push(Kind::Chunk(chunk)).await?;
                    *number += 1;
                    running.add(bytes);
                }
                Ok(Some(ExportItem::End(exported))) => {
                    let end = pb::SnapshotEnd {
                        chunks: *number - first,
                        records: exported.records,
                    };
                    return sender.push(Kind::End(end)).await;
                }
            }
        }
    }
}

/// Receives the remaining frames of the receiver's request for data. Returns the key ranges, the bytes to send and the
/// bytes that the receiver already has.
async fn receive_ranges(
    stall: Duration,
    inbound: &mut Frames,
    first: pb::SnapshotWanted,
) -> Result<(Vec<ExportRange>, u64, u64), SendError> {
    let mut all = Vec::new();
    let mut part = first;
    loop {
        for range in &part.stretches {
            let to = range.to.as_ref().map(ExportPosition::decode);
            match (ExportPosition::decode(&range.from), to) {
                (Some(from), None) => all.push(ExportRange { from, to: None }),
                (Some(from), Some(Some(to))) => all.push(ExportRange { from, to: Some(to) }),
                _ => return Err(SendError::Protocol("the receiver requested an invalid key range")),
            }
        }
        if part.last {
            return Ok((crate::storage::merge_ranges(all), part.wanted_bytes, part.reused_bytes));
        }
        let Kind::Wanted(next) = next_response(stall, inbound).await? else {
            return Err(UNEXPECTED_RESPONSE);
        };
        part = next;
    }
}

/// Connects to the replica's node and performs the handshake.
async fn open(peers: &Peers, to: ReplicaId) -> Result<(Sender, Frames), SendError> {
    let inner = &peers.0;
    let node = inner.map.node_of(to).ok_or(SessionError::UnknownReplica(to))?;
    let address = inner.map.address(node).ok_or(SendError::UnknownAddress(node))?;
    let mut client = PeerClient::new(inner.channel(&address).await?)
        .max_decoding_message_size(FRAME_BYTES_LIMIT)
        .max_encoding_message_size(FRAME_BYTES_LIMIT);
    let (sender, frames) = mpsc::channel(FRAME_QUEUE_LEN);
    let mut sender = Sender {
        frames: sender,
        stall: inner.config.handshake_timeout,
    };
    let (caller, hello) = ClientHandshake::begin(&inner.config, node);
    sender.push(Kind::Handshake(hello)).await?;
    let response = client.snapshot(ReceiverStream::new(frames)).await;
    let mut inbound = response.map_err(GrpcError::from)?.into_inner();
    let welcome = handshake(next(&mut inbound).await?)?;
    let proof = match caller.welcome(&inner.config, &inner.known_peers, Some(welcome)) {
        Ok((_, proof)) => proof,
        Err(error) => {
            // The peer may already have closed the connection.
            let _ = sender.push(Kind::Handshake(rejection(&error))).await;
            return Err(error.into());
        }
    };
    sender.push(Kind::Handshake(proof)).await?;
    ClientHandshake::accepted(Some(handshake(next(&mut inbound).await?)?))?;
    sender.stall = inner.config.snapshot_stall_timeout;
    Ok((sender, inbound))
}

fn handshake(kind: Option<Kind>) -> Result<pb::Handshake, SendError> {
    match kind {
        Some(Kind::Handshake(step)) => Ok(step),
        other => Err(unexpected(other)),
    }
}

async fn next(inbound: &mut Frames) -> Result<Option<Kind>, SendError> {
    let frame = inbound.message().await.map_err(GrpcError::from)?;
    Ok(frame.and_then(|f| f.kind))
}

/// Returns the receiver's next message, skipping keep-alives.
async fn next_response(stall: Duration, inbound: &mut Frames) -> Result<Kind, SendError> {
    loop {
        match within(stall, "waiting for a response", next(inbound)).await? {
            Some(Kind::Alive(_)) => {}
            Some(Kind::Error(text)) => return Err(unexpected(Some(Kind::Error(text)))),
            Some(kind) => return Ok(kind),
            None => return Err(unexpected(None)),
        }
    }
}

/// Waits for an unsolicited message, which can only mean that the receiver aborts the transfer, and returns it as an
/// error.
async fn wait_for_abort(inbound: &mut Frames) -> SendError {
    loop {
        match next(inbound).await {
            Ok(Some(Kind::Alive(_))) => {}
            Ok(other) => return unexpected(other),
            Err(error) => return error,
        }
    }
}

fn unexpected(kind: Option<Kind>) -> SendError {
    match kind {
        Some(Kind::Error(text)) => SendError::Remote(text),
        Some(_) => UNEXPECTED_RESPONSE,
        None => SendError::Closed,
    }
}

async fn within<T>(
    timeout: Duration,
    step: &'static str,
    work: impl Future<Output = Result<T, SendError>>,
) -> Result<T, SendError> {
    match tokio::time::timeout(timeout, work).await {
        Ok(result) => result,
        Err(_) => Err(SendError::TimedOut { step, timeout }),
    }
}
