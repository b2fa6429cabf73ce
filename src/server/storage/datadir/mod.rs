//! The data directory: creating and locking it, the small files beside the two databases, and rebuilding it after
//! corruption.

pub(super) mod clock_file;
pub(super) mod clock_past;
pub(super) mod cluster_file;
pub(super) mod create;
pub(super) mod founding_vote;
pub(super) mod identity;
pub(super) mod lock;
pub(super) mod manifest_check;
pub(super) mod modes;
pub(super) mod rebuild;
pub(super) mod removed_nodes;
pub(super) mod secrets;
pub(super) mod upgrade_hold;
