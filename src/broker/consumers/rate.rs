//! A consumer's rate limit in one shard, where the shard is led. Each claim is allowed a part of the bytes that have gathered, and whoever
//! sends the messages tells what it has not used.

use std::time::{Duration, Instant};

/// Bytes gather for this time at most, while nothing is delivered.
const GATHER: f64 = 0.25;

pub(super) struct Rate {
    per_second: f64,
    /// What may be delivered now. Below zero after a message that was larger.
    level: f64,
    at: Instant,
}

impl Rate {
    /// `None`: there is no limit.
    pub fn new(per_second: f64, now: Instant) -> Option<Self> {
        (per_second > 0.0).then_some(Self {
            per_second,
            level: per_second * GATHER,
            at: now,
        })
    }

    /// Puts another limit in force.
    pub fn limit(rate: &mut Option<Self>, per_second: f64, now: Instant) {
        match rate {
            Some(rate) if per_second > 0.0 => rate.per_second = per_second,
            rate => *rate = Self::new(per_second, now),
        }
    }

    /// How long nothing may be delivered. Several messages go together, where there are many.
    pub fn pause(&mut self, now: Instant) -> Option<Duration> {
        let most = self.per_second * GATHER;
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        self.level = (self.level + passed * self.per_second).min(most);
        self.at = now;
        let missing = most / 2.0 - self.level;
        (missing > 0.0).then(|| Duration::from_secs_f64((missing / self.per_second).min(1e6)))
    }

    /// What each of so many claims may deliver: at least a byte, and so one message.
    pub fn take(&mut self, claims: usize) -> u64 {
        let part = (self.level / claims.max(1) as f64).max(1.0);
        self.level -= part * claims as f64;
        part as u64
    }

    /// How many messages are worth claiming, if they have this size on average.
    pub fn messages(&self, size: f64) -> u64 {
        (2.0 * self.level / size.max(1.0)).max(1.0) as u64
    }

    /// What of that was not delivered; negative: more was.
    pub fn give_back(&mut self, unspent: i64) {
        self.level = (self.level + unspent as f64).min(self.per_second * GATHER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_delivered_keeps_to_the_limit() {
        let begun = Instant::now();
        let mut rate = Rate::new(1_000.0, begun).expect("there is a limit");
        let (mut now, mut sent) = (begun, 0);
        while now < begun + Duration::from_secs(60) {
            if let Some(pause) = rate.pause(now) {
                now += pause;
                continue;
            }
            // Two clients, of which one sends half of what it may, and the other one a message that is larger.
            let part = rate.take(2) as i64;
            let used = [part / 2, part + 100];
            for used in used {
                rate.give_back(part - used);
                sent += used;
            }
        }
        assert!((59_000..=60_500).contains(&sent), "{sent} bytes in a minute");
    }

    #[test]
    fn a_large_message_is_paid_off_later() {
        let now = Instant::now();
        let mut rate = Rate::new(100.0, now);
        let held = rate.as_mut().expect("there is a limit");
        assert_eq!(held.pause(now), None);
        let part = held.take(1) as i64;
        held.give_back(part - 1_000);
        let pause = held.pause(now).expect("it was too much").as_secs_f64();
        assert!((9.0..11.0).contains(&pause), "{pause} s");
        Rate::limit(&mut rate, 1e6, now);
        assert!(
            rate.as_mut()
                .is_some_and(|rate| rate.pause(now + Duration::from_secs(1)).is_none())
        );
        Rate::limit(&mut rate, 0.0, now);
        assert!(rate.is_none());
    }
}
