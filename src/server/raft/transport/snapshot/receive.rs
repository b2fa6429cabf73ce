//! Receives a snapshot.
//!
//! The data is staged in files next to the databases while the replica keeps running, and is then installed in one
//! quick switch. Data from an earlier attempt or in the replica's own state is not transferred again.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::Stream;
use openraft::{Snapshot, SnapshotMeta};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::error::{NoSpace, ReceiveError};
use super::progress::{SnapshotDirection, SnapshotPhase, Transfer};
use super::send::{KEEPALIVE_INTERVAL, ROUNDS_MAX};
use crate::Groups;
use crate::base::blocking::{BlockingWorker, run_blocking};
use crate::base::metric_names as names;
use crate::codec::{log_id_from_pb, stored_membership_from_pb, vote_from_pb, vote_to_pb};
use crate::model::{GroupId, ReplicaId, Sequence, ShardId};
use crate::state_machine::snapshot::GroupSnapshot;
use crate::storage::{
    Comparison, Digest, ExportPosition, ExportRange, Finish, Floors, Piece, StageError, StagedGroup, Staging,
};
use crate::transport::dispatch::{RaftHandle, Replicas as _};
use crate::transport::error::{GrpcError, ReplicaError};
use crate::transport::handshake::{HandshakeError, ServerHandshake, rejection};
use crate::transport::server::{PeerServer, ServerInner};
use crate::wire::internal as pb;
use pb::snapshot_frame::Kind;

/// Capacity of the response queue. A transfer sends only a few responses.
const RESPONSE_QUEUE_LEN: usize = 4;
/// Capacity of the queue of chunks to write.
const CHUNK_QUEUE_LEN: usize = 4;
/// Maximum number of received key range hashes that wait to be compared with the local data.
const PIECE_QUEUE_LEN: usize = 256;
/// Time to wait for the log's fsync before installing a snapshot.
const LOG_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_SYNC_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of requested key ranges in one frame.
const RANGES_PER_FRAME: usize = 1_024;

type Frames = Streaming<pb::SnapshotFrame>;

/// Sends responses to the snapshot's sender.
struct Responder {
    frames: mpsc::Sender<Result<pb::SnapshotFrame, Status>>,
    groups: Arc<Groups>,
    /// The offered group and the sender's term.
    offered: OnceLock<(GroupId, u64)>,
}

impl Responder {
    /// Fails if the group has moved to a later term than the sender's. A deposed leader with a stalled disk keeps
    /// sending keep-alives, so its transfer would otherwise never end and would block snapshots from the new leader.
    fn check_sender(&self) -> Result<(), ReceiveError> {
        let is_deposed = |(group, term): &(GroupId, u64)| {
            let here = self.groups.get(*group);
            here.is_some_and(|here| here.status().term.get() > *term)
        };
        if self.offered.get().is_some_and(is_deposed) {
            Err(ReceiveError::SenderDeposed)
        } else {
            Ok(())
        }
    }
}

impl PeerServer {
    /// Spawns a task that receives a snapshot, and returns the stream of responses.
    pub(crate) fn receive_snapshot(
        &self,
        inbound: Frames,
        permit: OwnedSemaphorePermit,
    ) -> impl Stream<Item = Result<pb::SnapshotFrame, Status>> + Send + 'static {
        let (responses, frames) = mpsc::channel(RESPONSE_QUEUE_LEN);
        let inner = self.0.clone();
        let responder = Responder {
            frames: responses,
            groups: inner.groups.clone(),
            offered: OnceLock::new(),
        };
        self.0.peers.tasks.spawn("receive-snapshot", async move {
            let _permit = permit;
            let token = inner.peers.tasks.token();
            token.run_until_cancelled(inner.receive(inbound, responder)).await;
        });
        ReceiverStream::new(frames)
    }
}

/// Marks a group as receiving a snapshot until this is dropped.
struct Receiving<'a> {
    server: &'a ServerInner,
    group: GroupId,
}

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        self.server.receiving.lock().remove(&self.group);
    }
}

impl ServerInner {
    async fn receive(self: &Arc<Self>, mut inbound: Frames, responder: Responder) {
        let last = match self.transfer(&mut inbound, &responder).await {
            Ok(done) => Kind::Done(done),
            Err(error) => {
                let text = error.to_string();
                metrics::counter!(names::RAFT_SNAPSHOT_FAILURES_TOTAL).increment(1);
                tracing::warn!(error = text, "failed to receive a snapshot");
                Kind::Error(text)
            }
        };
        // The sender may have disconnected.
        let _ = respond(&responder, last).await;
    }

