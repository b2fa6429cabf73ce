//! The buffer of prefetched messages.
//!
//! No other client can receive a buffered message, so messages that stay in the buffer for most of their ack wait are
//! returned to the server.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Delivered;
use super::keys::{Key, KeysInUse, Owner};
use crate::error::ClientError;
use crate::wire::v1::{Ack, AckKind};

#[derive(Default)]
struct State {
    /// Buffered messages in delivery order.
    waiting: VecDeque<Delivered>,
    waker: Option<Waker>,
    /// With prefetching disabled, whether the client has requested a message that the application has not received yet.
    has_requested: bool,
    /// Whether the application has closed or dropped the consumer.
    is_closed: bool,
    /// Whether messages must be handed to the application in order.
    keeps_order: bool,
    /// Whether the session has ended.
    has_ended: bool,
    /// The error that ended the session, until it is returned to the application.
    error: Option<ClientError>,
    /// Why the application cannot process any message. It receives this error instead of further messages.
    failure: Option<ClientError>,
    keys: KeysInUse,
}

impl State {
    /// Returns the index of the next message that the current task may receive.
    fn next_position(&self) -> Option<usize> {
        let front = self.waiting.front()?;
        let position = if front.key.is_some() {
            let owner = Owner::current();
            let is_available = |message: &Delivered| message.key().is_none_or(|key| self.keys.is_available(key, owner));
            self.waiting.iter().position(is_available)?
        } else {
            0
        };
        // An expired ack deadline means that the process was stalled. The session task then returns all buffered
        // messages to the server, so with ordered delivery no later message may be handed out ahead of them.
        let is_expired =
            self.keeps_order && !(front.is_before_deadline() && self.waiting[position].is_before_deadline());
        (!is_expired).then_some(position)
    }
}

/// Marks an ordering key as in use until the application acknowledges, naks or drops the message with that key.
#[derive(Debug)]
pub(super) struct KeyGuard {
    buffer: Arc<PrefetchBuffer>,
    key: Key,
}

impl KeyGuard {
    pub fn extend(&self) {
        self.buffer.state.lock().keys.extend(self.key);
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut state = self.buffer.state.lock();
        state.keys.release(self.key);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}

#[derive(Default)]
pub(super) struct PrefetchBuffer {
    state: Mutex<State>,
    closed: Notify,
}

impl std::fmt::Debug for PrefetchBuffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PrefetchBuffer")
            .field("waiting", &self.state.lock().waiting.len())
            .finish()
    }
}

impl PrefetchBuffer {
    /// Appends messages. If the buffer is closed, returns them instead.
    pub fn put(&self, messages: Vec<Delivered>) -> Vec<Delivered> {
        let mut state = self.state.lock();
        if state.is_closed {
            return messages;
        }
        state.waiting.extend(messages);
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
        Vec::new()
    }

    /// Polls for the next message. Once the session has ended and the buffer is drained, yields the session's error, if
    /// any, and then `None`.
    pub fn poll(self: &Arc<Self>, cx: &Context<'_>) -> Poll<Option<Result<Delivered, ClientError>>> {
        let mut state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Poll::Ready(Some(Err(failure.clone())));
        }
        if let Some(mut message) = state
            .next_position()
            .and_then(|position| state.waiting.remove(position))
        {
            state.has_requested = false;
            if let Some(key) = message.key() {
                state.keys.acquire(key, Owner::current());
                let buffer = Arc::clone(self);
                message.key_guard = Some(KeyGuard { buffer, key });
            }
            return Poll::Ready(Some(Ok(message)));
        }
        if state.has_ended || state.is_closed {
            return Poll::Ready(state.error.take().map(Err));
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// With prefetching disabled, records that the client is requesting a message. Returns `false` if a request is
    /// already outstanding.
    pub fn begin_request(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().has_requested, true)
    }

