//! Raises and clears the alarms about the tier.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{Tier, TierError};
use crate::base::alarms::AlarmKind;

/// Interval between checks while the node has an alarm about the tier, and while it has none.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Every change of an alarm's text is an event, so the text is updated at most this often.
const UPDATE_INTERVAL: Duration = Duration::from_secs(60);
const FIRST_UPDATE_DELAY: Duration = Duration::from_secs(10);

/// Each activity reports its own result, because a store can permit one and deny another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Check,
    Describe,
    Upload,
    Download,
    Sweep,
}

#[derive(Default)]
pub(super) struct Failures {
    errors: BTreeMap<Activity, TierError>,
    /// The start of the outage, the size of the local messages at that time, and the time of the next update.
    outage: Option<(Instant, u64, Instant)>,
}

impl Tier {
    pub(super) async fn run_checks(&self) {
        let alarms = &self.broker.publishes.alarms;
        let mut due = Instant::now();
        loop {
            self.frames.free_idle();
            self.report(Activity::Download, self.frames.failure());
            let has_alarm = [AlarmKind::TierUnavailable, AlarmKind::TierShared]
                .into_iter()
                .any(|kind| alarms.is_on(kind));
            if has_alarm || Instant::now() >= due {
                due = Instant::now() + CHECK_INTERVAL;
                self.report(Activity::Check, self.check_owners().await.err());
            }
            Box::pin(self.recheck_damage()).await;
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Forgets the failures of a location that is no longer used.
    pub(super) fn clear_alarms(&self) {
        *self.failures.lock() = Failures::default();
        self.frames.damaged.lock().clear();
        for kind in [
            AlarmKind::TierUnavailable,
            AlarmKind::TierShared,
            AlarmKind::TierDamaged,
        ] {
            self.broker.publishes.alarms.clear(kind);
        }
    }

    /// Keeps the alarm on until the known damage has been repaired, or its messages have been deleted.
    async fn recheck_damage(&self) {
        let alarms = &self.broker.publishes.alarms;
        loop {
            let first = self
                .frames
                .damaged
                .lock()
                .first_key_value()
                .map(|(id, error)| (*id, error.to_string()));
            let Some(((shard, base), reason)) = first else {
                return alarms.clear(AlarmKind::TierDamaged);
            };
            if !matches!(self.lost_frame(shard, base).await, Ok(None)) {
                return alarms.raise(AlarmKind::TierDamaged, reason);
            }
            self.frames.damaged.lock().remove(&(shard, base));
        }
    }

    pub(super) fn report(&self, activity: Activity, error: Option<TierError>) {
        let alarms = &self.broker.publishes.alarms;
        let now = Instant::now();
        let Failures { errors, outage } = &mut *self.failures.lock();
        errors.remove(&activity);
        errors.extend(error.map(|error| (activity, error)));
        let Some(error) = errors.values().next() else {
            *outage = None;
            return alarms.clear(AlarmKind::TierUnavailable);
        };
        let bytes = self.broker.groups.directory().bytes();
        let space = self.broker.groups.state().space();
        let (since, bytes_before, update_at) = outage.get_or_insert((now, bytes, now));
        if now >= *update_at {
            *update_at = now
                + if now == *since {
                    FIRST_UPDATE_DELAY
                } else {
                    UPDATE_INTERVAL
                };
            let forecast = forecast(
                space.free.saturating_sub(space.needed),
                bytes.saturating_sub(*bytes_before),
                now - *since,
            );
            alarms.raise(AlarmKind::TierUnavailable, format!("{error}; {forecast}"));
        }
    }
}

/// Describes how long `free` bytes last if the local messages keep growing by `growth` bytes per `period`.
fn forecast(free: u64, growth: u64, period: Duration) -> String {
    let room = format!("the disk has room for {} MiB", free >> 20);
    if growth == 0 {
        return room;
    }
    let left = match (free as f64 / growth as f64 * period.as_secs_f64() / 60.0) as u64 {
        minutes @ 0..120 => format!("{minutes} min"),
        minutes @ 120..2_880 => format!("{} hours", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    };
    format!("{room}, which lasts about {left}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forecast_extrapolates_the_growth() {
        let at = |growth| forecast(600 << 20, growth, Duration::from_secs(60));
        assert_eq!(at(0), "the disk has room for 600 MiB");
        assert!(at(1 << 20).ends_with("about 10 hours") && at(60 << 20).ends_with("about 10 min"));
    }
}
