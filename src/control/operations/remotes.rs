//! Links to other clusters: changes by operators, and the status that the nodes report.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{Operations, OrderError, TIMEOUT, orders::refused};
use crate::control::view::StreamView;
use crate::control::{AdminError, Control};
use crate::machine::MetaOutcome;
use crate::model::Sequence;
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};

/// Reports the status of a node's links.
pub trait Links: Send + Sync + 'static {
    /// The status of each link with its remote's name, and the callers that were rejected.
    fn status(&self) -> (Vec<(String, v1::GatewayLink)>, Vec<v1::RefusedCaller>);

    /// The mirrored shards that are led on this node.
    fn mirrored(&self) -> Vec<pb::MirroredShard>;

    /// The sources that this node gathers.
    fn gathered(&self) -> Vec<v1::GatheredSource>;

    /// The cluster that has taken a stream over, if this node has heard of that and the catalog has not.
    fn taken_over_by(&self, stream: &StreamView) -> Option<String>;

    /// The linked clusters that have a stream of this name.
    fn clusters_with(&self, namespace: &str, name: &str) -> Vec<String>;

    /// A stream as another cluster describes it.
    fn describe<'a>(
        &'a self,
        cluster: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<v1::Stream, String>>;

    /// Whether another cluster lets this one mirror its stream.
    fn may_mirror<'a>(&'a self, cluster: &'a str, stream_id: &'a str) -> BoxFuture<'a, Result<(), String>>;

    /// The reason to refuse a promotion, if this cluster would not retain the messages of every consumer in `origin`.
    fn retention_conflict<'a>(
        &'a self,
        stream: &'a StreamView,
        origin: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, String>>;

    /// For each shard of a stream: its tail here, and the sequence up to which it is equal to the copy in another cluster.
    fn compare<'a>(
        &'a self,
        stream: &'a StreamView,
        cluster: &'a str,
    ) -> BoxFuture<'a, Result<Vec<(Sequence, Sequence)>, String>>;
}

/// What the nodes copy from elsewhere.
#[derive(Debug, Default)]
pub struct Copied {
    pub mirrored: Vec<pb::MirroredShard>,
    pub gathered: Vec<v1::GatheredSource>,
    /// Names of the nodes that did not answer.
    pub silent: Vec<String>,
}

impl Control {
    /// Changes the links in the catalog. Fails unless every node supports links: a node that supports only cluster
    /// version 1 would stop at such a command.
    async fn change_remotes(&self, request_id: String, op: Op) -> Result<pb::ClusterRecord, OrderError> {
        if self.view().feature_level() < 2 {
            let what = "links to other clusters need every node to run this version: `mainstem cluster info` names those that do not";
            return Err(AdminError::NotReady(what.into()).into());
        }
        let outcome = self.propose_meta(request_id, op).await?;
        if let MetaOutcome::ClusterChanged(cluster) = &outcome {
            return Ok(pb::ClusterRecord::clone(cluster));
        }
        Err(refused(outcome))
    }

    /// Adds a link that this node's configuration names, unless that was done before.
    pub async fn add_configured_remote(&self, remote: v1::Remote) -> Result<pb::ClusterRecord, OrderError> {
        let done = |cluster: &pb::ClusterRecord| cluster.configured_remotes.contains(&remote.name);
        if let Some(cluster) = self.view().cluster().filter(done) {
            return Ok(cluster);
        }
        let set = pb::SetRemote {
            remote: Some(remote),
            renew: false,
            configured: true,
        };
        self.change_remotes(String::new(), Op::SetRemote(set)).await
    }

    /// Records the id of the cluster that first answered under a remote's name.
    pub async fn pin_remote(&self, pin: pb::PinRemote) -> Result<(), OrderError> {
        self.change_remotes(String::new(), Op::PinRemote(pin)).await.map(drop)
    }
}

impl Operations {
    /// Sets the source for the status of this node's links.
    pub fn show_links(&self, links: Arc<dyn Links>) {
        let _ = self.reporter.links.set(links);
    }

