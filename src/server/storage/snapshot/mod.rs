//! DESCRIBE THIS MODULE.

pub(super) mod compare;
pub(super) mod export;
pub(super) mod install;
pub(super) mod pieces;
pub(super) mod stage;
pub(super) mod staged_file;
