//! Tracks timestamps that turned out to be too early, so that messages expire according to their real age.
//!
//! While the wall clock is distrusted, time continues from the last timestamp. If the wall clock later proves to be
//! right, the node's time jumps forward, and the timestamps issued in between are too early by the size of that jump.
//!
//! Age limits, TTLs and deduplication windows add the correction, and the stored timestamps do not change. Merging two
//! corrections can only delay expiry.
//!
//! Each node saves its corrections in a file, and sends them with every clock reading. The catalog could only be a
//! third copy, because a node records corrections at startup and without a quorum, and TTLs expire without the catalog.

use std::collections::BTreeMap;

use super::DISAGREEMENT_US_MAX;

/// Maximum number of corrected timestamp ranges to keep. Beyond that, the oldest two ranges are merged.
const SHIFTS_MAX: usize = 8;

/// A correction: timestamps in `from_us..=until_us` are too early by `by_us`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Correction {
    pub from_us: u64,
    pub until_us: u64,
    pub by_us: u64,
}

/// The ranges of message timestamps that this node or its peers issued with a slow clock. Persisted across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Corrections {
    /// The timestamps that will turn out to be too early if the wall clock proves right. Set while the node's time is
    /// behind a wall clock that the node does not trust. `until_us` is the time when this range was last updated.
    pub suspected: Option<Correction>,
    /// The ranges of timestamps that this node is known to have issued too early, oldest first.
    pub own: Vec<Correction>,
    /// The ranges of timestamps that other nodes issued too early, by node ID. They matter because this node can become
    /// the leader of shards that another node wrote.
    pub peers: BTreeMap<u64, Vec<Correction>>,
}

impl Corrections {
    /// Records that the wall clock has proved right, so the timestamps in `shift` are definitely too early.
    pub(super) fn confirm(&mut self, shift: Correction) {
        self.suspected = None;
        self.add(shift);
    }

    /// Records a range of timestamps that are too early, unless the error is less than 30 seconds.
    pub(super) fn add(&mut self, shift: Correction) {
        if shift.by_us < DISAGREEMENT_US_MAX {
            return;
        }
        if let [first, second, ..] = self.own[..]
            && self.own.len() >= SHIFTS_MAX
        {
            // Merging treats the timestamps in between as younger than they are, which only delays expiry.
            self.own[1] = Correction {
                from_us: first.from_us.min(second.from_us),
                until_us: first.until_us.max(second.until_us),
                by_us: first.by_us.saturating_add(second.by_us),
            };
            self.own.remove(0);
        }
        self.own.push(shift);
    }

    /// Stores the ranges of too-early timestamps that node `from` reports for node `of`. If these are different nodes,
    /// the report is accepted only if nothing is known about `of` yet, or if it extends the known list.
    pub(super) fn add_report(&mut self, from: u64, of: u64, shifts: Vec<Correction>) {
        let last = self.peers.get(&of).and_then(|known| known.last());
        let is_newer = last.is_none_or(|last| shifts.contains(last) && shifts.last() != Some(last));
        if !shifts.is_empty() && (from == of || is_newer) {
            self.peers.insert(of, shifts);
        }
    }

    /// Returns the current time, adjusted for checking the age limit `max_age_us`. Comparing timestamps against the
    /// result never expires a message early, regardless of which node wrote the message.
    pub fn expiry_us(&self, now_us: u64, max_age_us: u64) -> u64 {
        let all = self.peers.values().chain([&self.own]);
        let times = all.map(|shifts| Self::expiry_by(shifts, now_us, max_age_us));
        times.min().unwrap_or(now_us)
    }

    /// Returns the ranges of timestamps that are too early, sorted and disjoint. Where the ranges of several nodes
    /// overlap, the largest error is used.
    pub fn too_early(&self) -> Vec<Correction> {
        let lists: Vec<&Vec<Correction>> = self.peers.values().chain([&self.own]).collect();
        let ends = lists.iter().copied().flatten();
        let mut bounds: Vec<u64> = ends
            .flat_map(|shift| [shift.from_us, shift.until_us.saturating_add(1)])
            .collect();
        bounds.sort_unstable();
        bounds.dedup();
        let by = |shifts: &Vec<Correction>, at: u64| {
            let holds = shifts
                .iter()
                .filter(|shift| (shift.from_us..=shift.until_us).contains(&at));
            holds.fold(0, |sum: u64, shift| sum.saturating_add(shift.by_us))
        };
        let between = bounds.array_windows().map(|&[from_us, next_us]| Correction {
            from_us,
            until_us: next_us - 1,
            by_us: lists.iter().map(|shifts| by(shifts, from_us)).max().unwrap_or(0),
        });
        between.filter(|shift| shift.by_us > 0).collect()
    }

