//! Records an access that takes many requests, such as an export, once an hour instead of once per request.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::AuditLog;
use crate::{RequestContext, ServiceError};

const INTERVAL: Duration = Duration::from_hours(1);
/// Maximum number of accesses that a node remembers. Forgetting one only repeats its event.
const RECENT_MAX: usize = 100_000;

/// The time at which each access was last recorded, by a digest of its caller, action and target.
#[derive(Default)]
pub(super) struct Recent(HashMap<[u8; 32], Instant>);

impl Recent {
    fn contains(&self, access: &[u8; 32], now: Instant) -> bool {
        let recorded = self.0.get(access);
        recorded.is_some_and(|at| now.saturating_duration_since(*at) < INTERVAL)
    }

    fn insert(&mut self, access: [u8; 32], now: Instant) {
        if self.0.len() >= RECENT_MAX {
            self.0.clear();
        }
        self.0.insert(access, now);
    }
}

impl AuditLog {
    /// Like [`record`](Self::record), unless this node has recorded the same access within an hour. Call it for every
    /// request, because a client can send any request first.
    pub(crate) async fn record_hourly(
        &self,
        context: &RequestContext,
        action: &'static str,
        target: String,
    ) -> Result<(), ServiceError> {
        if !self.control.view().access().is_audited() {
            return Ok(());
        }
        let mut access = context.actor().unwrap_or_default().encode_length_delimited_to_vec();
        access.extend_from_slice(format!("{action} {target}").as_bytes());
        let access: [u8; 32] = Sha256::digest(&access).into();
        let is_recorded = self.recent.lock().contains(&access, Instant::now());
        if !is_recorded {
            self.record(context, action, target, String::new()).await?;
            self.recent.lock().insert(access, Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_is_recorded_again_after_an_hour() {
        let (mut recent, now) = (Recent::default(), Instant::now());
        recent.insert([1; 32], now);
        assert!(recent.contains(&[1; 32], now + INTERVAL / 2));
        assert!(!recent.contains(&[1; 32], now + INTERVAL));
        assert!(!recent.contains(&[2; 32], now));
    }
}
