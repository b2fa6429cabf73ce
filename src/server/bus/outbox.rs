//! The bytes that are waiting to be written to one client or link.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Publisher;

/// The size by which frames that must not be dropped may exceed the limit of an outbox.
const CONTROL_RESERVE_BYTES: usize = 48 << 20;
/// The size above which publishers wait for the receiver, and the maximum duration of that wait.
const CONGESTED_BYTES: usize = 4 << 20;
const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// The size at which a new chunk is started. A chunk contains only whole frames.
const CHUNK_BYTES: usize = 128 << 10;

/// The total size of a node's outboxes.
pub struct PendingBytes {
    max: usize,
    outbox_max: usize,
    bytes: AtomicUsize,
    nonempty_outboxes: AtomicUsize,
}

impl PendingBytes {
    pub(super) fn new(max: usize, outbox_max: usize) -> Self {
        Self {
            max,
            outbox_max,
            bytes: AtomicUsize::new(0),
            nonempty_outboxes: AtomicUsize::new(0),
        }
    }

    /// At the node's limit, only outboxes that hold less than the average accept more.
    fn admits(&self, own_bytes: usize) -> bool {
        let bytes = self.bytes.load(Relaxed);
        bytes < self.max || own_bytes < bytes / self.nonempty_outboxes.load(Relaxed).max(1)
    }
}

#[derive(Default)]
struct Queue {
    chunks: VecDeque<Vec<u8>>,
    bytes: usize,
    is_closed: bool,
    /// A publisher's wait has timed out. No publisher waits again until the receiver has emptied the queue.
    is_stuck: bool,
}

/// A bounded queue with many writers, which never block, and one reader.
pub struct Outbox {
    queue: Mutex<Queue>,
    total: Arc<PendingBytes>,
    filled: Notify,
    drained: Notify,
    closed: CancellationToken,
}

impl Outbox {
    pub(super) fn new(total: Arc<PendingBytes>) -> Self {
        Self {
            queue: Mutex::default(),
            total,
            filled: Notify::new(),
            drained: Notify::new(),
            closed: CancellationToken::new(),
        }
    }

    pub fn bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Appends a frame. Returns `false` if the outbox is full or closed.
    pub fn push(self: &Arc<Self>, publisher: &mut Publisher, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut queue = self.queue.lock();
        if queue.is_closed || queue.bytes >= self.total.outbox_max || !self.total.admits(queue.bytes) {
            return false;
        }
        self.append(&mut queue, write);
        if queue.bytes > CONGESTED_BYTES && (!queue.is_stuck || publisher.congested.is_none()) {
            publisher.congested = Some(self.clone());
        }
        true
    }

    /// Appends a frame that must not be dropped. Such frames may use a reserve above the limit, and then close the outbox.
    pub fn push_control(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut queue = self.queue.lock();
        if queue.bytes >= self.total.outbox_max + CONTROL_RESERVE_BYTES {
            drop(queue);
            self.abort(&[]);
        } else if !queue.is_closed {
            self.append(&mut queue, write);
        }
    }

    fn append(&self, queue: &mut Queue, write: impl FnOnce(&mut Vec<u8>)) {
        if queue.chunks.is_empty() {
            self.total.nonempty_outboxes.fetch_add(1, Relaxed);
            self.filled.notify_one();
        }
        if queue.chunks.back().is_none_or(|chunk| chunk.len() >= CHUNK_BYTES) {
            queue.chunks.push_back(Vec::with_capacity(512));
        }
        if let Some(chunk) = queue.chunks.back_mut() {
            let before = chunk.len();
            write(chunk);
            queue.bytes += chunk.len() - before;
            self.total.bytes.fetch_add(chunk.len() - before, Relaxed);
        }
    }

    fn pop(&self, queue: &mut Queue) -> Option<Vec<u8>> {
        let chunk = queue.chunks.pop_front()?;
        if queue.bytes > CONGESTED_BYTES {
            self.drained.notify_waiters();
        }
        queue.bytes -= chunk.len();
        self.total.bytes.fetch_sub(chunk.len(), Relaxed);
        if queue.chunks.is_empty() {
            queue.is_stuck = false;
            self.total.nonempty_outboxes.fetch_sub(1, Relaxed);
        }
        Some(chunk)
    }

    /// Returns the next chunk, or `None` once the outbox is closed and empty. Cancel safe.
    pub async fn next(&self) -> Option<Vec<u8>> {
        loop {
            {
                let mut queue = self.queue.lock();
                let chunk = self.pop(&mut queue);
                if chunk.is_some() || queue.is_closed {
                    return chunk;
                }
            }
            self.filled.notified().await;
        }
    }

    /// Returns the results of [`next`](Self::next) as a stream.
    pub fn chunks(self: &Arc<Self>) -> BoxStream<'static, Bytes> {
        let chunks = stream::unfold(self.clone(), |outbox| async { Some((outbox.next().await?, outbox)) });
        chunks.map(Bytes::from).fuse().boxed()
    }

    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Accepts no more frames. The queued frames can still be read.
    pub fn close(&self) {
        self.queue.lock().is_closed = true;
        self.filled.notify_one();
        self.drained.notify_waiters();
        self.closed.cancel();
    }

    /// Replaces the queued frames with `last`, and closes the outbox. Returns `false` if it was already closed.
    pub fn abort(&self, last: &[u8]) -> bool {
        let mut queue = self.queue.lock();
        if std::mem::replace(&mut queue.is_closed, true) {
            return false;
        }
        while self.pop(&mut queue).is_some() {}
        if !last.is_empty() {
            self.append(&mut queue, |chunk| chunk.extend_from_slice(last));
        }
        drop(queue);
        self.close();
        true
    }

    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    pub(super) fn is_congested(&self) -> bool {
        let queue = self.queue.lock();
        queue.bytes > CONGESTED_BYTES && !queue.is_closed
    }

    pub(super) async fn drained(&self) {
        loop {
            let drained = self.drained.notified();
            if !self.is_congested() {
                return;
            }
            drained.await;
        }
    }

    pub(super) async fn stall(&self) {
        let is_stuck = self.queue.lock().is_stuck;
        if !is_stuck && tokio::time::timeout(STALL_TIMEOUT, self.drained()).await.is_err() {
            self.queue.lock().is_stuck = true;
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        while self.pop(&mut self.queue.lock()).is_some() {}
    }
}
