//! Receives the state of a group: the data is written to files beside the databases while the replica continues to run;
//! then the replica takes them over in a quick switch. Data that was received earlier, or is in the replica's own
//! state, is not transferred again.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::Stream;
use openraft::{Snapshot, SnapshotMeta};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::dispatch::{RaftHandle, Replicas as _};
use super::handshake::{Called, HandshakeRefusal, refused};
use super::link::describe;
use super::server::{PeerServer, ServerInner};
use super::snapshot_progress::{Running, SnapshotPhase, SnapshotWay};
use super::snapshot_send::{ALIVE_EVERY, ROUNDS_MAX};
use crate::base::blocking::{run_blocking, settled};
use crate::base::metric_names as names;
use crate::model::{GroupId, ReplicaId, Sequence, ShardId};
use crate::raft::Groups;
use crate::raft::codec::{log_id_from_pb, stored_membership_from_pb, vote_from_pb, vote_to_pb};
use crate::raft::snapshot::GroupSnapshot;
use crate::storage::{
    Compared, Digest, ExportPosition, Finish, Floors, Piece, StageError, StagedGroup, Staging, Stretch,
};
use crate::wire::internal as pb;
use pb::snapshot_frame::Kind;

/// The most queued answers: a transfer has only a handful.
const ANSWERS_WAITING: usize = 4;
/// The most chunks queued for writing.
const CHUNKS_WAITING: usize = 4;
/// The most pieces queued for comparison.
const PIECES_WAITING: usize = 256;
/// How long to wait for the log's sync before a snapshot is installed.
const SYNC_MAX: Duration = Duration::from_secs(10);
const SYNC_LOOK: Duration = Duration::from_millis(2);
/// The most wanted stretches in one frame.
const STRETCHES_IN_FRAME: usize = 1_024;

type Frames = Streaming<pb::SnapshotFrame>;

/// The way back to the sender.
struct Answers {
    frames: mpsc::Sender<Result<pb::SnapshotFrame, Status>>,
    groups: Arc<Groups>,
    /// The group that is offered, and the term in which its sender leads.
    offered: OnceLock<(GroupId, u64)>,
}

impl Answers {
    /// Fails if the group has a later term. A former leader whose disk hangs goes on sending keep-alive messages, and its successor's
    /// offers would be refused.
    fn check_sender(&self) -> Result<(), String> {
        let is_over = |(group, term): &(GroupId, u64)| {
            let here = self.groups.get(*group);
            here.is_some_and(|here| here.status().term.get() > *term)
        };
        match self.offered.get().is_some_and(is_over) {
            true => Err("its sender does not lead any more".into()),
            false => Ok(()),
        }
    }
}

