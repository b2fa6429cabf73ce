//! Operator commands and status reports for links to other clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{DEFAULT_TIMEOUT, OperationError, Operations};
use crate::Origin;
use crate::base::boxed;
use crate::model::Sequence;
use crate::region::RemoteStreams;
use crate::view::StreamView;
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};

/// An error from the gateway. The control plane only displays it.
pub type LinkError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
#[error("this node is starting")]
struct GatewayNotStarted;

/// Why a mirror cannot serve a linearizable read.
#[derive(Debug, thiserror::Error)]
pub enum BarrierError {
    #[error("cluster {cluster:?} has not confirmed its latest message ({cause})")]
    Unreachable { cluster: String, cause: String },
    #[error("cluster {cluster:?} does not let it follow the stream ({cause})")]
    Rejected { cluster: String, cause: String },
    #[error("it has not caught up with cluster {cluster:?} in time")]
    Behind { cluster: String },
}

impl BarrierError {
    pub fn unreachable(cluster: &str, cause: impl std::fmt::Display) -> Self {
        Self::Unreachable {
            cluster: cluster.to_owned(),
            cause: cause.to_string(),
        }
    }
}

/// The control plane's interface to the gateway, which owns this node's links.
pub trait Links: Send + Sync + 'static {
    /// Returns the status of each link with the name of its remote cluster, and the clusters whose calls were recently
    /// rejected.
    fn status(&self) -> (Vec<(String, v1::GatewayLink)>, Vec<v1::RefusedCaller>);

    /// Returns whether this node's link to `cluster` is up.
    fn is_up(&self, cluster: &str) -> bool;

    /// Succeeds if a report that the stream's standby has built after this call began meets `need`.
    fn check_standby<'a>(
        &'a self,
        stream: &'a StreamView,
        need: super::StandbyNeed<'a>,
    ) -> BoxFuture<'a, Result<(), LinkError>>;

    /// Waits until these shards of a mirror have every change that the stream's writer had acknowledged before this call.
    /// Returns whether the origin is itself a mirror.
    fn mirror_barrier<'a>(
        &'a self,
        stream: &'a StreamView,
        shards: Vec<u32>,
    ) -> BoxFuture<'a, Result<bool, BarrierError>>;

    /// Returns whether the origin of a mirror is itself a mirror. Returns false if the origin does not respond promptly.
    fn is_chained<'a>(&'a self, stream: &'a StreamView) -> BoxFuture<'a, bool>;

    /// Waits until a stream that was just activated or edited keeps its messages for its readers, and its sources keep theirs
    /// for it. Returns false if a cluster has not confirmed that in time. Waits for a lost cluster only if the confirmation
    /// `is_required`.
    fn place_holds<'a>(&'a self, stream: &'a StreamView, is_required: bool) -> BoxFuture<'a, bool>;

    /// Returns the mirrored shards that this node leads.
    fn mirrored(&self) -> Vec<pb::MirroredShard>;

    /// Returns the status of the stream sources that this node is reading.
    fn sources(&self) -> Vec<v1::GatheredSource>;

    /// Returns the cluster that has become the stream's writer, if this node knows of a failover that is not recorded
    /// in the catalog yet.
    fn taken_over_by(&self, stream: &StreamView) -> Option<String>;

    /// Returns how many of a stream's shards its copy in `cluster` has.
    fn shards_in<'a>(&'a self, stream: &'a StreamView, cluster: &'a str) -> BoxFuture<'a, Result<u32, LinkError>>;

    /// Asks a linked cluster whether a name is free, or announces a new stream to it.
    fn declare<'a>(
        &'a self,
        cluster: &'a str,
        stream: &'a pb::DirectoryEntry,
    ) -> BoxFuture<'a, Result<pb::DeclareResponse, LinkError>>;

    /// Returns the streams that a linked cluster writes. If `refresh` is set, first asks that cluster for its current
    /// list.
    fn remote_streams<'a>(&'a self, cluster: &'a str, refresh: bool) -> BoxFuture<'a, RemoteStreams>;

    /// Returns how a linked cluster protects this cluster. If `refresh` is set, first asks that cluster.
    fn protection<'a>(&'a self, cluster: &'a str, refresh: bool) -> BoxFuture<'a, crate::region::Protection>;

    /// Returns the streams that a region policy cannot mirror. Only the catalog leader reports any.
    fn policy_failures(&self) -> Vec<pb::PolicyFailure>;

    /// Fetches a stream's description from another cluster.
    fn describe<'a>(
        &'a self,
        cluster: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<v1::Stream, LinkError>>;

    /// Checks that another cluster allows this cluster to mirror its stream.
    fn may_mirror<'a>(&'a self, cluster: &'a str, stream_id: &'a str) -> BoxFuture<'a, Result<(), LinkError>>;

    /// Fetches one page of another cluster's users.
    fn users<'a>(
        &'a self,
        cluster: &'a str,
        request: pb::ShareUsersRequest,
    ) -> BoxFuture<'a, Result<pb::ShareUsersResponse, LinkError>>;

    /// Returns a reason to reject a promotion if this cluster would delete messages that the stream's consumers in the
    /// cluster `origin` still need.
    fn retention_conflict<'a>(
        &'a self,
        stream: &'a StreamView,
        origin: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, LinkError>>;

    /// Compares a stream with its copy in another cluster. For each shard, returns the next sequence of the local copy,
    /// and the sequence up to which both copies are equal.
    fn compare<'a>(
        &'a self,
        stream: &'a StreamView,
        cluster: &'a str,
    ) -> BoxFuture<'a, Result<Vec<(Sequence, Sequence)>, LinkError>>;
}

