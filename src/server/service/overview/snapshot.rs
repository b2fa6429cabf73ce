//! Builds a snapshot from a survey of the cluster and the previous snapshot.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use super::series::{Counter, HISTORY, Sampler, Series, Timeline};
use crate::control::operations::Survey;
use crate::control::view::StreamView;
use crate::wire::{internal as pb, v1};

/// The state of the cluster at one time, with the recent history of its rates.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// When the nodes were queried.
    pub started: Instant,
    pub finished: Instant,
    pub time_us: u64,
    pub timeline: Timeline,
    pub cluster: ClusterOverview,
    /// Sorted by namespace and name.
    pub streams: Vec<Arc<StreamOverview>>,
}

/// The part of the cluster's state that does not belong to a stream.
#[derive(Debug)]
pub struct ClusterOverview {
    pub nodes: Vec<v1::Node>,
    pub catalog: v1::GroupReport,
    pub problems: Vec<v1::Problem>,
    pub remotes: Vec<v1::RemoteStatus>,
    pub links: Vec<pb::LinkRecord>,
    pub policies: Vec<v1::RegionPolicy>,
    pub policy_failures: Vec<pb::PolicyFailure>,
}

/// The availability of a shard, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    Healthy,
    /// The shard is being created, or has not been surveyed yet.
    Starting,
    UnderReplicated,
    /// The shard has no leader or no quorum.
    Unavailable,
}

#[derive(Debug)]
pub struct StreamOverview {
    pub view: Arc<StreamView>,
    pub shards: Vec<ShardOverview>,
    /// The availability of the worst shard.
    pub availability: Availability,
    /// The totals of the shards that have a responding replica.
    pub messages: u64,
    pub bytes: u64,
    /// Messages appended per second.
    pub publish_rate: Series,
    pub(super) replication: Replication,
    /// Sorted by name.
    pub(super) consumers: Vec<ConsumerOverview>,
}

/// The progress of copying messages into a stream.
#[derive(Debug, Default)]
pub struct Replication {
    /// For a mirror, the shards whose leaders responded.
    pub mirror: Vec<v1::MirrorShard>,
    pub sources: Vec<v1::GatheredSource>,
}

#[derive(Debug)]
pub struct ShardOverview {
    pub index: u32,
    pub availability: Availability,
    pub group: Option<Arc<v1::GroupReport>>,
    /// `None` if no replica responded. The list of consumers is empty.
    pub state: Option<pb::ShardState>,
    tail: Counter,
}

#[derive(Debug, Default)]
pub struct ConsumerOverview {
    id: u64,
    pub name: String,
    /// Empty unless the consumer stores the offsets of a Kafka group.
    pub kafka_group: String,
    pub filters: Vec<String>,
    pub paused_until_us: Option<u64>,
    /// The position in each shard that was reported, by shard index. The name and the filters are empty.
    pub shards: BTreeMap<u32, pb::ConsumerPosition>,
    pub backlog: u64,
    /// `backlog` may include messages that were deleted or do not match the filters.
    pub backlog_is_upper_bound: bool,
    /// Some shards are missing from the totals.
    pub is_partial: bool,
    pub pending: u64,
    pub dead_letters: u64,
    pub sessions: u32,
    /// Messages acknowledged per second.
    pub ack_rate: Series,
    pub backlog_history: Series,
    acknowledged: BTreeMap<u32, Counter>,
}

impl Snapshot {
    /// `started` is the time at which the survey queried the nodes.
    pub fn new(mut survey: Survey, started: Instant, previous: Option<&Snapshot>) -> Self {
        let previous = previous.filter(|previous| started.duration_since(previous.started) <= HISTORY);
        let mut sampler = Sampler::new(started, previous.map(|previous| (previous.started, &previous.timeline)));
        let earlier = previous.iter().flat_map(|previous| &previous.streams);
        let earlier: HashMap<_, _> = earlier.map(|stream| (stream.view.id, &**stream)).collect();
        let groups = survey.groups.into_iter();
        let groups: HashMap<_, _> = groups.map(|group| (group.group_id, Arc::new(group))).collect();
        let mut sources: HashMap<_, Vec<_>> = HashMap::new();
        for source in survey.sources {
            let stream = (source.namespace.clone(), source.name.clone());
            sources.entry(stream).or_default().push(source);
        }

        let mut streams = Vec::with_capacity(survey.streams.len());
        for view in survey.streams {
            let mut stream = StreamOverview::unsurveyed(view.clone());
            for (shard, place) in stream.shards.iter_mut().zip(&view.shards) {
                shard.group = groups.get(&place.group.get()).cloned();
                shard.state = survey.shards.remove(&place.shard.get());
                shard.availability = availability(&view, shard.group.as_deref());
            }
            if view.copy.is_some() {
                stream.replication.mirror = survey.mirrored.remove(&view.id.to_string()).unwrap_or_default();
            }
            if !view.spec.sources.is_empty() {
                stream.replication.sources = sources.remove(&view.key()).unwrap_or_default();
            }
            let earlier = earlier.get(&view.id).copied();
            stream.add_up_shards(earlier, &mut sampler);
            stream.add_up_consumers(earlier, &mut sampler);
            streams.push(Arc::new(stream));
        }
        Self {
            started,
            finished: Instant::now(),
            time_us: survey.time_us,
            timeline: sampler.finish(),
            cluster: ClusterOverview {
                nodes: survey.nodes,
                catalog: survey.catalog,
                problems: survey.problems,
                remotes: survey.remotes,
                links: survey.links,
                policies: survey.policies,
                policy_failures: survey.policy_failures,
            },
            streams,
        }
    }

