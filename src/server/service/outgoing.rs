//! The outgoing frame queue of read and consumer sessions, with memory accounting.
//!
//! Each frame with messages holds a permit for the node's read memory, from before its messages are read until the
//! transport polls for the next frame. A client that stops reading therefore holds only the memory of the frames
//! already queued.
//!
//! Memory is granted in FIFO order. Frames get smaller as memory gets scarce ([`FrameSize`]), so that slow clients
//! leave memory for the others. If a client reads nothing for [`STALL_TIMEOUT`] while the memory is exhausted,
//! its session ends and releases its memory. One frame may remain in the transport. The node's limit on sessions bounds
//! the memory of such frames, because a session counts as open until its client disconnects.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::Stream;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::SessionPermit;
use crate::base::budget::{ByteBudget, BytePermit};

/// Maximum number of frames queued for one client. The frames of one [`Sender::send_all`] count as one.
const QUEUED_FRAMES_MAX: usize = 4;
/// Maximum number of bytes in flight to one client. A new frame is built only when half of this limit is free, or all
/// of it if the node is short of memory.
const SESSION_BYTES: u32 = 2 << 20;
const SESSION_STEP: u32 = SESSION_BYTES / 2;

/// The default message size limit of gRPC clients. Only a response with a single message may be larger.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Size limit of a frame. A larger batch is sliced, but a message is never split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameSize {
    /// The largest frame that every client accepts. Used while at most half of the memory is in use.
    Large = RESPONSE_BYTES_MAX as isize - FRAME_OVERHEAD as isize,
    /// Used while at most three quarters of the memory is in use. One frame is in flight per session.
    Small = 1 << 20,
    /// Used when memory is nearly exhausted. One frame is in flight per session.
    Minimal = 64 << 10,
}

impl FrameSize {
    fn of(memory: &ByteBudget) -> Self {
        let (used, limit) = (memory.used(), memory.limit());
        if used + FrameSize::Large.bytes() <= limit / 2 {
            FrameSize::Large
        } else if used + FrameSize::Small.bytes() <= limit / 4 * 3 {
            FrameSize::Small
        } else {
            FrameSize::Minimal
        }
    }

    /// Returns the size including the frame's overhead.
    fn bytes(self) -> usize {
        self as usize + FRAME_OVERHEAD
    }
}
/// Size of a frame without its batch, which is mostly the cursor.
const FRAME_OVERHEAD: usize = 64 << 10;
/// Maximum time that a client may go without reading while the memory is exhausted.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns `true` if sessions are waiting for memory, or if so little is free that unary reads are rejected.
pub(super) fn is_exhausted(memory: &ByteBudget) -> bool {
    memory.waiting() > 0 || memory.free() < RESPONSE_BYTES_MAX
}

/// Memory reserved for one frame.
pub(super) struct FramePermit {
    node: BytePermit,
    session: OwnedSemaphorePermit,
}

impl FramePermit {
    /// Returns the bytes available for a batch. A single message may need more: see [`Sender::fit`].
    pub(super) fn bytes(&self) -> u64 {
        self.node.bytes().saturating_sub(FRAME_OVERHEAD) as u64
    }
}

/// Delays queued frames. If it returns a frame, that frame replaces them and ends the session.
pub(super) type Gate<T> = futures_util::future::BoxFuture<'static, Option<T>>;

type Queued<T> = (Vec<T>, Option<FramePermit>, Option<Gate<T>>);

struct State<T> {
    queue: VecDeque<Queued<T>>,
    /// The remaining frames that share the permit in `sending`.
    current: std::vec::IntoIter<T>,
    /// Memory reserved for the frame that the transport is currently sending.
    sending: Option<FramePermit>,
    /// Time at which the transport last took a frame, or a frame was added to the empty queue.
    taken: Instant,
    /// No frame will follow.
    ended: bool,
    /// The client has disconnected.
    is_disconnected: bool,
    /// See [`Sender::send_on_demand`].
    is_on_demand: bool,
    /// Set while the transport waits for a frame.
    waker: Option<Waker>,
    /// Counts the session towards the node's session limit until the response body is dropped.
    permit: Option<SessionPermit>,
}

