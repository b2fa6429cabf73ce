//! The token bucket that enforces a consumer's rate limit in one shard. A session receives a share of the tokens along
//! with its messages, and refunds the bytes that it does not send.

use std::time::{Duration, Instant};

/// Capacity of the token bucket, as the number of seconds that it takes to fill.
const BURST_SECONDS: f64 = 0.25;

pub(super) struct RateLimiter {
    per_second: f64,
    /// Available tokens, in bytes. Negative if a session has sent a message that was larger than its share of the
    /// tokens.
    level: f64,
    at: Instant,
}

impl RateLimiter {
    /// Returns `None` if `per_second` is zero, which means no limit.
    pub fn new(per_second: f64, now: Instant) -> Option<Self> {
        (per_second > 0.0).then_some(Self {
            per_second,
            level: per_second * BURST_SECONDS,
            at: now,
        })
    }

    /// Changes the limit, creating or removing the limiter as needed.
    pub fn set_limit(rate: &mut Option<Self>, per_second: f64, now: Instant) {
        match rate {
            Some(rate) if per_second > 0.0 => rate.per_second = per_second,
            rate => *rate = Self::new(per_second, now),
        }
    }

    /// Refills the token bucket and returns how long delivery must pause. The pause lasts until the bucket is half
    /// full, so that messages are delivered in batches.
    pub fn pause(&mut self, now: Instant) -> Option<Duration> {
        let capacity = self.per_second * BURST_SECONDS;
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        self.level = (self.level + passed * self.per_second).min(capacity);
        self.at = now;
        let missing = capacity / 2.0 - self.level;
        (missing > 0.0).then(|| Duration::from_secs_f64((missing / self.per_second).min(1e6)))
    }

    /// Divides the available tokens among `claims` requests for messages, and returns one share in bytes. A share is at
    /// least one byte, which lets the session send one message.
    pub fn take(&mut self, claims: usize) -> u64 {
        let part = (self.level / claims.max(1) as f64).max(1.0);
        self.level -= part * claims as f64;
        part as u64
    }

    /// Estimates how many messages of the average `size` the available tokens allow.
    pub fn messages(&self, size: f64) -> u64 {
        (2.0 * self.level / size.max(1.0)).max(1.0) as u64
    }

    /// Adds the bytes that a session did not use back to the token bucket. `unspent` is negative if the session sent
    /// more than its share.
    pub fn refund(&mut self, unspent: i64) {
        self.level = (self.level + unspent as f64).min(self.per_second * BURST_SECONDS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_stays_within_rate_limit() {
        let begun = Instant::now();
        let mut rate = RateLimiter::new(1_000.0, begun).expect("there is a limit");
        let (mut now, mut sent) = (begun, 0);
        while now < begun + Duration::from_secs(60) {
            if let Some(pause) = rate.pause(now) {
                now += pause;
                continue;
            }
            // One client uses half of its share, and the other exceeds its share with a large message.
            let part = rate.take(2) as i64;
            let used = [part / 2, part + 100];
            for used in used {
                rate.refund(part - used);
                sent += used;
            }
        }
        assert!((59_000..=60_500).contains(&sent), "{sent} bytes in a minute");
    }

    #[test]
    fn large_message_delays_later_deliveries() {
        let now = Instant::now();
        let mut rate = RateLimiter::new(100.0, now);
        let held = rate.as_mut().expect("there is a limit");
        assert_eq!(held.pause(now), None);
        let part = held.take(1) as i64;
        held.refund(part - 1_000);
        let pause = held.pause(now).expect("the share was exceeded").as_secs_f64();
        assert!((9.0..11.0).contains(&pause), "{pause} s");
        RateLimiter::set_limit(&mut rate, 1e6, now);
        assert!(
            rate.as_mut()
                .is_some_and(|rate| rate.pause(now + Duration::from_secs(1)).is_none())
        );
        RateLimiter::set_limit(&mut rate, 0.0, now);
        assert!(rate.is_none());
    }
}
