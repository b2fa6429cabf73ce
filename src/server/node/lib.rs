//! The server process: loads the configuration, starts the node's components, serves, and drains on shutdown. All
//! components from storage up to the API are behind the [`Engine`] trait.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod accept;
mod access;
pub mod build_info;
pub mod cluster;
pub mod command;
pub mod config;
mod descriptors;
mod dev_cluster;
mod discovery;
pub mod engine;
mod extract;
mod file_limit;
pub mod gateway;
mod health;
mod inflate;
mod kafka;
mod listener;
pub mod logging;
mod nats;
pub mod ports;
mod rebuild;
pub mod request_layer;
mod rescue;
pub mod run;
mod signals;
pub mod start;
mod store_options;
mod store_tasks;
mod stored_access;
mod systemd;
mod temp_dir;
mod terminal;
pub mod tls;
mod token;
mod waiting;

use mainstem_broker as broker;
use mainstem_bus as bus;
use mainstem_control as control;
use mainstem_core::{base, machine, wire};
use mainstem_frontend as frontend;
use mainstem_protocol::model;
use mainstem_raft as raft;
use mainstem_service as service;
use mainstem_storage as storage;

pub use command::{dev, server};
pub use config::{Config, DevArgs, ServerArgs};
pub use engine::{CloseError, Context, Engine, StartError};
pub use extract::{ExtractArgs, extract};
pub use ports::Ports;
pub use rescue::{RescueArgs, rescue};
pub use run::{Exit, run};
