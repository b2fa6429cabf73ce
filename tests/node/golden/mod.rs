//! DESCRIBE THIS MODULE.

pub(super) mod consumers;
pub(super) mod data;
