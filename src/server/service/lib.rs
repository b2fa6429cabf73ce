//! The client-facing operations of a node, independent of any protocol.
//!
//! A frontend gets a [`RequestContext`] for each request from [`Service::authenticate`], calls one of the handlers in
//! [`Service`], and translates the result. The handlers share three components: `Admission` decides whether the node
//! accepts a request and the caller has the [`Permission`] for it, `StreamResolver` looks up its stream, and `Topology`
//! provides the leader hints for the response.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod access;
mod admin;
mod admission;
pub use admission::readers_share;
mod audit;
mod clients;
mod consume;
mod copy_id;
mod error;
pub mod events;
mod fencing_epoch;
pub mod grpc_errors;
mod input;
pub mod kafka;
mod kv;
mod link_rights;
mod local_view;
mod namespace_quota;
pub mod nats_links;
mod outgoing;
mod overview;
mod publish;
mod read;
pub mod region_choice;
mod region_route;
mod resolver;
mod server_info;
mod spec_details;
mod stream_metrics;
mod stream_owner;
mod topology;
mod truncate;

use mainstem_broker as broker;
use mainstem_control as control;
use mainstem_core::{base, machine, wire};
use mainstem_protocol::model;
use mainstem_raft as raft;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use self::access::Gate;
use self::admission::{Admission, SessionKind, unless_drained};
use self::consume::directory::ConsumerDirectory;
use self::resolver::StreamResolver;
use self::topology::Topology;
use crate::base::alarms::Alarms;
use crate::base::budget::ByteBudget;
use crate::base::tasks::Tasks;
use crate::broker::Broker;
use crate::control::operations::Operations;
use crate::control::upgrade::Upgrades;

pub use self::access::{
    AuthenticationFailure, ConsumerTarget, Credentials, DenialCounts, Denials, NATS_CONFIG_KEY, Permission,
    PersonSession, RequestContext, SESSION_LIFETIME, Subjects, is_inbox,
};
pub use self::admin::access::AccessHandler;
pub use self::admin::backup::BackupHandler;
pub use self::admin::backup::import::{self, Imported, ImportedConsumer};
pub use self::admin::cluster::ClusterHandler;
pub use self::admin::integrity::IntegrityHandler;
pub use self::admin::mirrors::MirrorHandler;
pub use self::admin::quarantine::QuarantineHandler;
pub use self::admin::recovery::RecoveryHandler;
pub use self::admin::remotes::LinkHandler;
pub use self::admin::streams::StreamHandler;
pub use self::admin::upgrade::UpgradeHandler;
pub use self::admission::{SessionPermit, SessionStream, drained};
pub use self::audit::AuditLog;
pub use self::clients::{ClientConnection, ClientHandler, HeldMessages};
pub use self::consume::pull::{BoundConsumer, Puller};
pub use self::consume::{ConsumerHandler, ConsumerReconciler, DeadLetterHandler, DeliveryHandler};
pub use self::error::ServiceError;
pub use self::input::Input;
pub use self::kv::{BucketGeneration, KeyValueHandler};
pub use self::link_rights::LinkOperation;
pub use self::namespace_quota::NamespaceQuotas;
pub use self::outgoing::Frames;
pub use self::overview::*;
pub use self::publish::PublishHandler;
pub use self::publish::appender::{Append, Appender, Receipt};
pub use self::read::ReadHandler;
pub use self::read::ordered::{OrderedReader, require_one_shard};
pub use self::region_route::{RegionRoute, RouteTarget, Usage};
pub use self::stream_metrics::{ConsumerSample, StreamMetricsHandler, StreamSample, StreamsSample};
pub use self::topology::NodeInfo;
pub use self::truncate::{VALUE_BYTES, truncate_message};
pub use crate::broker::read::reader::Codecs;
pub use crate::control::view::{RemoteStream, StreamView};
pub use mainstem_oauth::{Attempt as LoginAttempt, OAuthError};

