//! Leases that select the only active NATS client of a consumer.
//!
//! Unlike the holder of an exclusive consumer, a *pin* belongs to no session, so its client can pull through any node.
//! Pins exist only in the leader's memory, and end with its term.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{ConsumerResponse, Consumers, standby};
use crate::model::{GroupId, ShardId, Term};
use crate::raft::{Group, ShardDirectory, ShardHandle};
use crate::wire::internal as pb;

/// Lifetime of a pin until its first renewal. The node that requested it may fail before a client receives the ID.
const UNCONFIRMED_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Pin {
    id: u64,
    leadership: (GroupId, Term),
    assigned_us: u64,
    renewed: Instant,
    timeout: Duration,
    /// Cancelled when the pin is released or its timeout changes.
    changed: CancellationToken,
}

impl Pin {
    fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.renewed.elapsed())
    }
}

#[derive(Default)]
pub(super) struct Pins(Mutex<BTreeMap<(ShardId, u64), Pin>>);

impl Pins {
    /// Applies a request, and returns the resulting pin.
    fn apply(&self, key: (ShardId, u64), group: &Group, request: &pb::PinRequest, now_us: u64) -> Option<Pin> {
        let leadership = (group.id, group.watch_leader().borrow().term);
        let mut pins = self.0.lock();
        if let Some(pin) = pins.get_mut(&key) {
            if pin.id == request.release || pin.leadership != leadership || pin.remaining().is_zero() {
                pin.changed.cancel();
                pins.remove(&key);
            } else if request.renew.contains(&pin.id) {
                let timeout = Duration::from_micros(request.timeout_us);
                if timeout != pin.timeout {
                    std::mem::take(&mut pin.changed).cancel();
                }
                (pin.renewed, pin.timeout) = (Instant::now(), timeout);
            }
        }
        if request.candidate != 0 {
            pins.entry(key).or_insert_with(|| Pin {
                id: request.candidate,
                leadership,
                assigned_us: now_us,
                renewed: Instant::now(),
                timeout: UNCONFIRMED_TIMEOUT,
                changed: CancellationToken::new(),
            });
        }
        pins.get(&key).cloned()
    }

    /// Removes the pins that have expired or whose consumers no longer exist on this node.
    pub fn prune(&self, shards: &ShardDirectory) {
        self.0.lock().retain(|(shard, consumer), pin| {
            !pin.remaining().is_zero()
                && shards
                    .get(*shard)
                    .is_some_and(|shard| shard.consumer(*consumer).is_some())
        });
    }
}

impl Consumers {
    /// Returns `None` if this node cannot confirm that it is the leader.
    pub(super) async fn serve_pin(
        &self,
        group: &Group,
        shared: &ShardHandle,
        consume: pb::RelayConsume,
    ) -> Option<ConsumerResponse> {
        group.read_barrier().await.ok()?;
        if shared.group() != group.id || shared.target().is_some() {
            return None;
        }
        let (Some(status), false) = (shared.consumer(consume.consumer), shared.positions().closed) else {
            return Some(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {}));
        };
        if status.standby {
            return Some(standby());
        }
        let (key, request) = ((shared.shard, consume.consumer), consume.pin.unwrap_or_default());
        let mut pin = self.pins.apply(key, group, &request, self.clock.now_us());
        if let Some(current) = &pin
            && consume.wait_us > 0
        {
            // A client that waits for the pin keeps the consumer active.
            self.last_used.lock().insert(consume.consumer, Instant::now());
            let wait = current.remaining().min(Duration::from_micros(consume.wait_us));
            let _ = tokio::time::timeout(wait, current.changed.cancelled()).await;
            pin = self.pins.apply(key, group, &pb::PinRequest::default(), 0);
        }
        let (pin, pinned_us) = pin.map_or((0, 0), |pin| (pin.id, pin.assigned_us));
        Some(ConsumerResponse::Consumed(pb::RelayConsumed {
            pin,
            pinned_us,
            revision: status.consumer.revision,
            ..pb::RelayConsumed::default()
        }))
    }
}
