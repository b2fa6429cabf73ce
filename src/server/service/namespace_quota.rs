//! The limit on the bytes that a namespace retains.
//!
//! The shards of a namespace belong to many Raft groups, so no single log can enforce their total exactly. Each node
//! instead samples the sizes of the shards, and rejects publishes while the total is at or above the limit.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use super::ServiceError;
use crate::base::{metric_names as names, reason};
use crate::control::operations::Operations;
use crate::control::reports::ClusterState;
use crate::control::view::{ShardPlace, StreamView, View};
use crate::model::ShardId;
use crate::model::batch::{BatchView, RecordView};
use crate::model::instruction::{KV_OPERATION, MARKER_BYTES};
use crate::model::limits::SHORT_SUBJECT_BYTES_MAX;
use crate::model::rollup::ROLLUP;

/// Minimum interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval is at least this long for each sampled shard, which bounds the cost of sampling in a large cluster.
const INTERVAL_PER_SHARD: Duration = Duration::from_millis(1);

/// The resources that a namespace uses.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub streams: u32,
    pub bytes: u64,
}

/// Samples the size of namespaces that have a byte quota, and enforces the quota on publishes.
pub struct NamespaceQuotas {
    operations: Arc<Operations>,
    /// Whether `full` has any entry. This is all that a publish reads while every namespace is within its quota.
    any_full: AtomicBool,
    /// The sampled size of each namespace that has reached its quota.
    full: RwLock<HashMap<String, u64>>,
    /// The size of each shard in the latest sample. A shard whose replicas do not respond keeps its previous size.
    shard_bytes: Mutex<HashMap<ShardId, u64>>,
}

impl NamespaceQuotas {
    pub(super) fn new(operations: Arc<Operations>) -> Arc<Self> {
        Arc::new(Self {
            operations,
            any_full: AtomicBool::new(false),
            full: RwLock::default(),
            shard_bytes: Mutex::default(),
        })
    }

    fn view(&self) -> &View {
        self.operations.control().view()
    }

    /// Rejects a validated batch if the stream's namespace has reached its byte quota, unless the batch only deletes.
    pub(super) fn check(&self, stream: &StreamView, batch: &Bytes) -> Result<(), ServiceError> {
        if !self.any_full.load(Ordering::Relaxed) {
            return Ok(());
        }
        let namespace = &stream.spec.namespace;
        let Some(used) = self.full.read().get(namespace).copied() else {
            return Ok(());
        };
        // Compare with the current limit, so that raising the quota takes effect before the next sample.
        let limit = self.view().access().quota(namespace).map_or(0, |quota| quota.bytes);
        if limit == 0 || used < limit || only_deletes(stream, batch) {
            return Ok(());
        }
        metrics::counter!(names::QUOTA_REJECTIONS_TOTAL, "quota" => "namespace_bytes").increment(1);
        let message = format!(
            "namespace {namespace:?} holds {used} bytes and has a quota of {limit} bytes; nothing was stored: purge or \
             remove streams, or raise the limit with `mainstem quota set {namespace} --bytes SIZE`"
        );
        Err(ServiceError::new(reason::QUOTA_EXCEEDED, message))
    }

    /// Measures the current usage of namespaces, in the given order.
    pub(super) async fn usage(&self, namespaces: &[&str]) -> Vec<Usage> {
        self.measure(namespaces).await.0
    }

    /// Returns the usage of each namespace and the size of each of their shards.
    async fn measure(&self, namespaces: &[&str]) -> (Vec<Usage>, HashMap<ShardId, u64>) {
        let streams_of = |namespace: &&str| self.view().list(namespace, "", None, usize::MAX);
        let streams: Vec<_> = namespaces.iter().map(streams_of).collect();
        let places = streams.iter().flatten().flat_map(|stream| &stream.shards);
        let places: Vec<ShardPlace> = places.copied().collect();
        let mut sizes = HashMap::with_capacity(places.len());
        // A request without shards would make the nodes report all of their shards.
        if !places.is_empty() {
            let reports = self.operations.gather_shards(&places).await;
            let (cluster, previous) = (ClusterState::new(&reports), self.shard_bytes.lock());
            for place in &places {
                let reported = cluster.shard(place.group, place.shard.get()).map(|state| state.bytes);
                let bytes = reported.or_else(|| previous.get(&place.shard).copied());
                sizes.insert(place.shard, bytes.unwrap_or(0));
            }
        }
        let usage = streams.iter().map(|streams| {
            let shards = streams.iter().flat_map(|stream| &stream.shards);
            Usage {
                streams: u32::try_from(streams.len()).unwrap_or(u32::MAX),
                bytes: shards.filter_map(|place| sizes.get(&place.shard)).sum(),
            }
        });
        (usage.collect(), sizes)
    }

    /// Returns the byte limit of each namespace that has one.
    fn limits(&self) -> BTreeMap<String, u64> {
        let access = self.view().access();
        let limited = access.quotas().filter(|quota| quota.bytes > 0);
        limited.map(|quota| (quota.namespace.clone(), quota.bytes)).collect()
    }

    /// Takes one sample, and returns the time until the next one is due.
    async fn sample(&self, limits: &BTreeMap<String, u64>) -> Duration {
        let namespaces: Vec<&str> = limits.keys().map(String::as_str).collect();
        let (usage, sizes) = self.measure(&namespaces).await;
        let full = limits
            .iter()
            .zip(usage)
            .filter(|((_, limit), usage)| usage.bytes >= **limit);
        let full: HashMap<String, u64> = full.map(|((name, _), usage)| (name.clone(), usage.bytes)).collect();
        let any_full = !full.is_empty();
        *self.full.write() = full;
        self.any_full.store(any_full, Ordering::Relaxed);
        let shards = u32::try_from(sizes.len()).unwrap_or(u32::MAX);
        *self.shard_bytes.lock() = sizes;
        SAMPLE_INTERVAL.max(INTERVAL_PER_SHARD * shards)
    }

    /// Samples periodically while any namespace has a byte quota, and whenever a quota changes. Runs until cancelled.
    pub async fn run(self: Arc<Self>, token: CancellationToken) {
        let mut changes = self.view().watch_access();
        let sample_forever = async {
            loop {
                let limits = self.limits();
                let interval = self.sample(&limits).await;
                tokio::select! {
                    () = tokio::time::sleep(interval), if !limits.is_empty() => {}
                    () = async { while self.limits() == limits && changes.changed().await.is_ok() {} } => {}
                }
            }
        };
        token.run_until_cancelled(sample_forever).await;
    }
}

/// Returns `true` if every message of a batch has no payload and replaces earlier messages, like a bucket's delete
/// marker. Rejecting such a batch would prevent a full namespace from freeing space.
fn only_deletes(stream: &StreamView, batch: &Bytes) -> bool {
    let is_compacted = stream.spec.compact_after_us.is_some();
    let is_delete = |record: RecordView<'_>| {
        let replaces = |(name, _): (&str, &[u8])| {
            (name == KV_OPERATION && (stream.spec.max_per_subject > 0 || is_compacted))
                || name.eq_ignore_ascii_case(ROLLUP)
        };
        let size_max = MARKER_BYTES + record.subject.len().saturating_sub(SHORT_SUBJECT_BYTES_MAX) as u32;
        let key_bytes = if is_compacted {
            record.key.map_or(0, <[u8]>::len) as u32
        } else {
            0
        };
        record.payload.is_empty() && record.size <= size_max + key_bytes && record.headers.into_iter().any(replaces)
    };
    let view = BatchView::trusted(batch.clone());
    view.is_ok_and(|view| view.records().all(|record| record.is_ok_and(is_delete)))
}