/// The rules by which a shard is backed up and restored. They perform no I/O themselves, so tests can run them against the
/// state machines.
pub mod copying {
    pub use crate::admin::backup::export::{Export, ExportSource};
    pub use crate::admin::backup::piece::{PieceError, Planner, Step, encode_piece};
    pub use crate::admin::backup::recovery::{Recovered, Recovery};
}

/// Time that a client has to send the first frame of a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits on a node's sessions and responses.
pub struct ServiceLimits {
    pub sessions_max: usize,
    /// Memory for messages that were read for clients and not yet sent.
    pub read_memory: ByteBudget,
}

/// The operations that a node offers to its clients, with one handler per area.
pub struct Service {
    pub publish: Arc<PublishHandler>,
    pub read: Arc<ReadHandler>,
    pub kv: Arc<KeyValueHandler>,
    pub delivery: Arc<DeliveryHandler>,
    pub consumers: Arc<ConsumerHandler>,
    pub dead_letters: Arc<DeadLetterHandler>,
    pub streams: Arc<StreamHandler>,
    pub cluster: Arc<ClusterHandler>,
    pub clients: Arc<ClientHandler>,
    pub links: Arc<LinkHandler>,
    pub mirrors: Arc<MirrorHandler>,
    pub access: Arc<AccessHandler>,
    pub backups: Arc<BackupHandler>,
    pub upgrades: Arc<UpgradeHandler>,
    pub integrity: Arc<IntegrityHandler>,
    pub quarantine: Arc<QuarantineHandler>,
    pub recovery: Arc<RecoveryHandler>,
    pub overview: Arc<OverviewHandler>,
    pub stream_metrics: Arc<StreamMetricsHandler>,
    /// The node must run this and the next two components as background tasks.
    pub consumer_reconciler: Arc<ConsumerReconciler>,
    pub audit: Arc<AuditLog>,
    pub namespace_quota: Arc<NamespaceQuotas>,
    gate: Arc<Gate>,
    broker: Arc<Broker>,
    admission: Arc<Admission>,
    topology: Arc<Topology>,
}

