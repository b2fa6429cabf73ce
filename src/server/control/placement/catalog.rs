//! Plans the voters of the catalog group.
//!
//! The catalog has an odd number of voters, up to `meta_voters_max` (five by default), spread across zones. Losing a
//! node never reduces that number: a dead voter remains until another node can replace it.
//!
//! A node whose catalog replica has failed has no catalog from which to read the ID of the replacement. The catalog
//! leader therefore announces that ID in its pings.

use std::collections::{BTreeMap, BTreeSet};

use super::{Planner, Request, Step, place};
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::internal::v1::NodeState;

impl Planner<'_> {
    pub(super) fn plan_meta(&mut self) {
        let meta = &self.view.meta;
        if meta.voters.is_empty() {
            return;
        }
        let replicas: BTreeMap<NodeId, ReplicaId> = self
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
            .filter_map(|node| Some((node.id, node.meta_replica?)))
            .collect();
        let damaged: Vec<(NodeId, ReplicaId)> = replicas
            .iter()
            .map(|(node, replica)| (*node, *replica))
            .filter(|(node, replica)| self.reports.is_damaged(*node, *replica))
            .collect();
        // One of two voters cannot be replaced, so a third node must get its vote first.
        let gains_voter = meta.voters.len() == 2 && self.meta_voters(&replicas).0.len() > 2;
        if let Some((node, replica)) = damaged
            .into_iter()
            .find(|(_, replica)| !(gains_voter && meta.voters.contains(replica)))
        {
            let why = format!("its log on {} is damaged", self.name(node));
            let left = meta.voters.iter().filter(|id| **id != replica).count();
            let others = replicas
                .iter()
                .filter(|(_, id)| **id != replica && meta.voters.contains(id));
            // Replacing the replica loses the entries that it has acknowledged, so a majority of the other voters must
            // be caught up first.
            let complete = |id: &ReplicaId| self.reports.meta.current.contains(id);
            let live = others.filter(|(node, id)| self.is_live(**node) && complete(id)).count();
            let step = Step::ReplaceMetaReplica { node, replica };
            if meta.voters.contains(&replica) && live < left / 2 + 1 {
                self.blocked(
                    step,
                    why,
                    format!("only {live} of the {left} other voters are caught up"),
                )
            } else {
                self.act(step, why)
            }
            return;
        }
        if self.evict_catalog_leader(&replicas) {
            return;
        }
        let step = |voters: &BTreeSet<ReplicaId>| Step::SetMetaVoters {
            epoch: meta.epoch,
            voters: voters.iter().copied().collect(),
        };
        let node_of = |id: &ReplicaId| replicas.iter().find(|(_, found)| *found == id).map(|(node, _)| *node);
        let live = |ids: &BTreeSet<ReplicaId>| {
            let live = ids
                .iter()
                .filter(|id| node_of(id).is_some_and(|node| self.is_live(node)));
            live.count()
        };
        let committed = &self.reports.meta.voters;
        let remaining: BTreeSet<ReplicaId> = committed.iter().filter(|id| node_of(id).is_some()).copied().collect();
        let is_lagging = |id: &ReplicaId| !self.reports.meta.current.contains(id);
        // If the requested change may never execute, cancel it by requesting the committed voters that still exist.
        let cancellation = if live(committed) * 2 <= committed.len() {
            None
        } else if live(&meta.voters) * 2 <= meta.voters.len() {
            Some("too few of the new voters are responding")
        } else if remaining != *committed && meta.voters.difference(committed).any(is_lagging) {
            // The leader waits for all new voters to catch up, but a replacement replica starts only after its
            // predecessor has stopped being a voter. One change that needs both would deadlock.
            Some("a removed replica must leave the voters before a lagging replica is promoted")
        } else {
            None
        };
        let (wanted, why) = match cancellation {
            Some(why) => (remaining, why.to_string()),
            None => self.meta_voters(&replicas),
        };
        if wanted == meta.voters {
            return;
        }
        let blocked = if committed != &meta.voters && cancellation.is_none() && !self.meta_stuck(committed, &node_of) {
            Some("the previous change of the catalog's voters is still in progress".to_string())
        } else if live(&wanted) < wanted.len() / 2 + 1 {
            Some(format!("{} of {} voters would be live", live(&wanted), wanted.len()))
        } else {
            None
        };
        match blocked {
            Some(blocked) => self.blocked(step(&wanted), why, blocked),
            None => self.act(step(&wanted), why),
        }
    }

    /// Returns true if the pending change of the catalog's voters can never finish, because the node of a new voter was
    /// removed or has been offline for too long.
    fn meta_stuck(&self, committed: &BTreeSet<ReplicaId>, node_of: &dyn Fn(&ReplicaId) -> Option<NodeId>) -> bool {
        self.view
            .meta
            .voters
            .difference(committed)
            .any(|id| node_of(id).is_none_or(|node| self.gone.contains(&node)))
    }

    fn evict_catalog_leader(&mut self, replicas: &BTreeMap<NodeId, ReplicaId>) -> bool {
        let report = &self.reports.meta;
        let Some(from) = report.leader else { return false };
        let node = replicas.iter().find(|(_, id)| **id == from).map(|(node, _)| *node);
        let leaves = |node: &NodeId| self.state(*node) == NodeState::Draining || self.reports.is_full(*node);
        let Some(node) = node.filter(leaves) else {
            return false;
        };
        let candidate = replicas
            .iter()
            .find(|(node, id)| self.may_lead(**node) && report.voters.contains(id) && report.current.contains(id));
        let (group, candidate, why) = (
            GroupId::META,
            candidate.map(|(_, to)| *to),
            self.leader_eviction_reason(node),
        );
        let Some(to) = candidate else {
            if self.in_maintenance(node) && report.voters.len() > 1 {
                self.no_candidate(group, why);
            }
            return false;
        };
        self.act(Step::TransferLeader { group, from, to }, why);
        true
    }

    /// Returns the voters that the catalog should have, and the reason for any change.
    fn meta_voters(&self, replicas: &BTreeMap<NodeId, ReplicaId>) -> (BTreeSet<ReplicaId>, String) {
        let now = &self.view.meta.voters;
        let max = self.view.settings.meta_voters_max as usize;
        let of = |node: &NodeId| replicas.get(node).copied().unwrap_or_default();
        // Classify the nodes: `good` voters stay, `bad` voters remain until replaced, and `spare` counts the
        // candidates.
        let voters: Vec<NodeId> = replicas
            .keys()
            .copied()
            .filter(|node| now.contains(&of(node)))
            .collect();
        // A node in maintenance loses its vote after `replace_after` like any other node, because replacing a catalog
        // voter copies no data.
        let stays = |node: NodeId| self.state(node) == NodeState::Active || self.in_maintenance(node);
        let (mut good, mut bad): (Vec<NodeId>, Vec<NodeId>) = voters
            .iter()
            .partition(|node| !self.gone.contains(node) && stays(**node));
        let spare = replicas
            .keys()
            .filter(|node| !now.contains(&of(node)) && self.is_active(**node))
            .count();
        let most = (good.len() + spare).min(max);
        let odd = if most % 2 == 0 { most.saturating_sub(1) } else { most };
        // If one of only two voters is on a drained node, demote it while that node is still live. Once the node is
        // offline, the catalog has no quorum to demote it.
        let leaves = |node: &NodeId| self.is_live(*node) && self.state(*node) == NodeState::Draining;
        let gives_up = voters.len() == 2 && good.len() == 1 && bad.iter().all(leaves);
        let votes = voters.len() - usize::from(gives_up);
        let size = odd.max(votes.min(max)).max(1);
        if good.len() > size {
            // `meta_voters_max` was lowered. Keep the leader, and choose the other voters to spread them across zones.
            let leader = self.reports.meta.leader;
            good = self.spread_meta(&good, size, |node| Some(of(&node)) == leader);
            bad.clear();
            let why = format!("{} voters, {size} are allowed", now.len());
            return (good.iter().map(&of).collect(), why);
        }
        let chosen = self.choose_meta(&good, &voters, replicas, size - good.len());
        let mut set = good.clone();
        set.extend(&chosen);
        // Prefer reachable nodes.
        bad.sort_by_key(|node| (!self.is_live(*node), self.gone.contains(node), *node));
        set.extend(bad.iter().take(size - set.len()));
        let mut why = format!("only {} of {size} voters are healthy", good.len());
        if set.iter().all(|node| now.contains(&of(node)))
            && chosen.is_empty()
            && bad.is_empty()
            && let Some((from, to)) = self.better_spread(&set, replicas)
        {
            set.retain(|node| *node != from);
            set.push(to);
            why = format!(
                "zone {:?} has more voters than zone {:?}",
                self.meta_zone(from),
                self.meta_zone(to)
            );
        }
        (set.iter().map(&of).collect(), why)
    }

    fn meta_zone(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("", |node| node.zone.as_str())
    }

    /// Chooses nodes for new catalog voters. Ignores the nodes' load, which changes constantly and would make the
    /// choice unstable.
    fn choose_meta(
        &self,
        holding: &[NodeId],
        voters: &[NodeId],
        replicas: &BTreeMap<NodeId, ReplicaId>,
        count: usize,
    ) -> Vec<NodeId> {
        let mut nodes = self.nodes.clone();
        nodes.retain(|id, _| replicas.contains_key(id));
        for node in nodes.values_mut() {
            (node.replicas, node.leaders, node.bytes) = (0, 0, 0);
        }
        let others = voters.iter().filter(|node| !holding.contains(node));
        let request = Request {
            replicas: count as u32,
            holding: holding.to_vec(),
            placement: None,
            exclude: others
                .map(|node| (*node, "it is already a voter".to_string()))
                .collect(),
            ..Request::default()
        };
        place(&nodes, &request).nodes
    }

    /// Chooses `count` of these nodes as catalog voters, spread over as many zones as possible.
    fn spread_meta(&self, nodes: &[NodeId], count: usize, first: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut left: Vec<NodeId> = nodes.to_vec();
        let mut zones: BTreeMap<&str, u32> = BTreeMap::new();
        let mut chosen = Vec::new();
        while chosen.len() < count {
            let best = left
                .iter()
                .enumerate()
                .min_by_key(|(_, node)| {
                    let crowd = zones.get(self.meta_zone(**node)).copied().unwrap_or(0);
                    (!first(**node), !self.is_live(**node), crowd, **node)
                })
                .map(|(at, _)| at);
            let Some(at) = best else { break };
            let node = left.swap_remove(at);
            *zones.entry(self.meta_zone(node)).or_default() += 1;
            chosen.push(node);
        }
        chosen
    }

    /// Finds a catalog voter, other than the leader, and a node to replace it. The new node's zone must have at least
    /// two fewer voters than the old voter's zone.
    fn better_spread(&self, set: &[NodeId], replicas: &BTreeMap<NodeId, ReplicaId>) -> Option<(NodeId, NodeId)> {
        let leader = self.reports.meta.leader;
        for node in set.iter().filter(|node| replicas.get(node).copied() != leader) {
            let others: Vec<NodeId> = set.iter().copied().filter(|other| other != node).collect();
            let count = |zone: &str| others.iter().filter(|other| self.meta_zone(**other) == zone).count();
            let to = self.choose_meta(&others, set, replicas, 1);
            if let Some(to) = to.first()
                && count(self.meta_zone(*to)) < count(self.meta_zone(*node))
            {
                return Some((*node, *to));
            }
        }
        None
    }
}
