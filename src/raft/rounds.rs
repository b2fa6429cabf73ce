//! Lets callers share the result of work that began after they asked for it, such as a leader's round of heartbeats before a read.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// One round runs at a time. All who come meanwhile share the next one.
#[derive(Debug)]
pub(super) struct Rounds<T> {
    begun: AtomicU64,
    /// The last round that has ended, with its number. Locked while one runs.
    last: Mutex<Option<(u64, T)>>,
}

impl<T> Default for Rounds<T> {
    fn default() -> Self {
        Self {
            begun: AtomicU64::new(0),
            last: Mutex::new(None),
        }
    }
}

impl<T: Clone> Rounds<T> {
    /// The result of a round that begins after this call: `round`, or that of another caller. Safe to cancel.
    pub async fn next(&self, round: impl Future<Output = T>) -> T {
        let too_early = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > too_early) {
            return result.clone();
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let result = round.await;
        *last = Some((number, result.clone()));
        result
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_round_that_has_begun_is_not_shared() {
        let rounds = Rounds::default();
        let (end, ended) = oneshot::channel();
        let mut first = Box::pin(rounds.next(ended.map(|_| 1)));
        let (mut second, mut third) = (Box::pin(rounds.next(async { 2 })), Box::pin(rounds.next(async { 3 })));
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        end.send(()).expect("it waits");
        assert_eq!((first.await, second.await, third.await), (1, 2, 2));
        // One that is given up answers nobody.
        assert!(rounds.next(std::future::pending()).now_or_never().is_none());
        assert_eq!(rounds.next(async { 4 }).await, 4);
    }
}
