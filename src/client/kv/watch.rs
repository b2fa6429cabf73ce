//! Watches: the current values of a bucket, and then its changes.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use parking_lot::Mutex;
use tonic::Code;

use super::compact::is_compaction_marker;
use super::{Bucket, Entry};
use crate::error::{ClientError, RetryClass, reason};
use crate::message::StoredMessage;
use crate::reader::{ReadEvent, Reader, Start};

/// The entries that a watch delivers before the live changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum WatchFrom {
    /// The current value of each key. Removed keys are omitted.
    #[default]
    CurrentValues,
    /// Every retained revision, including removals, oldest first.
    History,
    /// Only changes made after the watch is opened.
    Now,
}

/// An event of a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A value, or the removal of a key.
    Entry(Entry),
    /// The entries so far include every write that was acknowledged before the watch was opened. Sent once, and again each time the
    /// watch has had to reload the current values.
    CaughtUp,
}

/// The values and changes of a bucket, as a [`Stream`] of entries. It reconnects automatically, and never ends.
///
/// ```no_run
/// use std::collections::HashMap;
/// use mainstem_client::{Bucket, ClientError, WatchEvent};
///
/// # async fn example(flags: Bucket) -> Result<(), ClientError> {
/// let mut cache = HashMap::new();
/// let mut watch = flags.watch(">", false).await?;
/// while let Some(event) = watch.next_event().await? {
///     match event {
///         WatchEvent::Entry(entry) => match entry.value {
///             Some(value) => drop(cache.insert(entry.key, value)),
///             None => drop(cache.remove(&entry.key)),
///         },
///         WatchEvent::CaughtUp => println!("ready, with {} flags", cache.len()),
///         _ => {}
///     }
/// }
/// # Ok(())
/// # }
/// ```
///
/// A watch that falls behind by more than the bucket's marker TTL can miss a delete marker. It then reloads the current
/// values and delivers the differences. A removal that is found in this way has revision 0 and time 0. To compute the
/// differences, the watch keeps the names of the watched keys in memory. A watch [from now](WatchFrom::Now) cannot
/// compute them. It returns one error with the reason [`WATCH_EXPIRED`](reason::WATCH_EXPIRED) instead, and continues
/// with new changes.
///
/// A watch follows a region failover. If a forced failover lost changes that the watch had delivered, it reloads in the
/// same way, and delivers every current value again. The revision of a key can then decrease.
pub struct Watch {
    /// The mutex is never locked: it only makes the type `Sync`.
    events: Mutex<BoxStream<'static, Result<WatchEvent, ClientError>>>,
    is_caught_up: bool,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut watch = f.debug_struct("Watch");
        watch.field("is_caught_up", &self.is_caught_up).finish_non_exhaustive()
    }
}

impl Watch {
    /// Waits for the next entry. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        stream::StreamExt::next(self).await.transpose()
    }

    /// Waits for the next entry, or for the signal that the watch has caught up. Cancel safe.
    pub async fn next_event(&mut self) -> Result<Option<WatchEvent>, ClientError> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await.transpose()
    }

    /// Converts the watch into a stream that includes the [`CaughtUp`](WatchEvent::CaughtUp) events.
    pub fn into_events(self) -> impl Stream<Item = Result<WatchEvent, ClientError>> + Send + Unpin {
        self.events.into_inner()
    }

    /// Whether the watch has passed its first [`CaughtUp`](WatchEvent::CaughtUp) event.
    pub fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<WatchEvent, ClientError>>> {
        let event = ready!(self.events.get_mut().poll_next_unpin(cx));
        self.is_caught_up |= matches!(event, Some(Ok(WatchEvent::CaughtUp)));
        Poll::Ready(event)
    }
}

impl Stream for Watch {
    type Item = Result<Entry, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            return Poll::Ready(match ready!(self.poll_event(cx)) {
                Some(Ok(WatchEvent::CaughtUp)) => continue,
                Some(Ok(WatchEvent::Entry(entry))) => Some(Ok(entry)),
                Some(Err(error)) => Some(Err(error)),
                None => None,
            });
        }
    }
}

