//! Ensures that only a producer's most recently opened session on this node can publish.
//!
//! Batches that are still arriving from an earlier session are rejected, so the last producer sequence reported to the
//! new session remains correct.
//!
//! If the newer session is a reconnect and ends without publishing, the earlier session may publish again. This handles
//! reordering: an `open` request that the client has abandoned can arrive after the request that replaced it, and must
//! not lock out the session that the client is using.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::model::StreamId;

/// Stream, producer ID and epoch.
type Producer = (StreamId, u64, u64);

/// For each producer, one flag per session that says whether the session may still publish. Sessions are in the order
/// in which they were opened.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<HashMap<Producer, Vec<Arc<Mutex<bool>>>>>);

/// A session's exclusive right to publish for a producer. A later session may take it over.
pub(crate) struct Claim {
    claims: Arc<Claims>,
    producer: Producer,
    /// Whether this session may still publish for the producer. Locked while a batch is submitted.
    is_valid: Arc<Mutex<bool>>,
    is_used: AtomicBool,
}

impl Claims {
    /// Makes a new session the only one that may publish for a producer. Once this returns, earlier sessions cannot
    /// submit any more batches.
    pub fn take_over(self: &Arc<Self>, producer: Producer) -> Claim {
        let is_valid = Arc::new(Mutex::new(true));
        let mut claims = self.0.lock();
        let sessions = claims.entry(producer).or_default();
        if let Some(former) = sessions.last() {
            *former.lock() = false;
        }
        sessions.push(is_valid.clone());
        Claim {
            claims: self.clone(),
            producer,
            is_valid,
            is_used: AtomicBool::new(false),
        }
    }
}

impl Claim {
    /// Returns a guard that keeps other sessions from taking over the producer, or `None` if one already has.
    pub fn hold(&self) -> Option<MutexGuard<'_, bool>> {
        let held = Some(self.is_valid.lock()).filter(|speaks| **speaks)?;
        self.is_used.store(true, Ordering::Relaxed);
        Some(held)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut claims = self.claims.0.lock();
        let Some(sessions) = claims.get_mut(&self.producer) else {
            return;
        };
        if let Some(at) = sessions.iter().position(|session| Arc::ptr_eq(session, &self.is_valid)) {
            let first = if *self.is_used.get_mut() { 0 } else { at };
            sessions.drain(first..=at);
        }
        match sessions.last() {
            Some(last) => *last.lock() = true,
            None => drop(claims.remove(&self.producer)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_session_wins_and_claims_are_released() {
        let claims = Arc::new(Claims::default());
        let producer = |epoch| (StreamId::new(7), 1, epoch);
        let first = claims.take_over(producer(1));
        let other = claims.take_over(producer(2));
        assert!(first.hold().is_some());
        let second = claims.take_over(producer(1));
        assert!(first.hold().is_none() && second.hold().is_some() && other.hold().is_some());
        drop(first);
        assert_eq!(claims.0.lock().len(), 2);
        drop((second, other));
        assert!(claims.0.lock().is_empty());
    }

    #[test]
    fn unused_session_does_not_displace_earlier_one() {
        let claims = Arc::new(Claims::default());
        let open = || claims.take_over((StreamId::new(7), 1, 1));
        let (live, late, later) = (open(), open(), open());
        drop(late);
        assert!(live.hold().is_none());
        drop(later);
        assert!(live.hold().is_some());
        assert!(open().hold().is_some());
        assert!(live.hold().is_none());
    }
}
