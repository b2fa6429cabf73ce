//! Publishes the ack metrics of consumers with a `sample_freq`.
//!
//! The node that delivers a sampled message records the time. Any node can commit the ack, and then announces it to all
//! nodes. Both select the same messages by a hash of the sequence.
//!
//! Only NATS acks are sampled. A node remembers at least 32,768 sampled deliveries, until it restarts.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::source::Source;
use crate::Nats;
use crate::bus::NODE_NAMESPACE;
use crate::headers::HeaderBlock;
use crate::jetstream::consumer_config::{AckPolicy, ConsumerConfig};
use crate::jetstream::json::OVERRIDES_KEY;
use crate::service::{BoundConsumer, StreamView};
use crate::wire::v1;

const ACKED_SUBJECT: &str = "acked";
/// A node remembers at least this many sampled deliveries, for at least [`SAMPLE_TIMEOUT`].
const SAMPLES_MAX: usize = 32_768;
const SAMPLE_TIMEOUT: Duration = Duration::from_hours(1);
/// Maximum number of acks in one announcement.
const ANNOUNCED_ACKS_MAX: usize = 4_096;

/// The stream sequence and the attempt of a delivery.
type Attempt = (u64, u32);

pub(super) struct Sampler {
    instance: u64,
    percent: u64,
}

impl Sampler {
    fn new(consumer: &BoundConsumer, config: &ConsumerConfig) -> Option<Self> {
        let percent = config.sample_percent()?;
        (percent > 0 && config.ack_policy != AckPolicy::None).then(|| Self {
            instance: consumer.instance(),
            percent,
        })
    }

    /// Returns `None` if the consumer samples nothing.
    pub fn of(source: &Source, config: &ConsumerConfig) -> Option<Self> {
        let Source::Stored(puller) = source else { return None };
        Self::new(&puller.consumer, config)
    }

    fn selects(&self, sequence: u64) -> bool {
        xxh3_64_with_seed(&sequence.to_le_bytes(), self.instance) % 100 < self.percent
    }
}

/// The time and consumer sequence of each delivery, by consumer instance.
type Generation = HashMap<(u64, Attempt), (Instant, u64)>;

/// The sampled deliveries of this node that await their acks.
#[derive(Default)]
pub(super) struct Samples(Mutex<[Generation; 2]>);

impl Samples {
    pub fn record(&self, sampler: &Sampler, attempt: Attempt, consumer_sequence: u64) {
        if sampler.selects(attempt.0) {
            let [young, old] = &mut *self.0.lock();
            if young.len() >= SAMPLES_MAX {
                *old = std::mem::take(young);
            }
            young.insert((sampler.instance, attempt), (Instant::now(), consumer_sequence));
        }
    }

    fn take(&self, key: (u64, Attempt)) -> Option<(Instant, u64)> {
        self.0.lock().iter_mut().find_map(|samples| samples.remove(&key))
    }

    fn expire(&self) {
        let [young, old] = &mut *self.0.lock();
        *old = std::mem::take(young);
    }
}

#[derive(Serialize, Deserialize)]
struct Acked {
    namespace: String,
    stream: String,
    consumer: String,
    instance: u64,
    attempts: Vec<Attempt>,
}

impl Nats {
    /// Announces the sampled acks among those that have been committed.
    pub(in crate::jetstream) fn announce_samples(&self, consumer: &BoundConsumer, acks: &[v1::Ack]) {
        let overrides = consumer.metadata(OVERRIDES_KEY);
        if !overrides.is_some_and(|overrides| overrides.contains("\"sample_freq\"")) {
            return;
        }
        let spec = consumer.spec();
        let Some(sampler) = Sampler::new(consumer, &ConsumerConfig::of(&spec)) else {
            return;
        };
        let sampled = acks
            .iter()
            .filter(|ack| ack.kind() == v1::AckKind::Done && sampler.selects(ack.sequence));
        let attempts: Vec<_> = sampled.map(|ack| (ack.sequence, ack.attempt)).collect();
        for attempts in attempts.chunks(ANNOUNCED_ACKS_MAX) {
            let acked = Acked {
                namespace: spec.namespace.clone(),
                stream: spec.stream.clone(),
                consumer: spec.name.clone(),
                instance: sampler.instance,
                attempts: attempts.to_vec(),
            };
            self.respond(
                NODE_NAMESPACE,
                ACKED_SUBJECT,
                HeaderBlock::default(),
                json!(acked).to_string().as_bytes(),
            );
        }
    }
}

/// Passes the subject and body of each metric to `emit`.
pub(in crate::jetstream) async fn serve_samples(nats: &Nats, emit: impl Fn(&StreamView, String, Value)) {
    let (_subscription, mut announcements) = nats.subscribe_node(ACKED_SUBJECT);
    let samples = &nats.deliveries.samples;
    loop {
        let Ok(announcement) = tokio::time::timeout(SAMPLE_TIMEOUT, announcements.recv()).await else {
            samples.expire();
            continue;
        };
        let Some(announcement) = announcement else { return };
        let Ok(acked) = serde_json::from_slice::<Acked>(&announcement.payload) else {
            continue;
        };
        let Some(stream) = nats.service.stream_for_name(&acked.namespace, &acked.stream) else {
            continue;
        };
        let subject = format!("$JS.EVENT.METRIC.CONSUMER.ACK.{}.{}", acked.stream, acked.consumer);
        for (sequence, attempt) in acked.attempts {
            let Some((delivered, consumer_sequence)) = samples.take((acked.instance, (sequence, attempt))) else {
                continue;
            };
            let metric = json!({
                "stream": acked.stream,
                "consumer": acked.consumer,
                "consumer_seq": consumer_sequence,
                "stream_seq": sequence,
                "ack_time": delivered.elapsed().as_nanos() as u64,
                "deliveries": attempt,
            });
            emit(&stream, subject.clone(), metric);
        }
    }
}
