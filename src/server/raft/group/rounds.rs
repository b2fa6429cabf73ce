//! Coalesces concurrent requests for work that must start after the request, such as the round of heartbeats before a
//! linearizable read.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// Runs one execution (*round*) of an operation at a time. All callers that arrive during a round share the result of
/// the next round.
#[derive(Debug)]
pub(crate) struct Rounds<T> {
    started: AtomicU64,
    /// Number and result of the last completed round. Locked while a round runs.
    last: Mutex<Option<(u64, T)>>,
}

impl<T> Default for Rounds<T> {
    fn default() -> Self {
        Self {
            started: AtomicU64::new(0),
            last: Mutex::new(None),
        }
    }
}

impl<T: Clone> Rounds<T> {
    /// Returns the result of an execution that starts after this call. Runs `round`, unless another caller starts the
    /// next execution first. This method is cancel safe.
    pub async fn next(&self, round: impl Future<Output = T>) -> T {
        let too_early = self.started.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > too_early) {
            return result.clone();
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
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
    async fn running_round_is_not_shared() {
        let rounds = Rounds::default();
        let (end, ended) = oneshot::channel();
        let mut first = Box::pin(rounds.next(ended.map(|_| 1)));
        let (mut second, mut third) = (Box::pin(rounds.next(async { 2 })), Box::pin(rounds.next(async { 3 })));
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        end.send(()).expect("the first round is waiting");
        assert_eq!((first.await, second.await, third.await), (1, 2, 2));
        // A cancelled round produces no result.
        assert!(rounds.next(std::future::pending()).now_or_never().is_none());
        assert_eq!(rounds.next(async { 4 }).await, 4);
    }
}
