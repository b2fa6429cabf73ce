//! Applies expiry commands, and tells the leader when to propose the next one.

use mainstem_protocol::feature::Feature;

use super::ShardMachine;
use super::budget::WorkBudget;
use super::retention::markers::ExpiredSubjects;
use super::schedules::{Delivery, Renewals};
use super::store::trim::Trimmed;
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::ExpireOutcome;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::{Term, TimeUs};
use crate::wire::internal::v1 as pb;

/// Maximum time by which expiry is postponed after the first message, message ID or producer is due. Below this
/// maximum, the delay is a sixteenth of its lifetime, such as the age limit. The delay lets one log entry delete many
/// expired items.
const EXPIRY_SLACK_MAX_US: u64 = 1_000_000;

/// The next deadline for each kind of expiry, or `None` if there is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryDeadlines {
    /// When messages must next be deleted because of the age limit or a size limit.
    pub messages: Option<TimeUs>,
    /// When the next TTL expires, or the next scheduled message or compaction is due.
    pub timed: Option<TimeUs>,
    pub ids: Option<TimeUs>,
    pub producers: Option<TimeUs>,
}

impl ExpiryDeadlines {
    pub const NEVER: Self = Self {
        messages: None,
        timed: None,
        ids: None,
        producers: None,
    };
}

impl ShardMachine {
    /// Returns the times at which an expiry would delete enough to justify a log entry.
    ///
    /// The leader should propose `Expire` with its current time once a deadline has passed. Any applied log entry can
    /// change the deadlines.
    pub fn due(&self) -> ExpiryDeadlines {
        // A mirror deletes only what its origin has deleted.
        if self.seal().is_some() || self.config.follows {
            return ExpiryDeadlines::NEVER;
        }
        let slack =
            |time: TimeUs, after_us: u64| time.plus_us(after_us).plus_us((after_us / 16).min(EXPIRY_SLACK_MAX_US));
        let age = match (self.store.first_time(), self.retention.bounds().max_age_us) {
            (Some(first), Some(age)) => Some(slack(first, age)),
            (Some(_), None) | (None, Some(_)) | (None, None) => None,
        };
        let has_work = self.retention.has_pending_work(&self.store, self.mirror.epoch_start());
        let over = has_work.then_some(self.clock);
        let delivery = self.schedules.due_for_delivery(&self.config);
        let compaction = self
            .retention
            .pending_compactions(&self.store)
            .map(|(time, delay)| slack(time, delay));
        ExpiryDeadlines {
            messages: age.into_iter().chain(over).min(),
            timed: self
                .retention
                .due_by_ttl()
                .into_iter()
                .chain(delivery)
                .chain(compaction)
                .min(),
            ids: self
                .dedup
                .ids()
                .oldest()
                .map(|time| slack(time, self.config.duplicate_window_us)),
            producers: self
                .dedup
                .producers()
                .oldest()
                .map(|time| slack(time, self.config.producer_idle_us)),
        }
    }

    /// Applies an expiry command at feature level `level`.
    ///
    /// Deletes messages that have exceeded the age limit, their TTL, or a lowered size limit. Also expires message IDs
    /// and producers, and delivers scheduled messages that are due. The work per log entry is bounded, so the outcome
    /// may ask for another expiry.
    ///
    /// The leader adjusts the command's timestamp to compensate for wrong clocks. That adjustment is valid only for the
    /// age limit that the leader knew. From feature level 2, age expiry is therefore skipped if the shard's settings
    /// have changed since the command was proposed.
    pub fn apply_expire(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        term: Term,
        expire: &pb::Expire,
    ) -> Result<ExpireOutcome, ViewError> {
        if self.config.follows {
            return Ok(ExpireOutcome::default());
        }
        let time = TimeUs::new(expire.time_us);
        self.clock = self.clock.max(time).max(TimeUs::new(expire.due_us));
        let producers = self.dedup.expire(sink, &self.config, level, expire);
        let epoch_start = self.mirror.epoch_start();
        let mut work = self.store.budget(level);
        let mut emptied = ExpiredSubjects::default();
        // Use the entry's time rather than the shard's clock, so that messages do not expire early if an earlier
        // leader's clock was ahead.
        let is_current =
            !FrozenRule::StaleExpiry.is_active(level) || expire.revision == 0 || expire.revision == self.revision.get();
        let mut renewals = Renewals::default();
        let renews = Feature::LastingSchedules.is_active(level)
            && self.schedules.has_timers()
            && self.retention.bounds().max_age_us.is_some();
        // A renewed schedule skips the deliveries that are due, so they come first.
        let early = if renews {
            Some(self.take_due(view, sink, level, expire, &mut work)?)
        } else {
            None
        };
        let aged = if is_current && !early.as_ref().is_some_and(|delivery| delivery.more) {
            let noted = (&mut emptied, renews.then_some(&mut renewals));
            self.retention
                .expire_aged(view, sink, &mut self.store, time, &mut work, noted)?
        } else {
            Trimmed::default()
        };
        let before = self.store.messages();
        self.retention.trim_history(view, sink, &mut self.store, level)?;
        // The expiry of a subject's newest message must not reveal an excess message.
        let more_timed = self.retention.is_trimming_history(&self.store)
            || self.at_level(level, |shard| {
                shard
                    .retention
                    .expire_ttls(view, sink, &mut shard.store, expire, &mut work, &mut emptied)
            })?;
        let more_timed = more_timed
            || self.at_level(level, |shard| {
                shard
                    .retention
                    .compact(view, sink, &mut shard.store, &shard.config, TimeUs::new(expire.due_us))
            })?;
        if FrozenRule::CompleteCopies.is_active(level) && self.config.allow_rollup {
            emptied.finish_rollups(view, sink, &mut self.store, epoch_start)?;
        }
        self.retention
            .finish_markers(view, sink, &mut self.store, level, &emptied)?;
        let over = self
            .retention
            .enforce_limits(view, sink, &mut self.store, epoch_start, &mut work)?;
        if self.retention.is_cleaning_up() && !work.is_spent() {
            self.continue_cleanup(view, sink, &mut work)?;
        }
        let messages = aged.messages + before - self.store.messages();
        let mut new = emptied.into_markers(view, &self.store, &self.config)?;
        let delivery = match early {
            Some(delivery) => delivery,
            None => self.take_due(view, sink, level, expire, &mut work)?,
        };
        new.extend(delivery.items);
        new.extend(renewals.into_items(view, &self.store, TimeUs::new(expire.due_us))?);
        if !new.is_empty() {
            self.publish_own(view, sink, (level, term), &new)?;
        }
        self.write(sink);
        Ok(ExpireOutcome {
            messages,
            producers,
            more: aged.more
                || more_timed
                || over.more
                || delivery.more
                || self.retention.has_pending_work(&self.store, epoch_start),
        })
    }

    /// Returns the copies of the scheduled messages that are due.
    fn take_due(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        expire: &pb::Expire,
        work: &mut WorkBudget,
    ) -> Result<Delivery, ViewError> {
        // An inherited schedule that the origin has displaced could overwrite the message that displaced it.
        let is_inheriting =
            self.retention.is_trimming_history(&self.store) && self.store.excess.end <= self.mirror.epoch_start().get();
        if is_inheriting && FrozenRule::CompleteCopies.is_active(level) {
            return Ok(Delivery::default());
        }
        self.at_level(level, |shard| {
            shard
                .schedules
                .take_due(view, sink, &mut shard.store, &shard.config, expire, work)
        })
    }
}
