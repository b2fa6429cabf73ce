//! The control plane: access to the catalog (the metadata Raft group, `GroupId::META`), this node's in-memory copy of
//! the catalog, and the background tasks that make the node and the cluster match the catalog.
//!
//! [`Control`] owns these components and starts them. `Catalog` sends proposals and read barriers to the catalog
//! leader, and [`StreamAdmin`] uses `Catalog` to implement stream operations. The `executor` and `reconcile` modules
//! run in the background.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

pub mod access;
mod audit_stream;
mod backups;
mod catalog;
mod clocks;
mod current_rules;
pub mod directory;
mod error;
mod eviction;
mod executor;
mod existing_mirror;
pub mod failover;
mod hints;
mod inherited;
pub mod integrity;
mod leader_log;
mod local;
pub mod membership;
mod migration;
pub mod mirrors;
pub mod mode_limits;
pub mod node_calls;
pub mod operations;
mod origin;
mod orphaned_mirror;
mod peer_service;
pub mod placement;
pub mod quarantine;
mod reconcile;
pub mod recovery;
pub mod region;
mod remotes;
mod replicas;
pub mod reports;
mod rescue;
mod start;
mod streams;
pub mod successor;
pub mod upgrade;
mod version;
pub mod view;

use mainstem_core::{base, machine, wire};
use mainstem_protocol::model;
use mainstem_raft as raft;
use mainstem_storage as storage;

use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
pub use error::AdminError;
use error::unexpected_response;
use executor::{GroupTasks, PingHandler};
pub use hints::HintsKeeper;
use local::LocalNode;
pub use origin::Origin;
pub use remotes::RemoteAdmin;
pub use start::{MetaStart, NodeIdentity};
pub use streams::{GRACE_DEFAULT_US, PurgeUpto, StreamAdmin};
use view::View;

/// The control plane of a node.
pub struct Control {
    local: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    streams: StreamAdmin,
    access: Arc<access::AccessAdmin>,
    group_tasks: Arc<GroupTasks>,
    pings: PingHandler,
}

impl Control {
    /// Returns this node's in-memory copy of the catalog.
    pub fn view(&self) -> &Arc<View> {
        &self.local.view
    }

    /// Returns the API for administering streams and mirrors.
    pub fn streams(&self) -> &StreamAdmin {
        &self.streams
    }

    /// Returns the API for administering users, roles and quotas.
    pub fn access(&self) -> &Arc<access::AccessAdmin> {
        &self.access
    }

    /// Returns the API for administering links to other clusters.
    pub fn remotes(&self) -> RemoteAdmin<'_> {
        RemoteAdmin::new(&self.local.view, &self.catalog)
    }

    /// Waits until this node's copy of the catalog includes everything that was committed before the call.
    pub async fn catch_up(&self) -> Result<(), AdminError> {
        self.catalog.barrier().await
    }

    /// Returns an error if this node's connections do not reach a quorum of the catalog.
    pub fn lost_quorum(&self) -> Option<AdminError> {
        self.catalog.lost_quorum()
    }

    /// Returns true if this node leads the catalog with a live quorum. Always true on a standalone node.
    pub fn leads_meta(&self) -> bool {
        self.catalog.leads_meta()
    }

    /// Returns true if this node has lost contact with the catalog leader.
    pub fn is_partitioned(&self) -> bool {
        self.local.is_partitioned()
    }

    /// Returns true if this node belongs to a cluster, and has had no recent contact with a catalog leader. Unlike
    /// [`is_partitioned`](Self::is_partitioned), this includes a node that has had none since it started.
    pub fn is_cut_off(&self) -> bool {
        /// Longer than an election.
        const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
        self.local.peers.is_some() && self.local.has_catalog_contact(TIMEOUT) != Some(true)
    }

    /// Prepares for shutdown by transferring leadership of every Raft group that this node leads. Returns the number of
    /// groups that it still leads after `timeout`.
    pub async fn transfer_all_leadership(&self, timeout: Duration) -> usize {
        self.local.transfer_all_leadership(timeout).await
    }
}
