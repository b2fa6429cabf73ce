//! Chooses nodes for the replicas of a Raft group.

use std::collections::BTreeMap;
use std::fmt;

use super::shape::{NodeShape, Nodes};
use crate::model::NodeId;
use crate::wire::internal::v1::NodeState;
use crate::wire::v1::Placement;

/// The constraints for choosing nodes.
#[derive(Debug, Clone, Default)]
pub struct Request<'a> {
    /// The number of nodes to choose.
    pub replicas: u32,
    /// Nodes that keep their replica of the group. They are never chosen, but count toward the spread across zones.
    pub holding: Vec<NodeId>,
    /// Restricts the eligible nodes. `None` allows all nodes.
    pub placement: Option<&'a Placement>,
    /// Nodes that must not be chosen, each with the reason.
    pub exclude: BTreeMap<NodeId, String>,
    /// Whether nodes in maintenance may be chosen if there are not enough other nodes. A node in maintenance keeps its
    /// data and will return, so stream creation need not wait for the maintenance to end.
    pub or_in_maintenance: bool,
}

/// The chosen nodes, and an explanation of why each node was or was not chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The nodes in the order in which they were chosen. There are fewer than requested if not enough are eligible.
    pub nodes: Vec<NodeId>,
    /// The number of requested nodes for which no eligible node was found.
    pub missing: u32,
    /// A verdict for each node, in ID order.
    pub verdicts: Vec<Verdict>,
}

/// Explains why a node was or was not chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub node: NodeId,
    pub name: String,
    pub kind: VerdictKind,
}

/// The reason why a node was or was not chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VerdictKind {
    /// The node was choice number `order`, counting from 1. At that point its zone held `in_zone` replicas of the
    /// group, and the node held `replicas` replicas in total.
    Chosen { order: u32, in_zone: u32, replicas: u32 },
    /// The node already holds a replica of the group.
    Holds,
    /// The node was removed from the cluster.
    Removed,
    /// The node is being drained.
    Draining,
    /// The node is in maintenance.
    Maintenance,
    /// The node is unreachable.
    NotLive,
    /// The placement does not allow the node's zone.
    OtherZone { zone: String },
    /// The placement requires a tag that the node does not have, or has with a different value.
    OtherTag {
        key: String,
        wanted: String,
        has: Option<String>,
    },
    /// The request excludes the node.
    Excluded { why: String },
    /// The node is eligible, but another eligible node is in a zone with fewer replicas of the group.
    ZoneTaken { zone: String, in_zone: u32 },
    /// The node is eligible, but other nodes have a lower load.
    Busier { replicas: u32 },
}

impl fmt::Display for VerdictKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VerdictKind::Chosen {
                order,
                in_zone,
                replicas,
            } => write!(
                f,
                "choice {order}: {in_zone} replicas of the group in its zone, {replicas} replicas on the node"
            ),
            VerdictKind::Holds => f.write_str("already holds a replica"),
            VerdictKind::Removed => f.write_str("not eligible: removed from the cluster"),
            VerdictKind::Draining => f.write_str("not eligible: being drained"),
            VerdictKind::Maintenance => f.write_str("not eligible: in maintenance"),
            VerdictKind::NotLive => f.write_str("not eligible: unreachable"),
            VerdictKind::OtherZone { zone } if zone.is_empty() => f.write_str("not eligible: has no zone"),
            VerdictKind::OtherZone { zone } => write!(f, "not eligible: zone {zone} is not allowed"),
            VerdictKind::OtherTag {
                key,
                wanted,
                has: Some(has),
            } => write!(f, "not eligible: tag {key} is {has}, not {wanted}"),
            VerdictKind::OtherTag { key, wanted, has: None } => write!(f, "not eligible: missing tag {key}={wanted}"),
            VerdictKind::Excluded { why } => write!(f, "not eligible: {why}"),
            VerdictKind::ZoneTaken { zone, in_zone } => {
                write!(
                    f,
                    "not needed: zone {zone:?} already holds {in_zone} replicas of the group"
                )
            }
            VerdictKind::Busier { replicas } => write!(f, "not needed: higher load ({replicas} replicas)"),
        }
    }
}

impl fmt::Display for Choice {
    /// Writes one line per node.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for verdict in &self.verdicts {
            writeln!(f, "{} ({}): {}", verdict.name, verdict.node, verdict.kind)?;
        }
        if self.missing > 0 {
            writeln!(f, "{} more nodes are needed, but none are eligible", self.missing)?;
        }
        Ok(())
    }
}

