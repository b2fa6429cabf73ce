//! Judges this node's clock against those of its peers. This module does no I/O: the control layer collects the
//! readings.
//!
//! Two clocks agree if they differ by less than [`DISAGREEMENT_US_MAX`]. A clock is confirmed once a majority has
//! agreed with it since its node started. If any clock is confirmed, only confirmed clocks vote, so machines that boot
//! with the same wrong time cannot outvote one that kept running.

use super::DISAGREEMENT_US_MAX;

/// Maximum decrease of [`ClockVerdict::lag_us`] per comparison, which is 0.1% at one comparison every 5 s. The lag must
/// decay slowly, because data timestamped by the slower clock is retained for minutes or hours.
const LAG_LESS_US: u64 = 5_000;

/// A peer's clock, relative to this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voice {
    /// Offset from this node's own time in microseconds. Positive if the peer is ahead.
    pub ahead_us: i64,
    /// Whether a majority has agreed with the peer's clock since the peer started.
    pub confirmed: bool,
}

/// How this node's clock compares with those of its peers. Offsets are relative to this node's own time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Too few nodes have responded since startup.
    Unheard,
    /// A majority agreed with this clock, and no later comparison has contradicted that.
    Agrees,
    /// The peers agree with each other on a time that differs by `ahead_us`.
    Off { ahead_us: i64 },
    /// No clock has a majority. `ahead_us` is the offset of the median clock (the later one for an even count), and
    /// `earliest_us` is the offset of the earliest clock.
    Split { ahead_us: i64, earliest_us: i64 },
}

/// The result of comparing this node's clock with those of its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Judgement {
    pub standing: Standing,
    /// Whether a majority that includes at least one peer has agreed with this clock, and nothing has contradicted that
    /// since.
    pub confirmed: bool,
    /// How far the slowest clock that issues timestamps is behind this node's timestamps. This can be almost twice
    /// [`DISAGREEMENT_US_MAX`], if both clocks agree with a third one between them.
    pub lag_us: u64,
    /// Whether the clocks are split and less than a majority has responded. Even the earliest clock may then be wrong.
    pub is_split_among_few: bool,
}

impl Judgement {
    /// The initial verdict of a cluster node.
    pub const UNHEARD: Self = Self {
        standing: Standing::Unheard,
        confirmed: false,
        lag_us: 0,
        is_split_among_few: false,
    };
    /// The verdict of a node without peers.
    pub const ALONE: Self = Self {
        standing: Standing::Agrees,
        confirmed: false,
        lag_us: 0,
        is_split_among_few: false,
    };

    /// Computes the next verdict from this one and the peers' samples. `members` is the cluster size, including this
    /// node. Nodes without a sample do not vote.
    pub fn after(self, members: usize, voices: &[Voice]) -> Self {
        let (standing, confirmed) = self.standing_after(members, voices);
        let followed = match standing {
            Standing::Off { ahead_us } => ahead_us,
            Standing::Agrees | Standing::Unheard | Standing::Split { .. } => 0,
        };
        let behind = voices.iter().filter(|voice| voice.ahead_us < followed);
        let behind = behind.map(|voice| voice.ahead_us.abs_diff(followed));
        let lag_us = behind.filter(|lag| *lag < 2 * DISAGREEMENT_US_MAX).max().unwrap_or(0);
        Self {
            standing,
            confirmed,
            lag_us: lag_us.max(self.lag_us.saturating_sub(LAG_LESS_US)),
            is_split_among_few: matches!(standing, Standing::Split { .. }) && (voices.len() + 1) * 2 <= members,
        }
    }

