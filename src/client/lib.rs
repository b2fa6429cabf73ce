//! The Rust client for Mainstem.
//!
//! New programs use the module [`current`]. Start with [`current::Client`].
//!
//! The crate root has the API of release 0.2.0, which does not change. Programs can construct and match its types
//! exhaustively, so they cannot carry later settings or error details. Each of its handles converts to and from the
//! handle of the same name in [`current`] with `From`, so a program can migrate one call at a time.
//!
//! Items hidden from this documentation are shared with the server and may change in any version.

// A match on a protocol enum needs a wildcard arm, which is unreachable if another crate enables the protocol's feature
// `unstable-exhaustive-types`.
#![allow(unreachable_patterns)]

mod access;
mod admin;
mod atomic;
mod backup;
mod client;
mod cluster;
mod coalescer;
mod config;
mod connection;
mod consumer;
mod counter;
pub mod current;
mod error;
mod error_details;
mod get;
mod idempotency;
mod integrity;
mod kv;
mod links;
mod lock;
mod publisher;
mod quarantine;
mod reader;
mod recovery;
mod region;
mod released;
mod settings;
mod test_server;
#[cfg(test)]
mod testing;

// This imports both the module and the macro.
use mainstem_protocol::message;
#[doc(hidden)]
pub use mainstem_protocol::{backoff, model, retry, wire};

pub use released::*;

/// Compiles the examples in the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct Readme;

/// Compiles the examples in the manual's Rust guide as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/develop/rust.md")]
struct Guide;
