//! Metrics per stream and per consumer.
