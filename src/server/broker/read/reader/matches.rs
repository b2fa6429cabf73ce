//! Lets a filtered reader sleep through the messages that its filters do not match.
//!
//! Otherwise each publish would wake every reader of the shard, and each of them would examine the batch.

use tokio::sync::watch;

use super::{ShardReader, Source};
use crate::model::Sequence;
use crate::raft::Subscription;

/// With fewer watchers, each reader examines the batches itself. That keeps the work off the task that applies the log.
const SHARED_MATCHING_WATCHERS_MIN: usize = 16;
const NEVER: Sequence = Sequence::new(u64::MAX);

pub(super) struct Matches {
    subscription: Subscription,
    events: watch::Receiver<()>,
}

impl ShardReader {
    /// Like [`changed`](Self::changed), but may ignore new messages that do not match the filters. Cancel safe.
    pub async fn relevant_change(&mut self) {
        if self.matches.is_none() {
            self.matches = self.subscribe();
        }
        // A subscription reports a match when it is stored, which can be before the standby confirms it.
        let is_exact = self.positions().standby.required_from.is_none();
        match &mut self.matches {
            Some(matches) if is_exact && matches.subscription.first_candidate(self.next, NEVER) == NEVER => {
                tokio::select! {
                    () = matches.subscription.matched() => {}
                    _ = matches.events.changed() => {}
                }
            }
            Some(_) | None => self.changed().await,
        }
    }

    fn subscribe(&self) -> Option<Box<Matches>> {
        let (Some(filters), Source::Local { shared, .. }) = (&self.filters, &self.source) else {
            return None;
        };
        if shared.watchers() < SHARED_MATCHING_WATCHERS_MIN || self.compacted.is_some() {
            return None;
        }
        let mut events = shared.watch_reader_events();
        // An event may have happened since the last step.
        events.mark_changed();
        let subscription = shared
            .subscriptions
            .subscribe(rand::random(), filters.filters().to_vec());
        Some(Box::new(Matches { subscription, events }))
    }

    /// Moves past the messages that the reader has slept through. Retention may have deleted them, which is no loss to it.
    pub fn skip_unmatched(&mut self) {
        if let Some(matches) = self.matches.as_ref().filter(|_| self.unverified_epoch.is_none()) {
            let tail = self.positions().tail.min(self.until);
            self.next = matches.subscription.first_candidate(self.next, tail);
            self.drop_passed();
        }
    }
}
