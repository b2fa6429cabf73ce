//! Joins or founds a cluster through addresses that were announced on the local network.
//!
//! Announcements are not authenticated, so they only suggest addresses. A node counts only after it has proved in the
//! join protocol that it holds the cluster token.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::bootstrap::UnjoinedNode;
use super::client::{AttemptError, Handshake, JoinAddress, JoinError, Joined, Joining};
use super::election::Elector;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::model::NodeId;
use crate::model::limits::NODES_MAX;
use crate::storage::FoundingVote;
use crate::wire::internal as pb;

/// Delay between rounds of contacting the announced nodes.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// Delay before a node asks to be admitted again.
const ADMISSION_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time that a new node searches for an existing cluster before it takes part in founding one.
const SEARCH_TIME_MIN: Duration = Duration::from_secs(3);
/// Maximum time for an announced node to prove that it holds the token.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_HANDSHAKES_MAX: usize = 16;
/// Number of consecutive searches that must miss an announcement before it is forgotten.
const MISSED_SEARCHES_MAX: u32 = 3;

/// The announcement of a node with this cluster's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcement {
    /// `HOST:PORT` of the node's peer listener.
    pub address: String,
    /// Whether the node claims to be a member of a cluster.
    pub is_member: bool,
}

#[derive(Debug)]
struct Entry {
    announcement: Announcement,
    /// `None` for a configured address, which is never forgotten.
    missed_searches: Option<u32>,
    is_ignored: bool,
}

/// The announcements that this node has received, by the name of the announcing process.
#[derive(Debug)]
pub struct Announcements {
    entries: Mutex<BTreeMap<String, Entry>>,
    demand: Notify,
}

impl Announcements {
    /// Creates a list that contains only the configured addresses. A cluster may exist at any of them.
    pub fn new(configured: Vec<String>) -> Self {
        let entries = configured.into_iter().map(|address| {
            let entry = Entry {
                announcement: Announcement {
                    address: address.clone(),
                    is_member: true,
                },
                missed_searches: None,
                is_ignored: false,
            };
            (address, entry)
        });
        Self {
            entries: Mutex::new(entries.collect()),
            demand: Notify::new(),
        }
    }

    /// Waits until the node needs current announcements, and starts a new search. A node that is connected to all of
    /// its peers does not search.
    pub async fn next_search(&self) {
        self.demand.notified().await;
        self.entries.lock().retain(|_, entry| {
            entry.missed_searches = entry.missed_searches.map(|missed| missed + 1);
            entry.missed_searches <= Some(MISSED_SEARCHES_MAX)
        });
    }

    /// Records an announcement, unless the list is full.
    pub fn insert(&self, instance: &str, announcement: Announcement) {
        let mut entries = self.entries.lock();
        let known = entries.get(instance).map(|entry| entry.is_ignored);
        if known.is_some() || entries.len() < NODES_MAX {
            let entry = Entry {
                announcement,
                missed_searches: Some(0),
                is_ignored: known == Some(true),
            };
            entries.insert(instance.to_owned(), entry);
        }
    }

    /// Returns the announcements that are not ignored, and requests another search.
    fn current(&self) -> Vec<(String, Announcement)> {
        self.demand.notify_one();
        let entries = self.entries.lock();
        let current = entries.iter().filter(|(_, entry)| !entry.is_ignored);
        current
            .map(|(instance, entry)| (instance.clone(), entry.announcement.clone()))
            .collect()
    }

    /// Stops contacting a process that belongs to another cluster.
    fn ignore(&self, instance: &str, reason: &str) {
        if let Some(entry) = self.entries.lock().get_mut(instance) {
            entry.is_ignored = true;
            let address = entry.announcement.address.as_str();
            tracing::warn!(address, reason, "ignoring a discovered node");
        }
    }
}

/// A node that may found a cluster together with the nodes that it discovers.
pub struct Founder<'a> {
    /// The status that this node presents to others.
    pub node: &'a UnjoinedNode,
    pub expected_nodes: u32,
    /// The data directory, which stores the node's vote.
    pub dir: PathBuf,
    /// The vote from an earlier run.
    pub vote: Option<FoundingVote>,
}

/// The responses of all announced nodes.
#[derive(Default)]
struct Responses {
    members: Vec<(String, Handshake)>,
    unjoined: Vec<pb::JoinStanding>,
    /// The nodes that gave no authenticated response, with the error.
    silent: Vec<(Announcement, String)>,
}

impl Joining {
    /// Joins the cluster of any announced member. Returns `None` if no cluster exists and this node was elected to
    /// found it, which requires a `founder`.
    #[boxed]
    pub async fn run_discovered(
        &self,
        announcements: &Announcements,
        founder: Option<Founder<'_>>,
        stop: &CancellationToken,
    ) -> Result<Option<Joined>, JoinError> {
        let mut status = String::new();
        let rounds = self.discovery_rounds(announcements, founder, &mut status);
        let ended = stop.run_until_cancelled(rounds).await;
        ended.unwrap_or(Err(JoinError::Stopped { last: status }))
    }

    /// Returns the ID and address of every announced member of this node's cluster.
    #[boxed]
    pub async fn locate_members(&self, announcements: &Announcements) -> Vec<(NodeId, String)> {
        let members = self.contact_all(announcements).await.members.into_iter();
        members
            .map(|(address, member)| (NodeId::new(member.standing.node_id), address))
            .collect()
    }