impl Service {
    /// Creates the handlers. Sessions run in `tasks`, and ask their clients to disconnect when `draining` becomes `true`.
    #[expect(
        clippy::too_many_arguments,
        reason = "the node calls it once, with every lower layer"
    )]
    pub fn new(
        broker: Arc<Broker>,
        operations: Arc<Operations>,
        alarms: Alarms,
        tasks: Tasks,
        draining: watch::Receiver<bool>,
        limits: ServiceLimits,
        node_info: NodeInfo,
        upgrades: Arc<Upgrades>,
    ) -> Arc<Self> {
        let control = operations.control().clone();
        let admission = Arc::new(Admission::new(broker.clock().clone(), alarms, tasks, draining, limits));
        let gate = Gate::new(control.clone(), broker.clock().clone(), node_info.session_secret);
        let denials = gate.denials.clone();
        let audit = AuditLog::new(
            broker.clone(),
            control.clone(),
            denials.clone(),
            node_info.node_name.clone(),
        );
        let namespace_quota = NamespaceQuotas::new(operations.clone());
        let topology = Arc::new(Topology {
            broker: broker.clone(),
            node_info,
        });
        let resolver = Arc::new(StreamResolver {
            broker: broker.clone(),
            control: control.clone(),
            operations: operations.clone(),
        });
        let directory = Arc::new(ConsumerDirectory {
            broker: broker.clone(),
            resolver: resolver.clone(),
            copies: Default::default(),
        });
        let streams = Arc::new(StreamHandler {
            directory: directory.clone(),
            broker: broker.clone(),
            control: control.clone(),
            operations: operations.clone(),
            admission: admission.clone(),
            resolver: resolver.clone(),
            audit: audit.clone(),
        });
        let publish = Arc::new(PublishHandler {
            broker: broker.clone(),
            control: control.clone(),
            admission: admission.clone(),
            resolver: resolver.clone(),
            topology: topology.clone(),
            claims: Arc::default(),
            namespace_quota: namespace_quota.clone(),
        });
        let read = Arc::new(ReadHandler {
            broker: broker.clone(),
            admission: admission.clone(),
            resolver: resolver.clone(),
            topology: topology.clone(),
        });
        let tier = broker::tier::Tier::start(broker.clone(), control.clone());
        Arc::new(Self {
            kv: KeyValueHandler::new(publish.clone(), read.clone(), streams.clone()),
            publish,
            read,
            delivery: Arc::new(DeliveryHandler {
                broker: broker.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                topology: topology.clone(),
                directory: directory.clone(),
                audit: audit.clone(),
            }),
            consumers: Arc::new(ConsumerHandler {
                broker: broker.clone(),
                control: control.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                directory: directory.clone(),
                audit: audit.clone(),
            }),
            dead_letters: Arc::new(DeadLetterHandler {
                broker: broker.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                directory: directory.clone(),
                audit: audit.clone(),
            }),
            cluster: Arc::new(ClusterHandler {
                broker: broker.clone(),
                operations: operations.clone(),
                admission: admission.clone(),
                audit: audit.clone(),
            }),
            clients: ClientHandler::new(control.clone(), admission.clone(), audit.clone()),
            links: Arc::new(LinkHandler {
                operations: operations.clone(),
                admission: admission.clone(),
            }),
            mirrors: Arc::new(MirrorHandler {
                replication: admin::replication::SharedStatus::default(),
                broker: broker.clone(),
                control: control.clone(),
                operations: operations.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                streams: streams.clone(),
                directory: directory.clone(),
            }),
            consumer_reconciler: Arc::new(ConsumerReconciler {
                broker: broker.clone(),
                directory: directory.clone(),
            }),
            access: AccessHandler::new(operations.clone(), admission.clone(), namespace_quota.clone(), &denials),
            integrity: Arc::new(IntegrityHandler {
                tier: tier.clone(),
                control: control.clone(),
                admission: admission.clone(),
                audit: audit.clone(),
            }),
            quarantine: Arc::new(QuarantineHandler {
                control: control.clone(),
                admission: admission.clone(),
                audit: audit.clone(),
            }),
            recovery: Arc::new(RecoveryHandler {
                operations: operations.clone(),
                tier: tier.clone(),
                admission: admission.clone(),
            }),
            backups: Arc::new(BackupHandler {
                broker: broker.clone(),
                control: control.clone(),
                admission: admission.clone(),
                streams: streams.clone(),
                directory: directory.clone(),
                namespace_quota: namespace_quota.clone(),
                topology: topology.clone(),
                tier,
                audit: audit.clone(),
                proposed_tails: Default::default(),
            }),
            upgrades: Arc::new(UpgradeHandler {
                upgrades,
                admission: admission.clone(),
                streams: streams.clone(),
            }),
            overview: OverviewHandler::new(operations.clone(), admission.clone()),
            stream_metrics: Arc::new(StreamMetricsHandler::new(broker.clone())),
            audit,
            namespace_quota,
            gate,
            streams,
            broker,
            admission,
            topology,
        })
    }

    /// Rejects a request that is meant for another cluster. A node that has not joined a cluster yet accepts the request,
    /// and the operation then fails with its own error.
    pub fn check_cluster_id(&self, headers: &http::HeaderMap) -> Result<(), ServiceError> {
        use crate::wire::{CLUSTER_ID_HEADER, KNOWN_CLUSTERS_HEADER};

        let [expected, known] =
            [CLUSTER_ID_HEADER, KNOWN_CLUSTERS_HEADER].map(|name| Some(headers.get(name)?.as_bytes()));
        match self.broker.view().name_if_unintended(expected, known) {
            Some(own) => Err(ServiceError::other_cluster(&own)),
            None => Ok(()),
        }
    }
}
