//! Tracks which of a shard's messages match a consumer's filters, so that the dispatcher can skip the rest and count
//! the backlog.

use std::time::{Duration, Instant};

use super::backlog::{Backlog, ScanLimit, backlogs, first_unclaimed};
use super::dispatcher::Dispatcher;
use crate::machine::ConsumerStatus;
use crate::machine::consumer::filters_of;
use crate::model::Sequence;
use crate::raft::{Positions, ShardHandle, Subscription};
use crate::wire::internal as pb;

/// Minimum interval between two counts of the backlog. The count is needed for sessions that receive messages only
/// while the backlog is at least `min_behind`.
pub(super) const RECOUNT_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for counting the backlog. The dispatcher serves no session while it counts.
const COUNT_TIME_LIMIT: Duration = Duration::from_millis(30);
/// Counting stops once the backlog exceeds the highest `min_behind` threshold of any session by this many messages.
/// This also limits how many messages a session with a threshold receives in one batch.
const COUNT_MARGIN: u64 = 1_024;
/// Time that an exiting dispatcher waits for its last log entry to be applied.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

struct Counted {
    backlog: Backlog,
    at: Instant,
    /// The inputs of the count: the consumer's position, new message count and revision, the shard's tail and message
    /// count, and the backlog threshold. The count is valid while they are unchanged.
    version: [u64; 6],
    delivered: u64,
}

#[derive(Default)]
pub(super) struct Matches {
    /// Reports new messages that match the consumer's filters. `None` if the consumer has no filters.
    subscription: Option<Subscription>,
    counted: Option<Counted>,
    /// The consumer's `filter_id` and `filter_revision` when the dispatcher last checked them.
    filter_id: u64,
    pub filter_revision: u64,
}

impl Matches {
    /// Waits until the shard may have a message for the consumer at or after `tail`.
    pub async fn new_messages(&self, shard: &ShardHandle, tail: Sequence) {
        let mut positions = shard.watch();
        // A subscription reports a match when it is stored, which can be before the standby confirms it.
        match self
            .subscription
            .as_ref()
            .filter(|_| positions.borrow().standby.required_from.is_none())
        {
            Some(subscription) => subscription.matched().await,
            None => drop(positions.wait_for(|at| at.visible_tail() > tail || at.removed).await),
        }
    }
}

impl Dispatcher {
    /// Returns the first sequence that is not assigned to a session yet and may match the consumer's filters. The first
    /// call, and the first call after an edit of the filters, subscribe to matching messages.
    pub(super) fn first_candidate(&mut self, status: &ConsumerStatus, at: &Positions) -> Sequence {
        if self.matches.filter_id != status.filter_id() {
            self.keys = None;
            self.matches = Matches {
                filter_id: status.filter_id(),
                filter_revision: status.consumer.filter_revision,
                ..Matches::default()
            };
        }
        if self.matches.subscription.is_none() && !status.filters().is_empty() {
            let filters = filters_of(&status.consumer);
            self.matches.subscription = Some(self.shared.subscriptions.subscribe(status.filter_id(), filters));
        }
        first_unclaimed(&self.shared, status, at)
    }

    /// Returns `true` if the next publish is likely to contain a message for this consumer.
    pub(super) fn expects_match(&self) -> bool {
        let subscription = self.matches.subscription.as_ref();
        subscription.is_none_or(Subscription::expects_match)
    }

    /// Returns a range of messages that are known not to match the filters. The next log entry moves the consumer past
    /// that range.
    pub(super) fn unmatched(&self) -> Option<pb::Unmatched> {
        if self.matches.subscription.is_none() || self.shared.awaits_consumers().is_some() {
            return None;
        }
        let (status, at) = (self.shared.consumer(self.consumer)?, self.shared.positions());
        let from = status.next.max(at.floor.get());
        let upto = first_unclaimed(&self.shared, &status, &at).get();
        (from < upto).then_some(pb::Unmatched { from, upto })
    }

    /// Commits the consumer's progress past non-matching messages, which is otherwise kept only in memory. Runs before
    /// the dispatcher exits. If the commit fails, the messages are scanned again later.
    pub(super) async fn flush_unmatched(&self) {
        let Some(unmatched) = self.unmatched() else { return };
        let op = pb::group_command::Op::Consume(pb::Consume {
            shard_id: self.shared.shard.get(),
            consumer: self.consumer,
            time_us: self.now().get(),
            unmatched: Some(unmatched),
            filter_revision: self.matches.filter_revision,
            ..pb::Consume::default()
        });
        let flush = self.group.execute(self.view.feature_level(), op);
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.stop.run_until_cancelled(flush)).await;
    }

    /// Returns the backlog of a filtered consumer, and whether that count is stale. Returns `None` if no session has a
    /// backlog threshold (`min_behind`).
    pub(super) async fn counted_backlog(&mut self, status: &ConsumerStatus, at: &Positions) -> Option<(Backlog, bool)> {
        let threshold = self.priorities.min_behind_max();
        if threshold == 0 || self.matches.subscription.is_none() {
            return None;
        }
        let (revision, tail) = (status.consumer.revision, at.tail.get());
        let version = [status.next, status.new_messages, revision, tail, at.messages, threshold];
        if let Some(counted) = &self.matches.counted
            && (counted.version == version || counted.at.elapsed() < RECOUNT_INTERVAL)
        {
            let mut backlog = counted.backlog;
            backlog.messages = backlog
                .messages
                .saturating_sub(status.delivered.saturating_sub(counted.delivered));
            if counted.version != version {
                backlog.before_first_match = 0;
            }
            return Some((backlog, counted.version != version));
        }
        let limit = ScanLimit {
            time: COUNT_TIME_LIMIT,
            matches: threshold.saturating_add(COUNT_MARGIN),
        };
        let consumers = self.consumers.upgrade()?;
        let backlog = backlogs(&consumers.replicas, &self.group, &self.shared, &[status], limit)
            .await
            .ok()?
            .pop()?;
        self.matches.counted = Some(Counted {
            backlog,
            at: Instant::now(),
            version,
            delivered: status.delivered,
        });
        Some((backlog, false))
    }
}
