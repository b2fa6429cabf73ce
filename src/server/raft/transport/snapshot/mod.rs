//! DESCRIBE THIS MODULE.

pub(crate) mod progress;
pub(crate) mod receive;
pub(crate) mod send;