    pub fn stream(&self, view: &StreamView) -> Option<&Arc<StreamOverview>> {
        let wanted = (&view.spec.namespace, &view.spec.name);
        let found = self.streams.binary_search_by(|stream| {
            let spec = &stream.view.spec;
            (&spec.namespace, &spec.name).cmp(&wanted)
        });
        self.streams.get(found.ok()?).filter(|stream| stream.view.id == view.id)
    }
}

fn availability(stream: &StreamView, group: Option<&v1::GroupReport>) -> Availability {
    match group {
        _ if stream.state == v1::StreamState::Creating => Availability::Starting,
        None => Availability::Starting,
        Some(group) if group.leaderless || group.quorum_have < group.quorum_need => Availability::Unavailable,
        Some(group) if group.under_replicated => Availability::UnderReplicated,
        Some(_) => Availability::Healthy,
    }
}

impl StreamOverview {
    /// Describes a stream of which only the catalog record is known.
    pub(super) fn unsurveyed(view: Arc<StreamView>) -> Self {
        let shards = view.shards.iter().map(|place| ShardOverview {
            index: place.index,
            availability: Availability::Starting,
            group: None,
            state: None,
            tail: Counter::default(),
        });
        Self {
            shards: shards.collect(),
            view,
            availability: Availability::Starting,
            messages: 0,
            bytes: 0,
            publish_rate: Series::default(),
            replication: Replication::default(),
            consumers: Vec::new(),
        }
    }

    /// Returns the states of the shards that have a responding replica.
    pub fn states(&self) -> impl Iterator<Item = &pb::ShardState> {
        self.shards.iter().filter_map(|shard| shard.state.as_ref())
    }

    /// Returns true if the totals do not include every shard.
    pub fn is_partial(&self) -> bool {
        self.shards.iter().any(|shard| shard.state.is_none())
    }

    /// Returns true if consumers may be missing, because a shard was not reported or its node's report was full.
    pub fn has_unlisted_consumers(&self) -> bool {
        let first = self.shards.first().and_then(|shard| shard.state.as_ref());
        first.is_none_or(|state| state.consumers_omitted)
    }

    fn add_up_shards(&mut self, earlier: Option<&Self>, sampler: &mut Sampler) {
        let mut appended = 0;
        for (at, shard) in self.shards.iter_mut().enumerate() {
            let before = earlier.and_then(|earlier| earlier.shards.get(at));
            shard.tail = before.map(|before| before.tail).unwrap_or_default();
            let tail = shard.state.as_ref().map(|state| state.tail);
            appended += shard
                .tail
                .observe(tail, shard.availability != Availability::Unavailable);
        }
        let worst = self.shards.iter().map(|shard| shard.availability).max();
        self.availability = worst.unwrap_or(Availability::Starting);
        self.messages = self.states().map(|state| state.messages).sum();
        self.bytes = self.states().map(|state| state.bytes).sum();
        self.publish_rate = sampler.rate(earlier.map(|earlier| &earlier.publish_rate), appended);
    }

    /// Moves the consumers out of the shard states, and adds up each consumer's positions.
    fn add_up_consumers(&mut self, earlier: Option<&Self>, sampler: &mut Sampler) {
        let mut consumers: HashMap<u64, ConsumerOverview> = HashMap::new();
        // The first shard decides which consumers exist. The others can still have a deleted consumer.
        let is_first_reported = !self.has_unlisted_consumers();
        for shard in &mut self.shards {
            let positions = shard.state.as_mut().map(|state| std::mem::take(&mut state.consumers));
            for mut position in positions.unwrap_or_default() {
                if shard.index > 0 && is_first_reported && !consumers.contains_key(&position.id) {
                    continue;
                }
                let name = std::mem::take(&mut position.name);
                let kafka_group = std::mem::take(&mut position.kafka_group);
                let filters = std::mem::take(&mut position.filters);
                let consumer = consumers.entry(position.id).or_insert_with(|| ConsumerOverview {
                    id: position.id,
                    name,
                    kafka_group,
                    filters,
                    paused_until_us: position.paused_until_us,
                    ..ConsumerOverview::default()
                });
                consumer.backlog += position.backlog;
                consumer.backlog_is_upper_bound |= position.backlog_is_upper_bound;
                consumer.pending += position.pending;
                consumer.dead_letters += position.dead_letters;
                consumer.sessions = consumer.sessions.max(position.sessions);
                consumer.shards.insert(shard.index, position);
            }
        }

        let earlier = earlier.iter().flat_map(|earlier| &earlier.consumers);
        let earlier: HashMap<_, _> = earlier.map(|consumer| (consumer.id, consumer)).collect();
        for mut consumer in consumers.into_values() {
            let before = earlier.get(&consumer.id);
            consumer.acknowledged = before.map(|before| before.acknowledged.clone()).unwrap_or_default();
            let mut acknowledged = 0;
            for (index, position) in &consumer.shards {
                let shard = self.shards.get(*index as usize);
                let is_from_leader = shard.is_some_and(|shard| shard.availability != Availability::Unavailable);
                let counter = consumer.acknowledged.entry(*index).or_default();
                acknowledged += counter.observe(Some(position.acknowledged), is_from_leader);
            }
            consumer.is_partial = consumer.shards.len() < self.shards.len();
            consumer.ack_rate = sampler.rate(before.map(|before| &before.ack_rate), acknowledged);
            let history = before.map(|before| &before.backlog_history);
            consumer.backlog_history = sampler.value(history, consumer.backlog as f32);
            self.consumers.push(consumer);
        }
        self.consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    }
}
