//! Decides when a cluster activates a new cluster version. Until then, every node can return to its previous binary.
//!
//! An upgrade is in progress while the previous binary may still apply the catalog's log, so none of its state is in the
//! catalog. Each node stores the latest hold or release in a file, and nodes exchange their state directly. Automatic
//! activation needs a response from every node, so it cannot miss a hold that any node has stored.
//!
//! Each node measures the upgrade delay with its monotonic clock, so that a clock jump cannot end an upgrade early.

mod survey;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use rand::seq::IteratorRandom as _;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::survey::{Response, Survey};
use super::{AdminError, Control, Origin, version};
use crate::base::RetryClass;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::base::metric_names as names;
use crate::base::reason::{self, Reason};
use crate::machine::{CLUSTER_VERSION, MetaOutcome};
use crate::model::{GroupId, NodeId, micros};
use crate::raft::transport::{CallFailure, PeerMethod, PeerService};
use crate::storage::UpgradeHold;
use crate::wire::spec::DEFAULT_NAMESPACE;
use crate::wire::{internal as pb, v1};
use pb::meta_command::Op;

/// Interval at which a node shares its hold, and at which the catalog leader checks whether activation is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time to wait for the status of one node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes that are asked for their status concurrently.
const CONCURRENT_CALLS_MAX: usize = 64;
/// Number of consecutive checks after which a node withdraws a version that an interrupted activation left in its
/// record. An activation that is still running finishes well before that.
const WITHDRAW_AFTER_CHECKS: u32 = 3;

/// The settings of a node that concern upgrades.
#[derive(Debug, Clone)]
pub struct UpgradeOptions {
    /// The data directory.
    pub dir: PathBuf,
    /// The software version, with its commit if that is known.
    pub binary_version: String,
    /// How long this node must have been running before a version is activated automatically.
    pub delay: Duration,
}

/// The failure of a request to hold, release or finish an upgrade.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error(
        "the upgrade cannot be finished until every node runs the new binary and responds: {}; nothing was changed",
        .nodes.join(", ")
    )]
    NodesNotReady { nodes: Vec<String> },
    #[error(
        "a majority of the nodes must confirm the change, but these did not: {}; start or remove them, and repeat the \
         command",
        .nodes.join(", ")
    )]
    Unconfirmed { nodes: Vec<String> },
    #[error("cluster version {version} was activated before the hold took effect")]
    Activated { version: u32 },
    #[error("cannot write the file upgrade-hold in this node's data directory: {0}")]
    Store(std::io::Error),
    #[error(transparent)]
    Catalog(#[from] AdminError),
}

impl UpgradeError {
    pub fn reason(&self) -> Reason {
        match self {
            UpgradeError::NodesNotReady { .. } | UpgradeError::Activated { .. } => reason::UPGRADE_BLOCKED,
            UpgradeError::Unconfirmed { .. } => reason::OUTCOME_UNKNOWN,
            UpgradeError::Store(_) => reason::NOT_READY,
            UpgradeError::Catalog(error) => error.reason(),
        }
    }
}

/// Holds, releases and finishes upgrades. Any node can serve these operations.
pub struct Upgrades {
    control: Arc<Control>,
    options: UpgradeOptions,
    /// The delay is measured with the monotonic clock, so that a wrong wall clock cannot end an upgrade early.
    started: Instant,
    /// The contents of the hold file, or `None` if the file is unreadable.
    hold: Mutex<Option<UpgradeHold>>,
    /// Locked while this node activates a version.
    activation: Mutex<()>,
}

impl Upgrades {
    /// Loads this node's hold and starts responding to other nodes.
    pub fn new(control: Arc<Control>, options: UpgradeOptions) -> Arc<Self> {
        let hold = UpgradeHold::load(&options.dir).inspect_err(|error| {
            tracing::warn!(%error, "cannot read the upgrade hold, so the upgrade counts as held; see `mainstem cluster upgrade`");
        });
        let upgrades = Arc::new(Self {
            control,
            options,
            started: Instant::now(),
            hold: Mutex::new(hold.ok()),
            activation: Mutex::default(),
        });
        if let Some(peers) = &upgrades.control.local.peers {
            peers.serve_calls([PeerMethod::Upgrade], Arc::new(UpgradeService(upgrades.clone())));
        }
        upgrades
    }

