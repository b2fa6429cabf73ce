//! DESCRIBE THIS MODULE.

pub(super) mod expiry;
pub(super) mod purge;
