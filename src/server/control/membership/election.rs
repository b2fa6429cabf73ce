//! Elects the founder of a cluster among nodes that have discovered each other.
//!
//! Discovery may show each node a different subset of the others, so the founder needs the votes of the expected number
//! of nodes, including its own. A node keeps its vote until the candidate confirms that it has abandoned the attempt.
//! Two clusters can therefore be founded only by two disjoint sets of nodes, each of the expected size.

use std::collections::BTreeSet;

use crate::storage::FoundingVote;
use crate::wire::internal as pb;

/// The election state of a node that is not in a cluster yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Elector {
    pub store_id: u128,
    /// The number of nodes that are needed to found the cluster. Nodes with different values do not count each other.
    pub expected_nodes: u32,
    /// Whether this node would found a closed cluster.
    pub closed: bool,
    /// The random number that identifies this node's attempt to found the cluster, or 0 if it is not a candidate.
    pub ballot: u64,
    pub vote: Option<FoundingVote>,
}

/// Returns the store ID in a node's status, or 0 if the node takes no part in an election.
pub(super) fn store_id_of(node: &pb::JoinStanding) -> u128 {
    node.store_id[..].try_into().map_or(0, u128::from_be_bytes)
}

impl Elector {
    /// Returns the election fields of the status that this node presents to others.
    pub fn status(&self) -> pb::JoinStanding {
        pb::JoinStanding {
            closed: self.closed,
            store_id: self.store_id.to_be_bytes().to_vec().into(),
            expected_nodes: self.expected_nodes,
            ballot: self.ballot,
            vote: self.vote.map_or(0, |vote| vote.ballot),
            ..pb::JoinStanding::default()
        }
    }

    /// Returns the other nodes that take part in the same election.
    fn peers<'a>(&self, others: &'a [pb::JoinStanding]) -> impl Iterator<Item = &'a pb::JoinStanding> {
        let is_peer =
            |node: &&pb::JoinStanding| node.expected_nodes == self.expected_nodes && store_id_of(node) != self.store_id;
        others.iter().filter(is_peer)
    }

    /// Counts this node and those of its peers that satisfy a condition. A node may respond at several addresses.
    pub fn count(&self, others: &[pb::JoinStanding], counts: impl Fn(&pb::JoinStanding) -> bool) -> usize {
        let peers: BTreeSet<u128> = self
            .peers(others)
            .filter(|node| counts(node))
            .map(store_id_of)
            .collect();
        peers.len() + 1
    }

    /// Returns true if this node would found an open cluster although another node is configured for a closed one.
    pub fn lacks_admin_key(&self, others: &[pb::JoinStanding]) -> bool {
        !self.closed && others.iter().any(|node| node.closed)
    }

    /// Advances the election. `others` are the responses of unjoined nodes, requested after the previous step. `ballot`
    /// is a random number other than 0. Returns true if this node must found the cluster.
    pub fn step(&mut self, others: &[pb::JoinStanding], ballot: u64) -> bool {
        let (expected, may_found) = (self.expected_nodes as usize, !self.lacks_admin_key(others));
        if may_found && self.ballot != 0 && self.count(others, |node| node.vote == self.ballot) >= expected {
            return true;
        }
        if let Some(vote) = self.vote {
            let is_abandoned =
                |node: &pb::JoinStanding| store_id_of(node) == vote.candidate && node.ballot != vote.ballot;
            if !others.iter().any(is_abandoned) {
                return false;
            }
            self.vote = None;
        }
        // Prefer nodes that would found a closed cluster, and then the lowest store ID.
        let rank = |node: &&pb::JoinStanding| (!node.closed, store_id_of(node));
        let best = self.peers(others).min_by_key(rank);
        if let Some(best) = best.filter(|best| rank(best) < (!self.closed, self.store_id)) {
            self.ballot = 0;
            self.vote = (best.ballot != 0).then(|| FoundingVote {
                candidate: store_id_of(best),
                ballot: best.ballot,
            });
        } else if !may_found {
            self.ballot = 0;
        } else if self.ballot == 0 && self.count(others, |_| true) >= expected {
            self.ballot = ballot;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Nodes restart, and each sees a changing subset of the others. Responses are delayed, and a founder remains
    /// invisible to everybody, which is the worst case.
    #[test]
    fn fewer_than_twice_the_expected_nodes_elect_exactly_one_founder() {
        for seed in 0..1_000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let expected: usize = rng.random_range(2..=4);
            let count = rng.random_range(expected..2 * expected);
            let mut nodes: Vec<Elector> = (0..count)
                .map(|_| Elector {
                    store_id: rng.random(),
                    expected_nodes: expected as u32,
                    closed: rng.random_bool(0.2),
                    ballot: 0,
                    vote: None,
                })
                .collect();
            let mut responses = vec![Vec::new(); count];
            let mut founders = Vec::new();
            for step in 0..1_000 {
                let at = rng.random_range(0..count);
                let visibility = if step < 600 { 0.6 } else { 1.0 };
                if founders.contains(&at) {
                    continue;
                }
                if step < 600 && rng.random_bool(0.05) {
                    nodes[at].ballot = 0;
                } else if nodes[at].step(&responses[at], rng.random_range(1..=u64::MAX)) {
                    founders.push(at);
                }
                let visible = (0..count).filter(|other| !founders.contains(other) && rng.random_bool(visibility));
                responses[at] = visible.map(|other| nodes[other].status()).collect();
            }
            assert_eq!(founders.len(), 1, "seed {seed}");
            if count == expected && nodes.iter().any(|node| node.closed) {
                assert!(nodes[founders[0]].closed, "seed {seed}: the cluster is open");
            }
        }
    }
}
