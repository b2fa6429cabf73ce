//! Tests of publishing: deduplication, stream restrictions, counters and rollups.

mod counters;
mod guards;
mod message_ids;
mod producers;
mod rollup;
