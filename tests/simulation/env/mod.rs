//! DESCRIBE THIS MODULE.

pub(super) mod disk;
pub(super) mod host;
pub(super) mod net;
