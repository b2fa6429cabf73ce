//! Builds the engine: opens the store and starts every layer on it. This is the only module that knows all the layers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tonic::service::Routes;

use super::access::ModeChange;
use super::cluster::{self, ClusterNode, MembershipError};
use super::config::Addresses;
use super::engine::{CloseError, Context, Engine, StartError};
use super::gateway::{self, ClusterDial, GatewayTlsError, with_other_clusters};
use super::store_options::store_options;
use super::store_tasks::{start_clock_file, watch_store};
use super::{access, build_info, rebuild};
use crate::base::Tasks;
use crate::base::blocking::run_blocking;
use crate::broker::Broker;
use crate::control::membership::{AdminKeyError, JoinError, read_admin_key};
use crate::control::mode_limits::ModeConflict;
use crate::control::operations::Operations;
use crate::control::upgrade::{UpgradeOptions, Upgrades};
use crate::control::view::View;
use crate::control::{AdminError, Control, MetaStart, NodeIdentity};
use crate::frontend::grpc;
use crate::frontend::http::status::{DataStatus, SpaceStatus};
use crate::frontend::http::{CopyReport, LinkReport, StatusSource};
use crate::model::GroupId;
use crate::raft::transport::{PeerServer, Peers};
use crate::raft::{Groups, GroupsOptions, LogRetention, RaftTimings, watch_disk_stall};
use crate::service::{NodeInfo, Service, ServiceLimits, StreamMetricsHandler};
use crate::storage::{ClusterHints, Identity, OpenError, Store, StoreOptions};
use mainstem_gateway::{Dial, Gateway};

/// Size of the cache of recent batches at scale 1. It serves readers at the end of a shard without disk reads.
const RECENT_BYTES: usize = 32 << 20;
/// Maximum time that a stopping node spends on leadership transfers.
pub(super) const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for replica tasks to exit.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens the store, and starts Raft, the control plane, the broker and the API on it.
pub fn start(context: Context) -> BoxFuture<'static, Result<Arc<dyn Engine>, StartError>> {
    start_with(context, Arc::new(|options| Store::open(options, None)))
}

/// A function that opens the store.
pub type OpenStore = Arc<dyn Fn(StoreOptions) -> Result<Arc<Store>, OpenError> + Send + Sync>;

/// Like [`start`], but opens the store with `open`. A simulation uses this to drive the store's writes itself.
pub fn start_with(context: Context, open: OpenStore) -> BoxFuture<'static, Result<Arc<dyn Engine>, StartError>> {
    Box::pin(async move {
        let engine = RunningEngine::start(context, open).await?;
        Ok(engine as Arc<dyn Engine>)
    })
}

async fn open_store(options: StoreOptions, open: OpenStore) -> Result<Arc<Store>, (StartError, DamagePhase)> {
    let opened = run_blocking(move || open(options))
        .await
        .map_err(|e| (StartError::Failed(e.to_string()), DamagePhase::Nothing))?;
    opened.map_err(|error: OpenError| {
        if !error.is_damage() {
            (StartError::Failed(error.to_string()), DamagePhase::Nothing)
        } else if error.is_missing() {
            (StartError::Damaged(error.to_string()), DamagePhase::Nothing)
        } else {
            (StartError::Damaged(error.to_string()), DamagePhase::Opening)
        }
    })
}

