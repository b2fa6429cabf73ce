//! DESCRIBE THIS MODULE.

pub(crate) mod deadlines;
pub(crate) mod erase;
pub(crate) mod markers;
pub(crate) mod purge;
pub(crate) mod quota;
pub(crate) mod trim;
pub(crate) mod ttl;
