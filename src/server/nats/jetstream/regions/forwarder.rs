//! The bounded queue between a connection and the task that forwards its operations. The task runs only while it has
//! work.
//!
//! From half of the limit of the connection or the node, the node pauses reading from the publisher. If the other
//! region is frozen, it pauses only once, for 1 s.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::call::{Call, Kind};
use super::operation::{Operation, Route};
use super::task::Task;
use crate::Nats;
use crate::bus::Message;
use crate::client::Client;
use crate::headers::HeaderBlock;
use crate::jetstream::api::Account;
use crate::wire::v1;

/// Maximum size of the unfinished operations of a connection and of a node.
const CONNECTION_BYTES_MAX: usize = 32 << 20;
const NODE_BYTES_MAX: usize = 128 << 20;
/// Capacity beyond those limits that publishes cannot use, so that they do not displace acks and requests.
const RESERVED_BYTES: usize = 8 << 20;
/// The size above which a connection that publishes waits for the other cluster, and the maximum duration of that wait.
const CONGESTED_BYTES: usize = 16 << 20;
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection remembers at least this many of its most recent [`Origin`]s.
const ORIGINS_MAX: usize = 2_048;

/// Counts an operation's size until it is dropped.
pub(super) struct Charge {
    pub forwarder: Arc<Forwarder>,
    bytes: usize,
}

impl Charge {
    pub fn new(forwarder: &Arc<Forwarder>, bytes: usize) -> Self {
        forwarder.bytes.fetch_add(bytes, Relaxed);
        forwarder.nats.regions.bytes.fetch_add(bytes, Relaxed);
        Self {
            forwarder: forwarder.clone(),
            bytes,
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.forwarder.bytes.fetch_sub(self.bytes, Relaxed);
        self.forwarder.nats.regions.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// The cluster of the consumer that an ack address, a flow control subject or a deliver subject belongs to.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Origin {
    pub cluster: Arc<str>,
    pub is_ordered: bool,
}

#[derive(Default)]
pub(super) struct Input {
    /// Publishes that were queued locally when their stream failed over. They precede all other operations.
    pub returned: Vec<Operation>,
    pub operations: Vec<Operation>,
    pub has_subscribed: bool,
    pub has_unsubscribed: bool,
}

pub(crate) struct Forwarder {
    pub(super) nats: Arc<Nats>,
    pub(super) client: Arc<Client>,
    /// `None` while the task is not running.
    input: Mutex<Option<Input>>,
    pub(super) filled: Notify,
    /// In two generations.
    origins: Mutex<[HashMap<String, Origin>; 2]>,
    bytes: AtomicUsize,
    pub(super) progressed: Notify,
    /// The connection does not wait again until another cluster has stored one of its publishes.
    pub(super) is_stuck: AtomicBool,
}

impl Forwarder {
    pub fn new(nats: Arc<Nats>, client: Arc<Client>) -> Arc<Self> {
        Arc::new(Self {
            nats,
            client,
            input: Mutex::default(),
            filled: Notify::new(),
            origins: Mutex::default(),
            bytes: AtomicUsize::new(0),
            progressed: Notify::new(),
            is_stuck: AtomicBool::new(false),
        })
    }

    pub(super) fn account(&self) -> Account<'_> {
        Account {
            nats: &self.nats,
            access: &self.client.access,
        }
    }

    pub(super) fn submit(self: &Arc<Self>, change: impl FnOnce(&mut Input)) {
        let mut input = self.input.lock();
        let is_running = input.is_some();
        change(input.get_or_insert_default());
        drop(input);
        if is_running {
            self.filled.notify_one();
        } else {
            self.nats
                .tasks
                .spawn_cancellable("JetStream forwarder", Task::new(self.clone()).run());
        }
    }

    pub(super) fn take_input(&self) -> Input {
        self.input.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn has_returned(&self) -> bool {
        self.input
            .lock()
            .as_ref()
            .is_some_and(|input| !input.returned.is_empty())
    }

    /// Returns `true` if there is no input, in which case the task must exit.
    pub(super) fn try_stop(&self) -> bool {
        let is_empty =
            |input: &mut Input| input.returned.is_empty() && input.operations.is_empty() && !input.has_subscribed;
        self.input.lock().take_if(is_empty).is_some()
    }

    pub(super) fn has_capacity_for(&self, operation: &Operation) -> bool {
        let reserved = if operation.is_publish() { 0 } else { RESERVED_BYTES };
        self.bytes.load(Relaxed) <= CONNECTION_BYTES_MAX + reserved
            && self.nats.regions.bytes.load(Relaxed) <= NODE_BYTES_MAX + reserved
    }

    fn is_congested(&self) -> bool {
        // A busy node slows its largest publishers earlier, so that they do not reach its limit together.
        let is_node_busy = self.nats.regions.bytes.load(Relaxed) > NODE_BYTES_MAX / 2;
        let limit = if is_node_busy {
            CONGESTED_BYTES / 64
        } else {
            CONGESTED_BYTES
        };
        self.bytes.load(Relaxed) > limit && !self.is_stuck.load(Relaxed)
    }

    /// Slows a client that publishes faster than the other cluster stores, so that its messages are not rejected.
    pub(super) async fn pace(&self) {
        let caught_up = async {
            while self.is_congested() {
                self.progressed.notified().await;
            }
        };
        if self.is_congested() && tokio::time::timeout(STALL_TIMEOUT, caught_up).await.is_err() {
            self.is_stuck.store(true, Relaxed);
        }
    }

    pub(super) fn origin(&self, key: &str) -> Option<Origin> {
        self.origins.lock().iter().find_map(|origins| origins.get(key)).cloned()
    }

    pub(super) fn set_origin(&self, key: &str, cluster: &Arc<str>, is_ordered: bool) {
        let origin = Origin {
            cluster: cluster.clone(),
            is_ordered,
        };
        let [young, old] = &mut *self.origins.lock();
        if young.get(key) != Some(&origin) {
            if young.len() >= ORIGINS_MAX {
                *old = std::mem::take(young);
            }
            young.insert(key.to_owned(), origin);
        }
    }

    /// Returns the other clusters in which a subscription's filter is the deliver subject of a consumer.
    pub(super) fn deliverers(&self, filter: &str) -> Vec<Origin> {
        let announced = self
            .nats
            .regions
            .subjects
            .deliverers(&self.client.access.namespace, filter);
        let announced = announced.into_iter().map(|cluster| Origin {
            cluster,
            is_ordered: false,
        });
        self.origin(filter).into_iter().chain(announced).collect()
    }

    /// Extends a subscription to the other clusters that deliver to it.
    pub fn subscribed(self: &Arc<Self>, filter: &str) {
        if !self.deliverers(filter).is_empty() {
            self.submit(|input| input.has_subscribed = true);
        }
    }

    pub fn unsubscribed(&self) {
        if let Some(input) = &mut *self.input.lock() {
            input.has_unsubscribed = true;
            self.filled.notify_one();
        }
    }

    /// Forwards a publish that was not stored here, because its stream has failed over.
    pub(in crate::jetstream) fn resubmit(self: &Arc<Self>, stream: &str, stored: &v1::Message, reply: &str) {
        let headers = &HeaderBlock::of(stored).finish();
        let message = Message {
            subject: &stored.subject,
            reply,
            headers,
            payload: &stored.payload,
            ..Message::default()
        };
        let route = Route {
            call: Call::new(Kind::Publish, stream, ""),
            domain: None,
        };
        let operation = Operation::new(self, Arc::new(route), &message);
        self.submit(|input| input.returned.push(operation));
    }
}
