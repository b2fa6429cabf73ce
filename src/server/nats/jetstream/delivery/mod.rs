//! The tasks that deliver the messages of consumers, and the node's registry of them.
//!
//! | Kind | Runs on | State |
//! |---|---|---|
//! | Pull | The client's node | A native consumer |
//! | Push | The shard's leader | A native consumer |
//! | Ordered | The client's node | An `OrderedReader` in memory |
//!
//! A push consumer sends over the bus, so a client that reconnects needs only its `SUB`.
//!
//! A consumer whose start is beyond the end of the stream starts at the tail, because checkpoints cannot hold a later
//! position. Its task skips the remaining sequences without reading them.

mod pull;
mod push;
mod samples;
mod source;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

pub(super) use self::pull::{Pull, Rank};
use self::samples::Samples;
pub(super) use self::samples::serve_samples;
use self::task::Task;
use super::Upstream;
use super::api::{Account, check_size};
use super::consumer_config::ConsumerConfig;
use super::consumers::CreationLocks;
use super::error::{ApiError, ApiResult};
use crate::Nats;
use crate::headers::HeaderBlock;
use crate::service::{OrderedReader, RequestContext, StreamView};

/// Maximum number of delivery tasks that clients can start on a node.
const TASKS_MAX: usize = 20_000;
/// Maximum number of pull requests for one task, whatever its `max_waiting`.
const PULLS_MAX: usize = 16_384;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Ordered,
    /// This node, as the leader of the stream.
    Push,
    /// The clients that pull with one credential and rank. They share a task, so that a message wakes only that task.
    Credential(String, Rank),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub namespace: String,
    pub stream: String,
    pub name: String,
    pub owner: Owner,
}

/// A consumer that exists only in this node's memory.
pub(super) struct Ordered {
    pub config: ConsumerConfig,
    pub created_us: u64,
    pub user: String,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The consumer sequence and the stream sequence of the last delivery.
    pub delivered: u64,
    pub last_sequence: u64,
    pub delivered_us: Option<u64>,
    pub remaining: u64,
    pub waiting: usize,
}

enum Command {
    Pull(Box<Pull>),
    /// Dropped by the task once its progress is current.
    Report(oneshot::Sender<()>),
}

pub(super) struct Handle {
    commands: mpsc::Sender<Command>,
    pub stop: CancellationToken,
    pub progress: Mutex<Progress>,
    pub ordered: Option<Ordered>,
}

impl Handle {
    /// Waits until the task has handled the earlier pulls, and has returned the messages that it claimed but did not send.
    pub async fn settled(&self) {
        let (sender, dropped) = oneshot::channel();
        let _ = self.commands.send(Command::Report(sender)).await;
        let _ = dropped.await;
    }
}

type Handles = BTreeMap<Key, Arc<Handle>>;

fn running(handles: &Handles, key: &Key) -> Option<Arc<Handle>> {
    handles.get(key).filter(|handle| !handle.stop.is_cancelled()).cloned()
}

#[derive(Default)]
pub(crate) struct Deliveries {
    handles: Mutex<Handles>,
    samples: Samples,
    pub(super) creations: CreationLocks,
}

impl Deliveries {
    pub(super) fn get(&self, key: &Key) -> Option<Arc<Handle>> {
        running(&self.handles.lock(), key)
    }

    /// Returns all tasks of a consumer. `first` is its lowest possible key.
    pub(super) fn of_consumer(&self, first: &Key) -> Vec<Arc<Handle>> {
        let end = Key {
            name: format!("{}\0", first.name),
            ..first.clone()
        };
        self.handles
            .lock()
            .range(first..&end)
            .map(|(_, handle)| handle.clone())
            .collect()
    }

    /// Returns the ordered consumers of a stream. `first` is its lowest possible key.
    pub(super) fn ordered_names(&self, first: &Key) -> Vec<String> {
        let (handles, end) = (
            self.handles.lock(),
            Key {
                stream: format!("{}\0", first.stream),
                ..first.clone()
            },
        );
        handles
            .range(first..&end)
            .filter(|(key, handle)| key.owner == Owner::Ordered && !handle.stop.is_cancelled())
            .map(|(key, _)| key.name.clone())
            .collect()
    }
}

impl Nats {
    fn spawn_delivery(&self, handles: &mut Handles, task: Task) -> Arc<Handle> {
        let handle = task.handle.clone();
        handles.insert(task.key.clone(), handle.clone());
        self.tasks.spawn_cancellable("delivery", task.run());
        handle
    }

    pub(super) fn start_ordered(
        self: &Arc<Self>,
        key: Key,
        ordered: Ordered,
        start: (OrderedReader, Progress),
        stream: Arc<StreamView>,
    ) -> ApiResult<()> {
        let mut handles = self.deliveries.handles.lock();
        if running(&handles, &key).is_some() {
            return Err(ApiError::new(400, 10148, "consumer already exists"));
        }
        if handles.len() >= TASKS_MAX {
            return Err(ApiError::new(400, 10026, "maximum consumers limit reached"));
        }
        self.spawn_delivery(&mut handles, Task::ordered(self.clone(), key, ordered, start, stream));
        Ok(())
    }

    /// Starts a push consumer, unless it is running. Its subscribers' permissions are checked for each message.
    pub(super) fn start_push(self: &Arc<Self>, key: &Key) -> Arc<Handle> {
        let mut handles = self.deliveries.handles.lock();
        running(&handles, key).unwrap_or_else(|| {
            self.spawn_delivery(
                &mut handles,
                Task::stored(self.clone(), key.clone(), RequestContext::system()),
            )
        })
    }
}

impl Account<'_> {
    /// Handles `CONSUMER.MSG.NEXT`.
    pub(super) fn pull(
        &self,
        stream: &str,
        name: &str,
        reply: &str,
        inbox: String,
        body: &[u8],
        upstream: Option<Upstream>,
    ) {
        let reject = |status: &str| self.respond(reply, HeaderBlock::status(status), &[]);
        let (context, ordered) = (self.context(), self.ordered(stream, name));
        if ordered.is_none()
            && let Err(error) = context.require(context.consumer_lookup(&self.access.namespace, stream, name))
        {
            return reject(&format!("400 {}", error.message));
        }
        if let Err(error) = check_size(body) {
            return reject(&format!("400 {error}"));
        }
        let mut pull = match Pull::parse(reply.to_owned(), inbox, body) {
            Ok(_) if reply.is_empty() => return,
            Ok(pull) => pull,
            Err(error) => return reject(&format!("400 Bad Request - {error}")),
        };
        pull.upstream = upstream;
        pull.held = context
            .connection()
            .map(|connection| connection.held([&self.access.namespace, stream, name], 0));
        // The users of another cluster have no credential here, and their access mode depends on that cluster.
        let credential = match &self.access.link {
            Some(cluster) => format!("{cluster} {} {:?}", context.user(), context.mode()),
            None => context.credential_key(),
        };
        let key = self.key(stream, name, Owner::Credential(credential, pull.rank));
        // A task unregisters under the same lock, so it cannot miss the request.
        let mut handles = self.nats.deliveries.handles.lock();
        let handle = match ordered.or_else(|| running(&handles, &key)) {
            Some(handle) => handle,
            None if handles.len() >= TASKS_MAX => return reject("409 Exceeded the node's limit of active consumers"),
            None => self.nats.spawn_delivery(
                &mut handles,
                Task::stored(self.nats.clone(), key, self.context().clone()),
            ),
        };
        if handle.commands.try_send(Command::Pull(Box::new(pull))).is_err() {
            reject("409 Exceeded MaxWaiting");
        }
    }
}
