//! Tests of the server process: configuration, lifecycle, metrics and fault handling.

pub(super) mod admin_key;
pub(super) mod config_file;
pub(super) mod corruption;
pub(super) mod faults;
pub(super) mod lifecycle;
pub(super) mod metrics;
pub(super) mod process;
pub(super) mod resources;
