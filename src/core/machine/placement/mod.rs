//! Replica placement.
//!
//! [`ClusterShape`] is the subset of the catalog that placement needs. [`place`] is a pure function that chooses nodes
//! and explains its choice. The catalog calls it to place new groups, and the control plane's planner calls it for all
//! other changes.

mod choose;
mod shape;

pub use choose::{Choice, Request, Verdict, VerdictKind, place};
pub use shape::{
    ChangeShape, ClusterShape, GroupShape, Hosts, MetaShape, MoveShape, NodeShape, Nodes, ReplicaShape, Settings,
    SplitShape, is_lost, may_have_changed, voters_after, voters_of,
};
pub(in crate::machine) use shape::{pool_size, wanted_replicas};
