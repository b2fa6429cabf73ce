//! The recent history of rates and backlogs.
//!
//! Rates are computed from each shard's increase between two snapshots, never from a total. A shard that disappears from
//! the reports and returns therefore does not look like a burst. A lower value is accepted only from a leader with a quorum.

use std::time::{Duration, Instant};

/// How far back the history goes.
pub const HISTORY: Duration = Duration::from_hours(1);
/// The interval between the samples of the older history.
pub(super) const HISTORY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of samples in a series.
const SAMPLES_MAX: usize = 200;
/// Maximum number of series with a history in one snapshot. Further series keep only their latest value.
const HISTORIES_MAX: usize = 10_000;

/// The values of one measurement, oldest first. The last value belongs to the newest sample of the [`Timeline`].
/// Leading zeros are not stored, so an idle stream needs no memory.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Series(Vec<f32>);

impl Series {
    /// Returns the value that was sampled `back` samples before the newest one.
    pub fn at(&self, back: usize) -> f32 {
        self.0.iter().rev().nth(back).copied().unwrap_or(0.0)
    }

    pub fn latest(&self) -> f32 {
        self.at(0)
    }

    /// Returns the sum of the newest `samples` values.
    pub fn recent_sum(&self, samples: usize) -> f32 {
        // `sum` would return -0.0 for an idle series, which is displayed with its sign.
        self.0.iter().rev().take(samples).fold(0.0, |sum, value| sum + value)
    }

    /// Adds up series sample by sample.
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Series>) -> Self {
        let mut newest_first: Vec<f32> = Vec::new();
        for series in all {
            newest_first.resize(newest_first.len().max(series.0.len()), 0.0);
            for (total, value) in newest_first.iter_mut().zip(series.0.iter().rev()) {
                *total += value;
            }
        }
        newest_first.reverse();
        Self(newest_first)
    }
}

/// The times at which the series of a snapshot were sampled, oldest first.
#[derive(Debug, Clone, Default)]
pub struct Timeline(Vec<Instant>);

impl Timeline {
    /// Returns true before the second collection, when no rate is known yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns how many seconds before the newest sample each sample was taken, newest first.
    pub fn ages(&self) -> impl Iterator<Item = f32> {
        let newest = self.0.last().copied();
        let samples = self.0.iter().rev();
        samples.filter_map(move |time| Some(newest?.duration_since(*time).as_secs_f32()))
    }
}

/// Appends one sample to each series of a snapshot.
pub(super) struct Sampler {
    timeline: Timeline,
    /// Seconds since the previous collection.
    interval: f32,
    histories: usize,
    /// A sample that has absorbed its predecessor: the number of newer samples, and the predecessor's share of their time.
    merged: Option<(usize, f32)>,
}

impl Sampler {
    /// `previous` is the time and the timeline of the previous collection. Without one, all series are empty.
    pub fn new(now: Instant, previous: Option<(Instant, &Timeline)>) -> Self {
        let (mut times, mut merged) = (Vec::<Instant>::new(), None);
        if let Some((_, timeline)) = previous {
            let recent = timeline.0.iter().filter(|time| now.duration_since(**time) <= HISTORY);
            times.extend(recent.chain([&now]));
            if times.len() > SAMPLES_MAX {
                let is_dense = |three: &[Instant]| three[1] - three[0] < HISTORY_INTERVAL;
                let at = times.windows(3).position(is_dense).unwrap_or(0);
                let share = (times[at + 1] - times[at]).div_duration_f32(times[at + 2] - times[at]);
                merged = Some((times.len() - at - 3, share));
                times.remove(at + 1);
            }
        }
        Self {
            timeline: Timeline(times),
            interval: previous.map_or(0.0, |(time, _)| now.duration_since(time).as_secs_f32()),
            histories: 0,
            merged,
        }
    }

    /// Appends the rate of a counter that has increased by `increase` since the previous collection.
    pub fn rate(&mut self, previous: Option<&Series>, increase: u64) -> Series {
        self.value(previous, increase as f32 / self.interval.max(0.001))
    }

