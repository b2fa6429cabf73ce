//! The openraft type configuration.

use std::fmt;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::impls::EmptyNode;

use crate::machine::GroupOutcome;

/// An encoded `GroupCommand`. It stays encoded from proposal to apply, so batches are never copied.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The result of applying a command. A log entry has one result for each of its commands.
#[derive(Debug, Clone, PartialEq)]
pub enum Applied {
    /// A blank or membership entry, or an entry that had already been applied.
    Done,
    /// The outcome of a command.
    Command(GroupOutcome),
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Applied::Done => write!(f, "done"),
            Applied::Command(_) => write!(f, "command"),
        }
    }
}

openraft::declare_raft_types!(
    /// Replica IDs serve as openraft's node IDs. Addresses are not part of the membership.
    pub Mainstem:
        D = Proposal,
        R = Vec<Applied>,
        NodeId = u64,
        Node = EmptyNode,
        AsyncRuntime = openraft::impls::TokioRuntime,
);

/// An instant on openraft's clock.
pub type RaftInstant = openraft::alias::InstantOf<Mainstem>;
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub type LogId = openraft::LogId<LeaderId>;
pub type Vote = openraft::impls::Vote<LeaderId>;
pub type Entry = openraft::Entry<LeaderId, EntryPayload<Proposal, Membership>>;
pub type Membership = openraft::Membership<u64, EmptyNode>;
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
