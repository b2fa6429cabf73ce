//! The parts of the Mainstem server that depend on neither RocksDB nor openraft.
//!
//! - [`base`]: tasks, memory budgets, the clock, error reasons and metric names.
//! - [`wire`]: the messages of the peer protocol, the Raft log and the stored state.
//! - [`machine`]: the deterministic state machines that the Raft log drives.

pub mod base;
pub mod machine;
pub mod wire;

use mainstem_protocol::model;
