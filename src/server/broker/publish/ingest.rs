//! The publish queue of a shard. Batches wait in a bounded mailbox until the shard's `Worker` proposes them locally or
//! forwards them to the leader.

pub mod work;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::Publishes;
use super::worker::Worker;
use crate::base::budget::BytePermit;
use crate::base::mailbox::{Receiver, SendError, Sender, Slot, mailbox};
use crate::error::PublishError;
use crate::machine::ItemOutcome;
use crate::metrics::BrokerMetrics;
use crate::model::{GroupId, Revision, ShardId};
use crate::wire::internal as pb;

/// Maximum number of batches queued per shard. Further publishes are rejected and are safe to retry.
pub const MAILBOX_BATCHES: usize = 1_024;
/// A reserved producer sequence that marks a queued item as a query instead of a batch. A resuming producer sends this
/// query to learn the last producer sequence that it used.
///
/// The query is queued behind the producer's batches and changes no state, at any feature level.
pub(crate) const QUERY_SEQUENCE: u64 = u64::MAX;
/// The outcome of one batch.
pub type Outcome = Result<ItemOutcome, PublishError>;

/// Destination for the outcome of a batch. The channel has capacity for every batch that the session may have in
/// flight, so sending never blocks.
#[derive(Debug)]
pub struct ReplyTo {
    pub tag: u64,
    /// Time at which the batch was submitted.
    pub submitted: Instant,
    pub channel: mpsc::Sender<(u64, Outcome)>,
    /// The size of a batch whose memory was released before its outcome is sent.
    pub(crate) released_bytes: usize,
}

impl ReplyTo {
    pub fn new(tag: u64, submitted: Instant, channel: &mpsc::Sender<(u64, Outcome)>) -> Self {
        let channel = channel.clone();
        Self {
            tag,
            submitted,
            channel,
            released_bytes: 0,
        }
    }

    /// Returns `true` if the session or request has ended, so that no caller is waiting for the outcome.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.channel.is_closed()
    }

    pub(crate) fn send(self, outcome: Outcome) {
        // The channel cannot be full, because the session reserved a slot before submitting. If it is closed, the
        // client has disconnected.
        let _ = self.channel.try_send((self.tag, outcome));
    }
}

/// Options that control how a batch is stored.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct BatchOptions {
    /// The producer can split the batch and resend the parts if the whole batch is rejected.
    pub divisible: bool,
    /// Store all messages or none, even if some message IDs are duplicates.
    pub atomic: bool,
    /// The increment of each message, on a counter stream.
    pub increments: Vec<i64>,
    /// TTLs, schedules and rollups parsed from the message headers.
    pub instructions: Option<pb::Instructions>,
    /// Estimated cost of applying the records, from [`work::of_records`]. If 0, the worst case is assumed.
    pub work: u32,
    /// The producer will not retry any earlier batch, so the shard can forget their responses.
    pub earlier_settled: bool,
}

impl BatchOptions {
    /// Extracts the options of a batch forwarded by another node.
    pub(crate) fn from_item(item: &pb::PublishItem) -> Self {
        Self {
            divisible: item.divisible,
            atomic: item.atomic,
            increments: item.increments.clone(),
            instructions: item.instructions.clone(),
            work: item.work,
            earlier_settled: item.earlier_settled,
        }
    }
}

/// A validated batch that is queued for a shard.
pub struct Item {
    pub batch: Bytes,
    /// Digest of the original batch. Set only if that batch failed validation and was replaced by an empty placeholder,
    /// which stores nothing but uses up the producer sequence.
    pub digest: Option<u64>,
    pub producer: Option<pb::ProducerStamp>,
    pub expect: Option<crate::wire::v1::Expectation>,
    /// The stream revision that the batch was validated against.
    pub stream_revision: Revision,
    /// The source stream and position that the batch was copied from, if it was not published directly.
    pub source: Option<pb::SourceStamp>,
    pub options: BatchOptions,
    /// Memory reserved for the batch, released when the outcome is known.
    pub permit: BytePermit,
    /// The batch was forwarded by another node, which handles retries. This node either proposes the batch or fails it
    /// immediately.
    pub relayed: bool,
    /// For a retried publish, the time after which the batch must not be proposed. By then the shard may have forgotten
    /// the message IDs of an earlier attempt, and would store duplicates.
    pub deadline: Option<Instant>,
    pub reply: ReplyTo,
}

impl Item {
    /// Creates an item with default options, and without a producer, an expectation or a source.
    pub fn new(batch: Bytes, stream_revision: Revision, permit: BytePermit, reply: ReplyTo) -> Self {
        Self {
            batch,
            digest: None,
            producer: None,
            expect: None,
            stream_revision,
            source: None,
            options: BatchOptions::default(),
            permit,
            relayed: false,
            deadline: None,
            reply,
        }
    }
}

/// Returns `true` if an item with these producer fields is not a batch, but a resuming producer's query for its last
/// used producer sequence.
pub(crate) fn is_query(producer: Option<&pb::ProducerStamp>) -> bool {
    producer.is_some_and(|stamp| stamp.sequence == QUERY_SEQUENCE)
}

/// The error for a full mailbox.
const FULL: PublishError = PublishError::Overloaded {
    what: "batches waiting for the shard",
};

/// A reserved slot in a shard's mailbox. Dropping it releases the slot.
pub struct Reservation<'a>(Slot<'a, Item>);

