//! The consumer sessions that are in contact with a shard's leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::wire::internal::{RelayConsume, SettledKind};

/// A session calls the leader at least every 3 seconds.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(7);

/// The time of the last call, by consumer and session.
#[derive(Debug, Default)]
pub struct LiveSessions(Mutex<BTreeMap<(u64, u64), Instant>>);

impl LiveSessions {
    pub fn record(&self, call: &RelayConsume, now: Instant) {
        let mut calls = self.0.lock();
        if let Some(claim) = call.claim.filter(|claim| claim.session != 0)
            && calls.insert((call.consumer, claim.session), now).is_none()
        {
            calls.retain(|_, called| now - *called < CONTACT_TIMEOUT);
        }
        for settled in &call.settled {
            if matches!(settled.kind(), SettledKind::Ended | SettledKind::Left) {
                calls.remove(&(call.consumer, settled.session));
            }
        }
    }

    pub fn count(&self, consumer: u64) -> u32 {
        let calls = self.0.lock();
        let own = calls.range((consumer, 0)..=(consumer, u64::MAX));
        own.filter(|(_, called)| called.elapsed() < CONTACT_TIMEOUT).count() as u32
    }
}
