//! Turns the log entries that this node has proposed into events. Each event occurs at most once in the cluster.
//!
//! Events are released once readers can see their entry. Followers and log replays produce none, so an entry has no
//! events if its leader fails before applying it. The apply loop never waits for the queue of events.
//!
//! Republishing does not read the stream afterwards, because a bucket with a history of 1 or an interest stream may
//! already have deleted the message. The state before the entry also gives the exact `Nats-Last-Sequence`, at the cost
//! of one index lookup per subject.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::republish::{RepublishCache, Republished};
use super::unconfirmed::{Revealed, UnconfirmedEvents};
use crate::base::metric_names::NATS_DROPPED_EVENTS_TOTAL;
use crate::broker::Broker;
use crate::machine::advisories::ADVISORY_QUEUE_ID;
use crate::model::{ShardId, StreamId};
use crate::raft::{EntryObserver, MetaChange, Notification, ShardChange};
use crate::wire::internal as pb;
use crate::wire::v1::StreamState;
use crate::{Service, StreamView};

const QUEUED_BYTES_MAX: usize = 64 << 20;
/// Approximate memory of an advisory, or of a republished message besides its content.
const ITEM_BYTES: usize = 384;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Created,
    Updated,
    Deleted,
}

pub enum Event {
    /// A stream has changed, or one of its consumers.
    Changed {
        stream: Arc<StreamView>,
        consumer: Option<String>,
        change: Change,
    },
    /// A shard has new advisories.
    Advised {
        stream: Arc<StreamView>,
        shard: ShardId,
        advisories: Vec<pb::DeliveryAdvisory>,
    },
    /// A stream with `republish` has stored messages.
    Stored {
        stream: Arc<StreamView>,
        headers_only: bool,
        messages: Vec<Republished>,
        revealed: Revealed,
    },
}

impl Event {
    /// Returns the stream, the number of advisories or messages, and the size of their content.
    pub(super) fn size(&self) -> (&StreamView, usize, usize) {
        match self {
            Self::Changed { stream, .. } => (stream, 1, 0),
            Self::Advised { stream, advisories, .. } => (stream, advisories.len(), 0),
            Self::Stored { stream, messages, .. } => {
                let sizes = messages.iter().map(|one| one.subject.len() + one.stored.encoded_len());
                (stream, messages.len(), sizes.sum())
            }
        }
    }
}

/// Counts lost advisories or republished messages, and logs them at a limited rate.
pub fn record_dropped(stream: &StreamView, count: u64, cause: impl Display) {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    metrics::counter!(NATS_DROPPED_EVENTS_TOTAL).increment(count);
    let mut last = LAST_WARNING.lock();
    if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
        *last = Some(Instant::now());
        let (namespace, stream) = stream.key();
        tracing::warn!(namespace, stream, count, %cause, "dropped advisories or republished messages");
    }
}

pub(super) type Queued = (Event, OwnedSemaphorePermit);

/// A node's events, in log order for each Raft group. Republished messages first wait for the stream's standby.
pub struct EventFeed {
    events: mpsc::Receiver<Queued>,
    unconfirmed: UnconfirmedEvents,
    /// The shard directory has only a weak reference, because the observer refers to the directory.
    _observer: Arc<dyn EntryObserver>,
}

impl EventFeed {
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            let queued = tokio::select! {
                biased;
                Some(event) = self.unconfirmed.next() => return Some(event),
                queued = self.events.recv() => queued?,
            };
            if let Some(event) = self.unconfirmed.admit(queued) {
                return Some(event);
            }
        }
    }
}

impl Service {
    /// Starts the node's only event feed.
    pub fn event_feed(&self) -> EventFeed {
        metrics::counter!(NATS_DROPPED_EVENTS_TOTAL).increment(0);
        let (sender, events) = mpsc::channel(QUEUED_BYTES_MAX / ITEM_BYTES);
        let observer: Arc<dyn EntryObserver> = Arc::new(Observer {
            broker: self.broker.clone(),
            republish: RepublishCache::default(),
            sender,
            memory: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
        });
        self.broker.groups().directory().set_observer(Arc::downgrade(&observer));
        EventFeed {
            events,
            unconfirmed: UnconfirmedEvents::new(self.broker.clone()),
            _observer: observer,
        }
    }
}

struct Observer {
    broker: Arc<Broker>,
    republish: RepublishCache,
    sender: mpsc::Sender<Queued>,
    memory: Arc<Semaphore>,
}

