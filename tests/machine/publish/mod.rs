//! DESCRIBE THIS MODULE.

pub(super) mod counters;
pub(super) mod guards;
pub(super) mod message_ids;
pub(super) mod producers;
pub(super) mod rollup;
