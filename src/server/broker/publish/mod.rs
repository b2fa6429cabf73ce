//! DESCRIBE THIS MODULE.

pub mod buckets;
pub mod counters;
pub(super) mod forward;
pub mod ingest;
pub mod instructions;
pub(super) mod resume;
pub(super) mod rollup;
pub(super) mod schedules;
pub mod transform;
pub mod validate;
pub(super) mod worker;
