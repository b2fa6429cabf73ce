//! Integration tests that run clusters of real server processes.
#![allow(clippy::unwrap_used)]

use mainstem_harness as harness;

mod consumers;
mod dev;
mod faults;
mod membership;
mod regions;
mod replica_changes;
mod replication;
mod streams;
