//! Integration tests that run clusters of real server processes.
#![allow(clippy::unwrap_used)]

use mainstem_harness as harness;

mod atomic;
mod catching_up;
mod clients;
mod clocks;
mod consumer_orders;
mod consumer_pace;
mod consumer_ranks;
mod consumer_reach;
mod consumer_restarts;
mod consumer_settings;
mod consumers;
mod counters;
mod dedicated;
mod dev;
mod faults;
mod filtered_consumers;
mod gateways;
mod joining;
mod kv;
mod links;
mod maintenance;
mod mirror_edges;
mod mirrors;
mod old_views;
mod ops;
mod readers;
mod regions;
mod removal;
mod replica_changes;
mod returned;
mod rollup;
mod rules;
mod schedules;
mod sources;
mod succession;
mod timed;
mod tls_keys;
mod transforms;
