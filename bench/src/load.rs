//! The publish workload, the trait for systems under test, and throughput measurement.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::BoxFuture;

use crate::compare::RunResult;
use crate::lab::Lab;
use crate::payload::{Order, Subjects};
use crate::process::settle_disk;

/// A timed workload that publishes random messages asynchronously to a new stream on a new server.
#[derive(Debug, Clone)]
pub struct PublishLoad {
    pub message_bytes: usize,
    pub subjects: usize,
    pub order: Order,
    pub shards: u32,
    /// Messages retained per subject. 0 retains all.
    pub max_per_subject: u32,
    /// Number of replicas, each on its own node.
    pub replicas: u32,
    /// Latency that the preload library gives every fsync.
    pub sync_ms: Option<u64>,
    /// Batch size of Mainstem's publisher and of the storage limit's writes.
    pub batch_bytes: usize,
    /// Average bytes per fsync in Mainstem's last run, which the storage limit then matches. 0 if unknown.
    pub sync_bytes: Arc<AtomicU64>,
    pub warmup: Duration,
    pub measure: Duration,
}

impl PublishLoad {
    pub fn new(lab: &Lab, message_bytes: usize, subjects: usize) -> Self {
        Self {
            message_bytes,
            subjects,
            order: Order::Scattered,
            shards: 1,
            max_per_subject: 0,
            replicas: 1,
            sync_ms: None,
            batch_bytes: 256 << 10,
            sync_bytes: Arc::default(),
            warmup: lab.warmup,
            measure: lab.measure,
        }
    }

    /// Returns the subjects of one of `publishers`. In cyclic order, each has its own part of them.
    pub fn subjects_of(&self, prefix: &str, publisher: usize, publishers: usize) -> Subjects {
        match self.order {
            Order::Scattered => Subjects::new(prefix, self.subjects),
            Order::Cyclic => {
                Subjects::in_order(&format!("{prefix}.{publisher}"), self.subjects / publishers, self.order)
            }
        }
    }

    pub fn record_sync_bytes(&self, bytes: u64) {
        self.sync_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes per fsync. Until Mainstem has run, assumes one batch from each of the two publishers.
    pub fn sync_bytes(&self) -> u64 {
        match self.sync_bytes.load(Ordering::Relaxed) {
            0 => 2 * self.batch_bytes as u64,
            seen => seen,
        }
    }

    pub fn conditions(&self) -> BTreeMap<String, String> {
        let mut conditions = BTreeMap::new();
        let mut put = |name: &str, value: String| conditions.insert(name.to_owned(), value);
        put("message_bytes", format!("{} (random payload)", self.message_bytes));
        put("subjects", self.subjects.to_string());
        put("shards", self.shards.to_string());
        if self.max_per_subject > 0 {
            put("max_per_subject", self.max_per_subject.to_string());
        }
        put("replicas", self.replicas.to_string());
        put("message_ids", "none".to_owned());
        conditions
    }
}

pub trait System: Send + Sync {
    /// Returns the system's name in the report.
    fn name(&self) -> &'static str;
    fn publish<'a>(&'a self, lab: &'a Lab, load: &'a PublishLoad) -> BoxFuture<'a, Result<RunResult>>;
}

/// See [`settle_disk`].
pub async fn settle(path: &Path) -> Result<()> {
    let path = path.to_path_buf();
    tokio::task::spawn_blocking(move || settle_disk(&path)).await?
}

/// Counts acknowledged messages and tells the publishers when to stop.
#[derive(Clone)]
pub struct Meter {
    counts: Arc<[Count]>,
    stopped: Arc<AtomicBool>,
}

/// A counter on its own cache line, to avoid false sharing between publishers.
#[repr(align(128))]
#[derive(Default)]
struct Count(AtomicU64);

impl Meter {
    pub fn new(publishers: usize) -> Self {
        Self {
            counts: (0..publishers).map(|_| Count::default()).collect(),
            stopped: Arc::default(),
        }
    }

    pub fn add(&self, publisher: usize, messages: u64) {
        self.counts[publisher].0.fetch_add(messages, Ordering::Relaxed);
    }

    pub fn stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub fn total(&self) -> u64 {
        self.counts.iter().map(|c| c.0.load(Ordering::Relaxed)).sum()
    }

    /// Waits for the warm-up, measures, and then stops the publishers. Calls `at_edge` at the start and the end of the
    /// measurement. Returns the messages per second and the number of messages.
    pub async fn measure(&self, warmup: Duration, measure: Duration, at_edge: impl FnMut()) -> (f64, u64) {
        let mut at_edge = at_edge;
        tokio::time::sleep(warmup).await;
        let (begin, before) = (Instant::now(), self.total());
        at_edge();
        tokio::time::sleep(measure).await;
        let (elapsed, after) = (begin.elapsed(), self.total());
        at_edge();
        self.stop();
        let messages = after - before;
        (messages as f64 / elapsed.as_secs_f64(), messages)
    }
}
