//! Raft replication: the log store, the state machine adapter, the registry of local replicas and the peer transport.
//!
//! This is the only module that depends on openraft. See `docs/internals/design.md`.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod bundle;
mod codec;
mod group;
mod log;
mod registry;
mod rescue;
mod shard;
mod state_machine;
pub mod transport;
mod types;

#[cfg(test)]
mod tests;

use mainstem_core::{base, machine, wire};
use mainstem_protocol::model;
use mainstem_storage as storage;

pub use bundle::Footprint;
pub use group::in_sync::{ReplicaReport, in_sync_replicas};
pub use group::membership::{ChangeError, Freshness, GroupReport, LeaderView, Members};
pub use group::{BarrierError, Group, GroupStatus, Pending, ProposeError, RaftTimings, StartMode, Urgency};

pub use log::lag_history::LogLag;
pub use log::purge::LogRetention;
pub use registry::disk_stall::reads::{DiskReadError, DiskReads};
pub use registry::disk_stall::watch_disk_stall;
pub use registry::watcher::GroupEvent;
pub use registry::{Groups, GroupsOptions};
pub use rescue::{OfflineReplica, SoleVoter};
pub use shard::deletion_log::DeletionLog;
pub use shard::in_flight::InFlightGuard;
pub use shard::subscriptions::{Subscription, Subscriptions};
pub use shard::{Positions, ShardDirectory, ShardHandle};
pub use state_machine::catalog::{MetaChange, MetaObserver};
pub use state_machine::observer::{EntryObserver, Notification, ShardChange};
pub use state_machine::resolution::ResolutionStep;
pub use state_machine::unreadable::{Blocked, Containment};
pub use types::Applied;
