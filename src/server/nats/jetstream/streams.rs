//! The stream requests of the JetStream API.
//!
//! Unlike in nats-server, an update that omits `first_seq`, `allow_msg_counter` or `allow_msg_schedules` keeps the
//! setting. A lowered `max_msgs_per_subject` can finish deleting in the background. A stream's info omits `deleted`
//! above 100,000 sequences or 16 MiB.

mod leaders;
mod origins;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::api::{Account, ListRequest};
use super::error::{ApiError, ApiResult};
use super::json::{Unknown, ZERO_TIME, add_server_metadata, format_time, now_us, parse, reject_unknown, to_nanos};
use super::stream_config::StreamConfig;
use crate::base::reason;
use crate::model::subject::texts_overlap;
use crate::service::{LinkOperation, Permission, ServiceError, StreamView, Subjects, require_one_shard};
use crate::wire::v1::purge_stream_request::Upto;
use crate::wire::{spec, v1};

/// Maximum number of subjects that a stream info lists.
const SUBJECTS_MAX: usize = 100_000;
/// Counting subjects needs a scan, so larger streams omit `num_subjects`.
const COUNTED_MESSAGES_MAX: u64 = 10_000;
/// Listing deleted messages needs a scan too, and some clients always request it. Larger streams omit the list.
const LISTED_SEQUENCES_MAX: u64 = 100_000;
const LISTED_BYTES_MAX: u64 = 16 << 20;
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for counting subjects.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default, Deserialize)]
#[serde(default)]
struct InfoRequest {
    subjects_filter: String,
    deleted_details: bool,
    offset: usize,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PurgeRequest {
    filter: String,
    seq: u64,
    keep: u64,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DeleteMessageRequest {
    seq: u64,
    #[serde(flatten)]
    unknown: Unknown,
}

/// Returns the error for a negative value of an unsigned setting.
fn negative_setting(body: &[u8]) -> Option<ApiError> {
    let config: Value = parse(body).ok()?;
    let fields = [
        "num_replicas",
        "max_age",
        "duplicate_window",
        "subject_delete_marker_ttl",
    ];
    let field = fields
        .into_iter()
        .find(|field| config[*field].as_i64().is_some_and(i64::is_negative))?;
    let why = format!("{field} cannot be negative");
    Some(if field == "num_replicas" {
        ApiError::new(400, 10133, why)
    } else {
        ApiError::bad_stream(why)
    })
}

fn parse_config(name: &str, body: &[u8]) -> ApiResult<StreamConfig> {
    let config: StreamConfig = parse(body).map_err(|error| negative_setting(body).unwrap_or(error))?;
    if config.name != name {
        return Err(ApiError::new(
            400,
            10056,
            "stream name in subject does not match request",
        ));
    }
    Ok(config)
}

/// Replaces a `mirror` or `sources` from before the stream's failover with their current form. Returns `true` if any was
/// replaced.
fn follow_failover(config: &mut StreamConfig, current: &StreamView) -> bool {
    let stored = StreamConfig::of(&current.spec);
    let listed = config.sources.clone();
    let mut has_moved = false;
    for wanted in config.mirror.iter_mut().chain(&mut config.sources) {
        let moved = stored
            .origins()
            .find(|moved| moved.cluster() == current.moved_from() && wanted.is_before_failover(moved));
        if let Some(moved) = moved.filter(|moved| !listed.contains(moved)) {
            wanted.clone_from(moved);
            has_moved = true;
        }
    }
    if has_moved && config.mirror.is_some() {
        config.mirror_direct = stored.mirror_direct;
    }
    has_moved
}

impl Account<'_> {
    /// Returns `true` if the stream already has the settings in `config`.
    fn has_config(&self, current: &StreamView, mut config: StreamConfig) -> ApiResult<bool> {
        follow_failover(&mut config, current);
        let mut spec = self.resolve_config(config, current.spec.clone(), Some(&current.spec))?;
        if spec.replicas == 0 {
            (spec.replicas, spec.target_replicas) = (current.spec.replicas, current.spec.target_replicas);
        }
        Ok(json!(StreamConfig::of(&spec)) == json!(StreamConfig::of(&current.spec)))
    }

    /// Denies a change before its body is parsed. In a watched cluster, the service counts the request later.
    fn admit_change(&self, name: &str) -> Result<(), ServiceError> {
        let permission = Permission::stream(v1::Action::Manage, &self.access.namespace, name);
        if self.context().allows(permission) {
            Ok(())
        } else {
            self.context().require(permission)
        }
    }

    /// Checks a creation or an update. Applications repeat these requests at startup, so a client of another cluster needs
    /// no right to change the stream if it already has the requested settings. The stream's info is returned then.
    async fn admit_declaration(&self, name: &str, body: &[u8]) -> ApiResult<Option<Value>> {
        if self.access.link.is_some() {
            match self.stream(name).await {
                Ok(current) if self.has_config(&current, parse_config(name, body)?)? => {
                    return self.stream_info(name, &[]).await.map(Some);
                }
                Ok(_) => self.check_link(LinkOperation::Manage)?,
                Err(_) => self.check_link(v1::RemoteRight::Admin.into())?,
            }
        }
        self.admit_change(name)?;
        Ok(None)
    }

    pub(super) async fn create_stream(&self, name: &str, body: &[u8]) -> ApiResult {
        if let Some(info) = self.admit_declaration(name, body).await? {
            return Ok(info);
        }
        let base = v1::StreamSpec {
            namespace: self.namespace(),
            ..v1::StreamSpec::default()
        };
        let current = self.service().stream_for_name(&self.access.namespace, name);
        let mut config = parse_config(name, body)?;
        if let Some(current) = &current
            && follow_failover(&mut config, current)
            && self.has_config(current, config.clone())?
        {
            return self.stream_info(name, &[]).await;
        }
        let current = current.as_ref().map(|current| &current.spec);
        let request = v1::CreateStreamRequest {
            spec: Some(self.resolve_config(config, base, current)?),
            ..Default::default()
        };
        let created = self
            .service()
            .streams
            .create_jetstream_stream(self.context(), request)
            .await?;
        self.nats.sync_nodes().await;
        let mut info = self.describe_changed(&created.stream.unwrap_or_default()).await;
        info["did_create"] = json!(true);
        Ok(info)
    }

    pub(super) async fn update_stream(&self, name: &str, body: &[u8]) -> ApiResult {
        if let Some(info) = self.admit_declaration(name, body).await? {
            return Ok(info);
        }
        let mut config = parse_config(name, body)?;
        self.service().catch_up().await?;
        let current = self.stream(name).await?;
        let old = &current.spec;
        let previous = StreamConfig::of(old);
        if config.first_seq == 0 {
            config.first_seq = previous.first_seq;
        }
        if config.consumer_limits != previous.consumer_limits {
            self.check_consumer_limits(name, &config.consumer_limits).await?;
        }
        follow_failover(&mut config, &current);
        if config.mirror.is_some() && config.mirror != previous.mirror {
            return Err(ApiError::new(
                400,
                10055,
                "mirror can be removed, but not added or changed",
            ));
        }
        let new = self.resolve_config(config, old.clone(), Some(old))?;
        for (field, is_changed) in [
            ("retention", old.retention != new.retention),
            ("allow_msg_counter", old.counters != new.counters),
            ("first_seq", old.first_sequence != new.first_sequence),
            ("subject_transform", old.transform != new.transform),
        ] {
            if is_changed {
                return Err(ApiError::bad_stream(format!("{field} cannot be updated")));
            }
        }
        let compression = (old.compression != new.compression).then_some("compression");
        let request = v1::UpdateStreamRequest {
            spec: Some(new),
            update_mask: Some(prost_types::FieldMask {
                paths: spec::UPDATABLE
                    .iter()
                    .chain(&compression)
                    .map(ToString::to_string)
                    .collect(),
            }),
            stream_id: current.id.to_string(),
            ..Default::default()
        };
        let updated = self.service().streams.update_stream(self.context(), request).await?;
        self.nats.sync_nodes().await;
        Ok(self.describe_changed(&updated.stream.unwrap_or_default()).await)
    }

    pub(super) async fn delete_stream(&self, name: &str) -> ApiResult {
        self.check_link(LinkOperation::Manage)?;
        let request = v1::DeleteStreamRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
            ..Default::default()
        };
        self.service().streams.delete_stream(self.context(), request).await?;
        self.nats.sync_nodes().await;
        Ok(json!({ "success": true }))
    }

