//! Messages that came and wait for the application. What waits for too long is given back: until then no other client can have it.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Delivered;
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
    /// The session is over.
    is_over: bool,
    /// Why, until the application was told.
    error: Option<ClientError>,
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
    pub fn poll(&self, cx: &Context<'_>) -> Poll<Option<Result<Delivered, ClientError>>> {
        let mut state = self.state.lock();
        if let Some(message) = state.waiting.pop_front() {
            state.has_asked = false;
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

    /// Waits until some messages have waited for too long. They are given back, or kept for another ack wait where their order counts.
    /// Returns what the server has to know, and the size of each message that is gone from here. Safe to cancel.
    pub async fn stale(&self, kept_for: Option<Duration>) -> Vec<(Ack, Option<u64>)> {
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
            // The process stood still: another client may have them by now, and what follows them must not come first.
            let is_lost = kept_for.is_some() && !state.waiting.iter().all(Delivered::is_in_time);
            let count = if is_lost { state.waiting.len() } else { count };
            return match kept_for.filter(|_| !is_lost) {
                None => {
                    state.has_asked = false;
                    let gone = state.waiting.drain(..count);
                    gone.map(|message| (message.unused(), Some(message.size))).collect()
                }
                Some(wait) => {
                    // All at once: each was given at a time of its own.
                    let kept = state.waiting.iter_mut();
                    kept.map(|message| {
                        message.hold_for(now, wait);
                        (message.ack_of(AckKind::InProgress, Duration::ZERO), None)
                    })
                    .collect()
                }
            };
        }
    }

    /// Takes out the messages of a shard.
    pub fn remove(&self, shard: u32) -> Vec<Delivered> {
        let mut state = self.state.lock();
        state.has_asked = false;
        let waiting = std::mem::take(&mut state.waiting).into_iter();
        let (removed, left): (VecDeque<_>, VecDeque<_>) = waiting.partition(|message| message.place().0 == shard);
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

    /// Drops what waits: it comes again.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        state.waiting.clear();
        state.has_asked = false;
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
