//! The access modes in which a node's listeners are safe.
//!
//! One check enforces them: `Control::current_access` returns nothing in a forbidden mode, so every request fails. The node
//! exits once a read barrier has confirmed the mode. The other checks only report the conflict earlier:
//!
//! | Moment | Check |
//! |---|---|
//! | Start | The node reads its catalog without opening the store for writing. After a conflict, it also reads the unapplied log, and asks the other nodes, because the mode may have changed since. |
//! | Join | The member states the mode in the handshake. |
//! | `SetAccessMode` | The receiving node asks all nodes before it proposes the change. |

use std::net::SocketAddr;

use crate::wire::v1::AccessMode;

/// A listener that would let strangers in under some access mode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModeConflict {
    #[error(
        "{setting} is {address}, which other machines can reach, so this node needs a closed cluster. To let every \
         client read and delete all streams, set cluster.allow_open (--allow-open). To close the cluster, run \
         `mainstem user create NAME --role admin` and `mainstem access close`; if no node is running, start the \
         nodes with --allow-open until then"
    )]
    NetworkClients { setting: &'static str, address: SocketAddr },
    #[error(
        "this node has no cluster token, so any local user could join a closed cluster and read its data. Write the \
         same secret to a file for every node, and pass it with --token-file. To do so one node at a time, also pass \
         --token-optional, and remove that flag once every node has the token"
    )]
    NoToken,
    #[error(
        "gateway.listen is {address} without certificates, so any caller could pose as a linked cluster and bypass \
         the keys of a closed cluster. Set --gateway-cert, --gateway-key and --gateway-ca, or accept such callers \
         with gateway.unauthenticated (--gateway-unauthenticated)"
    )]
    UnauthenticatedGateway { address: SocketAddr },
}

impl ModeConflict {
    fn applies_to(&self, mode: AccessMode) -> bool {
        match self {
            Self::NetworkClients { .. } => matches!(mode, AccessMode::Open | AccessMode::Watched),
            Self::NoToken | Self::UnauthenticatedGateway { .. } => mode == AccessMode::Closed,
        }
    }
}

/// The conflicts that a node's configuration has with some access modes.
#[derive(Debug, Clone, Default)]
pub struct ModeLimits(pub Vec<ModeConflict>);

impl ModeLimits {
    /// Returns the reason that the node must not serve in `mode`, if there is one.
    pub fn conflict(&self, mode: AccessMode) -> Option<&ModeConflict> {
        self.0.iter().find(|conflict| conflict.applies_to(mode))
    }
}
