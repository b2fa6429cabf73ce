//! Administration of streams, the cluster, links and mirrors.

pub(super) mod cluster;
pub(super) mod mirrors;
pub(super) mod remotes;
pub(super) mod streams;