/// Turns the events of a reader into those of a watch.
struct Watcher {
    bucket: Bucket,
    keys: String,
    from: WatchFrom,
    stop_at_tail: bool,
    reader: Reader,
    ready: VecDeque<WatchEvent>,
    is_caught_up: bool,
    /// The last delivered revision of each key that currently has a value. Not tracked for [`WatchFrom::Now`].
    live: HashMap<String, u64>,
    /// While the current values are being reloaded, the keys that had a value before and have not been seen again. Any
    /// that remain at the end were deleted.
    unconfirmed: HashMap<String, u64>,
    /// The `WATCH_EXPIRED` error that ended the reader. It is kept until a new reader is open.
    expired: Option<ClientError>,
}

impl Watcher {
    async fn open(bucket: &Bucket, keys: &str, from: WatchFrom, stop_at_tail: bool) -> Result<Self, ClientError> {
        bucket.check_filter(keys)?;
        Ok(Self {
            reader: open_reader(bucket, keys, from, stop_at_tail).await?,
            bucket: bucket.clone(),
            keys: keys.to_owned(),
            from,
            stop_at_tail,
            ready: VecDeque::new(),
            is_caught_up: false,
            live: HashMap::new(),
            unconfirmed: HashMap::new(),
            expired: None,
        })
    }

    async fn next(&mut self) -> Result<Option<WatchEvent>, ClientError> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(Some(event));
            }
            if self.expired.is_some() {
                self.restart().await?;
            }
            match self.reader.next_event().await {
                Ok(Some(ReadEvent::Batch(batch))) => {
                    for (sequence, record) in &batch {
                        self.deliver(batch.to_owned_message(sequence, &record));
                    }
                }
                Ok(Some(ReadEvent::CaughtUp { .. })) if !self.is_caught_up => self.catch_up(),
                Ok(Some(ReadEvent::CaughtUp { .. } | ReadEvent::Heartbeat { .. } | ReadEvent::Truncated { .. })) => {}
                Ok(None) => return Ok(None),
                Err(error) if error.reason == reason::WATCH_EXPIRED => self.expired = Some(error),
                // A session that has resumed at a mirror reports a later promotion as `BAD_CURSOR`.
                Err(error) if ["STREAM_REPLACED", "STREAM_REMOVED", "BAD_CURSOR"].contains(&error.reason.as_str()) => {
                    self.restart_after_failover(error).await?;
                }
                Err(error) => return Err(self.bucket.explain(error)),
            }
        }
    }

    /// Reloads the values if the reader failed because a forced failover lost messages that it had read. Returns `error`
    /// if the bucket was removed or replaced instead.
    async fn restart_after_failover(&mut self, error: ClientError) -> Result<(), ClientError> {
        if error.reason == "STREAM_REMOVED" {
            // A new reader would be redirected to a mirror of a removed bucket, so check that the bucket still exists.
            let stream = self.bucket.client.get_stream(&self.bucket.stream).await;
            if stream.is_err_and(|error| error.is_not_found()) {
                return Err(self.bucket.explain(error));
            }
        }
        let from = match self.from {
            WatchFrom::CurrentValues | WatchFrom::History => WatchFrom::CurrentValues,
            WatchFrom::Now => WatchFrom::Now,
        };
        match open_reader(&self.bucket, &self.keys, from, self.stop_at_tail).await {
            Ok(reader) if reader.stream_id() == self.reader.stream_id() => self.reader = reader,
            Err(other) if other.retry != RetryClass::CannotWork => return Err(other),
            Ok(_) | Err(_) => return Err(self.bucket.explain(error)),
        }
        self.from = from;
        if from == WatchFrom::Now {
            let message = "a forced region failover lost changes that this watch had delivered: reload the values";
            return Err(ClientError::local(Code::OutOfRange, reason::WATCH_EXPIRED, message));
        }
        self.unconfirmed.extend(self.live.drain());
        // The new writer reuses revisions, so an equal revision does not imply an equal value.
        self.unconfirmed.values_mut().for_each(|revision| *revision = 0);
        self.is_caught_up = false;
        Ok(())
    }

    /// Opens a new reader after the previous one fell so far behind that it may have missed a delete marker.
    async fn restart(&mut self) -> Result<(), ClientError> {
        if self.from == WatchFrom::History {
            self.from = WatchFrom::CurrentValues;
        }
        // Open the new reader before returning the error. The caller then reloads the values, and must not miss a
        // change that is made after that.
        self.reader = open_reader(&self.bucket, &self.keys, self.from, self.stop_at_tail).await?;
        if let Some(error) = self.expired.take()
            && self.from == WatchFrom::Now
        {
            return Err(error);
        }
        self.unconfirmed.extend(self.live.drain());
        self.is_caught_up = false;
        Ok(())
    }

    fn deliver(&mut self, message: StoredMessage) {
        let is_compaction = is_compaction_marker(&message);
        let entry = self.bucket.entry(message);
        let is_change = if self.from == WatchFrom::Now {
            true
        } else if entry.value.is_some() {
            self.live.insert(entry.key.clone(), entry.revision);
            self.unconfirmed.remove(&entry.key) != Some(entry.revision)
        } else {
            let was_live = self.live.remove(&entry.key).or(self.unconfirmed.remove(&entry.key));
            was_live.is_some() || !is_compaction
        };
        if is_change {
            self.ready.push_back(WatchEvent::Entry(entry));
        }
    }

    fn catch_up(&mut self) {
        for key in std::mem::take(&mut self.unconfirmed).into_keys() {
            self.ready.push_back(WatchEvent::Entry(Entry {
                key,
                value: None,
                revision: 0,
                time_us: 0,
            }));
        }
        self.ready.push_back(WatchEvent::CaughtUp);
        self.is_caught_up = true;
    }
}