/// Status of all mirrors and sources in the cluster.
#[derive(Debug, Default)]
pub struct ReplicationStatus {
    pub mirrored: Vec<pb::MirroredShard>,
    pub gathered: Vec<v1::GatheredSource>,
    pub policy_failures: Vec<pb::PolicyFailure>,
    /// Names of the nodes that did not respond.
    pub silent: Vec<String>,
}

impl Operations {
    /// Fetches one page of a linked cluster's users.
    pub async fn remote_users(
        &self,
        cluster: &str,
        request: pb::ShareUsersRequest,
    ) -> Result<pb::ShareUsersResponse, LinkError> {
        let links = self.reporter.links.get().ok_or(GatewayNotStarted)?;
        links.users(cluster, request).await
    }

    /// Registers the gateway that reports the status of this node's links.
    pub fn set_links(&self, links: Arc<dyn Links>) {
        let _ = self.reporter.links.set(links);
    }

    /// Creates or updates a link to another cluster.
    pub async fn set_remote(
        &self,
        remote: v1::Remote,
        renew: bool,
        origin: Origin,
    ) -> Result<v1::Remote, OperationError> {
        let name = remote.name.clone();
        let set = pb::SetRemote {
            remote: Some(remote),
            renew,
            ..pb::SetRemote::default()
        };
        let cluster = self.control.remotes().change(origin, Op::SetRemote(set)).await?;
        let set = cluster.remotes.into_iter().find(|remote| remote.name == name);
        Ok(set.unwrap_or_default())
    }

    pub async fn remove_remote(&self, name: String, origin: Origin) -> Result<(), OperationError> {
        let mut waiting = self.view().streams_with_standby();
        waiting.retain(|stream| {
            stream.spec.standby == name && stream.awaits_standby() && stream.written_elsewhere().is_none()
        });
        if let Some(first) = waiting.iter().map(|stream| &stream.spec.name).min() {
            return Err(OperationError::Invalid(format!(
                "{name} is the standby of streams such as {first}, which would reject publishes; first run `mainstem stream \
                 edit` with `--standby` or `--durability quorum`, or `mainstem region lower-durability --standby {name}`"
            )));
        }
        let remove = pb::RemoveRemote { name };
        self.control
            .remotes()
            .change(origin, Op::RemoveRemote(remove))
            .await
            .map(drop)
    }

    pub(super) fn links(&self) -> Result<&Arc<dyn Links>, LinkError> {
        self.reporter.links.get().ok_or_else(|| GatewayNotStarted.into())
    }

    /// See [`Links::taken_over_by`].
    pub fn taken_over_by(&self, stream: &StreamView) -> Option<String> {
        self.reporter.links.get()?.taken_over_by(stream)
    }

    /// Returns whether another cluster may have acknowledged messages that this copy is missing. An unreachable standby
    /// may have taken over.
    pub fn may_be_stale(&self, stream: &StreamView) -> bool {
        stream.lags_behind().is_some() || (stream.awaits_standby() && !self.is_linked(&stream.spec.standby))
    }

