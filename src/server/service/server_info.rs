//! Information about the server and the features that it supports.

use crate::model::limits::LIMITS;
use crate::wire::{JETSTREAM_SETTINGS, LINKED_CLUSTERS, VERSION_2, VERSION_3, option_features, v1};
use crate::{Permission, RequestContext, Service, ServiceError};

impl Service {
    pub fn server_info(&self, context: &RequestContext) -> Result<v1::GetServerInfoResponse, ServiceError> {
        context.require(Permission::Connect)?;
        let cluster = self.broker.view().cluster().unwrap_or_default();
        let node = &self.topology.node_info;
        Ok(v1::GetServerInfoResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: cluster.cluster_name,
            cluster_id: cluster.cluster_id,
            node_id: node.node_id,
            node_name: node.node_name.clone(),
            incarnation: node.incarnation,
            started_us: node.started_us,
            time_us: self.broker.clock().now_us(),
            features: FEATURES
                .iter()
                .map(|f| (*f).to_owned())
                .chain(option_features())
                .collect(),
            limits: LIMITS.iter().map(|l| (l.name.to_owned(), l.value)).collect(),
            alarms: self.admission.alarms.names().into_iter().map(str::to_owned).collect(),
            nodes: self.topology.nodes(),
            cluster_version: cluster.cluster_version.max(1),
            catalog_problem: self
                .streams
                .control
                .lost_quorum()
                .map(|error| error.to_string())
                .unwrap_or_default(),
        })
    }
}

/// Features that a client may use.
const FEATURES: &[&str] = &[
    "publish",
    "publish-session",
    "get",
    "fetch",
    "read-session",
    "streams",
    "purge-by-subject",
    "undelete",
    "cluster",
    "local-reads",
    "leader-hints",
    "consumers",
    "decoded-sessions",
    "key-value",
    "access-control",
    LINKED_CLUSTERS,
    VERSION_2,
    VERSION_3,
    JETSTREAM_SETTINGS,
];
