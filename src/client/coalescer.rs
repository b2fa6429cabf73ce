//! Coalesces concurrent small calls into shared requests.
//!
//! A call joins the request that is about to be sent, if there is one. Calls that arrive while the window of requests is
//! full are queued and sent together in the next request.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::error::ClientError;

/// Maximum number of requests in flight.
const IN_FLIGHT_MAX: usize = 16;
/// A read that has been queued for this long starts another request, which helps on high-latency connections.
const QUEUE_DELAY_LIMIT: Duration = Duration::from_millis(10);
/// Maximum number of times the sending task yields before it builds a request. Yielding lets callers that have just
/// received a result queue their next call in time for that request.
const YIELDS_MAX: usize = 8;

/// The kind of the calls in a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallKind {
    /// A request costs one round of heartbeats regardless of its size, so reads wait for each other.
    Read,
    /// The leader combines writes, so waiting here would only add a round.
    Write,
}

impl CallKind {
    /// Returns the number of requests in flight from which a new call is queued.
    fn window(self) -> usize {
        match self {
            Self::Read => 2,
            Self::Write => IN_FLIGHT_MAX,
        }
    }
}

struct QueuedCall<Q, A> {
    call: Q,
    bytes: usize,
    since: Instant,
    reply: oneshot::Sender<Result<A, ClientError>>,
}

struct Calls<Q, A> {
    waiting: VecDeque<QueuedCall<Q, A>>,
    /// The size of all waiting calls.
    waiting_bytes: usize,
    /// The number of sending tasks.
    in_flight: usize,
    /// The number of sending tasks that have not yet taken the calls of their next request.
    collecting: usize,
    /// The number of callers that have just received a result, and will probably call again.
    returning: usize,
}

impl<Q, A> Calls<Q, A> {
    /// Returns `true` if a request that is about to be sent will take all queued calls.
    fn fit_next_request(&self, (calls_max, bytes_max): (usize, usize)) -> bool {
        self.collecting > 0 && self.waiting.len() <= calls_max && self.waiting_bytes <= bytes_max
    }

    fn push(&mut self, call: QueuedCall<Q, A>) {
        self.waiting_bytes += call.bytes;
        self.waiting.push_back(call);
    }

    fn pop(&mut self) -> Option<QueuedCall<Q, A>> {
        let first = self.waiting.pop_front()?;
        self.waiting_bytes -= first.bytes;
        Some(first)
    }

    /// Drops cancelled calls from the front of the queue. Otherwise they would pile up during an outage and be sent
    /// afterwards.
    fn drop_cancelled(&mut self) {
        while self.waiting.front().is_some_and(|first| first.reply.is_closed()) {
            self.pop();
        }
    }

    /// Counts one more request as in flight, if the limit allows it and `is_wanted` returns `true`. Returns whether the
    /// caller may send the request.
    fn try_reserve_slot(&mut self, is_wanted: impl FnOnce(&Self) -> bool) -> bool {
        let may_send = self.in_flight < IN_FLIGHT_MAX && is_wanted(self);
        self.in_flight += usize::from(may_send);
        self.collecting += usize::from(may_send);
        may_send
    }
}

/// A queue that coalesces calls of type `Q` with results of type `A`.
pub(crate) struct Coalescer<Q, A> {
    calls: Arc<Mutex<Calls<Q, A>>>,
    /// Maximum number of calls and bytes per request.
    limits: (usize, usize),
    kind: CallKind,
}

impl<Q, A> std::fmt::Debug for Coalescer<Q, A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coalescer").finish_non_exhaustive()
    }
}

impl<Q: Send + 'static, A: Send + 'static> Coalescer<Q, A> {
    pub fn new(kind: CallKind, calls: usize, bytes: usize) -> Self {
        let none = Calls {
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            in_flight: 0,
            collecting: 0,
            returning: 0,
        };
        Self {
            calls: Arc::new(Mutex::new(none)),
            limits: (calls, bytes),
            kind,
        }
    }

