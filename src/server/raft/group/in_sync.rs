//! Decides which replicas are *in sync*, from the leader's point of view.
//!
//! Health reports, metrics, node drains, the placement planner, leadership transfers and read routing all use this
//! definition.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::log::lag_history::LogLag;
use crate::model::{LogIndex, ReplicaId};

/// A replica that has not responded for this long is considered offline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica that lags by at most this many bytes is in sync, however many entries it is missing.
const LAG_BYTES_LIMIT: u64 = 4 << 20;
/// A replica that lags by more than [`LAG_BYTES_LIMIT`] is still in sync if its oldest missing entry is no older than
/// this. Such a lag is normal under load.
const LAG_TIME_LIMIT: Duration = Duration::from_secs(2);
/// A replica that has been missing an entry for this long is assumed to have a stalled disk, however small its lag.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// A replica's progress, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaReport {
    pub replica: ReplicaId,
    pub voter: bool,
    /// Highest index that the replica has fsynced.
    pub matched: Option<LogIndex>,
    /// Lag in entries.
    pub lag: u64,
    /// Whether the replica has every committed entry.
    pub complete: bool,
    /// Lag in bytes and time.
    pub log_lag: LogLag,
    /// Whether the replica is receiving a snapshot because it is too far behind for the log.
    pub is_receiving_snapshot: bool,
    /// Time since the replica's last response, or `None` if it has not responded to this leader.
    pub last_ack: Option<Duration>,
}

impl ReplicaReport {
    /// Returns whether the replica has responded recently.
    pub fn is_responsive(&self) -> bool {
        self.last_ack.is_some_and(|ack| ack <= RESPONSE_TIMEOUT)
    }

    /// Returns whether the replica is missing only recent entries. The lag is measured in bytes and time, because an
    /// entry count does not predict how long catching up takes.
    pub fn keeps_up(&self) -> bool {
        let lag = &self.log_lag;
        let is_small = lag.bytes <= LAG_BYTES_LIMIT || lag.time <= LAG_TIME_LIMIT;
        self.matched.is_some()
            && !self.is_receiving_snapshot
            && !lag.predates_history
            && is_small
            && lag.time <= STALL_TIMEOUT
    }
}

/// Returns the replicas that are responsive and nearly up to date, including the leader.
pub fn in_sync_replicas(replicas: &[ReplicaReport], leader: ReplicaId) -> BTreeSet<ReplicaId> {
    let is_responsive = |replica: &&ReplicaReport| replica.replica == leader || replica.is_responsive();
    // If a voter is unresponsive, entries that were committed with its acknowledgement may be missing on the other
    // followers. In that case, another voter is in sync only if it has every committed entry.
    let all_voters_respond = replicas
        .iter()
        .filter(|replica| replica.voter)
        .all(|voter| is_responsive(&voter));
    let is_caught_up = |replica: &&ReplicaReport| {
        let nearly = replica.keeps_up() && (all_voters_respond || !replica.voter);
        replica.replica == leader || replica.complete || nearly
    };
    let current = replicas.iter().filter(is_responsive).filter(is_caught_up);
    current.map(|replica| replica.replica).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;

    /// Builds the report of one of four replicas. Replica 4 is a learner.
    fn replica(id: u64, lacks_bytes: u64, ack_ms: u64) -> ReplicaReport {
        ReplicaReport {
            replica: ReplicaId::new(id),
            voter: id < 4,
            matched: Some(LogIndex::new(10_000)),
            lag: lacks_bytes.div_ceil(MIB),
            complete: lacks_bytes == 0,
            log_lag: LogLag {
                bytes: lacks_bytes,
                time: Duration::from_secs(if lacks_bytes == 0 { 0 } else { 5 }),
                predates_history: false,
            },
            is_receiving_snapshot: false,
            last_ack: Some(Duration::from_millis(ack_ms)),
        }
    }

    fn current(replicas: &[ReplicaReport]) -> Vec<u64> {
        let current = in_sync_replicas(replicas, ReplicaId::new(1));
        current.into_iter().map(ReplicaId::get).collect()
    }

    /// While a voter is offline, the leader may hold the only reachable copy of the entries that the voter acknowledged
    /// last.
    #[test]
    fn small_lag_is_accepted_only_while_all_voters_respond() {
        let (leader, away) = (replica(1, 0, 0), replica(3, 0, 9_000));
        let all = [
            leader.clone(),
            replica(2, 7 * KIB, 10),
            replica(3, 0, 10),
            replica(4, 900 * MIB, 10),
        ];
        assert_eq!(current(&all), [1, 2, 3]);
        assert_eq!(current(&[leader.clone(), replica(2, 7 * KIB, 10), away.clone()]), [1]);
        assert_eq!(
            current(&[leader, replica(2, 0, 10), away, replica(4, 7 * KIB, 10)]),
            [1, 2, 4],
            "a learner never contributes to a commit"
        );
    }

    #[test]
    fn lag_is_measured_in_bytes_not_entries() {
        let is_current = |change: fn(&mut ReplicaReport)| {
            let mut second = replica(2, 100 * KIB, 10);
            change(&mut second);
            current(&[replica(1, 0, 0), second, replica(3, 0, 10)]).contains(&2)
        };
        assert!(is_current(|_| {}));
        assert!(is_current(|r| r.lag = 50_000), "many small entries");
        assert!(!is_current(|r| (r.lag, r.log_lag.bytes) = (178, 178 * MIB)));
        let under_load = |r: &mut ReplicaReport| {
            r.log_lag = LogLag {
                bytes: 60 * MIB,
                time: LAG_TIME_LIMIT / 2,
                predates_history: false,
            }
        };
        assert!(is_current(under_load), "one second behind at full load");
        assert!(!is_current(|r| r.log_lag.time = STALL_TIMEOUT * 2), "stalled disk");
        assert!(!is_current(|r| r.is_receiving_snapshot = true));
        assert!(
            !is_current(|r| r.log_lag.predates_history = true),
            "lag of unknown size"
        );
        assert!(!is_current(|r| r.matched = None));
    }
}