    /// Links the cluster to another one, or changes the link.
    pub async fn set_remote(
        &self,
        remote: v1::Remote,
        renew: bool,
        request_id: String,
    ) -> Result<v1::Remote, OrderError> {
        let name = remote.name.clone();
        let set = pb::SetRemote {
            remote: Some(remote),
            renew,
            configured: false,
        };
        let cluster = self.control.change_remotes(request_id, Op::SetRemote(set)).await?;
        let set = cluster.remotes.into_iter().find(|remote| remote.name == name);
        Ok(set.unwrap_or_default())
    }

    pub async fn remove_remote(&self, name: String, request_id: String) -> Result<(), OrderError> {
        let remove = pb::RemoveRemote { name };
        let removed = self.control.change_remotes(request_id, Op::RemoveRemote(remove));
        removed.await.map(drop)
    }

    fn links(&self) -> Result<&Arc<dyn Links>, String> {
        self.reporter
            .links
            .get()
            .ok_or_else(|| "this node is starting".to_owned())
    }

    /// See [`Links::taken_over_by`].
    pub fn taken_over_by(&self, stream: &StreamView) -> Option<String> {
        self.reporter.links.get()?.taken_over_by(stream)
    }

    /// The linked clusters that have a stream of this name.
    pub fn clusters_with(&self, namespace: &str, name: &str) -> Vec<String> {
        self.links()
            .map(|links| links.clusters_with(namespace, name))
            .unwrap_or_default()
    }

    /// A stream as another cluster describes it.
    pub async fn describe_in(&self, cluster: &str, namespace: &str, name: &str) -> Result<v1::Stream, String> {
        self.links()?.describe(cluster, namespace, name).await
    }

    /// Whether another cluster lets this one mirror its stream.
    pub async fn may_mirror(&self, cluster: &str, stream_id: &str) -> Result<(), String> {
        self.links()?.may_mirror(cluster, stream_id).await
    }

    /// See [`Links::retention_conflict`].
    pub async fn retention_conflict(&self, stream: &StreamView, origin: &str) -> Result<Option<String>, String> {
        self.links()?.retention_conflict(stream, origin).await
    }

    /// For each shard of a stream: its tail here, and the sequence up to which it is equal to the copy in another cluster.
    pub async fn compare_copies(
        &self,
        stream: &StreamView,
        cluster: &str,
    ) -> Result<Vec<(Sequence, Sequence)>, String> {
        self.links()?.compare(stream, cluster).await
    }

    /// What is copied from elsewhere, as reported by the nodes that answer.
    pub async fn copied(&self) -> Copied {
        let call = pb::NodeReportCall {
            no_groups: true,
            links: true,
            ..pb::NodeReportCall::default()
        };
        let gathered = self.gatherer.all(&call, TIMEOUT).await;
        let names = self.names();
        let mut copied = Copied {
            silent: gathered.silent.keys().map(|node| names.of(*node)).collect(),
            ..Copied::default()
        };
        for report in gathered.reports.into_values() {
            copied.mirrored.extend(report.mirrored);
            copied.gathered.extend(report.gathered);
        }
        copied
    }

    /// Every link, as reported by each node that answers.
    pub async fn remotes(&self) -> v1::ListRemotesResponse {
        let call = pb::NodeReportCall {
            no_groups: true,
            links: true,
            ..pb::NodeReportCall::default()
        };
        let gathered = self.gatherer.all(&call, TIMEOUT).await;
        let cluster = self.view().cluster().unwrap_or_default();
        let mut links: BTreeMap<String, Vec<v1::GatewayLink>> = BTreeMap::new();
        let mut refused: Vec<v1::RefusedCaller> = Vec::new();
        for report in gathered.reports.into_values() {
            for link in report.links {
                links.entry(link.remote).or_default().extend(link.link);
            }
            refused.extend(report.refused_callers);
        }
        refused.sort_by_key(|caller| std::cmp::Reverse(caller.time_us));
        let names = self.names();
        v1::ListRemotesResponse {
            cluster: cluster.cluster_name,
            cluster_id: cluster.cluster_id,
            remotes: cluster
                .remotes
                .into_iter()
                .map(|remote| v1::RemoteStatus {
                    links: links.remove(&remote.name).unwrap_or_default(),
                    remote: Some(remote),
                })
                .collect(),
            refused,
            silent_nodes: gathered.silent.keys().map(|node| names.of(*node)).collect(),
        }
    }
}
