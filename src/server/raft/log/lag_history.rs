//! Converts a replica's lag in entries into bytes and time.
//!
//! The history records when entries were appended and how large they were. Its size is bounded by merging older
//! samples, so a timestamp is accurate to within an eighth of its age.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Entries appended within this interval share a sample.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Samples are merged once their age is this many times the time span that they cover together.
const COARSENESS: u32 = 8;
const SAMPLES_MAX: usize = 512;

/// The part of a log that a replica is missing. The values are lower bounds if `predates_history` is set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogLag {
    pub bytes: u64,
    /// Age of the first missing entry.
    pub time: Duration,
    /// Whether the replica is also missing entries that are older than the recorded history.
    pub predates_history: bool,
}

/// Consecutive log entries that were appended at about the same time, ending at index `last` (inclusive).
#[derive(Debug, Clone, Copy)]
struct Sample {
    last: u64,
    /// Cumulative bytes from the start of the history up to `last`.
    bytes: u64,
    /// Time at which the sample's first entry was appended.
    at: Instant,
}

/// Append times and sizes of a log's entries.
#[derive(Debug, Default)]
pub(crate) struct LagHistory {
    /// The history covers the entries after this index.
    begins_after: u64,
    /// Cumulative bytes up to `begins_after`. Nonzero once samples have been dropped.
    begins_bytes: u64,
    samples: VecDeque<Sample>,
}

impl LagHistory {
    /// Records the append of the next entry, at `index`.
    pub fn record(&mut self, index: u64, bytes: u64, now: Instant) {
        let total = match self.samples.back_mut() {
            Some(mark) if now.saturating_duration_since(mark.at) < SAMPLE_INTERVAL => {
                mark.last = index;
                mark.bytes += bytes;
                return;
            }
            Some(mark) => mark.bytes,
            None => {
                self.begins_after = index.saturating_sub(1);
                self.begins_bytes
            }
        };
        self.samples.push_back(Sample {
            last: index,
            bytes: total + bytes,
            at: now,
        });
        if self.samples.len() >= SAMPLES_MAX {
            self.compact(now);
        }
    }

    /// Records that the entries above `last` were truncated.
    pub fn truncate(&mut self, last: u64) {
        while let Some(mark) = self.samples.pop_back() {
            let (before, bytes_before) = self.end();
            if before >= last {
                continue;
            }
            if mark.last > last {
                let bytes = interpolate(bytes_before, mark.bytes, last - before, mark.last - before);
                self.samples.push_back(Sample { last, bytes, ..mark });
            } else {
                self.samples.push_back(mark);
            }
            return;
        }
    }

    /// Returns the lag of a replica that has every entry up to and including `matched`.
    pub fn lag(&self, matched: Option<u64>, now: Instant) -> LogLag {
        let (last, total) = self.end();
        let Some(matched) = matched.filter(|m| *m >= self.begins_after) else {
            // The replica is also missing entries from before the history.
            return LogLag {
                bytes: total.saturating_sub(self.begins_bytes),
                time: self
                    .samples
                    .front()
                    .map_or(Duration::ZERO, |mark| now.saturating_duration_since(mark.at)),
                predates_history: self.begins_after > 0,
            };
        };
        if matched >= last {
            return LogLag::default();
        }
        let at = self.samples.partition_point(|mark| mark.last <= matched);
        let (before, bytes_before) = match at.checked_sub(1).and_then(|i| self.samples.get(i)) {
            Some(mark) => (mark.last, mark.bytes),
            None => (self.begins_after, self.begins_bytes),
        };
        let Some(mark) = self.samples.get(at) else {
            return LogLag::default();
        };
        let has = interpolate(bytes_before, mark.bytes, matched - before, mark.last - before);
        LogLag {
            bytes: total - has,
            time: now.saturating_duration_since(mark.at),
            predates_history: false,
        }
    }

    /// Returns the highest log index such that a replica whose log ends there would be too far behind, as decided by
    /// `is_too_much`. Returns 0 if the history has no such index, and `u64::MAX` if even a lag of zero is too much.
    pub fn newest_index_exceeding(&self, is_too_much: impl Fn(LogLag) -> bool, now: Instant) -> u64 {
        if is_too_much(LogLag::default()) {
            return u64::MAX;
        }
        let (_, total) = self.end();
        for (at, mark) in self.samples.iter().enumerate().rev() {
            let before = at.checked_sub(1).and_then(|before| self.samples.get(before));
            let (last, bytes) = before.map_or((self.begins_after, self.begins_bytes), |mark| (mark.last, mark.bytes));
            let lag = LogLag {
                bytes: total.saturating_sub(bytes),
                time: now.saturating_duration_since(mark.at),
                predates_history: false,
            };
            if is_too_much(lag) {
                return last;
            }
        }
        0
    }

