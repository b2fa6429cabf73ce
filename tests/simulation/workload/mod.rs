//! The workloads that scenarios combine: clients, operator commands, membership changes and shard moves.

pub(super) mod admin;
pub(super) mod admin_burst;
pub(super) mod clients;
pub(super) mod consumers;
pub(super) mod membership;
pub(super) mod replica_failures;
pub(super) mod shard_moves;
pub(super) mod trims;
