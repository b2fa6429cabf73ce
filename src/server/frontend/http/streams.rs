//! Renders `/metrics/streams` in the Prometheus text format.
//!
//! The process's recorder is not used, because it cannot remove the series of a deleted stream.

use std::fmt::Write as _;

use crate::base::metric_names::{self as names, PER_STREAM};
use crate::service::{ConsumerSample, StreamSample, StreamsSample};

/// Returns a stream's value of a metric, or `None` if the stream has no such series on this node.
fn stream_value(metric: &str, sample: &StreamSample) -> Option<f64> {
    let limits = sample.limits();
    let of_led_shards = |limit: u64| limit as f64 * sample.led_shards as f64;
    match metric {
        names::STREAM_PUBLISHED_MESSAGES_TOTAL => Some(sample.published_total as f64),
        _ if sample.led_shards == 0 => None,
        names::STREAM_LED_SHARDS => Some(sample.led_shards as f64),
        names::STREAM_STORED_MESSAGES => Some(sample.messages as f64),
        names::STREAM_STORED_BYTES => Some(sample.bytes as f64),
        names::STREAM_OFFLOADED_BYTES => sample.stream.uses_tier.then_some(sample.offloaded_bytes as f64),
        names::STREAM_OFFLOAD_WAITING_BYTES => sample.stream.uses_tier.then_some(sample.waiting_bytes as f64),
        names::STREAM_LIMIT_MESSAGES => limits.max_messages.map(of_led_shards),
        names::STREAM_LIMIT_BYTES => limits.max_bytes.map(of_led_shards),
        names::STREAM_MAX_AGE_SECONDS => limits.max_age_us.map(|us| us as f64 / 1e6),
        names::STREAM_LIMIT_USAGE_RATIO => sample.limit_usage,
        _ => None,
    }
}

/// Returns a consumer's value of a metric, or `None` if the consumer has no such series on this node.
fn consumer_value(metric: &str, sample: &ConsumerSample) -> Option<u64> {
    match metric {
        names::CONSUMER_ACKNOWLEDGED_MESSAGES_TOTAL => Some(sample.acknowledged_total),
        names::CONSUMER_REDELIVERED_MESSAGES_TOTAL => Some(sample.redelivered_total),
        _ if sample.led_shards == 0 => None,
        names::CONSUMER_BACKLOG_MESSAGES => Some(sample.backlog),
        names::CONSUMER_UNCOUNTED_MESSAGES => Some(sample.uncounted),
        names::CONSUMER_UNACKNOWLEDGED_MESSAGES => Some(sample.unacknowledged),
        names::CONSUMER_DEAD_LETTERS => Some(sample.dead_letters),
        names::CONSUMER_STALLED_SECONDS => Some(sample.stalled.as_secs()),
        names::CONSUMER_OLDEST_PENDING_SECONDS => Some(sample.oldest_pending.as_secs()),
        _ => None,
    }
}

pub(super) fn render(sample: &StreamsSample) -> String {
    let mut page = String::new();
    for metric in PER_STREAM {
        let (name, kind) = (metric.name, metric.kind.as_str());
        page += &format!("# HELP {name} {}\n# TYPE {name} {kind}\n", metric.help);
        // A metric uses as many of the values as it has labels.
        let mut write = |values: &[&str], value: f64| write_series(&mut page, name, metric.labels, values, value);
        match name {
            names::STREAM_OMITTED_STREAMS => write(&[], sample.omitted_streams as f64),
            names::CONSUMER_OMITTED_CONSUMERS => write(&[], sample.omitted_consumers as f64),
            _ => {}
        }
        for stream in &sample.streams {
            if let Some(value) = stream_value(name, stream) {
                let spec = &stream.stream.spec;
                let discard = if stream.discards_new() { "new" } else { "old" };
                write(&[&spec.namespace, &spec.name, discard], value);
            }
        }
        for consumer in &sample.consumers {
            if let Some(value) = consumer_value(name, consumer) {
                write(&[&consumer.namespace, &consumer.stream, &consumer.name], value as f64);
            }
        }
    }
    page
}

fn write_series(page: &mut String, name: &str, labels: &[&str], values: &[&str], value: f64) {
    page.push_str(name);
    for (index, (label, text)) in labels.iter().zip(values).enumerate() {
        page.extend([if index == 0 { "{" } else { "," }, label, "=\""]);
        for character in text.chars() {
            match character {
                '\\' => page.push_str("\\\\"),
                '"' => page.push_str("\\\""),
                '\n' => page.push_str("\\n"),
                other => page.push(other),
            }
        }
        page.push('"');
    }
    if !labels.is_empty() {
        page.push('}');
    }
    writeln!(page, " {value}").expect("writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut page = String::new();
        write_series(&mut page, "a", &["b", "c"], &["x\"} 1\ny", "\\", "unused"], 7.0);
        write_series(&mut page, "d", &[], &[], 0.5);
        assert_eq!(page, "a{b=\"x\\\"} 1\\ny\",c=\"\\\\\"} 7\nd 0.5\n");
    }
}
