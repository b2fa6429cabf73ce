//! The server of Mainstem, a Raft-replicated, persistent stream store.
//!
//! The modules form layers, listed here from the top down. A module may import only from the layers below it, which
//! `tests/conventions/tidy.rs` checks.
//!
//! | Module | Crate | Responsibility |
//! |---|---|---|
//! | [`node`] | server | Configuration, startup and shutdown |
//! | [`frontend`], [`gateway`] | server | The gRPC, NATS and HTTP APIs; links to other clusters |
//! | [`service`] | server | Client operations, independent of the protocol |
//! | [`broker`] | server | Data plane: routing, publishing, reading and consumers |
//! | [`bus`] | server | Core NATS messages, which are not stored |
//! | [`control`] | server | Control plane: membership, placement and reconciliation |
//! | [`raft`] | server | Raft groups; the only user of openraft |
//! | [`storage`] | server | The log and the state on disk; the only user of RocksDB |
//! | [`machine`] | core | Deterministic state machines |
//! | [`wire`] | core | Generated protocol messages, and validation of specs |
//! | [`model`] | client | Ids, subjects, limits and the batch format |
//! | [`base`] | core | Tasks, budgets, the clock, error reasons and metric names |
//!
//! The command line, [`cli`], depends only on the Rust client, [`client`].

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

pub mod broker;
pub mod bus;
pub mod control;
pub mod frontend;
pub mod gateway;
pub mod node;
pub mod raft;
pub mod service;
pub mod storage;

pub use mainstem_cli as cli;
pub use mainstem_client as client;
pub use mainstem_client::model;
pub use mainstem_core::{base, machine, wire};
