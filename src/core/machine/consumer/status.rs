//! A snapshot of a consumer's state for use outside the state machine.

use std::ops::Range;
use std::sync::Arc;

use super::Claimed;
use super::reasons::DeadLetterReasons;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{ConsumerSharing, PendingMessage};

/// The status of a consumer in one shard.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ConsumerStatus {
    pub consumer: pb::ConsumerRecord,
    pub next: u64,
    pub ack_floor: u64,
    pub pending: u64,
    /// Number of pending messages that were never delivered.
    pub new_messages: u64,
    /// The first few sequence ranges that are pending but were never delivered, typically because a client returned
    /// them unprocessed. They can include messages that do not match the filters. Empty for a keyed consumer.
    pub returned_unused: Vec<Range<u64>>,
    /// Number of messages that were deleted before their delivery. Updated only when a command for this consumer is
    /// applied.
    pub skipped: u64,
    /// The first few messages that were delivered and are not settled.
    pub oldest_pending: Vec<PendingMessage>,
    pub dead: u64,
    /// Number of pending messages and dead letters that were delivered more than once.
    pub redelivered: u64,
    /// The effective `max_ack_pending`.
    pub pending_max: u64,
    pub delivered: u64,
    pub acknowledged: u64,
    /// The ID of each client session, with the number of its last request for messages.
    pub sessions: Vec<(u64, u64)>,
    /// The active session of an exclusive consumer, and a counter that increases whenever that session changes.
    pub holder: (u64, u64),
    /// The first dead letters, in up to `DEAD_LETTERS_SHOWN` ranges.
    pub dead_letters: Arc<Vec<Claimed>>,
    /// The reasons that clients gave for dead letters.
    pub reasons: DeadLetterReasons,
    /// Earliest time at which a tracked message can be delivered or redelivered.
    pub next_time: Option<TimeUs>,
    /// Latest ack deadline or end of a redelivery delay.
    pub last_deadline: Option<TimeUs>,
    /// For a keyed consumer that has deferred the messages of a blocked key, the sequence from which the leader must
    /// read the shard again so that delivery for that key can continue.
    pub refill_from: Option<u64>,
    /// Timestamp of the last log entry that was applied to this consumer.
    pub time: TimeUs,
    /// Whether `time` comes from another cluster's clock.
    pub has_imported_time: bool,
    /// Time at which the consumer last advanced to new messages.
    pub advanced: TimeUs,
    /// Whether the consumer's limits allow it to take new messages.
    pub has_capacity: bool,
    /// Whether the consumer only follows a consumer in another cluster, and serves no clients.
    pub standby: bool,
    /// The origin's consumer that is not imported because it has the same name as this local consumer.
    pub shadowed: Option<Box<pb::ShadowedConsumer>>,
    /// The offset of a Kafka group.
    pub committed: Option<pb::CommittedOffset>,
}

impl ConsumerStatus {
    /// Returns the record that this consumer contributes to the set that `query` selects.
    pub fn record_for(&self, query: &pb::ConsumerSetQuery) -> Option<&pb::ConsumerRecord> {
        if self.standby == query.originals {
            return Some(&self.consumer);
        }
        let hidden = self.shadowed.as_ref()?.record.as_ref();
        hidden.filter(|_| query.originals)
    }

    pub fn name(&self) -> &str {
        self.consumer.spec.as_ref().map_or("", |spec| &spec.name)
    }

    /// Returns the sequence at which the backlog starts. A Kafka group without an offset has no known position, so every
    /// message counts.
    pub fn first_unread(&self) -> Sequence {
        let is_kafka_group = !super::spec_of(&self.consumer).kafka_group.is_empty();
        if is_kafka_group && self.committed.is_none() {
            return Sequence::FIRST;
        }
        Sequence::new(self.next)
    }

    pub fn filters(&self) -> &[String] {
        self.consumer.spec.as_ref().map_or(&[], |spec| &spec.filters)
    }

    pub fn is_exclusive(&self) -> bool {
        self.consumer
            .spec
            .as_ref()
            .is_some_and(|spec| spec.sharing() == ConsumerSharing::Exclusive)
    }

    pub fn is_keyed(&self) -> bool {
        self.consumer
            .spec
            .as_ref()
            .is_some_and(|spec| spec.sharing() == ConsumerSharing::Keyed)
    }

    /// Returns whether this request for messages is a retry of one that has already been applied. For a unary call,
    /// returns whether it may be.
    pub fn has_applied(&self, claim: &pb::Claim) -> bool {
        let last = self.sessions.iter().find(|(session, _)| *session == claim.session);
        claim.may_hold || last.is_some_and(|(_, number)| *number >= claim.number)
    }

    /// Returns the time until which the consumer counts as in use even without requests: a client is processing a
    /// message, or is waiting for a redelivery or for the end of a pause.
    pub fn in_use_until(&self) -> Option<TimeUs> {
        let paused = self.consumer.spec.as_ref().and_then(|spec| spec.paused_until_us);
        self.last_deadline.max(paused.map(TimeUs::new))
    }

    fn is_paused(&self, now: TimeUs) -> bool {
        let paused = self.consumer.spec.as_ref().and_then(|spec| spec.paused_until_us);
        paused.is_some_and(|until| now.get() < until)
    }

    /// Returns whether the leader should apply a command to this consumer at `now`: either a redelivery is due, or the
    /// ack deadlines came from a clock that was ahead and need correcting.
    pub fn is_due(&self, now: TimeUs) -> bool {
        let was_ahead = self.pending > 0 && super::was_ahead(self.time, self.has_imported_time, now);
        was_ahead || self.next_time.is_some_and(|time| time <= now)
    }

    /// Returns whether a request for messages would receive at least one message. `first..until` are the unread
    /// sequences that may match the filters.
    pub fn has_any(&self, first: Sequence, until: Sequence, now: TimeUs) -> bool {
        !self.is_paused(now) && (self.is_due(now) || (self.has_capacity && first < until))
    }

    /// Returns whether the consumer is at its limit, but some of its unacknowledged messages have been trimmed. The next
    /// command for the consumer frees their slots.
    pub fn is_blocked_by_trimmed(&self, floor: Sequence, now: TimeUs) -> bool {
        !self.has_capacity && self.ack_floor < floor.get() && !self.is_keyed() && !self.is_paused(now)
    }

    /// Returns whether a newly published message could be assigned to a session immediately.
    pub fn takes_new(&self, now: TimeUs) -> bool {
        self.has_capacity && !self.is_paused(now)
    }
}