/// A component, such as the control plane or the gateway, failed to start after the store was opened.
#[derive(Debug, thiserror::Error)]
enum LayerError {
    #[error(transparent)]
    GatewayTls(#[from] GatewayTlsError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Control(#[from] AdminError),
    #[error(transparent)]
    AdminKey(#[from] AdminKeyError),
    #[error("cannot write the admin key: {0}")]
    GeneratedKey(std::io::Error),
    #[error("cannot write the clock file: {0}")]
    ClockFile(std::io::Error),
    #[error("cannot store the cluster id: {0}")]
    ClusterId(std::io::Error),
    #[error("the gateway listener is in use")]
    GatewayListenerInUse,
}

/// The startup phase in which damaged data was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DamagePhase {
    /// Damage was found while opening the store, before any task was running.
    Opening,
    /// Damage was found while starting the Raft groups.
    Running,
    /// A table is damaged, and the next start will salvage it.
    Salvageable,
    /// No damage was found, or a rebuild cannot repair it.
    Nothing,
}

/// The running engine. Clones share the same state.
#[derive(Clone)]
struct RunningEngine {
    store: Arc<Store>,
    groups: Arc<Groups>,
    control: Arc<Control>,
    operations: Arc<Operations>,
    /// The transport to other nodes, or `None` for a standalone node.
    peers: Option<Peers>,
    view: Arc<View>,
    service: Arc<Service>,
    gateway: Arc<Gateway>,
    /// Client sessions. They end automatically when the node drains.
    sessions: Tasks,
    /// Background tasks: ingest, expiry, reconciliation and maintenance.
    work: Tasks,
    /// Keeps the parent task group of `sessions` and `work` alive; a group is cancelled when its last handle is
    /// dropped.
    context: Context,
    /// Description of the damaged data that an earlier run found, if any.
    known_damage: Option<String>,
}

impl RunningEngine {
    async fn start(context: Context, open: OpenStore) -> Result<Arc<Self>, StartError> {
        let mode_change = access::check_before_start(&context).await?;
        let known_damage = rebuild::resume(&context).await?;
        let (error, found) = match Self::start_once(&context, &open, mode_change).await {
            Ok(running) => {
                return Ok(Arc::new(Self {
                    known_damage,
                    ..running
                }));
            }
            Err(failed) => failed,
        };
        let StartError::Damaged(why) = &error else {
            return Err(error);
        };
        match found {
            DamagePhase::Opening => {
                rebuild::request_rebuild(&context, why).await?;
                rebuild::complete(&context).await?;
                let running = Self::start_once(&context, &open, ModeChange::Keep).await;
                let running = running.map_err(|(error, _)| error)?;
                Ok(Arc::new(running))
            }
            DamagePhase::Running => {
                let _ = context.tasks.drain(TASK_EXIT_TIMEOUT).await;
                rebuild::request_rebuild(&context, why).await?;
                Err(StartError::Failed(rebuild::restart_process()))
            }
            DamagePhase::Salvageable => {
                let _ = context.tasks.drain(TASK_EXIT_TIMEOUT).await;
                Err(StartError::Failed(rebuild::restart_process()))
            }
            DamagePhase::Nothing => Err(error),
        }
    }

    async fn start_once(
        context: &Context,
        open: &OpenStore,
        mode_change: ModeChange,
    ) -> Result<Self, (StartError, DamagePhase)> {
        let store = open_store(store_options(&context.config), open.clone()).await?;
        let started = std::time::Instant::now();
        match Self::start_on(store.clone(), context, mode_change).await {
            Ok(running) => {
                tracing::info!(took = ?started.elapsed(), groups = running.groups.all().len(), "groups started");
                Ok(running)
            }
            Err(e) => {
                // If a group failed because of a corrupt record, report damage rather than a generic startup failure.
                let error = match store.first_damage() {
                    Some(note) => (
                        StartError::Damaged(format!(
                            "{}: {}; restore the directory from a backup, or replace this replica if others hold the data",
                            e, note.what
                        )),
                        DamagePhase::Running,
                    ),
                    None if *store.state().needs_salvage().borrow() => {
                        (StartError::Damaged(e.to_string()), DamagePhase::Salvageable)
                    }
                    None if ClusterHints::load(&context.config.node.data_dir).is_err_and(|e| e.is_damage) => {
                        (StartError::Damaged(e.to_string()), DamagePhase::Nothing)
                    }
                    None if matches!(e, LayerError::Membership(MembershipError::Join(JoinError::Mode(_)))) => {
                        (StartError::Unsafe(e.to_string()), DamagePhase::Nothing)
                    }
                    None => (StartError::Failed(e.to_string()), DamagePhase::Nothing),
                };
                let _ = run_blocking(move || store.close()).await;
                Err(error)
            }
        }
    }

