//! Tests of multi-replica Raft groups in one process, with real stores and the real transport on loopback sockets.
#![allow(clippy::unwrap_used)]

use mainstem_harness::{net, retained};

mod calls;
mod catalog;
mod ends;
mod failover;
mod lab;
mod levels;
mod many;
mod members;
mod moves;
mod peers;
mod readers;
mod rebuild;
mod relay;
mod snapshots;
mod unequal;
