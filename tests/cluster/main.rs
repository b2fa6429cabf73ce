//! Integration tests that run clusters of real server processes.
#![allow(clippy::unwrap_used)]

use mainstem_harness as harness;

mod access;
mod access_admin;
mod backup;
mod backup_api;
mod combinations;
mod consumers;
mod dev;
mod events;
mod faults;
mod membership;
mod monitoring;
mod nats;
mod regions;
mod replica_changes;
mod replication;
mod streams;
