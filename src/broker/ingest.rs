//! The entrance to a shard: a bounded mailbox in front of the task that writes batches to the log, on this node or at
//! the one that leads the shard (`worker.rs`).

pub mod work;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::counts::BrokerMetrics;
use super::error::PublishError;
use super::route::Router;
use super::worker::Worker;
use crate::base::budget::BytePermit;
use crate::base::clock::Clock;
use crate::base::mailbox::{SendError, Sender, Slot, mailbox};
use crate::machine::ItemOutcome;
use crate::model::{GroupId, Revision, ShardId};
use crate::wire::internal as pb;

/// Batches that may wait for a shard. Beyond that a publish is refused as not processed.
pub const MAILBOX_BATCHES: usize = 1_024;
/// The sequence that marks a query instead of a batch: its answer is the last sequence that its producer has used. It
/// follows the path of the producer's batches, behind them, and changes nothing, at whatever feature level its entry
/// is.
pub(super) const QUERY_SEQUENCE: u64 = u64::MAX;
/// The outcome of one batch.
pub type Outcome = Result<ItemOutcome, PublishError>;

/// Where a batch's outcome goes: a channel with room for everything that its session may have in flight, so that
/// sending never waits.
#[derive(Debug)]
pub struct ReplyTo {
    pub tag: u64,
    /// When the batch was handed over.
    pub submitted: Instant,
    pub channel: mpsc::Sender<(u64, Outcome)>,
}

impl ReplyTo {
    /// No caller waits for the outcome any more: the session, the call or the request is over.
    pub(super) fn is_abandoned(&self) -> bool {
        self.channel.is_closed()
    }

    pub(super) fn send(self, outcome: Outcome) {
        // The channel cannot be full: the session reserved a place before it handed the batch over. If it is closed,
        // the client has gone.
        let _ = self.channel.try_send((self.tag, outcome));
    }
}

/// How a batch is to be stored, besides its expectation.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Wishes {
    /// Its producer can divide it.
    pub divisible: bool,
    /// All of its messages or none, also if the ids of some are known.
    pub atomic: bool,
    /// On a stream of counters: what each message adds.
    pub increments: Vec<i64>,
    /// What the headers of its messages ask for.
    pub instructions: Option<pb::Instructions>,
    /// The result of [`work::of_records`]; 0: assume the worst case.
    pub work: u32,
}

impl Wishes {
    /// Of a batch that came from another node.
    pub(super) fn of(item: &pb::PublishItem) -> Self {
        Self {
            divisible: item.divisible,
            atomic: item.atomic,
            increments: item.increments.clone(),
            instructions: item.instructions.clone(),
            work: item.work,
        }
    }
}

/// A validated batch on its way into a shard.
pub struct Item {
    pub batch: Bytes,
    /// The digest of the producer's bytes, if `batch` is empty because it is permanently refused.
    pub digest: Option<u64>,
    pub producer: Option<pb::ProducerStamp>,
    pub expect: Option<crate::wire::v1::Expectation>,
    /// The stream's revision against which the batch was checked.
    pub stream_revision: Revision,
    /// The batch was gathered from another stream.
    pub source: Option<pb::SourceStamp>,
    pub wishes: Wishes,
    /// Memory held since the batch arrived, released when the outcome is known.
    pub permit: BytePermit,
    /// It came from another node, which retries by itself: it goes into the log here or is answered immediately.
    pub relayed: bool,
    /// An earlier attempt may be stored, and its message ids may be forgotten after this time: it does not go into the log then.
    pub until: Option<Instant>,
    pub reply: ReplyTo,
}

/// Whether a batch is the query of a returning producer.
pub(super) fn is_query(producer: Option<&pb::ProducerStamp>) -> bool {
    producer.is_some_and(|stamp| stamp.sequence == QUERY_SEQUENCE)
}

/// A shard's mailbox is full.
const FULL: PublishError = PublishError::Overloaded {
    what: "batches waiting for the shard",
};

/// A place in a shard's mailbox, released when dropped unfilled.
pub struct Reservation<'a>(Slot<'a, Item>);

impl Reservation<'_> {
    /// Hands the batch over. If the node is stopping, the reply channel may be dropped without an outcome, which is
    /// then unknown.
    pub fn submit(self, item: Item) {
        self.0.send(item);
    }
}

/// Producers that have ended their sessions with everything answered, and their last sequences. They go into the
/// shard's next entry: they alone are not worth one.
#[derive(Clone, Default)]
pub(super) struct Closed(Arc<Mutex<Vec<pb::ProducerStamp>>>);

/// Further ones are dropped: they are remembered like producers that have not closed.
const CLOSED_MAX: usize = 4_096;

impl Closed {
    pub fn take(&self) -> Vec<pb::ProducerStamp> {
        std::mem::take(&mut self.0.lock())
    }
}

/// The entrance to a shard.
#[derive(Clone)]
pub struct Ingest {
    closed: Closed,
    mailbox: Sender<Item>,
    metrics: Arc<BrokerMetrics>,
}

impl Ingest {
    /// Creates the mailbox and the task that serves it. The caller owns the task.
    pub(super) fn new(
        shard: ShardId,
        group: GroupId,
        router: Arc<Router>,
        clock: Clock,
        metrics: Arc<BrokerMetrics>,
        token: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (tx, rx) = mailbox("ingest", MAILBOX_BATCHES);
        let closed = Closed::default();
        let worker = Worker::new(shard, group, router, clock, metrics.clone(), rx, closed.clone());
        let ingest = Self {
            closed,
            mailbox: tx,
            metrics,
        };
        (ingest, worker.run(token))
    }

    /// Records that these producers have ended their sessions, with everything up to these sequences answered.
    pub fn closed(&self, stamps: impl IntoIterator<Item = pb::ProducerStamp>) {
        let mut closed = self.closed.0.lock();
        let room = CLOSED_MAX.saturating_sub(closed.len());
        closed.extend(stamps.into_iter().take(room));
    }

    /// Hands a batch over. If it cannot be accepted, "not processed" is sent immediately.
    pub fn submit(&self, item: Item) {
        match self.mailbox.try_send(item) {
            Ok(()) => {}
            Err(SendError::Full(item)) => refuse(&self.metrics, item, FULL),
            Err(SendError::Closed(item)) => refuse(&self.metrics, item, PublishError::Stopping),
        }
    }

    /// Reserves a place in the mailbox, so that a batch can be handed over later without fail. For requests to several
    /// shards: all places are reserved before any is filled.
    pub fn reserve(&self) -> Result<Reservation<'_>, PublishError> {
        match self.mailbox.try_reserve() {
            Ok(slot) => Ok(Reservation(slot)),
            Err(SendError::Full(())) => Err(FULL),
            Err(SendError::Closed(())) => Err(PublishError::Stopping),
        }
    }

    /// Whether the task has ended, so that a new one is needed.
    pub fn is_closed(&self) -> bool {
        self.mailbox.is_closed()
    }
}

fn refuse(metrics: &BrokerMetrics, item: Item, why: PublishError) {
    let counted = !item.relayed && !is_query(item.producer.as_ref());
    send_outcome(metrics, counted, item.reply, item.permit, Err(why));
}

/// Counts an outcome and sends it, which also releases the batch's memory. Batches from other nodes are counted there,
/// and queries nowhere.
pub(super) fn send_outcome(
    metrics: &BrokerMetrics,
    counted: bool,
    reply: ReplyTo,
    permit: BytePermit,
    outcome: Outcome,
) {
    if counted {
        metrics.answered(reply.submitted, permit.bytes(), &outcome);
    }
    reply.send(outcome);
}
