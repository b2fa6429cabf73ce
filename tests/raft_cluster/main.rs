//! Groups of several replicas: real stores, real sockets on loopback, the real transport, in one process.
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
