//! Chooses the node that founds the cluster when all nodes start with the same flags.
//!
//! A node with both `--bootstrap` and `--join` founds a cluster only if:
//!
//! - one of the join addresses is its own,
//! - it has an admin key, or no node at a join address has one, and
//! - it has announced its intent to found a cluster, and afterwards the node at every join address has responded that
//!   it is not in a cluster.
//!
//! If two nodes announce that intent, the later one must see the other's announcement, so they cannot both proceed. A
//! random number decides which node withdraws. The store ID cannot serve as that number, because cloned machines share
//! it.
//!
//! The protocol requires that all possible founders list each other in `--join`, and that the list includes a node of
//! any existing cluster. An unresponsive address never counts as having no cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::client::{JoinAddress, JoinError, Joined, Joining, ProbeResult, Round, Rounds};
use super::election::Elector;
use crate::base::boxed;
use crate::wire::internal as pb;

/// The status that a node presents to others before it has joined a cluster.
#[derive(Debug)]
pub struct UnjoinedNode {
    /// A random number chosen at each start of the process. If several nodes intend to found the cluster, the node with
    /// the lowest number becomes the founder.
    number: u64,
    /// This node's advertised peer address.
    address: String,
    founds: AtomicBool,
    /// Whether this node would found a closed cluster.
    closed: bool,
    /// Set while this node takes part in electing a founder among discovered nodes.
    elector: Mutex<Option<Elector>>,
}

impl UnjoinedNode {
    /// `address` is this node's advertised peer address, as `HOST:PORT`. `closed` is true if this node is configured
    /// with an admin key.
    pub fn new(address: &str, closed: bool) -> Arc<Self> {
        Arc::new(Self {
            number: rand::random_range(1..=u64::MAX),
            address: address.to_owned(),
            founds: AtomicBool::new(false),
            closed,
            elector: Mutex::default(),
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(super) fn set_elector(&self, elector: Option<Elector>) {
        *self.elector.lock() = elector;
    }

    /// Returns true if this node is announcing its intent to found a cluster.
    fn founds(&self) -> bool {
        self.founds.load(Ordering::SeqCst)
    }

    pub(super) fn status(&self) -> pb::JoinStanding {
        pb::JoinStanding {
            node_id: 0,
            number: self.number,
            founds: self.founds(),
            address: self.address.clone(),
            closed: self.closed,
            ..self.elector.lock().map(|elector| elector.status()).unwrap_or_default()
        }
    }
}

/// The next step of a node that may found a cluster, decided each time it has contacted all join addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// Create a new cluster, because no node belongs to a cluster and no other node intends to found one.
    Found,
    /// Announce the intent to found the cluster, and then contact all join addresses again.
    Announce,
    /// Wait, because another node may become the founder or a cluster may already exist.
    Wait,
}

/// Returns true if one of the join addresses belongs to the node that chose `number` as its random number at startup.
fn is_listed(number: u64, answers: &[ProbeResult]) -> bool {
    let is_own = |answer: &ProbeResult| matches!(answer, ProbeResult::Unjoined(other) if other.number == number);
    answers.iter().any(is_own)
}

/// Returns the address of a node that would found a closed cluster, if this node would found an open one.
fn stricter_node<'a>(seeker: &UnjoinedNode, answers: &'a [ProbeResult]) -> Option<&'a str> {
    answers.iter().find_map(|answer| match answer {
        ProbeResult::Unjoined(other) if other.closed && !seeker.closed => Some(other.address.as_str()),
        ProbeResult::Unjoined(_) | ProbeResult::NoResponse | ProbeResult::Member => None,
    })
}

