//! Metrics of the data plane. Each handle is created once and is updated per batch or per log entry, never per message.

use std::collections::HashMap;
use std::time::Instant;

use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;

use super::publish::ingest::Outcome;
use crate::base::metric_names as names;
use crate::machine::{AckTimes, ItemOutcome};

/// Metric handles of the broker.
pub struct BrokerMetrics {
    pub(crate) queued_batches: metrics::Gauge,
    pub(crate) queue_overflows: Counter,
    stored: Counter,
    duplicate: Counter,
    /// Rejections by reason. The set of reasons is fixed, and each counter is created on first use.
    rejected: Mutex<HashMap<&'static str, Counter>>,
    published_messages: Counter,
    published_bytes: Counter,
    read_messages: Counter,
    read_bytes: Counter,
    publish_duration: Histogram,
    consumer_ack: Histogram,
    entry_bytes: Histogram,
    entry_items: Histogram,
    pub(super) expiry_runs: Counter,
}

impl Default for BrokerMetrics {
    fn default() -> Self {
        let outcome = |outcome| counter!(names::BROKER_PUBLISHES_TOTAL, "outcome" => outcome, "reason" => "none");
        Self {
            queued_batches: metrics::gauge!(names::BASE_MAILBOX_DEPTH_ITEMS, "mailbox" => "ingest"),
            queue_overflows: counter!(names::BASE_MAILBOX_REFUSALS_TOTAL, "mailbox" => "ingest"),
            stored: outcome("stored"),
            duplicate: outcome("duplicate"),
            rejected: Mutex::default(),
            published_messages: counter!(names::BROKER_PUBLISHED_MESSAGES_TOTAL),
            published_bytes: counter!(names::BROKER_PUBLISHED_BYTES_TOTAL),
            read_messages: counter!(names::BROKER_READ_MESSAGES_TOTAL),
            read_bytes: counter!(names::BROKER_READ_BYTES_TOTAL),
            publish_duration: histogram!(names::BROKER_PUBLISH_DURATION_SECONDS),
            consumer_ack: histogram!(names::BROKER_CONSUMER_ACK_SECONDS),
            entry_bytes: histogram!(names::BROKER_ENTRY_BYTES),
            entry_items: histogram!(names::BROKER_ENTRY_ITEMS),
            expiry_runs: counter!(names::BROKER_EXPIRY_RUNS_TOTAL),
        }
    }
}

impl BrokerMetrics {
    /// Records the outcome of a batch that was submitted to its shard. To avoid counting the batch twice, do not also
    /// record it as a rejection.
    pub(super) fn record_outcome(&self, submitted: Instant, bytes: usize, outcome: &Outcome) {
        self.publish_duration.record(submitted.elapsed().as_secs_f64());
        match outcome {
            Ok(ItemOutcome::Stored(stored)) if !stored.whole_duplicate => {
                self.stored.increment(1);
                self.published_messages.increment(stored.last.since(stored.first) + 1);
                self.published_bytes.increment(bytes as u64);
            }
            Ok(ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_)) => self.duplicate.increment(1),
            Ok(ItemOutcome::Rejected(refusal)) => self.record_rejection(refusal.reason().word),
            Err(e) => self.record_rejection(e.reason().word),
        }
    }

    /// Records a rejected publish. `reason` is one of the reasons in `docs/reference/errors.md`.
    pub fn record_rejection(&self, reason: &'static str) {
        let mut rejected = self.rejected.lock();
        let counter = rejected
            .entry(reason)
            .or_insert_with(|| counter!(names::BROKER_PUBLISHES_TOTAL, "outcome" => "refused", "reason" => reason));
        counter.increment(1);
    }

    /// Records the time from delivery to ack.
    pub(super) fn record_acks(&self, times: &AckTimes) {
        for (seconds, messages) in times.seconds() {
            self.consumer_ack.record_many(seconds, messages);
        }
    }

    /// Records the size of a proposed log entry that contains `items` batches.
    pub(super) fn record_entry(&self, items: usize, bytes: usize) {
        self.entry_items.record(items as f64);
        self.entry_bytes.record(bytes as f64);
    }

    /// Records messages sent to a client.
    pub fn record_read(&self, messages: u64, bytes: u64) {
        self.read_messages.increment(messages);
        self.read_bytes.increment(bytes);
    }
}
