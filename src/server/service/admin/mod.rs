//! Administration of access, streams, the cluster, links, mirrors and upgrades.

pub(super) mod access;
pub(super) mod backup;
pub(super) mod cluster;
mod declare;
mod description;
mod durability;
mod ensure;
mod growth;
mod held_locks;
pub(super) mod integrity;
pub(super) mod mirrors;
mod older_mirrors;
pub(super) mod quarantine;
pub(super) mod recovery;
mod region;
pub(super) mod remotes;
pub(super) mod replication;
mod specs;
mod stream_access;
mod stream_state;
pub(super) mod streams;
mod tier;
pub(super) mod upgrade;
