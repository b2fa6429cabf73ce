//! Tests of the store on real files, without a server.
#![allow(clippy::unwrap_used)]

mod apply_view;
mod damage;
mod failed_syncs;
mod log;
mod logs_in_messages;
mod rate;
mod space;
mod state;
mod torn_manifest;
