//! Snapshots of one group's state.
//!
//! The sender [exports](export) the state in content-defined [chunks](pieces). The receiver [compares](compare) them
//! with its own data, [stages](stage) the missing chunks as table files, and [installs](install) the result atomically.

pub(super) mod compare;
pub(super) mod export;
pub(super) mod install;
pub(super) mod pieces;
pub(super) mod stage;
pub(super) mod staged_file;
