//! Fault injection against clusters under load, with checks of the resulting histories.

mod balancer;
mod bit_flips;
mod checker;
mod discovery;
mod disk_full;
mod disks;
mod kafka;
mod namespaces;
mod quorum;
mod random;
mod repair;
mod replace;
mod schedule;
mod slow_disks;
mod tables;
mod upgrade;
mod verify;
mod workers;
