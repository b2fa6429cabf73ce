//! Node reports, and the cluster state, problems and events that are derived from them.

mod cluster_state;
mod collect;
mod consumers;
pub(super) mod events;
mod group_bytes;
pub(super) mod problems;
pub(super) mod replication;
pub(super) mod service;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::operations::Links;
use super::view::View;
use crate::base::alarms::Alarms;
use crate::base::clock::Clock;
use crate::model::{GroupId, NodeId, ShardId, micros};
use crate::raft::{Group, Groups, in_sync_replicas};
use crate::storage::Store;
use crate::wire::internal as pb;

pub use cluster_state::{ClusterState, meta_record};
pub use collect::{NodeReports, PROBE_INTERVAL, ReportCollector};
pub use events::Watcher;
pub use group_bytes::GroupBytes;

/// A follower counts towards the quorum if it has responded to its leader within this time.
pub const FOLLOWER_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds this node's report.
pub struct Reporter {
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
    pub(super) groups: Arc<Groups>,
    pub(super) view: Arc<View>,
    pub(super) store: Arc<Store>,
    pub(super) alarms: Alarms,
    pub(super) clock: Clock,
    pub(super) group_bytes: GroupBytes,
    /// Set once the gateway has started.
    pub(super) links: OnceLock<Arc<dyn Links>>,
}

impl Reporter {
    /// Builds the parts of the report that `call` requests.
    pub fn report(&self, call: &pb::NodeReportCall) -> pb::NodeReport {
        let space = self.store.space();
        let alarms = self.alarms.active().into_iter();
        let mut report = pb::NodeReport {
            node_id: self.node.get(),
            incarnation: self.incarnation,
            time_us: self.clock.now_us(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_version_max: crate::machine::CLUSTER_VERSION,
            free_bytes: space.free,
            used_bytes: space.held,
            alarms: self.alarms.names().into_iter().map(str::to_owned).collect(),
            alarm_reasons: alarms.map(|alarm| (alarm.kind.to_string(), alarm.reason)).collect(),
            revision: self.view.cluster().map_or(0, |cluster| cluster.revision),
            ..pb::NodeReport::default()
        };
        if call.links
            && let Some(links) = self.links.get()
        {
            let (status, refused) = links.status();
            let status = status.into_iter();
            report.links = status
                .map(|(remote, link)| pb::LinkReport {
                    remote,
                    link: Some(link),
                })
                .collect();
            report.refused_callers = refused;
            report.mirrored = links.mirrored();
            report.gathered = links.sources();
            report.policy_failures = links.policy_failures();
        }
        if call.no_groups {
            return report;
        }
        let wanted: HashSet<u64> = call.groups.iter().copied().collect();
        let is_wanted = |group: u64| wanted.is_empty() || wanted.contains(&group);
        let mut shards: HashMap<u64, Vec<pb::ShardState>> = HashMap::new();
        // Look up the requested shards directly instead of listing all shards. Creating a stream requests only that
        // stream's shards, and must not become slower as the cluster grows.
        let directory = self.groups.directory();
        let handles = if call.shard_ids.is_empty() && !call.shards {
            report.bytes = directory.bytes();
            Vec::new()
        } else if call.shard_ids.is_empty() {
            directory.all()
        } else {
            let named = call.shard_ids.iter().map(|id| ShardId::new(*id));
            named.filter_map(|shard| directory.get(shard)).collect()
        };
        let bytes = if call.group_bytes {
            self.group_bytes.count(directory, call.group_bytes_lately)
        } else {
            Arc::default()
        };
        let mut consumer_budget = consumers::ReportBudget::default();
        for shard in handles {
            let at = shard.positions();
            report.bytes += at.local_bytes();
            if call.shards && is_wanted(shard.group().get()) && !at.removed {
                let consumers = if call.consumers {
                    consumer_budget.positions(&shard, &at)
                } else {
                    Some(Vec::new())
                };
                shards.entry(shard.group().get()).or_default().push(pb::ShardState {
                    shard_id: shard.shard.get(),
                    floor: at.floor.get(),
                    tail: at.tail.get(),
                    messages: at.messages,
                    bytes: at.bytes,
                    first_time_us: at.first_time.map(|t| t.get()),
                    // A restored or mirrored shard can have a tail without ever having stored a batch.
                    last_time_us: at.last_time.map(|t| t.get()).filter(|us| *us != 0),
                    message_ids: Some(at.ids),
                    offloaded_bytes: at.offloaded.bytes,
                    waiting_bytes: shard.waiting_bytes(),
                    stored_bytes: shard.stored_bytes(),
                    revision: at.revision.get(),
                    consumers_omitted: consumers.is_none(),
                    consumers: consumers.unwrap_or_default(),
                });
            }
        }
        for group in self.groups.all().iter().filter(|group| is_wanted(group.id.get())) {
            let mut state = state_of(group);
            state.shards = shards.remove(&group.id.get()).unwrap_or_default();
            state.bytes = call
                .group_bytes
                .then(|| bytes.get(&group.id.get()).copied().unwrap_or(0));
            report.groups.push(state);
        }
        if let Some(peers) = self.groups.peers() {
            report.transfers = peers
                .transfers()
                .iter()
                .map(|transfer| pb::TransferState {
                    group_id: transfer.group.get(),
                    to_replica: transfer.to.get(),
                    sent_bytes: transfer.bytes,
                    running_us: micros(transfer.running_for),
                    // The exact total is unknown until the receiver has compared its data with the snapshot. Estimate
                    // it from the shard sizes, because message batches make up most of a snapshot.
                    total_bytes: match transfer.total_bytes {
                        0 => self.bytes_of(transfer.group),
                        known => known,
                    },
                })
                .collect();
        }
        report
    }

    fn bytes_of(&self, group: GroupId) -> u64 {
        let shards = self.groups.directory().of_group(group);
        shards.iter().map(|shard| shard.positions().local_bytes()).sum()
    }
}

fn state_of(group: &Group) -> pb::GroupState {
    let report = group.report();
    let since = report.leader.since.duration_since(UNIX_EPOCH);
    pb::GroupState {
        group_id: group.id.get(),
        replica_id: group.replica.get(),
        term: report.status.term.get(),
        is_leader: report.status.is_leader,
        leader_replica: report.status.leader.map(|r| r.get()),
        leader_since_us: since.map_or(0, micros),
        voters: report.members.voters.iter().map(|r| r.get()).collect(),
        learners: report.members.learners.iter().map(|r| r.get()).collect(),
        joint: report.members.joint,
        last_log: report.status.last_log.map(|i| i.get()),
        last_applied: report.status.last_applied.map(|i| i.get()),
        purged: report.purged.map(|i| i.get()),
        quorum_ack_ago_us: report.last_quorum_ack.map(micros),
        followers: report
            .replicas
            .iter()
            .map(|replica| pb::FollowerState {
                replica_id: replica.replica.get(),
                voter: replica.voter,
                lag: replica.lag,
                lag_bytes: replica.log_lag.bytes,
                lag_us: micros(replica.log_lag.time),
                ack_ago_us: replica.last_ack.map(micros),
                matched: replica.matched.map(|i| i.get()),
            })
            .collect(),
        current: if report.status.is_leader {
            in_sync_replicas(&report.replicas, group.replica)
                .iter()
                .map(|r| r.get())
                .collect()
        } else {
            Vec::new()
        },
        shards: Vec::new(),
        bytes: None,
    }
}

/// Returns the wall-clock time, for display only.
fn wall_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, micros)
}
