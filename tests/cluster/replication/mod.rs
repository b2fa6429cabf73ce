//! DESCRIBE THIS MODULE.

pub(super) mod catching_up;
pub(super) mod clients;
pub(super) mod clocks;
pub(super) mod elections;
pub(super) mod readers;
pub(super) mod stale_views;
