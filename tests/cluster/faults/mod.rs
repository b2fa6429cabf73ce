//! Clusters of real processes to which things happen while clients are at work, and what must hold all the same.

mod checker;
mod disks;
mod full;
mod namespaces;
mod quorum;
mod random;
mod replace;
mod schedule;
mod slow;
mod upgrade;
mod verify;
mod workers;