    async fn start_on(store: Arc<Store>, context: &Context, mode_change: ModeChange) -> Result<Self, LayerError> {
        let config = &context.config;
        // Load the certificates first, so that an invalid file fails without waiting for the cluster.
        let certificates = gateway::certificates(&config.gateway)?;
        let recovered_key = config
            .cluster
            .recover_admin
            .as_deref()
            .map(read_admin_key)
            .transpose()?;
        let work = context.tasks.child("work");
        let view = Arc::new(View::default());
        let mut facts = facts(context, &store.identity());
        let cluster = match &context.peer_listener {
            Some((listener, _)) => {
                let find = Box::pin(ClusterNode::find(context, &store, listener, &mut facts, &work));
                Some(super::waiting::reject_nats_during(context, find).await?)
            }
            None => {
                cluster::check_standalone(&store)?;
                None
            }
        };
        let groups = match &cluster {
            Some(cluster) => {
                // The services refer back to the transport. If the runtime ends without a shutdown, that cycle would
                // keep the store open.
                let guard = cluster.peers.close_on_drop();
                context.tasks.spawn_cancellable("peer services", async move {
                    let _guard = guard;
                    std::future::pending::<()>().await;
                });
                let options = GroupsOptions {
                    recent_bytes: RECENT_BYTES * config.node.scale as usize,
                    timings: RaftTimings {
                        heartbeat: config.raft.heartbeat,
                        election_min: config.raft.election_min,
                        election_max: config.raft.election_max,
                    },
                    retention: LogRetention::with_bytes(config.raft.log_keep.0),
                    peers: Some(cluster.peers.clone()),
                };
                Groups::with_options(&store, options, view.clone())
            }
            None => Groups::new(&store, RECENT_BYTES * config.node.scale as usize, view.clone()),
        };
        let sessions = context.tasks.child("sessions");
        work.spawn_vital(
            "store watch",
            watch_store(store.clone(), context.alarms.clone(), work.token()),
        );
        work.spawn_vital(
            "clock file",
            start_clock_file(&store, context.clock.clone(), work.token()).map_err(LayerError::ClockFile)?,
        );
        work.spawn_vital("upkeep", groups.clone().run_maintenance(work.token()));
        work.spawn_vital("stuck disk", watch_disk_stall(groups.clone(), work.token()));
        groups.directory().id_budget.set_limit(config.limits.message_ids_max);
        // Start the broker before the groups, because peers may forward calls as soon as this node leads a group.
        let broker = Broker::start(
            view.clone(),
            groups.clone(),
            store.clone(),
            context.clock.clone(),
            context.alarms.clone(),
            work.clone(),
            context.publish_memory.clone(),
            cluster.as_ref().map(|cluster| cluster.peers.clone()),
        );
        let meta_start = cluster.as_ref().map(|cluster| MetaStart {
            peers: cluster.peers.clone(),
            cluster_id: cluster.cluster_id.clone(),
            replica: cluster.meta_replica,
            founder: cluster.founder,
            wait_reason: context.wait_reason.clone(),
            stop: context.stop.clone(),
        });
        let control = Control::new(
            view.clone(),
            groups.clone(),
            context.clock.clone(),
            context.alarms.clone(),
            facts,
            meta_start.as_ref().map(|start| start.peers.clone()),
        );
        let has_token = cluster.as_ref().is_some_and(ClusterNode::has_token);
        control.access().set_mode_limits(access::mode_limits(config, has_token));
        let upgrade_options = UpgradeOptions {
            dir: config.node.data_dir.clone(),
            binary_version: build_info::version().to_owned(),
            delay: config.cluster.upgrade_delay,
        };
        let upgrades = Upgrades::new(control.clone(), upgrade_options);
        if let (Some(cluster), Some((listener, _))) = (&cluster, &context.peer_listener) {
            let listener = listener.lock().take().ok_or(MembershipError::ListenerInUse)?;
            let server = PeerServer::new(&cluster.peers, &groups);
            cluster.serve(listener, &server, &cluster.join_server(&control, config), &work);
            let follow = cluster.keeper.clone();
            let map = cluster.peers.map().clone();
            work.spawn_vital("hints", follow.run(view.clone(), map, work.token()));
        }
        let founds = cluster.as_ref().is_none_or(|cluster| cluster.founder) && groups.owner(GroupId::META).is_none();
        let closes = mode_change == ModeChange::Close;
        let key_file = access::first_key_file(config, founds || closes).map_err(LayerError::GeneratedKey)?;
        let start = control.start_with_admin_key(meta_start, key_file.as_deref(), &work);
        super::waiting::reject_nats_during(context, start).await?;
        if closes && let Some(path) = &key_file {
            access::close(&read_admin_key(path)?, &control).await?;
        }
        if cluster.is_none() {
            // Without an upgrade delay, a standalone node serves its first request at the new version.
            upgrades.check().await;
        }
        let integrity = control.integrity().clone();
        work.spawn_vital("integrity", integrity.run(config.storage.scrub_rate.0, work.token()));
        work.spawn_vital("upgrades", upgrades.clone().run(work.token()));
        if let Some(key) = recovered_key {
            access::recover_admin(key, control.clone(), &work).await;
        }
        access::warn_about_unused_key(config, &control);
        let catalog = control.clone();
        broker.start_expiry(move || {
            let catalog = catalog.clone();
            async move { catalog.catch_up().await.is_ok() }
        });
        let identity = store.identity();
        if identity.cluster_id.is_none()
            && let Some(cluster) = view.cluster()
        {
            store.set_cluster(&cluster.cluster_id).map_err(LayerError::ClusterId)?;
        }
        let operations = Operations::start(
            control.clone(),
            groups.clone(),
            store.clone(),
            context.clock.clone(),
            context.alarms.clone(),
            &work,
        );
        let service = Service::new(
            broker.clone(),
            operations.clone(),
            context.alarms.clone(),
            sessions.clone(),
            context.draining.clone(),
            ServiceLimits {
                sessions_max: config.limits.sessions_max as usize,
                read_memory: context.read_memory.clone(),
            },
            NodeInfo {
                node_name: config.node.name.clone(),
                node_id: identity.node_id.get(),
                incarnation: identity.incarnation,
                started_us: context.started_us,
                session_secret: cluster
                    .as_ref()
                    .and_then(ClusterNode::session_secret)
                    .unwrap_or_else(rand::random),
            },
            upgrades,
        );
        work.spawn(
            "unused consumers",
            service.consumer_reconciler.clone().run(work.token()),
        );
        work.spawn("audit", service.audit.clone().run(work.token()));
        let disk_alarm = groups.clone().report_disk_stall(context.alarms.clone(), work.token());
        work.spawn("disk alarm", disk_alarm);
        work.spawn("read memory", service.read.clone().watch_memory(work.token()));
        work.spawn("namespace quotas", service.namespace_quota.clone().run(work.token()));
        work.spawn_cancellable("issuer keys", service.clone().refresh_issuers());
        work.spawn("stream metrics", service.stream_metrics.clone().run(work.token()));
        if config.console.enabled {
            work.spawn_cancellable("console history", service.overview.clone().record_history());
        }
        let gateway = Gateway::new(
            (control.clone(), broker),
            context.clock.clone(),
            (config.cluster.name.clone(), config.node.name.clone()),
            certificates
                .clone()
                .map(|all| Arc::new(ClusterDial(all)) as Arc<dyn Dial>),
            context.draining.clone(),
        );
        operations.set_links(gateway.clone());
        gateway.start(&work);
        let bus = super::nats::new_bus(context, identity.node_id.get());
        if let Some(cluster) = &cluster {
            bus.start_routes(cluster.peers.clone(), view.clone(), &work);
        }
        let message_links = mainstem_gateway::MessageLinks::start(gateway.clone(), bus.clone(), &work);
        if let Some((listener, _)) = &context.gateway_listener {
            let listener = listener.lock().take().ok_or(LayerError::GatewayListenerInUse)?;
            let served = (
                gateway.clone(),
                grpc::routes(service.clone()).add_service(message_links.server()),
            );
            gateway::serve(
                (listener, config),
                certificates.as_ref(),
                served,
                &work,
                context.stop.clone(),
            );
        }
        if let Some(certificates) = certificates {
            let listener = context.gateway_listener.as_ref();
            let address = listener.map(|(_, address)| advertised_or(&config.gateway.advertise, *address));
            let renew = gateway::watch_certificates(
                certificates,
                (gateway.clone(), address),
                context.alarms.clone(),
                work.token(),
            );
            work.spawn("gateway certificates", renew);
        }
        if let Some(super::config::Remotes(mut remotes)) = config.gateway.remotes.clone() {
            remotes.retain(|link| link.remote.name != config.cluster.name);
            let link = work
                .token()
                .run_until_cancelled_owned(gateway::add_configured_links(control.clone(), remotes));
            work.spawn("configured links", async move {
                link.await;
            });
        }
        gateway.check_failovers_at_start().await;
        work.spawn("take-overs", gateway.clone().commit_detected_failovers(work.token()));
        super::kafka::serve(context, service.clone(), bus.clone(), &work, &sessions);
        super::nats::serve(context, service.clone(), bus, message_links, &work, &sessions);
        Ok(Self {
            store,
            groups,
            control,
            operations,
            peers: cluster.map(|cluster| cluster.peers),
            view,
            service,
            gateway,
            sessions,
            work,
            context: context.clone(),
            known_damage: None,
        })
    }

