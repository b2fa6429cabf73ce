//! Isolates poison messages, which crash the client that processes them.
//!
//! A session tracks its *unsettled* messages across all shards: those that were sent and have no ack or nak yet. A
//! suspected poison message is sent only when no other message is unsettled. If the client is then lost, that message
//! is taken to be the cause.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;

use crate::clients::held::{ACK_WAIT_LIMIT, HeldMessages};
use crate::machine::consumer::ack_wait_us;
use crate::wire::v1::{AckPolicy, ConsumerSpec};

pub(super) struct Isolation {
    unsettled: Arc<HeldMessages>,
    /// Notified when the client has settled all of its messages.
    pub emptied: Notify,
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
    pub fn of(spec: &ConsumerSpec, unsettled: Arc<HeldMessages>) -> Option<Self> {
        (spec.max_deliver > 0 && spec.ack() != AckPolicy::None).then(|| Self {
            unsettled,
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
            match self.unsettled.last_deadline() {
                Some(deadline) if Instant::now() < limit => {
                    drop(tokio::time::timeout_at(deadline.min(limit), emptied).await)
                }
                Some(_) | None => return,
            }
        }
    }

    /// If the client holds exactly one unacknowledged message, returns its shard and sequence. That message must have
    /// reached the application, because no other message was queued ahead of it.
    pub fn sole_message(&self) -> Option<(u32, u64)> {
        let [range] = self.unsettled.ranges()[..] else {
            return None;
        };
        (range.count == 1).then_some((range.shard, range.sequence))
    }
}
