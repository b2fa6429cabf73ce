//! Judges this node's clock against those of its peers. This module does no I/O: the control layer collects the
//! readings.
//!
//! Two clocks agree if they differ by less than [`DISAGREEMENT_US_MAX`]. A clock is confirmed once a majority has
//! agreed with it since its node started. If any clock is confirmed, only confirmed clocks vote, so machines that boot
//! with the same wrong time cannot outvote one that kept running.
//!
//! A confirmed clock stays confirmed while other nodes are offline, because a clock that has not jumped is still right.
//! With an even number of clocks, the median is the later one, because a timestamp that is too early makes a message
//! expire too soon. A node whose clock is outvoted does not expire messages by its peers' time, because it would base
//! an irreversible decision on readings that are several seconds old.
//!
//! Marzullo's algorithm, which finds one interval that a majority agrees on, is not used. Without a majority it has no
//! result, but timestamps, redeliveries and deduplication must continue. It also ignores the slow clock of a minority,
//! whose timestamps are in the data, and lets nodes that boot with the same wrong time outvote a confirmed clock.

use super::DISAGREEMENT_US_MAX;

/// Maximum decrease of [`ClockVerdict::lag_us`] per comparison. With one comparison every 5 s, this is 0.1% of the
/// elapsed time. The lag must decrease slowly, because data timestamped by the slower clock is retained for minutes or
/// hours.
const LAG_DECAY_US: u64 = 5_000;

/// A peer's clock, relative to this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSample {
    /// Offset from this node's own time in microseconds. Positive if the peer is ahead.
    pub ahead_us: i64,
    /// Whether a majority has agreed with the peer's clock since the peer started.
    pub confirmed: bool,
}

/// How this node's clock compares with those of its peers. Offsets are relative to this node's own time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    /// Too few nodes have reported their time since this node started.
    Unknown,
    /// A majority of the nodes agreed with this clock, and no later comparison has contradicted that.
    Agrees,
    /// The peers agree with each other on a time that differs from this node's time by `ahead_us`.
    Off { ahead_us: i64 },
    /// No majority of the nodes agrees on a time. `ahead_us` is the offset of the median clock (the later of the two
    /// middle clocks if their number is even), and `earliest_us` is the offset of the earliest clock.
    Split { ahead_us: i64, earliest_us: i64 },
}

/// The result of comparing this node's clock with those of its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockVerdict {
    pub agreement: Agreement,
    /// Whether a majority of the nodes, including at least one peer, has agreed with this clock, and no later
    /// comparison has contradicted that.
    pub confirmed: bool,
    /// How far the slowest clock that issues timestamps is behind this node's timestamps. This can be almost twice
    /// [`DISAGREEMENT_US_MAX`], because two clocks can each agree with a third clock that lies between them.
    pub lag_us: u64,
    /// Whether the nodes that responded disagree on the time and are less than a majority of the cluster. Even the
    /// earliest of their clocks may then be wrong.
    pub is_split_without_quorum: bool,
}

impl ClockVerdict {
    /// The result for a cluster node that has not compared its clock with its peers yet.
    pub const UNKNOWN: Self = Self {
        agreement: Agreement::Unknown,
        confirmed: false,
        lag_us: 0,
        is_split_without_quorum: false,
    };
    /// The result for a node without peers, which always trusts its own clock.
    pub const ALONE: Self = Self {
        agreement: Agreement::Agrees,
        confirmed: false,
        lag_us: 0,
        is_split_without_quorum: false,
    };

    /// Computes the new comparison result from the previous result (`self`) and the peers' clock samples. `members` is
    /// the cluster size, including this node. Nodes without a sample do not vote.
    pub fn update(self, members: usize, samples: &[ClockSample]) -> Self {
        let (agreement, confirmed) = self.next_agreement(members, samples);
        let followed = match agreement {
            Agreement::Off { ahead_us } => ahead_us,
            Agreement::Agrees | Agreement::Unknown | Agreement::Split { .. } => 0,
        };
        let behind = samples.iter().filter(|sample| sample.ahead_us < followed);
        let behind = behind.map(|sample| sample.ahead_us.abs_diff(followed));
        let lag_us = behind.filter(|lag| *lag < 2 * DISAGREEMENT_US_MAX).max().unwrap_or(0);
        Self {
            agreement,
            confirmed,
            lag_us: lag_us.max(self.lag_us.saturating_sub(LAG_DECAY_US)),
            is_split_without_quorum: matches!(agreement, Agreement::Split { .. }) && (samples.len() + 1) * 2 <= members,
        }
    }

