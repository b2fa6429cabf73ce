//! Snapshots of a group. The sending node holds a view of `state/` until the transfer has read it; the receiving node
//! collects a set of files that `state/` takes over.

use std::io;
use std::sync::mpsc::SyncSender;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle};

use super::codec::Marker;
use super::shard::ShardDirectory;
use crate::base::blocking::settled;
use crate::machine::ShardMachine;
use crate::model::{GroupId, ShardId};
use crate::storage::{Exported, ExportedShards, GroupView, Piece, StagedGroup, StateDb, StorageError, Stretch};

/// Chunks queued between reading them from disk and sending or writing them.
const CHUNKS_WAITING: usize = 4;
/// Pieces queued between the view and the sender.
const PIECES_WAITING: usize = 64;
/// How often the free space is measured during a transfer.
const ROOM_LOOK: std::time::Duration = std::time::Duration::from_secs(1);

/// A snapshot of a group.
#[derive(Debug)]
pub struct GroupSnapshot {
    /// The number of shards in the group when the snapshot was taken.
    pub shards: usize,
    /// The approximate size.
    pub bytes: u64,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    /// Stands for the durable state of this node; contains no data.
    Local,
    /// A view of this node's state.
    Pinned(Pin),
    /// Received from another node.
    Received(StagedGroup),
}

impl GroupSnapshot {
    pub(super) fn local(shards: usize) -> Self {
        Self {
            shards,
            bytes: 0,
            content: Content::Local,
        }
    }

    pub(super) fn received(staged: StagedGroup) -> Self {
        Self {
            shards: staged.shards(),
            bytes: staged.bytes,
            content: Content::Received(staged),
        }
    }
}

/// An order for the thread that holds a view.
enum Order {
    /// Send all pieces, followed by `None`.
    Pieces(mpsc::Sender<Option<Piece>>),
    Export(Vec<Stretch>, mpsc::Sender<Exporting>),
}

/// A part of an export.
#[derive(Debug)]
pub(super) enum Exporting {
    Chunk(Bytes),
    /// The export is complete.
    End(Exported),
}

/// A consistent view of a group's state, held by a thread until this is dropped.
pub(super) struct Pin {
    group: GroupId,
    /// The marker as of the view.
    pub marker: Marker,
    pub shards: ExportedShards,
    /// A sealed shard in the view that another group may adopt, if there is one.
    pub sealed: Option<ShardId>,
    state: StateDb,
    orders: SyncSender<Order>,
    work: JoinHandle<Result<(), StorageError>>,
}

impl std::fmt::Debug for Pin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pin")
            .field("group", &self.group)
            .field("marker", &self.marker)
            .finish_non_exhaustive()
    }
}

impl Pin {
    /// Takes a view; `None` if nothing of the group was ever applied.
    pub async fn new(state: &StateDb, directory: &ShardDirectory, group: GroupId) -> io::Result<Option<Self>> {
        let (taken_tx, taken_rx) = oneshot::channel();
        let (orders, orders_rx) = std::sync::mpsc::sync_channel::<Order>(1);
        let db = state.clone();
        let work = tokio::task::spawn_blocking(move || {
            db.view_group(group, |view| {
                let sealed = view.find_shards(ShardMachine::move_in)?;
                // The caller may be gone: then no order will come.
                let _ = taken_tx.send(
                    view.applied()
                        .map(|(_, raw)| (raw.clone(), view.shards().clone(), sealed)),
                );
                while let Ok(order) = orders_rx.recv() {
                    obey(view, order)?;
                }
                Ok(())
            })
        });
        let may_leave = |(shard, move_id): &(ShardId, u64)| !directory.get(*shard).is_some_and(|at| at.stays(*move_id));
        match settled(taken_rx).await {
            Ok(Some((raw, shards, sealed))) => Ok(Some(Self {
                group,
                marker: Marker::decode(&raw)?,
                shards,
                sealed: sealed.into_iter().find(may_leave).map(|(shard, _)| shard),
                state: state.clone(),
                orders,
                work,
            })),
            Ok(None) => Ok(None),
            Err(_) => Err(failure(settled(work).await)),
        }
    }

    /// Why the view must not be sent to another replica. A replica that receives a sealed shard might have adopted it
    /// already, in its other group, and changed it since. Every node has what the adoption needs anyway.
    pub fn held_by(&self) -> Option<String> {
        let shard = self.sealed?;
        Some(format!(
            "{shard} is on its way to another group; it is sent without it in a moment"
        ))
    }

    /// Returns when this node is about to run out of space: neither the log nor trimmed messages release any during a transfer. Publishes
    /// are refused before that, which may let the transfer end.
    pub async fn has_used_up_room(&self) {
        let least = self.state.reserve().min(self.state.free().unwrap_or(0) / 2);
        while self.state.free().unwrap_or(u64::MAX) >= least {
            tokio::time::sleep(ROOM_LOOK).await;
        }
    }

    /// Returns all pieces of the view, followed by `None`. If the queue ends without it, the view has
    /// [failed](Self::failure).
    pub fn pieces(&self) -> mpsc::Receiver<Option<Piece>> {
        let (tx, rx) = mpsc::channel(PIECES_WAITING);
        // The thread either waits for the order or has failed; in that case the queue ends early.
        let _ = self.orders.try_send(Order::Pieces(tx));
        rx
    }

    /// Reads these stretches, which must be united. If the queue ends without [`Exporting::End`], the view has
    /// [failed](Self::failure).
    pub fn export(&self, stretches: Vec<Stretch>) -> mpsc::Receiver<Exporting> {
        let (tx, rx) = mpsc::channel(CHUNKS_WAITING);
        let _ = self.orders.try_send(Order::Export(stretches, tx));
        rx
    }

    /// The reason why the view has failed.
    pub async fn failure(self) -> io::Error {
        drop(self.orders);
        failure(settled(self.work).await)
    }

    /// Copies the view into another store in the same process.
    pub async fn copy_to(self, to: &StateDb) -> io::Result<StagedGroup> {
        let (to, group, shards) = (to.clone(), self.group, self.shards.clone());
        let mut chunks = self.export(vec![Stretch::everything()]);
        let writing = tokio::task::spawn_blocking(move || {
            to.stage_group(group, shards, || match chunks.blocking_recv() {
                Some(Exporting::Chunk(data)) => Ok(Some(data)),
                Some(Exporting::End(_)) => Ok(None),
                None => Err("the copy of the state is not complete".into()),
            })
        });
        settled(writing)
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }
}

fn failure(result: Result<Result<(), StorageError>, JoinError>) -> io::Error {
    match result {
        Ok(Err(e)) => io::Error::other(e),
        Ok(Ok(())) => io::Error::other("the view of the state was let go"),
        Err(e) => io::Error::other(e),
    }
}

fn obey(view: &GroupView<'_>, order: Order) -> Result<(), StorageError> {
    // If the receiver has gone, the order is done.
    match order {
        Order::Pieces(to) => {
            if view.pieces(|piece| to.blocking_send(Some(piece)).is_ok())? {
                let _ = to.blocking_send(None);
            }
        }
        Order::Export(stretches, to) => {
            if let Some(done) = view.export(&stretches, |data| to.blocking_send(Exporting::Chunk(data)).is_ok())? {
                let _ = to.blocking_send(Exporting::End(done));
            }
        }
    }
    Ok(())
}
