//! Builds a [`StreamsSample`] from the shards on this node, and keeps the state that spans samples.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ledger::{Growth, Ledger, Reading};
use super::sample::{ConsumerSample, StreamSample, StreamsSample};
use crate::broker::Broker;
use crate::broker::consume::{Reach, ShardBacklogs};
use crate::control::view::StreamView;
use crate::machine::ConsumerStatus;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::{GroupId, ShardId, StreamId};
use crate::raft::{Group, Positions, ShardHandle};
use crate::wire::v1;

/// A leader that has had no quorum for this long reports no gauges, because another node has probably replaced it.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// Backlog scans may take this fraction of the time since the previous sample, however often the node is scraped.
const SCAN_TIME_SHARE: f64 = 0.02;
const SCAN_TIME_MAX: Duration = Duration::from_millis(500);
/// The weight of a message in the ranking halves in this time.
const ACTIVITY_HALF_LIFE: Duration = Duration::from_secs(300);

/// The counters of a stream or consumer on this node.
#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    /// Published messages of a stream, or acknowledged messages of a consumer.
    messages: u64,
    redelivered: u64,
    /// The sum of both counters, with exponential decay.
    activity: f64,
}

impl Totals {
    fn add(&mut self, messages: u64, redelivered: u64) {
        self.messages += messages;
        self.redelivered += redelivered;
        self.activity += (messages + redelivered) as f64;
    }
}

/// The start of a period in which a consumer has had work in a shard, and its ack count has not changed.
#[derive(Debug, Clone, Copy)]
struct Stall {
    since: Instant,
    acknowledged: u64,
}

/// A shard of an active stream with a replica on this node.
struct LocalShard {
    stream: Arc<StreamView>,
    handle: Arc<ShardHandle>,
    /// The shard's group, if this node leads it.
    led: Option<Group>,
    at: Positions,
    growth: Growth,
    backlogs: ShardBacklogs,
}

/// Consumers are identified by name, because shards can briefly disagree about the ID of a recreated consumer.
type ConsumerKey = (StreamId, String);

pub(super) struct Sampler {
    sampled_at: Instant,
    streams: HashMap<StreamId, Totals>,
    consumers: HashMap<ConsumerKey, Totals>,
    stalls: HashMap<(ShardId, u64), Stall>,
    backlogs: HashMap<ShardId, ShardBacklogs>,
    /// Backlog scans start at this shard, so that each shard gets its turn if time runs out.
    scan_from: ShardId,
}

impl Sampler {
    pub fn new() -> Self {
        Self {
            sampled_at: Instant::now(),
            streams: HashMap::new(),
            consumers: HashMap::new(),
            stalls: HashMap::new(),
            backlogs: HashMap::new(),
            scan_from: ShardId::default(),
        }
    }

    /// Takes a sample. If the future is dropped, no counted message is lost.
    pub async fn sample(&mut self, broker: &Broker, ledger: &Mutex<Ledger>) -> StreamsSample {
        let elapsed = std::mem::replace(&mut self.sampled_at, Instant::now()).elapsed();
        let mut shards = self.read_shards(broker, ledger);
        self.update_totals(&shards, &broker.consumers().take_redeliveries(), elapsed);
        let scan_time = elapsed.mul_f64(SCAN_TIME_SHARE).min(SCAN_TIME_MAX);
        self.scan_backlogs(broker, &mut shards, Instant::now() + scan_time)
            .await;
        let streams = self.stream_samples(&shards);
        let consumers = self.consumer_samples(&shards, broker.clock().now_us());
        let led = shards.into_iter().filter(|shard| shard.led.is_some());
        self.backlogs = led.map(|shard| (shard.handle.shard, shard.backlogs)).collect();
        StreamsSample::select(streams, consumers)
    }

