//! Decides which sessions of a consumer receive messages first, based on their priority, credit and backlog thresholds.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::wire::internal as pb;
use pb::SettledKind;

/// A session that has sent no request for this long no longer takes precedence over sessions of lower priority.
const ACTIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A session that has sent no request for this long is forgotten.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Sessions that ask for messages within this interval are treated as competing for the same burst of messages.
const BURST_INTERVAL: Duration = Duration::from_millis(250);

/// The outstanding work of a consumer in one shard.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    /// Number of messages that have never been delivered.
    pub behind: u64,
    pub unacknowledged: u64,
}

struct SessionState {
    since: Instant,
    last_call: Instant,
    /// Number of messages that the client can still accept.
    credit: u64,
    standing: pb::Standing,
    /// Number of times that the session has asked for messages during the current burst.
    claims: u32,
}

impl SessionState {
    fn is_waiting(&self, now: Instant) -> bool {
        self.credit > 0 && now.saturating_duration_since(self.last_call) <= ACTIVE_TIMEOUT
    }

    /// Returns the number of messages that the session may receive under this load. A session can ask to receive
    /// messages only while the backlog (`min_behind`) or the unacknowledged messages (`min_ack_pending`) reach a
    /// threshold.
    fn wants(&self, load: Load) -> u64 {
        let (behind, unacknowledged) = (self.standing.min_behind, self.standing.min_ack_pending);
        match (behind, unacknowledged) {
            (0, 0) => u64::MAX,
            (_, 1..) if load.unacknowledged >= unacknowledged => u64::MAX,
            (1.., _) => (load.behind + 1).saturating_sub(behind),
            (0, _) => 0,
        }
    }
}

#[derive(Default)]
pub(super) struct Priorities {
    sessions: HashMap<u64, SessionState>,
    burst_start: Option<Instant>,
}

impl Priorities {
    /// Returns the ID under which a claimer is ranked: its session, or its request if it has no session.
    pub fn id_of(claim: &pb::Claim) -> u64 {
        claim.call.map_or(claim.session, |call| call.request)
    }

    /// Updates a session's priority, thresholds and credit from its latest request.
    pub fn record_call(&mut self, consume: &pb::RelayConsume, now: Instant) {
        for settled in &consume.settled {
            if matches!(settled.kind(), SettledKind::Ended | SettledKind::Left) {
                self.sessions.remove(&settled.session);
            }
        }
        let (Some(claim), Some(standing)) = (&consume.claim, &consume.standing) else {
            return;
        };
        let state = self.sessions.entry(Self::id_of(claim)).or_insert_with(|| SessionState {
            since: now,
            last_call: now,
            credit: 0,
            standing: pb::Standing::default(),
            claims: 0,
        });
        state.last_call = now;
        state.credit = standing.credit.saturating_add(claim.max);
        state.standing = standing.clone();
        if self.sessions.len() > 1 {
            self.sessions
                .retain(|_, known| now.saturating_duration_since(known.last_call) <= SESSION_TIMEOUT);
        }
    }

    /// Deducts `count` newly assigned messages from the number that the session's client can still accept.
    pub fn record_claim(&mut self, session: u64, count: u64) {
        if let Some(known) = self.sessions.get_mut(&session) {
            known.credit = known.credit.saturating_sub(count);
        }
    }

    pub fn client(&self, session: u64) -> Option<&str> {
        self.sessions.get(&session).map(|known| known.standing.client.as_str())
    }

    /// Returns `true` if any session has a non-default priority.
    pub fn has_priorities(&self) -> bool {
        self.sessions.values().any(|known| known.standing.priority > 0)
    }

    /// Returns the highest backlog threshold (`min_behind`) of any session.
    pub fn min_behind_max(&self) -> u64 {
        self.sessions
            .values()
            .map(|known| known.standing.min_behind)
            .max()
            .unwrap_or(0)
    }

