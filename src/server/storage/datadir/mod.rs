//! DESCRIBE THIS MODULE.

pub(super) mod clock_file;
pub(super) mod clock_past;
pub(super) mod cluster_file;
pub(super) mod create;
pub(super) mod identity;
pub(super) mod lock;
pub(super) mod manifest_check;
pub(super) mod rebuild;
