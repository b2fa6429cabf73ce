//! Per-user quotas. Each node enforces them separately.
//!
//! Bytes are charged after they have been transferred, so a request of any size can succeed. A user who has exceeded
//! its rate then waits until the excess has drained.
//!
//! A leaky bucket holds one second of the user's rate. While it overflows, a publish session does not read from its client,
//! and read and consumer sessions send only heartbeats and confirmations. A consumer session waits before it claims
//! messages, so throttling does not use up their ack wait.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Gate, RequestContext};
use crate::ServiceError;
use crate::base::metric_names::{QUOTA_REJECTIONS_TOTAL, QUOTA_THROTTLE_DELAYS_TOTAL};
use crate::base::{RetryClass, reason};
use crate::wire::v1;

/// Maximum time that a throttled session waits before it checks the quota again, which may have been raised.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// A quota in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rate {
    Publish,
    Read,
}

impl Rate {
    fn label(self) -> &'static str {
        match self {
            Rate::Publish => "publish_rate",
            Rate::Read => "read_rate",
        }
    }
}

/// A leaky bucket that holds one second of its rate.
#[derive(Clone, Copy)]
struct Bucket {
    bytes: f64,
    updated: Instant,
}

impl Bucket {
    /// Adds `bytes`, and returns the time until the bucket no longer overflows.
    fn add(&mut self, bytes: u64, per_second: u64, now: Instant) -> Option<Duration> {
        let rate = per_second as f64;
        let drained = now.duration_since(self.updated).as_secs_f64() * rate;
        self.bytes = (self.bytes - drained).max(0.0) + bytes as f64;
        self.updated = now;
        (self.bytes > rate).then(|| Duration::from_secs_f64(self.bytes / rate - 1.0))
    }
}

#[derive(Default)]
struct Usage {
    sessions: u32,
    /// Indexed by [`Rate`].
    buckets: [Option<Bucket>; 2],
}

/// The usage of each user that has a session or a rate quota.
#[derive(Default)]
pub(super) struct UsageTable(Mutex<HashMap<String, Usage>>);

/// Counts towards a user's session quota until it is dropped.
pub(crate) struct UserSession {
    gate: Arc<Gate>,
    user: String,
}

impl Drop for UserSession {
    fn drop(&mut self) {
        let mut users = self.gate.usage.0.lock();
        if let Some(usage) = users.get_mut(&self.user) {
            usage.sessions -= 1;
            if usage.sessions == 0 && usage.buckets.iter().all(Option::is_none) {
                users.remove(&self.user);
            }
        }
    }
}

impl RequestContext {
    fn quota(&self) -> Option<v1::UserQuota> {
        self.account(&self.gate()?.control.view().access())?.quota()
    }

    fn limit(&self, rate: Rate) -> Option<u64> {
        let quota = self.quota()?;
        let limit = match rate {
            Rate::Publish => quota.publish_bytes_per_second,
            Rate::Read => quota.read_bytes_per_second,
        };
        (limit > 0).then_some(limit)
    }

    /// Counts a new session of the user. Sessions are counted even without a quota, which may be set later.
    pub(crate) fn open_session(&self) -> Result<Option<UserSession>, ServiceError> {
        let Some(gate) = self.gate() else {
            return Ok(None);
        };
        let (user, max) = (self.user().to_owned(), self.quota().map_or(0, |quota| quota.sessions));
        let mut users = gate.usage.0.lock();
        let usage = users.entry(user.clone()).or_default();
        if max > 0 && usage.sessions >= max {
            metrics::counter!(QUOTA_REJECTIONS_TOTAL, "quota" => "sessions").increment(1);
            let message = format!(
                "user {user:?} has reached its session quota ({max}) on this node; close a session, or have an \
                 administrator raise the quota with `mainstem user edit {user} --max-sessions N`"
            );
            return Err(ServiceError {
                retry: RetryClass::DidNotHappen,
                ..ServiceError::new(reason::QUOTA_EXCEEDED, message)
            });
        }
        usage.sessions += 1;
        let gate = gate.clone();
        Ok(Some(UserSession { gate, user }))
    }