    pub(super) async fn stream_info(&self, name: &str, body: &[u8]) -> ApiResult {
        let request: InfoRequest = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        let view = self.stream(name).await?;
        let (stream, elected_us) = self.service().describe_with_election(&view).await;
        let mut info = self.describe_available(&stream).await?;
        if let Some(elected_us) = elected_us
            && view.spec.replicas > 1
        {
            info["cluster"]["leader_since"] = json!(format_time(elected_us));
        }
        self.describe_alternates(&view.spec, &mut info);
        let messages: u64 = stream.shards.iter().map(|shard| shard.messages).sum();
        let may_read = self.context().allows(Permission::on(
            v1::Action::Read,
            &self.access.namespace,
            name,
            Subjects::All,
        ));
        let access = &self.access.uncounted();
        let optional = Account {
            nats: self.nats,
            access,
        };
        if let [shard] = &stream.shards[..]
            && request.deleted_details
            && may_read
            && shard.bytes <= LISTED_BYTES_MAX
            && (messages + 1..=LISTED_SEQUENCES_MAX).contains(&shard.tail.saturating_sub(shard.floor))
        {
            info["state"]["deleted"] = json!(optional.deleted(name, shard.floor..shard.tail).await?);
        }
        if (1..=COUNTED_MESSAGES_MAX).contains(&messages)
            && may_read
            && let Ok(Ok((_, count))) = timeout(COUNT_TIMEOUT, optional.subjects(name, ">", usize::MAX)).await
        {
            info["state"]["num_subjects"] = json!(count);
        }
        let (mut total, mut limit) = (0, 0);
        if !request.subjects_filter.is_empty() {
            let (subjects, count) = self.subjects(name, &request.subjects_filter, request.offset).await?;
            (total, limit) = (count, if count > 0 { SUBJECTS_MAX } else { 0 });
            if !subjects.is_empty() {
                info["state"]["subjects"] = json!(subjects);
            }
        }
        (info["total"], info["offset"], info["limit"]) = (json!(total), json!(request.offset), json!(limit));
        Ok(info)
    }

