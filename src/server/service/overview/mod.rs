//! A snapshot of the whole cluster that all viewers of a node share.
//!
//! One task collects a snapshot every two seconds while there are viewers, so the load on the cluster does not depend
//! on their number. Callers never get the snapshot itself, only an [`Overview`] that filters it by their permissions.
//!
//! Without viewers, it collects one every 30 seconds for the history. Each collection sends one report request to every
//! node. The reports come from memory, so they need no read barrier, scan or quorum.

mod series;
mod snapshot;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;

pub use self::series::{HISTORY, Series, Timeline};
pub use self::snapshot::{Availability, ClusterOverview, ConsumerOverview, Replication, ShardOverview, StreamOverview};

use self::snapshot::Snapshot;
use super::admission::{Admission, unless_drained};
use super::{ConsumerTarget, Permission, RequestContext, ServiceError, Subjects};
use crate::base::reason;
use crate::control::operations::Operations;
use crate::control::view::View;
use crate::machine::meta::Resource;
use crate::model::NodeId;
use crate::wire::access::name_in_grants;
use crate::wire::v1::Action;

const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between collections after changes. Rates over a shorter time would be too noisy.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Time that a collection waits for other nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// Collection stops after this time without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// A request waits for the next collection if the snapshot is older than this.
const AGE_LIMIT: Duration = Duration::from_millis(3_500);
/// Maximum time that a request waits for a collection. It then gets the previous snapshot.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// With more streams, a collection is too expensive to run without viewers.
const UNATTENDED_STREAMS_MAX: usize = 5_000;

/// Provides overviews of the cluster.
pub struct OverviewHandler {
    operations: Arc<Operations>,
    admission: Arc<Admission>,
    latest: watch::Sender<Option<Arc<Snapshot>>>,
    /// The time of the last request. `None` while the collecting task is not running.
    requested: Mutex<Option<Instant>>,
    changed: Notify,
    /// Keeps the samples in the order of their times.
    collecting: tokio::sync::Mutex<()>,
}

/// The names of a node and its cluster. They are empty until the node has received the catalog.
#[derive(Debug, Clone)]
pub struct NodeLabel {
    pub cluster: String,
    pub cluster_id: String,
    pub node: String,
    pub node_id: NodeId,
}