    fn next_agreement(self, members: usize, samples: &[ClockSample]) -> (Agreement, bool) {
        let own = ClockSample {
            ahead_us: 0,
            confirmed: self.confirmed,
        };
        let all = || samples.iter().chain([&own]);
        let any_confirmed = all().any(|sample| sample.confirmed);
        let mut electors: Vec<i64> = all()
            .filter(|sample| sample.confirmed == any_confirmed)
            .map(|sample| sample.ahead_us)
            .collect();
        electors.sort_unstable();
        let close_to = |at: i64| electors.iter().filter(move |other| agree(**other, at)).count();
        // Find the clock that most others agree with, preferring this node's own in a tie.
        let most = electors
            .iter()
            .copied()
            .max_by_key(|at| (close_to(*at), *at == 0))
            .unwrap_or(0);
        let middle = |clocks: &[i64]| clocks.get(clocks.len() / 2).copied().unwrap_or(0);
        // Unconfirmed clocks outvote this node only if they are a majority of the cluster. For example, two of five
        // nodes may have booted with the same wrong time.
        let is_outvoted_by_few = !any_confirmed && !agree(most, 0) && close_to(most) * 2 <= members;
        if close_to(most) * 2 <= electors.len() || is_outvoted_by_few {
            let ahead_us = middle(&electors);
            let earliest_us = electors.first().copied().unwrap_or(0);
            return (Agreement::Split { ahead_us, earliest_us }, false);
        }
        let with_most: Vec<i64> = electors.iter().copied().filter(|at| agree(*at, most)).collect();
        let ahead_us = middle(&with_most);
        if !agree(ahead_us, 0) {
            return (Agreement::Off { ahead_us }, false);
        }
        let agreeing = all().filter(|sample| agree(sample.ahead_us, 0)).count();
        if agreeing * 2 > members {
            return (Agreement::Agrees, self.confirmed || agreeing > 1);
        }
        // Too few nodes responded to change the result. The exception is a node that had no peers before, whose clock
        // now needs their confirmation.
        match (self.agreement, self.confirmed) {
            (Agreement::Agrees, false) => (Agreement::Unknown, false),
            (agreement, confirmed) => (agreement, confirmed),
        }
    }

    /// Returns whether this node's clock may be used for expiry.
    pub fn agrees(self) -> bool {
        match self.agreement {
            Agreement::Agrees => true,
            Agreement::Unknown | Agreement::Off { .. } | Agreement::Split { .. } => false,
        }
    }

    /// Returns how far this node's timestamps are ahead of the earliest clock in the cluster that may be right.
    pub fn spread_us(self) -> u64 {
        match self.agreement {
            Agreement::Split { ahead_us, earliest_us } => ahead_us.abs_diff(earliest_us),
            Agreement::Agrees | Agreement::Off { .. } => self.lag_us,
            Agreement::Unknown => 0,
        }
    }

    /// Returns the offset that is added to this node's time for message timestamps, so that they follow the peers'
    /// clocks. Zero if this node's clock agrees with them.
    pub fn ahead_us(self) -> i64 {
        match self.agreement {
            Agreement::Off { ahead_us } | Agreement::Split { ahead_us, .. } => ahead_us,
            Agreement::Agrees | Agreement::Unknown => 0,
        }
    }
}

