//! The responses of all nodes to a request for their upgrade status, and the conclusions that follow from them.

use std::time::Duration;

use crate::model::micros;
use crate::storage::UpgradeHold;
use crate::version;
use crate::wire::{internal as pb, v1};

/// A node's response to a request for its upgrade status.
pub(super) enum Response {
    Status(Box<pb::UpgradeStatus>),
    Missing,
}

impl Response {
    fn status(&self) -> Option<&pb::UpgradeStatus> {
        match self {
            Response::Status(status) => Some(status),
            Response::Missing => None,
        }
    }

    /// Returns the highest cluster version that the running process has confirmed, or 0.
    fn confirmed_version(&self) -> u32 {
        let node = self.status().and_then(|status| status.node.as_ref());
        node.map_or(0, |node| node.cluster_version_max)
    }
}

pub(super) struct Survey {
    /// The cluster version that was active when the survey started.
    pub active: u32,
    /// Every node that has not been removed.
    pub nodes: Vec<(pb::NodeRecord, Response)>,
}

impl Survey {
    /// Returns the highest version that every node has confirmed, if it is above the active version. Catalog records do
    /// not count, because a node may have been rolled back since it registered.
    pub fn next_version(&self) -> Option<u32> {
        let confirmed = self.nodes.iter().map(|(_, response)| response.confirmed_version());
        confirmed.min().filter(|version| *version > self.active)
    }

    /// Returns the highest version that any node supports.
    pub fn newest_version(&self) -> u32 {
        self.nodes.iter().map(supported_by).fold(self.active, u32::max)
    }

    /// Returns the time until the upgrade delay of every responding node has passed.
    pub fn remaining_delay(&self) -> Duration {
        let delays = self.statuses().map(|status| status.remaining_delay_us);
        Duration::from_micros(delays.max().unwrap_or(0))
    }

    /// Returns the registration of each responding node's current process.
    pub fn registrations(&self) -> impl Iterator<Item = &pb::JoinNode> {
        self.statuses().filter_map(|status| status.node.as_ref())
    }

    /// Describes each node that prevents the activation of the next version.
    pub fn obstacles(&self) -> Vec<String> {
        let nodes = self.nodes.iter();
        nodes
            .filter(|(_, response)| response.confirmed_version() <= self.active)
            .map(|(node, response)| match response {
                Response::Missing => format!("{} does not respond", node.name),
                Response::Status(_) => format!("{} runs an older binary", node.name),
            })
            .collect()
    }

    /// Returns the names of the nodes that have not confirmed a decision.
    pub fn unconfirmed(&self, decision: UpgradeHold) -> Vec<String> {
        let nodes = self.nodes.iter();
        nodes
            .filter(|(_, response)| match response {
                Response::Status(status) => hold_of(status) < decision,
                Response::Missing => true,
            })
            .map(|(node, _)| node.name.clone())
            .collect()
    }

    pub fn to_proto(&self, held: bool, now_us: u64) -> v1::Upgrade {
        let nodes = self.nodes.iter().map(|entry @ (node, response)| v1::UpgradeNode {
            name: node.name.clone(),
            version: response
                .status()
                .map_or(&node.binary_version, |status| &status.binary_version)
                .clone(),
            cluster_version_max: supported_by(entry),
            live: !matches!(response, Response::Missing),
        });
        let is_scheduled = !held && self.next_version().is_some();
        v1::Upgrade {
            cluster_version: self.active,
            newest_version: self.newest_version(),
            held,
            activates_us: is_scheduled.then(|| now_us.saturating_add(micros(self.remaining_delay()))),
            nodes: nodes.collect(),
            changes: Vec::new(),
        }
    }

    fn statuses(&self) -> impl Iterator<Item = &pb::UpgradeStatus> {
        self.nodes.iter().filter_map(|(_, response)| response.status())
    }
}

fn supported_by((node, response): &(pb::NodeRecord, Response)) -> u32 {
    match response.confirmed_version() {
        0 => version::supported_by(node, None),
        confirmed => confirmed,
    }
}

pub(super) fn hold_of(status: &pb::UpgradeStatus) -> UpgradeHold {
    hold_from_pb(status.hold.unwrap_or_default())
}

pub(super) fn hold_from_pb(decision: pb::UpgradeDecision) -> UpgradeHold {
    UpgradeHold {
        cluster_version: decision.cluster_version,
        sequence: decision.sequence,
        held: decision.held,
    }
}

pub(super) fn hold_to_pb(hold: UpgradeHold) -> pb::UpgradeDecision {
    pb::UpgradeDecision {
        cluster_version: hold.cluster_version,
        sequence: hold.sequence,
        held: hold.held,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(version: u32, remaining_delay_us: u64) -> Response {
        Response::Status(Box::new(pb::UpgradeStatus {
            node: Some(pb::JoinNode {
                cluster_version_max: version,
                ..pb::JoinNode::default()
            }),
            remaining_delay_us,
            ..pb::UpgradeStatus::default()
        }))
    }

    /// Builds a survey at version 2, in which every record claims version 3.
    fn survey(responses: Vec<Response>) -> Survey {
        let record = |number| pb::NodeRecord {
            name: format!("n{number}"),
            cluster_version_max: 3,
            ..pb::NodeRecord::default()
        };
        Survey {
            active: 2,
            nodes: (1..).map(record).zip(responses).collect(),
        }
    }

    #[test]
    fn only_running_processes_confirm_a_version() {
        let mixed = survey(vec![running(3, 0), running(2, 0), Response::Missing]);
        assert_eq!(mixed.next_version(), None);
        assert_eq!(mixed.to_proto(false, 100).activates_us, None);
        assert_eq!(mixed.obstacles(), ["n2 runs an older binary", "n3 does not respond"]);
        assert_eq!(survey(Vec::new()).next_version(), None);

        let upgraded = survey(vec![running(3, 5), running(4, 7)]);
        assert_eq!((upgraded.next_version(), upgraded.newest_version()), (Some(3), 4));
        assert_eq!(upgraded.to_proto(false, 100).activates_us, Some(107));
        assert_eq!(upgraded.to_proto(true, 100).activates_us, None);
    }
}