    async fn shut_down(&self) -> Result<(), CloseError> {
        let work = self.work.drain(TASK_EXIT_TIMEOUT).await;
        if let Some(peers) = &self.peers {
            peers.shutdown(TASK_EXIT_TIMEOUT).await;
        }
        self.groups.shutdown().await;
        let store = self.store.clone();
        if self.peers.is_some()
            && let Some(damage) = store.first_damage()
        {
            rebuild::record_damage(&self.context, damage.what)
                .await
                .unwrap_or_else(|error| tracing::warn!(error = error.to_string()));
        }
        run_blocking(move || store.close()).await??;
        Ok(work?)
    }
}

/// Returns the advertised address if one is configured, and otherwise the bound address.
fn advertised_or(advertised: &Option<Addresses>, used: SocketAddr) -> String {
    advertised
        .as_ref()
        .map_or(used.to_string(), |addresses| addresses.first().to_owned())
}

/// Collects the identity and configuration that this node registers with its cluster.
pub(super) fn facts(context: &Context, identity: &Identity) -> NodeIdentity {
    let config = &context.config;
    let listen = &config.listen;
    let peer_address = context.peer_listener.as_ref().map(|(_, address)| *address);
    NodeIdentity {
        node: identity.node_id,
        name: config.node.name.clone(),
        incarnation: identity.incarnation,
        client_address: if context.client_address.ip().is_unspecified() && listen.advertise_client.is_none() {
            // Only a standalone node may advertise no address: its clients already know how to reach it.
            String::new()
        } else {
            advertised_or(&listen.advertise_client, context.client_address)
        },
        cluster_name: config.cluster.name.clone(),
        pool_groups: config.raft.pool_groups,
        store_id: identity.store_id,
        peer_address: peer_address.map_or_else(String::new, |used| advertised_or(&listen.advertise_peer, used)),
        gateway_address: match &context.gateway_listener {
            Some((_, address)) => advertised_or(&config.gateway.advertise, *address),
            None => String::new(),
        },
        zone: config.node.zone.clone().unwrap_or_default(),
        tags: config.node.tags.clone().unwrap_or_default().0,
        replace_after: config.cluster.replace_after,
        default_replicas: config.cluster.default_replicas,
    }
}

impl StatusSource for RunningEngine {
    fn data(&self) -> DataStatus {
        let identity = self.store.identity();
        let space = self.store.space();
        let mut status = DataStatus {
            cluster_id: self.view.cluster().map(|c| c.cluster_id).unwrap_or_default(),
            node_id: identity.node_id.get(),
            incarnation: identity.incarnation,
            streams: self.view.live_streams() as u64,
            space: SpaceStatus {
                used_bytes: space.held,
                free_bytes: space.free,
                low: space.low,
            },
            ..DataStatus::default()
        };
        for shard in self.groups.directory().all() {
            let at = shard.positions();
            status.messages += at.messages;
            status.bytes += at.bytes;
        }
        status
    }

