//! The lifecycle of a node: bind, start, serve, drain and close.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mainstem_protocol::payloads::DescriptorSet;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::cluster::{PEER_CONNECTIONS_MAX, PeerListener};
use super::config::{Addresses, Config};
use super::discovery::{self, DiscoveryError};
use super::engine::{CloseError, Context, Engine, StartError};
use super::gateway::{self, GatewayListener};
use super::health::Health;
use super::kafka::KafkaListener;
use super::listener::{BindError, ClientListener, ServeError, own_hosts};
use super::nats::NatsListeners;
use super::ports::{Ports, PortsFile, PortsFileError};
use super::terminal::print_error;
use super::tls::{self, Certificates, TlsError};
use super::{build_info, rebuild, systemd, waiting};
use crate::base::net::BoundedListener;
use crate::base::{AlarmKind, Alarms, ByteBudget, Clock, Tasks, clock};
use crate::control::membership::WaitReason;
use crate::control::mode_limits::ModeConflict;
use crate::frontend::http::{self, Monitor, OwnHosts, Phase, Recorder, recorder};
use crate::storage::{last_time_us, load_past};

/// Maximum time that a node waits for in-flight requests when it stops because of a fault.
const FAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The default of `node.stop_delay` behind a load balancer: three probes, five seconds apart.
const BALANCER_DELAY: Duration = Duration::from_secs(15);
/// Maximum time for the store to flush and close. Acknowledged messages are durable regardless.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for tasks to exit after they are cancelled.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The exit code of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The node stopped on request.
    Done = 0,
    /// The node could not start or continue. A supervisor may restart it.
    Failed = 1,
    /// The configuration is invalid. A restart does not help.
    Usage = 2,
    /// Stored data is damaged. A restart does not help.
    Damaged = 6,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// A function that starts an engine.
pub type Start = fn(Context) -> BoxFuture<'static, Result<Arc<dyn Engine>, StartError>>;

/// Runs a node until `stop` is cancelled or the node fails. Calls `ready` once the node is serving. The caller must
/// validate the configuration and install logging.
pub async fn run(
    config: Config,
    start: impl FnOnce(Context) -> BoxFuture<'static, Result<Arc<dyn Engine>, StartError>>,
    stop: CancellationToken,
    ready: impl FnOnce(&Ports),
) -> Exit {
    match Node::prepare(config).await {
        Ok((node, client)) => node.serve(client, start, stop, ready).await,
        Err(error) => {
            report_error(&error.to_string());
            Exit::Failed
        }
    }
}

/// A node failed before it opened its store.
#[derive(Debug, thiserror::Error)]
enum PrepareError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("console.descriptor_set: {0}")]
    DescriptorSet(String),
    #[error(transparent)]
    LocalAddress(std::io::Error),
    #[error(transparent)]
    PortsFile(#[from] PortsFileError),
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
}

/// The reason why the node stopped serving.
enum StopReason {
    Requested,
    /// The node must restart to salvage or rebuild its data.
    Recovery,
    Unsafe(ModeConflict),
    Fault(String),
}

struct Node {
    config: Arc<Config>,
    clock: Clock,
    alarms: Alarms,
    monitor: Monitor,
    /// The tasks of the engine and of the listener.
    tasks: Tasks,
    /// Tasks that stop last, such as the monitor and the clock check.
    support_tasks: Tasks,
    health: Health,
    ports: Ports,
    certificates: Option<Arc<Certificates>>,
    /// The peer listener, until the engine takes it.
    peer: Option<(PeerListener, SocketAddr)>,
    gateway: Option<(GatewayListener, SocketAddr)>,
    nats: Arc<NatsListeners>,
    kafka: Arc<KafkaListener>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.monitor.clear_source();
    }
}

