//! The links of a node, and the calls that it makes over them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::Link;
use crate::Dial;
use crate::base::Tasks;
use crate::control::operations::LinkError;
use crate::control::view::StreamView;
use crate::error::CallError;
use crate::liveness::{FeedError, RemoteFeed};
use crate::local::LocalCluster;
use crate::machine::Epochs;
use crate::model::{Sequence, StreamId};
use crate::wire::internal::gateway_client::GatewayClient;
use crate::wire::v1::stream_service_client::StreamServiceClient;
use crate::wire::{internal as pb, v1};

/// Time for which [`LinkSet::may_follow_after_reconnect`] waits for a failed link to come up.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// This node's links, one for each remote cluster in the catalog.
pub(crate) struct LinkSet {
    pub(super) local: Arc<LocalCluster>,
    /// `None` if links use plain TCP.
    pub(super) dial: Option<Arc<dyn Dial>>,
    by_name: RwLock<BTreeMap<String, Arc<Link>>>,
    /// Notified whenever a link comes up.
    pub(super) link_up: watch::Sender<()>,
}

impl LinkSet {
    pub fn new(local: Arc<LocalCluster>, dial: Option<Arc<dyn Dial>>) -> Self {
        Self {
            local,
            dial,
            by_name: RwLock::default(),
            link_up: watch::Sender::default(),
        }
    }

    /// Stops links that were removed or changed, and starts new ones.
    pub fn sync(self: &Arc<Self>, remotes: &[v1::Remote], tasks: &Tasks) {
        let mut links = self.by_name.write();
        links.retain(|name, link| {
            let stays = remotes
                .iter()
                .any(|remote| remote.name == *name && link.matches(remote));
            if stays {
                // The catalog change may have resolved an earlier rejection.
                link.try_again();
            } else {
                link.end();
            }
            stays
        });
        for remote in remotes {
            if !links.contains_key(&remote.name) {
                let link = Link::new(remote.clone());
                links.insert(remote.name.clone(), link.clone());
                tasks.spawn(format!("link {}", remote.name), link.run(self.clone()));
            }
        }
    }

    pub fn end_all(&self) {
        self.by_name.read().values().for_each(|link| link.end());
    }

    /// Makes all links that are down reconnect immediately.
    pub fn reconnect_now(&self) {
        self.by_name.read().values().for_each(|link| link.try_again());
    }

    /// Returns a receiver that is notified whenever a link comes up.
    pub fn watch_up(&self) -> watch::Receiver<()> {
        self.link_up.subscribe()
    }

    /// Returns the names of the linked clusters.
    pub fn names(&self) -> Vec<String> {
        self.by_name.read().keys().cloned().collect()
    }

    /// Returns the status of each link, by cluster name.
    pub fn status(&self) -> Vec<(String, v1::GatewayLink)> {
        let links = self.by_name.read();
        let status = links.iter().map(|(name, link)| {
            let node = self.local.node_name.clone();
            (name.clone(), v1::GatewayLink { node, ..link.status() })
        });
        status.collect()
    }

    pub fn get(&self, cluster: &str) -> Option<Arc<Link>> {
        self.by_name.read().get(cluster).cloned()
    }

    pub fn require(&self, cluster: &str) -> Result<Arc<Link>, CallError> {
        self.get(cluster).ok_or_else(|| CallError::NoLink {
            own: self.local.cluster_name.clone(),
            cluster: cluster.to_owned(),
        })
    }

    /// Returns a connection to another cluster's public API.
    pub fn channel(&self, cluster: &str) -> Result<Channel, CallError> {
        Ok(self.require(cluster)?.channel()?)
    }

    /// Returns a client for another cluster's internal gateway service.
    pub fn client(&self, cluster: &str) -> Result<GatewayClient<Channel>, CallError> {
        Ok(self.require(cluster)?.mirrors()?)
    }

    /// Fetches a stream's description from another cluster.
    pub async fn describe(&self, cluster: &str, namespace: &str, name: &str) -> Result<v1::Stream, CallError> {
        let mut client = StreamServiceClient::new(self.channel(cluster)?);
        let request = self.local.as_cluster(v1::GetStreamRequest {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        });
        let response = client.get_stream(request).await?;
        let mut stream = response.into_inner().stream.ok_or(CallError::MissingStream)?;
        if let Some(spec) = &mut stream.spec {
            // A mirror stores this spec, and the metadata has the same settings.
            (spec.jetstream, spec.republish) = (None, None);
        }
        Ok(stream)
    }

    /// Starts streaming the messages and deletions of a shard in another cluster.
    pub async fn open_feed(&self, cluster: &str, mut request: pb::FollowRequest) -> Result<RemoteFeed, CallError> {
        request.feature_level = self.local.broker.view().feature_level();
        let link = self.require(cluster)?;
        let first = link.follow(self.local.as_cluster(request.clone())).await;
        if !matches!(first, Err(CallError::Feed(FeedError::Abandoned))) {
            return first;
        }
        link.follow(self.local.as_cluster(request)).await
    }

