//! Tracks a shard's publishes that have been proposed but not yet applied.
//!
//! Commands are applied in proposal order, so a consumer can propose a claim for these messages without waiting for
//! them to be applied.

use std::sync::Arc;

use tokio::sync::watch;

#[derive(Debug, Clone, Copy, Default)]
struct Counted {
    begun: u64,
    ended: u64,
}

/// Counts the publishes that this node has proposed for a shard.
#[derive(Debug, Default)]
pub struct Coming(watch::Sender<Counted>);

/// Marks a publish as in flight until it is dropped.
#[derive(Debug)]
pub struct OnTheWay(Arc<Coming>);

impl Drop for OnTheWay {
    fn drop(&mut self) {
        self.0.0.send_if_modified(|counted| {
            counted.ended += 1;
            false
        });
    }
}

impl Coming {
    /// Registers a publish that has just been proposed.
    pub fn begin(self: &Arc<Self>) -> OnTheWay {
        self.0.send_modify(|counted| counted.begun += 1);
        OnTheWay(self.clone())
    }

    /// Returns the total number of publishes proposed so far.
    pub fn begun(&self) -> u64 {
        self.0.borrow().begun
    }

    /// Returns whether any publish after the first `known` is still in flight. Publishes finish in order.
    pub fn has_after(&self, known: u64) -> bool {
        let counted = *self.0.borrow();
        counted.begun > known.max(counted.ended)
    }

    /// Waits until more than `known` publishes have been proposed.
    pub async fn after(&self, known: u64) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|counted| counted.begun > known).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn what_is_on_the_way_is_known_until_it_ends() {
        let coming = Arc::new(Coming::default());
        assert!(!coming.has_after(0) && coming.after(0).now_or_never().is_none());
        let (first, second) = (coming.begin(), coming.begin());
        assert!(coming.has_after(0) && coming.has_after(1) && !coming.has_after(2));
        coming.after(1).await;
        drop(first);
        assert!(coming.has_after(1));
        drop(second);
        assert!(!coming.has_after(0));
        assert_eq!(coming.begun(), 2);
    }
}
