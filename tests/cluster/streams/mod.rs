//! Stream features on a cluster, such as atomic batches, counters, key-value buckets, schedules and TTLs.

pub(super) mod atomic;
pub(super) mod counters;
pub(super) mod dedicated;
pub(super) mod kv;
pub(super) mod kv_service;
pub(super) mod many;
pub(super) mod restrictions;
pub(super) mod rollup;
pub(super) mod schedules;
pub(super) mod transforms;
pub(super) mod ttl;
