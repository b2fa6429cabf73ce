//! Benchmark results.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::Load;
use super::publish::per_second;
use crate::client::model::micros;
use crate::output;
use crate::units::{show_count, show_latency_us, show_size};

/// Latency histogram in microseconds, with three significant digits and a maximum of ten minutes.
#[derive(Debug)]
pub(super) struct Latency(Histogram<u64>);

impl Latency {
    pub(super) fn new() -> Self {
        Latency(Histogram::new_with_bounds(1, 600_000_000, 3).expect("the bounds are valid"))
    }

    pub(super) fn record(&mut self, took: Duration) {
        self.record_us(micros(took));
    }

    pub(super) fn record_us(&mut self, us: u64) {
        self.0.saturating_record(us.max(1));
    }

    pub(super) fn add(&mut self, other: &Latency) {
        self.0.add(&other.0).expect("the same bounds");
    }

    fn text(&self) -> String {
        let at = |q: f64| show_latency_us(self.0.value_at_quantile(q));
        format!(
            "p50 {}   p90 {}   p99 {}   p99.9 {}   max {}",
            at(0.5),
            at(0.9),
            at(0.99),
            at(0.999),
            show_latency_us(self.0.max())
        )
    }

    fn json(&self) -> LatencyJson {
        let at = |q: f64| self.0.value_at_quantile(q);
        LatencyJson {
            samples: self.0.len(),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p99_9: at(0.999),
            max: self.0.max(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Published {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) took: Duration,
    /// Latency from publish to ack.
    pub(super) latency: Latency,
}

#[derive(Debug, Default)]
pub(super) struct Read {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) took: Duration,
    pub(super) distinct: u64,
    pub(super) repeated: u64,
    /// Latency from publish to delivery. Measured only by `bench pubsub`.
    pub(super) latency: Option<Latency>,
}

#[derive(Debug)]
pub(super) struct Report {
    pub(super) published: Option<Published>,
    pub(super) read: Option<Read>,
    pub(super) verified: Option<bool>,
}

/// The output of `bench --json`.
#[derive(Debug, Serialize)]
pub(super) struct ReportJson {
    kind: String,
    load: LoadJson,
    published: Option<ThroughputJson>,
    read: Option<ThroughputJson>,
    verified: Option<bool>,
}

#[derive(Debug, Serialize)]
struct LoadJson {
    count: u64,
    size: u64,
    subjects: u64,
    publishers: u32,
    shards: u32,
    replicas: Option<u32>,
    batch_bytes: u64,
    batch_messages: u64,
    linger_us: u64,
    in_flight_bytes: u64,
    sync: bool,
    msg_ids: bool,
    codec: &'static str,
}

#[derive(Debug, Serialize)]
struct ThroughputJson {
    messages: u64,
    bytes: u64,
    seconds: f64,
    messages_per_second: f64,
    mb_per_second: f64,
    latency_us: Option<LatencyJson>,
}

/// Latency percentiles in microseconds.
#[derive(Debug, Serialize)]
struct LatencyJson {
    samples: u64,
    p50: u64,
    p90: u64,
    p99: u64,
    p99_9: u64,
    max: u64,
}

fn rate(messages: u64, bytes: u64, took: Duration) -> String {
    format!(
        "{} messages/s, {:.1} MB/s, in {:.2} s",
        show_count(per_second(messages, took) as u64),
        per_second(bytes, took) / 1e6,
        took.as_secs_f64()
    )
}

impl Report {
    pub(super) fn text(&self, kind: &str, load: &Load) -> String {
        let mut pairs = vec![(
            "load",
            format!(
                "{kind}: {} messages of {}, {} subject(s), {} publisher(s){}, batches up to {}, codec {}",
                show_count(self.published.as_ref().map_or(load.count, |p| p.messages)),
                show_size(load.size),
                show_count(load.subjects),
                load.publishers,
                if load.sync { ", one at a time" } else { "" },
                show_size(load.batch_bytes),
                load.codec.as_str(),
            ),
        )];
        if let Some(p) = &self.published {
            pairs.push(("published", rate(p.messages, p.bytes, p.took)));
            pairs.push(("publish to ack", p.latency.text()));
        }
        if let Some(r) = &self.read {
            pairs.push(("read", rate(r.messages, r.bytes, r.took)));
            if let Some(latency) = &r.latency {
                pairs.push(("publish to delivery", latency.text()));
            }
        }
        let verified = match self.verified {
            Some(true) => "verified: every message was read once, in order and intact",
            Some(false) | None => "not verified",
        };
        pairs.push(("content", verified.to_owned()));
        output::pairs(&pairs)
    }

    pub(super) fn json(&self, kind: &str, load: &Load) -> ReportJson {
        let throughput = |messages: u64, bytes: u64, took: Duration, latency: Option<&Latency>| ThroughputJson {
            messages,
            bytes,
            seconds: took.as_secs_f64(),
            messages_per_second: per_second(messages, took),
            mb_per_second: per_second(bytes, took) / 1e6,
            latency_us: latency.map(Latency::json),
        };
        ReportJson {
            kind: kind.to_owned(),
            load: LoadJson {
                count: load.count,
                size: load.size,
                subjects: load.subjects,
                publishers: load.publishers,
                shards: load.shards,
                replicas: load.replicas,
                batch_bytes: load.batch_bytes,
                batch_messages: load.batch_messages,
                linger_us: micros(load.linger),
                in_flight_bytes: load.in_flight,
                sync: load.sync,
                msg_ids: load.msg_ids,
                codec: load.codec.as_str(),
            },
            published: self
                .published
                .as_ref()
                .map(|p| throughput(p.messages, p.bytes, p.took, Some(&p.latency))),
            read: self
                .read
                .as_ref()
                .map(|r| throughput(r.messages, r.bytes, r.took, r.latency.as_ref())),
            verified: self.verified,
        }
    }
}