    /// Queues a call and waits for its result.
    ///
    /// `send` receives a batch of calls and must return one result for each. Dropping the returned future does not
    /// cancel other calls.
    pub async fn call<F, S>(&self, call: Q, bytes: usize, send: F) -> Result<A, ClientError>
    where
        F: Fn(Vec<Q>) -> S + Send + 'static,
        S: Future<Output = Vec<Result<A, ClientError>>> + Send,
    {
        let (reply, mut receiver) = oneshot::channel();
        let since = Instant::now();
        let may_send = {
            let mut calls = self.calls.lock();
            calls.drop_cancelled();
            calls.push(QueuedCall {
                call,
                bytes,
                since,
                reply,
            });
            calls.returning = calls.returning.saturating_sub(1);
            calls.try_reserve_slot(|calls| calls.in_flight < self.kind.window() && !calls.fit_next_request(self.limits))
        };
        let lost = |_| ClientError::bad_response("the request returned no result for this call");
        if !may_send {
            if let Ok(reply) = tokio::time::timeout(QUEUE_DELAY_LIMIT, &mut receiver).await {
                return reply.map_err(lost)?;
            }
            let has_waited = |first: &QueuedCall<Q, A>| first.since <= since;
            let is_late = |calls: &Calls<Q, A>| calls.waiting.front().is_some_and(has_waited);
            if !self.calls.lock().try_reserve_slot(is_late) {
                return receiver.await.map_err(lost)?;
            }
        }
        let (calls, limits) = (self.calls.clone(), self.limits);
        tokio::spawn(async move {
            loop {
                // Let callers that immediately make another call join the next request.
                for _ in 0..YIELDS_MAX {
                    tokio::task::yield_now().await;
                    if calls.lock().returning == 0 {
                        break;
                    }
                }
                let Some((batch, replies)) = next_batch(&calls, limits) else {
                    return;
                };
                let results = Box::pin(send(batch)).await;
                {
                    let mut calls = calls.lock();
                    calls.collecting += 1;
                    calls.returning += replies.len();
                }
                for (reply, result) in replies.into_iter().zip(results) {
                    let _ = reply.send(result);
                }
            }
        });
        receiver.await.map_err(lost)?
    }
}

type Replies<A> = Vec<oneshot::Sender<Result<A, ClientError>>>;

