//! End-to-end tests of a single server process, through its API, the client, the command line and its data directory.
#![allow(clippy::unwrap_used)]

use mainstem_harness as harness;

mod api;
mod cli;
mod client;
mod console;
mod golden;
mod http;
mod kafka_groups;
mod server;
mod torture;
