//! Replication under failures: elections, catching up, clock faults, and what clients and readers observe meanwhile.

pub(super) mod catching_up;
pub(super) mod clients;
pub(super) mod clocks;
pub(super) mod elections;
pub(super) mod readers;
pub(super) mod stale_views;
