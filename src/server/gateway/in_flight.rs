//! Tracks periodic calls to other clusters. A call that hangs is not repeated until it finishes, and does not block
//! other calls.

use std::collections::HashSet;
use std::hash::Hash;
use std::pin::pin;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

/// A set of concurrent calls, with at most one per key.
pub(super) struct InFlightCalls<'a, K> {
    keys: HashSet<K>,
    calls: FuturesUnordered<BoxFuture<'a, K>>,
}

impl<'a, K: Clone + Eq + Hash + Send + 'a> InFlightCalls<'a, K> {
    pub fn new() -> Self {
        Self {
            keys: HashSet::new(),
            calls: FuturesUnordered::new(),
        }
    }

    /// Starts a call, unless one with the same key is still in flight.
    pub fn start(&mut self, key: K, call: impl Future<Output = ()> + Send + 'a) {
        if self.keys.insert(key.clone()) {
            self.calls.push(Box::pin(async move {
                call.await;
                key
            }));
        }
    }

    /// Drives the calls until `other` completes.
    pub async fn drive_until(&mut self, other: impl Future<Output = ()>) {
        let mut other = pin!(other);
        loop {
            tokio::select! {
                Some(key) = self.calls.next() => self.keys.remove(&key),
                () = &mut other => return,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hanging_call_does_not_block_others() {
        let begun = [AtomicU32::new(0), AtomicU32::new(0)];
        let mut calls = InFlightCalls::new();
        for _ in 0..10 {
            for (key, takes_ms) in [(0, 100), (1, 4_500)] {
                let begun = &begun[key];
                calls.start(key, async move {
                    begun.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(takes_ms)).await;
                });
            }
            calls.drive_until(tokio::time::sleep(Duration::from_secs(1))).await;
        }
        drop(calls);
        assert_eq!(begun.map(AtomicU32::into_inner), [10, 2]);
    }
}