struct Shared<T> {
    state: Mutex<State<T>>,
    taken: Notify,
    disconnected: Notify,
}

/// The session's end of the queue.
pub(super) struct Sender<T> {
    shared: Arc<Shared<T>>,
    memory: ByteBudget,
    session_bytes: Arc<Semaphore>,
}

/// The client's end of the queue, which is the response body. It keeps the session counted towards the node's session
/// limit, because that limit is the only bound on the memory of frames inside the transport.
pub struct Frames<T> {
    shared: Arc<Shared<T>>,
}

/// The client has disconnected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Disconnected;

pub(super) fn outgoing<T>(memory: ByteBudget, permit: SessionPermit) -> (Sender<T>, Frames<T>) {
    let shared = Arc::new(Shared {
        state: Mutex::new(State {
            queue: VecDeque::new(),
            current: Vec::new().into_iter(),
            sending: None,
            taken: Instant::now(),
            ended: false,
            is_disconnected: false,
            is_on_demand: false,
            waker: None,
            permit: Some(permit),
        }),
        taken: Notify::new(),
        disconnected: Notify::new(),
    });
    let sender = Sender {
        shared: shared.clone(),
        memory,
        session_bytes: Arc::new(Semaphore::new(SESSION_BYTES as usize)),
    };
    (sender, Frames { shared })
}

impl<T> Sender<T> {
    /// Reserves memory only while the transport waits for a frame, and releases it when the transport takes the frame.
    /// A slow client then holds none of the node's read memory, even if its session has no credit limit.
    pub(super) fn send_on_demand(&self) {
        self.shared.state.lock().is_on_demand = true;
    }

    fn wants_frame(&self) -> bool {
        let state = self.shared.state.lock();
        state.queue.len() < QUEUED_FRAMES_MAX && (!state.is_on_demand || state.waker.is_some())
    }

    /// Reserves memory for a frame, waiting until earlier frames have been sent and the node has memory. The queue then
    /// has a free slot for the frame. Cancel safe.
    pub(super) async fn reserve(&self) -> Result<FramePermit, Disconnected> {
        let wait = async {
            until(&self.shared.taken, || self.wants_frame().then_some(())).await;
            let mut session = self.share(SESSION_STEP).await;
            if FrameSize::of(&self.memory) != FrameSize::Large {
                session.merge(self.share(SESSION_BYTES - SESSION_STEP).await);
            }
            let step = FrameSize::of(&self.memory);
            // `free` reports zero while other sessions are waiting, so this does not overtake them.
            if self.memory.free() >= step.bytes()
                && let Some(node) = self.memory.try_acquire(step.bytes())
            {
                return FramePermit { node, session };
            }
            FramePermit {
                node: self.take(FrameSize::Minimal.bytes()).await,
                session,
            }
        };
        tokio::select! {
            biased;
            () = self.closed() => Err(Disconnected),
            room = wait => Ok(room),
        }
    }

    async fn share(&self, bytes: u32) -> OwnedSemaphorePermit {
        let share = Arc::clone(&self.session_bytes).acquire_many_owned(bytes).await;
        share.expect("the semaphore of a session is never closed")
    }

    async fn take(&self, bytes: usize) -> BytePermit {
        let bytes = bytes.min(self.memory.limit());
        let permit = self.memory.acquire(bytes).await;
        permit.expect("the request is within the budget's limit")
    }

