//! The ways in which an imported stream or consumer can differ from its original.

use serde_json::Value;

use super::Options;
use super::source::StreamState;

/// The settings whose removal neither deletes a stored message nor changes the messages that a consumer selects.
pub const DROPPABLE_SETTINGS: [&str; 13] = [
    "backoff",
    "compression",
    "consumer_limits",
    "description",
    "duplicate_window",
    "inactive_threshold",
    "max_consumers",
    "metadata",
    "persist_mode",
    "placement",
    "rate_limit_bps",
    "republish",
    "sample_freq",
];

/// Returns the settings that were removed.
pub(super) fn drop_settings(config: &mut Value, options: &Options) -> Vec<&'static str> {
    let mut dropped = Vec::new();
    for name in DROPPABLE_SETTINGS {
        if options.drop_settings.iter().any(|wanted| wanted == name)
            && config.as_object_mut().and_then(|fields| fields.remove(name)).is_some()
        {
            dropped.push(name);
        }
    }
    dropped
}

/// Returns a warning if the imported consumer may deliver messages that the original would not deliver again.
pub(super) fn redelivery_warning(stream: &Value, state: StreamState, consumer: &Value) -> Option<String> {
    let number = |pointer: &str| consumer.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
    let above_floor =
        |field: &str| number(&format!("/delivered/{field}")).saturating_sub(number(&format!("/ack_floor/{field}")));
    let retained = (number("/delivered/stream_seq") + 1)
        .saturating_sub(state.first_seq.max(1))
        .min(state.messages);
    let (pending, config) = (number("/num_ack_pending"), &consumer["config"]);
    let starts_at_last = config["deliver_policy"]
        .as_str()
        .is_some_and(|policy| policy.starts_with("last"));
    let (delivered, which) = match stream["retention"].as_str() {
        Some("workqueue") if number("/config/max_deliver") > 0 => (retained, "that have reached max_deliver"),
        Some("interest") if number("/config/max_deliver") > 0 => (
            retained,
            "that were acknowledged, because NATS does not report which ones have reached max_deliver",
        ),
        // A work queue has deleted its acknowledged messages.
        Some("workqueue") => return None,
        _ if pending == 0 => return None,
        _ if starts_at_last && number("/ack_floor/stream_seq") == 0 => (
            retained,
            "that were acknowledged or skipped, because NATS does not report where the consumer started",
        ),
        _ => (
            retained.min(above_floor("stream_seq")).min(above_floor("consumer_seq")),
            "that were acknowledged out of order",
        ),
    };
    let count = delivered.saturating_sub(pending);
    (count > 0).then(|| {
        format!(
            "consumer {} will redeliver up to {count} messages {which}",
            consumer["name"]
        )
    })
}
