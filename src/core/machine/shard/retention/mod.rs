//! Deletes messages by size limit, age, TTL or purge, with a bound on the work of each log entry.

pub(crate) mod deadlines;
mod erase;
mod markers;
pub(crate) mod purge;
pub(crate) mod quota;
pub(crate) mod surplus;
pub(crate) mod trim;
pub(crate) mod ttl;