    /// Returns the sequences in `range` that have no message.
    async fn deleted(&self, stream: &str, range: std::ops::Range<u64>) -> ApiResult<BTreeSet<u64>> {
        let mut request = v1::FetchRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            max_messages: 1_000,
            ..Default::default()
        };
        let mut deleted: BTreeSet<u64> = range.clone().collect();
        loop {
            let (page, _memory) = self
                .service()
                .read
                .fetch(&self.context().on_local_copy(), request.clone())
                .await?;
            for message in &page.messages {
                deleted.remove(&message.sequence);
            }
            if page.caught_up || page.messages.last().is_some_and(|last| last.sequence >= range.end) {
                return Ok(deleted);
            }
            request.start = Some(v1::StartPosition {
                at: Some(v1::start_position::At::Cursor(page.cursor)),
            });
        }
    }

    /// Returns the message counts of one page of the matching subjects, and the number of all matching subjects.
    async fn subjects(&self, stream: &str, filter: &str, offset: usize) -> ApiResult<(BTreeMap<String, u64>, usize)> {
        let (mut subjects, mut total) = (BTreeMap::new(), 0);
        let visit = |found: v1::SubjectMessages| {
            if total >= offset && subjects.len() < SUBJECTS_MAX {
                *subjects.entry(found.subject).or_default() += found.messages;
            }
            total += 1;
        };
        self.visit_subjects(stream, vec![filter.to_owned()], visit).await?;
        Ok((subjects, total))
    }

    pub(super) async fn visit_subjects(
        &self,
        stream: &str,
        filters: Vec<String>,
        mut visit: impl FnMut(v1::SubjectMessages),
    ) -> ApiResult<()> {
        let mut request = v1::ListSubjectsRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            filters,
            ..Default::default()
        };
        loop {
            let page = self
                .service()
                .read
                .list_subjects(&self.context().on_local_copy(), request.clone())
                .await?;
            page.subjects.into_iter().for_each(&mut visit);
            if page.next.is_empty() {
                return Ok(());
            }
            request.after = page.next;
        }
    }

    /// Fails if the stream's state is unknown, because it would look empty.
    async fn describe_available(&self, stream: &v1::Stream) -> ApiResult {
        let name = stream.spec.as_ref().map_or("", |spec| &spec.name);
        let unavailable = || ApiError::new(503, 10008, format!("stream {name:?} has no reachable leader"));
        // Every report of a shard has the number of its message IDs.
        if stream
            .shards
            .iter()
            .any(|shard| shard.leader_node.is_none() || shard.message_ids.is_none())
        {
            return Err(unavailable());
        }
        // A list in a watched cluster includes the streams that a closed cluster would omit.
        let access = &self.access.uncounted();
        let optional = Account {
            nats: self.nats,
            access,
        };
        let (_, consumers) = timeout(LEADER_TIMEOUT, optional.consumer_name_page(name, 0, 0))
            .await
            .map_err(|_| unavailable())??;
        let mut info = self.describe_stream(stream, consumers);
        if let Some(spec) = &stream.spec {
            optional.describe_origins(spec, &mut info).await;
        }
        Ok(info)
    }

    /// Describes a stream after a change. The change has succeeded even if the state is unknown.
    async fn describe_changed(&self, stream: &v1::Stream) -> Value {
        self.describe_available(stream)
            .await
            .unwrap_or_else(|_| self.describe_stream(stream, 0))
    }

    fn describe_stream(&self, stream: &v1::Stream, consumers: usize) -> Value {
        let (spec, first) = (
            stream.spec.clone().unwrap_or_default(),
            stream.shards.first().cloned().unwrap_or_default(),
        );
        let sum = |field: fn(&v1::Shard) -> u64| stream.shards.iter().map(field).sum::<u64>();
        let time = |time_us: Option<u64>| time_us.map_or(ZERO_TIME.to_owned(), format_time);

        let config = StreamConfig::of(&spec);
        let mut info = json!({
            "config": config,
            "created": format_time(stream.created_us),
            "ts": format_time(now_us()),
            "state": {
                "messages": sum(|shard| shard.messages),
                "bytes": sum(|shard| shard.bytes),
                "first_seq": if first.tail > 1 { first.floor } else { 0 },
                "first_ts": time(first.first_time_us),
                "last_seq": first.tail.saturating_sub(1),
                "last_ts": time(first.last_time_us),
                "consumer_count": consumers,
            },
            "cluster": self.describe_replicas(&first),
        });
        add_server_metadata(&mut info["config"], config.required_level());
        if !stream.written_in.is_empty() && self.service().stream_for_name(&spec.namespace, &spec.name).is_none() {
            info["cluster"]["name"] = json!(stream.written_in);
        }
        let deleted = sum(|shard| shard.tail.saturating_sub(shard.floor + shard.messages));
        if deleted > 0 {
            info["state"]["num_deleted"] = json!(deleted);
        }
        info
    }

    pub(super) fn describe_replicas(&self, shard: &v1::Shard) -> Value {
        let mut cluster = json!({ "name": self.nats.bus.hello().cluster });
        let (leaders, followers): (Vec<_>, Vec<_>) = shard.replicas.iter().partition(|replica| replica.leader);
        if let Some(leader) = leaders.first() {
            cluster["leader"] = json!(leader.node_name);
        }
        let describe = |replica: &v1::Replica| {
            json!({
                "name": replica.node_name,
                "current": replica.state == "current",
                "offline": replica.state == "offline",
                "active": to_nanos(replica.lag_us),
                "lag": replica.lag_entries,
            })
        };
        if !followers.is_empty() {
            cluster["raft_group"] = json!(shard.group_id.to_string());
            cluster["replicas"] = followers.into_iter().map(describe).collect();
        }
        cluster
    }

    pub fn streams(&self) -> Vec<Arc<StreamView>> {
        let mut streams = self.service().visible_streams(self.context());
        streams.retain(|stream| stream.spec.namespace == self.access.namespace);
        streams
    }

    /// Omits the streams that are unavailable.
    pub async fn describe_streams(&self, streams: &[Arc<StreamView>]) -> Vec<Value> {
        let mut infos = Vec::new();
        for page in streams.chunks(256) {
            let described = self.service().describe_streams(page).await;
            infos.extend(
                join_all(described.iter().map(|stream| self.describe_available(stream)))
                    .await
                    .into_iter()
                    .flatten(),
            );
        }
        infos
    }

    pub(super) async fn list_streams(&self, body: &[u8], names_only: bool, has_domain: bool) -> ApiResult {
        let request = ListRequest::parse(body)?;
        let local_streams = || {
            let (mut streams, wanted) = (self.streams(), &request.subject);
            streams.retain(|stream| {
                wanted.is_empty() || stream.spec.subjects.iter().any(|own| texts_overlap(own, wanted))
            });
            streams
        };
        let mut streams = local_streams();
        // Clients look up a subject's stream before they subscribe, which must not wait for another cluster if the
        // stream is local.
        let is_local = has_domain || (!request.subject.is_empty() && !streams.is_empty());
        let mut remote = BTreeMap::new();
        if !is_local {
            remote = self.remote_names(&request.subject).await?;
            // A mirror may have become active in the meantime.
            streams = local_streams();
            for stream in &streams {
                remote.remove(&stream.spec.name);
            }
        }
        let mut names: Vec<String> = streams
            .iter()
            .map(|stream| stream.spec.name.clone())
            .chain(remote.keys().cloned())
            .collect();
        names.sort_unstable();
        let (page, mut response) = request.page(&names, names_only);
        response["streams"] = match page {
            [] if names_only => Value::Null,
            _ if names_only => json!(page),
            _ => {
                streams.retain(|stream| page.binary_search(&stream.spec.name).is_ok());
                let mut infos = self.describe_streams(&streams).await;
                infos.extend(self.describe_remote(page, &remote).await);
                infos.sort_by_cached_key(|info| info["config"]["name"].as_str().map(str::to_owned));
                if infos.len() < page.len() {
                    let names = page.iter().map(String::as_str);
                    response["missing"] = names
                        .filter(|name| infos.iter().all(|info| info["config"]["name"] != *name))
                        .collect();
                }
                infos.into()
            }
        };
        Ok(response)
    }

    /// Returns the total size of the streams, and the number of their consumers.
    async fn usage(&self, streams: &[Arc<StreamView>]) -> (u64, usize) {
        let access = &self.access.uncounted();
        let optional = Account {
            nats: self.nats,
            access,
        };
        let (bytes, counts) = self.service().measure_streams(optional.context(), streams).await;
        let (mut consumers, mut unreported) = (0, Vec::new());
        for (stream, count) in streams.iter().zip(counts) {
            match count {
                Some(stored) => consumers += stored + optional.ordered_names(&stream.spec.name).len(),
                None => unreported.push(stream.clone()),
            }
        }
        for info in self.describe_streams(&unreported).await {
            consumers += info["state"]["consumer_count"].as_u64().unwrap_or(0) as usize;
        }
        (bytes, consumers)
    }

    /// Clients request this before they create a bucket, so it must not query each stream.
    pub(super) async fn account_info(&self) -> Value {
        let (streams, totals) = (self.streams(), &self.nats.totals);
        let (bytes, consumers) = self.usage(&streams).await;
        let quota = self
            .service()
            .visible_quota(self.context(), &self.access.namespace)
            .unwrap_or_default();
        let limit = |max: u64| i64::try_from(max).ok().filter(|max| *max > 0).unwrap_or(-1);
        json!({
            "memory": 0,
            "storage": bytes,
            "reserved_memory": 0,
            "reserved_storage": 0,
            "streams": streams.len(),
            "consumers": consumers,
            "limits": {
                "max_memory": limit(quota.bytes),
                "max_storage": limit(quota.bytes),
                "max_streams": limit(quota.streams.into()),
                "max_consumers": -1,
                "max_ack_pending": -1,
                "memory_max_stream_bytes": -1,
                "storage_max_stream_bytes": -1,
                "max_bytes_required": false,
            },
            "api": {
                "level": super::API_LEVEL,
                "total": totals.api_requests.load(Relaxed),
                "errors": totals.api_errors.load(Relaxed),
            },
        })
    }

    async fn purge(&self, name: &str, filter: String, upto: Option<Upto>) -> Result<u64, ServiceError> {
        self.check_link(LinkOperation::purge(name, &filter))?;
        if upto.is_some() {
            require_one_shard(&*self.stream(name).await?)?;
        }
        let request = v1::PurgeStreamRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
            filter,
            upto,
            ..Default::default()
        };
        Ok(self
            .service()
            .streams
            .purge_stream(self.context(), request)
            .await?
            .purged_messages)
    }

    pub(super) async fn purge_stream(&self, name: &str, body: &[u8]) -> ApiResult {
        let request: PurgeRequest = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        let upto = match (request.seq, request.keep) {
            (0, 0) => None,
            (sequence, 0) => Some(Upto::BeforeSequence(sequence)),
            (0, keep) => Some(Upto::Keep(keep)),
            _ => return Err(ApiError::bad_request("seq cannot be combined with keep")),
        };
        match self.purge(name, request.filter, upto).await {
            Err(error) if error.reason == reason::REMOVAL_DENIED => {
                Err(ApiError::new(500, 10110, "stream purge not permitted"))
            }
            purged => Ok(json!({ "success": true, "purged": purged? })),
        }
    }

    pub(super) async fn delete_message(&self, name: &str, body: &[u8]) -> ApiResult {
        let mut request: DeleteMessageRequest = parse(body)?;
        request.unknown.remove("no_erase");
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        match self
            .purge(name, String::new(), Some(Upto::OnlySequence(request.seq)))
            .await
        {
            Ok(0) => Err(ApiError::new(500, 10057, "no message found")),
            Ok(_) => Ok(json!({ "success": true })),
            Err(error) if error.reason == reason::REMOVAL_DENIED => {
                Err(ApiError::new(500, 10057, "message delete not permitted"))
            }
            Err(error) => Err(error.into()),
        }
    }
}
