//! Metrics of individual streams and consumers.
//!
//! Each node reports the shards that it leads, so the sum over all nodes covers every shard once. Values are read from
//! the state that replicas already keep in memory, and only when a node is scraped. Nothing runs on the publish path.
//!
//! The label is named `stream_namespace`, because Kubernetes service discovery commonly sets `namespace`.

mod ledger;
mod sample;
mod sampler;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use self::ledger::{Ledger, Reading};
use self::sampler::Sampler;
use crate::broker::Broker;
use crate::model::GroupId;
use crate::raft::Group;

pub use self::sample::{ConsumerSample, StreamSample, StreamsSample};

/// Scrapes within this time after a sample share it.
const SAMPLE_TTL: Duration = Duration::from_secs(1);
/// Maximum time that a new leader waits to apply the entries of earlier leaders before it starts counting.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Samples the streams and consumers on this node.
pub struct StreamMetricsHandler {
    broker: Arc<Broker>,
    ledger: Mutex<Ledger>,
    sampling: tokio::sync::Mutex<Sampling>,
}

struct Sampling {
    sampler: Sampler,
    latest: Option<(Instant, Arc<StreamsSample>)>,
}

impl StreamMetricsHandler {
    pub(crate) fn new(broker: Arc<Broker>) -> Self {
        let sampling = Sampling {
            sampler: Sampler::new(),
            latest: None,
        };
        Self {
            ledger: Mutex::new(Ledger::new(broker.clock().now_us())),
            broker,
            sampling: sampling.into(),
        }
    }

    /// Returns a sample that is at most a second old. The sample covers all namespaces except the system namespace, so
    /// a caller that serves clients must require the permission to observe the cluster.
    pub async fn sample(&self) -> Arc<StreamsSample> {
        let mut sampling = self.sampling.lock().await;
        if let Some((at, sample)) = &sampling.latest
            && at.elapsed() < SAMPLE_TTL
        {
            return sample.clone();
        }
        let sample = Arc::new(sampling.sampler.sample(&self.broker, &self.ledger).await);
        sampling.latest = Some((Instant::now(), sample.clone()));
        sample
    }

    /// Follows this node's leaderships until `token` is cancelled. Without this task, the counters stay at 0.
    pub async fn run(self: Arc<Self>, token: CancellationToken) {
        let mut events = self.broker.groups().events();
        let mut leading = HashSet::new();
        let mut applying = FuturesUnordered::new();
        loop {
            let mut groups = self.broker.groups().all();
            groups.retain(Group::is_leader);
            let current: HashSet<GroupId> = groups.iter().map(|group| group.id).collect();
            self.set_led(&leading.difference(&current).copied().collect(), false);
            groups.retain(|group| !leading.contains(&group.id));
            applying.extend(groups.into_iter().map(earlier_entries_applied));
            leading = current;
            tokio::select! {
                () = token.cancelled() => return,
                Some(group) = applying.next() => {
                    if leading.contains(&group.id) {
                        self.set_led(&HashSet::from([group.id]), true);
                    }
                }
                event = events.recv() => {
                    if event == Err(RecvError::Closed) {
                        return;
                    }
                    // The next round reads the current leaders, so the queued events are not needed.
                    events = events.resubscribe();
                }
            }
        }
    }

    /// Starts or stops counting the shards of `groups`.
    fn set_led(&self, groups: &HashSet<GroupId>, leads: bool) {
        if groups.is_empty() {
            return;
        }
        let directory = self.broker.groups().directory();
        let mut ledger = self.ledger.lock();
        for handle in groups.iter().flat_map(|group| directory.of_group(*group)) {
            if let Some(stream) = self.broker.view().stream_of(handle.shard) {
                ledger.open_if_new(handle.group(), handle.shard, stream.created.get());
            }
            let reading = Reading::new(handle.epochs(), &handle.consumers());
            ledger.record(handle.shard, reading, leads);
        }
        if leads {
            ledger.led.extend(groups);
        } else {
            ledger.led.retain(|group| !groups.contains(group));
            ledger.retain(|shard| directory.get(shard).is_some());
        }
    }
}

/// Waits until a new leader has applied the log that it inherited, for example after a restart. Those messages were
/// counted before.
async fn earlier_entries_applied(group: Group) -> Group {
    if let Some(last) = group.status().last_log {
        group.wait_applied(last, APPLY_TIMEOUT).await;
    }
    group
}