    /// Returns the last index and the cumulative bytes up to it.
    fn end(&self) -> (u64, u64) {
        match self.samples.back() {
            Some(mark) => (mark.last, mark.bytes),
            None => (self.begins_after, self.begins_bytes),
        }
    }

    fn compact(&mut self, now: Instant) {
        let mut kept: VecDeque<Sample> = VecDeque::with_capacity(SAMPLES_MAX);
        for (i, mark) in self.samples.iter().enumerate() {
            // A sample spans the time until the next one. The whole merged span must be short relative to its age.
            let end = self.samples.get(i + 1).map_or(now, |next| next.at);
            match kept.back_mut() {
                Some(before) if (end - before.at) * COARSENESS < now.saturating_duration_since(before.at) => {
                    before.last = mark.last;
                    before.bytes = mark.bytes;
                }
                Some(_) | None => kept.push_back(*mark),
            }
        }
        // Shrink to half the limit so that compaction is rare.
        while kept.len() > SAMPLES_MAX / 2
            && let Some(mark) = kept.pop_front()
        {
            self.begins_after = mark.last;
            self.begins_bytes = mark.bytes;
        }
        self.samples = kept;
    }
}

/// Returns the value that lies the fraction `part / whole` of the way from `from` to `to`.
fn interpolate(from: u64, to: u64, part: u64, whole: u64) -> u64 {
    let bytes = u128::from(to - from) * u128::from(part) / u128::from(whole.max(1));
    from + u64::try_from(bytes).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn lag_counts_entries_after_matched_index() {
        let (mut history, t) = (LagHistory::default(), Instant::now());
        assert_eq!(history.lag(None, t), LogLag::default());
        // Twenty entries of 100 bytes, one every 20 ms, after ten unrecorded entries.
        for i in 0..20u32 {
            history.record(10 + u64::from(i), 100, t + 20 * i * MS);
        }
        let now = t + 1_000 * MS;
        assert_eq!(history.lag(Some(29), now), LogLag::default());
        let lag = |bytes, ms| LogLag {
            bytes,
            time: ms * MS,
            predates_history: false,
        };
        assert_eq!(history.lag(Some(28), now), lag(100, 620));
        assert_eq!(history.lag(Some(9), now), lag(2_000, 1_000));
        let at_least = LogLag {
            predates_history: true,
            ..lag(2_000, 1_000)
        };
        assert_eq!(history.lag(Some(3), now), at_least);
        assert_eq!(history.lag(None, now), at_least);
    }

    #[test]
    fn truncated_entries_do_not_count_as_lag() {
        let (mut history, t) = (LagHistory::default(), Instant::now());
        for i in 0..100u32 {
            history.record(u64::from(i), 10, t + i * MS);
        }
        history.truncate(54);
        assert_eq!(history.lag(Some(54), t + 200 * MS), LogLag::default());
        assert_eq!(history.lag(Some(44), t + 200 * MS).bytes, 100);
        history.record(55, 10, t + 300 * MS);
        assert_eq!(history.lag(Some(54), t + 300 * MS).bytes, 10);
        history.truncate(0);
        history.record(1, 10, t + 300 * MS);
        assert_eq!(history.lag(Some(0), t + 300 * MS).bytes, 10);
    }

    /// The history stays bounded and accurate to within an eighth, however long the log grows.
    #[test]
    fn history_stays_bounded_and_accurate() {
        let (mut history, t) = (LagHistory::default(), Instant::now());
        let spaced = 15 * MS;
        let count = 200_000u32;
        for i in 0..count {
            history.record(u64::from(i) + 1, 7, t + i * spaced);
            assert!(history.samples.len() <= SAMPLES_MAX);
        }
        let now = t + count * spaced;
        let oldest = u32::try_from(history.begins_after).expect("small") + 1;
        assert!(oldest < count / 2, "history is too short: it starts at {oldest}");
        for behind in [1, 2, 10, 100, 1_000, 10_000, 100_000] {
            let lag = history.lag(Some(u64::from(count - behind)), now);
            let (time, bytes) = (behind * spaced, u64::from(behind) * 7);
            let near = |estimate: f64, is: f64| (estimate - is).abs() <= is / 7.0 + 0.001;
            assert!(near(lag.time.as_secs_f64(), time.as_secs_f64()), "{behind}: {lag:?}");
            assert!(near(lag.bytes as f64, bytes as f64), "{behind}: {lag:?}");
        }
    }
}
