//! Fault injection against clusters under load, with checks of the resulting histories.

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