    fn links(&self) -> Vec<LinkReport> {
        gateway::link_reports(&self.gateway)
    }

    fn copies(&self) -> Vec<CopyReport> {
        gateway::copy_reports(&self.gateway, &self.view, self.context.clock.now_us())
    }

    fn stream_metrics(&self) -> Option<Arc<StreamMetricsHandler>> {
        Some(self.service.stream_metrics.clone())
    }

    fn operations(&self) -> Option<Arc<Operations>> {
        Some(self.operations.clone())
    }

    fn is_exposed(&self) -> bool {
        access::is_exposed(&self.context.config, &self.control)
    }

    fn hides_names(&self) -> bool {
        self.service.access_mode() == crate::wire::v1::AccessMode::Closed
    }

    fn unready(&self) -> Option<String> {
        if let Some(conflict) = self.control.mode_conflict() {
            return Some(conflict.to_string());
        }
        if self.view.awaits_migration() {
            return Some(
                self.context
                    .wait_reason
                    .get()
                    .unwrap_or_else(|| "starting: the cluster has not been migrated yet".into()),
            );
        }
        let knows_nothing = self.peers.is_some() && self.view.cluster().is_none();
        knows_nothing.then(|| "starting: this node has not received its cluster's catalog yet".into())
    }
}

impl Engine for RunningEngine {
    fn routes(&self) -> Routes {
        with_other_clusters(
            grpc::routes(self.service.clone()),
            self.gateway.clone(),
            self.service.clone(),
        )
    }

