//! DESCRIBE THIS MODULE.

pub(super) mod buckets;
pub(super) mod cluster;
pub(super) mod mirrors;
pub(super) mod remotes;
pub(super) mod server_info;
pub(super) mod streams;