    /// Resizes a memory reservation to the actual size of the frame, which is usually smaller. A frame with a single
    /// large message waits for more memory.
    pub(super) async fn fit(&self, permit: FramePermit, bytes: usize) -> Result<FramePermit, Disconnected> {
        let FramePermit { mut node, mut session } = permit;
        let size = u32::try_from(bytes).unwrap_or(u32::MAX).min(SESSION_BYTES);
        let held = u32::try_from(session.num_permits()).unwrap_or(u32::MAX);
        if size < held {
            drop(session.split((held - size) as usize));
        } else if let Ok(more) = Arc::clone(&self.session_bytes).try_acquire_many_owned(size - held) {
            session.merge(more);
        }
        if bytes <= node.bytes() {
            node.shrink_to(bytes);
            return Ok(FramePermit { node, session });
        }
        // Hold no memory while waiting.
        drop(node);
        tokio::select! {
            node = self.take(bytes) => Ok(FramePermit { node, session }),
            () = self.closed() => Err(Disconnected),
        }
    }

    /// Queues a frame, waiting for a free slot.
    pub(super) async fn send(&self, frame: T, permit: Option<FramePermit>) -> Result<(), Disconnected> {
        self.send_all(vec![frame], permit).await
    }

    /// Queues frames that share one slot and one permit, so that the transport can write them together.
    pub(super) async fn send_all(&self, frames: Vec<T>, permit: Option<FramePermit>) -> Result<(), Disconnected> {
        self.send_after(None, frames, permit).await
    }

    /// Like [`send_all`](Self::send_all), but these and all later frames wait for `gate`.
    pub(super) async fn send_after(
        &self,
        gate: Option<Gate<T>>,
        frames: Vec<T>,
        permit: Option<FramePermit>,
    ) -> Result<(), Disconnected> {
        if frames.is_empty() {
            return Ok(());
        }
        let mut frame = Some((frames, permit, gate));
        let try_push = || {
            let mut state = self.shared.state.lock();
            if state.is_disconnected {
                return Some(Err(Disconnected));
            }
            if state.queue.len() >= QUEUED_FRAMES_MAX {
                return None;
            }
            if state.queue.is_empty() {
                state.taken = Instant::now();
            }
            state.queue.extend(frame.take());
            wake(state);
            Some(Ok(()))
        };
        until(&self.shared.taken, try_push).await
    }

    /// Returns `true` if [`send`](Self::send) would not wait.
    pub(super) fn has_capacity(&self) -> bool {
        self.shared.state.lock().queue.len() < QUEUED_FRAMES_MAX
    }

    /// Queues the last frame, even if the queue is full.
    pub(super) fn send_last(&self, frame: T) {
        let mut state = self.shared.state.lock();
        state.queue.push_back((vec![frame], None, None));
        state.ended = true;
        wake(state);
    }

    /// Returns `true` if the client has read nothing for [`STALL_TIMEOUT`] and holds memory that other readers need.
    pub(super) fn is_stalled(&self) -> bool {
        let state = self.shared.state.lock();
        let holds = state.sending.is_some() || state.queue.iter().any(|(_, room, _)| room.is_some());
        holds && state.taken.elapsed() >= STALL_TIMEOUT && is_exhausted(&self.memory)
    }

    /// Drops everything that the transport has not taken, and releases all memory.
    pub(super) fn clear(&self) {
        let mut state = self.shared.state.lock();
        let left = (
            std::mem::take(&mut state.queue),
            std::mem::take(&mut state.current),
            state.sending.take(),
        );
        drop(state);
        drop(left);
    }

    /// Ends a session whose access was revoked. Replaces the queued frames with `frame`, and releases the session's
    /// slot, so that a client that does not read keeps no resources.
    pub(super) fn revoke(&self, frame: T) {
        self.clear();
        self.send_last(frame);
        let permit = self.shared.state.lock().permit.take();
        drop(permit);
    }

    /// Waits until the client disconnects.
    pub(super) async fn closed(&self) {
        until(&self.shared.disconnected, || {
            self.shared.state.lock().is_disconnected.then_some(())
        })
        .await;
    }
}

/// Calls `check` after each notification until it returns a result. Any number of tasks may wait.
async fn until<R>(changed: &Notify, mut check: impl FnMut() -> Option<R>) -> R {
    loop {
        let mut notified = std::pin::pin!(changed.notified());
        notified.as_mut().enable();
        if let Some(found) = check() {
            return found;
        }
        notified.await;
    }
}