/// Checks that `placement` allows a node, regardless of the node's state.
pub(super) fn allows(placement: Option<&Placement>, node: &NodeShape) -> Result<(), VerdictKind> {
    let Some(placement) = placement else { return Ok(()) };
    if !placement.zones.is_empty() && !placement.zones.contains(&node.zone) {
        return Err(VerdictKind::OtherZone {
            zone: node.zone.clone(),
        });
    }
    for (key, wanted) in &placement.tags {
        let has = node.tags.get(key);
        if has != Some(wanted) {
            return Err(VerdictKind::OtherTag {
                key: key.clone(),
                wanted: wanted.clone(),
                has: has.cloned(),
            });
        }
    }
    Ok(())
}

fn eligible(request: &Request<'_>, node: &NodeShape) -> Result<(), VerdictKind> {
    match node.state {
        NodeState::Removed => return Err(VerdictKind::Removed),
        NodeState::Active | NodeState::Draining => {}
    }
    if request.holding.contains(&node.id) {
        return Err(VerdictKind::Holds);
    }
    match (node.state, node.leaders_only) {
        (NodeState::Draining, true) if !request.or_in_maintenance => return Err(VerdictKind::Maintenance),
        (NodeState::Draining, false) => return Err(VerdictKind::Draining),
        (NodeState::Draining, true) | (NodeState::Active | NodeState::Removed, _) => {}
    }
    if !node.live {
        return Err(VerdictKind::NotLive);
    }
    if let Some(why) = request.exclude.get(&node.id) {
        return Err(VerdictKind::Excluded { why: why.clone() });
    }
    allows(request.placement, node)
}

/// Chooses nodes for new replicas.
///
/// A node is eligible if it is live, active, not excluded, and allowed by the placement. Eligible nodes are ranked by
/// the number of the group's replicas in their zone, then by replica count, leader count, bytes and ID. Nodes in
/// maintenance, if allowed, rank last. Nodes are chosen one at a time, so the first choices do not depend on how many
/// are requested.
pub fn place(nodes: &Nodes, request: &Request<'_>) -> Choice {
    let mut kinds: BTreeMap<NodeId, VerdictKind> = BTreeMap::new();
    let mut free: Vec<&NodeShape> = Vec::new();
    for node in nodes.values() {
        match eligible(request, node) {
            Ok(()) => free.push(node),
            Err(kind) => drop(kinds.insert(node.id, kind)),
        }
    }
    let mut in_zone: BTreeMap<&str, u32> = BTreeMap::new();
    for node in request.holding.iter().filter_map(|id| nodes.get(id)) {
        *in_zone.entry(&node.zone).or_default() += 1;
    }
    let mut chosen = Vec::new();
    // For the last chosen node: how many replicas of the group its zone held before it was chosen, and that zone.
    let mut last: Option<(u32, &str)> = None;
    while (chosen.len() as u32) < request.replicas {
        let taken = |node: &NodeShape| in_zone.get(node.zone.as_str()).copied().unwrap_or(0);
        let best = free
            .iter()
            .enumerate()
            .min_by_key(|(_, node)| {
                let load = (node.replicas, node.leaders, node.bytes);
                (node.state == NodeState::Draining, taken(node), load, node.id)
            })
            .map(|(at, _)| at);
        let Some(at) = best else { break };
        let node = free.swap_remove(at);
        let taken = in_zone.entry(node.zone.as_str()).or_default();
        let kind = VerdictKind::Chosen {
            order: chosen.len() as u32 + 1,
            in_zone: *taken,
            replicas: node.replicas,
        };
        kinds.insert(node.id, kind);
        last = Some((*taken, node.zone.as_str()));
        *taken += 1;
        chosen.push(node.id);
    }
    for node in free {
        // Compare with the zone counts at the time of the last choice.
        let in_zone = in_zone.get(node.zone.as_str()).copied().unwrap_or(0);
        let kind = match last {
            Some((least, zone)) if in_zone - u32::from(node.zone == zone) > least => VerdictKind::ZoneTaken {
                zone: node.zone.clone(),
                in_zone,
            },
            Some(_) | None => VerdictKind::Busier {
                replicas: node.replicas,
            },
        };
        kinds.insert(node.id, kind);
    }
    let missing = request.replicas - chosen.len() as u32;
    let verdicts = kinds
        .into_iter()
        .filter_map(|(node, kind)| {
            let name = nodes.get(&node)?.name.clone();
            Some(Verdict { node, name, kind })
        })
        .collect();
    Choice {
        nodes: chosen,
        missing,
        verdicts,
    }
}
