//! Tests of multi-replica Raft groups in one process, with real stores and the real transport on loopback sockets.
#![allow(clippy::unwrap_used)]

use mainstem_harness::{net, retained, seed};

mod access;
mod calls;
mod catalog;
mod cluster;
mod divergence;
mod failover;
mod feature_levels;
mod many_groups;
mod membership;
mod peers;
mod readers;
mod rebuild;
mod relay;
mod replica_failures;
mod shard_moves;
mod snapshots;
mod staging;
