//! Exponential backoff for retry loops.

use std::time::Duration;

use rand::RngExt as _;

/// A sequence of delays that doubles from an initial value up to a maximum.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
    has_jitter: bool,
}

impl Backoff {
    /// Creates a backoff without jitter.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            next: initial,
            has_jitter: false,
        }
    }

    /// Scales each delay by a random factor between 0.5 and 1, so that clients do not all retry at the same time.
    #[must_use]
    pub const fn with_jitter(mut self) -> Self {
        self.has_jitter = true;
        self
    }

    /// Returns the current delay, and doubles it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        if self.has_jitter {
            delay.mul_f64(rand::rng().random_range(0.5..1.0))
        } else {
            delay
        }
    }

    /// Restarts at the initial delay.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [10, 20, 40, 50, 50]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_millis(10));
    }

    #[test]
    fn jitter_stays_between_half_and_the_full_delay() {
        let step = Duration::from_secs(1);
        let mut backoff = Backoff::new(step, step).with_jitter();
        assert!((0..100).all(|_| (step / 2..=step).contains(&backoff.next_delay())));
    }
}
