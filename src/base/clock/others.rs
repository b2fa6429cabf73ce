//! Compares this node's clock with those of the other nodes. Pure: `control::clocks` queries the nodes.
//!
//! Clocks that are less than [`DISAGREEMENT_US_MAX`] apart agree. A clock that a majority has confirmed since its node
//! started outweighs any number of unconfirmed ones: machines that boot with the same wrong time must not outvote the
//! one that kept running. Only if no clock is confirmed do all of them count.

use super::DISAGREEMENT_US_MAX;

/// How much smaller [`Judgement::lag_us`] may get with each comparison, every 5 s. What was stamped by the slower clock is remembered
/// for minutes or hours: over that time, this is a thousandth.
const LAG_LESS_US: u64 = 5_000;

/// What another node reported about its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voice {
    /// How far it is ahead of this node's own clock (negative: behind), in microseconds.
    pub ahead_us: i64,
    /// A majority of the nodes has agreed with it since its node started.
    pub confirmed: bool,
}

/// How this node's clock compares with the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Too few nodes have answered since the start.
    Unheard,
    /// It agrees with a majority of the nodes, or did, and nothing has contradicted it since.
    Agrees,
    /// The others agree with each other, and are ahead by this much (negative: behind).
    Off { ahead_us: i64 },
    /// No clock has a majority. The median (of an even number, the later one) is ahead by this much, and the earliest one by
    /// `earliest_us`.
    Split { ahead_us: i64, earliest_us: i64 },
}

/// The result of the comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Judgement {
    pub standing: Standing,
    /// A majority of several nodes agrees with it now, or did, and nothing has contradicted it since.
    pub confirmed: bool,
    /// How far the slowest clock that stamps messages is behind the time that this node goes by. Two clocks that each agree with a third one may be almost
    /// twice as far apart as clocks that agree.
    pub lag_us: u64,
    /// The clocks are split, and no majority of the nodes has answered: even the earliest one may be wrong.
    pub is_split_among_few: bool,
}

impl Judgement {
    /// For a node that has received no answer yet.
    pub const UNHEARD: Self = Self {
        standing: Standing::Unheard,
        confirmed: false,
        lag_us: 0,
        is_split_among_few: false,
    };
    /// For a node without peers.
    pub const ALONE: Self = Self {
        standing: Standing::Agrees,
        confirmed: false,
        lag_us: 0,
        is_split_among_few: false,
    };

    /// The next judgement, from the reported times and this earlier one. The cluster has `members` nodes, including
    /// this one; nodes that are unreachable or have reported nothing have no vote.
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
        // The clock that most others agree with; in a tie, this node's own.
        let most = electors
            .iter()
            .copied()
            .max_by_key(|at| (close_to(*at), *at == 0))
            .unwrap_or(0);
        let middle = |clocks: &[i64]| clocks.get(clocks.len() / 2).copied().unwrap_or(0);
        // Two of five that have just started with the same wrong time must not decide what a third one forgets.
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
        // Too few answers for a new judgement. A node that was alone no longer is.
        match (self.standing, self.confirmed) {
            (Standing::Agrees, false) => (Standing::Unheard, false),
            (standing, confirmed) => (standing, confirmed),
        }
    }

    /// Whether expiry may use this node's clock.
    pub fn agrees(self) -> bool {
        match self.standing {
            Standing::Agrees => true,
            Standing::Unheard | Standing::Off { .. } | Standing::Split { .. } => false,
        }
    }

    /// How far the time for timestamps is ahead of the earliest clock that may be right.
    pub fn spread_us(self) -> u64 {
        match self.standing {
            Standing::Split { ahead_us, earliest_us } => ahead_us.abs_diff(earliest_us),
            Standing::Agrees | Standing::Off { .. } => self.lag_us,
            Standing::Unheard => 0,
        }
    }

    /// How far the time for timestamps is ahead of this node's own clock.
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

    /// Each agrees with the middle one, and all stamp messages.
    #[test]
    fn clocks_that_agree_may_be_far_apart() {
        const APART: i64 = 29_000_000;
        let fast = [voice(-APART, true), voice(-2 * APART, true)];
        let judged = Judgement::UNHEARD.after(3, &fast);
        assert!(judged.agrees());
        assert_eq!(judged.spread_us(), 58_000_000);
        // The slow one dies: what it has stamped is remembered for as long as before.
        let later = (0..100).fold(judged, |judged, _| judged.after(3, &fast[..1]));
        assert_eq!(later.spread_us(), 58_000_000 - 100 * LAG_LESS_US);
        // One that is hours behind stamps with the others' time.
        let wrong = Judgement::UNHEARD.after(3, &[voice(-HOUR, false), voice(100, true)]);
        assert_eq!((wrong.agrees(), wrong.spread_us()), (true, 0));
    }

    #[test]
    fn a_clock_counts_once_a_majority_agrees_with_it() {
        let (unheard, agrees) = (Standing::Unheard, Standing::Agrees);
        let (same, confirmed) = (voice(1_000, false), voice(-1_000, true));
        for (members, voices, expected) in [
            // It has no peers.
            (1, vec![], (agrees, false)),
            (2, vec![], (unheard, false)),
            (2, vec![same], (agrees, true)),
            (3, vec![], (unheard, false)),
            // One node is permanently away.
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
            // The wrong clock compared with the right ones …
            assert_eq!(judged(Judgement::UNHEARD, 3, &[right, right]), (off, false));
            // Two of five are away: the other two may be the wrong ones, so the earliest clock decides what is forgotten.
            let few = Judgement::UNHEARD.after(5, &[right, right]);
            assert!(!few.agrees());
            assert_eq!((few.ahead_us(), few.spread_us()), (by, by.max(0).unsigned_abs()));
            // … or with a single confirmed one.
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
        // Two that kept running differ: neither is known to be right.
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
            // Of two the later one: nothing is stamped as older than it is. What is forgotten goes by the earliest.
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
        // A founding node that another one has joined is no longer alone.
        assert_eq!(Judgement::ALONE.after(2, &[]), Judgement::UNHEARD);
    }
}
