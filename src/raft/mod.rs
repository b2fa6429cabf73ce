//! Raft replication: the log store, the state machine adapter, the registry of local replicas and the peer transport.
//!
//! This is the only module that depends on openraft. See `docs/internals/replication.md`.

mod catalog;
mod checked;
mod codec;
mod coming;
mod consumer_statuses;
mod ends;
mod founding;
mod group;
mod group_metrics;
mod lag_history;
mod laggards;
mod load;
mod log_store;
mod members;
mod purge;
mod recording;
mod registry;
mod rescue;
mod rounds;
mod shard;
mod snapshot;
mod standing;
mod state_machine;
mod stuck;
mod subscriptions;
mod succession;
pub mod transport;
mod types;
mod watch;

#[cfg(test)]
mod tests;

pub use catalog::{MetaChange, MetaObserver};
pub use coming::InFlightGuard;
pub use group::{BarrierError, Group, GroupStatus, Pending, ProposeError, RaftTimings, StartMode};
pub use lag_history::LogLag;
pub use members::{ChangeError, Freshness, GroupReport, LeaderView, Members};
pub use purge::LogRetention;
pub use registry::{Groups, GroupsOptions};
pub use rescue::OfflineReplica;
pub use shard::{Positions, ShardDirectory, ShardHandle};
pub use standing::{ReplicaReport, in_sync_replicas};
pub use stuck::watch_disk_stall;
pub use subscriptions::{Subscription, Subscriptions};
pub use types::Applied;
pub use watch::GroupEvent;
