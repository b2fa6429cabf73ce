//! The consumer requests of the JetStream API.

mod control;
mod limits;
mod pages;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) use self::limits::CreationLocks;
use super::api::{Account, ListRequest};
use super::consumer_config::{AckPolicy, ConsumerConfig, DeliverPolicy, PriorityPolicy};
use super::delivery::{Handle, Key, Ordered, Owner, Progress};
use super::error::{ApiError, ApiResult};
use super::json::{
    Unknown, ZERO_TIME, add_server_metadata, format_time, now_us, parse, parse_time, reject_unknown, to_nanos,
};
use super::stream_config::StreamConfig;
use crate::Nats;
use crate::base::reason;
use crate::service::{ConsumerTarget, LinkOperation, ServiceError, StreamView, is_inbox, require_one_shard};
use crate::wire::consumer_spec;
use crate::wire::v1::{self, RetentionPolicy, start_position::At};

/// Time that a consumer info waits for deliveries that are in progress on this node.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The service waits for a start time that is at most this far in the future.
const CLOCK_SKEW_LIMIT_US: u64 = 1_900_000;

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    #[default]
    CreateOrUpdate,
    Create,
    Update,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CreateRequest {
    stream_name: String,
    config: ConsumerConfig,
    action: Action,
    pedantic: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PauseRequest {
    pause_until: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

impl CreateRequest {
    /// `tokens` are the consumer's name and filter from the request's subject, if it has them.
    fn parse(stream: &str, tokens: &[&str], body: &[u8]) -> ApiResult<Self> {
        let mut request: Self = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_consumer)?;
        if request.stream_name != stream {
            return Err(ApiError::new(
                400,
                10056,
                "stream name in subject does not match request",
            ));
        }
        let config = &mut request.config;
        if let Some((name, filter)) = tokens.split_first() {
            if !config.durable_name.is_empty() && config.durable_name != *name {
                return Err(ApiError::new(
                    400,
                    10017,
                    "consumer name in subject does not match durable name in request",
                ));
            }
            if !filter.is_empty() && !config.filter_subjects.is_empty() {
                return Err(ApiError::new(
                    400,
                    10137,
                    "filter_subjects cannot be combined with a filter in the subject",
                ));
            }
            if !filter.is_empty() && filter.join(".") != config.filter_subject {
                return Err(ApiError::new(
                    400,
                    10131,
                    "the filter in the subject does not match filter_subject",
                ));
            }
            config.name = (*name).to_owned();
        }
        Ok(request)
    }
}

/// After this error, a queue subscriber of a NATS client joins the existing consumer.
fn name_in_use() -> ApiError {
    ApiError::new(400, 10013, "consumer name already in use")
}

fn first_shard(shards: &[v1::ConsumerShard]) -> ApiResult<&v1::ConsumerShard> {
    match shards.first() {
        Some(first) if shards.iter().all(|shard| !shard.silent) => Ok(first),
        Some(_) | None => Err(ApiError::new(
            503,
            10008,
            "the stream's leader did not report the consumer's state",
        )),
    }
}

fn pause_remaining_ns(paused_until_us: Option<u64>) -> u64 {
    to_nanos(paused_until_us.unwrap_or(0).saturating_sub(now_us()))
}

impl Nats {
    /// Returns whether a push consumer has a worker. A wildcard subscriber receives copies of the deliveries, but does
    /// not count as a worker.
    pub(super) fn is_push_bound(&self, namespace: &str, config: &ConsumerConfig) -> bool {
        config.is_push()
            && self
                .bus
                .has_literal_interest(namespace, &config.deliver_subject, &config.deliver_group)
    }
}

impl Account<'_> {
    pub(super) fn key(&self, stream: &str, name: &str, owner: Owner) -> Key {
        Key {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            owner,
        }
    }

    /// Returns an ordered consumer of this node. With access control, only its creator can use it.
    pub(super) fn ordered(&self, stream: &str, name: &str) -> Option<Arc<Handle>> {
        let handle = self.nats.deliveries.get(&self.key(stream, name, Owner::Ordered))?;
        let is_own = handle.ordered.as_ref()?.user == self.context().user();
        (is_own || self.access.is_open() || self.context().is_system()).then_some(handle)
    }

    async fn stored_consumer(&self, stream: &str, name: &str) -> Result<v1::Consumer, ServiceError> {
        let request = v1::GetConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        };
        Ok(self
            .service()
            .consumers
            .get_consumer(self.context(), request)
            .await?
            .consumer
            .unwrap_or_default())
    }

    pub(super) async fn create_consumer(&self, stream: &str, tokens: &[&str], body: &[u8]) -> ApiResult {
        let CreateRequest {
            mut config,
            action,
            pedantic,
            ..
        } = CreateRequest::parse(stream, tokens, body)?;
        let view = self.stream(stream).await?;
        let StreamConfig {
            consumer_limits,
            max_consumers,
            ..
        } = StreamConfig::of(&view.spec);
        if pedantic {
            config.check_pedantic(&consumer_limits)?;
        }
        config.apply_limits(&consumer_limits)?;
        config.normalise()?;
        self.check_consumer(&view, &config)?;
        let has_limits_retention = matches!(
            view.spec.retention(),
            RetentionPolicy::Unspecified | RetentionPolicy::Limits
        );
        let is_ordered = config.is_ordered() && has_limits_retention;
        if let Some(handle) = self.ordered(stream, &config.name) {
            if handle.ordered.as_ref().is_some_and(|ordered| ordered.config == config) {
                return self.consumer_info(stream, &config.name).await;
            }
            return Err(ApiError::new(400, 10148, "consumer already exists"));
        }
        // A reader needs no right to see stored consumers.
        let filters = config.filters();
        let target = ConsumerTarget {
            name: &config.name,
            filters: &filters,
        };
        let existing = if is_ordered && !self.context().may_see_consumer(&self.access.namespace, stream, target) {
            None
        } else {
            let access = &self.access.uncounted();
            let account = if is_ordered {
                Account {
                    nats: self.nats,
                    access,
                }
            } else {
                *self
            };
            match account.stored_consumer(stream, &config.name).await {
                Err(error) if error.reason == reason::CONSUMER_NOT_FOUND => None,
                found => Some(found?),
            }
        };
        let is_push = config.is_push();
        let consumer = match existing {
            Some(existing) => self.update_consumer(existing, config, action).await?,
            None if action == Action::Update => return Err(ApiError::new(400, 10149, "consumer does not exist")),
            None => {
                let mut start = self.start(stream, &config).await?;
                if !is_ordered {
                    start = self.stored_start(&view, start).await?;
                }
                let spec = config.to_spec(&self.access.namespace, stream, start)?;
                // Reading must not let another cluster send messages to this cluster's subjects.
                if !is_ordered || (is_push && !is_inbox(&config.deliver_subject)) {
                    self.check_link(LinkOperation::DeclareConsumer)?;
                }
                let _reservation = self.reserve_consumer(stream, &config.name, max_consumers).await?;
                if is_ordered {
                    return self.create_ordered(view, &spec, config).await;
                }
                let request = v1::CreateConsumerRequest {
                    spec: Some(spec),
                    ensure: false,
                };
                match self.service().consumers.create_consumer(self.context(), request).await {
                    // Another client has created the consumer since the lookup.
                    Err(error) if error.reason == reason::CONSUMER_DIFFERS && action != Action::Create => {
                        if is_push {
                            return Err(name_in_use());
                        }
                        let existing = self.stored_consumer(stream, &config.name).await?;
                        self.update_consumer(existing, config, action).await?
                    }
                    Err(error) if error.reason == reason::CONSUMERS_OVERLAP && config.filters().is_empty() => {
                        let why = "a consumer without filters must be the only one of its work queue";
                        return Err(ApiError::new(400, 10099, why));
                    }
                    created => created?.consumer.unwrap_or_default(),
                }
            }
        };
        if is_push {
            self.nats.sync_nodes().await;
        }
        self.describe_with_replicas(stream, consumer).await
    }

    fn check_consumer(&self, stream: &StreamView, config: &ConsumerConfig) -> ApiResult<()> {
        require_one_shard(stream)?;
        if !self.access.may_direct_to(&config.deliver_subject) {
            return Err(ApiError::new(
                403,
                10003,
                "deliver_subject must be an inbox, or a subject that the user may publish to",
            ));
        }
        if config.num_replicas > stream.spec.replicas {
            return Err(ApiError::new(
                400,
                10126,
                "num_replicas exceeds the replicas of the stream",
            ));
        }
        if stream.spec.retention() != RetentionPolicy::WorkQueue {
            return Ok(());
        }
        // Without this rule, viewing a work queue with an ordered consumer would delete its messages.
        if config.ack_policy != AckPolicy::Explicit {
            let is_pull_without_acks = !config.is_push() && config.ack_policy == AckPolicy::None;
            let code = if is_pull_without_acks { 10084 } else { 10098 };
            return Err(ApiError::new(400, code, "workqueue stream requires explicit ack"));
        }
        if config.deliver_policy != DeliverPolicy::All {
            return Err(ApiError::new(400, 10101, "deliver_policy must be all in a work queue"));
        }
        Ok(())
    }

    /// Moves a start beyond the end of the stream to its tail. The delivery task skips the rest of the way to a start
    /// sequence. As in NATS, a start time in the future selects all new messages.
    async fn stored_start(&self, stream: &StreamView, start: Option<At>) -> ApiResult<Option<At>> {
        if let Some(At::Sequence(sequence)) = start {
            let tail = self
                .service()
                .delivery
                .sequence_at(stream, Some(At::New(v1::New {})))
                .await?;
            return Ok(Some(At::Sequence(sequence.min(tail))));
        }
        let is_future = matches!(start, Some(At::TimeUs(time)) if time > now_us() + CLOCK_SKEW_LIMIT_US);
        Ok(if is_future { Some(At::New(v1::New {})) } else { start })
    }

    async fn start(&self, stream: &str, config: &ConsumerConfig) -> ApiResult<Option<At>> {
        if config.deliver_policy != DeliverPolicy::Last || config.filters().is_empty() {
            return config.start();
        }
        let mut last = None;
        self.visit_subjects(stream, config.filters(), |subject| last = last.max(Some(subject.last)))
            .await?;
        Ok(last.map(At::Sequence))
    }

    async fn create_ordered(
        &self,
        stream: Arc<StreamView>,
        spec: &v1::ConsumerSpec,
        config: ConsumerConfig,
    ) -> ApiResult {
        let reader = self.service().read.open_ordered(self.context().clone(), spec).await?;
        let progress = Progress {
            remaining: reader.remaining(),
            last_sequence: config.opt_start_seq.saturating_sub(1),
            ..Progress::default()
        };
        let ordered = Ordered {
            config,
            created_us: now_us(),
            user: self.context().user().to_owned(),
        };
        let info = self.describe_ordered(&spec.stream, &ordered, &progress);
        let key = self.key(&spec.stream, &spec.name, Owner::Ordered);
        self.nats.start_ordered(key, ordered, (reader, progress), stream)?;
        Ok(info)
    }

    async fn update_consumer(
        &self,
        existing: v1::Consumer,
        mut config: ConsumerConfig,
        action: Action,
    ) -> ApiResult<v1::Consumer> {
        let spec = existing.spec.clone().unwrap_or_default();
        let current = ConsumerConfig::of(&spec);
        // As in NATS, only the pause request changes a pause.
        config.pause_until.clone_from(&current.pause_until);
        // JetStream cannot express an ack wait beside a backoff, so an edit of other settings keeps it.
        if spec.independent_ack_wait && config.backoff == current.backoff {
            config.ack_wait = current.ack_wait;
        }
        if current.is_equivalent(&config) {
            return Ok(existing);
        }
        if action == Action::Create {
            return Err(ApiError::new(400, 10148, "consumer already exists"));
        }
        current.check_update(&config)?;
        if current.deliver_subject != config.deliver_subject || current.deliver_group != config.deliver_group {
            // Routes are ordered, so the other nodes' subscriptions arrive before their responses.
            self.nats.sync_nodes().await;
            if self.nats.is_push_bound(&self.access.namespace, &current) {
                return Err(name_in_use());
            }
        }
        let edited = config.to_spec(&spec.namespace, &spec.stream, spec.start.and_then(|start| start.at))?;
        self.update(edited, consumer_spec::UPDATABLE).await
    }

    async fn update(&self, spec: v1::ConsumerSpec, paths: &[&str]) -> ApiResult<v1::Consumer> {
        self.check_link(LinkOperation::DeclareConsumer)?;
        let request = v1::UpdateConsumerRequest {
            spec: Some(spec),
            paths: paths.iter().map(ToString::to_string).collect(),
            expected_revision: None,
        };
        Ok(self
            .service()
            .consumers
            .update_consumer(self.context(), request)
            .await?
            .consumer
            .unwrap_or_default())
    }

    pub(super) async fn pause_consumer(&self, stream: &str, name: &str, body: &[u8]) -> ApiResult {
        let request: PauseRequest = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        let paused_until_us = request
            .pause_until
            .as_ref()
            .map(|text| parse_time("pause_until", text))
            .transpose()?;
        let spec = v1::ConsumerSpec {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            paused_until_us,
            ..Default::default()
        };
        self.update(spec, &["paused_until_us"]).await?;
        let remaining = pause_remaining_ns(paused_until_us);
        let mut response =
            json!({ "paused": remaining > 0, "pause_until": request.pause_until.as_deref().unwrap_or(ZERO_TIME) });
        if remaining > 0 {
            response["pause_remaining"] = json!(remaining);
        }
        Ok(response)
    }

    pub(super) async fn delete_consumer(&self, stream: &str, name: &str) -> ApiResult {
        if let Some(handle) = self.ordered(stream, name) {
            handle.stop.cancel();
        } else {
            self.check_link(LinkOperation::DeclareConsumer)?;
            let request = v1::DeleteConsumerRequest {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                name: name.to_owned(),
                id: 0,
            };
            self.service()
                .consumers
                .delete_consumer(self.context(), request)
                .await?;
        }
        Ok(json!({ "success": true }))
    }

    pub(super) async fn consumer_info(&self, stream: &str, name: &str) -> ApiResult {
        let handles = self
            .nats
            .deliveries
            .of_consumer(&self.key(stream, name, Owner::Ordered));
        let _ = tokio::time::timeout(SETTLE_TIMEOUT, join_all(handles.iter().map(|handle| handle.settled()))).await;
        if let Some(handle) = self.ordered(stream, name)
            && let Some(ordered) = &handle.ordered
        {
            let progress = *handle.progress.lock();
            return Ok(self.describe_ordered(stream, ordered, &progress));
        }
        self.describe_with_replicas(stream, self.stored_consumer(stream, name).await?)
            .await
    }

    async fn describe_with_replicas(&self, stream: &str, consumer: v1::Consumer) -> ApiResult {
        let mut info = self.describe_stored(consumer).await?;
        if let Some(cluster) = self.consumer_replicas(stream).await? {
            info["cluster"] = cluster;
        }
        Ok(info)
    }

    /// A consumer is stored in its stream's shard, so both have the same replicas. A single node reports none.
    async fn consumer_replicas(&self, stream: &str) -> ApiResult<Option<Value>> {
        let stream = self.stream(stream).await?;
        if stream.spec.replicas <= 1 && self.nats.bus.links().is_empty() {
            return Ok(None);
        }
        let (described, elected_us) = self.service().describe_with_election(&stream).await;
        let mut cluster = described.shards.first().map(|shard| self.describe_replicas(shard));
        if let (Some(cluster), Some(elected_us), 2..) = (&mut cluster, elected_us, stream.spec.replicas) {
            cluster["leader_since"] = json!(format_time(elected_us));
        }
        Ok(cluster)
    }

    fn describe_ordered(&self, stream: &str, ordered: &Ordered, progress: &Progress) -> Value {
        let mut info = self.describe(stream, &ordered.config, ordered.created_us, progress);
        if !self.nats.bus.links().is_empty() {
            let node = self.nats.bus.hello();
            info["cluster"] = json!({ "name": node.cluster, "leader": node.name });
        }
        info
    }

    /// Describes a consumer as if all of its deliveries were acknowledged.
    fn describe(&self, stream: &str, config: &ConsumerConfig, created_us: u64, progress: &Progress) -> Value {
        let position = json!({ "consumer_seq": progress.delivered, "stream_seq": progress.last_sequence });
        let mut info = json!({
            "stream_name": stream,
            "name": config.name,
            "created": format_time(created_us),
            "ts": format_time(now_us()),
            "config": config,
            "delivered": position,
            "ack_floor": position,
            "num_ack_pending": 0,
            "num_redelivered": 0,
            "num_waiting": progress.waiting,
            "num_pending": progress.remaining,
        });
        let needs_level_1 = config.priority_policy != PriorityPolicy::None || config.pause_until.is_some();
        add_server_metadata(&mut info["config"], needs_level_1.into());
        if let Some(time_us) = progress.delivered_us {
            info["delivered"]["last_active"] = json!(format_time(time_us));
        }
        if self.nats.is_push_bound(&self.access.namespace, config) {
            info["push_bound"] = json!(true);
        }
        info
    }

    async fn describe_stored(&self, consumer: v1::Consumer) -> ApiResult {
        let (spec, shards) = (consumer.spec.unwrap_or_default(), &consumer.shards);
        let first = first_shard(shards)?;
        let sum = |field: fn(&v1::ConsumerShard) -> u64| shards.iter().map(field).sum::<u64>();
        let handles = self
            .nats
            .deliveries
            .of_consumer(&self.key(&spec.stream, &spec.name, Owner::Ordered));
        let config = ConsumerConfig::of(&spec);
        let mut progress = Progress {
            delivered: sum(|shard| shard.delivered),
            last_sequence: first.first_undelivered.unwrap_or(first.next).saturating_sub(1),
            remaining: sum(|shard| shard.backlog.unwrap_or(shard.behind())),
            delivered_us: handles
                .iter()
                .filter_map(|handle| handle.progress.lock().delivered_us)
                .max(),
            waiting: handles.iter().map(|handle| handle.progress.lock().waiting).sum(),
        };
        if consumer.reset_revision == 0 && config.opt_start_seq > first.next {
            progress.last_sequence = config.opt_start_seq - 1;
            progress.remaining = progress.remaining.min(first.tail.saturating_sub(config.opt_start_seq));
        }
        let mut info = self.describe(&spec.stream, &config, consumer.created_us, &progress);
        if config.priority_policy != PriorityPolicy::None {
            info["priority_groups"] = self.describe_groups(&spec, &config).await?;
        }
        let unacknowledged = sum(|shard| shard.pending.saturating_sub(shard.undelivered));
        // The native ack floor also moves past messages that do not match the filters.
        if !spec.filters.is_empty()
            && first.acknowledged == 0
            && first.dead_letters == 0
            && consumer.reset_revision == 0
        {
            info["ack_floor"] = json!({ "consumer_seq": 0, "stream_seq": 0 });
        } else if unacknowledged > 0 {
            let floor = first.ack_floor.saturating_sub(1);
            info["ack_floor"] = json!({ "consumer_seq": first.acknowledged.min(floor), "stream_seq": floor });
        }
        info["num_ack_pending"] = json!(unacknowledged);
        info["num_redelivered"] = json!(sum(|shard| shard.redelivered));
        if let remaining @ 1.. = pause_remaining_ns(spec.paused_until_us) {
            (info["paused"], info["pause_remaining"]) = (json!(true), json!(remaining));
        }
        Ok(info)
    }

    pub(super) fn ordered_names(&self, stream: &str) -> Vec<String> {
        let mut names = self
            .nats
            .deliveries
            .ordered_names(&self.key(stream, "", Owner::Ordered));
        names.retain(|name| self.ordered(stream, name).is_some());
        names
    }

    pub async fn consumer_names(&self, stream: &str) -> ApiResult<Vec<String>> {
        let mut names = self.ordered_names(stream);
        names.extend(
            self.service()
                .consumers
                .consumer_names(self.context(), &self.access.namespace, stream)
                .await?,
        );
        names.sort_unstable();
        Ok(names)
    }

    /// Omits the consumers that have been deleted in the meantime.
    pub async fn describe_consumers(&self, stream: &str, names: &[String]) -> ApiResult<Vec<Value>> {
        let (mut infos, mut stored) = (Vec::new(), Vec::new());
        for name in names {
            match self.ordered(stream, name) {
                Some(_) => infos.extend(self.consumer_info(stream, name).await),
                None => stored.push(name),
            }
        }
        let (Some(first), Some(last)) = (stored.first(), stored.last()) else {
            return Ok(infos);
        };
        let cluster = self.consumer_replicas(stream).await?;
        // A list counts the backlogs of all of its consumers in one scan.
        let after = first[..first.len() - 1].to_owned();
        let mut request = v1::ListConsumersRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            after,
            page_size: stored.len() as u32,
        };
        loop {
            let page = self
                .service()
                .consumers
                .list_consumers(self.context(), request.clone())
                .await?;
            for consumer in page.consumers {
                if consumer
                    .spec
                    .as_ref()
                    .is_some_and(|spec| stored.binary_search(&&spec.name).is_ok())
                {
                    let mut info = self.describe_stored(consumer).await?;
                    if let Some(cluster) = &cluster {
                        info["cluster"] = cluster.clone();
                    }
                    infos.push(info);
                }
            }
            if page.next.is_empty() || page.next >= **last {
                return Ok(infos);
            }
            request.after = page.next;
        }
    }

    pub(super) async fn list_consumers(&self, stream: &str, body: &[u8], names_only: bool) -> ApiResult {
        let (request, limit) = (ListRequest::parse(body)?, ListRequest::limit(names_only));
        let (page, total) = self.consumer_name_page(stream, request.offset, limit).await?;
        if !request.subject.is_empty() {
            return Err(ApiError::bad_request("subject is not supported in a list of consumers"));
        }
        let mut response = request.response(total, names_only);
        response["consumers"] = if names_only {
            json!(page)
        } else {
            self.describe_consumers(stream, &page).await?.into()
        };
        Ok(response)
    }
}