    async fn transfer(
        self: &Arc<Self>,
        inbound: &mut Frames,
        responder: &Responder,
    ) -> Result<pb::SnapshotDone, ReceiveError> {
        let config = &self.peers.config;
        let stall = config.snapshot_stall_timeout;
        tokio::time::timeout(config.handshake_timeout, self.snapshot_handshake(inbound, responder))
            .await
            .map_err(|_| ReceiveError::HandshakeTimeout)??;
        let Some(Kind::Offer(offer)) = next(stall, inbound).await? else {
            return Err(ReceiveError::Protocol("expected an offer"));
        };
        let (group, to) = (GroupId::new(offer.group_id), ReplicaId::new(offer.to_replica));
        let raft = self.groups.find(group, to)?;
        let _slot = self
            .transfers
            .try_acquire()
            .map_err(|_| ReceiveError::TooManyTransfers)?;
        if !self.receiving.lock().insert(group) {
            return Err(ReceiveError::AlreadyReceiving(group));
        }
        let _receiving = Receiving { server: self, group };
        let vote = offer
            .vote
            .as_ref()
            .map(vote_from_pb)
            .ok_or(ReceiveError::Protocol("the offer is missing a vote"))?;
        responder.offered.get_or_init(|| (group, vote.leader_id.term));
        let meta = SnapshotMeta {
            last_log_id: Some(
                offer
                    .last
                    .as_ref()
                    .map(log_id_from_pb)
                    .ok_or(ReceiveError::Protocol("the offer is missing a log id"))?,
            ),
            last_membership: stored_membership_from_pb(offer.membership.unwrap_or_default())
                .map_err(ReplicaError::Malformed)?,
        };
        let shards = offer.shards.iter().map(|shard| {
            let floors = Floors {
                batches: Sequence::new(shard.batch_floor),
                ids: Sequence::new(shard.id_floor),
            };
            (ShardId::new(shard.shard_id), floors)
        });
        let (shards, state) = (shards.collect(), self.groups.state().clone());
        self.peers.transfers.may_compare(group)?;
        let guard = self
            .peers
            .transfers
            .begin(SnapshotDirection::Received, group, to, offer.bytes);
        let opening = blocking(move || Staging::open(&state, group, shards));
        let staging = with_keepalive(responder, opening).await?;
        let has_local_data = staging.has_local_data();
        let local = self
            .groups
            .directory()
            .all()
            .into_iter()
            .filter(|shard| shard.group() == group);
        let frees_space = offer.bytes < local.map(|shard| shard.positions().local_bytes()).sum::<u64>();
        let admit = |bytes: u64| {
            let state = self.groups.state();
            let free_space = if has_local_data {
                state.catch_up_bytes(frees_space)
            } else {
                state.available_bytes()
            };
            // If the free space is unknown, accept the snapshot. A full disk then causes a write error.
            self.peers.transfers.admit(group, bytes, free_space.unwrap_or(u64::MAX))
        };
        if !has_local_data {
            admit(offer.bytes)?;
        }
        let staged = self
            .stage(staging, admit, stall, inbound, responder, &guard.running)
            .await?;
        guard.running.set_phase(SnapshotPhase::Installing);
        tracing::info!(%group, replica = %to, records = staged.records, bytes = staged.bytes, "received a snapshot");
        let snapshot = Snapshot {
            meta,
            snapshot: GroupSnapshot::received(staged),
        };
        let installing = async {
            self.wait_for_log_sync(group).await;
            install(&raft, vote, snapshot).await
        };
        with_keepalive(responder, installing).await
    }

    /// Waits for pending fsyncs of the group's log.
    ///
    /// openraft drops the entries that a snapshot covers as soon as it receives the snapshot, and panics if a late
    /// fsync then makes it apply them. The leader appends nothing during the transfer.
    async fn wait_for_log_sync(&self, group: GroupId) {
        let synced = async {
            while self.groups.get(group).is_some_and(|group| !group.log().is_synced()) {
                tokio::time::sleep(LOG_SYNC_POLL_INTERVAL).await;
            }
        };
        // On a stalled disk, proceed after the timeout.
        let _ = tokio::time::timeout(LOG_SYNC_TIMEOUT, synced).await;
    }

