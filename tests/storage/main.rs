//! Tests of the store on real files, without a server.
#![allow(clippy::unwrap_used)]

mod apply_view;
mod damage;
mod embedded_wal;
mod failed_syncs;
mod ingest_benchmark;
mod log;
mod payload;
mod space;
mod state;
mod tables;
mod torn_manifest;
mod zero_fill;