    /// Appends a value.
    pub fn value(&mut self, previous: Option<&Series>, value: f32) -> Series {
        let Some(mut keep) = self.timeline.0.len().checked_sub(1) else {
            return Series::default();
        };
        if self.histories >= HISTORIES_MAX {
            keep = 0;
        }
        let mut values = [previous.map_or(&[][..], |series| &series.0), &[value]].concat();
        if let Some((newer, share)) = self.merged
            && let Some(at) = values.len().checked_sub(newer + 1)
        {
            values[at] *= 1.0 - share;
            if at > 0 {
                let absorbed = values.remove(at - 1);
                values[at - 1] += absorbed * share;
            }
        }
        let kept = values[values.len().saturating_sub(keep + 1)..].iter().copied();
        let values: Vec<f32> = kept.skip_while(|value| *value == 0.0).collect();
        self.histories += usize::from(!values.is_empty());
        Series(values)
    }

    pub fn finish(self) -> Timeline {
        self.timeline
    }
}

/// Tracks a counter of one shard, such as its tail, that different replicas report over time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counter(Option<u64>);

impl Counter {
    /// Records a reported value and returns the increase.
    ///
    /// The first value counts as no increase, and a missing value changes nothing. A lower value is accepted only from
    /// a leader with a quorum. Any other replica may be stale, and the return to the true value would look like a
    /// burst.
    pub fn observe(&mut self, reported: Option<u64>, is_from_leader: bool) -> u64 {
        let Some(reported) = reported else { return 0 };
        let known = self.0.unwrap_or(reported);
        self.0 = Some(if is_from_leader { reported } else { reported.max(known) });
        reported.saturating_sub(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_change_does_not_look_like_a_burst() {
        let mut tail = Counter::default();
        let reports = [
            (Some(1_000_000), true),
            (Some(1_000_100), true),
            // No replica responds, then only a stale one, and then the new leader.
            (None, false),
            (Some(400_000), false),
            (Some(1_000_150), true),
            // The shard was truncated when it became a mirror.
            (Some(900_000), true),
            (Some(900_010), true),
        ];
        let increases = reports.map(|(reported, is_from_leader)| tail.observe(reported, is_from_leader));
        assert_eq!(increases, [0, 100, 0, 0, 50, 0, 10]);
    }

    #[test]
    fn history_is_bounded_and_idle_series_are_empty() {
        let mut time = Instant::now();
        let (mut timeline, mut busy, mut stopped) = (Timeline::default(), Series::default(), Series::default());
        for round in 0..2_000 {
            let now = time + Duration::from_secs(2);
            let mut sampler = Sampler::new(now, Some((time, &timeline)));
            busy = sampler.rate(Some(&busy), round);
            stopped = sampler.rate(Some(&stopped), u64::from(round < 100));
            (time, timeline) = (now, sampler.finish());
        }
        assert_eq!((busy.0.len(), timeline.ages().count()), (SAMPLES_MAX, SAMPLES_MAX));
        assert_eq!((busy.latest(), busy.at(1)), (999.5, 999.0));
        assert!(timeline.ages().last() > Some(3_560.0));
        for (back, age) in timeline.ages().enumerate() {
            // A merged sample is the mean of the 30 seconds before it.
            assert!((-0.1..4.0).contains(&(999.5 - age / 4.0 - busy.at(back))), "{back}");
        }
        assert_eq!(stopped, Series::default());

        let mut sampler = Sampler::new(time + Duration::from_secs(2), Some((time, &timeline)));
        let all: Vec<_> = (0..=HISTORIES_MAX).map(|_| sampler.rate(Some(&busy), 8)).collect();
        assert_eq!(all.last(), Some(&Series(vec![4.0])));
    }

    #[test]
    fn idle_series_sums_to_positive_zero() {
        assert_eq!(Series::default().recent_sum(3).to_string(), "0");
    }

    #[test]
    fn sums_are_aligned_at_the_newest_sample() {
        let all = [Series(vec![1.0]), Series(vec![4.0, 0.0, 2.0]), Series::default()];
        assert_eq!(Series::sum(&all), Series(vec![4.0, 0.0, 3.0]));
    }
}
