//! Tiered storage: offloads old batches to an object store, reads them back, and maintains the objects.
//!
//! A shard's leader uploads a segment, reads it back, and proposes `Offload`. The command contains the outlines that
//! replace the batches, so all replicas store identical bytes. Every retained sequence still has a local record, so
//! snapshots, shard moves and the scrubber need no special handling. Applying an entry, starting a node and electing a
//! leader never contact the store.

mod describe;
mod frames;
mod health;
mod inventory;
mod jobs;
mod owners;
mod plan;
mod relocate;
mod rewrite;
mod setup;
mod store;
mod stored;
mod sweep;
mod upload;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{RwLock, Semaphore};

pub(crate) use self::frames::Frames;
pub use self::stored::StoredShard;
use crate::Broker;
use crate::base::blocking::run_blocking;
use crate::base::reason::{self, Reason};
use crate::control::Control;
use crate::control::node_calls::Responder;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::machine::{GroupOutcome, UpdateOutcome};
use crate::model::{Revision, ShardId};
use crate::raft::transport::PeerMethod;
use crate::raft::{Applied, Group, ShardHandle};
use crate::read::reader::{damaged, storage};
use crate::storage::StateDb;
use crate::wire::internal::{self as pb, tier_call::Op};
use crate::wire::outline::FormatError;

const CALL_TIMEOUT: Duration = Duration::from_secs(8);
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A leader that has had no response from a quorum for this long leaves the tier alone.
const QUORUM_SILENCE_LIMIT: Duration = Duration::from_secs(5);

/// A failure of the tier. It says nothing about the node's own disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TierError {
    #[error("{0}")]
    Invalid(String),
    #[error("the tier is unavailable: {0}")]
    Unavailable(String),
    #[error("the tier did not respond in time")]
    TimedOut,
    #[error("the tier is unavailable: a download has failed or is slow, and the node is still trying")]
    Retrying,
    #[error(
        "sequences {first} to {last} are offloaded to {object}, which is {state}; run `mainstem cluster tier verify`"
    )]
    Lost {
        object: String,
        state: &'static str,
        first: u64,
        last: u64,
    },
    #[error("an outline of offloaded messages is invalid: {0}")]
    Outline(String),
}

impl TierError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::Invalid(_) => reason::BAD_SETTINGS,
            Self::Unavailable(_) | Self::TimedOut | Self::Retrying => reason::TIER_UNAVAILABLE,
            Self::Lost { .. } | Self::Outline(_) => reason::DAMAGED,
        }
    }
}

impl From<FormatError> for TierError {
    fn from(error: FormatError) -> Self {
        Self::Outline(error.to_string())
    }
}

/// Reads a shard's record. Blocks on the disk.
fn shard_record(state: &StateDb, shard: ShardId) -> Result<pb::ShardRecord, ReadError> {
    let found = state.shard_record(shard).map_err(storage)?;
    let (_, record) = found.ok_or(ReadError::ReplicaUnavailable)?;
    pb::ShardRecord::decode(record).map_err(damaged)
}

/// The shards that may have objects, in ascending order, each with its stream and its index in that stream.
type Shards = Arc<[(ShardId, Arc<StreamView>, u32)]>;

/// A node's background work on the tier, and the operations of administrators.
pub struct Tier {
    broker: Arc<Broker>,
    control: Arc<Control>,
    frames: Arc<Frames>,
    shards: Mutex<(Revision, Shards)>,
    /// One permit for each segment in memory.
    segments: Arc<Semaphore>,
    /// Shared from the moment that an upload reads its settings until its command has ended.
    uploads: RwLock<()>,
    failures: Mutex<health::Failures>,
    described: Mutex<BTreeMap<ShardId, describe::Described>>,
    jobs: Mutex<BTreeMap<ShardId, jobs::Job>>,
    this: std::sync::Weak<Self>,
}

impl Tier {
    /// Starts the tasks, which sleep until the cluster has a tier.
    pub fn start(broker: Arc<Broker>, control: Arc<Control>) -> Arc<Self> {
        let tier = Arc::new_cyclic(|this| Self {
            frames: broker.replicas.frames.clone(),
            broker,
            control,
            shards: Mutex::new((Revision::new(0), Shards::default())),
            segments: Arc::new(Semaphore::new(upload::SEGMENTS_MAX)),
            uploads: RwLock::default(),
            failures: Mutex::default(),
            described: Mutex::default(),
            jobs: Mutex::default(),
            this: this.clone(),
        });
        tier.control.node_calls().serve(&tier);
        let this = tier.clone();
        let token = tier.broker.tasks.token();
        tier.broker.tasks.spawn_vital("tier", async move {
            token.run_until_cancelled(Box::pin(this.run())).await;
        });
        tier
    }

