//! The client-facing operations of a node, independent of any protocol.
//!
//! A frontend builds a [`RequestContext`] for each request, calls one of the handlers in [`Service`], and translates the
//! result. The handlers share three components: `Admission` decides whether the node accepts a request,
//! `StreamResolver` looks up its stream, and `Topology` provides the leader hints for the response.

mod admin;
mod admission;
mod consume;
mod context;
mod error;
mod input;
mod outgoing;
mod publish;
mod read;
mod resolver;
mod server_info;
mod topology;
mod truncate;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use self::admission::{Admission, SessionKind, unless_drained};
use self::consume::directory::ConsumerDirectory;
use self::resolver::StreamResolver;
use self::topology::Topology;
use crate::base::alarms::Alarms;
use crate::base::budget::ByteBudget;
use crate::base::tasks::Tasks;
use crate::broker::Broker;
use crate::control::operations::Operations;

pub use self::admin::cluster::ClusterHandler;
pub use self::admin::mirrors::MirrorHandler;
pub use self::admin::remotes::LinkHandler;
pub use self::admin::streams::StreamHandler;
pub use self::admission::{SessionPermit, SessionStream, drained};
pub use self::consume::{ConsumerHandler, ConsumerReconciler, DeadLetterHandler, DeliveryHandler};
pub use self::context::RequestContext;
pub use self::error::ServiceError;
pub use self::input::Input;
pub use self::outgoing::Frames;
pub use self::publish::PublishHandler;
pub use self::read::ReadHandler;
pub use self::topology::NodeInfo;
pub use self::truncate::{VALUE_BYTES, truncate_message};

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
    pub delivery: Arc<DeliveryHandler>,
    pub consumers: Arc<ConsumerHandler>,
    pub dead_letters: Arc<DeadLetterHandler>,
    pub streams: Arc<StreamHandler>,
    pub cluster: Arc<ClusterHandler>,
    pub links: Arc<LinkHandler>,
    pub mirrors: Arc<MirrorHandler>,
    /// The node must run this reconciler as a background task.
    pub consumer_reconciler: Arc<ConsumerReconciler>,
    broker: Arc<Broker>,
    admission: Arc<Admission>,
    topology: Arc<Topology>,
}

impl Service {
    /// Creates the handlers. Sessions run in `tasks`, and ask their clients to disconnect when `draining` becomes `true`.
    pub fn new(
        broker: Arc<Broker>,
        operations: Arc<Operations>,
        alarms: Alarms,
        tasks: Tasks,
        draining: watch::Receiver<bool>,
        limits: ServiceLimits,
        node_info: NodeInfo,
    ) -> Arc<Self> {
        let control = operations.control().clone();
        let admission = Arc::new(Admission::new(broker.clock().clone(), alarms, tasks, draining, limits));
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
        });
        let streams = Arc::new(StreamHandler {
            broker: broker.clone(),
            control: control.clone(),
            operations: operations.clone(),
            admission: admission.clone(),
            resolver: resolver.clone(),
        });
        Arc::new(Self {
            publish: Arc::new(PublishHandler {
                broker: broker.clone(),
                control: control.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                topology: topology.clone(),
                claims: Arc::default(),
            }),
            read: Arc::new(ReadHandler {
                broker: broker.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                topology: topology.clone(),
            }),
            delivery: Arc::new(DeliveryHandler {
                broker: broker.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                topology: topology.clone(),
                directory: directory.clone(),
            }),
            consumers: Arc::new(ConsumerHandler {
                broker: broker.clone(),
                control: control.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                directory: directory.clone(),
            }),
            dead_letters: Arc::new(DeadLetterHandler {
                broker: broker.clone(),
                admission: admission.clone(),
                directory: directory.clone(),
            }),
            cluster: Arc::new(ClusterHandler {
                broker: broker.clone(),
                operations: operations.clone(),
                admission: admission.clone(),
            }),
            links: Arc::new(LinkHandler {
                operations: operations.clone(),
                admission: admission.clone(),
            }),
            mirrors: Arc::new(MirrorHandler {
                broker: broker.clone(),
                control: control.clone(),
                operations: operations.clone(),
                admission: admission.clone(),
                resolver: resolver.clone(),
                topology: topology.clone(),
                streams: streams.clone(),
                directory: directory.clone(),
            }),
            consumer_reconciler: Arc::new(ConsumerReconciler {
                broker: broker.clone(),
                directory: directory.clone(),
            }),
            streams,
            broker,
            admission,
            topology,
        })
    }

    /// Rejects a request if the client expects a different cluster ID than this node's. A node that has not joined a
    /// cluster yet accepts the request, and the operation then fails with its own error.
    pub fn check_cluster_id(&self, expected: &[u8]) -> Result<(), ServiceError> {
        match self.broker.view().cluster() {
            Some(own) if own.cluster_id.as_bytes() != expected => Err(ServiceError::other_cluster(&own.cluster_name)),
            Some(_) | None => Ok(()),
        }
    }
}
