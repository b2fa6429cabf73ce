//! Computes which messages are deliverable now under the consumer's rate limit and replay policy, regardless of the
//! session that receives them.

use std::sync::Weak;
use std::time::{Duration, Instant};

use super::Consumers;
use super::backlog::Backlog;
use super::dispatcher::{Dispatcher, READ_RETRY_DELAY};
use super::matches::RECOUNT_INTERVAL;
use super::rate_limit::RateLimiter;
use super::replay::Replay;
use crate::error::ReadError;
use crate::machine::ConsumerStatus;
use crate::model::{Sequence, micros};
use crate::raft::{Group, Positions, ShardHandle};
use crate::wire::v1::ReplayPolicy;

/// Interval at which a waiting dispatcher rechecks its consumer, which may have been changed.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same interval while the shard awaits the first shard's consumers.
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Supply {
    /// The sequence that the shard's next message will get.
    pub tail: Sequence,
    /// A message that has never been delivered is deliverable only if its sequence is below this bound.
    pub until: Sequence,
    /// The first sequence that is not assigned to a session yet and may match the consumer's filters.
    pub first: Sequence,
    /// The number of undelivered matching messages. Counted only for a filtered consumer with a session that has a
    /// backlog threshold (`min_behind`).
    pub backlog: Option<Backlog>,
    pub has_any: bool,
    /// The consumer can take new messages, at the latest when its next command is applied.
    pub has_capacity: bool,
    /// Some messages are due for redelivery.
    pub is_due: bool,
    /// A publish is proposed but not yet applied. A request for messages that is proposed now follows the publish in
    /// the log and receives its messages, which saves one quorum round trip.
    pub has_in_flight: bool,
    /// Upper bound on the number of messages that the in-flight log entries will assign to sessions.
    pub claimed: u64,
    /// Number of publishes that the shard had proposed when this struct was computed.
    pub proposed: u64,
    /// The rate limit currently allows no delivery, or the shard awaits the first shard's consumers.
    pub is_paused: bool,
    /// Time after which more messages may become deliverable without a new publish.
    pub recheck_after: Duration,
    /// Time alone cannot make a message deliverable, so a recheck is needed only after an event.
    pub is_idle: bool,
    /// The consumer's revision.
    revision: u64,
}

impl Supply {
    /// Waits for the first tick after an event that may affect an idle consumer. Waiting for the tick limits the cost of
    /// frequent events, such as catalog changes.
    pub async fn outdated(&self, consumers: &Weak<Consumers>, group: &Group, shared: &ShardHandle, consumer: u64) {
        let Some(consumers) = consumers.upgrade() else { return };
        let (mut catalog, mut positions) = (consumers.view.watch(), shared.watch());
        // A replica whose disk stalls wakes its readers, and stops leading without a leader change.
        let is_changed = |at: &Positions| at.closed || at.visible_tail() > self.tail || !group.is_leader();
        let shard_changed = async { positions.wait_for(is_changed).await.is_ok() };
        tokio::select! {
            () = consumers.changes.changed(group, shared, consumer, self.revision + 1) => {}
            _ = shard_changed => {}
            // The shard may have moved.
            _ = catalog.changed() => {}
        }
        tokio::time::sleep(next_tick(consumers.clock.delivery_now_us())).await;
    }
}

/// The rechecks of all dispatchers are aligned, so that they share one wakeup of the runtime.
fn next_tick(now_us: u64) -> Duration {
    RECHECK_INTERVAL - Duration::from_micros(now_us % micros(RECHECK_INTERVAL))
}

/// Rate limit and replay state of a consumer in one shard.
#[derive(Default)]
pub(super) struct Pace {
    pub rate: Option<RateLimiter>,
    /// The replay state, and the consumer revision that it was created for.
    replay: Option<(u64, Replay)>,
}

impl Pace {
    pub fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }
}

impl Dispatcher {
    /// Returns `true` if any session may receive any message without delay. That requires a consumer without a rate
    /// limit, paced replay, ordering keys or priorities.
    pub(super) fn is_simple(&self, status: &ConsumerStatus) -> bool {
        let has_pace = self.pace.rate.is_some() || self.pace.is_replaying();
        !has_pace && !status.is_keyed() && self.priorities.are_equal()
    }