    /// Starts again whenever the location changes.
    async fn run(&self) {
        let mut changes = self.broker.view.watch();
        loop {
            let location = self.settings().location;
            let work = async {
                if location.is_empty() {
                    std::future::pending::<()>().await;
                }
                tokio::join!(
                    self.run_uploads(),
                    self.run_descriptions(),
                    self.run_sweeps(),
                    self.run_checks()
                )
            };
            let changed = async {
                while self.settings().location == location {
                    let _ = changes.changed().await;
                }
            };
            tokio::select! {
                biased;
                () = changed => {}
                _ = work => {}
            }
            self.described.lock().clear();
            self.clear_alarms();
        }
    }

    fn settings(&self) -> pb::TierRecord {
        self.cluster().tier.unwrap_or_default()
    }

    fn cluster(&self) -> pb::ClusterRecord {
        self.broker.view.cluster().unwrap_or_default()
    }

    fn shards(&self) -> Shards {
        let revision = *self.broker.view.watch().borrow();
        let mut known = self.shards.lock();
        if known.0 != revision {
            let mut shards = Vec::new();
            for stream in self.broker.view.all_streams().iter().filter(|stream| stream.uses_tier) {
                shards.extend(
                    stream
                        .shards
                        .iter()
                        .map(|place| (place.shard, stream.clone(), place.index)),
                );
            }
            shards.sort_unstable_by_key(|(shard, ..)| *shard);
            *known = (revision, shards.into());
        }
        known.1.clone()
    }

    /// Returns a shard and its group if this node leads it, and the shard is not moving.
    fn led(&self, shard: ShardId) -> Option<(Arc<ShardHandle>, Group)> {
        let handle = self.broker.groups.directory().get(shard)?;
        let group = self.broker.groups.get(handle.group())?;
        (handle.target().is_none() && group.has_quorum(QUORUM_SILENCE_LIMIT)).then_some((handle, group))
    }

    /// Like [`led`](Self::led), after a read barrier.
    async fn confirm_led(&self, shard: ShardId) -> Result<(Arc<ShardHandle>, Group), ReadError> {
        let (handle, group) = self.led(shard).ok_or(ReadError::ReplicaUnavailable)?;
        match tokio::time::timeout(APPLY_TIMEOUT, group.read_barrier()).await {
            Ok(Ok(_)) if !handle.positions().removed => Ok((handle, group)),
            Ok(_) | Err(_) => Err(ReadError::ReplicaUnavailable),
        }
    }

    /// Runs a long read on a blocking thread. Scans and compression would otherwise look like a stalled disk.
    async fn scan<T: Send + 'static>(
        &self,
        group: &Group,
        read: impl FnOnce(&StateDb) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let state = self.broker.groups.state().clone();
        let read = run_blocking(move || read(&state));
        self.broker.groups.await_disk(group.id, read).await?.map_err(damaged)?
    }

    /// Proposes a command, and returns whether the shard has applied it.
    async fn adopt(&self, group: &Group, op: pb::group_command::Op) -> Result<bool, ReadError> {
        Ok(self.propose(group, op).await? == GroupOutcome::Updated(UpdateOutcome::Applied))
    }

    async fn propose(&self, group: &Group, op: pb::group_command::Op) -> Result<GroupOutcome, ReadError> {
        match tokio::time::timeout(APPLY_TIMEOUT, group.execute(self.broker.view.feature_level(), op)).await {
            Ok(Ok((_, Applied::Command(outcome)))) => Ok(outcome),
            Ok(Err(error)) => Err(ReadError::Unknown(error.to_string())),
            Ok(Ok(_)) | Err(_) => Err(ReadError::Unknown(format!(
                "{} did not apply the command in time",
                group.id
            ))),
        }
    }

    /// Calls every node. Returns each node's error, which names the node.
    async fn call_all(&self, op: Op) -> Vec<Option<String>> {
        let replies = self
            .control
            .node_calls()
            .call_all(self, pb::TierCall { op: Some(op) }, CALL_TIMEOUT)
            .await;
        let errors = replies.into_iter().map(|(node, reply)| match reply {
            Some(reply) => reply.error.map(|error| format!("node {node}: {error}")),
            None => Some(format!("node {node} did not respond")),
        });
        errors.collect()
    }
}

impl Responder for Tier {
    const METHOD: PeerMethod = PeerMethod::Tier;
    type Call = pb::TierCall;
    type Response = pb::TierReply;

    async fn respond(&self, call: pb::TierCall) -> pb::TierReply {
        let mut is_running = false;
        let result = match call.op {
            Some(Op::FinishUploads(_)) => Box::pin(self.finish_uploads()).await,
            Some(Op::Job(job)) => Box::pin(self.serve_job(job)).await.map(|is_done| is_running = !is_done),
            Some(Op::Probe(probe)) => Box::pin(self.serve_probe(probe)).await.map_err(Into::into),
            Some(Op::ConfirmLoss(frame)) => Box::pin(self.confirm_loss(frame)).await,
            Some(Op::Drop(frame)) => self.drop_frame(frame).await,
            None => Err(ReadError::BadRequest("the node does not support this call".into())),
        };
        pb::TierReply {
            is_permanent: matches!(
                result,
                Err(ReadError::Tier(TierError::Invalid(_) | TierError::Lost { .. }))
            ),
            error: result.err().map(|error| error.to_string()),
            is_running,
        }
    }
}