    fn read_shards(&self, broker: &Broker, ledger: &Mutex<Ledger>) -> Vec<LocalShard> {
        let started_us = broker.clock().now_us();
        let groups = broker.groups().all().into_iter();
        let led: HashMap<GroupId, Group> = groups
            .filter(|group| group.is_leader() && group.has_quorum(QUORUM_TIMEOUT))
            .map(|group| (group.id, group))
            .collect();
        let directory = broker.groups().directory();
        let mut shards = Vec::new();
        for handle in directory.all() {
            let Some(stream) = broker.view().stream_of(handle.shard) else {
                continue;
            };
            // Wildcard grants do not cover the system namespace, so an observer must not see it.
            if stream.state != v1::StreamState::Active || stream.spec.namespace == SYSTEM_NAMESPACE {
                continue;
            }
            // Read the shard under the lock, so that its readings reach the ledger in order.
            let mut ledger = ledger.lock();
            let (consumers, at, group) = (handle.consumers(), handle.positions(), handle.group());
            let leads = ledger.led.contains(&group);
            ledger.open_if_new(group, handle.shard, stream.created.get());
            ledger.record(handle.shard, Reading::new(handle.epochs(), &consumers), leads);
            let growth = ledger.take(handle.shard);
            drop(ledger);
            shards.push(LocalShard {
                stream,
                led: led.get(&group).cloned(),
                at,
                growth,
                backlogs: ShardBacklogs::new(&handle, at, consumers, self.backlogs.get(&handle.shard)),
                handle,
            });
        }
        let mut ledger = ledger.lock();
        ledger.retain(|shard| directory.get(shard).is_some());
        ledger.complete_us = started_us;
        shards
    }

    /// Adds the growth of each shard to the counters, and drops the counters of deleted streams and consumers.
    fn update_totals(&mut self, shards: &[LocalShard], redelivered: &HashMap<(ShardId, u64), u64>, elapsed: Duration) {
        let decay = 0.5_f64.powf(elapsed.div_duration_f64(ACTIVITY_HALF_LIFE));
        let carry = |previous: Option<&Totals>| {
            let mut totals = previous.copied().unwrap_or_default();
            totals.activity *= decay;
            totals
        };
        let (mut streams, mut consumers) = (HashMap::new(), HashMap::new());
        for shard in shards {
            let stream = shard.stream.id;
            streams
                .entry(stream)
                .or_insert_with(|| carry(self.streams.get(&stream)))
                .add(shard.growth.published, 0);
            for (status, _) in shard.backlogs.iter() {
                let id = status.consumer.id;
                let acknowledged = shard.growth.acknowledged.get(&id).copied();
                let redelivered = redelivered.get(&(shard.handle.shard, id)).copied();
                consumers
                    .entry((stream, status.name().to_owned()))
                    .or_insert_with_key(|key| carry(self.consumers.get(key)))
                    .add(acknowledged.unwrap_or(0), redelivered.unwrap_or(0));
            }
        }
        (self.streams, self.consumers) = (streams, consumers);
    }

    /// Counts backlogs until `deadline`. Short backlogs come first, so that a long one cannot hide them.
    async fn scan_backlogs(&mut self, broker: &Broker, shards: &mut [LocalShard], deadline: Instant) {
        let from = self.scan_from;
        shards.sort_unstable_by_key(|shard| (shard.handle.shard < from, shard.handle.shard));
        for reach in [Reach::Near, Reach::Far] {
            for shard in shards.iter_mut() {
                let Some(group) = &shard.led else { continue };
                let scan = shard
                    .backlogs
                    .scan(broker.replicas(), group, &shard.handle, reach, deadline);
                scan.await;
                if Instant::now() >= deadline {
                    self.scan_from = ShardId::new(shard.handle.shard.get() + 1);
                    return;
                }
            }
        }
    }

