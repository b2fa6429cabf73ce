//! The read-only HTTP endpoints for monitoring.
//!
//! - `/healthz`: 200 while the process works, or 503 with the reason if it needs a restart or repair.
//! - `/readyz`: 200 while the node serves clients, or 503 with the reason if it is starting, draining or unhealthy.
//! - `/readyz/balancer`: like `/readyz`, but also 503 while the node is cut off from its cluster.
//! - `/readyz/restart`: like `/readyz`, but also 503 until the node's replicas have caught up after its start.
//! - `/metrics`: metrics in the Prometheus text format.
//! - `/metrics/streams`: metrics of individual streams and consumers. A closed cluster serves them only on the client port.
//! - `/v1/status`: a JSON status report.
//! - `/v1/gateways` and `/gatewayz`: this node's links to other clusters.

mod hosts;
pub mod recorder;
mod restart;
pub mod status;
mod streams;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::base::metric_names as names;
use crate::base::net::{BoundedListener, Connection};
use crate::base::{Alarms, Clock};
use crate::control::view::View;
use crate::machine::CLUSTER_VERSION;
use crate::wire::access::mode_name;
use crate::wire::v1::AccessMode;
pub use hosts::OwnHosts;
pub use recorder::Recorder;
use restart::RestartCheck;
use status::{AlarmReport, ClockReport};
pub use status::{CopyReport, DataStatus, LinkReport, Report, SpaceStatus, StatusSource};

/// Maximum number of concurrent connections per listener.
pub const CONNECTIONS_MAX: usize = 64;
/// A connection without traffic for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A load balancer probes at least this often.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The lifecycle phase of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The node is opening its data and does not serve clients yet.
    Starting,
    Serving,
    /// The node is shutting down and asks its clients to disconnect.
    Draining,
}

/// The state behind the monitoring endpoints. Clones share it.
#[derive(Clone)]
pub struct Monitor {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: String,
    node: String,
    clock: Clock,
    alarms: Alarms,
    recorder: Recorder,
    phase: watch::Sender<Phase>,
    start_status: Mutex<String>,
    started_us: u64,
    started_monotonic_us: u64,
    source: RwLock<Option<Arc<dyn StatusSource>>>,
    /// The mirrors and streams with sources whose lag was reported in the last metrics scrape.
    copies: Mutex<Vec<CopyReport>>,
    restart: RestartCheck,
    /// When a load balancer last probed the node.
    probed_at: Mutex<Option<Instant>>,
}

