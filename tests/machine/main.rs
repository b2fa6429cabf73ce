//! Tests of the deterministic components: the shard and catalog state machines, and the placement planner.
#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

mod access;
mod advisories;
mod catalog;
mod consumers;
mod copies;
mod kafka;
mod mirror;
mod moves;
mod placement;
mod publish;
mod regions;
mod retention;
mod schedules;
mod scripts;
mod shard;
mod support;
mod takeover_limits;
mod tiering;
