//! The state of the whole cluster, collected with a single request to each node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::Operations;
use super::status::is_live;
use crate::base::boxed;
use crate::reports::problems::PROBLEMS_MAX;
use crate::reports::{ClusterState, replication};
use crate::view::StreamView;
use crate::wire::{internal as pb, v1};

/// The state of the cluster's nodes, groups, shards, consumers and links.
#[derive(Debug, Default)]
pub struct Survey {
    /// When the collection finished, by this node's clock.
    pub time_us: u64,
    pub nodes: Vec<v1::Node>,
    pub catalog: v1::GroupReport,
    pub groups: Vec<v1::GroupReport>,
    pub problems: Vec<v1::Problem>,
    /// The streams that have not been removed, sorted by namespace and name.
    pub streams: Vec<Arc<StreamView>>,
    /// The state of each shard that has a responding replica, by shard ID.
    pub shards: HashMap<u64, pb::ShardState>,
    pub remotes: Vec<v1::RemoteStatus>,
    pub links: Vec<pb::LinkRecord>,
    pub policies: Vec<v1::RegionPolicy>,
    pub policy_failures: Vec<pb::PolicyFailure>,
    /// The progress of mirrored shards, by stream ID.
    pub mirrored: HashMap<String, Vec<v1::MirrorShard>>,
    pub sources: Vec<v1::GatheredSource>,
}

impl Operations {
    /// Collects the state of the cluster from the nodes that respond within `timeout`. Needs no quorum.
    #[boxed]
    pub async fn survey(&self, timeout: Duration) -> Survey {
        let call = pb::NodeReportCall {
            shards: true,
            consumers: true,
            links: true,
            ..pb::NodeReportCall::default()
        };
        let reports = self.gatherer.collect_all(&call, timeout).await;
        let state = ClusterState::new(&reports);
        let names = self.names();
        let mut streams = self.view().streams_from(("", ""), usize::MAX);
        streams.retain(|stream| is_live(stream));

        let groups = self.reports(&state, &names);
        let catalog = self.meta_report(&state, &names);
        let all_groups: Vec<_> = std::iter::once(&catalog).chain(&groups).collect();
        let mut problems = self.problems(&reports, &all_groups, &names);
        problems.extend(replication::problems(self.view(), &reports, &streams, true));
        problems.extend(crate::backups::problems(self.view(), reports.time_us));
        problems.truncate(PROBLEMS_MAX);

        let places = streams.iter().flat_map(|stream| &stream.shards);
        let shards = places.filter_map(|place| state.shard(place.group, place.shard.get()));
        let shards = shards.map(|shard| (shard.shard_id, shard.clone())).collect();
        let nodes = self.nodes_of(&reports, false);

        let mut links: HashMap<String, Vec<v1::GatewayLink>> = HashMap::new();
        let mut mirrored: HashMap<String, Vec<v1::MirrorShard>> = HashMap::new();
        let (mut sources, mut policy_failures) = (Vec::new(), Vec::new());
        for report in reports.reports.into_values() {
            for link in report.links {
                links.entry(link.remote).or_default().extend(link.link);
            }
            for shard in report.mirrored {
                mirrored.entry(shard.stream_id).or_default().extend(shard.shard);
            }
            sources.extend(report.gathered);
            policy_failures.extend(report.policy_failures);
        }
        let record = self.view().cluster().unwrap_or_default();
        let policies = record.region_policies.into_iter().filter_map(|record| record.policy);
        let remotes = record.remotes.into_iter().map(|remote| v1::RemoteStatus {
            links: links.remove(&remote.name).unwrap_or_default(),
            remote: Some(remote),
        });
        Survey {
            time_us: reports.time_us,
            nodes,
            catalog,
            groups,
            problems,
            streams,
            shards,
            remotes: remotes.collect(),
            links: record.links,
            policies: policies.collect(),
            policy_failures,
            mirrored,
            sources,
        }
    }
}