impl Reservation<'_> {
    /// Submits the batch. If the node is stopping, the reply channel may be dropped, in which case the outcome is
    /// unknown.
    pub fn submit(self, item: Item) {
        self.0.send(item);
    }
}

/// Producers that closed their sessions with no batch in flight, each with its last producer sequence. The list is
/// added to the shard's next log entry, so that the shard can forget these producers sooner.
#[derive(Clone, Default)]
pub(crate) struct ClosedProducers(Arc<Mutex<Vec<pb::ProducerStamp>>>);

/// Maximum number of closed producers that wait for the next log entry. Further producers are not reported, and the
/// shard treats them as still open.
const CLOSED_MAX: usize = 4_096;

impl ClosedProducers {
    pub fn take(&self) -> Vec<pb::ProducerStamp> {
        std::mem::take(&mut self.0.lock())
    }
}

/// The publish queues of a node.
#[derive(Default)]
pub(crate) struct Ingests {
    pub running: HashMap<ShardId, Ingest>,
    /// The closed producers that an idle worker had not yet reported when it exited.
    pub unreported: HashMap<ShardId, ClosedProducers>,
    /// The size of `unreported` above which it is pruned.
    pub prune_above: usize,
}

impl Ingests {
    /// Closes an idle worker's mailbox, unless a batch is queued or a caller can still submit one.
    pub fn retire(all: &Weak<Mutex<Self>>, shard: ShardId, closed: &ClosedProducers, inbox: &Receiver<Item>) {
        let Some(all) = all.upgrade() else { return };
        let mut all = all.lock();
        let is_registered = all
            .running
            .get(&shard)
            .is_some_and(|ingest| Arc::ptr_eq(&ingest.closed.0, &closed.0));
        // The worker and `running` hold one reference each. Any other belongs to a caller's `Ingest`.
        if !is_registered || Arc::strong_count(&closed.0) > 2 {
            return;
        }
        // Makes the batches of a caller that has just dropped its handle visible.
        std::sync::atomic::fence(std::sync::atomic::Ordering::Acquire);
        if inbox.depth() == 0 {
            all.running.remove(&shard);
            if !closed.0.lock().is_empty() {
                all.unreported.insert(shard, closed.clone());
            }
        }
    }
}

/// Handle for submitting batches to a shard.
#[derive(Clone)]
pub struct Ingest {
    closed: ClosedProducers,
    mailbox: Sender<Item>,
    metrics: Arc<BrokerMetrics>,
}

impl Ingest {
    /// Creates the mailbox and its worker. The caller must spawn the returned future.
    pub(crate) fn new(
        shard: ShardId,
        group: GroupId,
        publishes: &Publishes,
        closed: ClosedProducers,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (tx, rx) = mailbox("ingest", MAILBOX_BATCHES);
        let worker = Worker::new(shard, group, publishes, rx, closed.clone());
        let ingest = Self {
            closed,
            mailbox: tx,
            metrics: publishes.metrics.clone(),
        };
        // Boxed, because each wrapper of a spawned future would otherwise reserve space for a copy.
        (
            ingest,
            Box::pin(worker.run(Arc::downgrade(&publishes.ingests), publishes.tasks.token())),
        )
    }

    /// Records that these producers have closed their sessions cleanly. Each stamp holds the producer sequence up to
    /// which the producer has received all responses.
    pub fn mark_closed(&self, stamps: impl IntoIterator<Item = pb::ProducerStamp>) {
        let mut closed = self.closed.0.lock();
        let room = CLOSED_MAX.saturating_sub(closed.len());
        closed.extend(stamps.into_iter().take(room));
    }

    /// Submits a batch. If the mailbox is full or closed, the batch is rejected immediately.
    pub fn submit(&self, item: Item) {
        match self.mailbox.try_send(item) {
            Ok(()) => {}
            Err(SendError::Full(item)) => reject(&self.metrics, item, FULL),
            Err(SendError::Closed(item)) => reject(&self.metrics, item, PublishError::Stopping),
        }
    }

    /// Reserves a mailbox slot, so that a later submit cannot fail. A request that spans several shards reserves all
    /// its slots before it fills any.
    pub fn reserve(&self) -> Result<Reservation<'_>, PublishError> {
        match self.mailbox.try_reserve() {
            Ok(slot) => Ok(Reservation(slot)),
            Err(SendError::Full(())) => Err(FULL),
            Err(SendError::Closed(())) => Err(PublishError::Stopping),
        }
    }

    /// Returns `true` if the worker has exited.
    pub fn is_closed(&self) -> bool {
        self.mailbox.is_closed()
    }
}

fn reject(metrics: &BrokerMetrics, item: Item, why: PublishError) {
    let counted = !item.relayed && !is_query(item.producer.as_ref());
    send_outcome(metrics, counted, item.reply, item.permit, Err(why));
}

/// Sends the outcome of a batch to its caller, records the outcome in the metrics, and releases the batch's memory. The
/// metrics exclude queries from resuming producers. They also exclude forwarded batches, which the forwarding node
/// counts.
pub(crate) fn send_outcome(
    metrics: &BrokerMetrics,
    counted: bool,
    reply: ReplyTo,
    permit: BytePermit,
    outcome: Outcome,
) {
    if counted {
        metrics.record_outcome(reply.submitted, permit.bytes() + reply.released_bytes, &outcome);
    }
    reply.send(outcome);
}
