//! Changes to the set of nodes: joining, maintenance, removal, and the operator commands and TLS keys that they need.

pub(super) mod admin_key;
mod growth;
pub(super) mod joining;
pub(super) mod maintenance;
pub(super) mod operations;
pub(super) mod quarantine;
pub(super) mod rejoin;
pub(super) mod removal;
mod splits;
pub(super) mod tls_keys;