    /// See [`Links::is_up`].
    pub fn is_linked(&self, cluster: &str) -> bool {
        self.links().is_ok_and(|links| links.is_up(cluster))
    }

    /// See [`Links::mirror_barrier`].
    pub async fn mirror_barrier(&self, stream: &StreamView, shards: Vec<u32>) -> Result<bool, BarrierError> {
        let origin = stream.lags_behind().unwrap_or_default();
        let links = self.links().map_err(|error| BarrierError::unreachable(origin, error))?;
        links.mirror_barrier(stream, shards).await
    }

    /// See [`Links::is_chained`].
    pub async fn is_chained(&self, stream: &StreamView) -> bool {
        let Ok(links) = self.links() else {
            return false;
        };
        links.is_chained(stream).await
    }

    /// See [`Links::place_holds`].
    pub async fn place_holds(&self, stream: &StreamView, is_required: bool) -> bool {
        let Ok(links) = self.links() else {
            return true;
        };
        links.place_holds(stream, is_required).await
    }

    /// See [`Links::declare`].
    pub async fn declare_in(
        &self,
        cluster: &str,
        stream: &pb::DirectoryEntry,
    ) -> Result<pb::DeclareResponse, LinkError> {
        self.links()?.declare(cluster, stream).await
    }

    /// See [`Links::describe`].
    pub async fn describe_in(&self, cluster: &str, namespace: &str, name: &str) -> Result<v1::Stream, LinkError> {
        self.links()?.describe(cluster, namespace, name).await
    }

    /// Asks a linked cluster which of these streams it mirrors from this cluster. Needs no quorum in this cluster.
    pub async fn mirrored_in(
        &self,
        cluster: &str,
        streams: &[Arc<StreamView>],
    ) -> Result<Vec<Arc<StreamView>>, LinkError> {
        let protection = self.links()?.protection(cluster, true).await;
        if let Some(problem) = protection.unknown_because() {
            return Err(problem.into());
        }
        Ok(streams
            .iter()
            .filter(|stream| protection.has_mirror(stream))
            .cloned()
            .collect())
    }

    /// See [`Links::may_mirror`].
    pub async fn may_mirror(&self, cluster: &str, stream_id: &str) -> Result<(), LinkError> {
        self.links()?.may_mirror(cluster, stream_id).await
    }

    /// See [`Links::retention_conflict`].
    pub async fn retention_conflict(&self, stream: &StreamView, origin: &str) -> Result<Option<String>, LinkError> {
        self.links()?.retention_conflict(stream, origin).await
    }

    /// See [`Links::shards_in`].
    pub async fn shards_in(&self, stream: &StreamView, cluster: &str) -> Result<u32, LinkError> {
        self.links()?.shards_in(stream, cluster).await
    }

    /// See [`Links::compare`].
    pub async fn compare_copies(
        &self,
        stream: &StreamView,
        cluster: &str,
    ) -> Result<Vec<(Sequence, Sequence)>, LinkError> {
        self.links()?.compare(stream, cluster).await
    }

    /// Collects the status of mirrors and sources from the nodes that respond.
    #[boxed]
    pub async fn replication_status(&self) -> ReplicationStatus {
        let call = pb::NodeReportCall {
            no_groups: true,
            links: true,
            ..pb::NodeReportCall::default()
        };
        let gathered = self.gatherer.collect_all(&call, DEFAULT_TIMEOUT).await;
        let names = self.names();
        let mut copied = ReplicationStatus {
            silent: gathered.unresponsive.keys().map(|node| names.get(*node)).collect(),
            ..ReplicationStatus::default()
        };
        for report in gathered.reports.into_values() {
            copied.mirrored.extend(report.mirrored);
            copied.gathered.extend(report.gathered);
            copied.policy_failures.extend(report.policy_failures);
        }
        copied
    }

    /// Lists all links, with their status on each node that responds.
    #[boxed]
    pub async fn remotes(&self) -> v1::ListRemotesResponse {
        let call = pb::NodeReportCall {
            no_groups: true,
            links: true,
            ..pb::NodeReportCall::default()
        };
        let gathered = self.gatherer.collect_all(&call, DEFAULT_TIMEOUT).await;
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
            silent_nodes: gathered.unresponsive.keys().map(|node| names.get(*node)).collect(),
        }
    }
}