async fn open_reader(bucket: &Bucket, keys: &str, from: WatchFrom, stop_at_tail: bool) -> Result<Reader, ClientError> {
    let start = match from {
        WatchFrom::CurrentValues | WatchFrom::History => Start::Beginning,
        WatchFrom::Now => Start::New,
    };
    let reader = bucket.client.reader(&bucket.stream).from(start);
    let mut reader = reader.filter(bucket.subject(keys)).watch(from == WatchFrom::History);
    if stop_at_tail {
        reader = reader.stop_at_tail();
    }
    reader.open().await.map_err(|error| bucket.explain(error))
}

impl Bucket {
    /// Watches a key, or the keys that match a filter such as `shop.*` or `>`. Delivers the current values first, unless `from_now` is
    /// set.
    pub async fn watch(&self, keys: &str, from_now: bool) -> Result<Watch, ClientError> {
        let from = if from_now {
            WatchFrom::Now
        } else {
            WatchFrom::CurrentValues
        };
        self.watch_from(keys, from).await
    }

    /// Like [`watch`](Self::watch), but `from` selects what is delivered before the live changes.
    pub async fn watch_from(&self, keys: &str, from: WatchFrom) -> Result<Watch, ClientError> {
        let events = stream::unfold(
            Watcher::open(self, keys, from, false).await?,
            |mut watcher| async move {
                let event = watcher.next().await.transpose()?;
                Some((event, watcher))
            },
        );
        Ok(Watch {
            events: Mutex::new(events.fuse().boxed()),
            is_caught_up: false,
        })
    }

    /// Returns the keys that have a value, in sorted order.
    pub async fn keys(&self) -> Result<Vec<String>, ClientError> {
        self.keys_matching(">").await
    }

    /// Returns the keys that have a value and match a filter such as `shop.*`, in sorted order.
    pub async fn keys_matching(&self, filter: &str) -> Result<Vec<String>, ClientError> {
        let mut watcher = Watcher::open(self, filter, WatchFrom::CurrentValues, true).await?;
        while let Some(WatchEvent::Entry(_)) = watcher.next().await? {}
        let mut keys: Vec<String> = watcher.live.into_keys().collect();
        keys.sort_unstable();
        Ok(keys)
    }
}
