//! Tests of retention: TTLs, per-subject limits, and the bound on the work of an entry.

mod bounded_work;
mod lost;
mod per_subject;
mod ttl;
