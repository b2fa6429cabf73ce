//! Links to other clusters. Each node keeps one link to each cluster that the catalog names, forwards clients' calls to
//! these clusters, and serves calls from their nodes within the rights that they have here.
//!
//! | file | what |
//! |------|------|
//! | `mod.rs` | starts and ends links as the catalog changes |
//! | `link.rs` | one link: its connection, its checks and its status |
//! | `version.rs` | which versions of the protocol between clusters fit |
//! | `pass.rs` | forwards clients' calls to other clusters |
//! | `admit.rs` | checks calls from other clusters |
//! | `answer.rs` | bodies of forwarded calls, which end when the link does |
//! | `feed.rs` | sends shards to clusters that mirror them |
//! | `mirror.rs` | follows shards of other clusters |
//! | `liveness.rs` | distinguishes a slow link from a silent origin |
//! | `retry.rs` | repeats what needs another cluster |
//! | `source.rs` | adds the messages of other streams to those that have sources |
//! | `gather.rs` | which of them a stream gets, and in which shard |
//! | `takeover.rs` | which cluster writes a stream, and how one hands it over |
//! | `retention.rs` | checks that a promotion keeps the messages of the origin's consumers |
//! | `names.rs` | which cluster has a stream that is not here |
//!
//! Only calls for another cluster ever wait for that cluster.

mod admit;
mod answer;
mod feed;
mod gather;
mod link;
mod liveness;
mod mirror;
mod names;
mod pass;
mod retention;
mod retry;
mod returning;
mod source;
mod takeover;
mod under_way;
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

pub use admit::{CLUSTER_URI, Greeter, admit};
use link::Link;
use mirror::Following;
use names::KnownNames;
pub use pass::pass_on;
use source::Gathering;

/// How many rejected callers a node remembers, to report them.
const REFUSED_MAX: usize = 32;

/// Connects to nodes of other clusters over TLS, and verifies which cluster they belong to.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `address` (HOST:PORT), which must be a node of `cluster`.
    fn dial(&self, address: String, cluster: String) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;
}

/// The links of a node.
pub struct Gateway {
    control: Arc<Control>,
    broker: Arc<Broker>,
    clock: Clock,
    cluster_name: String,
    node_name: String,
    /// `None`: links use plain TCP.
    dial: Option<Arc<dyn Dial>>,
    links: RwLock<BTreeMap<String, Arc<Link>>>,
    /// Notified when another cluster is reached, or reached again.
    reached: watch::Sender<()>,
    refused: Mutex<VecDeque<v1::RefusedCaller>>,
    /// One token for each cluster that calls this one. It ends the cluster's calls when the cluster loses rights here.
    guests: Mutex<BTreeMap<String, CancellationToken>>,
    /// True when the node stops: forwarded sessions then end, like its own.
    draining: watch::Receiver<bool>,
    following: Following,
    /// Bounds the entries that mirrors have in flight.
    mirrors_ahead: Semaphore,
    gathering: Gathering,
    /// Streams that this cluster has asked for, with the mark of the last request that may have been granted.
    granting: Mutex<HashMap<StreamId, u64>>,
    names: KnownNames,
    heard_at_start: returning::HeardAtStart,
    /// [`ask_at_start`](Self::ask_at_start) has ended.
    has_asked: AtomicBool,
}

impl Gateway {
    /// Starts without links: [`run`](Self::run) creates them.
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
            reached: watch::Sender::default(),
            refused: Mutex::default(),
            guests: Mutex::default(),
            draining,
            following: Following::default(),
            mirrors_ahead: Semaphore::new(mirror::AHEAD_MAX),
            gathering: Gathering::default(),
            granting: Mutex::default(),
            names: KnownNames::default(),
            heard_at_start: RwLock::default(),
            has_asked: AtomicBool::new(false),
        })
    }

    /// Starts everything that works over the links.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn("links", self.clone().run(tasks.clone(), tasks.token()));
        tasks.spawn("mirrors", self.clone().mirror(tasks.clone(), tasks.token()));
        tasks.spawn("sources", self.clone().gather(tasks.clone(), tasks.token()));
        tasks.spawn("copies", self.clone().compare(tasks.token()));
        tasks.spawn("hand-overs", self.clone().take_over(tasks.token()));
        tasks.spawn("names", self.clone().learn_names(tasks.token()));
    }

    fn link_to(&self, cluster: &str) -> Result<Arc<Link>, String> {
        let link = self.links.read().get(cluster).cloned();
        link.ok_or_else(|| format!("this cluster, {}, has no link to {cluster:?}", self.cluster_name))
    }

    fn cluster(&self) -> pb::ClusterRecord {
        self.control.view().cluster().unwrap_or_default()
    }

    /// Keeps the links in line with the catalog until cancelled.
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

    /// Ends the calls in flight from clusters that were removed or paused, or that have lost a right.
    fn end_guests(&self, before: &[v1::Remote], now: &[v1::Remote]) {
        let mut guests = self.guests.lock();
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

    /// Ends links that were removed or changed, and starts new ones.
    fn keep(self: &Arc<Self>, remotes: &[v1::Remote], tasks: &Tasks) {
        let mut links = self.links.write();
        links.retain(|name, link| {
            let stays = remotes.iter().any(|remote| remote.name == *name && link.is_of(remote));
            match stays {
                // The changed catalog may accept the cluster that answers there.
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

    /// The names of the linked clusters.
    fn linked_names(&self) -> Vec<String> {
        self.links.read().keys().cloned().collect()
    }

    /// Ends the pause of links that are not up.
    pub fn try_links_again(&self) {
        self.links.read().values().for_each(|link| link.try_again());
    }

    /// Lists a caller that was turned away in the report of links.
    pub fn note_refused(&self, cluster: &str, reason: &str) {
        let mut refused = self.refused.lock();
        // Repeated rejections of a cluster for the same reason are listed once.
        refused.retain(|known| known.cluster != cluster || known.reason != reason);
        refused.truncate(REFUSED_MAX - 1);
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
        (status.collect(), self.refused.lock().iter().cloned().collect())
    }

    fn mirrored(&self) -> Vec<pb::MirroredShard> {
        self.mirrored_here()
    }

    fn gathered(&self) -> Vec<v1::GatheredSource> {
        self.gathered_here()
    }

    fn taken_over_by(&self, stream: &crate::control::view::StreamView) -> Option<String> {
        self.heard_writer(stream)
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
                .ok_or_else(|| "the answer names no stream".to_owned())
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
                let (epochs, at) = self.ends_of(access).await?;
                let tail = at.tail;
                let common = self.common_with(cluster, stream.id, access.place.index, (tail, &epochs));
                compared.push((tail, common.await?.unwrap_or(Sequence::FIRST)));
            }
            Ok(compared)
        })
    }
}
