//! Records the identity of every peer seen so far.
//!
//! A node that returns with a wiped, replaced or older disk has lost votes and acknowledgements that Raft relies on, so
//! it is rejected.
//!
//! An incarnation counter alone cannot detect an old copy of a disk, because restarting the copy advances the counter.
//! Each start therefore also draws a random number, and the handshake sends the last 64. Two cases remain undetected:
//!
//! - A copy that was taken after the last start that the peers saw, such as a snapshot of a running machine, has the
//!   number of that start.
//! - If a node starts more than 64 times without contacting a peer, that peer compares only the incarnation.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::handshake::HandshakeError;
use crate::model::NodeId;

/// The last known identity of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownPeer {
    pub node: NodeId,
    pub store_id: u128,
    /// The highest start count that the peer has reported.
    pub incarnation: u64,
    /// The random ID that the peer generated when it started with that start count, or 0 if unknown.
    pub start: u64,
}

/// Persistent storage for peer identities. Called from the transport's tasks, so methods must not block.
pub trait PeerMemory: Send + Sync + 'static {
    /// Returns all stored records. Called once at startup.
    fn load(&self) -> Vec<KnownPeer>;
    /// Stores a peer that is new or has restarted.
    fn remember(&self, peer: KnownPeer);
}

/// A [`PeerMemory`] that persists nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoMemory;

impl PeerMemory for NoMemory {
    fn load(&self) -> Vec<KnownPeer> {
        Vec::new()
    }

    fn remember(&self, _peer: KnownPeer) {}
}

/// Maximum number of recent errors that are remembered to deduplicate log messages.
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

    /// Checks an authenticated peer against its known identity, and records the new identity.
    ///
    /// `starts` has a random ID for each recent start of the peer, ending with the current start. The list must contain
    /// the last start that this node saw, unless that start is too old to be listed.
    pub fn admit(&self, peer: KnownPeer, starts: &[u64]) -> Result<(), HandshakeError> {
        let new = {
            let mut known = self.known.lock();
            match known.get_mut(&peer.node) {
                Some(seen) if seen.store_id != peer.store_id => {
                    return Err(HandshakeError::OtherStore {
                        node: peer.node,
                        known: seen.store_id,
                        given: peer.store_id,
                    });
                }
                Some(seen) if seen.incarnation > peer.incarnation => {
                    return Err(HandshakeError::OlderIncarnation {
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
                    return Err(HandshakeError::DivergedHistory {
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

    /// Returns whether this is still the peer's latest known identity, which means that no later restart has been seen.
    pub fn is_current(&self, peer: KnownPeer) -> bool {
        self.known.lock().get(&peer.node) == Some(&peer)
    }

    /// Forgets a node that has permanently left the cluster.
    pub fn forget(&self, node: NodeId) {
        self.known.lock().remove(&node);
    }

    pub fn all(&self) -> Vec<KnownPeer> {
        self.known.lock().values().copied().collect()
    }

    /// Returns whether `text` differs from the last error for this peer, so that a repeated error is logged only once.
    pub fn should_log(&self, node: NodeId, side: &'static str, text: &str) -> bool {
        let mut logged = self.logged.lock();
        if logged.len() >= LOGGED_MAX {
            logged.clear();
        }
        logged.insert((node.get(), side), text.to_string()).as_deref() != Some(text)
    }

    /// Clears the peer's last error after a successful handshake, so that the next error is logged.
    pub fn clear_error(&self, node: NodeId, side: &'static str) {
        self.logged.lock().remove(&(node.get(), side));
    }
}
