//! Stores the messages of NATS clients, whose protocol has no batches or producers.
//!
//! All callers on a node share one queue for each shard. A [`Producer`] turns the queue into batches, and keeps its
//! order through retries. It runs in the publish loop of the shard's group.
//!
//! A producer for each connection would take one of the shard's limited producer slots, and would lose messages if a
//! client closed right after publishing.
//!
//! A conditional message is a batch of its own, and a rejected batch is split until only the offending messages fail. A
//! batch with an unknown outcome is resent unchanged. If that times out, the producer raises its epoch, which fences
//! delayed copies.

mod lookups;
mod producer;
mod successor;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use self::producer::Producer;
use super::rights::PublishRights;
use super::{PublishHandler, split};
use crate::access::Rate;
use crate::base::{Tasks, reason};
use crate::broker::publish::Feeder;
use crate::broker::publish::transform::slot_of;
use crate::broker::publish::validate::Unvalidated;
use crate::control::view::StreamView;
use crate::model::batch::Codec;
use crate::model::{GroupId, StreamId};
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError, drained};

/// Maximum size of the unacknowledged messages of one shard, and of all shards.
const SHARD_BYTES_MAX: usize = 8 << 20;
const NODE_BYTES_MAX: usize = 128 << 20;
/// Maximum size of the messages that callers hold before they append them.
const STAGED_BYTES_MAX: usize = 128 << 20;
/// Approximate memory of a queued message besides its content.
const MESSAGE_OVERHEAD: usize = 384;
/// A larger queue is stored by a task of its own, so that it neither delays the group's rounds nor is limited to one core.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// A producer is closed after an interval in which it was not used.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const DRAINING_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Receives the outcome of an [`Append`]. The ack is that of its last stored message.
pub trait Receipt: Send + Sync + 'static {
    fn complete(self, stream: &StreamView, outcome: Result<&v1::MessageAck, &ServiceError>);

    /// Takes back a queued message that was not stored, because the stream has become a copy.
    fn redirect(self, stream: &StreamView, message: &v1::Message, error: &ServiceError);
}

/// A message, or several messages that are stored or rejected together.
pub struct Append<R> {
    message: v1::Message,
    unit: Option<Box<Unit>>,
    receipt: R,
}

/// The properties of an append that needs a batch of its own.
#[derive(Default)]
struct Unit {
    following: Vec<v1::Message>,
    is_atomic: bool,
    expect: Option<v1::Expectation>,
    /// The expected ID of the shard's last message, until it is converted to an expected sequence.
    last_id: Option<String>,
    /// A failure of `expect` means that the last message has another ID.
    fails_by_id: bool,
}

impl<R> Append<R> {
    pub fn new(message: v1::Message, receipt: R) -> Self {
        Self {
            message,
            unit: None,
            receipt,
        }
    }

    /// Adds messages. If the append is atomic, it fails if only some of its messages are duplicates.
    pub fn followed_by(mut self, messages: Vec<v1::Message>, is_atomic: bool) -> Self {
        let unit = self.unit.get_or_insert_default();
        (unit.following, unit.is_atomic) = (messages, is_atomic);
        self
    }

    /// Adds conditions. If the shard's last message is deleted or does not have `last_id`, the error is
    /// `EXPECTATION_FAILED` without an actual value.
    pub fn expecting(mut self, expect: v1::Expectation, last_id: Option<String>) -> Self {
        let unit = self.unit.get_or_insert_default();
        (unit.expect, unit.last_id) = ((expect != v1::Expectation::default()).then_some(expect), last_id);
        self
    }

    fn following(&self) -> &[v1::Message] {
        self.unit.as_ref().map_or(&[][..], |unit| unit.following.as_slice())
    }

    fn messages(&self) -> impl Iterator<Item = &v1::Message> {
        std::iter::once(&self.message).chain(self.following())
    }

    fn count(&self) -> usize {
        1 + self.following().len()
    }

    fn expectation(&self) -> Option<&v1::Expectation> {
        self.unit.as_ref()?.expect.as_ref()
    }

    fn has(&self, property: fn(&Unit) -> bool) -> bool {
        self.unit.as_deref().is_some_and(property)
    }

    fn bytes(&self) -> usize {
        self.messages().map(prost::Message::encoded_len).sum()
    }
}

/// State that the messages of one call share.
struct Admitted {
    at: Instant,
    _memory: [Option<OwnedSemaphorePermit>; 2],
}

