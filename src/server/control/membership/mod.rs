//! The protocol for joining a cluster.
//!
//! The joining node and a member prove to each other that they hold the cluster token. The member then registers the
//! node in the catalog and returns its identity.
//!
//! Nodes that are not in a cluster yet also respond to join requests. That lets them detect that no cluster exists and
//! choose one node to found it.

mod admin_key;
mod bootstrap;
mod client;
mod discovered;
mod election;
mod proof;
mod registrar;
mod server;
mod wait_reason;

pub use admin_key::{AdminKeyError, read_admin_key};
pub use bootstrap::UnjoinedNode;
pub use client::{JoinError, JoinIdentity, Joined, Joining};
pub use discovered::{Announcement, Announcements, Founder};
pub use server::{JoinServer, NoPeer, TokenOrigin};
pub use wait_reason::WaitReason;

/// Version of the join protocol.
const PROTOCOL_VERSION: u32 = 1;
/// Maximum time that either side of the join protocol waits for the other side's next message.
const STEP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);