impl Monitor {
    /// Creates the monitor for a node in [`Phase::Starting`].
    pub fn new(cluster: &str, node: &str, clock: Clock, alarms: Alarms, recorder: Recorder) -> Self {
        let (started_us, started_monotonic_us) = (clock.now_us(), clock.monotonic_us());
        metrics::gauge!(names::NODE_START_TIME_SECONDS).set(started_us as f64 / 1e6);
        metrics::gauge!(names::CONTROL_SUPPORTED_VERSION).set(CLUSTER_VERSION);
        let inner = Inner {
            cluster: cluster.to_owned(),
            node: node.to_owned(),
            clock,
            alarms,
            recorder,
            phase: watch::Sender::new(Phase::Starting),
            start_status: Mutex::new("opening the store or connecting to the other nodes; see the log".into()),
            started_us,
            started_monotonic_us,
            source: RwLock::new(None),
            copies: Mutex::default(),
            restart: RestartCheck::default(),
            probed_at: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Sets the provider of status information about the node's data and its links to other clusters.
    pub fn set_source(&self, source: Arc<dyn StatusSource>) {
        *self.inner.source.write() = Some(source);
    }

    /// Drops the provider of status information, which may refer to this monitor.
    pub fn clear_source(&self) {
        self.inner.source.write().take();
    }

    /// Sets the reason that `/readyz` reports in [`Phase::Starting`].
    pub fn set_start_status(&self, status: &str) {
        *self.inner.start_status.lock() = status.to_owned();
    }

    pub fn set_phase(&self, phase: Phase) {
        self.inner.phase.send_replace(phase);
    }

    pub fn phase(&self) -> Phase {
        *self.inner.phase.borrow()
    }

    /// Returns the node's start time, in microseconds since the Unix epoch.
    pub fn started_us(&self) -> u64 {
        self.inner.started_us
    }

    /// Returns the reason that the node is unhealthy, or `None` if it is healthy.
    pub fn unhealthy(&self) -> Option<String> {
        self.inner.alarms.fatal().map(|alarm| {
            let subject = if alarm.subject.is_empty() {
                String::new()
            } else {
                format!(" ({})", alarm.subject)
            };
            format!("{}{subject}: {}", alarm.kind, alarm.reason)
        })
    }

    /// Returns the reason that the node is not ready, or `None` if it is ready.
    pub fn unready(&self) -> Option<String> {
        self.unhealthy().or_else(|| match self.phase() {
            Phase::Starting => Some(format!("starting: {}", self.inner.start_status.lock())),
            Phase::Serving => {
                let removed = self.inner.alarms.removed().map(|alarm| alarm.reason);
                removed.or_else(|| self.source().and_then(|source| source.unready()))
            }
            Phase::Draining => Some("draining: the node is shutting down".into()),
        })
    }

    /// Returns the reason that a load balancer should not use the node.
    fn probe_for_balancer(&self) -> Option<String> {
        *self.inner.probed_at.lock() = Some(Instant::now());
        self.unready().or_else(|| {
            let is_cut_off = self.source()?.operations()?.control().is_cut_off();
            is_cut_off.then(|| "cut off: this node has no contact with a majority of its cluster".into())
        })
    }

    /// Returns whether a load balancer has probed the node recently.
    pub fn has_balancer(&self) -> bool {
        self.inner
            .probed_at
            .lock()
            .is_some_and(|at| at.elapsed() < PROBE_INTERVAL_MAX)
    }

    /// Returns the report for `/v1/status`.
    pub fn report(&self) -> Report {
        let inner = &*self.inner;
        let (state, judgement) = (inner.clock.check(), inner.clock.verdict());
        let uptime_us = inner.clock.monotonic_us().saturating_sub(inner.started_monotonic_us);
        Report {
            version: env!("CARGO_PKG_VERSION"),
            cluster: inner.cluster.clone(),
            node: inner.node.clone(),
            pid: std::process::id(),
            healthy: self.unhealthy().is_none(),
            ready: self.unready().is_none(),
            draining: self.phase() == Phase::Draining,
            started_us: inner.started_us,
            time_us: inner.clock.now_us(),
            uptime_seconds: uptime_us / 1_000_000,
            clock: ClockReport {
                agrees: state.agrees() && judgement.agrees(),
                wall_ahead_us: state.behind_us(),
                off_us: -judgement.ahead_us(),
            },
            alarms: inner
                .alarms
                .active()
                .into_iter()
                .map(|alarm| AlarmReport {
                    name: alarm.kind.as_str(),
                    subject: alarm.subject,
                    reason: alarm.reason,
                    since_us: alarm.since_us,
                })
                .collect(),
            data: self.data(),
        }
    }

    fn source(&self) -> Option<Arc<dyn StatusSource>> {
        self.inner.source.read().clone()
    }

    fn hides_names(&self) -> bool {
        self.source().is_some_and(|source| source.hides_names())
    }

    fn data(&self) -> Option<DataStatus> {
        self.source().map(|source| source.data())
    }

    /// Renders the metrics in the Prometheus text format.
    pub fn metrics(&self) -> String {
        let state = self.inner.clock.check();
        metrics::gauge!(names::NODE_CLOCK_DISAGREEMENT_SECONDS).set(state.behind_us() as f64 / 1e6);
        let off_us = -self.inner.clock.verdict().ahead_us();
        metrics::gauge!(names::NODE_CLOCK_OFF_SECONDS).set(off_us as f64 / 1e6);
        metrics::gauge!(names::NODE_READY_STATE).set(if self.unready().is_none() { 1.0 } else { 0.0 });
        if let Some(data) = self.data() {
            metrics::gauge!(names::NODE_STORED_STREAMS).set(data.streams as f64);
            metrics::gauge!(names::NODE_STORED_MESSAGES).set(data.messages as f64);
            metrics::gauge!(names::NODE_STORED_BYTES).set(data.bytes as f64);
            metrics::gauge!(names::NODE_DISK_USED_BYTES).set(data.space.used_bytes as f64);
            metrics::gauge!(names::NODE_DISK_FREE_BYTES).set(data.space.free_bytes as f64);
        }
        let links = self.source().map(|source| source.links()).unwrap_or_default();
        let wanted = links
            .iter()
            .filter(|link| !["paused", "not_called"].contains(&link.state));
        metrics::gauge!(names::GATEWAY_WANTED_LINKS).set(wanted.count() as f64);
        metrics::gauge!(names::GATEWAY_OPEN_LINKS).set(links.iter().filter(|link| link.state == "up").count() as f64);
        self.update_copy_gauges();
        if let Some(source) = self.source() {
            metrics::gauge!(names::ACCESS_EXPOSED_STATE).set(u8::from(source.is_exposed()));
            if let Some(operations) = source.operations() {
                update_catalog_gauges(operations.control().view());
                let overdue = operations.control().view().overdue_backups(self.inner.clock.now_us());
                metrics::gauge!(names::CONTROL_OVERDUE_BACKUPS).set(overdue.len() as f64);
            }
        }
        self.inner.recorder.render()
    }

    /// Returns the response for `/metrics`.
    pub fn metrics_response(&self) -> Response {
        prometheus_response(self.metrics())
    }

    /// Returns the response for `/metrics/streams`. It has no series while the node is starting.
    pub async fn stream_metrics_response(&self) -> Response {
        let sample = match self.source().and_then(|source| source.stream_metrics()) {
            Some(handler) => handler.sample().await,
            None => Arc::default(),
        };
        prometheus_response(streams::render(&sample))
    }

    /// Updates the lag gauges of mirrors and of streams with sources. If this node no longer copies a stream, its gauge
    /// is set to 0, because another node now reports the lag.
    fn update_copy_gauges(&self) {
        let copies = self.source().map(|source| source.copies()).unwrap_or_default();
        let mut noted = self.inner.copies.lock();
        for copy in noted.iter().chain(&copies) {
            let is_now = copies
                .iter()
                .any(|now| now.stream == copy.stream && now.behind.is_some() == copy.behind.is_some());
            let stream = copy.stream.clone();
            if let Some(behind) = copy.behind {
                metrics::gauge!(names::MIRROR_BEHIND_SECONDS, "stream" => stream).set(if is_now {
                    behind
                } else {
                    0.0
                });
            } else if let Some(missing) = copy.missing {
                let missing = if is_now { missing as f64 } else { 0.0 };
                metrics::gauge!(names::SOURCE_MISSING_MESSAGES, "stream" => stream).set(missing);
            }
        }
        *noted = copies;
    }

    /// Returns the routes of the monitor listener. Set `with_metrics` if no separate listener serves the metrics.
    pub fn routes(&self, with_metrics: bool) -> Router {
        let mut router = Router::new()
            .route("/healthz", get(healthz))
            .route("/readyz", get(readyz))
            .route("/readyz/balancer", get(readyz_balancer))
            .route("/readyz/restart", get(readyz_restart))
            .route("/v1/status", get(report))
            .route("/v1/gateways", get(gateways))
            .route("/gatewayz", get(gateways));
        if with_metrics {
            router = router.merge(metrics_router());
        }
        router.fallback(not_found).with_state(self.clone())
    }

    /// Returns the probes for the client listener. Anyone can call them, so they omit the reason.
    pub fn probe_routes(&self) -> Router {
        let probe = |problem: fn(&Self) -> Option<String>| {
            get(move |State(monitor): State<Self>| async move {
                probe_response(problem(&monitor).map(|_| "unavailable; the monitor port reports the reason".into()))
            })
        };
        Router::new()
            .route("/healthz", probe(Self::unhealthy))
            .route("/readyz", probe(Self::unready))
            .route("/readyz/balancer", probe(Self::probe_for_balancer))
            .with_state(self.clone())
    }

    /// Returns the routes of the Prometheus listener.
    pub fn metrics_routes(&self) -> Router {
        metrics_router().fallback(not_found).with_state(self.clone())
    }
}

fn metrics_router() -> Router<Monitor> {
    Router::new()
        .route("/metrics", get(metrics_text))
        .route("/metrics/streams", get(stream_metrics_text))
}

fn update_catalog_gauges(view: &View) {
    let Some(cluster) = view.cluster() else { return };
    metrics::gauge!(names::CONTROL_ACTIVE_VERSION).set(cluster.cluster_version.max(1));
    metrics::gauge!(names::AUDIT_PENDING_EVENTS).set(view.pending_audit_count() as f64);
    let current = view.access().mode();
    for mode in [AccessMode::Open, AccessMode::Watched, AccessMode::Closed] {
        metrics::gauge!(names::ACCESS_MODE_STATE, "mode" => mode_name(mode)).set(u8::from(mode == current));
    }
}

async fn healthz(State(monitor): State<Monitor>) -> Response {
    probe_response(monitor.unhealthy())
}

async fn readyz(State(monitor): State<Monitor>) -> Response {
    probe_response(monitor.unready())
}

async fn readyz_balancer(State(monitor): State<Monitor>) -> Response {
    probe_response(monitor.probe_for_balancer())
}

async fn readyz_restart(State(monitor): State<Monitor>) -> Response {
    let mut problem = monitor.unready();
    if problem.is_none()
        && let Some(operations) = monitor.source().and_then(|source| source.operations())
    {
        problem = monitor.inner.restart.problem(&operations).await;
    }
    probe_response(problem)
}

fn probe_response(problem: Option<String>) -> Response {
    match problem {
        None => (StatusCode::OK, "ok\n").into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n").into_response(),
    }
}

async fn report(State(monitor): State<Monitor>) -> Response {
    axum::Json(monitor.report()).into_response()
}

async fn gateways(State(monitor): State<Monitor>) -> Response {
    let links = monitor.source().map(|source| source.links()).unwrap_or_default();
    axum::Json(serde_json::json!({ "cluster": monitor.inner.cluster, "node": monitor.inner.node, "links": links }))
        .into_response()
}

async fn metrics_text(State(monitor): State<Monitor>) -> Response {
    let page = monitor.metrics();
    prometheus_response(if monitor.hides_names() {
        without_stream_names(&page)
    } else {
        page
    })
}

/// Replaces the series of each gauge that has the label `stream` with their maximum, so that its alerts still work.
fn without_stream_names(page: &str) -> String {
    fn named(line: &str) -> Option<(&str, f64)> {
        let (metric, rest) = line.split_once("{stream=\"")?;
        Some((metric, rest.rsplit(' ').next()?.parse().unwrap_or(f64::NAN)))
    }
    let mut text = String::with_capacity(page.len());
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        if let Some((metric, mut max)) = named(line) {
            while let Some((_, value)) = lines
                .peek()
                .and_then(|next| named(next))
                .filter(|next| next.0 == metric)
            {
                max = max.max(value);
                lines.next();
            }
            text += &format!("{metric} {max}");
        } else {
            text += line;
        }
        text.push('\n');
    }
    text
}

async fn stream_metrics_text(State(monitor): State<Monitor>) -> Response {
    if monitor.hides_names() {
        let text = "the cluster is closed: scrape this page on the client port, with the key of a user that has the role \
                    `observer`\n";
        return (StatusCode::FORBIDDEN, text).into_response();
    }
    monitor.stream_metrics_response().await
}

fn prometheus_response(page: String) -> Response {
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        page,
    )
        .into_response()
}