    fn expiry_by(shifts: &[Correction], now_us: u64, max_age_us: u64) -> u64 {
        let mut bounds: Vec<u64> = shifts
            .iter()
            .flat_map(|shift| [shift.from_us, shift.until_us.saturating_add(1)])
            .chain([0])
            .collect();
        bounds.sort_unstable();
        bounds.dedup();
        // Find the first timestamp that has not expired. The error is constant between adjacent bounds.
        let first_young = bounds.iter().enumerate().filter_map(|(at, from)| {
            let holds = |shift: &&Correction| shift.from_us <= *from && *from <= shift.until_us;
            let too_early = shifts
                .iter()
                .filter(holds)
                .fold(0, |sum: u64, shift| sum.saturating_add(shift.by_us));
            let young = (now_us + 1)
                .saturating_sub(max_age_us)
                .saturating_sub(too_early)
                .max(*from);
            (bounds.get(at + 1).is_none_or(|to| young < *to)).then_some(young)
        });
        let first_young = first_young.min().unwrap_or(0);
        now_us.min(first_young.saturating_add(max_age_us).saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000_000;
    const DAY: u64 = 24 * HOUR;
    const START: u64 = 20_000 * DAY;

    fn shift(from_us: u64, until_us: u64, by_us: u64) -> Correction {
        Correction {
            from_us,
            until_us,
            by_us,
        }
    }

    /// Counts how many of these timestamps have expired.
    fn expired(corrections: &Corrections, now_us: u64, max_age_us: u64, stamps: &[u64]) -> usize {
        let by = corrections.expiry_us(now_us, max_age_us);
        assert!(by <= now_us);
        stamps.iter().filter(|stamp| **stamp + max_age_us <= by).count()
    }

    #[test]
    fn no_corrections_leave_time_unchanged() {
        for age in [0, 1, HOUR, 2 * START] {
            assert_eq!(Corrections::default().expiry_us(START, age), START, "{age}");
        }
    }

    #[test]
    fn early_timestamps_expire_at_real_age() {
        // The node was offline for 30 days, then ran for an hour with its time continuing from its last timestamp.
        let mut corrections = Corrections::default();
        corrections.confirm(shift(START, START + HOUR, 30 * DAY));
        let stamps = [
            START - DAY,
            START - 1,
            START,
            START + HOUR / 2,
            START + HOUR,
            START + HOUR + 30 * DAY,
        ];
        let accepted = START + HOUR + 30 * DAY;
        for (after, age, gone) in [
            (0, HOUR / 2, 4),
            (0, 2 * HOUR, 2),
            (0, 30 * DAY, 2),
            (0, 31 * DAY + 2 * HOUR, 0),
            (HOUR, 2 * HOUR, 3),
            (HOUR + HOUR / 2, 2 * HOUR, 4),
            (2 * HOUR, 2 * HOUR, 6),
        ] {
            assert_eq!(
                expired(&corrections, accepted + after, age, &stamps),
                gone,
                "{after} {age}"
            );
        }
    }

    #[test]
    fn peer_corrections_are_applied() {
        let found = vec![shift(START, START + HOUR, 30 * DAY)];
        let mut corrections = Corrections::default();
        corrections.add_report(2, 1, found.clone());
        corrections.add_report(3, 1, vec![shift(0, 1, HOUR)]);
        corrections.add_report(1, 1, Vec::new());
        assert_eq!(
            corrections.peers,
            BTreeMap::from([(1, found)]),
            "an unrelated second-hand report is ignored"
        );
        let now = START + HOUR + 30 * DAY;
        assert_eq!(
            expired(&corrections, now, 2 * HOUR, &[START - 1, START, START + HOUR]),
            1
        );
    }

    #[test]
    fn the_largest_error_of_a_timestamp_counts() {
        let mut corrections = Corrections::default();
        assert!(corrections.too_early().is_empty());
        corrections.confirm(shift(START, START + 4 * HOUR, DAY));
        corrections.confirm(shift(START + HOUR, START + 2 * HOUR, 2 * DAY));
        corrections.add_report(2, 2, vec![shift(START + 3 * HOUR, START + 6 * HOUR, 3 * DAY)]);
        let early = corrections.too_early();
        assert!(
            early.windows(2).all(|pair| pair[0].until_us < pair[1].from_us),
            "{early:?}"
        );
        for (half, days) in [0, 1, 1, 3, 3, 3, 1, 3, 3, 3, 3, 3, 3, 3, 0].into_iter().enumerate() {
            let stamp = START - HOUR / 2 + half as u64 * HOUR / 2;
            let mut found = early
                .iter()
                .filter(|early| (early.from_us..=early.until_us).contains(&stamp));
            assert_eq!(found.next().map_or(0, |early| early.by_us), days * DAY, "{half}");
            let due = stamp + days * DAY + HOUR;
            assert_eq!(expired(&corrections, due - 1, HOUR, &[stamp]), 0, "{half}");
        }
    }

    #[test]
    fn small_corrections_are_ignored_and_many_are_merged() {
        let mut corrections = Corrections::default();
        corrections.confirm(shift(START, START + HOUR, DISAGREEMENT_US_MAX - 1));
        assert!(corrections.own.is_empty());
        for n in 0..20 {
            let from = START + n * DAY;
            corrections.confirm(shift(from, from + HOUR, HOUR));
            let fresh = from + HOUR;
            assert_eq!(expired(&corrections, fresh + HOUR, HOUR / 2, &[fresh]), 0);
        }
        assert_eq!(corrections.own.len(), SHIFTS_MAX);
        assert_eq!(
            expired(&corrections, START + 100 * DAY, DAY, &[START, START + 5 * DAY]),
            2
        );
    }
}