    fn standing_after(self, members: usize, voices: &[Voice]) -> (Standing, bool) {
        let own = Voice {
            ahead_us: 0,
            confirmed: self.confirmed,
        };
        let all = || voices.iter().chain([&own]);
        let any_confirmed = all().any(|voice| voice.confirmed);
        let mut electors: Vec<i64> = all()
            .filter(|voice| voice.confirmed == any_confirmed)
            .map(|voice| voice.ahead_us)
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
            return (Standing::Split { ahead_us, earliest_us }, false);
        }
        let with_most: Vec<i64> = electors.iter().copied().filter(|at| agree(*at, most)).collect();
        let ahead_us = middle(&with_most);
        if !agree(ahead_us, 0) {
            return (Standing::Off { ahead_us }, false);
        }
        let agreeing = all().filter(|voice| agree(voice.ahead_us, 0)).count();
        if agreeing * 2 > members {
            return (Standing::Agrees, self.confirmed || agreeing > 1);
        }
        // Too few responses for a new verdict. If the node was alone before, it now has peers and needs confirmation.
        match (self.standing, self.confirmed) {
            (Standing::Agrees, false) => (Standing::Unheard, false),
            (standing, confirmed) => (standing, confirmed),
        }
    }

    /// Returns whether this node's clock may be used for expiry.
    pub fn agrees(self) -> bool {
        match self.standing {
            Standing::Agrees => true,
            Standing::Unheard | Standing::Off { .. } | Standing::Split { .. } => false,
        }
    }

    /// Returns how far timestamps are ahead of the earliest clock that may be right.
    pub fn spread_us(self) -> u64 {
        match self.standing {
            Standing::Split { ahead_us, earliest_us } => ahead_us.abs_diff(earliest_us),
            Standing::Agrees | Standing::Off { .. } => self.lag_us,
            Standing::Unheard => 0,
        }
    }

    /// Returns how far timestamps are ahead of this node's own time.
    pub fn ahead_us(self) -> i64 {
        match self.standing {
            Standing::Off { ahead_us } | Standing::Split { ahead_us, .. } => ahead_us,
            Standing::Agrees | Standing::Unheard => 0,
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

    fn voice(ahead_us: i64, confirmed: bool) -> Voice {
        Voice { ahead_us, confirmed }
    }

    fn judged(before: Judgement, members: usize, voices: &[Voice]) -> (Standing, bool) {
        let Judgement {
            standing, confirmed, ..
        } = before.after(members, voices);
        (standing, confirmed)
    }

    #[test]
    fn a_clock_that_is_off_allows_for_the_slowest_of_the_others() {
        let voices = [voice(-HOUR, true), voice(-HOUR - 25_000_000, true)];
        let judgement = Judgement::UNHEARD.after(3, &voices);
        assert_eq!((judgement.ahead_us(), judgement.spread_us()), (-HOUR, 25_000_000));
    }

    /// Both outer clocks agree with the middle one, so all three issue timestamps.
    #[test]
    fn clocks_that_agree_may_be_far_apart() {
        const APART: i64 = 29_000_000;
        let fast = [voice(-APART, true), voice(-2 * APART, true)];
        let judged = Judgement::UNHEARD.after(3, &fast);
        assert!(judged.agrees());
        assert_eq!(judged.spread_us(), 58_000_000);
        // The slow node dies, but its timestamps remain, so the lag decays only slowly.
        let later = (0..100).fold(judged, |judged, _| judged.after(3, &fast[..1]));
        assert_eq!(later.spread_us(), 58_000_000 - 100 * LAG_LESS_US);
        // A node that is hours behind uses its peers' time, so it adds no lag.
        let wrong = Judgement::UNHEARD.after(3, &[voice(-HOUR, false), voice(100, true)]);
        assert_eq!((wrong.agrees(), wrong.spread_us()), (true, 0));
    }

    #[test]
    fn a_clock_counts_once_a_majority_agrees_with_it() {
        let (unheard, agrees) = (Standing::Unheard, Standing::Agrees);
        let (same, confirmed) = (voice(1_000, false), voice(-1_000, true));
        for (members, voices, expected) in [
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
                judged(Judgement::UNHEARD, members, &voices),
                expected,
                "{members} {voices:?}"
            );
        }
    }

    #[test]
    fn one_wrong_clock_is_found_out_on_every_node() {
        for by in [2 * HOUR, -2 * HOUR, 31_000_000, -31_000_000] {
            let off = Standing::Off { ahead_us: by };
            let (right, wrong) = (voice(by, false), voice(by, false));
            // The wrong clock is compared with two correct ones.
            assert_eq!(judged(Judgement::UNHEARD, 3, &[right, right]), (off, false));
            // With two of five nodes offline, the two peers could be the wrong ones, so expiry uses the earliest clock.
            let few = Judgement::UNHEARD.after(5, &[right, right]);
            assert!(!few.agrees());
            assert_eq!((few.ahead_us(), few.spread_us()), (by, by.max(0).unsigned_abs()));
            // A single confirmed peer is enough.
            assert_eq!(judged(Judgement::UNHEARD, 2, &[voice(by, true)]), (off, false));
            assert_eq!(judged(Judgement::UNHEARD, 3, &[voice(by, true)]), (off, false));
            // A right clock compared with the wrong one.
            let judgement = judged(Judgement::UNHEARD, 3, &[voice(0, false), wrong]);
            assert_eq!(judgement, (Standing::Agrees, true));
        }
    }

    #[test]
    fn who_went_on_is_not_outvoted_by_those_who_just_started() {
        let confirmed = Judgement::UNHEARD.after(2, &[voice(0, false)]);
        assert!(confirmed.agrees() && confirmed.confirmed);
        let new = voice(2 * HOUR, false);
        for (members, voices) in [(2, vec![]), (2, vec![new]), (3, vec![new, new]), (5, vec![new; 4])] {
            assert_eq!(confirmed.after(members, &voices), confirmed, "{members} {voices:?}");
        }
        // Two confirmed clocks disagree, so neither can be trusted.
        let standing = confirmed.after(2, &[voice(HOUR, true)]).standing;
        let split = Standing::Split {
            ahead_us: HOUR,
            earliest_us: 0,
        };
        assert_eq!(standing, split);
        let most = confirmed.after(3, &[voice(HOUR, true), voice(HOUR, true)]).standing;
        assert_eq!(most, Standing::Off { ahead_us: HOUR });
    }

    #[test]
    fn clocks_without_a_majority_go_by_the_middle_one() {
        for (voices, ahead_us, earliest_us) in [
            // With two clocks, timestamps use the later one, so that no message appears older than it is. Expiry uses
            // the earlier one.
            (vec![voice(HOUR, false)], HOUR, 0),
            (vec![voice(-HOUR, false)], 0, -HOUR),
            (vec![voice(HOUR, false), voice(-HOUR, false)], 0, -HOUR),
            (vec![voice(HOUR, false), voice(3 * HOUR, false)], HOUR, 0),
        ] {
            let judged = Judgement::UNHEARD.after(voices.len() + 1, &voices);
            let split = Standing::Split { ahead_us, earliest_us };
            assert_eq!(judged.standing, split, "{voices:?}");
            assert_eq!(judged.spread_us(), ahead_us.abs_diff(earliest_us));
        }
    }

    #[test]
    fn what_was_found_holds_while_nobody_says_otherwise() {
        let off = Judgement::UNHEARD.after(3, &[voice(HOUR, false); 2]);
        assert_eq!(off.standing, Standing::Off { ahead_us: HOUR });
        assert_eq!(off.after(3, &[]), off);
        assert_eq!(off.after(3, &[voice(0, false); 2]).standing, Standing::Agrees);
        // Once a peer has joined, the first node needs confirmation.
        assert_eq!(Judgement::ALONE.after(2, &[]), Judgement::UNHEARD);
    }
}