    /// Returns the state of the upgrade and of every node.
    #[boxed]
    pub async fn status(&self) -> v1::Upgrade {
        let survey = self.survey().await;
        survey.to_proto(self.is_held().await, self.control.local.clock.now_us())
    }

    /// Keeps the active version until the hold is released or the upgrade is finished.
    #[boxed]
    pub async fn hold(&self, origin: Origin) -> Result<(), UpgradeError> {
        self.begin(origin, "upgrade.hold").await?;
        let held_version = self.decide(true).await?;
        self.control.catch_up().await?;
        match self.active() {
            version if version == held_version => Ok(()),
            version => Err(UpgradeError::Activated { version }),
        }
    }

    /// Releases the hold, so that the next version is activated once every node's delay has passed.
    #[boxed]
    pub async fn release(&self, origin: Origin) -> Result<(), UpgradeError> {
        self.begin(origin, "upgrade.release").await?;
        self.decide(false).await.map(drop)
    }

    /// Activates the highest version that all nodes support, and releases the hold. The streams in `one_replica`, each
    /// named as `NAMESPACE/NAME`, gain no replicas.
    #[boxed]
    pub async fn finish(&self, origin: Origin, one_replica: &[String]) -> Result<(), UpgradeError> {
        self.begin(origin, "upgrade.finish").await?;
        let one_replica = one_replica.iter().map(|name| self.id_of_single(name));
        let one_replica = one_replica.collect::<Result<Vec<_>, _>>()?;
        let survey = self.survey().await;
        if let Some(version) = survey.next_version() {
            let _activation = self.activation.lock().await;
            self.activate(&survey, version, one_replica).await?;
        } else if survey.newest_version() > survey.active {
            let nodes = survey.obstacles();
            return Err(UpgradeError::NodesNotReady { nodes });
        }
        // Activation ends the hold of the previous version.
        if survey.next_version().is_none() && self.is_held().await {
            self.decide(false).await?;
        }
        Ok(())
    }

    /// Returns the ID of a stream that is named as `NAMESPACE/NAME`. Fails unless the stream can keep one replica.
    fn id_of_single(&self, qualified: &str) -> Result<String, AdminError> {
        let (namespace, name) = qualified.split_once('/').unwrap_or((DEFAULT_NAMESPACE, qualified));
        let Some(stream) = self.control.view().stream(namespace, name) else {
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            return Err(AdminError::NotFound { namespace, name });
        };
        if stream.spec.replicas > 1 || stream.spec.target_replicas > 1 {
            return Err(AdminError::Invalid(format!(
                "stream {name:?} already has more replicas, or will gain them; use `mainstem stream edit --replicas 1`"
            )));
        }
        Ok(stream.id.to_string())
    }