    fn service(&self) -> Option<Arc<Service>> {
        Some(self.service.clone())
    }

    fn status(&self) -> Arc<dyn StatusSource> {
        Arc::new(self.clone())
    }

    fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let started = std::time::Instant::now();
            match self.control.transfer_all_leadership(LEADERSHIP_TRANSFER_TIMEOUT).await {
                0 => tracing::info!(took = ?started.elapsed(), "transferred all leaderships that other nodes can take"),
                left => tracing::warn!(
                    left,
                    "some leadership transfers did not finish within {LEADERSHIP_TRANSFER_TIMEOUT:?}; those groups will elect a \
                     new leader"
                ),
            }
        })
    }

    fn restart_needed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let agreed =
                rebuild::wait_for_agreement(&self.context, &self.store, &self.control, self.known_damage.clone());
            let mut salvage = self.store.state().needs_salvage();
            tokio::select! {
                () = agreed => {}
                () = rebuild::rejoin_if_removed(&self.context, &self.store, &self.control) => {}
                _ = async { salvage.wait_for(|needed| *needed).await.is_ok() } => {}
            }
        })
    }

    fn mode_conflict(&self) -> BoxFuture<'_, ModeConflict> {
        Box::pin(access::wait_for_conflict(&self.control))
    }

    fn needs_salvage(&self) -> bool {
        *self.store.state().needs_salvage().borrow()
    }

    fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // Sessions end automatically during a drain. Unary publishes hold publish memory until they have a
            // response, so wait until all of it is released.
            let _ = self.sessions.finish(Duration::from_hours(1)).await;
            while self.context.publish_memory.used() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, Result<(), CloseError>> {
        Box::pin(self.shut_down())
    }
}
