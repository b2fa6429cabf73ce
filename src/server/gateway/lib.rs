//! Links to other clusters, and the features built on them: request forwarding, mirrors, sources and region failover.
//!
//! Each node keeps one link to every remote cluster in the catalog. It forwards client requests to those clusters, and
//! serves requests from their nodes within the rights that they have been granted. Only requests that are addressed to
//! a remote cluster ever wait for it.
//!
//! No node depends on another for its links, and nothing is elected, so the number of links grows with the total number
//! of nodes. Links use the public gRPC API and a small internal service. The peer protocol is unsuitable, because it
//! refers to local groups and replicas and requires the cluster token, which two clusters must not share.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod access;
mod body;
mod caller;
mod carried_users;
mod error;
mod failover;
mod feed;
mod forward;
mod holds;
mod in_flight;
mod inbound;
mod leadership;
mod link;
mod liveness;
mod local;
mod messages;
mod mirror;
mod names;
mod pacer;
mod policy;
mod protection;
mod retention;
mod retry;
mod source;
mod standby;
mod tunnel;
mod version;

use mainstem_broker as broker;
use mainstem_bus as bus;
use mainstem_control as control;
use mainstem_core::{base, machine, wire};
use mainstem_protocol::model;
use mainstem_raft as raft;
use mainstem_service as service;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::access::AccessControl;
pub use self::access::CLUSTER_URI;
use self::failover::Failovers;
pub use self::forward::{Forwarder, forward};
pub use self::inbound::{LinkService, admit};
use self::link::LinkSet;
use self::local::LocalCluster;
pub use self::messages::MessageLinks;
use self::mirror::Mirrors;
use self::names::StreamNames;
use self::policy::Policies;
use self::retention::RetentionCheck;
use self::source::Sources;
use crate::base::Tasks;
use crate::base::clock::Clock;
use crate::broker::Broker;
use crate::control::Control;
use crate::control::operations::{BarrierError, LinkError, Links, StandbyNeed};
use crate::control::region::RemoteStreams;
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::raft::transport::PeerStream;
use crate::wire::{internal as pb, v1};

/// The rules by which a shard is copied to another cluster. They perform no I/O themselves, so tests can run them
/// against the state machines.
pub mod copying {
    pub use crate::feed::changes::{ChangeFeed, Polled};
    pub use crate::feed::source::FeedSource;
    pub use crate::mirror::comparison::first_missing;
    pub use crate::mirror::entries::{Entries, trim_of};
    pub use crate::mirror::reuse::reused_frame;
    pub use crate::source::distributor::Distributor;
    pub use crate::source::origin::{CopiedBelow, last_origins};
    pub use crate::source::position_key;
    pub use crate::source::selection::Selection;
    pub use crate::standby::confirmed_by;
    pub use crate::standby::interest::{MissingInterest, surviving_consumers};
    pub use crate::standby::settings::settings_report;
}

/// Connects to nodes of other clusters over TLS, and verifies which cluster they belong to.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `address` (`HOST:PORT`) and verifies that it is a node of `cluster`.
    fn dial(&self, address: String, cluster: String) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;
}

/// A node's interface to other clusters. It owns the links, mirrors and sources, and runs the region failover protocol.
pub struct Gateway {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    access: AccessControl,
    mirrors: Arc<Mirrors>,
    sources: Arc<Sources>,
    names: Arc<StreamNames>,
    policies: Arc<Policies>,
    /// Becomes true when the node shuts down, which ends forwarded sessions just like local ones.
    draining: watch::Receiver<bool>,
    failovers: Failovers,
    /// The keys that each linked cluster has revoked, but that this cluster cannot remove.
    unrevoked: parking_lot::Mutex<std::collections::BTreeMap<String, Vec<pb::PolicyFailure>>>,
    /// Set once [`check_failovers_at_start`](Self::check_failovers_at_start) has finished.
    startup_check_done: AtomicBool,
}

impl Gateway {
    /// Creates a gateway. It has no links until [`start`](Self::start) is called.
    pub fn new(
        (control, broker): (Arc<Control>, Arc<Broker>),
        clock: Clock,
        (cluster_name, node_name): (String, String),
        dial: Option<Arc<dyn Dial>>,
        draining: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let local = Arc::new(LocalCluster {
            pacer: pacer::Pacer::new(),
            control,
            broker,
            clock,
            cluster_name,
            node_name,
        });
        let links = Arc::new(LinkSet::new(local.clone(), dial));
        let names = Arc::new(StreamNames::new(local.clone(), links.clone()));
        Arc::new(Self {
            access: AccessControl::new(local.clone(), links.clone()),
            mirrors: Arc::new(Mirrors::new(local.clone(), links.clone())),
            sources: Arc::new(Sources::new(local.clone(), links.clone())),
            policies: Arc::new(Policies::new(local.clone(), links.clone(), names.clone())),
            names,
            local,
            links,
            draining,
            failovers: Failovers::default(),
            unrevoked: Default::default(),
            startup_check_done: AtomicBool::new(false),
        })
    }

