//! The time by which data may be deleted.

use super::{Correction, Corrections};

/// The current time for deciding which messages have expired, together with the ranges of message timestamps that are
/// known to be too early because they came from a slow clock.
///
/// Only [`Clock::expiry`](super::Clock::expiry) creates this type, and only while the clock is trusted. A function that
/// deletes by age should take an `Expiry` instead of an integer, so that it cannot be given an unchecked time.
#[derive(Debug, Clone)]
pub struct Expiry {
    pub(super) now_us: u64,
    pub(super) corrections: Corrections,
}

impl Expiry {
    /// Returns the current time, adjusted for checking the age limit `max_age_us`. If a timestamp plus `max_age_us` is
    /// at or before the result, the data with that timestamp is really at least that old.
    pub fn now_for_age_us(&self, max_age_us: u64) -> u64 {
        self.corrections.expiry_us(self.now_us, max_age_us)
    }

    /// Returns the current time without corrections. A deadline computed from a timestamp that was too early may appear
    /// to have passed, so the caller must also apply [`too_early`](Self::too_early).
    pub fn uncorrected_now_us(&self) -> u64 {
        self.now_us
    }

    /// Returns the ranges of timestamps that any node issued too early because its clock was slow. The ranges are
    /// sorted and disjoint.
    pub fn too_early(&self) -> Vec<Correction> {
        self.corrections.too_early()
    }
}
