//! Links to other clusters, and the features built on them: request forwarding, mirrors, sources and region failover.
//!
//! Each node keeps one link to every remote cluster in the catalog. It forwards client requests to those clusters, and
//! serves requests from their nodes within the rights that they have been granted. Only requests that are addressed to
//! a remote cluster ever wait for it.

mod body;
mod failover;
mod feed;
mod forward;
mod in_flight;
mod inbound;
mod link;
mod liveness;
mod mirror;
mod names;
mod retention;
mod retry;
mod source;
mod startup_check;
mod version;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::base::Tasks;
use crate::base::clock::Clock;
use crate::broker::Broker;
use crate::control::Control;
use crate::control::operations::Links;
use crate::control::view::StreamView;
use crate::model::{Sequence, StreamId};
use crate::raft::transport::PeerStream;
use crate::wire::v1::stream_service_client::StreamServiceClient;
use crate::wire::{internal as pb, v1};

pub use forward::forward;
pub use inbound::{CLUSTER_URI, LinkService, admit};
use link::Link;
use mirror::MirrorTasks;
use names::KnownNames;
use source::SourceTasks;

/// Maximum number of rejected callers that a node remembers for its status report.
const MAX_REJECTED_CALLERS: usize = 32;

/// Connects to nodes of other clusters over TLS, and verifies which cluster they belong to.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `address` (`HOST:PORT`) and verifies that it is a node of `cluster`.
    fn dial(&self, address: String, cluster: String) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;
}

/// A node's links to other clusters.
pub struct Gateway {
    control: Arc<Control>,
    broker: Arc<Broker>,
    clock: Clock,
    cluster_name: String,
    node_name: String,
    /// `None` if links use plain TCP.
    dial: Option<Arc<dyn Dial>>,
    links: RwLock<BTreeMap<String, Arc<Link>>>,
    /// Notified whenever a link comes up.
    link_up: watch::Sender<()>,
    rejected_callers: Mutex<VecDeque<v1::RefusedCaller>>,
    /// A token for each calling cluster. It is cancelled to end that cluster's calls when it loses a right.
    inbound_calls: Mutex<BTreeMap<String, CancellationToken>>,
    /// Becomes true when the node shuts down, which ends forwarded sessions just like local ones.
    draining: watch::Receiver<bool>,
    following: MirrorTasks,
    /// Limits the number of mirror entries in flight on this node.
    mirror_permits: Semaphore,
    sources: SourceTasks,
    /// For each pending promotion, the token of the last request that may have been granted.
    granting: Mutex<HashMap<StreamId, u64>>,
    names: KnownNames,
    uncommitted_failovers: startup_check::UncommittedFailovers,
    /// Set once [`check_failovers_at_start`](Self::check_failovers_at_start) has finished.
    startup_check_done: AtomicBool,
}

impl Gateway {
    /// Creates a gateway without links. [`run`](Self::run) creates them.
    pub fn new(
        (control, broker): (Arc<Control>, Arc<Broker>),
        clock: Clock,
        (cluster_name, node_name): (String, String),
        dial: Option<Arc<dyn Dial>>,
        draining: watch::Receiver<bool>,
    ) -> Arc<Self> {
        Arc::new(Self {
            control,
            broker,
            clock,
            cluster_name,
            node_name,
            dial,
            links: RwLock::default(),
            link_up: watch::Sender::default(),
            rejected_callers: Mutex::default(),
            inbound_calls: Mutex::default(),
            draining,
            following: MirrorTasks::default(),
            mirror_permits: Semaphore::new(mirror::NODE_IN_FLIGHT_MAX),
            sources: SourceTasks::default(),
            granting: Mutex::default(),
            names: KnownNames::default(),
            uncommitted_failovers: RwLock::default(),
            startup_check_done: AtomicBool::new(false),
        })
    }