fn wake<T>(mut state: parking_lot::MutexGuard<'_, State<T>>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.ended = true;
        wake(state);
    }
}

impl<T> Frames<T> {
    /// Returns `true` if the next frame was queued together with the previous frame and satisfies `predicate`.
    pub(super) fn continues_with(&self, predicate: impl FnOnce(&T) -> bool) -> bool {
        self.shared
            .state
            .lock()
            .current
            .as_slice()
            .first()
            .is_some_and(predicate)
    }
}

impl<T> Stream for Frames<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = self.shared.state.lock();
        if let Some(frame) = state.current.next() {
            state.taken = Instant::now();
            return Poll::Ready(Some(frame));
        }
        state.current = Vec::new().into_iter();
        // A poll means that the previous frame has been sent, as far as the client's flow control window allows.
        let sent = state.sending.take();
        let gate = state.queue.front_mut().and_then(|(_, _, gate)| gate.as_mut());
        let next = match gate.map_or(Poll::Ready(None), |gate| gate.as_mut().poll(cx)) {
            Poll::Ready(None) => state.queue.pop_front(),
            Poll::Ready(Some(last)) => {
                state.queue.clear();
                (state.ended, state.is_disconnected) = (true, true);
                Some((vec![last], None, None))
            }
            Poll::Pending => None,
        };
        let polled = match next {
            Some((frames, room, _)) => {
                state.current = frames.into_iter();
                state.sending = room.filter(|_| !state.is_on_demand);
                state.taken = Instant::now();
                Poll::Ready(state.current.next())
            }
            None if state.ended && state.queue.is_empty() => Poll::Ready(None),
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        };
        drop(state);
        drop(sent);
        self.shared.taken.notify_waiters();
        polled
    }
}