    /// Adds `bytes` to the user's usage, and returns the time until the user is within its rate again.
    fn add_usage(&self, rate: Rate, bytes: u64) -> Option<Duration> {
        let (limit, gate, now) = (self.limit(rate)?, self.gate()?, Instant::now());
        let mut users = gate.usage.0.lock();
        if !users.contains_key(self.user()) {
            // Deleted users are removed here, so that the table is bounded by the number of users and sessions.
            let access = gate.control.view().access();
            if users.len() > 2 * (access.user_count() + access.copy_count()) {
                users.retain(|user, usage| usage.sessions > 0 || access.effective_user(user).is_some());
            }
            users.insert(self.user().to_owned(), Usage::default());
        }
        let bucket = &mut users.get_mut(self.user())?.buckets[rate as usize];
        let empty = Bucket {
            bytes: 0.0,
            updated: now,
        };
        bucket.get_or_insert(empty).add(bytes, limit, now)
    }

    /// Charges the bytes of a unary request or response.
    pub(crate) fn charge(&self, rate: Rate, bytes: u64) {
        self.add_usage(rate, bytes);
    }

    /// Charges the bytes of a session's batch.
    pub(crate) fn charge_session(&self, rate: Rate, bytes: u64) {
        if self.add_usage(rate, bytes).is_some() {
            metrics::counter!(QUOTA_THROTTLE_DELAYS_TOTAL, "quota" => rate.label()).increment(1);
        }
    }

    /// If the user has exceeded its rate, returns how long a session must wait before it asks again.
    pub(crate) fn delay(&self, rate: Rate) -> Option<Duration> {
        self.add_usage(rate, 0).map(|delay| delay.min(DELAY_MAX))
    }

    /// Waits until the user is within its rate. Cancel safe.
    pub(crate) async fn throttle(&self, rate: Rate) {
        while let Some(delay) = self.delay(rate) {
            tokio::time::sleep(delay).await;
        }
    }

    /// Waits until the user may read, and returns the maximum size of that read. Cancel safe.
    pub async fn pace_read(&self) -> u64 {
        self.throttle(Rate::Read).await;
        self.burst(Rate::Read)
    }

    /// Returns the number of bytes that a session should transfer at most before it checks the rate again.
    pub(crate) fn burst(&self, rate: Rate) -> u64 {
        self.limit(rate).unwrap_or(u64::MAX)
    }

    /// Rejects a unary request if the user has exceeded its rate.
    pub(crate) fn check_rate(&self, rate: Rate) -> Result<(), ServiceError> {
        let Some(delay) = self.add_usage(rate, 0) else {
            return Ok(());
        };
        metrics::counter!(QUOTA_REJECTIONS_TOTAL, "quota" => rate.label()).increment(1);
        let (user, limit, flag) = (self.user(), self.burst(rate), rate.label().replace('_', "-"));
        let message = format!(
            "user {user:?} has exceeded its quota of {limit} bytes per second on this node; retry in {} ms, or have an \
             administrator raise the quota with `mainstem user edit {user} --{flag} SIZE`",
            delay.as_millis() + 1
        );
        Err(ServiceError {
            retry_after_s: delay.as_secs_f64().ceil() as u32,
            ..ServiceError::new(reason::OVERLOADED, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_one_second_of_burst_and_then_its_rate() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut bucket = Bucket {
            bytes: 0.0,
            updated: start,
        };
        assert_eq!(bucket.add(1_000, 1_000, at(0)), None);
        assert_eq!(bucket.add(3_000, 1_000, at(0)), Some(Duration::from_secs(3)));
        assert_eq!(bucket.add(0, 1_000, at(1)), Some(Duration::from_secs(2)));
        assert_eq!(bucket.add(0, 3_000, at(1)), None, "a raised quota applies at once");
        assert_eq!(
            bucket.add(2_000, 1_000, at(100)),
            Some(Duration::from_secs(1)),
            "idle time is not saved up"
        );
    }
}