    /// Spawns the background tasks for links, mirrors, sources and failover.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn("links", self.clone().run(tasks.clone(), tasks.token()));
        tasks.spawn("mirrors", self.clone().mirror(tasks.clone(), tasks.token()));
        tasks.spawn("sources", self.clone().gather(tasks.clone(), tasks.token()));
        tasks.spawn("copies", self.clone().compare(tasks.token()));
        tasks.spawn("failovers", self.clone().take_over(tasks.token()));
        tasks.spawn("names", self.clone().learn_names(tasks.token()));
    }

    fn link_to(&self, cluster: &str) -> Result<Arc<Link>, String> {
        let link = self.links.read().get(cluster).cloned();
        link.ok_or_else(|| format!("this cluster, {}, has no link to {cluster:?}", self.cluster_name))
    }

    fn cluster(&self) -> pb::ClusterRecord {
        self.control.view().cluster().unwrap_or_default()
    }

    /// Starts and stops links to match the catalog, until cancelled.
    pub async fn run(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let mut changes = self.control.view().watch();
        let mut known: Vec<v1::Remote> = Vec::new();
        loop {
            changes.borrow_and_update();
            let remotes = self.cluster().remotes;
            if remotes != known {
                self.end_guests(&known, &remotes);
                self.keep(&remotes, &tasks);
                known = remotes;
            }
            match token.run_until_cancelled(changes.changed()).await {
                Some(Ok(())) => {}
                Some(Err(_)) | None => break,
            }
        }
        self.links.read().values().for_each(|link| link.end());
    }

    /// Cancels in-flight calls from clusters that were removed, were paused, or have lost a right.
    fn revoke_inbound_calls(&self, before: &[v1::Remote], now: &[v1::Remote]) {
        let mut guests = self.inbound_calls.lock();
        for former in before {
            let keeps = |now: &v1::Remote| {
                let keeps_rights = former.rights.iter().all(|right| now.rights.contains(right));
                now.name == former.name && !now.paused && keeps_rights
            };
            if !now.iter().any(keeps)
                && let Some(token) = guests.remove(&former.name)
            {
                token.cancel();
            }
        }
    }

    /// Stops links that were removed or changed, and starts new ones.
    fn sync_links(self: &Arc<Self>, remotes: &[v1::Remote], tasks: &Tasks) {
        let mut links = self.links.write();
        links.retain(|name, link| {
            let stays = remotes.iter().any(|remote| remote.name == *name && link.is_of(remote));
            match stays {
                // The catalog change may have resolved an earlier rejection.
                true => link.try_again(),
                false => link.end(),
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

    /// Returns the names of the linked clusters.
    fn linked_names(&self) -> Vec<String> {
        self.links.read().keys().cloned().collect()
    }

    /// Makes all links that are down reconnect immediately.
    pub fn try_links_again(&self) {
        self.links.read().values().for_each(|link| link.try_again());
    }

    /// Records a rejected caller for the link status report.
    pub fn record_rejected_caller(&self, cluster: &str, reason: &str) {
        let mut refused = self.rejected_callers.lock();
        // Repeated rejections of a cluster for the same reason are listed once.
        refused.retain(|known| known.cluster != cluster || known.reason != reason);
        refused.truncate(MAX_REJECTED_CALLERS - 1);
        refused.push_front(v1::RefusedCaller {
            cluster: cluster.chars().take(64).collect(),
            reason: reason.to_owned(),
            time_us: self.clock.now_us(),
            node: self.node_name.clone(),
        });
    }
}

impl Links for Gateway {
    fn status(&self) -> (Vec<(String, v1::GatewayLink)>, Vec<v1::RefusedCaller>) {
        let links = self.links.read();
        let status = links.iter().map(|(name, link)| {
            let node = self.node_name.clone();
            (name.clone(), v1::GatewayLink { node, ..link.status() })
        });
        (status.collect(), self.rejected_callers.lock().iter().cloned().collect())
    }

    fn mirrored(&self) -> Vec<pb::MirroredShard> {
        self.mirror_status()
    }

    fn sources(&self) -> Vec<v1::GatheredSource> {
        self.source_status()
    }

    fn taken_over_by(&self, stream: &crate::control::view::StreamView) -> Option<String> {
        self.uncommitted_writer(stream)
    }

    fn clusters_with(&self, namespace: &str, name: &str) -> Vec<String> {
        self.known_in(namespace, name)
    }

    fn describe<'a>(
        &'a self,
        cluster: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<v1::Stream, String>> {
        Box::pin(async move {
            let mut client = StreamServiceClient::new(self.link_to(cluster)?.channel()?);
            let request = self.as_cluster(v1::GetStreamRequest {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            });
            let answer = client
                .get_stream(request)
                .await
                .map_err(|status| status.message().to_owned())?;
            answer
                .into_inner()
                .stream
                .ok_or_else(|| "the response contains no stream".to_owned())
        })
    }

    fn may_mirror<'a>(&'a self, cluster: &'a str, stream_id: &'a str) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.may_follow(cluster, stream_id))
    }

    fn retention_conflict<'a>(
        &'a self,
        stream: &'a StreamView,
        origin: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, String>> {
        Box::pin(Gateway::retention_conflict(self, stream, origin))
    }

    fn compare<'a>(
        &'a self,
        stream: &'a StreamView,
        cluster: &'a str,
    ) -> BoxFuture<'a, Result<Vec<(Sequence, Sequence)>, String>> {
        Box::pin(async move {
            let shards = self.broker.shards_of(stream, &[]).map_err(|error| error.to_string())?;
            let mut compared = Vec::with_capacity(shards.len());
            for access in &shards {
                let (epochs, at) = self.committed_state(access).await?;
                let tail = at.tail;
                let common = self.common_prefix(cluster, stream.id, access.place.index, (tail, &epochs));
                compared.push((tail, common.await?.unwrap_or(Sequence::FIRST)));
            }
            Ok(compared)
        })
    }
}
