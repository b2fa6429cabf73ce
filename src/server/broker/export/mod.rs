//! Pins shards for backups. A snapshot stays on the node that took it, and other nodes forward their reads to that node.

mod excerpt;
mod pins;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

use self::pins::{Disk, Pins};
use crate::base::blocking::{BlockingWorker, await_thread};
use crate::base::boxed;
use crate::base::tasks::Tasks;
use crate::error::ReadError;
use crate::model::{NodeId, ShardId};
use crate::raft::ShardHandle;
use crate::raft::transport::{PeerMethod, PeerService};
use crate::relay::{CallResult, encoded, malformed, rejected};
use crate::router::{READ_TIMEOUT, Reply, Router, Target};
use crate::wire::internal as pb;
use crate::{Consistency, Replicas, ShardAccess, ShardSource};

pub(crate) use excerpt::exported_state;
pub use excerpt::{epoch_mark_at, read_excerpt};
pub use pb::relay_export::Part;

const LIMIT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time to wait for one read. The export then continues with a new snapshot.
const EXCERPT_TIMEOUT: Duration = Duration::from_secs(5);

type Job = (Option<Part>, oneshot::Sender<Result<pb::ShardExcerpt, ReadError>>);

/// A snapshot borrows the database, so it lives on a blocking thread, which also performs its reads.
struct Pinned {
    shared: Arc<ShardHandle>,
    worker: BlockingWorker<Job, ()>,
}

/// Releases a snapshot when its task ends, even if the task is cancelled.
struct Release(Arc<Exports>, u64);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.pins.lock().release(self.1);
    }
}

/// Takes and reads the snapshots of backups.
pub struct Exports {
    node: NodeId,
    router: Arc<Router>,
    replicas: Arc<Replicas>,
    tasks: Tasks,
    pins: Mutex<Pins<Arc<Pinned>>>,
}

fn lost(why: impl std::fmt::Display) -> ReadError {
    ReadError::BadCursor(why.to_string())
}

impl Exports {
    pub(crate) fn new(node: NodeId, router: Arc<Router>, replicas: Arc<Replicas>, tasks: Tasks) -> Arc<Self> {
        let pins = Mutex::new(Pins::new());
        let exports = Arc::new(Self {
            node,
            router,
            replicas,
            tasks,
            pins,
        });
        if let Some(peers) = &exports.router.peers {
            peers.serve_calls([PeerMethod::Export], Arc::new(ExportService(Arc::downgrade(&exports))));
        }
        exports
    }

    /// Pins a shard on any of its replicas, after a read barrier.
    #[boxed]
    pub async fn pin(self: &Arc<Self>, access: &ShardAccess) -> Result<pb::ExportSnapshot, ReadError> {
        if let Some(local) = self.pin_local(access).await? {
            return Ok(local);
        }
        let call = pb::RelayExport {
            shard_id: access.place.shard.get(),
            ..pb::RelayExport::default()
        };
        let parse = |bytes: Bytes| pb::ExportSnapshot::decode(bytes).map_or(Reply::Malformed, Reply::Served);
        let (group, payload) = (access.place.group, call.encode_to_vec().into());
        let pinned = self.router.call(
            (group, access.place.shard),
            Target::AnyReplica,
            PeerMethod::Export,
            payload,
            READ_TIMEOUT,
            parse,
        );
        pinned.await
    }

    /// Returns `None` if this node has no current replica of the shard.
    async fn pin_local(self: &Arc<Self>, access: &ShardAccess) -> Result<Option<pb::ExportSnapshot>, ReadError> {
        let ready = self.replicas.ready(access, Consistency::Linearizable).await?;
        let ShardSource::Local { shared, .. } = ready.source else {
            return Ok(None);
        };
        let (state, shard) = (self.router.groups.state().clone(), shared.shard);
        let serve = move |mut jobs: mpsc::Receiver<Job>| {
            let snapshot = state.shard_snapshot(shard);
            while let Some((part, reply)) = jobs.blocking_recv() {
                let _ = reply.send(read_excerpt(&snapshot, part));
            }
        };
        let id = rand::random_range(1..=u64::MAX);
        let inserted = self.pins.lock().insert(id, self.disk(), Instant::now(), || {
            let worker = BlockingWorker::spawn(1, serve);
            Arc::new(Pinned { shared, worker })
        });
        inserted.map_err(|error| ReadError::Unreachable(error.to_string()))?;
        let release = Release(self.clone(), id);
        self.tasks.spawn_cancellable("backup snapshot", async move {
            let release = release;
            loop {
                tokio::time::sleep(LIMIT_CHECK_INTERVAL).await;
                if !release.0.pins.lock().check(id, release.0.disk(), Instant::now()) {
                    break;
                }
            }
        });
        Ok(Some(pb::ExportSnapshot {
            node_id: self.node.get(),
            id,
        }))
    }