    /// Waits until some buffered messages are close to the end of their ack wait.
    ///
    /// If delivery is unordered, those messages are removed and returned to the server. If it is ordered, they stay in
    /// the buffer and the server is asked to extend their ack wait. Returns the acks to send, each with the message's
    /// size if the message was removed. This method is cancel safe.
    pub async fn stale(&self) -> Vec<(Ack, Option<u64>)> {
        loop {
            let first = self.state.lock().waiting.front().map(|first| first.stale_at);
            let Some(Some(first)) = first else {
                // No message can become stale, so wait forever. The session task calls this method again after it adds
                // messages.
                return std::future::pending().await;
            };
            tokio::time::sleep_until(first.into()).await;
            let mut state = self.state.lock();
            let now = Instant::now();
            let is_stale = |message: &&Delivered| message.stale_at.is_some_and(|at| at <= now);
            let count = state.waiting.iter().take_while(is_stale).count();
            if count == 0 {
                continue;
            }
            // If an ack deadline has passed, after a process pause or a late extension, another client may have these
            // messages. Return all of them to the server, so that later messages cannot overtake them.
            let is_lost = state.keeps_order && !state.waiting.iter().all(Delivered::is_before_deadline);
            let count = if is_lost { state.waiting.len() } else { count };
            return if state.keeps_order && !is_lost {
                // Extend the ack deadlines of all prefetched messages together, because those deadlines differ.
                let kept = state.waiting.iter_mut();
                kept.map(|message| {
                    message.stale_at = message.ack_deadline;
                    (message.build_ack(AckKind::InProgress, Duration::ZERO), None)
                })
                .collect()
            } else {
                state.has_requested = false;
                // The application may need to request a message again.
                state.waker.take().into_iter().for_each(Waker::wake);
                let removed = state.waiting.drain(..count);
                removed
                    .map(|message| (message.unused_ack(), Some(message.size)))
                    .collect()
            };
        }
    }

    /// Extends the ack deadlines of buffered messages after the server has confirmed the in-progress acks that were
    /// sent at `since`. A deadline that has already passed is not extended.
    pub fn extend_deadlines(&self, acks: &[Ack], since: Instant, wait: Duration) {
        let kept = acks.iter().filter(|ack| ack.kind() == AckKind::InProgress);
        let kept: HashSet<_> = kept.map(|ack| (ack.shard, ack.sequence, ack.attempt)).collect();
        if kept.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        // Wake the application, which may be waiting for a key whose ack wait has expired in the meantime.
        state.waker.take().into_iter().for_each(Waker::wake);
        for message in &mut state.waiting {
            if message.is_before_deadline() && kept.contains(&(message.shard, message.sequence, message.attempt)) {
                message.start_ack_wait(since, wait);
            }
        }
    }

    pub fn configure(&self, keeps_order: bool, ack_wait: Duration) {
        let mut state = self.state.lock();
        state.keeps_order = keeps_order;
        state.keys.ack_wait = ack_wait;
    }

    pub fn keeps_order(&self) -> bool {
        self.state.lock().keeps_order
    }

    pub fn set_one_per_key(&self, one_per_key: bool) {
        self.state.lock().keys.one_per_key = one_per_key;
    }

    /// Removes and returns the messages that match the predicate.
    pub fn remove(&self, which: impl Fn(&Delivered) -> bool) -> Vec<Delivered> {
        let mut state = self.state.lock();
        if !state.waiting.iter().any(&which) {
            return Vec::new();
        }
        let waiting = std::mem::take(&mut state.waiting).into_iter();
        let (removed, left): (VecDeque<_>, VecDeque<_>) = waiting.partition(which);
        state.has_requested = false;
        state.waker.take().into_iter().for_each(Waker::wake);
        state.waiting = left;
        removed.into()
    }

    /// Closes the buffer and returns the messages that the application has not received.
    pub fn close(&self) -> Vec<Delivered> {
        let mut state = self.state.lock();
        state.is_closed = true;
        let unused = std::mem::take(&mut state.waiting);
        drop(state);
        self.closed.notify_one();
        unused.into()
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Waits until the buffer is closed.
    pub async fn closed(&self) {
        while !self.is_closed() {
            self.closed.notified().await;
        }
    }

    /// Stops handing out messages, because the application cannot process any.
    pub fn fail(&self, error: ClientError) {
        let mut state = self.state.lock();
        state.failure = Some(error);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Marks the end of the session and wakes the application.
    pub fn end(&self, error: Option<ClientError>) {
        let mut state = self.state.lock();
        (state.has_ended, state.error) = (true, error);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}
