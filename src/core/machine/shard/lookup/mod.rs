//! DESCRIBE THIS MODULE.

pub(crate) mod cache;
pub(crate) mod history;
pub(crate) mod wildcard;
