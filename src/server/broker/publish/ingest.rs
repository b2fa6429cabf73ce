//! The entrance to the publish queues of a node: the batches, the handles that submit them, and the lifetime of the queues.

pub mod work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::queue::{NO_QUORUM_TIMEOUT, ShardQueue};
use super::rounds::Rounds;
use crate::base::budget::BytePermit;
use crate::error::PublishError;
use crate::machine::ItemOutcome;
use crate::metrics::BrokerMetrics;
use crate::model::{GroupId, Revision, ShardId};
use crate::wire::internal as pb;

/// Minimum interval between two checks of all queues.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(25);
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

/// A reserved slot in a shard's queue. Dropping it releases the slot.
pub struct Reservation<'a>(&'a Ingest);

impl Reservation<'_> {
    pub fn submit(self, item: Item) {
        self.0.0.lock().push(item);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.0.lock().reserved -= 1;
    }
}

/// Maximum number of closed producers that wait for the next log entry. Further producers are not reported, and the
/// shard treats them as still open.
const CLOSED_MAX: usize = 4_096;

/// The publish queues of a node.
pub(crate) struct Ingests {
    rounds: Arc<Rounds>,
    pub running: BTreeMap<ShardId, Ingest>,
    /// The closed producers that an idle queue had not yet reported when it was removed.
    pub unreported: BTreeMap<ShardId, Vec<pb::ProducerStamp>>,
    /// The size of `unreported` above which it is pruned.
    prune_above: usize,
}

impl Ingests {
    /// Starts the task that checks the queues. At shutdown, it waits for the entries in flight and ends the publish loops.
    pub fn start(rounds: Arc<Rounds>) -> Arc<Mutex<Self>> {
        let (tasks, stop, loops) = (
            rounds.tasks.clone(),
            rounds.tasks.token(),
            rounds.ended.clone().drop_guard(),
        );
        let ingests = Arc::new(Mutex::new(Self {
            rounds,
            running: BTreeMap::new(),
            unreported: BTreeMap::new(),
            prune_above: 0,
        }));
        let weak = Arc::downgrade(&ingests);
        tasks.spawn("publish queues", async move {
            loop {
                let is_stopping = stop.is_cancelled();
                let Some(next) = weak.upgrade().map(|ingests| Self::check(&ingests)) else {
                    break;
                };
                match (is_stopping, next) {
                    (true, None) => break,
                    (true, Some(_)) => tokio::time::sleep(CHECK_INTERVAL_MIN).await,
                    (false, _) => {
                        let delay = next.unwrap_or(NO_QUORUM_TIMEOUT).max(CHECK_INTERVAL_MIN);
                        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
                    }
                }
            }
            drop(loops);
        });
        ingests
    }

    pub fn get(&mut self, shard: ShardId, group: GroupId) -> Ingest {
        let create = || {
            let closed = self.unreported.remove(&shard).unwrap_or_default();
            Ingest(ShardQueue::new(shard, group, self.rounds.clone(), closed))
        };
        self.running.entry(shard).or_insert_with(create).clone()
    }

    /// Fails overdue batches and removes unused queues. Returns the time until an entry in flight needs a check.
    fn check(this: &Mutex<Self>) -> Option<Duration> {
        let (all, mut next) = (this.lock().running.clone(), None);
        for (shard, ingest) in all {
            let mut queue = ingest.0.lock();
            next = queue.check().into_iter().chain(next).min();
            if !std::mem::take(&mut queue.was_used) && queue.is_idle() {
                let mut this = this.lock();
                // Any reference besides this one and the map's belongs to a caller that can still submit a batch.
                if Arc::strong_count(&ingest.0) == 2 {
                    this.remove(shard, std::mem::take(&mut queue.closed));
                }
            }
        }
        next
    }

    fn remove(&mut self, shard: ShardId, closed: Vec<pb::ProducerStamp>) {
        self.running.remove(&shard);
        // Forget removed shards whenever the map has doubled.
        if self.unreported.len() > self.prune_above {
            self.unreported
                .retain(|shard, _| self.rounds.router.view.owner_of(*shard).is_some());
            self.prune_above = 2 * self.unreported.len();
        }
        if !closed.is_empty() {
            self.unreported.insert(shard, closed);
        }
    }
}

/// Handle for submitting batches to a shard.
#[derive(Clone)]
pub struct Ingest(Arc<Mutex<ShardQueue>>);

impl Ingest {
    /// Records that these producers have closed their sessions cleanly. Each stamp holds the producer sequence up to
    /// which the producer has received all responses.
    pub fn mark_closed(&self, stamps: impl IntoIterator<Item = pb::ProducerStamp>) {
        let closed = &mut self.0.lock().closed;
        let room = CLOSED_MAX.saturating_sub(closed.len());
        closed.extend(stamps.into_iter().take(room));
    }

    /// Submits a batch. If the queue is full or the node is stopping, the batch is rejected immediately.
    pub fn submit(&self, item: Item) {
        let mut queue = self.0.lock();
        match queue.admit() {
            Ok(()) => queue.push(item),
            Err(error) => reject(&queue.rounds.metrics, item, error),
        }
    }

    /// Reserves a slot in the queue. A request that spans several shards reserves all its slots before it fills any.
    pub fn reserve(&self) -> Result<Reservation<'_>, PublishError> {
        let mut queue = self.0.lock();
        queue.admit()?;
        queue.reserved += 1;
        Ok(Reservation(self))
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
