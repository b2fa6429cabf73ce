//! Finds damaged batches, repairs them from other replicas, and deletes them if an operator accepts their loss.
//!
//! The calls between nodes need no quorum and no leader.

mod copies;
mod loss;
mod repair;
mod scrub;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Control;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::local::LocalNode;
use crate::model::{NodeId, Sequence, ShardId};
use crate::raft::Group;
use crate::raft::transport::PeerMethod;
use crate::storage::{BatchId, StateDb, StorageError};
use crate::wire::{internal as pb, v1};
pub use loss::LossError;
use pb::integrity_call::Op;

/// Timeout for a call to a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of damaged batches that a node lists.
const LISTED_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum CallError {
    #[error("the node did not respond")]
    Unresponsive,
}

/// The scrubber and the repair tasks of a node.
pub struct Integrity {
    local: Arc<LocalNode>,
    /// The number of verifications that have been requested.
    requested: watch::Sender<u64>,
    progress: Mutex<scrub::Progress>,
    unrepaired: Mutex<BTreeMap<BatchId, repair::Unrepaired>>,
    repaired: AtomicU64,
    verdicts: watch::Sender<copies::Verdicts>,
}

impl Control {
    /// Returns the API for verifying stored data.
    pub fn integrity(&self) -> &Arc<Integrity> {
        &self.pings.integrity
    }
}

fn batch_id(shard: u64, base: u64) -> BatchId {
    BatchId {
        shard: ShardId::new(shard),
        base: Sequence::new(base),
    }
}

