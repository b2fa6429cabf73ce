//! Derives a schedule from a seed.
//!
//! Each schedule has its own length, limits, mix of steps and link quality. Many short, varied schedules reach rare
//! orderings sooner than a few long, similar ones.

use mainstem_core::wire::v1::Limits;

/// SplitMix64. In debug builds, the range sampling of `rand` costs more than most steps.
pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    pub fn percent(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promotions {
    ByAgreement,
    AlsoByForce,
}

impl Promotions {
    /// Returns the number of tests that search schedules of this kind.
    pub fn searches(self) -> u64 {
        match self {
            Self::ByAgreement => 2,
            Self::AlsoByForce => 3,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Step {
    Publish,
    Expire,
    Purge,
    Reconcile,
    Follow,
    Compare,
    Promote,
    /// Retry delays end, and operations of the failover state machine time out.
    Timeout,
    Reopen,
    Force,
    Rejoin,
    Restart,
    CutOrMend,
    /// A delayed message arrives.
    Deliver,
}

/// The average relative frequency of each step.
const WEIGHTS: [(Step, usize); 14] = [
    (Step::Publish, 10),
    (Step::Expire, 1),
    (Step::Purge, 1),
    (Step::Reconcile, 4),
    (Step::Follow, 10),
    (Step::Compare, 8),
    (Step::Promote, 3),
    (Step::Timeout, 6),
    (Step::Reopen, 2),
    (Step::Force, 2),
    (Step::Rejoin, 6),
    (Step::Restart, 1),
    (Step::CutOrMend, 1),
    (Step::Deliver, 10),
];

pub struct Schedule {
    pub promotions: Promotions,
    pub steps: usize,
    pub limits: Limits,
    /// Percentage of messages that are lost.
    pub lost: usize,
    /// Percentage of messages that are delayed for any number of steps.
    pub late: usize,
    /// Percentage of messages that arrive again at any later time.
    pub doubled: usize,
    /// The steps, each repeated according to its weight.
    mix: Vec<Step>,
}

impl Schedule {
    pub fn new(rng: &mut Rng, promotions: Promotions) -> Self {
        let mut mix = Vec::new();
        for (step, weight) in WEIGHTS {
            if promotions == Promotions::AlsoByForce || !matches!(step, Step::Force | Step::Rejoin) {
                mix.resize(mix.len() + weight * rng.pick(&[1, 2, 4]), step);
            }
        }
        Self {
            promotions,
            steps: rng.pick(&[30, 50, 70, 100, 120, 150, 200, 280]),
            limits: Limits {
                max_messages: rng.pick(&[None, None, Some(2), Some(5)]),
                // A step takes a microsecond.
                max_age_us: rng.pick(&[None, Some(5), Some(25)]),
                ..Limits::default()
            },
            lost: rng.pick(&[0, 5, 15]),
            late: rng.pick(&[5, 15, 35]),
            doubled: rng.pick(&[5, 15, 35]),
            mix,
        }
    }

    pub fn next(&self, rng: &mut Rng) -> Step {
        rng.pick(&self.mix)
    }
}
