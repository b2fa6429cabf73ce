//! End-to-end tests of a single server process, through its API, the client, the command line and its data directory.
#![allow(clippy::unwrap_used)]

use mainstem_harness as harness;

mod admin;
mod admission;
mod bad_days;
mod bad_input;
mod cli;
mod cli_arguments;
mod cli_consume;
mod cli_input;
mod cli_schedules;
mod cli_streams;
mod cli_terminal;
mod cli_views;
mod client;
mod cluster_of_one;
mod config_file;
mod golden_consumers;
mod golden_data;
mod grpc_edge;
mod life;
mod message_ids;
mod metrics;
mod process;
mod producers;
mod python_example;
mod readers;
mod torture;
