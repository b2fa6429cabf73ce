//! Snapshot data of a group.
//!
//! On the sender, a snapshot is a consistent view of the state database that is held for the duration of the transfer.
//! On the receiver, it is a set of staged files that the state database ingests.

use std::io;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;

use crate::base::blocking::{BlockingWorker, await_thread};
use crate::codec::AppliedMarker;
use crate::machine::ShardMachine;
use crate::model::{GroupId, ShardId};
use crate::shard::ShardDirectory;
use crate::storage::{
    ExportRange, Exported, ExportedShards, GroupView, Piece, StageError, StagedGroup, StateDb, StorageError,
};

/// Maximum number of data chunks that are read ahead of the task that sends or writes them.
const CHUNK_QUEUE_LEN: usize = 4;
/// Maximum number of key range hashes that are computed ahead of the task that sends them.
const PIECE_QUEUE_LEN: usize = 64;
/// How often the free disk space is checked during a transfer.
const FREE_SPACE_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// A snapshot of a group.
#[derive(Debug)]
pub struct GroupSnapshot {
    /// Number of shards in the group when the snapshot was taken.
    pub shards: usize,
    /// Approximate size.
    pub bytes: u64,
    pub(crate) content: Content,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a group has few snapshots at a time")]
pub(crate) enum Content {
    /// Refers to this node's durable state and carries no data.
    Local,
    /// A consistent, read-only view of this node's state database.
    Pinned(PinnedView),
    /// Received from another node.
    Received(StagedGroup),
}

impl GroupSnapshot {
    pub(crate) fn local(shards: usize) -> Self {
        Self {
            shards,
            bytes: 0,
            content: Content::Local,
        }
    }

    pub(crate) fn received(staged: StagedGroup) -> Self {
        Self {
            shards: staged.shards(),
            bytes: staged.bytes,
            content: Content::Received(staged),
        }
    }
}

/// A request to the thread that reads a [`PinnedView`].
enum ViewRequest {
    /// Send the first key and hash of every key range, followed by `None`.
    Pieces(mpsc::Sender<Option<Piece>>),
    Export(Vec<ExportRange>, mpsc::Sender<ExportItem>),
}

/// An item in the output of an export.
#[derive(Debug)]
pub(crate) enum ExportItem {
    Chunk(Bytes),
    /// The export is complete.
    End(Exported),
}

/// A consistent view of a group's state. A dedicated thread holds the view until this value is dropped.
pub(crate) struct PinnedView {
    group: GroupId,
    /// The last applied log entry and the membership at the time of the view.
    pub marker: AppliedMarker,
    pub shards: ExportedShards,
    /// A shard in the view that is in the middle of a move to another group, if any.
    pub sealed: Option<ShardId>,
    state: StateDb,
    worker: BlockingWorker<ViewRequest, Result<(), StorageError>>,
}

impl std::fmt::Debug for PinnedView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PinnedView")
            .field("group", &self.group)
            .field("marker", &self.marker)
            .finish_non_exhaustive()
    }
}

impl PinnedView {
    /// Opens a view of the group's current state. Returns `None` if the group has never applied an entry.
    pub async fn new(state: &StateDb, directory: &ShardDirectory, group: GroupId) -> io::Result<Option<Self>> {
        let (taken_tx, taken_rx) = oneshot::channel();
        let db = state.clone();
        let worker = BlockingWorker::spawn(1, move |mut requests: mpsc::Receiver<ViewRequest>| {
            db.view_group(group, |view| {
                let sealed = view.find_shards(ShardMachine::move_in)?;
                // If the caller has been cancelled, the request channel is closed and the loop ends.
                let _ = taken_tx.send(
                    view.applied()
                        .map(|(_, raw)| (raw.clone(), view.shards().clone(), sealed)),
                );
                while let Some(request) = requests.blocking_recv() {
                    serve_request(view, request)?;
                }
                Ok(())
            })
        });
        let may_leave =
            |(shard, move_id): &(ShardId, u64)| !directory.get(*shard).is_some_and(|at| at.is_move_aborted(*move_id));
        match await_thread(taken_rx).await {
            Ok(Some((raw, shards, sealed))) => Ok(Some(Self {
                group,
                marker: AppliedMarker::decode(&raw)?,
                shards,
                sealed: sealed.into_iter().find(may_leave).map(|(shard, _)| shard),
                state: state.clone(),
                worker,
            })),
            Ok(None) => Ok(None),
            Err(_) => Err(failure(worker.finish().await)),
        }
    }

