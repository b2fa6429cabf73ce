//! The peers seen before. A node that returns with less data than it had (from an emptied, copied or older disk) would
//! break its former votes and acknowledgements, so it is refused.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::handshake::HandshakeRefusal;
use crate::model::NodeId;

/// The record of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownPeer {
    pub node: NodeId,
    pub store_id: u128,
    /// The highest incarnation seen.
    pub incarnation: u64,
    /// The random number of that start; 0: not known.
    pub start: u64,
}

/// Persists the records of peers. Called from the transport's tasks: must be quick and must not block.
pub trait PeerMemory: Send + Sync + 'static {
    /// All persisted records. Called once, at start.
    fn load(&self) -> Vec<KnownPeer>;
    /// Called when a peer is seen for the first time, or with a higher incarnation.
    fn remember(&self, peer: KnownPeer);
}

/// Keeps the records only for the lifetime of the process.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoMemory;

impl PeerMemory for NoMemory {
    fn load(&self) -> Vec<KnownPeer> {
        Vec::new()
    }

    fn remember(&self, _peer: KnownPeer) {}
}

/// The number of recent refusals that are remembered, so that each is logged once.
const LOGGED_MAX: usize = 1_024;

pub(super) struct KnownPeers {
    known: Mutex<HashMap<NodeId, KnownPeer>>,
    memory: Arc<dyn PeerMemory>,
    logged: Mutex<HashMap<(u64, &'static str), String>>,
}

impl KnownPeers {
    pub fn new(memory: Arc<dyn PeerMemory>) -> Self {
        let known = memory.load().into_iter().map(|p| (p.node, p)).collect();
        Self {
            known: Mutex::new(known),
            memory,
            logged: Mutex::default(),
        }
    }

    /// Records a peer that has proven the token, or returns the reason why it is refused. `starts` are the starts that
    /// it knows, this one last: the start seen here must be among them, or be too old for the list.
    pub fn admit(&self, peer: KnownPeer, starts: &[u64]) -> Result<(), HandshakeRefusal> {
        let new = {
            let mut known = self.known.lock();
            match known.get_mut(&peer.node) {
                Some(seen) if seen.store_id != peer.store_id => {
                    return Err(HandshakeRefusal::OtherStore {
                        node: peer.node,
                        known: seen.store_id,
                        given: peer.store_id,
                    });
                }
                Some(seen) if seen.incarnation > peer.incarnation => {
                    return Err(HandshakeRefusal::OlderIncarnation {
                        node: peer.node,
                        known: seen.incarnation,
                        given: peer.incarnation,
                    });
                }
                Some(seen)
                    if seen.start != 0
                        && !starts.contains(&seen.start)
                        && peer.incarnation - seen.incarnation < starts.len() as u64 =>
                {
                    return Err(HandshakeRefusal::OtherPast {
                        node: peer.node,
                        known: seen.incarnation,
                    });
                }
                Some(seen) => {
                    let higher = seen.incarnation < peer.incarnation || seen.start != peer.start;
                    *seen = peer;
                    higher
                }
                None => {
                    known.insert(peer.node, peer);
                    true
                }
            }
        };
        if new {
            self.memory.remember(peer);
        }
        Ok(())
    }

    /// Whether an admitted peer is still the current one: no later start of it was seen since.
    pub fn is_current(&self, peer: KnownPeer) -> bool {
        self.known.lock().get(&peer.node) == Some(&peer)
    }

    /// Forgets a node that has left the cluster for good.
    pub fn forget(&self, node: NodeId) {
        self.known.lock().remove(&node);
    }

    /// All records.
    pub fn all(&self) -> Vec<KnownPeer> {
        self.known.lock().values().copied().collect()
    }

    /// Whether this text is new for this peer: repeated refusals are logged once.
    pub fn is_new(&self, node: NodeId, side: &'static str, text: &str) -> bool {
        let mut logged = self.logged.lock();
        if logged.len() >= LOGGED_MAX {
            logged.clear();
        }
        logged.insert((node.get(), side), text.to_string()).as_deref() != Some(text)
    }

    /// The peer was admitted: its next refusal counts as new again.
    pub fn no_refusal(&self, node: NodeId, side: &'static str) {
        self.logged.lock().remove(&(node.get(), side));
    }
}