    /// Shares the hold with other nodes, and activates the next version when it is due. Runs until cancelled.
    #[boxed]
    pub async fn run(self: Arc<Self>, token: CancellationToken) {
        if self.control.view().cluster().is_some() && self.active() < CLUSTER_VERSION {
            tracing::info!(
                active = self.active(),
                supported = CLUSTER_VERSION,
                "this binary supports a newer cluster version; see `mainstem cluster upgrade`"
            );
        }
        let checks = async {
            let mut raised_checks = 0;
            loop {
                self.check().await;
                raised_checks = if self.is_record_raised() { raised_checks + 1 } else { 0 };
                if raised_checks >= WITHDRAW_AFTER_CHECKS {
                    let op = Op::JoinNode(self.control.local.facts.registration(self.active()));
                    self.control.catalog.try_propose("withdrawing a version", op).await;
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        token.run_until_cancelled(checks).await;
    }

    /// Runs one round of [`run`](Self::run).
    #[boxed]
    pub async fn check(&self) {
        let (is_pending, is_held) = (self.active() < CLUSTER_VERSION, self.is_held().await);
        metrics::gauge!(names::CONTROL_UPGRADE_HELD_STATE).set(u8::from(is_held));
        let meta = self.control.local.groups.get(GroupId::META);
        if is_pending && meta.is_some_and(|meta| meta.is_leader()) {
            let survey = self.survey().await;
            // A hold that arrives after this check waits for the lock, and its sender then detects the activation.
            let _activation = self.activation.lock().await;
            if let Some(version) = survey.next_version()
                && survey.remaining_delay().is_zero()
                && !self.is_held().await
                && let Err(error) = self.activate(&survey, version, Vec::new()).await
            {
                tracing::info!(version, %error, "cannot activate the cluster version yet; retrying");
            }
        } else if is_pending || is_held {
            // Spread the hold to nodes that were offline, were upgraded later, or have joined since.
            let own = self.control.local.facts.node.get();
            let others = self.nodes().into_iter().filter(|node| node.node_id != own);
            let other = others.choose(&mut rand::rng());
            if let Some(other) = other {
                self.exchange(NodeId::new(other.node_id)).await;
            }
        }
    }

    fn active(&self) -> u32 {
        version::active(self.control.view())
    }

    fn nodes(&self) -> Vec<pb::NodeRecord> {
        let mut nodes = self.control.view().nodes();
        nodes.retain(|node| node.state() != pb::NodeState::Removed);
        nodes
    }

    /// Returns true if this node's record advertises a version that is not active.
    fn is_record_raised(&self) -> bool {
        let own = self.control.view().node(self.control.local.facts.node);
        own.is_some_and(|own| own.cluster_version_max > self.active())
    }

    /// Catches up with the catalog, and records an operator's request in the audit log if there is one.
    async fn begin(&self, origin: Origin, action: &str) -> Result<(), AdminError> {
        self.control.catch_up().await?;
        if !self.control.view().access().is_audited() {
            return Ok(());
        }
        let event = pb::AuditEvent {
            action: action.to_owned(),
            ..pb::AuditEvent::default()
        };
        self.propose(origin, Op::RecordAudit(pb::RecordAudit { events: vec![event] }))
            .await
    }

    async fn propose(&self, origin: Origin, op: Op) -> Result<(), AdminError> {
        if let MetaOutcome::Rejected(rejection) = self.control.catalog.propose_as(origin, op).await? {
            return Err(AdminError::Refused(rejection));
        }
        Ok(())
    }

    /// Activates a version with commands that the previous binary can apply. Each command names the start of the node that
    /// responded to the survey, so the catalog rejects the activation if that node has registered again since.
    async fn activate(&self, survey: &Survey, version: u32, one_replica: Vec<String>) -> Result<(), AdminError> {
        for node in survey.registrations() {
            let raised = pb::JoinNode {
                cluster_version_max: version,
                ..node.clone()
            };
            self.propose(Origin::default(), Op::JoinNode(raised)).await?;
        }
        let set = Op::SetClusterVersion(pb::SetClusterVersion { version, one_replica });
        self.propose(Origin::default(), set).await?;
        tracing::info!(version, "activated a new cluster version");
        Ok(())
    }

    /// Stores a hold or a release on a majority of the nodes. Returns the cluster version that it applies to.
    async fn decide(&self, held: bool) -> Result<u32, UpgradeError> {
        // Learn the latest decision, so that the new one supersedes it. The time orders decisions that no responding
        // node has stored.
        let cluster_version = self.survey().await.active;
        let after_latest = self.latest().await.sequence.saturating_add(1);
        let decision = UpgradeHold {
            cluster_version,
            sequence: after_latest.max(self.control.local.clock.now_us()),
            held,
        };
        self.adopt(decision).await.map_err(UpgradeError::Store)?;
        drop(self.activation.lock().await);
        let survey = self.survey().await;
        let nodes = survey.unconfirmed(decision);
        if nodes.len() * 2 >= survey.nodes.len() {
            return Err(UpgradeError::Unconfirmed { nodes });
        }
        Ok(cluster_version)
    }

    /// Returns the latest decision that this node knows.
    async fn latest(&self) -> UpgradeHold {
        self.or_held(*self.hold.lock().await)
    }

    /// Substitutes a hold for an unreadable file. Any stored decision about the active version supersedes that hold.
    fn or_held(&self, stored: Option<UpgradeHold>) -> UpgradeHold {
        stored.unwrap_or_else(|| UpgradeHold {
            cluster_version: self.active(),
            sequence: 0,
            held: true,
        })
    }

    async fn is_held(&self) -> bool {
        let latest = self.latest().await;
        latest.held && latest.cluster_version >= self.active()
    }

    /// Stores a decision, unless this node knows a later one.
    async fn adopt(&self, decision: UpgradeHold) -> std::io::Result<()> {
        let mut stored = self.hold.lock().await;
        if decision <= self.or_held(*stored) {
            return Ok(());
        }
        let dir = self.options.dir.clone();
        run_blocking(move || decision.store(&dir)).await??;
        *stored = Some(decision);
        let cluster_version = decision.cluster_version;
        tracing::info!(
            cluster_version,
            held = decision.held,
            "stored an upgrade hold or release"
        );
        Ok(())
    }

    async fn own_status(&self) -> pb::UpgradeStatus {
        pb::UpgradeStatus {
            node: Some(self.control.local.facts.join_node()),
            binary_version: self.options.binary_version.clone(),
            remaining_delay_us: micros(self.options.delay.saturating_sub(self.started.elapsed())),
            hold: Some(survey::hold_to_pb(self.latest().await)),
        }
    }

    /// Exchanges the latest decision with every node, and collects their status.
    async fn survey(&self) -> Survey {
        let active = self.active();
        let calls = stream::iter(self.nodes()).map(|node| async move {
            let response = self.exchange(NodeId::new(node.node_id)).await;
            (node, response)
        });
        let nodes = calls.buffered(CONCURRENT_CALLS_MAX).collect().await;
        Survey { active, nodes }
    }

    /// Sends this node's latest decision to another node, and adopts that node's decision if it is later.
    async fn exchange(&self, node: NodeId) -> Response {
        let Some(peers) = self.control.local.peers_for(node) else {
            return Response::Status(Box::new(self.own_status().await));
        };
        let call = survey::hold_to_pb(self.latest().await).encode_to_vec();
        let status = match peers.call(node, PeerMethod::Upgrade, call.into(), STATUS_TIMEOUT).await {
            Ok(bytes) => pb::UpgradeStatus::decode(bytes).ok(),
            Err(_) => None,
        };
        let Some(status) = status else {
            return Response::Missing;
        };
        // Discard the response if its hold cannot be stored, because activation would otherwise ignore that hold.
        if let Err(error) = self.adopt(survey::hold_of(&status)).await {
            tracing::warn!(%error, "cannot store an upgrade hold or release");
            return Response::Missing;
        }
        Response::Status(Box::new(status))
    }
}

/// Responds to the status requests of other nodes.
struct UpgradeService(Arc<Upgrades>);

impl PeerService for UpgradeService {
    fn call(
        &self,
        _from: NodeId,
        _method: PeerMethod,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CallFailure>> {
        let upgrades = self.0.clone();
        // The retry class `CannotWork` would make a migration take this node for an older binary.
        let failure = |message: String| CallFailure {
            message,
            retry: RetryClass::DidNotHappen,
        };
        async move {
            let decision = pb::UpgradeDecision::decode(payload).map_err(|error| failure(error.to_string()))?;
            let adopted = upgrades.adopt(survey::hold_from_pb(decision)).await;
            adopted.map_err(|error| failure(error.to_string()))?;
            // Wait for an activation that started before the decision arrived.
            drop(upgrades.activation.lock().await);
            Ok(upgrades.own_status().await.encode_to_vec().into())
        }
        .boxed()
    }
}