    /// Receives the missing data and writes it to staging files. Damaged key ranges are requested again, up to
    /// [`ROUNDS_MAX`] attempts in total.
    async fn stage(
        &self,
        mut staging: Staging,
        admit: impl Fn(u64) -> Result<(), NoSpace>,
        stall: Duration,
        inbound: &mut Frames,
        responder: &Responder,
        running: &Transfer,
    ) -> Result<StagedGroup, ReceiveError> {
        let compare = staging.has_local_data();
        respond(responder, Kind::Ready(pb::SnapshotReady { compare })).await?;
        let mut wanted = vec![ExportRange::everything()];
        if compare {
            let (back, compared) = compare_pieces(staging, stall, inbound, responder).await?;
            staging = back;
            if let Err(error) = admit(compared.wanted_bytes) {
                staging.discard();
                return Err(error.into());
            }
            running.set_totals(compared.wanted_bytes, compared.reused_bytes);
            metrics::counter!(names::RAFT_SNAPSHOT_REUSED_BYTES_TOTAL).increment(compared.reused_bytes);
            request_ranges(
                responder,
                &compared.wanted,
                compared.wanted_bytes,
                compared.reused_bytes,
            )
            .await?;
            wanted = compared.wanted;
        }
        let mut number = 0;
        for _ in 0..ROUNDS_MAX {
            running.set_phase(SnapshotPhase::Transferring);
            let (back, mut again) = self
                .receive_round(staging, wanted, stall, inbound, responder, running, &mut number)
                .await?;
            staging = back;
            running.set_phase(SnapshotPhase::Installing);
            if again.is_empty() {
                let checking = blocking(move || staging.finish());
                match with_keepalive(responder, checking).await? {
                    Finish::Complete(staged) => return Ok(staged),
                    Finish::Resend(back, damaged) => {
                        staging = back;
                        again = damaged;
                    }
                }
            }
            request_ranges(responder, &again, 0, 0).await?;
            wanted = again;
        }
        Err(ReceiveError::Damaged)
    }

    /// Writes the data of one set of requested key ranges to staging files. Returns the key ranges that must be resent.
    #[allow(clippy::too_many_arguments)] // The parameters are unrelated parts of one transfer.
    async fn receive_round(
        &self,
        mut staging: Staging,
        wanted: Vec<ExportRange>,
        stall: Duration,
        inbound: &mut Frames,
        responder: &Responder,
        running: &Transfer,
        number: &mut u64,
    ) -> Result<(Staging, Vec<ExportRange>), ReceiveError> {
        let writer = BlockingWorker::spawn(
            CHUNK_QUEUE_LEN,
            move |mut queue: mpsc::Receiver<Option<(u32, Bytes)>>| {
                let received = staging.receive(&wanted, || queue.blocking_recv().ok_or(StageError::Interrupted));
                (staging, received)
            },
        );
        let first = *number;
        let records = loop {
            match next(stall, inbound).await? {
                Some(Kind::Chunk(chunk)) => {
                    if chunk.number != *number {
                        return Err(ReceiveError::Protocol("chunks are missing"));
                    }
                    *number += 1;
                    let bytes = chunk.data.len() as u64;
                    let write_at = self.peers.transfers.received.reserve(bytes, Instant::now());
                    tokio::time::sleep_until(write_at.into()).await;
                    running.add(bytes);
                    // If the writer has failed, its task returns the error.
                    if !writer.send(Some((chunk.crc, chunk.data))).await {
                        break None;
                    }
                }
                Some(Kind::Alive(_)) => responder.check_sender()?,
                Some(Kind::End(end)) if end.chunks == *number - first => break Some(end.records),
                Some(Kind::End(_)) => return Err(ReceiveError::Protocol("chunks are missing")),
                Some(_) => return Err(ReceiveError::Protocol("expected a chunk")),
                None => return Err(ReceiveError::Closed),
            }
        };
        if records.is_some() {
            writer.send(None).await;
        }
        let writing = async { writer.finish().await.map_err(ReceiveError::from) };
        let (staging, received) = with_keepalive(responder, writing).await?;
        let received = received?;
        if received.resend.is_empty() && Some(received.records) != records {
            return Err(ReceiveError::Protocol("records are missing"));
        }
        Ok((staging, received.resend))
    }

    async fn snapshot_handshake(&self, inbound: &mut Frames, responder: &Responder) -> Result<(), ReceiveError> {
        let mut node = None;
        let result = async {
            let config = &self.peers.config;
            let gone = |_| HandshakeError::Malformed("the connection closed");
            let (called, welcome) = ServerHandshake::hello(config, next_handshake(inbound).await)?;
            node = Some(called.node());
            respond(responder, Kind::Handshake(welcome)).await.map_err(gone)?;
            let (peer, accepted) = called.proof(config, &self.peers.known_peers, next_handshake(inbound).await)?;
            self.peers.check_not_removed(peer.node)?;
            respond(responder, Kind::Handshake(accepted)).await.map_err(gone)?;
            Ok::<_, HandshakeError>(peer)
        };
        match result.await {
            Ok(_) => Ok(()),
            Err(error) => {
                self.log_rejection(node, &error);
                // The peer may already have closed the connection.
                let _ = respond(responder, Kind::Handshake(rejection(&error))).await;
                Err(error.into())
            }
        }
    }
}

