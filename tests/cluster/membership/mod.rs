//! DESCRIBE THIS MODULE.

pub(super) mod joining;
pub(super) mod maintenance;
pub(super) mod operations;
pub(super) mod removal;
pub(super) mod tls_keys;
