//! Isolates poison messages, which crash the client that processes them.
//!
//! A session tracks its *unsettled* messages across all shards: those that were sent and have no ack or nak yet. A
//! suspected poison message is sent only when no other message is unsettled. If the client is then lost, that message
//! is taken to be the cause.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;

use crate::machine::consumer::ack_wait_us;
use crate::model::Sequence;
use crate::wire::v1::{Ack, AckKind, AckPolicy, ConsumerSpec};

/// Minimum number of tracked messages at which those with an expired ack wait are pruned.
const PRUNE_MIN: usize = 1_024;
/// Longer ack waits are shortened to this, so that deadlines cannot overflow.
const ACK_WAIT_LIMIT: Duration = Duration::from_secs(365 * 86_400);

#[derive(Default)]
struct Unsettled {
    /// Start and length of each message's ack wait, by shard and sequence.
    messages: BTreeMap<(u32, u64), (Instant, Duration)>,
    prune_at: usize,
}

impl Unsettled {
    fn prune(&mut self) {
        let now = Instant::now();
        self.messages.retain(|_, (since, wait)| now < *since + *wait);
        self.prune_at = PRUNE_MIN.max(2 * self.messages.len());
    }
}

pub(super) struct Isolation {
    unsettled: Mutex<Unsettled>,
    emptied: Notify,
    /// Each shard holds this lock while it requests and sends messages. A shard that sends a suspected poison message
    /// holds it exclusively.
    gate: RwLock<()>,
    /// Time limit for waiting until the client has responded to its outstanding messages. The limit is needed because a
    /// client can extend their ack wait indefinitely.
    timeout: Duration,
}

/// Allows a shard to request messages from its leader and send them.
pub(super) enum Permit<'a> {
    Shared {
        _guard: RwLockReadGuard<'a, ()>,
    },
    Exclusive {
        isolation: &'a Isolation,
        _guard: RwLockWriteGuard<'a, ()>,
    },
}

impl Permit<'_> {
    pub fn is_exclusive(&self) -> bool {
        matches!(self, Self::Exclusive { .. })
    }

    /// Keeps all shards from sending until the client has responded to the suspected poison message that was sent
    /// alone.
    pub async fn release_when_settled(self) {
        if let Self::Exclusive { isolation, .. } = &self {
            isolation.all_settled().await;
        }
    }
}

impl Isolation {
    /// Creates the tracker. Returns `None` if a lost session cannot turn this consumer's messages into dead letters, so
    /// that no tracking is needed.
    pub fn of(spec: &ConsumerSpec) -> Option<Self> {
        (spec.max_deliver > 0 && spec.ack() != AckPolicy::None).then(|| Self {
            unsettled: Mutex::default(),
            emptied: Notify::new(),
            gate: RwLock::new(()),
            timeout: Duration::from_micros(ack_wait_us(spec, spec.max_deliver)).min(ACK_WAIT_LIMIT),
        })
    }

    /// Acquires permission to send messages. An exclusive permit stops the other shards, and waits until the client has
    /// responded to all messages that it holds.
    pub async fn permit(&self, is_exclusive: bool) -> Permit<'_> {
        if !is_exclusive {
            let _guard = self.gate.read().await;
            return Permit::Shared { _guard };
        }
        let _guard = self.gate.write().await;
        self.all_settled().await;
        Permit::Exclusive {
            isolation: self,
            _guard,
        }
    }

    async fn all_settled(&self) {
        let limit = Instant::now() + self.timeout;
        loop {
            let emptied = self.emptied.notified();
            let last_deadline = {
                let mut unsettled = self.unsettled.lock();
                unsettled.prune();
                unsettled.messages.values().map(|(since, wait)| *since + *wait).max()
            };
            match last_deadline {
                Some(deadline) if Instant::now() < limit => {
                    drop(tokio::time::timeout_at(deadline.min(limit), emptied).await)
                }
                Some(_) | None => return,
            }
        }
    }

    /// Records messages that are being sent to the client.
    pub fn sent(&self, shard: u32, ranges: &[(Sequence, Sequence)], ack_wait: Duration) {
        let mut unsettled = self.unsettled.lock();
        if unsettled.messages.len() >= unsettled.prune_at {
            unsettled.prune();
        }
        let wait = (Instant::now(), ack_wait.min(ACK_WAIT_LIMIT));
        let sequences = ranges.iter().flat_map(|(from, to)| from.get()..to.get());
        unsettled
            .messages
            .extend(sequences.map(|sequence| ((shard, sequence), wait)));
    }

    /// Records the client's acks.
    pub fn settle(&self, acks: &[Ack]) {
        let (messages, now) = (&mut self.unsettled.lock().messages, Instant::now());
        for ack in acks {
            let range = (ack.shard, ack.sequence)..(ack.shard, ack.sequence.saturating_add(ack.count.max(1)));
            if ack.kind() == AckKind::InProgress {
                messages.range_mut(range).for_each(|(_, (since, _))| *since = now);
                continue;
            }
            while let Some(place) = messages.range(range.clone()).next().map(|(place, _)| *place) {
                messages.remove(&place);
            }
        }
        if messages.is_empty() {
            self.emptied.notify_waiters();
        }
    }

    /// If the client holds exactly one unacknowledged message, returns its shard and sequence. That message must have
    /// reached the application, because no other message was queued ahead of it.
    pub fn sole_message(&self) -> Option<(u32, u64)> {
        let mut unsettled = self.unsettled.lock();
        unsettled.prune();
        let mut places = unsettled.messages.keys().copied();
        let (Some(sole), None) = (places.next(), places.next()) else {
            return None;
        };
        Some(sole)
    }
}
