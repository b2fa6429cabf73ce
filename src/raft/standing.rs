//! Decides which replicas are *in sync*, from the leader's point of view.
//!
//! Health reports, metrics, drains, the planner, leadership transfers and read routing all use this one rule.

use std::collections::BTreeSet;
use std::time::Duration;

use super::lag_history::LogLag;
use crate::model::{LogIndex, ReplicaId};

/// A replica that has not responded for this long is considered offline.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// A lag up to this size is negligible, however many entries it contains.
const LITTLE_BYTES: u64 = 4 << 20;
/// A larger lag is normal under load, and is accepted if the oldest missing entry is no older than this.
const MOMENT: Duration = Duration::from_secs(2);
/// A replica that has been missing an entry for this long is assumed to have a stalled disk, however small its lag.
const STUCK: Duration = Duration::from_secs(15);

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
    pub lacks: LogLag,
    /// Whether the replica is receiving a snapshot because it is too far behind for the log.
    pub gets_snapshot: bool,
    /// Time since the replica's last response, or `None` if it has not responded to this leader.
    pub last_ack: Option<Duration>,
}

impl ReplicaReport {
    /// Returns whether the replica has responded recently.
    pub fn answers(&self) -> bool {
        self.last_ack.is_some_and(|ack| ack <= ANSWER_MAX)
    }

    /// Returns whether the replica is missing only recent entries. The lag is measured in bytes and time, because an
    /// entry count does not predict how long catching up takes.
    pub fn keeps_up(&self) -> bool {
        let lacks = &self.lacks;
        let is_little = lacks.bytes <= LITTLE_BYTES || lacks.time <= MOMENT;
        self.matched.is_some() && !self.gets_snapshot && !lacks.older && is_little && lacks.time <= STUCK
    }
}

/// Returns the replicas that are responsive and nearly up to date, including the leader.
pub fn current_of(replicas: &[ReplicaReport], leader: ReplicaId) -> BTreeSet<ReplicaId> {
    let answers = |replica: &&ReplicaReport| replica.replica == leader || replica.answers();
    // If a voter is unresponsive, entries that were committed with its acknowledgement may be missing on the other
    // followers. A voter then counts only if it has every committed entry.
    let all_answer = replicas
        .iter()
        .filter(|replica| replica.voter)
        .all(|voter| answers(&voter));
    let has = |replica: &&ReplicaReport| {
        let nearly = replica.keeps_up() && (all_answer || !replica.voter);
        replica.replica == leader || replica.complete || nearly
    };
    let current = replicas.iter().filter(answers).filter(has);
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
            lacks: LogLag {
                bytes: lacks_bytes,
                time: Duration::from_secs(if lacks_bytes == 0 { 0 } else { 5 }),
                older: false,
            },
            gets_snapshot: false,
            last_ack: Some(Duration::from_millis(ack_ms)),
        }
    }

    fn current(replicas: &[ReplicaReport]) -> Vec<u64> {
        let current = current_of(replicas, ReplicaId::new(1));
        current.into_iter().map(ReplicaId::get).collect()
    }

    /// While a voter is offline, the leader may hold the only reachable copy of the entries that the voter acknowledged
    /// last.
    #[test]
    fn nearly_everything_is_enough_while_every_voter_answers() {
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
    fn bytes_count_and_not_entries() {
        let is_current = |change: fn(&mut ReplicaReport)| {
            let mut second = replica(2, 100 * KIB, 10);
            change(&mut second);
            current(&[replica(1, 0, 0), second, replica(3, 0, 10)]).contains(&2)
        };
        assert!(is_current(|_| {}));
        assert!(is_current(|r| r.lag = 50_000), "many small entries");
        assert!(!is_current(|r| (r.lag, r.lacks.bytes) = (178, 178 * MIB)));
        let under_load = |r: &mut ReplicaReport| {
            r.lacks = LogLag {
                bytes: 60 * MIB,
                time: MOMENT / 2,
                older: false,
            }
        };
        assert!(is_current(under_load), "one second behind at full load");
        assert!(!is_current(|r| r.lacks.time = STUCK * 2), "stalled disk");
        assert!(!is_current(|r| r.gets_snapshot = true));
        assert!(!is_current(|r| r.lacks.older = true), "lag of unknown size");
        assert!(!is_current(|r| r.matched = None));
    }
}