    /// Returns `true` if no session has a priority or a load threshold, so that all are served alike.
    pub fn are_equal(&self) -> bool {
        let is_plain = |standing: &pb::Standing| {
            standing.priority == 0 && standing.min_behind == 0 && standing.min_ack_pending == 0
        };
        self.sessions.values().all(|known| is_plain(&known.standing))
    }

    /// Returns the sort key of a session. Lower keys are served first.
    pub fn order(&self, session: u64) -> (u32, bool) {
        let standing = self.sessions.get(&session).map(|known| &known.standing);
        standing.map_or((0, false), |standing| {
            (
                standing.priority,
                standing.min_behind > 0 || standing.min_ack_pending > 0,
            )
        })
    }

    /// Returns the number of messages that a session may receive now.
    pub fn allowance(&self, session: u64, load: Load, now: Instant) -> u64 {
        let Some(own) = self.sessions.get(&session) else {
            return u64::MAX;
        };
        let goes_first = |other: &SessionState| {
            other.standing.priority < own.standing.priority && other.is_waiting(now) && other.wants(load) > 0
        };
        if self.sessions.values().any(goes_first) {
            0
        } else {
            own.wants(load)
        }
    }

    /// Returns a session's share of the `available` messages, so that one session does not take a whole burst while
    /// others are idle.
    ///
    /// No messages are reserved for the other sessions, because they may be busy with another shard. Instead, a
    /// session's share doubles each time it asks again, until every session has asked. The doubling limits the number
    /// of log entries that a burst needs.
    pub fn share(&mut self, session: u64, available: u64, load: Load, now: Instant) -> u64 {
        let Some(priority) = self.sessions.get(&session).map(|own| own.standing.priority) else {
            return u64::MAX;
        };
        let is_new_burst = self
            .burst_start
            .is_none_or(|start| now.saturating_duration_since(start) > BURST_INTERVAL);
        if is_new_burst {
            self.sessions.values_mut().for_each(|known| known.claims = 0);
            self.burst_start = Some(now);
        }
        let (mut peers, mut unserved) = (0, 0);
        for (id, known) in &self.sessions {
            if *id != session && known.standing.priority == priority && known.is_waiting(now) && known.wants(load) > 0 {
                peers += 1;
                unserved += u64::from(known.claims == 0);
            }
        }
        if peers == 0 {
            return u64::MAX;
        }
        let Some(own) = self.sessions.get_mut(&session) else {
            return u64::MAX;
        };
        let share = match own.claims {
            0 => available.max(1).div_ceil(unserved + 1),
            claims => available
                .max(1)
                .div_ceil(peers + 1)
                .saturating_mul(1 << (claims - 1).min(32)),
        };
        own.claims += 1;
        if unserved == 0 || (available > 0 && share >= available) {
            self.burst_start = None;
        }
        share
    }