impl Node {
    /// Binds all listeners before the store is opened, and starts the monitor so that startup can be observed.
    async fn prepare(mut config: Config) -> Result<(Self, ClientListener), PrepareError> {
        tracing::info!(
            version = build_info::version(),
            name = config.node.name,
            data = %config.node.data_dir.display(),
            "starting"
        );
        if !cfg!(any(
            target_arch = "x86_64",
            all(target_feature = "crc", target_feature = "aes")
        )) {
            tracing::warn!(
                "this binary was built without hardware CRC32C, so writes are slower; build it with `make install`"
            );
        }
        let recorder = Recorder::install();
        let clock = node_clock(&config);
        let alarms = Alarms::new(clock.clone());
        let monitor = Monitor::new(
            &config.cluster.name,
            &config.node.name,
            clock.clone(),
            alarms.clone(),
            recorder.clone(),
        );
        let certificates = Certificates::load(&config.tls)?;
        let descriptor_set = config.console.descriptor_set.as_deref().map(DescriptorSet::read);
        let descriptor_set = descriptor_set.transpose().map_err(PrepareError::DescriptorSet)?;
        let client = ClientListener::bind(&config, &clock, certificates.as_ref(), descriptor_set).await?;

        let address = config.listen.monitor;
        let monitor_error = BindError::of("monitor", "--monitor-listen", address);
        let monitor_listener = http::bind(address).await.map_err(monitor_error)?;
        let mut prometheus = None;
        if let Some(address) = config.listen.prometheus {
            let error = BindError::of("metrics", "--prometheus-listen-on", address);
            let listener = http::bind(address).await.map_err(error)?;
            prometheus = Some((listener.local_addr().map_err(error)?, listener));
        }
        let mut peer = None;
        if let Some(address) = config.listen.peer {
            let error = BindError::of("peers", "--peer-listen", address);
            let limit = PEER_CONNECTIONS_MAX.min(super::file_limit::connections_cap(&config));
            let listener = BoundedListener::bind(address, limit).await.map_err(error)?;
            let address = listener.local_addr().map_err(error)?;
            let listener = listener.closing_after_pause(&clock);
            peer = Some((Arc::new(Mutex::new(Some(listener))), address));
        }
        let gateway = gateway::bind(&config, &clock).await?;
        let nats = NatsListeners::bind(&config, &clock, monitor.clone()).await?;
        let kafka = KafkaListener::bind(&config, &clock).await?;
        let ports = Ports {
            client: client.local_addr().map_err(PrepareError::LocalAddress)?,
            monitor: monitor_listener.local_addr().map_err(monitor_error)?,
            peer: peer.as_ref().map(|(_, address)| *address),
            gateway: gateway.as_ref().map(|(_, address)| *address),
            prometheus: prometheus.as_ref().map(|(address, _)| *address),
            nats: nats.address,
            nats_monitor: nats.monitor_address,
            nats_websocket: nats.websocket_address,
            kafka: kafka.address,
            pid: std::process::id(),
        };
        discovery::advertise_local_address(&mut config, &ports)?;
        if let Some(path) = &config.listen.ports_file {
            PortsFile::clear(path, ports)?;
        }

        let edge = Tasks::new("edge");
        let hosts = OwnHosts::new(own_hosts(&config));
        let routes = hosts.guard(monitor.routes(prometheus.is_none()));
        edge.spawn(
            "monitor",
            http::serve(monitor_listener, routes, edge.token().cancelled_owned()),
        );
        if let Some((_, listener)) = prometheus {
            let routes = hosts.guard(monitor.metrics_routes());
            edge.spawn(
                "prometheus",
                http::serve(listener, routes, edge.token().cancelled_owned()),
            );
        }
        edge.spawn("clock", watch_clock(clock.clone(), alarms.clone(), edge.token()));
        edge.spawn("recorder", maintain_recorder(recorder, edge.token()));
        if let Some(certificates) = certificates.clone() {
            let advertised = |address: &Option<Addresses>| address.as_ref().map(|all| all.first().to_owned());
            let called = tls::AdvertisedAddresses {
                peers: advertised(&config.listen.advertise_peer).or(ports.peer.map(|address| address.to_string())),
                clients: advertised(&config.listen.advertise_client),
            };
            let watch = tls::watch(
                certificates,
                tls::Watched::tls(called),
                alarms.clone(),
                || (),
                edge.token(),
            );
            edge.spawn("certificates", watch);
        }
        let health = client.health();
        health.set(false).await;
        let tasks = Tasks::new("node");
        let config = Arc::new(config);
        Ok((
            Self {
                config,
                clock,
                alarms,
                monitor,
                tasks,
                support_tasks: edge,
                health,
                ports,
                certificates,
                peer,
                gateway,
                nats,
                kafka,
            },
            client,
        ))
    }