struct Entry<R> {
    append: Append<R>,
    admitted: Arc<Admitted>,
}

struct Queue<R> {
    entries: Mutex<Vec<Entry<R>>>,
    /// Tells a busy producer that the group starts a round.
    due: Notify,
    /// Tells the waiting feeders that the producer has their entries.
    taken: Notify,
    memory: Arc<Semaphore>,
    /// Entries are taken only under this lock, which keeps them in order.
    producer: Arc<tokio::sync::Mutex<Producer<R>>>,
    tasks: Tasks,
}

impl<R> Queue<R> {
    /// Returns the size of the messages that have no outcome yet.
    fn bytes(&self) -> usize {
        SHARD_BYTES_MAX - self.memory.available_permits()
    }

    /// The caller must hold the producer's lock.
    fn take(&self) -> Vec<Entry<R>> {
        let mut entries = self.entries.lock();
        self.taken.notify_waiters();
        std::mem::take(&mut *entries)
    }
}

impl<R: Receipt> Feeder for Queue<R> {
    fn feed(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut producer = match self.producer.clone().try_lock_owned() {
                Ok(producer) => producer,
                Err(_) => {
                    let taken = self.taken.notified();
                    self.due.notify_one();
                    tokio::select! {
                        biased;
                        () = taken => return,
                        producer = self.producer.clone().lock_owned() => producer,
                    }
                }
            };
            let (entries, queue) = (self.take(), self.clone());
            let store = async move { producer.store(entries, &queue).await };
            if self.bytes() > INLINE_BYTES_MAX {
                self.tasks.spawn_cancellable("append", store);
            } else {
                store.await;
            }
        })
    }
}

type Queues<R> = HashMap<(StreamId, u32), Arc<Queue<R>>>;

pub struct Appender<R> {
    handler: Arc<PublishHandler>,
    queues: Mutex<Queues<R>>,
    staged: Arc<Semaphore>,
    memory: Arc<Semaphore>,
}

/// Drops the queues if the node stops first, because the receipts of their messages can refer to the appender.
struct Discard<R>(Option<Arc<Appender<R>>>);

impl<R> Drop for Discard<R> {
    fn drop(&mut self) {
        let queues = self
            .0
            .as_ref()
            .map(|appender| std::mem::take(&mut *appender.queues.lock()));
        drop(queues);
    }
}

impl<R: Receipt> Appender<R> {
    pub fn new(handler: Arc<PublishHandler>) -> Arc<Self> {
        Arc::new(Self {
            handler,
            queues: Mutex::default(),
            staged: Arc::new(Semaphore::new(STAGED_BYTES_MAX)),
            memory: Arc::new(Semaphore::new(NODE_BYTES_MAX)),
        })
    }