    pub(super) async fn supply(&mut self, status: &ConsumerStatus) -> Supply {
        let proposed = self.shared.in_flight.started();
        let mut at = self.shared.positions();
        at.tail = at.visible_tail().max(at.floor);
        let (tail, first) = (at.tail, self.first_candidate(status, &at));
        let counted = self.counted_backlog(status, &at).await;
        let now = Instant::now();
        let limit = self.bytes_per_second(status);
        RateLimiter::set_limit(&mut self.pace.rate, limit, now);
        // After a forced promotion, the shard may have missed an edit. Its outdated filters would skip messages.
        let awaits_consumers = self.shared.awaits_consumers().is_some();
        self.was_awaiting_consumers = awaits_consumers;
        let pause = if awaits_consumers {
            Some(ADOPTION_POLL_INTERVAL)
        } else {
            self.pace.rate.as_mut().and_then(|rate| rate.pause(now))
        };
        let (until, due) = match self.replay(status, now).await {
            Ok(Some((until, due))) => (until.min(tail), due),
            Ok(None) => (tail, None),
            Err(error) => {
                tracing::debug!(shard = %self.shared.shard, %error, "failed to read messages for a replay");
                self.pace.replay = None;
                (Sequence::new(status.next), Some(now + READ_RETRY_DELAY))
            }
        };
        let time = self.now();
        let frees_slots = status.is_blocked_by_trimmed(at.floor, time);
        let has_any = pause.is_none() && (status.has_any(first, until, time) || (first < until && frees_slots));
        let is_coming = self.is_simple(status)
            && !awaits_consumers
            && at.standby.required_from.is_none()
            && status.takes_new(time)
            && self.expects_match()
            && self.shared.in_flight.has_after(self.publishes_at_last_claim);
        // Do not wait for a deadline that has already passed.
        let waiting = status.next_time.filter(|next| *next > time);
        let waiting = waiting.map(|next| Duration::from_micros(next.get() - time.get()));
        let due = due.map(|due| due.saturating_duration_since(now));
        let recheck_after = match (pause, has_any) {
            (Some(pause), _) => pause,
            (None, true) if counted.is_some_and(|(_, is_stale)| is_stale) => RECOUNT_INTERVAL,
            // Messages are available, but none of the waiting sessions may receive them.
            (None, true) => RECHECK_INTERVAL,
            (None, false) => waiting.into_iter().chain(due).min().unwrap_or(RECHECK_INTERVAL),
        };
        // On a busy shard, a filtered consumer would be woken by a non-matching publish before every tick.
        let is_busy = at
            .last_time
            .is_some_and(|last| time < last.plus_us(micros(RECHECK_INTERVAL)));
        let is_idle = first >= tail
            && status.pending == 0
            && status.next_time.is_none()
            && !status.is_exclusive()
            && (status.filters().is_empty() || !is_busy);
        Supply {
            tail,
            until,
            first,
            backlog: counted.map(|(backlog, _)| backlog),
            has_any,
            has_capacity: status.has_capacity || frees_slots,
            is_due: status.is_due(time),
            has_in_flight: is_coming,
            claimed: 0,
            proposed,
            is_paused: pause.is_some(),
            recheck_after: recheck_after.min(next_tick(time.get())).max(Duration::from_millis(1)),
            is_idle,
            revision: status.consumer.revision,
        }
    }

    /// Returns this shard's share of the consumer's rate limit, or 0 if there is no limit.
    fn bytes_per_second(&self, status: &ConsumerStatus) -> f64 {
        let spec = status.consumer.spec.as_ref();
        let limit = spec.map_or(0, |spec| spec.bytes_per_second);
        if limit == 0 {
            return 0.0;
        }
        let stream = self.view.stream_of(self.shared.shard);
        limit as f64 / stream.map_or(1, |stream| stream.shards.len()).max(1) as f64
    }

    async fn replay(
        &mut self,
        status: &ConsumerStatus,
        now: Instant,
    ) -> Result<Option<(Sequence, Option<Instant>)>, ReadError> {
        let spec = status.consumer.spec.as_ref();
        let is_wanted = spec.is_some_and(|spec| spec.replay() == ReplayPolicy::Original);
        let revision = status.consumer.revision;
        if !is_wanted || self.pace.replay.as_ref().is_some_and(|(of, _)| *of != revision) {
            self.pace.replay = None;
        }
        let (true, Some(consumers)) = (is_wanted, self.consumers.upgrade()) else {
            return Ok(None);
        };
        let mut replay = match self.pace.replay.take() {
            Some((_, replay)) => replay,
            None => Replay::new(&consumers, &self.shared, &self.group, status).await?,
        };
        let polled = replay.poll(Sequence::new(status.next), now).await?;
        self.pace.replay = Some((revision, replay));
        Ok(Some(polled))
    }
}