impl Integrity {
    pub(crate) fn new(local: Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self {
            local,
            requested: watch::Sender::new(0),
            progress: Mutex::default(),
            unrepaired: Mutex::default(),
            repaired: AtomicU64::new(0),
            verdicts: watch::Sender::default(),
        })
    }

    /// Scrubs and repairs until cancelled. `scrub_rate` is in bytes per second; with 0, data is verified only on request.
    #[boxed]
    pub async fn run(self: Arc<Self>, scrub_rate: u64, token: CancellationToken) {
        tokio::select! {
            () = token.cancelled() => {}
            () = self.scrub(scrub_rate) => {}
            () = self.repair_listed() => {}
            () = self.repair_blocking() => {}
            () = self.verify_copies(&token) => {}
        }
    }

    /// Returns the progress and the findings of every node, after starting a verification if requested.
    #[boxed]
    pub async fn verify(&self, request: v1::VerifyDataRequest) -> v1::VerifyDataResponse {
        let mut nodes = self.local.view.nodes();
        nodes.retain(|node| node.state() != pb::NodeState::Removed);
        let calls = nodes.into_iter().map(|node| async move {
            let mut found = v1::NodeVerification::default();
            match self.call(NodeId::new(node.node_id), Op::Verify(request)).await {
                Ok(reply) => found = reply.verification.unwrap_or_default(),
                Err(error) => found.error = error.to_string(),
            }
            found.node_name = node.name;
            found
        });
        v1::VerifyDataResponse {
            nodes: join_all(calls).await,
        }
    }

    async fn call(&self, node: NodeId, op: Op) -> Result<pb::IntegrityReply, CallError> {
        let call = pb::IntegrityCall { op: Some(op) };
        let Some(peers) = self.local.peers_for(node) else {
            let reply = tokio::time::timeout(CALL_TIMEOUT, self.handle(&call)).await;
            return reply.map_err(|_| CallError::Unresponsive);
        };
        let ping = pb::NodePing {
            integrity: Some(call),
            ..pb::NodePing::default()
        };
        let pong = peers
            .call(node, PeerMethod::NodePing, ping.encode_to_vec().into(), CALL_TIMEOUT)
            .await;
        let pong = pong.ok().and_then(|pong| pb::NodePong::decode(pong).ok());
        pong.and_then(|pong| pong.integrity).ok_or(CallError::Unresponsive)
    }

    /// Responds to a call from this or another node.
    pub(crate) async fn handle(&self, call: &pb::IntegrityCall) -> pb::IntegrityReply {
        let mut reply = pb::IntegrityReply::default();
        match &call.op {
            Some(Op::Verify(request)) => {
                if request.start {
                    self.requested.send_modify(|requested| *requested += 1);
                }
                reply.verification = Some(self.status());
            }
            Some(Op::Fetch(fetch)) => reply.fetched = self.serve_fetch(fetch).await.ok(),
            Some(Op::Drop(order)) => self.serve_drop(order).await,
            Some(Op::Poll(poll)) => reply.resolution = self.serve_poll(*poll).await,
            Some(Op::VerifyCopies(groups)) => reply.verified_copies = Some(self.serve_copies(groups).await),
            None => {}
        }
        reply
    }

    fn status(&self) -> v1::NodeVerification {
        let (requested, progress) = (*self.requested.borrow(), self.progress.lock().clone());
        let mut status = v1::NodeVerification {
            started: requested > 0,
            ..Default::default()
        };
        // A salvage restarts the node, and the verification must then be repeated.
        status.running = progress.completed < requested || *self.local.groups.state().needs_salvage().borrow();
        status.verified_bytes = progress.bytes;
        status.percent = progress.percent;
        status.error = progress.error.map(|error| error.to_string()).unwrap_or_default();
        if status.error.is_empty() && self.local.groups.damage_found() > 0 {
            status.error = "the log or the index is damaged; check the node's log".into();
        }
        status.repaired_batches = self.repaired.load(Ordering::Relaxed) - progress.repaired_before;
        status.damaged_batches = self.local.groups.state().damaged_batches().borrow().len() as u64;
        status.damaged = self.describe_unrepaired();
        status
    }

    /// Names the batches that a repair has failed for. Those that block a replica come first.
    fn describe_unrepaired(&self) -> Vec<v1::DamagedBatch> {
        let listed = self.listed();
        if listed.is_empty() {
            return Vec::new();
        }
        let streams = self.local.view.all_streams();
        let places: BTreeMap<_, _> = streams
            .iter()
            .flat_map(|stream| {
                stream
                    .shards
                    .iter()
                    .map(move |place| (place.shard, (stream, place.index)))
            })
            .collect();
        let blocking: BTreeSet<BatchId> = self.blocked().iter().map(|(_, at)| at.batch).collect();
        let unrepaired = self.unrepaired.lock();
        let described = blocking.iter().chain(listed.difference(&blocking)).filter_map(|batch| {
            let (known, mut found) = (unrepaired.get(batch)?, v1::DamagedBatch::default());
            if let Some((stream, index)) = places.get(&batch.shard) {
                found.namespace.clone_from(&stream.spec.namespace);
                found.stream.clone_from(&stream.spec.name);
                found.shard = *index;
            }
            found.shard_id = batch.shard.get();
            found.first_sequence = batch.base.get();
            found.last_sequence = batch.base.get() + u64::from(known.count.saturating_sub(1));
            found.lost = known.is_lost;
            Some(found)
        });
        described.take(LISTED_MAX).collect()
    }

    fn listed(&self) -> BTreeSet<BatchId> {
        self.local.groups.state().damaged_batches().borrow().clone()
    }

    /// Returns the running local replica of a shard.
    fn replica_of(&self, shard: ShardId) -> Option<Group> {
        let group = self.local.groups.directory().get(shard)?.group();
        self.local.groups.get(group).filter(|group| group.fault().is_none())
    }

    /// Returns the nodes that have a replica of a shard.
    fn nodes_of(&self, shard: ShardId) -> BTreeSet<NodeId> {
        let here = || self.replica_of(shard).map(|group| group.id);
        let place = self
            .local
            .view
            .owner_of(shard)
            .or_else(here)
            .and_then(|group| self.local.view.group(group));
        place
            .into_iter()
            .flat_map(|place| place.replicas)
            .map(|(_, node)| node)
            .collect()
    }

    async fn with_state<T: Send + 'static>(
        &self,
        work: impl FnOnce(&StateDb) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let state = self.local.groups.state().clone();
        run_blocking(move || work(&state))
            .await
            .map_err(|_| StorageError::Closed)?
    }
}
