//! The invariants that the simulation checks. Each checker receives observations of the nodes and reports violations.

pub mod catalog;
pub mod consumed;
pub mod dense;
pub mod determinism;
pub mod durability;
pub mod log_matching;
pub mod one_leader;
pub mod one_owner;
pub mod seal_before_adopt;

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub what: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

pub type Verdict = Result<(), Violation>;

pub fn violation(invariant: &'static str, what: impl Into<String>) -> Violation {
    Violation {
        invariant,
        what: what.into(),
    }
}

/// All invariant checkers.
#[derive(Default)]
pub struct Invariants {
    pub one_leader: one_leader::OneLeader,
    pub log_matching: log_matching::LogMatching,
    pub durability: durability::Durability,
    pub determinism: determinism::Determinism,
    pub dense: dense::Dense,
    pub one_owner: one_owner::OneOwner,
    pub seal_before_adopt: seal_before_adopt::SealBeforeAdopt,
    pub catalog: catalog::Catalog,
    pub consumed: consumed::Consumed,
}
