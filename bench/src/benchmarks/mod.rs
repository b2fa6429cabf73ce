//! The list of benchmarks and their targets.

mod backup;
mod choice;
mod compression;
mod console;
mod consume;
mod create;
mod deliver;
mod disk;
mod event_streams;
mod everyday;
mod failover;
mod filter;
mod go_client;
mod grants;
mod idle_consumers;
mod kafka;
mod kafka_fetch;
mod kafka_peer;
mod kv;
mod list;
mod many_streams;
mod memory;
mod mirror;
mod nats_clients;
mod nats_remote;
mod publish;
mod publish_latency;
mod read;
mod rebuild;
mod region_failover;
mod regions;
mod reports;
mod restart;
mod revocation;
mod rolling;
mod scaling;
mod scrub;
mod selective;
mod shards;
mod shared_names;
mod spread;
mod tier_life;
mod tiering;
mod tokens;
mod unary;
mod waits;

use std::time::Duration;

use anyhow::Result;
use futures_util::future::BoxFuture;

pub use self::choice::{Choice, WITH_CLOUD, WITH_VARIANTS, choose};
pub use self::list::ALL;
use crate::lab::Lab;
use crate::report::Row;

/// A benchmark. Its name must stay stable, because reports are compared by name.
pub struct Benchmark {
    pub name: &'static str,
    pub about: &'static str,
    /// Time after which the benchmark is aborted.
    pub timeout: Duration,
    pub measure: for<'a> fn(&'a Lab, &'a str) -> BoxFuture<'a, Result<Vec<Row>>>,
}
