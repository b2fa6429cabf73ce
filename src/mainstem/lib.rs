//! The server of Mainstem, a Raft-replicated, persistent stream store.
//!
//! This crate re-exports the layers, listed here from the top down. A layer may depend only on the layers below it.
//! Each layer from `storage` up is a crate of its own, such as `mainstem-storage`. `model` and the public protocol are
//! in [`protocol`], and the others are in `mainstem-core`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `node` | Configuration, startup and shutdown |
//! | `frontend`, `gateway` | The gRPC and HTTP APIs; links to other clusters |
//! | `kafka` | The Kafka listener |
//! | `nats` | The NATS and JetStream listener |
//! | `service` | Client operations, independent of the protocol |
//! | `broker` | Data plane: routing, publishing, reading and consumers |
//! | `bus` | Core NATS messages, which are not stored |
//! | `control` | Control plane: membership, placement and reconciliation |
//! | `raft` | Raft groups; the only user of openraft |
//! | `storage` | The log and the state on disk; the only user of RocksDB |
//! | `machine` | Deterministic state machines |
//! | `wire` | Generated protocol messages, and validation of specs |
//! | `model` | Ids, subjects, limits and the batch format |
//! | `base` | Tasks, budgets, the clock, error reasons and metric names |
//!
//! The command line, `cli`, depends only on the Rust client, [`client`].
//!
//! Only [`client`] and [`protocol`] are for applications. The other items are hidden, and can change in any release.

#[doc(hidden)]
pub use mainstem_broker as broker;
#[doc(hidden)]
pub use mainstem_bus as bus;
#[doc(hidden)]
pub use mainstem_cli as cli;
pub use mainstem_client as client;
#[doc(hidden)]
pub use mainstem_control as control;
#[doc(hidden)]
pub use mainstem_core::{base, machine, wire};
#[doc(hidden)]
pub use mainstem_frontend as frontend;
#[doc(hidden)]
pub use mainstem_gateway as gateway;
#[doc(hidden)]
pub use mainstem_kafka as kafka;
#[doc(hidden)]
pub use mainstem_nats as nats;
#[doc(hidden)]
pub use mainstem_node as node;
pub use mainstem_protocol as protocol;
#[doc(hidden)]
pub use mainstem_protocol::model;
#[doc(hidden)]
pub use mainstem_raft as raft;
#[doc(hidden)]
pub use mainstem_service as service;
#[doc(hidden)]
pub use mainstem_storage as storage;