    /// Spawns the background tasks for links, mirrors, sources and failover.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn("links", self.clone().follow_catalog(tasks.clone(), tasks.token()));
        tasks.spawn("mirrors", self.mirrors.clone().run(tasks.clone(), tasks.token()));
        tasks.spawn("carried users", self.clone().run_user_copies(tasks.token()));
        tasks.spawn("sources", self.sources.clone().run(tasks.clone(), tasks.token()));
        tasks.spawn_cancellable("holds", self.clone().declare_sources());
        tasks.spawn("copies", self.clone().run_state_exchange(tasks.token()));
        tasks.spawn("failovers", self.clone().run_failovers(tasks.clone(), tasks.token()));
        tasks.spawn("standbys", self.clone().run_confirmations(tasks.clone(), tasks.token()));
        tasks.spawn_cancellable("durability", self.clone().maintain_durability());
        tasks.spawn("names", self.names.clone().run(tasks.token()));
        tasks.spawn("policies", self.policies.clone().run(tasks.token()));
    }

    /// Watches the remote clusters in the catalog until cancelled. Starts and stops links to match them, and ends
    /// inbound calls that are no longer allowed.
    async fn follow_catalog(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let mut changes = self.local.control.view().watch();
        let mut known: Vec<v1::Remote> = Vec::new();
        loop {
            changes.borrow_and_update();
            let remotes = self.local.record().remotes;
            if remotes != known {
                self.access.revoke(&known, &remotes);
                self.links.sync(&remotes, &tasks);
                known = remotes;
            }
            match token.run_until_cancelled(changes.changed()).await {
                Some(Ok(())) => {}
                Some(Err(_)) | None => break,
            }
        }
        self.links.end_all();
    }

    /// Makes all links that are down reconnect immediately.
    pub fn try_links_again(&self) {
        self.links.reconnect_now();
    }

    /// Records a rejected caller for the link status report.
    pub fn record_rejected_caller(&self, cluster: &str, reason: &str) {
        self.access.record_rejection(cluster, reason);
    }

    fn retention_check(&self) -> RetentionCheck<'_> {
        RetentionCheck {
            local: &self.local,
            links: &self.links,
        }
    }
}

impl Links for Gateway {
    fn status(&self) -> (Vec<(String, v1::GatewayLink)>, Vec<v1::RefusedCaller>) {
        (self.links.status(), self.access.rejected_callers())
    }

    fn mirror_barrier<'a>(
        &'a self,
        stream: &'a StreamView,
        shards: Vec<u32>,
    ) -> BoxFuture<'a, Result<bool, BarrierError>> {
        Box::pin(self.mirrors.barrier(stream, shards))
    }

    fn is_chained<'a>(&'a self, stream: &'a StreamView) -> BoxFuture<'a, bool> {
        Box::pin(self.mirrors.is_chained(stream))
    }

    fn place_holds<'a>(&'a self, stream: &'a StreamView, is_required: bool) -> BoxFuture<'a, bool> {
        Box::pin(self.declare_sources_of(stream, is_required))
    }

    fn mirrored(&self) -> Vec<pb::MirroredShard> {
        self.mirrors.status()
    }

    fn sources(&self) -> Vec<v1::GatheredSource> {
        self.sources.status()
    }

    fn is_up(&self, cluster: &str) -> bool {
        self.links.get(cluster).is_some_and(|link| link.is_up())
    }

    fn check_standby<'a>(
        &'a self,
        stream: &'a StreamView,
        need: StandbyNeed<'a>,
    ) -> BoxFuture<'a, Result<(), LinkError>> {
        Box::pin(self.check_report(stream, need))
    }

    fn taken_over_by(&self, stream: &StreamView) -> Option<String> {
        self.uncommitted_writer(stream)
    }

    fn declare<'a>(
        &'a self,
        cluster: &'a str,
        stream: &'a pb::DirectoryEntry,
    ) -> BoxFuture<'a, Result<pb::DeclareResponse, LinkError>> {
        Box::pin(async move { Ok(self.names.declare(cluster, stream).await?) })
    }

    fn remote_streams<'a>(&'a self, cluster: &'a str, refresh: bool) -> BoxFuture<'a, RemoteStreams> {
        Box::pin(async move {
            if refresh {
                self.names.refresh(cluster).await
            } else {
                self.names.cached(cluster)
            }
        })
    }

    fn protection<'a>(&'a self, cluster: &'a str, refresh: bool) -> BoxFuture<'a, control::region::Protection> {
        let reports = &self.policies.reports;
        Box::pin(async move {
            if refresh {
                reports.refresh(cluster).await
            } else {
                reports.cached(cluster)
            }
        })
    }

    fn policy_failures(&self) -> Vec<pb::PolicyFailure> {
        let unrevoked = self.unrevoked.lock().values().flatten().cloned().collect();
        [self.policies.failures(), self.standby_outages(), unrevoked].concat()
    }

    fn describe<'a>(
        &'a self,
        cluster: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<v1::Stream, LinkError>> {
        Box::pin(async move { Ok(self.links.describe(cluster, namespace, name).await?) })
    }

    fn may_mirror<'a>(&'a self, cluster: &'a str, stream_id: &'a str) -> BoxFuture<'a, Result<(), LinkError>> {
        Box::pin(async move { Ok(self.links.may_follow(cluster, stream_id).await?) })
    }

    fn users<'a>(
        &'a self,
        cluster: &'a str,
        request: pb::ShareUsersRequest,
    ) -> BoxFuture<'a, Result<pb::ShareUsersResponse, LinkError>> {
        Box::pin(async move { Ok(self.request_users(cluster, request).await?) })
    }

    fn retention_conflict<'a>(
        &'a self,
        stream: &'a StreamView,
        origin: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, LinkError>> {
        Box::pin(async move { Ok(self.retention_check().conflict(stream, origin).await?) })
    }

    fn shards_in<'a>(&'a self, stream: &'a StreamView, cluster: &'a str) -> BoxFuture<'a, Result<u32, LinkError>> {
        Box::pin(self.links.shards_in(stream, cluster))
    }

    fn compare<'a>(
        &'a self,
        stream: &'a StreamView,
        cluster: &'a str,
    ) -> BoxFuture<'a, Result<Vec<(Sequence, Sequence)>, LinkError>> {
        Box::pin(self.links.compare(stream, cluster))
    }
}