    async fn serve(
        self,
        client: ClientListener,
        start: impl FnOnce(Context) -> BoxFuture<'static, Result<Arc<dyn Engine>, StartError>>,
        stop: CancellationToken,
        ready: impl FnOnce(&Ports),
    ) -> Exit {
        let draining = watch::Sender::new(false);
        let limits = &self.config.limits;
        let wait_reason = WaitReason::default();
        let context = Context {
            config: Arc::clone(&self.config),
            clock: self.clock.clone(),
            alarms: self.alarms.clone(),
            tasks: self.tasks.child("engine"),
            draining: draining.subscribe(),
            publish_memory: ByteBudget::new("publish", limits.publish_memory.as_usize()),
            read_memory: ByteBudget::new("read", limits.read_memory.as_usize()),
            started_us: self.monitor.started_us(),
            client_address: self.ports.client,
            certificates: self.certificates.clone(),
            peer_listener: self.peer.clone(),
            gateway_listener: self.gateway.clone(),
            nats: self.nats.clone(),
            kafka: self.kafka.clone(),
            wait_reason: wait_reason.clone(),
            stop: stop.clone(),
        };
        let started = tokio::select! {
            started = client.reject_during(&wait_reason, &self.monitor, start(context)) => started,
            never = waiting::report(&wait_reason, &self.monitor) => match never {},
        };
        let engine = match started {
            Ok(engine) => engine,
            Err(error) => {
                report_error(&error.to_string());
                self.stop_tasks().await;
                return match error {
                    StartError::Damaged(_) => Exit::Damaged,
                    StartError::Unsafe(_) => Exit::Usage,
                    StartError::Failed(_) => Exit::Failed,
                };
            }
        };
        self.monitor.set_source(engine.status());

        // `served` resolves when the last request has finished, or with an error if the listener task panicked.
        let (served_tx, mut served) = oneshot::channel();
        let (leave, cut) = (CancellationToken::new(), CancellationToken::new());
        let serving = client.serve(
            engine.routes(),
            engine.service(),
            self.monitor.clone(),
            self.tasks.child("http"),
            leave.clone().cancelled_owned(),
        );
        let timeout_over = cut.clone();
        self.tasks.spawn("listener", async move {
            tokio::select! {
                result = serving => {
                    let _ = served_tx.send(result);
                }
                () = timeout_over.cancelled() => {}
            }
        });
        let ports_file = match self
            .config
            .listen
            .ports_file
            .as_deref()
            .map(|path| PortsFile::write(path, self.ports))
        {
            None => Ok(None),
            Some(written) => written.map(Some),
        };
        let mut served_early = None;
        let end = match &ports_file {
            Err(error) => StopReason::Fault(error.to_string()),
            Ok(_) => {
                self.health.set(true).await;
                self.monitor.set_phase(Phase::Serving);
                let peer = self
                    .ports
                    .peer
                    .map_or_else(|| "none".to_owned(), |address| address.to_string());
                let console = self.ports.console_url(&self.config);
                tracing::info!(client = %self.ports.client, peer, monitor = %self.ports.monitor, console, "ready");
                systemd::notify_started(&format!("serving clients on {}", self.ports.client));
                ready(&self.ports);
                let mut alarms = self.alarms.watch();
                tokio::select! {
                    () = stop.cancelled() => StopReason::Requested,
                    alarm = alarms.any_of(&[AlarmKind::Poisoned]) => StopReason::Fault(alarm.reason),
                    () = engine.restart_needed() => StopReason::Recovery,
                    conflict = engine.mode_conflict() => StopReason::Unsafe(conflict),
                    never = self.drain_when_removed(&draining) => match never {},
                    failure = self.tasks.failed() => StopReason::Fault(format!("{} {}", failure.task, failure.reason)),
                    result = &mut served => {
                        let reason = served_reason(result);
                        served_early = Some(());
                        StopReason::Fault(reason)
                    }
                }
            }
        };
        let (drain_timeout, exit) = match &end {
            StopReason::Requested => {
                tracing::info!("received a stop signal: draining");
                (self.config.node.drain_timeout, Exit::Done)
            }
            StopReason::Recovery => {
                tracing::warn!("recovery requires a restart: draining");
                (self.config.node.drain_timeout.min(FAULT_DRAIN_TIMEOUT), Exit::Failed)
            }
            StopReason::Unsafe(conflict) => {
                report_error(&format!("the node cannot continue: {conflict}"));
                (self.config.node.drain_timeout.min(FAULT_DRAIN_TIMEOUT), Exit::Usage)
            }
            StopReason::Fault(reason) => {
                if !self.alarms.is_on(AlarmKind::Poisoned) {
                    self.alarms.raise(AlarmKind::TaskFailed, reason.clone());
                }
                report_error(&format!(
                    "the node cannot continue: {reason}; it is stopping and can be restarted"
                ));
                (self.config.node.drain_timeout.min(FAULT_DRAIN_TIMEOUT), Exit::Failed)
            }
        };

        // Report not ready from here on. Sessions tell their clients to reconnect elsewhere; other clients get GOAWAY.
        drop(ports_file);
        self.monitor.set_phase(Phase::Draining);
        self.health.set(false).await;
        if matches!(
            end,
            StopReason::Requested | StopReason::Recovery | StopReason::Unsafe(_)
        ) {
            engine.transfer_leadership().await;
        }
        if matches!(end, StopReason::Requested)
            && let Some(delay) = (self.config.node.stop_delay).or(self.monitor.has_balancer().then_some(BALANCER_DELAY))
        {
            tracing::info!(?delay, "waiting for load balancers to remove this node");
            tokio::time::sleep(delay).await;
            // The cluster may have moved leaderships back in the meantime.
            engine.transfer_leadership().await;
        }
        draining.send_replace(true);
        leave.cancel();
        self.health.end_watches();
        let deadline = Instant::now() + drain_timeout;
        if served_early.is_none() {
            match timeout_at(deadline, &mut served).await {
                Ok(Ok(Ok(()))) => tracing::info!("all clients have disconnected"),
                Ok(result) => tracing::warn!(reason = served_reason(result), "the listener failed while draining"),
                Err(_) => {
                    tracing::warn!(timeout = ?drain_timeout, "clients did not disconnect in time; closing their connections")
                }
            }
        }
        cut.cancel();
        if timeout_at(deadline, engine.drain()).await.is_err() {
            tracing::warn!(
                timeout = ?drain_timeout,
                "some publishes were not acknowledged in time; their clients do not know the outcome"
            );
        }
        let closed = match timeout(CLOSE_TIMEOUT, engine.close()).await {
            Ok(closed) => closed,
            Err(_) => Err(CloseError::Timeout(CLOSE_TIMEOUT)),
        };
        self.stop_tasks().await;
        // A write that finds damage closes the store permanently, so restart and recover at startup.
        let is_damaged = engine.needs_salvage() || (self.peer.is_some() && self.alarms.is_on(AlarmKind::Damaged));
        let restart = matches!(end, StopReason::Recovery) || (is_damaged && matches!(end, StopReason::Fault(_)));
        // If a stop was requested in the meantime, stop. The next start resumes the rebuild.
        if restart && !stop.is_cancelled() {
            if let Err(error) = closed {
                tracing::warn!(error = error.to_string(), "closing failed");
            }
            report_error(&rebuild::restart_process());
            return Exit::Failed;
        }
        match closed {
            Ok(()) => {
                tracing::info!("stopped");
                exit
            }
            Err(error) => {
                report_error(&format!(
                    "closing failed: {error}; acknowledged messages are on disk and are verified at the next start"
                ));
                Exit::Failed
            }
        }
    }

