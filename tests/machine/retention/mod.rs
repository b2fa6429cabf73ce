//! DESCRIBE THIS MODULE.

pub(super) mod bounded_work;
pub(super) mod per_subject;
pub(super) mod ttl;