/// Decides whether to found a cluster, given the responses from all join addresses. `announced` is true if this node
/// announced its intent to found one before it requested those responses.
fn decide(number: u64, announced: bool, answers: &[ProbeResult]) -> Verdict {
    if !is_listed(number, answers) {
        return Verdict::Wait;
    }
    let mut rivals = false;
    for answer in answers {
        match answer {
            ProbeResult::NoResponse | ProbeResult::Member => return Verdict::Wait,
            ProbeResult::Unjoined(other) if !other.founds || other.number == number => {}
            ProbeResult::Unjoined(other) if other.number < number => return Verdict::Wait,
            ProbeResult::Unjoined(_) => rivals = true,
        }
    }
    if announced && !rivals {
        Verdict::Found
    } else {
        Verdict::Announce
    }
}

impl Joining {
    /// Joins a cluster through any of the addresses. Returns `None` if no cluster exists and this node must found it.
    /// Waits for as long as any address is unresponsive.
    #[boxed]
    pub async fn run_or_found(
        &self,
        seeker: &UnjoinedNode,
        stop: &CancellationToken,
    ) -> Result<Option<Joined>, JoinError> {
        let mut rounds = Rounds::new(self, stop, true);
        let mut logged = String::new();
        loop {
            let announced = seeker.founds();
            let by_address = match rounds.run_round().await? {
                Round::Joined(joined) => return Ok(Some(joined)),
                Round::NotJoined(by_address) => by_address,
            };
            let answers: Vec<ProbeResult> = by_address.iter().map(|(_, answer)| answer.clone()).collect();
            let stricter = stricter_node(seeker, &answers);
            let verdict = match stricter {
                Some(_) => Verdict::Wait,
                None => decide(seeker.number, announced, &answers),
            };
            match verdict {
                // Do not withdraw the intent to found the cluster. Other nodes must see it until this node responds as
                // a member.
                Verdict::Found => return Ok(None),
                Verdict::Announce => seeker.founds.store(true, Ordering::SeqCst),
                Verdict::Wait => {
                    seeker.founds.store(false, Ordering::SeqCst);
                    let text = match stricter {
                        Some(address) => format!(
                            "{address} has cluster.admin_key_file, so only a node with that setting and --bootstrap \
                             can found the cluster"
                        ),
                        None => wait_reason(is_listed(seeker.number, &answers), &by_address),
                    };
                    if !text.is_empty() && text != logged {
                        tracing::warn!("no cluster has been founded yet: {text}");
                    }
                    self.wait_reason.set(&text);
                    logged = text;
                }
            }
            if announced || verdict == Verdict::Wait {
                rounds.pause(&by_address).await?;
            }
        }
    }
}

