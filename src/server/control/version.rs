//! The cluster versions that a node supports, and the version that it advertises in the catalog.
//!
//! A node's catalog record advertises only the active version, even if its binary supports a higher one. The
//! catalog therefore rejects the activation of a version if a node has been rolled back since it responded. The
//! `upgrade` module raises the records immediately before it activates a version.

use super::view::View;
use crate::wire::internal as pb;

/// Returns the active cluster version, or 1 if the catalog is not loaded.
pub(super) fn active(view: &View) -> u32 {
    view.cluster().map_or(1, |cluster| cluster.cluster_version.max(1))
}

/// Returns the highest cluster version that a node is known to support.
pub(super) fn supported_by(node: &pb::NodeRecord, report: Option<&pb::NodeReport>) -> u32 {
    let reported = report.map_or(0, |report| report.cluster_version_max);
    node.cluster_version_max.max(reported).max(1)
}