impl OverviewHandler {
    pub(super) fn new(operations: Arc<Operations>, admission: Arc<Admission>) -> Arc<Self> {
        Arc::new(Self {
            operations,
            admission,
            latest: watch::Sender::new(None),
            requested: Mutex::new(None),
            changed: Notify::new(),
            collecting: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the names of this node and its cluster.
    pub fn label(&self) -> NodeLabel {
        let (view, node_id) = (self.operations.control().view(), self.operations.node());
        let cluster = view.cluster().unwrap_or_default();
        NodeLabel {
            cluster: cluster.cluster_name,
            cluster_id: cluster.cluster_id,
            node: view.node(node_id).map(|node| node.name).unwrap_or_default(),
            node_id,
        }
    }

    /// Returns the caller's view of the latest snapshot. Works while nodes are down and without any quorum.
    pub async fn get(self: &Arc<Self>, context: &RequestContext) -> Result<Overview, ServiceError> {
        self.admission.ensure_accepting(context, Permission::Connect)?;
        self.wait_for(|snapshot| snapshot.finished.elapsed() < AGE_LIMIT).await;
        let snapshot = self.latest.borrow().clone();
        let missing = || ServiceError::new(reason::NOT_READY, "the cluster's state has not been collected yet");
        Ok(Overview {
            snapshot: snapshot.ok_or_else(missing)?,
            context: context.clone(),
            view: self.operations.control().view().clone(),
        })
    }

    /// Collects a snapshot early and waits for it, so that a viewer sees the change that it has just made.
    pub async fn refresh(self: &Arc<Self>) {
        let now = Instant::now();
        self.changed.notify_one();
        self.wait_for(|snapshot| snapshot.started >= now).await;
    }

    async fn wait_for(self: &Arc<Self>, is_recent: impl Fn(&Snapshot) -> bool) {
        let was_idle = self.requested.lock().replace(Instant::now()).is_none();
        if was_idle {
            self.admission.tasks.spawn("overview", self.clone().run());
        }
        let mut latest = self.latest.subscribe();
        let is_recent = |latest: &Option<Arc<Snapshot>>| latest.as_deref().is_some_and(&is_recent);
        let collected = async { latest.wait_for(is_recent).await.is_ok() };
        let _ = tokio::time::timeout(WAIT_TIMEOUT, collected).await;
    }

    async fn run(self: Arc<Self>) {
        let stop = self.admission.tasks.token();
        let collect = stop.run_until_cancelled(self.collect_until_idle());
        unless_drained(&self.admission.draining, collect).await;
    }

    async fn collect_until_idle(&self) {
        let mut ticks = tokio::time::interval(COLLECT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.changed.notified() => ticks.reset(),
            }
            let idle = self.requested.lock().take_if(|time| time.elapsed() > IDLE_TIMEOUT);
            if idle.is_some() {
                return;
            }
            let next = tokio::time::Instant::now() + REFRESH_INTERVAL;
            self.collect().await;
            tokio::time::sleep_until(next).await;
        }
    }

    /// Collects at a low rate while there are no viewers, so that the charts show the time before an incident.
    pub async fn record_history(self: Arc<Self>) {
        loop {
            tokio::time::sleep(series::HISTORY_INTERVAL).await;
            let is_idle = self.requested.lock().is_none();
            if is_idle && self.operations.control().view().live_streams() <= UNATTENDED_STREAMS_MAX {
                self.collect().await;
            }
        }
    }

    async fn collect(&self) {
        let _collecting = self.collecting.lock().await;
        let started = Instant::now();
        let survey = self.operations.survey(NODE_TIMEOUT).await;
        let previous = self.latest.borrow().clone();
        let snapshot = Snapshot::new(survey, started, previous.as_deref());
        self.latest.send_replace(Some(Arc::new(snapshot)));
    }
}

/// The part of a snapshot that one caller may see. It applies the same rules as the corresponding requests.
pub struct Overview {
    snapshot: Arc<Snapshot>,
    context: RequestContext,
    view: Arc<View>,
}

impl Overview {
    /// Returns when the snapshot was collected, by this node's clock.
    pub fn time_us(&self) -> u64 {
        self.snapshot.time_us
    }

    pub fn age(&self) -> Duration {
        self.snapshot.finished.elapsed()
    }

    pub fn timeline(&self) -> &Timeline {
        &self.snapshot.timeline
    }

    /// Returns the nodes, problems and links.
    pub fn cluster(&self) -> Result<&ClusterOverview, ServiceError> {
        // Opening a page is not counted as a denial, or the access report would suggest a grant on all streams.
        if !self.context.allows(Permission::OBSERVE_CLUSTER) {
            let user = self.context.user();
            let message = format!("user {user:?} may not observe the cluster; that needs the role `observer`");
            return Err(ServiceError::new(reason::PERMISSION_DENIED, message));
        }
        Ok(&self.snapshot.cluster)
    }

    /// Returns the visible streams, sorted by namespace and name.
    pub fn streams(&self) -> Vec<&StreamOverview> {
        let streams = self.snapshot.streams.iter().map(Arc::as_ref);
        let is_visible = |stream: &&StreamOverview| {
            let spec = &stream.view.spec;
            self.context.allows(Permission::visible(&spec.namespace, &spec.name))
        };
        streams.filter(is_visible).collect()
    }

    /// Returns one stream. A stream that was created after the snapshot is returned without statistics.
    pub fn stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamOverview>, ServiceError> {
        // Check first, so that the updates of an open page are not counted as denials in a watched cluster.
        let permission = Permission::visible(namespace, name);
        if !self.context.allows(permission) {
            self.context.require(permission)?;
        }
        let Some(view) = self.view.stream(namespace, name) else {
            let message = format!("namespace {namespace:?} has no stream {name:?}");
            return Err(ServiceError::new(reason::STREAM_NOT_FOUND, message));
        };
        let surveyed = self.snapshot.stream(&view).cloned();
        Ok(surveyed.unwrap_or_else(|| Arc::new(StreamOverview::unsurveyed(view))))
    }

    /// Returns the visible consumers of a stream, sorted by name.
    pub fn consumers<'a>(&self, stream: &'a StreamOverview) -> Vec<&'a ConsumerOverview> {
        let spec = &stream.view.spec;
        let is_visible = |consumer: &&ConsumerOverview| {
            let (name, filters) = (
                name_in_grants(&consumer.name, &consumer.kafka_group),
                &consumer.filters[..],
            );
            self.context
                .may_see_consumer(&spec.namespace, &spec.name, ConsumerTarget { name, filters })
        };
        stream.consumers.iter().filter(is_visible).collect()
    }

    /// Returns the progress of a stream's mirroring and sources, if the caller may observe the stream.
    pub fn replication<'a>(&self, stream: &'a StreamOverview) -> Option<&'a Replication> {
        self.allows(Action::Observe, stream).then_some(&stream.replication)
    }

    /// Returns the filters to which the caller's grants limit `action` on a stream. The list is empty if the caller is
    /// not limited to some subjects, or has no grant on any of them.
    pub fn subject_limits(&self, action: Action, stream: &StreamOverview) -> Vec<String> {
        let (namespace, name) = (stream.view.spec.namespace.as_str(), stream.view.spec.name.as_str());
        let is_unlimited = self
            .context
            .allows(Permission::on(action, namespace, name, Subjects::All));
        let access = self.view.access();
        let Some(user) = self.context.account(&access).filter(|_| !is_unlimited) else {
            return Vec::new();
        };
        let mut limits = BTreeSet::new();
        for grant in user.grants(&access, action, Resource::Stream(namespace, name)) {
            let own = stream.view.subjects.filters();
            let relevant = grant
                .subjects
                .iter()
                .filter(|granted| own.iter().any(|own| own.overlaps(granted)));
            limits.extend(relevant.map(|granted| granted.as_str().to_owned()));
        }
        limits.into_iter().collect()
    }

    /// Returns true if the caller may perform `action` on at least one subject of the stream. For `consume`, one
    /// consumer is enough.
    pub fn allows(&self, action: Action, stream: &StreamOverview) -> bool {
        let spec = &stream.view.spec;
        let permission = Permission::stream(action, &spec.namespace, &spec.name);
        if action == Action::Consume {
            self.context.allows(permission.for_any_consumer())
        } else {
            self.context.allows(permission)
        }
    }
}