    fn stream_samples(&self, shards: &[LocalShard]) -> Vec<StreamSample> {
        let mut samples = BTreeMap::new();
        for shard in shards {
            let totals = self.streams.get(&shard.stream.id).copied().unwrap_or_default();
            let sample = samples.entry(shard.stream.id).or_insert_with(|| StreamSample {
                stream: shard.stream.clone(),
                led_shards: 0,
                offloaded_bytes: 0,
                waiting_bytes: 0,
                messages: 0,
                bytes: 0,
                limit_usage: None,
                published_total: totals.messages,
                activity: totals.activity as u64,
            });
            if shard.led.is_none() {
                continue;
            }
            sample.led_shards += 1;
            sample.messages += shard.at.messages;
            sample.bytes += shard.at.bytes;
            sample.offloaded_bytes += shard.at.offloaded.bytes;
            sample.waiting_bytes += shard.handle.waiting_bytes();
            let limits = sample.limits();
            let usage = [
                (shard.at.messages, limits.max_messages),
                (shard.at.bytes, limits.max_bytes),
            ]
            .into_iter()
            .filter_map(|(used, limit)| Some(used as f64 / limit?.max(1) as f64));
            sample.limit_usage = usage.chain(sample.limit_usage).reduce(f64::max);
        }
        // A stream can be replaced by another of the same name during a sample. Prometheus rejects duplicate series.
        let mut names = HashSet::new();
        let samples = samples.into_values();
        samples.filter(|sample| names.insert(sample.stream.key())).collect()
    }

    fn consumer_samples(&mut self, shards: &[LocalShard], now_us: u64) -> Vec<ConsumerSample> {
        let now = self.sampled_at;
        let (mut samples, mut stalls) = (BTreeMap::new(), HashMap::new());
        for shard in shards {
            let spec = &shard.stream.spec;
            for (status, backlog) in shard.backlogs.iter() {
                let sample = samples.entry((&spec.namespace, &spec.name, status.name()));
                let sample = sample.or_insert_with(|| {
                    let name = status.name().to_owned();
                    let totals = self.consumers.get(&(shard.stream.id, name.clone()));
                    let totals = totals.copied().unwrap_or_default();
                    ConsumerSample {
                        namespace: spec.namespace.clone(),
                        stream: spec.name.clone(),
                        name,
                        acknowledged_total: totals.messages,
                        redelivered_total: totals.redelivered,
                        activity: totals.activity as u64,
                        ..ConsumerSample::default()
                    }
                });
                let unacknowledged = status.pending.saturating_sub(status.new_messages);
                // Followers track stalls too, so that a leader change does not restart the timer.
                let key = (shard.handle.shard, status.consumer.id);
                let ongoing = self.stalls.get(&key).copied();
                let ongoing = ongoing.filter(|stall| stall.acknowledged == status.acknowledged);
                let has_work = backlog.messages + unacknowledged > 0 || (ongoing.is_some() && backlog.uncounted > 0);
                let mut stalled = Duration::ZERO;
                if has_work && !is_paused(status, now_us) {
                    let stall = ongoing.unwrap_or(Stall {
                        since: now,
                        acknowledged: status.acknowledged,
                    });
                    stalled = now.saturating_duration_since(stall.since);
                    stalls.insert(key, stall);
                }
                if shard.led.is_some() {
                    sample.led_shards += 1;
                    sample.backlog += backlog.messages;
                    sample.uncounted += backlog.uncounted;
                    sample.unacknowledged += unacknowledged;
                    sample.dead_letters += status.dead;
                    sample.stalled = sample.stalled.max(stalled);
                    let since_us = status.oldest_pending.iter().map(|message| message.since_us).min();
                    if let Some(since_us) = since_us.filter(|_| !is_paused(status, now_us)) {
                        let pending = Duration::from_micros(now_us.saturating_sub(since_us));
                        sample.oldest_pending = sample.oldest_pending.max(pending);
                    }
                }
            }
        }
        self.stalls = stalls;
        samples.into_values().collect()
    }
}

fn is_paused(status: &ConsumerStatus, now_us: u64) -> bool {
    let spec = status.consumer.spec.as_ref();
    spec.and_then(|spec| spec.paused_until_us) > Some(now_us)
}