    /// Completes when this node is about to run out of disk space. During a snapshot transfer, neither log purges nor
    /// message retention can free space. The node starts to reject publishes before this future completes, which may
    /// allow the transfer to finish.
    pub async fn disk_nearly_full(&self) {
        let least = self.state.reserve().min(self.state.free().unwrap_or(0) / 2);
        while self.state.free().unwrap_or(u64::MAX) >= least {
            tokio::time::sleep(FREE_SPACE_POLL_INTERVAL).await;
        }
    }

    /// Splits the view into key ranges and streams the first key and hash of each, followed by `None`. If the channel
    /// closes early, the view has [failed](Self::failure).
    pub fn pieces(&self) -> mpsc::Receiver<Option<Piece>> {
        let (tx, rx) = mpsc::channel(PIECE_QUEUE_LEN);
        // The thread is either idle or has failed. If it has failed, the channel closes early.
        self.worker.try_send(ViewRequest::Pieces(tx));
        rx
    }

    /// Streams the given key ranges, which must be sorted and disjoint. If the channel closes before
    /// [`ExportItem::End`], the view has [failed](Self::failure).
    pub fn export(&self, ranges: Vec<ExportRange>) -> mpsc::Receiver<ExportItem> {
        let (tx, rx) = mpsc::channel(CHUNK_QUEUE_LEN);
        self.worker.try_send(ViewRequest::Export(ranges, tx));
        rx
    }

    /// Returns the error that stopped the thread that reads this view.
    pub async fn failure(self) -> io::Error {
        failure(self.worker.finish().await)
    }

    /// Copies the view into another store in the same process.
    pub async fn copy_to(self, to: &StateDb) -> io::Result<StagedGroup> {
        let (to, group, shards) = (to.clone(), self.group, self.shards.clone());
        let mut chunks = self.export(vec![ExportRange::everything()]);
        let writing = tokio::task::spawn_blocking(move || {
            to.stage_group(group, shards, || match chunks.blocking_recv() {
                Some(ExportItem::Chunk(data)) => Ok(Some(data)),
                Some(ExportItem::End(_)) => Ok(None),
                None => Err(StageError::Interrupted),
            })
        });
        await_thread(writing)
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }
}

fn failure(result: Result<Result<(), StorageError>, JoinError>) -> io::Error {
    match result {
        Ok(Err(e)) => io::Error::other(e),
        Ok(Ok(())) => io::Error::other("the view of the state was released"),
        Err(e) => io::Error::other(e),
    }
}

fn serve_request(view: &GroupView<'_>, request: ViewRequest) -> Result<(), StorageError> {
    // A dropped receiver cancels the request.
    match request {
        ViewRequest::Pieces(to) => {
            // Only a receiver with data compares. The group may need it for a quorum before a batch can be repaired.
            view.mark_damage();
            if view.pieces(|piece| to.blocking_send(Some(piece)).is_ok())? {
                let _ = to.blocking_send(None);
            }
        }
        ViewRequest::Export(ranges, to) => {
            if let Some(done) = view.export(&ranges, |data| to.blocking_send(ExportItem::Chunk(data)).is_ok())? {
                let _ = to.blocking_send(ExportItem::End(done));
            }
        }
    }
    Ok(())
}