fn agree(a: i64, b: i64) -> bool {
    a.abs_diff(b) < DISAGREEMENT_US_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    fn sample(ahead_us: i64, confirmed: bool) -> ClockSample {
        ClockSample { ahead_us, confirmed }
    }

    fn judged(before: ClockVerdict, members: usize, samples: &[ClockSample]) -> (Agreement, bool) {
        let ClockVerdict {
            agreement, confirmed, ..
        } = before.update(members, samples);
        (agreement, confirmed)
    }

    #[test]
    fn wrong_clock_allows_for_slowest_peer() {
        let samples = [sample(-HOUR, true), sample(-HOUR - 25_000_000, true)];
        let verdict = ClockVerdict::UNKNOWN.update(3, &samples);
        assert_eq!((verdict.ahead_us(), verdict.spread_us()), (-HOUR, 25_000_000));
    }

    /// Both outer clocks agree with the middle one, so all three issue timestamps.
    #[test]
    fn clocks_that_agree_may_be_far_apart() {
        const APART: i64 = 29_000_000;
        let fast = [sample(-APART, true), sample(-2 * APART, true)];
        let judged = ClockVerdict::UNKNOWN.update(3, &fast);
        assert!(judged.agrees());
        assert_eq!(judged.spread_us(), 58_000_000);
        // The slow node dies, but its timestamps remain, so the lag decays only slowly.
        let later = (0..100).fold(judged, |judged, _| judged.update(3, &fast[..1]));
        assert_eq!(later.spread_us(), 58_000_000 - 100 * LAG_DECAY_US);
        // A node that is hours behind uses its peers' time, so it adds no lag.
        let wrong = ClockVerdict::UNKNOWN.update(3, &[sample(-HOUR, false), sample(100, true)]);
        assert_eq!((wrong.agrees(), wrong.spread_us()), (true, 0));
    }

    #[test]
    fn clock_is_confirmed_by_majority() {
        let (unheard, agrees) = (Agreement::Unknown, Agreement::Agrees);
        let (same, confirmed) = (sample(1_000, false), sample(-1_000, true));
        for (members, samples, expected) in [
            // A standalone node.
            (1, vec![], (agrees, false)),
            (2, vec![], (unheard, false)),
            (2, vec![same], (agrees, true)),
            (3, vec![], (unheard, false)),
            // One node is offline.
            (3, vec![same], (agrees, true)),
            (3, vec![confirmed], (agrees, true)),
            (5, vec![same], (unheard, false)),
            (5, vec![same, confirmed], (agrees, true)),
        ] {
            assert_eq!(
                judged(ClockVerdict::UNKNOWN, members, &samples),
                expected,
                "{members} {samples:?}"
            );
        }
    }

    #[test]
    fn single_wrong_clock_is_detected_by_every_node() {
        for by in [2 * HOUR, -2 * HOUR, 31_000_000, -31_000_000] {
            let off = Agreement::Off { ahead_us: by };
            let (right, wrong) = (sample(by, false), sample(by, false));
            // The wrong clock is compared with two correct ones.
            assert_eq!(judged(ClockVerdict::UNKNOWN, 3, &[right, right]), (off, false));
            // With two of five nodes offline, the two peers could be the wrong ones, so expiry uses the earliest clock.
            let few = ClockVerdict::UNKNOWN.update(5, &[right, right]);
            assert!(!few.agrees());
            assert_eq!((few.ahead_us(), few.spread_us()), (by, by.max(0).unsigned_abs()));
            // A single confirmed peer is enough.
            assert_eq!(judged(ClockVerdict::UNKNOWN, 2, &[sample(by, true)]), (off, false));
            assert_eq!(judged(ClockVerdict::UNKNOWN, 3, &[sample(by, true)]), (off, false));
            // A right clock compared with the wrong one.
            let verdict = judged(ClockVerdict::UNKNOWN, 3, &[sample(0, false), wrong]);
            assert_eq!(verdict, (Agreement::Agrees, true));
        }
    }

    #[test]
    fn confirmed_clock_outvotes_unconfirmed_clocks() {
        let confirmed = ClockVerdict::UNKNOWN.update(2, &[sample(0, false)]);
        assert!(confirmed.agrees() && confirmed.confirmed);
        let new = sample(2 * HOUR, false);
        for (members, samples) in [(2, vec![]), (2, vec![new]), (3, vec![new, new]), (5, vec![new; 4])] {
            assert_eq!(confirmed.update(members, &samples), confirmed, "{members} {samples:?}");
        }
        // Two confirmed clocks disagree, so neither can be trusted.
        let agreement = confirmed.update(2, &[sample(HOUR, true)]).agreement;
        let split = Agreement::Split {
            ahead_us: HOUR,
            earliest_us: 0,
        };
        assert_eq!(agreement, split);
        let most = confirmed.update(3, &[sample(HOUR, true), sample(HOUR, true)]).agreement;
        assert_eq!(most, Agreement::Off { ahead_us: HOUR });
    }

    #[test]
    fn split_clocks_use_the_median() {
        for (samples, ahead_us, earliest_us) in [
            // With two clocks, timestamps use the later one, so that no message appears older than it is. Expiry uses
            // the earlier one.
            (vec![sample(HOUR, false)], HOUR, 0),
            (vec![sample(-HOUR, false)], 0, -HOUR),
            (vec![sample(HOUR, false), sample(-HOUR, false)], 0, -HOUR),
            (vec![sample(HOUR, false), sample(3 * HOUR, false)], HOUR, 0),
        ] {
            let judged = ClockVerdict::UNKNOWN.update(samples.len() + 1, &samples);
            let split = Agreement::Split { ahead_us, earliest_us };
            assert_eq!(judged.agreement, split, "{samples:?}");
            assert_eq!(judged.spread_us(), ahead_us.abs_diff(earliest_us));
        }
    }

    #[test]
    fn verdict_persists_until_contradicted() {
        let off = ClockVerdict::UNKNOWN.update(3, &[sample(HOUR, false); 2]);
        assert_eq!(off.agreement, Agreement::Off { ahead_us: HOUR });
        assert_eq!(off.update(3, &[]), off);
        assert_eq!(off.update(3, &[sample(0, false); 2]).agreement, Agreement::Agrees);
        // Once a peer has joined, the first node needs confirmation.
        assert_eq!(ClockVerdict::ALONE.update(2, &[]), ClockVerdict::UNKNOWN);
    }
}
