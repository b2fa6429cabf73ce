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
mod holds;
pub(super) mod integrity;
pub(super) mod mirrors;
pub(super) mod quarantine;
pub(super) mod recovery;
mod region;
pub(super) mod remotes;
pub(super) mod replication;
mod restored_state;
mod specs;
mod stream_access;
mod stream_state;
pub(super) mod streams;
mod successor;
mod tier;
pub(super) mod upgrade;
