//! Snapshot transfers, which bring a replica up to date when the log no longer has the entries that it needs.

mod error;
pub(super) mod progress;
mod receive;
mod send;