async fn not_found() -> Response {
    (
        StatusCode::NOT_FOUND,
        "not found; the endpoints are /healthz, /readyz, /readyz/restart, /metrics, /metrics/streams, /v1/status and \
         /v1/gateways\n",
    )
        .into_response()
}

/// Binds an HTTP listener with the monitor's connection limits.
pub async fn bind(address: SocketAddr) -> std::io::Result<BoundedListener> {
    Ok(BoundedListener::bind(address, CONNECTIONS_MAX)
        .await?
        .idle_timeout(IDLE_TIMEOUT))
}

/// Serves `routes` until `stop` completes, then finishes the requests in flight.
pub async fn serve(listener: BoundedListener, routes: Router, stop: impl Future<Output = ()> + Send + 'static) {
    let served = axum::serve(HttpListener(listener), routes)
        .with_graceful_shutdown(stop)
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "the monitor listener failed");
    }
}

struct HttpListener(BoundedListener);

impl axum::serve::Listener for HttpListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.0.accept().await
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[cfg(test)]
mod tests {
    use super::without_stream_names;

    #[test]
    fn named_series_are_replaced_with_their_maximum() {
        let page = "# TYPE a gauge\na{stream=\"x y\"} 2\na{stream=\"z\"} 7\nb{stream=\"z\"} inf\nc{mode=\"m\"} 1\n";
        assert_eq!(
            without_stream_names(page),
            "# TYPE a gauge\na 7\nb inf\nc{mode=\"m\"} 1\n"
        );
    }
}