/// Describes why this node is waiting. Returns an empty string if a cluster exists but has not admitted the node yet.
fn wait_reason(is_named: bool, answers: &[(JoinAddress, ProbeResult)]) -> String {
    if answers.iter().any(|(_, answer)| *answer == ProbeResult::Member) {
        return String::new();
    }
    let silent = answers.iter().filter(|(_, answer)| *answer == ProbeResult::NoResponse);
    let silent: Vec<&JoinAddress> = silent.map(|(place, _)| place).collect();
    match (silent.is_empty(), is_named) {
        (true, true) => "another node is about to found it, and this node will join".into(),
        (true, false) => {
            "--join does not list this node, so it waits for a listed node to found the cluster; to let this node \
             found it, add its address to --join"
                .into()
        }
        (false, _) => {
            let names: Vec<String> = silent.iter().map(ToString::to_string).collect();
            let mut text = format!(
                "no response from {}, where a cluster may already exist. If this is a new cluster, start those nodes \
                 too, or start this node once without --join",
                names.join(", ")
            );
            if let Some(place) = silent.iter().find(|place| place.at.is_some()) {
                text += &format!(
                    ". If {address} is a single node with several addresses, start it with --advertise-peer {address}",
                    address = place.address
                );
            }
            text
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn outside(number: u64, founds: bool) -> ProbeResult {
        ProbeResult::Unjoined(pb::JoinStanding {
            number,
            founds,
            ..pb::JoinStanding::default()
        })
    }

    #[test]
    fn founding_requires_a_response_from_every_address() {
        let own = 5;
        let (joiner, itself) = (outside(1, false), outside(own, true));
        for (announced, answers, verdict) in [
            (true, vec![joiner.clone()], Verdict::Found),
            (false, vec![joiner.clone()], Verdict::Announce),
            (true, vec![joiner.clone(), ProbeResult::NoResponse], Verdict::Wait),
            (true, vec![ProbeResult::Member, joiner.clone()], Verdict::Wait),
            (true, vec![outside(4, true), joiner.clone()], Verdict::Wait),
            (true, vec![joiner.clone(), outside(6, true)], Verdict::Announce),
        ] {
            let all = [answers.clone(), vec![itself.clone()]].concat();
            assert_eq!(decide(own, announced, &all), verdict, "{announced} {all:?}");
            // The listed nodes never contact an unlisted node, so they could found a second cluster.
            assert_eq!(
                decide(own, announced, &answers),
                Verdict::Wait,
                "not listed: {announced} {answers:?}"
            );
        }
    }

    /// A simulated node, which may have contacted only some of the join addresses so far.
    struct Node {
        may_found: bool,
        number: u64,
        founds: bool,
        announced: bool,
        answers: Vec<ProbeResult>,
        cluster: Option<u64>,
        down: bool,
    }

    impl Node {
        fn new(may_found: bool, rng: &mut StdRng) -> Self {
            Self {
                may_found,
                number: rng.random(),
                founds: false,
                announced: false,
                answers: Vec::new(),
                cluster: None,
                down: false,
            }
        }
    }

    /// Advances the simulated node `at` by one step. The node contacts the next of the first `named` nodes or, once it
    /// has all their responses, decides whether to found a cluster.
    fn step(nodes: &mut [Node], named: usize, at: usize) {
        if nodes[at].down || nodes[at].cluster.is_some() {
            return;
        }
        let next = nodes[at].answers.len();
        if next == 0 {
            nodes[at].announced = nodes[at].founds;
        }
        if let Some(other) = nodes[..named].get(next) {
            let answer = match (other.down, other.cluster) {
                (true, _) => ProbeResult::NoResponse,
                (false, None) => outside(other.number, other.founds),
                (false, cluster) => {
                    nodes[at].cluster = cluster;
                    return;
                }
            };
            nodes[at].answers.push(answer);
            return;
        }
        let node = &mut nodes[at];
        let answers = std::mem::take(&mut node.answers);
        if node.may_found {
            let verdict = decide(node.number, node.announced, &answers);
            node.founds = verdict != Verdict::Wait;
            node.cluster = (verdict == Verdict::Found).then_some(node.number);
        }
    }

    /// Any subset of nodes may have `--bootstrap`, requests may interleave in any order, and nodes may start late,
    /// pause or restart.
    #[test]
    fn nodes_always_form_exactly_one_cluster() {
        for seed in 0..2_000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let count: usize = rng.random_range(2..=5);
            // The remaining nodes have the same flags but are not listed in `--join`.
            let named: usize = rng.random_range(1..=count);
            let mut nodes: Vec<Node> = (0..count)
                .map(|at| {
                    let may_found = at == 0 || rng.random_bool(0.7);
                    Node::new(may_found, &mut rng)
                })
                .collect();
            let mut steps = 0;
            while nodes.iter().any(|node| node.cluster.is_none() || node.down) {
                steps += 1;
                assert!(steps < 100_000, "seed {seed}: no cluster");
                let troubled = steps < 300;
                let at = rng.random_range(0..count);
                match rng.random_range(0..100) {
                    0..4 if troubled && nodes[at].cluster.is_none() => {
                        nodes[at] = Node::new(nodes[at].may_found, &mut rng);
                    }
                    4..7 if troubled => nodes[at].down = !nodes[at].down,
                    _ if !troubled && nodes[at].down => nodes[at].down = false,
                    _ => step(&mut nodes, named, at),
                }
                let mut clusters = nodes.iter().filter_map(|node| node.cluster);
                let first = clusters.next();
                assert!(clusters.all(|other| Some(other) == first), "seed {seed}: two clusters");
            }
        }
    }
}
