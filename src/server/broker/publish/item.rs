//! A batch in a publish queue, and the destination of its outcome.

use std::time::Instant;

use tokio::sync::mpsc;

use crate::base::budget::BytePermit;
use crate::error::PublishError;
use crate::machine::ItemOutcome;
use crate::metrics::BrokerMetrics;
use crate::model::micros;
use crate::wire::internal as pb;

/// A reserved producer sequence that marks a queued item as a query instead of a batch. A resuming producer sends this
/// query to learn the last producer sequence that it used.
///
/// The query is queued behind the producer's batches and changes no state, at any feature level.
pub(crate) const QUERY_SEQUENCE: u64 = u64::MAX;

/// The outcome of one batch.
pub type Outcome = Result<ItemOutcome, PublishError>;

/// Destination for the outcome of a batch. The channel must have capacity for every batch that the caller has in flight.
#[derive(Debug)]
pub struct ReplyTo {
    tag: u64,
    /// Time at which the batch was submitted.
    submitted: Instant,
    channel: mpsc::Sender<(u64, Outcome)>,
    /// The size of a batch whose memory was released before its outcome is sent.
    pub(super) released_bytes: usize,
}

impl ReplyTo {
    pub fn new(tag: u64, submitted: Instant, channel: &mpsc::Sender<(u64, Outcome)>) -> Self {
        Self {
            tag,
            submitted,
            channel: channel.clone(),
            released_bytes: 0,
        }
    }
}

/// A validated batch that is queued or in flight.
pub struct Item {
    pub content: pb::PublishItem,
    pub(super) submitted: Instant,
    /// The channel for the outcome, and the batch's reserved memory. `None` once the outcome has been sent.
    pub(super) reply: Option<(ReplyTo, BytePermit)>,
    /// The batch was forwarded by another node, which handles retries. This node either proposes the batch or fails it
    /// immediately.
    pub(crate) relayed: bool,
    /// For a retried publish, the time after which the batch must not be proposed. By then the shard may have forgotten
    /// the message IDs of an earlier attempt, and would store duplicates.
    pub deadline: Option<Instant>,
    /// See [`QUERY_SEQUENCE`].
    pub(super) is_query: bool,
    /// An earlier attempt may have stored the batch.
    pub(super) uncertain: bool,
    /// The batch was forwarded without a response, so the other node may still store it later.
    pub(super) may_be_in_transit: bool,
    /// Estimated work of applying the batch. Set when the batch is added to a log entry.
    pub(super) work: u32,
}

impl Item {
    pub fn new(content: pb::PublishItem, permit: BytePermit, reply: ReplyTo) -> Self {
        Self {
            is_query: content.producer.is_some_and(|stamp| stamp.sequence == QUERY_SEQUENCE),
            content,
            submitted: reply.submitted,
            reply: Some((reply, permit)),
            relayed: false,
            deadline: None,
            uncertain: false,
            may_be_in_transit: false,
            work: 0,
        }
    }

    /// Returns the producer ID, epoch and sequence of a batch that a client sent to this node. Returns `None` for
    /// batches forwarded by another node and for producer queries. Kafka's producers need no ordering of acks.
    pub(super) fn stamp(&self) -> Option<&pb::ProducerStamp> {
        let stamp = self.content.producer.as_ref()?;
        (!self.relayed && !self.is_query && !crate::wire::kafka::counts_records(stamp.epoch)).then_some(stamp)
    }

    /// Returns `true` if no caller is waiting for the batch and no attempt can have stored it.
    pub(super) fn is_abandoned(&self) -> bool {
        !self.uncertain && self.reply.as_ref().is_some_and(|(reply, _)| reply.channel.is_closed())
    }

    /// Returns the time left until the batch's deadline. See [`pb::RelayPublish::within_us`].
    pub(super) fn within_us(&self) -> u64 {
        let left = |until: Instant| until.saturating_duration_since(Instant::now());
        self.deadline.map_or(0, |until| micros(left(until)).max(1))
    }

    pub(super) fn producer(&self) -> Option<(u64, u64)> {
        self.content.producer.map(|stamp| (stamp.producer_id, stamp.epoch))
    }

    /// Sends the outcome to the caller, records it in the metrics, and releases the batch's memory. The metrics exclude
    /// producer queries, and forwarded batches, which the forwarding node counts.
    pub(super) fn respond(self, metrics: &BrokerMetrics, outcome: Outcome) {
        let Some((reply, permit)) = self.reply else { return };
        if !self.relayed && !self.is_query {
            metrics.record_outcome(reply.submitted, permit.bytes() + reply.released_bytes, &outcome);
        }
        // The channel is closed if the client has disconnected.
        let _ = reply.channel.try_send((reply.tag, outcome));
    }
}
