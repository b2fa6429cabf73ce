//! Groups of several replicas: real stores, real sockets on loopback, the real transport, in one process.
#![allow(clippy::unwrap_used)]

mod calls;
mod catalog;
mod ends;
mod failover;
mod lab;
mod levels;
mod many;
mod members;
mod moves;
#[allow(dead_code)]
#[path = "../harness/net.rs"]
mod net;
mod peers;
mod readers;
mod rebuild;
mod relay;
#[allow(dead_code)]
#[path = "../harness/retained.rs"]
mod retained;
mod snapshots;
mod unequal;