    fn disk(&self) -> Disk {
        let state = self.router.groups.state();
        Disk {
            space: state.space(),
            deleting_writes: state.deleting_writes(),
            has_pending_trims: state.has_pending_trims(),
        }
    }

    /// Reads the positions of a pinned shard, and optionally a part of its data. After [`ReadError::BadCursor`], the
    /// export needs a new snapshot.
    #[boxed]
    pub async fn read(
        &self,
        shard: ShardId,
        snapshot: pb::ExportSnapshot,
        part: Option<Part>,
    ) -> Result<pb::ShardExcerpt, ReadError> {
        let mut excerpt = self.read_pinned(shard, snapshot, part).await?;
        let outlines = Vec::from_iter(
            excerpt
                .outlines
                .drain(..)
                .map(|record| (record.to_stored(), record.deleted)),
        );
        for (batch, _) in self.replicas.frames.expand(shard, outlines).await? {
            if let Ok(at) = excerpt
                .batches
                .binary_search_by_key(&batch.base.get(), |listed| listed.base)
            {
                excerpt.batches[at].batch = batch.batch;
            }
        }
        Ok(excerpt)
    }

    async fn read_pinned(
        &self,
        shard: ShardId,
        snapshot: pb::ExportSnapshot,
        part: Option<Part>,
    ) -> Result<pb::ShardExcerpt, ReadError> {
        let node = NodeId::new(snapshot.node_id);
        let peers = match &self.router.peers {
            Some(peers) if node != self.node => peers,
            Some(_) | None => return self.read_local(shard, snapshot.id, part).await,
        };
        let call = pb::RelayExport {
            shard_id: shard.get(),
            snapshot_id: Some(snapshot.id),
            part,
        };
        let response = peers
            .call(node, PeerMethod::Export, call.encode_to_vec().into(), EXCERPT_TIMEOUT)
            .await;
        pb::ShardExcerpt::decode(response.map_err(|error| lost(error.message))?).map_err(lost)
    }

    async fn read_local(&self, shard: ShardId, id: u64, part: Option<Part>) -> Result<pb::ShardExcerpt, ReadError> {
        let released = || lost("its snapshot was released because of low disk space, an idle timeout or a restart");
        let pinned = self.pins.lock().touch(id, Instant::now());
        let pinned = pinned
            .filter(|pinned| pinned.shared.shard == shard)
            .ok_or_else(released)?;
        let is_last = matches!(part, Some(Part::Release(_)));
        let read = async {
            let (reply, response) = oneshot::channel();
            pinned.worker.send((part, reply)).await;
            await_thread(response).await.unwrap_or_else(|_| Err(released()))
        };
        let result = match tokio::time::timeout(EXCERPT_TIMEOUT, read).await {
            // A snapshot that was taken while the replica was being replaced may be incomplete.
            _ if !self.router.groups.is_serving(pinned.shared.group()) => Err(lost("its replica has left the node")),
            Ok(Err(ReadError::Storage(why))) => Err(lost(why)),
            Ok(result) => result.map_err(|error| self.replicas.record_damage(shard, error)),
            Err(_) => Err(lost("a read from the node's disk timed out")),
        };
        if is_last || result.is_err() {
            self.pins.lock().release(id);
        }
        result
    }

    async fn serve(self: Arc<Self>, payload: Bytes) -> CallResult {
        let call = pb::RelayExport::decode(payload).map_err(malformed)?;
        let shard = ShardId::new(call.shard_id);
        if let Some(id) = call.snapshot_id {
            return match self.read_local(shard, id, call.part).await {
                Ok(excerpt) => encoded(&excerpt),
                Err(ReadError::BadCursor(why)) => Err(rejected(why)),
                Err(error) => Err(rejected(error.to_string())),
            };
        }
        let absent = || rejected(format!("the node has no current replica of {shard}"));
        let stream = self.router.view.stream_of(shard).ok_or_else(absent)?;
        let place = stream
            .shards
            .iter()
            .find(|place| place.shard == shard)
            .ok_or_else(absent)?;
        let access = self.replicas.shard(&stream, place.index).map_err(|_| absent())?;
        let pinned = self
            .pin_local(&access)
            .await
            .map_err(|error| rejected(error.to_string()))?;
        encoded(&pinned.ok_or_else(absent)?)
    }
}

struct ExportService(Weak<Exports>);

impl PeerService for ExportService {
    fn call(&self, _from: NodeId, _method: PeerMethod, payload: Bytes) -> BoxFuture<'static, CallResult> {
        match self.0.upgrade() {
            Some(exports) => exports.serve(payload).boxed(),
            None => std::future::ready(Err(rejected("the node is stopping"))).boxed(),
        }
    }
}
