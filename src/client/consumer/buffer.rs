//! Messages that came and wait for the application. What waits for too long is given back: until then no other client can have it.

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
    /// In the order in which they came.
    waiting: VecDeque<Delivered>,
    waker: Option<Waker>,
    /// The application waits for a message, and the server was asked for one.
    has_asked: bool,
    /// The application takes nothing more.
    is_closed: bool,
    /// No message may overtake an earlier one.
    keeps_order: bool,
    /// The session is over.
    is_over: bool,
    /// Why, until the application was told.
    error: Option<ClientError>,
    keys: KeysInUse,
}

impl State {
    /// The position of the next message for the current task.
    fn next_position(&self) -> Option<usize> {
        let front = self.waiting.front()?;
        let position = if front.key.is_some() {
            let owner = Owner::current();
            let is_available = |message: &Delivered| message.key().is_none_or(|key| self.keys.is_available(key, owner));
            self.waiting.iter().position(is_available)?
        } else {
            0
        };
        // The process was stalled. The session returns all messages, and no later one may overtake them.
        let is_expired = self.keeps_order && !(front.is_in_time() && self.waiting[position].is_in_time());
        (!is_expired).then_some(position)
    }
}

/// Marks a key as in use until the application settles or drops its message.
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
    /// Adds messages. Returns them if nobody takes them any more.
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

    /// The next message; then why the session has ended, if it failed; then nothing.
    pub fn poll(self: &Arc<Self>, cx: &Context<'_>) -> Poll<Option<Result<Delivered, ClientError>>> {
        let mut state = self.state.lock();
        if let Some(mut message) = state
            .next_position()
            .and_then(|position| state.waiting.remove(position))
        {
            state.has_asked = false;
            if let Some(key) = message.key() {
                state.keys.acquire(key, Owner::current());
                let buffer = Arc::clone(self);
                message.key_guard = Some(KeyGuard { buffer, key });
            }
            return Poll::Ready(Some(Ok(message)));
        }
        if state.is_over || state.is_closed {
            return Poll::Ready(state.error.take().map(Err));
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Whether the server has to be asked for a message, where none comes by itself.
    pub fn ask(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().has_asked, true)
    }

    /// Waits until some messages have waited for too long. They are given back, or asked to be kept where their order counts.
    /// Returns what the server has to know, and the size of each message that is gone from here. Safe to cancel.
    pub async fn stale(&self) -> Vec<(Ack, Option<u64>)> {
        loop {
            let first = self.state.lock().waiting.front().map(|first| first.stale_at);
            let Some(Some(first)) = first else {
                // Whoever adds messages asks again.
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
            // The process stood still, or the server has not kept them in time: another client may have them by now, and what follows them must not come first.
            let is_lost = state.keeps_order && !state.waiting.iter().all(Delivered::is_in_time);
            let count = if is_lost { state.waiting.len() } else { count };
            return match state.keeps_order && !is_lost {
                false => {
                    state.has_asked = false;
                    // It may have to ask again.
                    state.waker.take().into_iter().for_each(Waker::wake);
                    let gone = state.waiting.drain(..count);
                    gone.map(|message| (message.unused(), Some(message.size))).collect()
                }
                true => {
                    // All at once: each was given at a time of its own.
                    let kept = state.waiting.iter_mut();
                    kept.map(|message| {
                        message.stale_at = message.until;
                        (message.ack_of(AckKind::InProgress, Duration::ZERO), None)
                    })
                    .collect()
                }
            };
        }
    }

    /// The server has confirmed acks that were sent at this time. Those that came in time have kept their messages for another ack wait.
    pub fn keep(&self, acks: &[Ack], since: Instant, wait: Duration) {
        let kept = acks.iter().filter(|ack| ack.kind() == AckKind::InProgress);
        let kept: HashSet<_> = kept.map(|ack| (ack.shard, ack.sequence, ack.attempt)).collect();
        if kept.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        // A task may be waiting for a key whose ack wait has expired since.
        state.waker.take().into_iter().for_each(Waker::wake);
        for message in &mut state.waiting {
            if message.is_in_time() && kept.contains(&(message.shard, message.sequence, message.attempt)) {
                message.hold_for(since, wait);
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

    /// Takes messages out.
    pub fn remove(&self, which: impl FnMut(&Delivered) -> bool) -> Vec<Delivered> {
        let mut state = self.state.lock();
        let waiting = std::mem::take(&mut state.waiting).into_iter();
        let (removed, left): (VecDeque<_>, VecDeque<_>) = waiting.partition(which);
        if !removed.is_empty() {
            state.has_asked = false;
            state.waker.take().into_iter().for_each(Waker::wake);
        }
        state.waiting = left;
        removed.into()
    }

    /// Takes nothing more. Returns what nobody has looked at.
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

    /// Waits until the application takes nothing more.
    pub async fn closed(&self) {
        while !self.is_closed() {
            self.closed.notified().await;
        }
    }

    /// Nothing more comes.
    pub fn end(&self, error: Option<ClientError>) {
        let mut state = self.state.lock();
        (state.is_over, state.error) = (true, error);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}