    /// Returns `true` if the session is next in line for an exclusive consumer: it has the lowest priority value and,
    /// among those, has waited longest.
    pub fn is_next(&self, session: u64, now: Instant) -> bool {
        let rank = |known: &SessionState| (known.standing.priority, known.since);
        let own = self.sessions.get(&session).map(rank);
        let waiting = self
            .sessions
            .iter()
            .filter(|(other, known)| **other != session && known.is_waiting(now));
        own.is_none_or(|own| waiting.map(|(_, known)| rank(known)).all(|other| own <= other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOAD: Load = Load {
        behind: 100,
        unacknowledged: 10,
    };

    fn call(session: u64, credit: u64, standing: pb::Standing) -> pb::RelayConsume {
        pb::RelayConsume {
            claim: Some(pb::Claim {
                session,
                ..pb::Claim::default()
            }),
            standing: Some(pb::Standing { credit, ..standing }),
            ..pb::RelayConsume::default()
        }
    }

    fn priority(priority: u32) -> pb::Standing {
        pb::Standing {
            priority,
            ..pb::Standing::default()
        }
    }

    #[test]
    fn lower_priority_waits_while_higher_has_credit() {
        let (mut ranks, now) = (Priorities::default(), Instant::now());
        ranks.record_call(&call(1, 5, priority(0)), now);
        assert!(!ranks.has_priorities());
        ranks.record_call(&call(2, 5, priority(3)), now);
        assert!(ranks.has_priorities());
        assert_eq!(
            (ranks.allowance(1, LOAD, now), ranks.allowance(2, LOAD, now)),
            (u64::MAX, 0)
        );
        ranks.record_claim(1, 4);
        assert_eq!(ranks.allowance(2, LOAD, now), 0);
        ranks.record_claim(1, 1);
        assert_eq!(
            ranks.allowance(2, LOAD, now),
            u64::MAX,
            "the first session has no credit left"
        );
        ranks.record_call(&call(1, 1, priority(0)), now);
        assert_eq!(ranks.allowance(2, LOAD, now), 0);
        assert_eq!(
            ranks.allowance(2, LOAD, now + 2 * ACTIVE_TIMEOUT),
            u64::MAX,
            "the first session timed out"
        );
        let ended = pb::Settled {
            kind: SettledKind::Ended.into(),
            session: 1,
            ..pb::Settled::default()
        };
        ranks.record_call(
            &pb::RelayConsume {
                settled: vec![ended],
                ..pb::RelayConsume::default()
            },
            now,
        );
        assert_eq!(ranks.allowance(2, LOAD, now), u64::MAX, "the first one has ended");
    }

    #[test]
    fn idle_sessions_share_a_burst() {
        let (mut ranks, now) = (Priorities::default(), Instant::now());
        ranks.record_call(&call(1, 100, priority(0)), now);
        assert_eq!(
            ranks.share(1, 40, LOAD, now),
            u64::MAX,
            "a single session is not limited"
        );
        (2..=4).for_each(|session| ranks.record_call(&call(session, 100, priority(0)), now));
        for (session, available) in [(1, 40), (2, 30), (3, 20), (4, 10)] {
            assert_eq!(ranks.share(session, available, LOAD, now), 10);
        }
        let (mut available, mut claims) = (1_000_u64, 0);
        while available > 0 {
            available = available.saturating_sub(ranks.share(1, available, LOAD, now));
            claims += 1;
        }
        assert_eq!(claims, 4, "sessions that do not claim reserve nothing");
    }

    #[test]
    fn overflow_session_starts_at_its_threshold() {
        let (mut ranks, now) = (Priorities::default(), Instant::now());
        let helper = |min_behind, min_ack_pending| pb::Standing {
            min_behind,
            min_ack_pending,
            ..pb::Standing::default()
        };
        let mut allowed = |min_behind, min_ack_pending| {
            ranks.record_call(&call(1, 5, helper(min_behind, min_ack_pending)), now);
            ranks.allowance(1, LOAD, now)
        };
        assert_eq!(allowed(101, 0), 0);
        assert_eq!(allowed(100, 0), 1);
        assert_eq!(allowed(60, 11), 41);
        assert_eq!(allowed(0, 11), 0);
        assert_eq!(allowed(101, 10), u64::MAX, "either threshold is sufficient");
    }

    #[test]
    fn exclusive_consumer_goes_to_longest_waiting_session() {
        let (mut ranks, now) = (Priorities::default(), Instant::now());
        let later = now + Duration::from_secs(1);
        ranks.record_call(&call(1, 5, priority(0)), now);
        ranks.record_call(&call(2, 5, priority(0)), later);
        assert!(ranks.is_next(1, later) && !ranks.is_next(2, later));
        ranks.record_call(&call(3, 5, priority(1)), now);
        assert!(!ranks.is_next(3, later));
        ranks.record_call(&call(1, 0, priority(0)), later);
        assert!(ranks.is_next(2, later), "the first session has no credit");
    }
}