/// Compares the sender's hash of each key range with the local data, to find the ranges that must be transferred.
async fn compare_pieces(
    mut staging: Staging,
    stall: Duration,
    inbound: &mut Frames,
    responder: &Responder,
) -> Result<(Staging, Comparison), ReceiveError> {
    let comparer = BlockingWorker::spawn(PIECE_QUEUE_LEN, move |mut queue: mpsc::Receiver<Option<Piece>>| {
        let compared = staging.compare(|| queue.blocking_recv().ok_or(StageError::Interrupted));
        (staging, compared)
    });
    let passing = async {
        loop {
            let message = match next(stall, inbound).await? {
                Some(Kind::Pieces(message)) => message,
                Some(Kind::Alive(_)) => pb::SnapshotPieces::default(),
                Some(_) => return Err(ReceiveError::Protocol("expected pieces")),
                None => return Err(ReceiveError::Closed),
            };
            if message.pieces.is_empty() {
                responder.check_sender()?;
            }
            for piece in &message.pieces {
                let (from, digest) = (ExportPosition::decode(&piece.from), Digest::from_bytes(&piece.digest));
                let (Some(from), Some(digest)) = (from, digest) else {
                    return Err(ReceiveError::Protocol("received a piece in an unknown format"));
                };
                let piece = Piece {
                    from,
                    bytes: piece.bytes,
                    digest,
                };
                // If the comparison has failed, its task returns the error.
                if !comparer.send(Some(piece)).await {
                    return Ok(());
                }
            }
            if message.last {
                comparer.send(None).await;
                return Ok(());
            }
        }
    };
    with_keepalive(responder, passing).await?;
    let comparing = async { comparer.finish().await.map_err(ReceiveError::from) };
    let (staging, compared) = with_keepalive(responder, comparing).await?;
    Ok((staging, compared?))
}

/// Requests key ranges from the sender.
async fn request_ranges(
    responder: &Responder,
    stretches: &[ExportRange],
    wanted_bytes: u64,
    reused_bytes: u64,
) -> Result<(), ReceiveError> {
    let mut parts = stretches.chunks(RANGES_PER_FRAME).peekable();
    loop {
        let part = parts.next().unwrap_or_default();
        let last = parts.peek().is_none();
        let stretches = part.iter().map(|range| pb::SnapshotStretch {
            from: range.from.encode(),
            to: range.to.as_ref().map(ExportPosition::encode),
        });
        let wanted = pb::SnapshotWanted {
            stretches: stretches.collect(),
            last,
            wanted_bytes,
            reused_bytes,
        };
        respond(responder, Kind::Wanted(wanted)).await?;
        if last {
            return Ok(());
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StageError> + Send + 'static,
) -> Result<T, ReceiveError> {
    Ok(run_blocking(work).await??)
}

/// Runs `work` while sending keep-alives to the sender.
async fn with_keepalive<T>(
    responder: &Responder,
    work: impl Future<Output = Result<T, ReceiveError>>,
) -> Result<T, ReceiveError> {
    tokio::pin!(work);
    loop {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut work).await {
            Ok(done) => return done,
            // Stop sending keep-alives, so that the sender times out. While the sender waits, it can neither purge its
            // log nor free the space of removed messages.
            Err(_) if responder.groups.is_disk_stalled() => {}
            // If the queue is full, the sender has unread keep-alives already.
            Err(_) => drop(responder.frames.try_send(Ok(pb::SnapshotFrame {
                kind: Some(Kind::Alive(pb::SnapshotAlive {})),
            }))),
        }
    }
}

async fn install(
    raft: &RaftHandle,
    vote: crate::types::Vote,
    snapshot: Snapshot<crate::types::LeaderId, crate::types::Membership, GroupSnapshot>,
) -> Result<pb::SnapshotDone, ReceiveError> {
    let installed = raft
        .install_full_snapshot(vote, snapshot)
        .await
        .map_err(ReplicaError::raft)?;
    Ok(pb::SnapshotDone {
        vote: Some(vote_to_pb(&installed.vote)),
    })
}

async fn next_handshake(inbound: &mut Frames) -> Option<pb::Handshake> {
    match inbound.message().await {
        Ok(Some(pb::SnapshotFrame {
            kind: Some(Kind::Handshake(step)),
        })) => Some(step),
        Ok(_) | Err(_) => None,
    }
}

async fn respond(responder: &Responder, kind: Kind) -> Result<(), ReceiveError> {
    let frame = pb::SnapshotFrame { kind: Some(kind) };
    responder.frames.send(Ok(frame)).await.map_err(|_| ReceiveError::Closed)
}

async fn next(stall: Duration, inbound: &mut Frames) -> Result<Option<Kind>, ReceiveError> {
    match tokio::time::timeout(stall, inbound.next()).await {
        Ok(Some(Ok(frame))) => Ok(frame.kind),
        Ok(Some(Err(status))) => Err(GrpcError::from(status).into()),
        Ok(None) => Ok(None),
        Err(_) => Err(ReceiveError::Stalled(stall)),
    }
}