    /// Waits until the node is removed from its cluster, then reports it as not serving and sends clients to other
    /// nodes. The process keeps running, because a restart would not help.
    async fn drain_when_removed(&self, draining: &watch::Sender<bool>) -> ! {
        self.alarms.watch().any_of(&[AlarmKind::Removed]).await;
        self.health.set(false).await;
        draining.send_replace(true);
        std::future::pending().await
    }

    async fn stop_tasks(&self) {
        // `drain` logs the tasks that do not exit in time.
        let _ = self.tasks.drain(TASK_EXIT_TIMEOUT).await;
        let _ = self.support_tasks.drain(TASK_EXIT_TIMEOUT).await;
    }
}

fn served_reason(result: Result<Result<(), ServeError>, oneshot::error::RecvError>) -> String {
    match result {
        Ok(Ok(())) => "the client listener stopped unexpectedly".into(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the client listener was dropped".into(),
    }
}

/// Creates the node's clock. To detect a wrong wall clock, it is compared with the time at which the node last ran.
fn node_clock(config: &Config) -> Clock {
    let clock = match last_time_us(&config.node.data_dir) {
        Some(last_us) if !config.clock.accept => Clock::system_after(last_us, config.clock.max_offline),
        Some(_) | None => Clock::system(),
    };
    let clock = clock.with_corrections(load_past(&config.node.data_dir));
    match config.listen.peer {
        Some(_) => clock.with_peers(),
        None => clock,
    }
}

/// Raises and clears the clock alarm.
async fn watch_clock(clock: Clock, alarms: Alarms, stop: CancellationToken) {
    let mut ticks = interval(clock::CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        match clock.check().reason() {
            // Keep the alarm's original text, because a drifting clock's offset changes with every check.
            Some(reason) if !alarms.is_on(AlarmKind::ClockJump) => alarms.raise(AlarmKind::ClockJump, reason),
            Some(_) => {}
            None => alarms.clear(AlarmKind::ClockJump),
        }
    }
}

async fn maintain_recorder(recorder: Recorder, stop: CancellationToken) {
    let mut ticks = interval(recorder::UPKEEP_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => recorder.run_upkeep(),
        }
    }
}

/// Logs the reason for an exit, or prints it to standard error if logging is off.
fn report_error(error: &str) {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{error}");
    } else {
        print_error(error);
    }
}
