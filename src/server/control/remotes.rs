//! Catalog operations on links to other clusters.

use super::Origin;
use super::catalog::Catalog;
use super::operations::{OperationError, outcome_error};
use super::region::ConfiguredLink;
use super::view::View;
use crate::machine::MetaOutcome;
use crate::wire::internal as pb;
use crate::wire::internal::meta_command::Op;

/// Changes the catalog's links to other clusters.
pub struct RemoteAdmin<'a> {
    view: &'a View,
    catalog: &'a Catalog,
}

impl<'a> RemoteAdmin<'a> {
    pub(super) fn new(view: &'a View, catalog: &'a Catalog) -> Self {
        Self { view, catalog }
    }

    /// Proposes a change to the links.
    pub(super) async fn change(&self, origin: Origin, op: Op) -> Result<pb::ClusterRecord, OperationError> {
        let outcome = self.catalog.propose_as(origin, op).await?;
        if let MetaOutcome::ClusterChanged(cluster) = &outcome {
            return Ok(pb::ClusterRecord::clone(cluster));
        }
        Err(outcome_error(outcome))
    }

    /// Adds a link from this node's configuration, unless it has been added before.
    pub async fn add_configured(&self, link: ConfiguredLink) -> Result<pb::ClusterRecord, OperationError> {
        let remote = link.remote;
        let done = |cluster: &pb::ClusterRecord| cluster.configured_remotes.contains(&remote.name);
        if let Some(cluster) = self.view.cluster().filter(done) {
            return Ok(cluster);
        }
        let set = pb::SetRemote {
            remote: Some(remote),
            renew: false,
            configured: true,
            sharing: link.sharing,
            protect: link.protect,
        };
        self.change(Origin::default(), Op::SetRemote(set)).await
    }

    /// Changes the settings that are stored beside a link.
    pub async fn update(&self, update: pb::UpdateLink, origin: Origin) -> Result<(), OperationError> {
        self.change(origin, Op::UpdateLink(update)).await.map(drop)
    }

    /// Records the id of the first cluster that responded on a link, so that a different cluster with the same name is
    /// rejected later.
    pub async fn pin(&self, pin: pb::PinRemote) -> Result<(), OperationError> {
        self.change(Origin::default(), Op::PinRemote(pin)).await.map(drop)
    }
}
