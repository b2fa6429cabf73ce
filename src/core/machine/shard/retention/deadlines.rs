//! Tells the leader when to propose the next expiry log entry.

use crate::machine::shard::ShardMachine;
use crate::model::TimeUs;

/// Maximum time by which expiry is postponed after the first message, message ID or producer is due. Below this
/// maximum, the delay is a sixteenth of its lifetime, such as the age limit. The delay lets one log entry delete many
/// expired items.
const EXPIRY_SLACK_MAX_US: u64 = 1_000_000;

/// The next deadline for each kind of expiry, or `None` if there is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryDeadlines {
    /// When messages must next be deleted because of the age limit or a size limit.
    pub messages: Option<TimeUs>,
    /// When the next TTL expires or the next scheduled message is due.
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
        let age = match (self.first_time, self.bounds.max_age_us) {
            (Some(first), Some(age)) => Some(slack(first, age)),
            (Some(_), None) | (None, Some(_)) | (None, None) => None,
        };
        let over = self.has_pending_work().then_some(self.clock);
        ExpiryDeadlines {
            messages: age.into_iter().chain(over).min(),
            timed: self.due_by_ttl().into_iter().chain(self.due_for_delivery()).min(),
            ids: self
                .ids
                .oldest()
                .map(|time| slack(time, self.config.duplicate_window_us)),
            producers: self
                .producers
                .oldest()
                .map(|time| slack(time, self.config.producer_idle_us)),
        }
    }
}