impl PeerServer {
    /// Receives a snapshot in its own task; returns the answers to the sender.
    pub(super) fn receive_snapshot(
        &self,
        inbound: Frames,
        permit: OwnedSemaphorePermit,
    ) -> impl Stream<Item = Result<pb::SnapshotFrame, Status>> + Send + 'static {
        let (answers, frames) = mpsc::channel(ANSWERS_WAITING);
        let inner = self.0.clone();
        let answers = Answers {
            frames: answers,
            groups: inner.groups.clone(),
            offered: OnceLock::new(),
        };
        self.0.peers.tasks.spawn("receive-snapshot", async move {
            let _permit = permit;
            let token = inner.peers.tasks.token();
            token.run_until_cancelled(inner.receive(inbound, answers)).await;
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
    async fn receive(self: &Arc<Self>, mut inbound: Frames, answers: Answers) {
        let last = match self.transfer(&mut inbound, &answers).await {
            Ok(done) => Kind::Done(done),
            Err(text) => {
                metrics::counter!(names::RAFT_SNAPSHOT_FAILURES_TOTAL).increment(1);
                tracing::warn!(error = text, "a snapshot was not received");
                Kind::Error(text)
            }
        };
        // The sender may be gone.
        let _ = answer(&answers, last).await;
    }

    async fn transfer(self: &Arc<Self>, inbound: &mut Frames, answers: &Answers) -> Result<pb::SnapshotDone, String> {
        let config = &self.peers.config;
        let stall = config.snapshot_stall_timeout;
        tokio::time::timeout(config.handshake_timeout, self.greet(inbound, answers))
            .await
            .map_err(|_| "the handshake took too long".to_string())??;
        let Some(Kind::Offer(offer)) = next(stall, inbound).await? else {
            return Err("expected an offer".into());
        };
        let (group, to) = (GroupId::new(offer.group_id), ReplicaId::new(offer.to_replica));
        let raft = self.groups.find(group, to)?;
        let _slot = self
            .transfers
            .try_acquire()
            .map_err(|_| "as many snapshots as allowed are being received; try again later".to_string())?;
        if !self.receiving.lock().insert(group) {
            return Err(format!("a snapshot of {group} is being received already"));
        }
        let _receiving = Receiving { server: self, group };
        let vote = offer.vote.as_ref().map(vote_from_pb).ok_or("an offer without a vote")?;
        answers.offered.get_or_init(|| (group, vote.leader_id.term));
        let meta = SnapshotMeta {
            last_log_id: Some(
                offer
                    .last
                    .as_ref()
                    .map(log_id_from_pb)
                    .ok_or("an offer without a place")?,
            ),
            last_membership: stored_membership_from_pb(offer.membership.unwrap_or_default())
                .map_err(|e| e.to_string())?,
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
        let listed = self
            .peers
            .transfers
            .begin(SnapshotWay::Received, group, to, offer.bytes);
        let opening = blocking(move || Staging::open(&state, group, shards));
        let staging = alive(answers, opening).await?;
        let has_something = staging.has_something();
        let admit = |bytes: u64| {
            let state = self.groups.state();
            let room = match has_something {
                true => state.room_to_catch_up(),
                false => state.room(),
            };
            // If the free space is unknown, a lack of it shows when writing.
            self.peers.transfers.admit(group, bytes, room.unwrap_or(u64::MAX))
        };
        if !has_something {
            admit(offer.bytes)?;
        }
        let staged = self
            .stage(staging, admit, stall, inbound, answers, &listed.running)
            .await?;
        listed.running.phase(SnapshotPhase::Installing);
        tracing::info!(%group, replica = %to, records = staged.records, bytes = staged.bytes, "received a snapshot");
        let snapshot = Snapshot {
            meta,
            snapshot: GroupSnapshot::received(staged),
        };
        let installing = async {
            self.log_is_synced(group).await;
            install(&raft, vote, snapshot).await
        };
        alive(answers, installing).await
    }

    /// openraft drops the entries that a snapshot covers as soon as it learns of the snapshot. It panics if it has to
    /// apply them afterwards, which can happen while part of the log is being synced. The leader appends nothing in the
    /// meantime.
    async fn log_is_synced(&self, group: GroupId) {
        let synced = async {
            while self.groups.get(group).is_some_and(|group| !group.log().is_synced()) {
                tokio::time::sleep(SYNC_LOOK).await;
            }
        };
        // If the disk is stuck, this wait is not its main problem.
        let _ = tokio::time::timeout(SYNC_MAX, synced).await;
    }

    /// Receives the missing data, in as many rounds as needed until all of it is intact.
    async fn stage(
        &self,
        mut staging: Staging,
        admit: impl Fn(u64) -> Result<(), String>,
        stall: Duration,
        inbound: &mut Frames,
        answers: &Answers,
        running: &Running,
    ) -> Result<StagedGroup, String> {
        let compare = staging.has_something();
        answer(answers, Kind::Ready(pb::SnapshotReady { compare })).await?;
        let mut wanted = vec![Stretch::everything()];
        if compare {
            let (back, compared) = compare_pieces(staging, stall, inbound, answers).await?;
            staging = back;
            if let Err(why) = admit(compared.wanted_bytes) {
                staging.discard();
                return Err(why);
            }
            running.expect(compared.wanted_bytes, compared.reused_bytes);
            metrics::counter!(names::RAFT_SNAPSHOT_REUSED_BYTES_TOTAL).increment(compared.reused_bytes);
            want(answers, &compared.wanted, compared.wanted_bytes, compared.reused_bytes).await?;
            wanted = compared.wanted;
        }
        let mut number = 0;
        for _ in 0..ROUNDS_MAX {
            running.phase(SnapshotPhase::Transferring);
            let (back, mut again) = self
                .round(staging, wanted, stall, inbound, answers, running, &mut number)
                .await?;
            staging = back;
            running.phase(SnapshotPhase::Installing);
            if again.is_empty() {
                let checking = blocking(move || staging.finish());
                match alive(answers, checking).await? {
                    Finish::Complete(staged) => return Ok(staged),
                    Finish::Again(back, damaged) => {
                        staging = back;
                        again = damaged;
                    }
                }
            }
            want(answers, &again, 0, 0).await?;
            wanted = again;
        }
        Err(format!("what comes is damaged, {ROUNDS_MAX} times in a row"))
    }

    /// Writes chunks to files until the end of a round; returns the stretches that must be sent again.
    #[allow(clippy::too_many_arguments)] // One transfer's parts, each of its own kind.
    async fn round(
        &self,
        mut staging: Staging,
        wanted: Vec<Stretch>,
        stall: Duration,
        inbound: &mut Frames,
        answers: &Answers,
        running: &Running,
        number: &mut u64,
    ) -> Result<(Staging, Vec<Stretch>), String> {
        let (chunks, mut waiting) = mpsc::channel::<Option<(u32, Bytes)>>(CHUNKS_WAITING);
        let writing = tokio::task::spawn_blocking(move || {
            let received = staging.receive(&wanted, || {
                waiting
                    .blocking_recv()
                    .ok_or_else(|| "the transfer ended early".to_string())
            });
            (staging, received)
        });
        let first = *number;
        let records = loop {
            match next(stall, inbound).await? {
                Some(Kind::Chunk(chunk)) => {
                    if chunk.number != *number {
                        return Err("chunks are missing".into());
                    }
                    *number += 1;
                    let bytes = chunk.data.len() as u64;
                    let turn = self.peers.transfers.received.turn(bytes, Instant::now());
                    tokio::time::sleep_until(turn.into()).await;
                    running.add(bytes);
                    // The writer's task returns its error.
                    if settled(chunks.send(Some((chunk.crc, chunk.data)))).await.is_err() {
                        break None;
                    }
                }
                Some(Kind::Alive(_)) => answers.check_sender()?,
                Some(Kind::End(end)) if end.chunks == *number - first => break Some(end.records),
                Some(Kind::End(_)) => return Err("chunks are missing".into()),
                Some(_) => return Err("expected a chunk".into()),
                None => return Err("the connection ended".into()),
            }
        };
        if records.is_some() {
            let _ = settled(chunks.send(None)).await;
        }
        drop(chunks);
        let writing = async { settled(writing).await.map_err(|e| e.to_string()) };
        let (staging, received) = alive(answers, writing).await?;
        let received = received.map_err(|e| e.to_string())?;
        if received.again.is_empty() && Some(received.records) != records {
            return Err("records are missing".into());
        }
        Ok((staging, received.again))
    }

    async fn greet(&self, inbound: &mut Frames, answers: &Answers) -> Result<(), String> {
        let mut node = None;
        let result = async {
            let config = &self.peers.config;
            let gone = |_| HandshakeRefusal::Malformed("the connection ended");
            let (called, welcome) = Called::hello(config, step(inbound).await)?;
            node = Some(called.node());
            answer(answers, Kind::Handshake(welcome)).await.map_err(gone)?;
            let (peer, accepted) = called.proof(config, &self.peers.known_peers, step(inbound).await)?;
            self.peers.belongs(peer.node)?;
            answer(answers, Kind::Handshake(accepted)).await.map_err(gone)?;
            Ok::<_, HandshakeRefusal>(peer)
        };
        match result.await {
            Ok(_) => Ok(()),
            Err(refusal) => {
                self.refuse(node, &refusal);
                // The other side may have closed the connection already.
                let _ = answer(answers, Kind::Handshake(refused(&refusal))).await;
                Err(refusal.to_string())
            }
        }
    }
}

/// Compares the sender's pieces with the data here.
async fn compare_pieces(
    mut staging: Staging,
    stall: Duration,
    inbound: &mut Frames,
    answers: &Answers,
) -> Result<(Staging, Compared), String> {
    let (pieces, mut waiting) = mpsc::channel::<Option<Piece>>(PIECES_WAITING);
    let comparing = tokio::task::spawn_blocking(move || {
        let compared = staging.compare(|| {
            waiting
                .blocking_recv()
                .ok_or_else(|| "the transfer ended early".to_string())
        });
        (staging, compared)
    });
    let passing = async {
        loop {
            let message = match next(stall, inbound).await? {
                Some(Kind::Pieces(message)) => message,
                Some(Kind::Alive(_)) => pb::SnapshotPieces::default(),
                Some(_) => return Err("expected pieces".to_string()),
                None => return Err("the connection ended".into()),
            };
            if message.pieces.is_empty() {
                answers.check_sender()?;
            }
            for piece in &message.pieces {
                let (from, digest) = (ExportPosition::decode(&piece.from), Digest::from_bytes(&piece.digest));
                let (Some(from), Some(digest)) = (from, digest) else {
                    return Err("a piece of no kind this version knows".into());
                };
                let piece = Piece {
                    from,
                    bytes: piece.bytes,
                    digest,
                };
                // The reader's task returns its error.
                if settled(pieces.send(Some(piece))).await.is_err() {
                    return Ok(());
                }
            }
            if message.last {
                let _ = settled(pieces.send(None)).await;
                return Ok(());
            }
        }
    };
    alive(answers, passing).await?;
    let comparing = async { settled(comparing).await.map_err(|e| e.to_string()) };
    let (staging, compared) = alive(answers, comparing).await?;
    Ok((staging, compared.map_err(|e| e.to_string())?))
}

/// Sends the sender the list of wanted stretches.
async fn want(answers: &Answers, stretches: &[Stretch], wanted_bytes: u64, reused_bytes: u64) -> Result<(), String> {
    let mut parts = stretches.chunks(STRETCHES_IN_FRAME).peekable();
    loop {
        let part = parts.next().unwrap_or_default();
        let last = parts.peek().is_none();
        let stretches = part.iter().map(|stretch| pb::SnapshotStretch {
            from: stretch.from.encode(),
            to: stretch.to.as_ref().map(ExportPosition::encode),
        });
        let wanted = pb::SnapshotWanted {
            stretches: stretches.collect(),
            last,
            wanted_bytes,
            reused_bytes,
        };
        answer(answers, Kind::Wanted(wanted)).await?;
        if last {
            return Ok(());
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StageError> + Send + 'static,
) -> Result<T, String> {
    let done = run_blocking(work).await;
    done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
}

/// Does the work, and meanwhile sends keep-alive messages to the sender.
async fn alive<T>(answers: &Answers, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::pin!(work);
    loop {
        match tokio::time::timeout(ALIVE_EVERY, &mut work).await {
            Ok(done) => return done,
            // The sender gives up then: it keeps its log, and the space of trimmed messages, for as long as it waits.
            Err(_) if answers.groups.is_stuck() => {}
            // The queue is full: the sender has not read the last ones yet.
            Err(_) => drop(answers.frames.try_send(Ok(pb::SnapshotFrame {
                kind: Some(Kind::Alive(pb::SnapshotAlive {})),
            }))),
        }
    }
}

async fn install(
    raft: &RaftHandle,
    vote: crate::raft::types::Vote,
    snapshot: Snapshot<crate::raft::types::LeaderId, u64, openraft::impls::EmptyNode, GroupSnapshot>,
) -> Result<pb::SnapshotDone, String> {
    let installed = raft
        .install_full_snapshot(vote, snapshot)
        .await
        .map_err(|e| e.to_string())?;
    Ok(pb::SnapshotDone {
        vote: Some(vote_to_pb(&installed.vote)),
    })
}

async fn step(inbound: &mut Frames) -> Option<pb::Handshake> {
    match inbound.message().await {
        Ok(Some(pb::SnapshotFrame {
            kind: Some(Kind::Handshake(step)),
        })) => Some(step),
        Ok(_) | Err(_) => None,
    }
}

async fn answer(answers: &Answers, kind: Kind) -> Result<(), String> {
    let frame = pb::SnapshotFrame { kind: Some(kind) };
    answers
        .frames
        .send(Ok(frame))
        .await
        .map_err(|_| "the connection ended".to_string())
}

async fn next(stall: Duration, inbound: &mut Frames) -> Result<Option<Kind>, String> {
    match tokio::time::timeout(stall, inbound.next()).await {
        Ok(Some(Ok(frame))) => Ok(frame.kind),
        Ok(Some(Err(status))) => Err(describe(&status)),
        Ok(None) => Ok(None),
        Err(_) => Err(format!("nothing came for {stall:?}")),
    }
}