    async fn discovery_rounds(
        &self,
        announcements: &Announcements,
        founder: Option<Founder<'_>>,
        logged: &mut String,
    ) -> Result<Option<Joined>, JoinError> {
        let started = Instant::now();
        let mut election = founder.map(|founder| {
            let elector = Elector {
                store_id: self.facts.store_id,
                expected_nodes: founder.expected_nodes,
                closed: founder.node.is_closed(),
                ballot: 0,
                vote: founder.vote,
            };
            founder.node.set_elector(Some(elector));
            (founder, elector)
        });
        loop {
            let mut responses = self.contact_all(announcements).await;
            let mut delay = ROUND_INTERVAL;
            let status = if !responses.members.is_empty() {
                // A cluster exists. Never found another one, even if this cluster becomes unreachable.
                if let Some((founder, _)) = election.take() {
                    founder.node.set_elector(None);
                }
                let any = rand::random_range(0..responses.members.len());
                let (address, member) = responses.members.swap_remove(any);
                delay = ADMISSION_RETRY_DELAY;
                match self.request(member).await {
                    Ok(joined) => return Ok(Some(joined)),
                    Err(AttemptError::Rejected(text)) => return Err(JoinError::Refused { address, text }),
                    Err(AttemptError::Mode(conflict)) => return Err(JoinError::Mode(conflict)),
                    Err(AttemptError::Transient(_, text)) => text,
                }
            } else if let Some((member, error)) = responses.silent.iter().find(|(node, _)| node.is_member) {
                format!(
                    "a cluster may exist at {}, which does not respond: {error}",
                    member.address
                )
            } else if started.elapsed() < SEARCH_TIME_MIN {
                logged.clone()
            } else if let Some((founder, elector)) = &mut election {
                if founder.step(elector, &responses.unjoined).await? {
                    return Ok(None);
                }
                election_status(elector, &responses)
            } else {
                "no member was found on the local network; to create a new cluster, start its nodes with \
                 --bootstrap-expect N"
                    .into()
            };
            if status != *logged {
                tracing::warn!(
                    "cannot join the cluster yet; retrying: {}",
                    status.replace(char::is_control, " ")
                );
                self.wait_reason.set(&status);
                *logged = status;
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Runs the handshake with every announced node, and ignores those of other clusters from then on.
    async fn contact_all(&self, announcements: &Announcements) -> Responses {
        let handshakes = stream::iter(announcements.current()).map(|(instance, announcement)| async move {
            let place = JoinAddress {
                address: announcement.address.clone(),
                at: None,
            };
            let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(&place)).await;
            (instance, announcement, result)
        });
        let results: Vec<_> = handshakes.buffered(CONCURRENT_HANDSHAKES_MAX).collect().await;
        let mut responses = Responses::default();
        for (instance, announcement, result) in results {
            match result {
                Ok(Ok(node)) if node.challenge.cluster_id.is_empty() => responses.unjoined.push(node.standing),
                Ok(Ok(member)) => match &self.facts.cluster_id {
                    Some(own) if *own != member.challenge.cluster_id => {
                        announcements.ignore(&instance, "it belongs to another cluster with the same name and token");
                    }
                    Some(_) | None => responses.members.push((announcement.address, member)),
                },
                Ok(Err(AttemptError::Rejected(reason))) => announcements.ignore(&instance, &reason),
                Ok(Err(AttemptError::Mode(conflict))) => announcements.ignore(&instance, &conflict.to_string()),
                Ok(Err(AttemptError::Transient(_, error))) => responses.silent.push((announcement, error)),
                Err(_) => responses.silent.push((announcement, "the request timed out".into())),
            }
        }
        responses
    }
}

impl Founder<'_> {
    /// Advances the election, and stores a new vote before other nodes can see it. Returns true if this node has won.
    async fn step(&self, elector: &mut Elector, others: &[pb::JoinStanding]) -> Result<bool, JoinError> {
        let previous_vote = elector.vote;
        let has_won = elector.step(others, rand::random_range(1..=u64::MAX));
        if let Some(vote) = elector.vote.filter(|vote| Some(*vote) != previous_vote) {
            let dir = self.dir.clone();
            let stored = run_blocking(move || vote.store(&dir)).await;
            let stored = stored.unwrap_or_else(|error| Err(error.into()));
            stored.map_err(|error| JoinError::StoreVote {
                error: error.to_string(),
            })?;
        }
        self.node.set_elector(Some(*elector));
        Ok(has_won)
    }
}

/// Describes what the election is waiting for.
fn election_status(elector: &Elector, responses: &Responses) -> String {
    let (others, expected) = (responses.unjoined.as_slice(), elector.expected_nodes);
    let found = elector.count(others, |_| true);
    let candidate = elector.vote.map(|vote| vote.candidate);
    if candidate.is_some_and(|candidate| {
        !others
            .iter()
            .any(|node| super::election::store_id_of(node) == candidate)
    }) {
        return "the node that was elected to found the cluster does not respond; start it again. If it is permanently \
                lost, empty the data directories of the waiting nodes"
            .into();
    }
    if found >= expected as usize {
        return if elector.lacks_admin_key(others) {
            "another node has cluster.admin_key_file, so only a node with that setting can found the cluster".into()
        } else {
            "the expected nodes are electing a founder".into()
        };
    }
    let mut status = format!("found {found} of {expected} expected nodes on the local network");
    if let Some(node) = others.iter().find(|node| node.expected_nodes != expected) {
        status += &format!("; {} does not have --bootstrap-expect {expected}", node.address);
    }
    if let Some((node, error)) = responses.silent.first() {
        status += &format!("; {} does not respond: {error}", node.address);
    }
    status
}
