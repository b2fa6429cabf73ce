//! Gauges that describe the groups on this node, sampled once per second.

use std::time::Duration;

use crate::base::metric_names as names;
use crate::group::Group;
use crate::group::in_sync::in_sync_replicas;
use crate::transport::Peers;

/// A leader counts as having no quorum when a quorum has not responded for this long.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Gauges for groups, leaders, replica lag and the queues between nodes.
pub(crate) struct GroupMetrics {
    held: metrics::Gauge,
    led: metrics::Gauge,
    leaderless: metrics::Gauge,
    no_quorum: metrics::Gauge,
    under_replicated: metrics::Gauge,
    lag: metrics::Gauge,
    log: metrics::Gauge,
    unanswered: metrics::Gauge,
}

impl GroupMetrics {
    pub fn new() -> Self {
        Self {
            held: metrics::gauge!(names::RAFT_HELD_GROUPS),
            led: metrics::gauge!(names::RAFT_LED_GROUPS),
            leaderless: metrics::gauge!(names::RAFT_LEADERLESS_GROUPS),
            no_quorum: metrics::gauge!(names::RAFT_NO_QUORUM_GROUPS),
            under_replicated: metrics::gauge!(names::RAFT_UNDER_REPLICATED_GROUPS),
            lag: metrics::gauge!(names::RAFT_REPLICA_LAG_ENTRIES),
            log: metrics::gauge!(names::RAFT_LOG_ENTRIES),
            unanswered: metrics::gauge!(names::RAFT_PEER_UNANSWERED_BYTES),
        }
    }

    pub fn sample(&self, groups: &[Group], peers: Option<&Peers>) {
        let (mut led, mut leaderless, mut no_quorum, mut under_replicated, mut lag) = (0, 0, 0, 0, 0);
        for group in groups {
            let status = group.status();
            leaderless += u32::from(status.leader.is_none());
            if !status.is_leader {
                continue;
            }
            led += 1;
            no_quorum += u32::from(!group.has_quorum(QUORUM_TIMEOUT));
            let replicas = group.report().replicas;
            let current = in_sync_replicas(&replicas, group.replica);
            let has_lagging_voter = replicas.iter().any(|r| r.voter && !current.contains(&r.replica));
            under_replicated += u32::from(has_lagging_voter);
            let others = replicas.iter().filter(|other| other.replica != group.replica);
            lag = others.map(|other| other.lag).fold(lag, u64::max);
        }
        self.held.set(groups.len() as f64);
        self.led.set(led);
        self.leaderless.set(leaderless);
        self.no_quorum.set(no_quorum);
        self.under_replicated.set(under_replicated);
        self.lag.set(lag as f64);
        let logged = |group: &Group| {
            let [last, purged] = [group.log().last(), group.log().purged()].map(|id| id.map_or(0, |id| id.index));
            last.saturating_sub(purged)
        };
        self.log.set(groups.iter().map(logged).sum::<u64>() as f64);
        if let Some(peers) = peers {
            let unanswered: usize = peers.links().iter().map(|link| link.unanswered_bytes).sum();
            self.unanswered.set(unanswered as f64);
        }
    }
}