/// Dequeues the calls for the next request. If the queue is empty, decrements the in-flight count and returns `None`.
fn next_batch<Q, A>(
    calls: &Mutex<Calls<Q, A>>,
    (calls_max, bytes_max): (usize, usize),
) -> Option<(Vec<Q>, Replies<A>)> {
    let mut calls = calls.lock();
    calls.collecting -= 1;
    calls.returning = 0;
    let (mut together, mut bytes) = (Vec::new(), 0);
    calls.drop_cancelled();
    while let Some(first) = calls.waiting.front() {
        bytes += first.bytes;
        if !together.is_empty() && (together.len() >= calls_max || bytes > bytes_max) {
            break;
        }
        together.extend(calls.pop().map(|first| (first.call, first.reply)));
        calls.drop_cancelled();
    }
    if together.is_empty() {
        calls.in_flight -= 1;
        return None;
    }
    Some(together.into_iter().unzip())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    const SLOW: usize = 99;

    #[tokio::test]
    async fn cancelled_call_is_not_sent() {
        let coalescer = Coalescer::new(CallKind::Read, 4, 100);
        let (sent, release) = (Arc::new(Mutex::new(Vec::new())), Arc::new(tokio::sync::Notify::new()));
        let call = |number: usize| {
            let (sent, release) = (sent.clone(), release.clone());
            coalescer.call(number, 1, move |numbers: Vec<usize>| {
                sent.lock().extend(numbers.clone());
                let release = release.clone();
                async move {
                    if numbers == [SLOW] {
                        release.notified().await;
                    }
                    numbers.into_iter().map(Ok).collect()
                }
            })
        };
        let others = async {
            while sent.lock().is_empty() {
                tokio::task::yield_now().await;
            }
            coalescer.calls.lock().in_flight = CallKind::Read.window();
            for number in 0..1_000 {
                assert!(call(number).now_or_never().is_none());
            }
            assert_eq!(coalescer.calls.lock().waiting.len(), 1);
            assert_eq!(coalescer.calls.lock().waiting_bytes, 1);
            release.notify_one();
            call(7).await
        };
        let (slow, last) = tokio::join!(call(SLOW), others);
        assert_eq!((slow.ok(), last.ok()), (Some(SLOW), Some(7)));
        assert_eq!(*sent.lock(), [SLOW, 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn write_waits_for_no_earlier_one() {
        const ROUND: Duration = Duration::from_millis(8);
        let coalescer = Coalescer::new(CallKind::Write, 4, 100);
        let send = |numbers: Vec<u64>| tokio::time::sleep(ROUND).map(|()| numbers.into_iter().map(Ok).collect());
        let write = async |number: u64| {
            tokio::time::sleep(Duration::from_millis(number)).await;
            let started = Instant::now();
            coalescer.call(number, 1, send).await.expect("the call succeeds");
            started.elapsed()
        };
        assert_eq!(join_all((0..6).map(write)).await, [ROUND; 6]);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_receive_their_results_together_share_their_next_request() {
        let coalescer = Arc::new(Coalescer::new(CallKind::Write, 100, 100));
        let sent = Arc::new(Mutex::new(Vec::new()));
        let (start, round) = (Instant::now(), Duration::from_millis(20));
        let caller = |number: u32| {
            let (coalescer, sent) = (coalescer.clone(), sent.clone());
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(number.into())).await;
                for rounds in 1..=2 {
                    let sent = sent.clone();
                    let send = move |numbers: Vec<u32>| {
                        sent.lock().push(numbers.len());
                        tokio::time::sleep_until(start + round * rounds).map(|()| numbers.into_iter().map(Ok).collect())
                    };
                    coalescer.call(number, 1, send).await.expect("the call succeeds");
                    // The callers return at slightly different times.
                    for _ in 0..number {
                        tokio::task::yield_now().await;
                    }
                }
            })
        };
        for result in join_all((0..5).map(caller)).await {
            result.expect("the caller succeeds");
        }
        assert_eq!(*sent.lock(), [1, 1, 1, 1, 1, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_calls_share_requests() {
        let coalescer = Coalescer::new(CallKind::Read, 4, 100);
        let sent = Arc::new(Mutex::new(Vec::new()));
        let call = async |number: usize, bytes: usize| {
            let sent = sent.clone();
            let send = move |numbers: Vec<usize>| {
                sent.lock().push(numbers.len());
                let takes = if numbers.contains(&SLOW) { 1_000 } else { 20 };
                async move {
                    tokio::time::sleep(Duration::from_millis(takes)).await;
                    numbers.into_iter().map(|number| Ok(number * 2)).collect()
                }
            };
            coalescer.call(number, bytes, send).await.expect("the call succeeds")
        };
        assert_eq!(call(1, 1).await, 2);
        let replies = join_all((0..12).map(|number| call(number, if number == 11 { 200 } else { 1 }))).await;
        assert_eq!(replies, (0..12).map(|number| number * 2).collect::<Vec<_>>());
        let sent = std::mem::take(&mut *sent.lock());
        assert_eq!(sent.iter().sum::<usize>(), 13);
        assert!(sent.len() < 10 && sent.iter().all(|calls| *calls <= 4), "{sent:?}");
        // Cancelling one call does not affect the others.
        let (given_up, other) = tokio::join!(tokio::time::timeout(Duration::from_millis(1), call(1, 1)), call(2, 1));
        assert!(given_up.is_err());
        assert_eq!(other, 4);
        // A new call does not wait for slow requests that are already in flight.
        let slow = async |after| {
            tokio::time::sleep(Duration::from_millis(after)).await;
            call(SLOW, 1).await
        };
        let late = async {
            tokio::time::sleep(Duration::from_millis(40)).await;
            call(2, 1).await
        };
        tokio::select! {
            _ = slow(0) => panic!("the fast call waited for a slow request"),
            _ = slow(20) => panic!("the fast call waited for a slow request"),
            reply = late => assert_eq!(reply, 4),
        }
    }
}