    /// Starts streaming a shard from another cluster, and returns only the first response.
    pub async fn first_frame(&self, cluster: &str, request: pb::FollowRequest) -> Result<pb::FollowFrame, CallError> {
        let mut feed = self.open_feed(cluster, request).await?;
        Ok(feed.next().await?)
    }

    /// Sends a probe to `cluster`. If its copy is not the stream's writer, sends the probe to the cluster that it names.
    /// Returns the last cluster with its response.
    pub async fn probe_writer(
        &self,
        cluster: &str,
        request: pb::FollowRequest,
    ) -> Result<(String, pb::FollowFrame), CallError> {
        let mut cluster = cluster.to_owned();
        // A longer chain is a cycle.
        for _ in 0..=self.names().len() {
            let frame = self.first_frame(&cluster, request.clone()).await?;
            match frame.copy.as_ref().map(|copy| &copy.writer) {
                Some(writer) if !writer.is_empty() && *writer != self.local.cluster_name => cluster.clone_from(writer),
                // During a planned promotion, the former writer names this cluster.
                Some(_) | None => return Ok((cluster, frame)),
            }
        }
        Err(CallError::NoWriter)
    }

    /// Returns the sequence up to which a local shard equals its copy in `cluster`, or `None` if the two copies have no
    /// messages in common.
    pub async fn common_prefix(
        &self,
        cluster: &str,
        stream: StreamId,
        shard: u32,
        copy: (Sequence, &Epochs),
    ) -> Result<Option<Sequence>, CallError> {
        let first = self.first_frame(cluster, follow_request(stream, shard, copy)).await?;
        Ok(match first.diverged {
            Some(diverged) => diverged.common.map(Sequence::new),
            None => Some(copy.0),
        })
    }

    /// Returns the tail of each shard of a stream, and the sequence up to which it equals its copy in `cluster`.
    pub async fn compare(&self, stream: &StreamView, cluster: &str) -> Result<Vec<(Sequence, Sequence)>, LinkError> {
        let mut compared = Vec::new();
        let their_shards = self.shards_in(stream, cluster).await?;
        for access in self.local.broker.shards_of(stream, &[])? {
            let (epochs, at) = self.local.committed_state(&access).await?;
            if access.place.index >= their_shards {
                compared.push((
                    at.tail,
                    Sequence::new(stream.spec.first_sequence).clamp(Sequence::FIRST, at.tail),
                ));
                continue;
            }
            let common = self.common_prefix(cluster, stream.id, access.place.index, (at.tail, &epochs));
            compared.push((at.tail, common.await?.unwrap_or(Sequence::FIRST)));
        }
        Ok(compared)
    }

    /// Returns how many of a stream's shards its copy in `cluster` has. A forced promotion can lose added shards.
    pub async fn shards_in(&self, stream: &StreamView, cluster: &str) -> Result<u32, LinkError> {
        let own = &stream.spec;
        if own.hashed_shards == 0 {
            return Ok(own.shards);
        }
        let theirs = self.describe(cluster, &own.namespace, &own.name).await?;
        if theirs.stream_id != stream.id.to_string() {
            return Err("the other cluster has another stream with this name".into());
        }
        Ok(own.shards.min(theirs.spec.unwrap_or_default().shards))
    }

    /// Checks that another cluster allows this cluster to mirror a stream.
    pub async fn may_follow(&self, cluster: &str, stream_id: &str) -> Result<(), CallError> {
        let request = pb::FollowRequest {
            stream_id: stream_id.to_owned(),
            from: 1,
            probe: true,
            ..pb::FollowRequest::default()
        };
        self.open_feed(cluster, request).await.map(drop)
    }

    /// Like [`may_follow`](Self::may_follow), but if the remote node is unreachable, gives the link time to connect to
    /// another node of that cluster.
    pub async fn may_follow_after_reconnect(&self, cluster: &str, stream_id: &str) -> Result<(), CallError> {
        let mut link_up = self.watch_up();
        let first = self.may_follow(cluster, stream_id).await;
        if matches!(first, Err(CallError::Transport(_))) {
            self.require(cluster)?.report_broken();
        } else if matches!(first, Err(CallError::LinkDown(_))) {
            self.require(cluster)?.try_again();
        } else {
            return first;
        }
        match tokio::time::timeout(RECONNECT_TIMEOUT, link_up.changed()).await {
            Ok(_) => self.may_follow(cluster, stream_id).await,
            Err(_) => first,
        }
    }
}

/// Builds a request to stream a remote shard, starting at the sequence `tail`. `epochs` lists the writer epochs of the
/// local copy, from which the other cluster detects whether the copies have diverged.
pub(crate) fn follow_request(stream: StreamId, shard: u32, (tail, epochs): (Sequence, &Epochs)) -> pb::FollowRequest {
    pb::FollowRequest {
        stream_id: stream.to_string(),
        shard,
        from: tail.get(),
        epochs: epochs.stored().to_vec(),
        ..pb::FollowRequest::default()
    }
}
