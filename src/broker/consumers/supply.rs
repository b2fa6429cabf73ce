//! What a consumer's clients may get now, apart from which of them does: there is a message, and the consumer's pace allows it.

use std::time::{Duration, Instant};

use super::backlog::Backlog;
use super::dispatcher::{Dispatcher, PAUSE};
use super::matches::RECOUNT_INTERVAL;
use super::rate::Rate;
use super::replay::Replay;
use crate::broker::error::ReadError;
use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::wire::v1::ReplayPolicy;

/// How often a waiting dispatcher looks without being woken: its consumer may have been changed.
pub(super) const LOOK: Duration = Duration::from_secs(1);

pub(super) struct Supply {
    /// Next sequence of the shard.
    pub tail: Sequence,
    /// Messages from here on are not delivered yet, if they never were.
    pub until: Sequence,
    /// The first unclaimed sequence that may match the consumer's filters.
    pub first: Sequence,
    /// Present if a filtered consumer has a session with `min_behind`.
    pub backlog: Option<Backlog>,
    pub has_any: bool,
    /// Some were delivered, or returned, and are to be delivered now.
    pub is_due: bool,
    /// There is none, but some are in the log already: a claim that is proposed now gets them, one round trip to a quorum earlier than
    /// if it came after them.
    pub is_coming: bool,
    /// So many of them may go to claims that are under way.
    pub claimed: u64,
    /// How many publishes were proposed when this was looked at.
    pub proposed: u64,
    /// The rate limit allows nothing now.
    pub is_paused: bool,
    /// So much later there may be more, although nothing new comes.
    pub again: Duration,
}

/// The consumer's pace in this shard, as long as it has one.
#[derive(Default)]
pub(super) struct Pace {
    pub rate: Option<Rate>,
    /// With the revision of the consumer for which it was made.
    replay: Option<(u64, Replay)>,
}

impl Pace {
    pub fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }
}

impl Dispatcher {
    /// Whether any client may have the messages as they come. Otherwise, more must be known of them than that they do.
    pub(super) fn is_simple(&self, status: &ConsumerStatus) -> bool {
        let has_pace = self.pace.rate.is_some() || self.pace.is_replaying();
        !has_pace && !status.is_keyed() && self.ranks.are_equal()
    }

    pub(super) async fn supply(&mut self, status: &ConsumerStatus) -> Supply {
        let proposed = self.shared.coming.begun();
        let at = self.shared.positions();
        let (tail, first) = (at.tail, self.first_candidate(status, &at));
        let counted = self.counted_backlog(status, &at).await;
        let now = Instant::now();
        let limit = self.bytes_per_second(status);
        Rate::limit(&mut self.pace.rate, limit, now);
        let pause = self.pace.rate.as_mut().and_then(|rate| rate.pause(now));
        let (until, due) = match self.replay(status, now).await {
            Ok(Some((until, due))) => (until.min(tail), due),
            Ok(None) => (tail, None),
            Err(error) => {
                tracing::debug!(shard = %self.shared.shard, %error, "a consumer's messages cannot be replayed now");
                self.pace.replay = None;
                (Sequence::new(status.next), Some(now + PAUSE))
            }
        };
        let time = self.now();
        let has_any = pause.is_none() && status.has_any(first, until, time);
        let is_coming = self.is_simple(status)
            && status.takes_new(time)
            && self.expects_match()
            && self.shared.coming.has_after(self.claimed_behind);
        // What is due already and cannot be had is not waited for.
        let waiting = status.next_time.filter(|next| *next > time);
        let waiting = waiting.map(|next| Duration::from_micros(next.get() - time.get()));
        let due = due.map(|due| due.saturating_duration_since(now));
        let again = match (pause, has_any) {
            (Some(pause), _) => pause,
            (None, true) if counted.is_some_and(|(_, is_stale)| is_stale) => RECOUNT_INTERVAL,
            // Whoever waits is not to have it.
            (None, true) => LOOK,
            (None, false) => waiting.into_iter().chain(due).min().unwrap_or(LOOK),
        };
        Supply {
            tail,
            until,
            first,
            backlog: counted.map(|(backlog, _)| backlog),
            has_any,
            is_due: status.is_due(time),
            is_coming,
            claimed: 0,
            proposed,
            is_paused: pause.is_some(),
            again: again.clamp(Duration::from_millis(1), LOOK),
        }
    }

    /// This shard's part of the consumer's rate limit; 0: there is none.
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
        let (true, Some(broker)) = (is_wanted, self.broker.upgrade()) else {
            return Ok(None);
        };
        let mut replay = match self.pace.replay.take() {
            Some((_, replay)) => replay,
            None => Replay::new(&broker, &self.shared, &self.group, status).await?,
        };
        let looked = replay.look(Sequence::new(status.next), now).await?;
        self.pace.replay = Some((revision, replay));
        Ok(Some(looked))
    }
}