impl Observer {
    fn notification(&self, events: impl Iterator<Item = Event>) -> Option<Notification> {
        let reserve = |event: Event| {
            let (stream, items, bytes) = event.size();
            let bytes = (bytes + items * ITEM_BYTES).min(QUEUED_BYTES_MAX) as u32;
            let Ok(permit) = self.memory.clone().try_acquire_many_owned(bytes) else {
                record_dropped(stream, items as u64, "the node's event queue is full");
                return None;
            };
            Some((event, permit))
        };
        let events: Vec<Queued> = events.filter_map(reserve).collect();
        if events.is_empty() {
            return None;
        }
        let sender = self.sender.clone();
        Some(Box::new(move || {
            for event in events {
                // The memory limit is reached before the channel is full.
                let _ = sender.try_send(event);
            }
        }))
    }

    fn stored(&self, change: &ShardChange<'_>) -> Option<Event> {
        // Mirrored and restored messages were republished when they were first stored.
        if change.batches.is_empty() || change.after.follows() {
            return None;
        }
        let stream = self.broker.view().republishing_stream(change.before.shard)?;
        let republish = self.republish.get(self.broker.view(), &stream)?;
        let messages = republish.select(&stream, self.broker.groups().state(), change);
        (!messages.is_empty()).then_some(Event::Stored {
            stream,
            headers_only: republish.headers_only,
            messages,
            revealed: Revealed {
                shard: change.before.shard,
                end: change.after.tail(),
                is_confirmed: !change.after.config().mirrored,
            },
        })
    }

    fn advised(&self, change: &ShardChange<'_>) -> Option<Event> {
        if !change.consumers.contains(&ADVISORY_QUEUE_ID) {
            return None;
        }
        let (shard, before, queue) = (
            change.before.shard,
            change.before.advisory_counters(),
            change.after.advisories(),
        );
        let stream = self.broker.view().stream_of(shard)?;
        let dropped = queue.counters().dropped.saturating_sub(before.dropped);
        if dropped > 0 {
            record_dropped(&stream, dropped, "the shard's advisory queue is full");
        }
        let advisories: Vec<_> = queue
            .after(before.last)
            .filter_map(|record| pb::DeliveryAdvisory::decode(record.clone()).ok())
            .chain(change.overflow.iter().cloned())
            .collect();
        (!advisories.is_empty()).then_some(Event::Advised {
            stream,
            shard,
            advisories,
        })
    }

    fn consumer_changed(&self, shard: &ShardChange<'_>, id: u64) -> Option<Event> {
        // The first shard has the authoritative list of consumers.
        if shard.after.config().shard_index > 0 {
            return None;
        }
        let before = shard.before.consumer(id);
        let (change, record, is_standby) = match (&before, shard.after.consumer(id)) {
            (None, Some(after)) => (Change::Created, after.consumer(), after.is_standby()),
            (Some(before), None) => (Change::Deleted, &before.consumer, before.standby),
            (None, None) | (Some(_), Some(_)) => return None,
        };
        if is_standby {
            return None;
        }
        Some(Event::Changed {
            stream: self.broker.view().stream_of(shard.before.shard)?,
            consumer: Some(record.spec.as_ref()?.name.clone()),
            change,
        })
    }

    fn stream_changed(&self, change: &MetaChange) -> Option<Event> {
        let MetaChange::Stream(after) = change else {
            return None;
        };
        let before = self.broker.view().stream_by_id(StreamId::parse(&after.stream_id)?)?;
        let change = match (
            before.state == StreamState::Active,
            after.state() == StreamState::Active,
        ) {
            (false, true) => Change::Created,
            (true, false) => Change::Deleted,
            (true, true) if after.revision != before.revision.get() && after.spec.as_ref() != Some(&before.spec) => {
                Change::Updated
            }
            (true, true) | (false, false) => return None,
        };
        Some(Event::Changed {
            stream: before,
            consumer: None,
            change,
        })
    }
}

impl EntryObserver for Observer {
    fn shard_changed(&self, change: &ShardChange<'_>) -> Option<Notification> {
        let consumers = change
            .consumers
            .iter()
            .filter_map(|id| self.consumer_changed(change, *id));
        self.notification(consumers.chain(self.stored(change)).chain(self.advised(change)))
    }

    fn catalog_changed(&self, changes: &[MetaChange]) -> Option<Notification> {
        self.notification(changes.iter().filter_map(|change| self.stream_changed(change)))
    }
}