    /// Reserves memory for a message that the caller will append later. Returns `None` at the node's limit.
    pub fn reserve(&self, message: &v1::Message) -> Option<OwnedSemaphorePermit> {
        let headers = message.headers.capacity() * size_of::<v1::Header>();
        let bytes = prost::Message::encoded_len(message) + headers + MESSAGE_OVERHEAD;
        self.staged.clone().try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    /// Queues messages behind those of earlier calls. Waits while the queue is full or the user exceeds its rate.
    pub async fn append(self: &Arc<Self>, context: &RequestContext, stream: &Arc<StreamView>, appends: Vec<Append<R>>) {
        context.throttle(Rate::Publish).await;
        self.await_predecessor(stream).await;
        let permission = Permission::stream(v1::Action::Publish, &stream.spec.namespace, &stream.spec.name);
        // A draining node still stores messages, because clients that request no ack would never retry them.
        let admission = &self.handler.admission;
        let rights = admission
            .ensure_member(context, permission)
            .and_then(|()| admission.ensure_not_just_resumed());
        let rights = rights.and_then(|()| PublishRights::compile(context, stream));
        let mut shards = std::collections::BTreeMap::<u32, Vec<_>>::new();
        for append in appends {
            let rights = rights.as_ref().map_err(Clone::clone);
            match rights.and_then(|rights| self.admit(context, stream, rights, &append)) {
                Ok(shard) => shards.entry(shard).or_default().push(append),
                Err(error) => append.receipt.complete(stream, Err(&error)),
            }
        }
        for (shard, appends) in shards {
            let bytes: usize = appends.iter().map(Append::bytes).sum();
            context.charge_session(Rate::Publish, bytes as u64);
            let count: usize = appends.iter().map(Append::count).sum();
            let permits = (bytes + count * MESSAGE_OVERHEAD).min(SHARD_BYTES_MAX) as u32;
            let queue = self.queue(stream, shard);
            let memory = [
                queue.memory.clone().acquire_many_owned(permits).await.ok(),
                self.memory.clone().acquire_many_owned(permits).await.ok(),
            ];
            let admitted = Arc::new(Admitted {
                at: Instant::now(),
                _memory: memory,
            });
            let entries = appends.into_iter().map(|append| Entry {
                append,
                admitted: admitted.clone(),
            });
            self.enqueue(&queue, stream.shards[shard as usize].group, entries, bytes);
        }
    }

    fn enqueue(&self, queue: &Arc<Queue<R>>, group: GroupId, added: impl Iterator<Item = Entry<R>>, bytes: usize) {
        let mut entries = queue.entries.lock();
        let feeder = entries.is_empty().then(|| Arc::downgrade(queue) as _);
        entries.extend(added);
        drop(entries);
        self.handler.broker.publishes().schedule(group, feeder, bytes);
    }

    /// Returns `true` if a message for the stream has no outcome yet.
    pub fn is_busy(&self, stream: &StreamView) -> bool {
        let queues = self.queues.lock();
        let mut queues = stream
            .shards
            .iter()
            .filter_map(|place| queues.get(&(stream.id, place.index)));
        queues.any(|queue| queue.bytes() > 0)
    }

    /// Checks the caller's grants, which cannot be checked for a batch that several callers share. Returns the shard.
    fn admit(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        rights: &PublishRights,
        append: &Append<R>,
    ) -> Result<u32, ServiceError> {
        if append.messages().any(|message| rights.must_check(message)) {
            let messages: Vec<_> = append.messages().collect();
            rights.check_expectation(context, stream, append.expectation())?;
            for mut part in split(stream, messages.into_iter())? {
                let (place, batch) = (
                    (part.shard, stream.map.epoch()),
                    part.builder.build(Codec::None).unwrap_or_default(),
                );
                rights
                    .validate(
                        context,
                        stream,
                        place,
                        Unvalidated::Built(&batch),
                        self.handler.broker.clock(),
                    )
                    .map_err(|fault| fault.error)?;
            }
        }
        if stream.shards.len() == 1 {
            return Ok(0);
        }
        let shard = stream.map.shard(slot_of(stream, &append.message.subject, None)?);
        for message in append.following() {
            if stream.map.shard(slot_of(stream, &message.subject, None)?) != shard {
                let why = "the messages of an atomic batch must belong to one shard";
                return Err(ServiceError::new(reason::SEVERAL_SHARDS, why));
            }
        }
        Ok(shard)
    }

    fn queue(self: &Arc<Self>, stream: &Arc<StreamView>, shard: u32) -> Arc<Queue<R>> {
        let mut queues = self.queues.lock();
        let tasks = &self.handler.admission.tasks;
        let is_first = queues.is_empty();
        let queue = queues.entry((stream.id, shard)).or_insert_with(|| {
            Arc::new(Queue {
                entries: Mutex::default(),
                due: Notify::new(),
                taken: Notify::new(),
                memory: Arc::new(Semaphore::new(SHARD_BYTES_MAX)),
                producer: Arc::new(Producer::new(self, stream.clone(), shard).into()),
                tasks: tasks.clone(),
            })
        });
        let queue = queue.clone();
        drop(queues);
        if is_first {
            tasks.spawn_cancellable("appender", self.clone().close_idle(Discard(Some(self.clone()))));
        }
        queue
    }

    /// Removes unused queues until none is left. A node that is shutting down waits for this task.
    async fn close_idle(self: Arc<Self>, mut discard: Discard<R>) {
        let mut draining = self.handler.admission.draining.clone();
        loop {
            let drain = tokio::time::timeout(IDLE_CHECK_INTERVAL, drained(&mut draining));
            if drain.await.is_ok() {
                tokio::time::sleep(DRAINING_CHECK_INTERVAL).await;
            }
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| {
                // Another reference can belong to a caller that is about to add entries, so check for it first.
                let is_idle = Arc::strong_count(queue) == 1 && queue.bytes() == 0;
                !(is_idle
                    && queue
                        .producer
                        .try_lock()
                        .is_ok_and(|mut producer| producer.close_if_unused()))
            });
            if queues.is_empty() {
                discard.0 = None;
                return;
            }
        }
    }
}