impl<T> Drop for Frames<T> {
    fn drop(&mut self) {
        let left = {
            let mut state = self.shared.state.lock();
            state.is_disconnected = true;
            (
                std::mem::take(&mut state.queue),
                std::mem::take(&mut state.current),
                state.sending.take(),
                state.permit.take(),
            )
        };
        drop(left);
        self.shared.taken.notify_waiters();
        self.shared.disconnected.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    const MIB: usize = 1 << 20;

    fn open(memory: &ByteBudget) -> (Sender<u32>, Frames<u32>) {
        outgoing(memory.clone(), SessionPermit::for_test())
    }

    async fn push(to: &Sender<u32>, frame: u32, bytes: usize) {
        let room = to.reserve().await.expect("open");
        let room = to.fit(room, bytes).await.expect("open");
        to.send(frame, Some(room)).await.expect("open");
    }

    #[tokio::test]
    async fn frame_holds_memory_until_next_poll() {
        let memory = ByteBudget::new("test", 64 * MIB);
        let (to, mut from) = open(&memory);
        push(&to, 1, 300_000).await;
        push(&to, 2, 500_000).await;
        assert_eq!(memory.used(), 800_000);
        assert_eq!(from.next().await, Some(1));
        assert_eq!(memory.used(), 800_000, "the frame is still in the transport");
        assert_eq!(from.next().await, Some(2));
        assert_eq!(memory.used(), 500_000);
        assert_eq!(from.next().now_or_never(), None);
        assert_eq!(memory.used(), 0);
        push(&to, 3, 10).await;
        drop(to);
        assert_eq!(from.next().await, Some(3));
        assert_eq!(from.next().await, None);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn frames_share_a_slot_and_are_revoked_together() {
        let memory = ByteBudget::new("test", 64 * MIB);
        let (to, mut from) = open(&memory);
        let permit = to.fit(to.reserve().await.expect("open"), 500).await.expect("open");
        to.send_all((0..100).collect(), Some(permit)).await.expect("open");
        assert!(to.has_capacity());
        for frame in 0..50 {
            assert_eq!((from.next().await, memory.used()), (Some(frame), 500));
        }
        to.revoke(7);
        assert_eq!((from.next().await, memory.used()), (Some(7), 0));
        assert_eq!(from.next().await, None);
    }

    #[tokio::test]
    async fn slow_client_holds_bounded_memory() {
        let memory = ByteBudget::new("test", 64 * MIB);
        for bytes in [100_000, 300_000, 700_000, 8 * MIB] {
            let (to, from) = open(&memory);
            let mut frame = 0;
            while push(&to, frame, bytes).now_or_never().is_some() {
                frame += 1;
            }
            let most = bytes.max(SESSION_BYTES as usize);
            assert!(memory.used() > 0 && memory.used() <= most, "{bytes}: {}", memory.used());
            drop(from);
            assert_eq!(memory.used(), 0);
            assert_eq!(to.reserve().await.err(), Some(Disconnected));
            assert_eq!(to.send(9, None).await, Err(Disconnected));
        }
    }

    #[tokio::test]
    async fn frames_shrink_then_wait_when_memory_is_scarce() {
        let memory = ByteBudget::new("test", 32 * MIB);
        let (to, _from) = open(&memory);
        assert_eq!(to.reserve().await.expect("open").bytes(), FrameSize::Large as u64);
        let half = memory.try_acquire(16 * MIB).expect("free");
        let small = to.reserve().await.expect("open");
        assert_eq!(small.bytes(), FrameSize::Small as u64);
        let small = to.fit(small, 1_000).await.expect("open");
        to.send(1, Some(small)).await.expect("open");
        assert!(to.reserve().now_or_never().is_none(), "only one frame may be in flight");
        let (to, _from) = open(&memory);
        let most = memory.try_acquire(10 * MIB).expect("free");
        assert_eq!(to.reserve().await.expect("open").bytes(), FrameSize::Minimal as u64);
        let rest = memory.try_acquire(memory.free()).expect("free");
        let mut waiting = Box::pin(to.reserve());
        assert!(futures_util::poll!(&mut waiting).is_pending());
        assert_eq!(memory.waiting(), 1);
        drop(rest);
        assert!(waiting.await.is_ok());
        // A message that exceeds its permit waits without holding any memory.
        let room = to.reserve().await.expect("open");
        let rest = memory.try_acquire(memory.free()).expect("free");
        let mut fitting = Box::pin(to.fit(room, 3 * MIB));
        assert!(futures_util::poll!(&mut fitting).is_pending());
        drop((half, most, rest));
        assert_eq!(fitting.await.expect("open").node.bytes(), 3 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn client_is_stalled_only_while_others_wait() {
        let memory = ByteBudget::new("test", 32 * MIB);
        let (to, mut from) = open(&memory);
        push(&to, 1, 1_000).await;
        push(&to, 2, 1_000).await;
        assert_eq!(from.next().await, Some(1));
        tokio::time::advance(STALL_TIMEOUT * 2).await;
        assert!(!to.is_stalled(), "no other session is waiting");
        let rest = memory.try_acquire(memory.free()).expect("free");
        let mut other = Box::pin(memory.acquire(1_500));
        assert!(futures_util::poll!(&mut other).is_pending());
        assert!(to.is_stalled());
        to.clear();
        to.send_last(7);
        assert!(!to.is_stalled(), "the last frame holds no memory");
        assert!(other.await.is_ok(), "its memory was enough");
        drop(rest);
        assert_eq!(from.next().await, Some(7));
        assert_eq!(from.next().await, None);
        assert_eq!(memory.used(), 0);
        // A client that has waited long for messages is not stalled.
        let (to, mut from) = open(&memory);
        assert_eq!(from.next().now_or_never(), None);
        tokio::time::advance(STALL_TIMEOUT * 2).await;
        push(&to, 1, 1_000).await;
        let rest = memory.try_acquire(memory.free()).expect("free");
        let mut other = Box::pin(memory.acquire(1_500));
        assert!(futures_util::poll!(&mut other).is_pending());
        assert!(!to.is_stalled());
        drop(rest);
    }
}
