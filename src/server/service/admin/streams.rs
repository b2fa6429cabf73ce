//! Stream administration: create, describe, list, update, delete and purge.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::try_join_all;
use mainstem_protocol::feature::Feature;
use mainstem_protocol::wire::successor::{RETURN_SUBJECTS, TAKE_SUBJECTS};
use prost::{Message, length_delimiter_len};

use super::declare::Declaration;
use super::description::stream_of;
use super::durability::{is_only_durability, needs_standby};
use super::holds::check_holds;
use super::stream_access::{is_visible, redact};
use crate::admission::Admission;
use crate::base::metric_names::QUOTA_REJECTIONS_TOTAL;
use crate::base::{abbreviate_list, boxed, reason};
use crate::broker::Broker;
use crate::broker::Consistency;
use crate::broker::error::PublishError;
use crate::broker::publish::buckets::{has_client_id_limit, inherit_defaults, needs_marker_policy, set_marker_policy};
use crate::broker::{ShardAccess, namespace_or_default};
use crate::consume::directory::ConsumerDirectory;
use crate::control::Control;
use crate::control::PurgeUpto;
use crate::control::operations::{Operations, StandbyNeed};
use crate::control::reports::ClusterState;
use crate::control::successor::SubjectOwner;
use crate::control::view::StreamView;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::limits::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX, REQUEST_ID_BYTES_MAX};
use crate::model::{GroupId, Sequence, StreamId};
use crate::outgoing::RESPONSE_BYTES_MAX;
use crate::resolver::StreamResolver;
use crate::wire::v1;
use crate::wire::v1::Action;
use crate::wire::v1::purge_stream_request::Upto;
use crate::{AuditLog, Permission, RequestContext, ServiceError};

const PAGE: u32 = PAGE_SIZE_DEFAULT;
const PAGE_MAX: u32 = PAGE_SIZE_MAX;
/// Size of a page without its streams, which is mostly the next page token.
const PAGE_OVERHEAD: usize = 1 << 10;

/// Handles requests that manage streams.
pub struct StreamHandler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) control: Arc<Control>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) resolver: Arc<StreamResolver>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) directory: Arc<ConsumerDirectory>,
}

impl StreamHandler {
    pub async fn create_stream(
        &self,
        context: &RequestContext,
        mut request: v1::CreateStreamRequest,
    ) -> Result<v1::CreateStreamResponse, ServiceError> {
        let view = self.broker.view();
        if let Some(spec) = &mut request.spec
            && Feature::RejectingQueues.is_active(view.feature_level())
            && view.stream(namespace_or_default(&spec.namespace), &spec.name).is_none()
        {
            crate::wire::spec::reject_at_subject_limit(spec);
        }
        self.create_jetstream_stream(context, request).await
    }

    /// Like [`create_stream`](Self::create_stream), but a queue that rejects new messages can still replace those of a full
    /// subject.
    #[boxed]
    pub async fn create_jetstream_stream(
        &self,
        context: &RequestContext,
        request: v1::CreateStreamRequest,
    ) -> Result<v1::CreateStreamResponse, ServiceError> {
        let spec = request
            .spec
            .ok_or_else(|| ServiceError::new(reason::BAD_SPEC, "a stream needs a spec with at least a name"))?;
        let permission = Permission::stream(Action::Manage, &spec.namespace, &spec.name);
        self.admission.ensure_accepting_changes(context, permission)?;
        self.require_create(context, &spec)?;
        let stored_name = crate::wire::kafka::stream_name(&spec.kafka_topic);
        if !stored_name.is_empty() && stored_name != spec.name {
            let why = format!("kafka_topic: the stream of this topic must have the name {stored_name:?}");
            return Err(ServiceError::new(reason::BAD_SPEC, why));
        }
        let (namespace, origin) = (
            spec.namespace.clone(),
            context.origin(check_request_id(request.request_id)?),
        );
        let reservation = match self.declare(context, &spec).await? {
            Declaration::Local(reservation) => reservation,
            Declaration::Remote(owner) => {
                let stream = Some(self.use_remote(&owner, spec).await?);
                return Ok(v1::CreateStreamResponse { stream, existed: true });
            }
        };
        let asks_for_standby = spec.is_mirrored();
        let spec = self.with_bucket_defaults(spec).await?;
        let spec = self.with_compaction_default(spec);
        let spec = self.with_standby(spec).await?;
        let created = self.control.streams().create_stream(spec, origin).await;
        let (stream, existed) = created.map_err(|error| {
            if error.reason() == reason::QUOTA_EXCEEDED {
                metrics::counter!(QUOTA_REJECTIONS_TOTAL, "quota" => "namespace_streams").increment(1);
            }
            redact(context, &namespace, error)
        })?;
        if !existed {
            self.warn_if_duplicate(&stream);
        }
        let has_holds = self.operations.place_holds(&stream, true).await;
        self.announce(reservation, &stream).await;
        check_holds(has_holds)?;
        // A level that an operator or a failover has lowered does not count, because programs must be able to start.
        let stream = if asks_for_standby && stream.is_being_raised() {
            self.await_raised(&stream, &stream.spec.standby).await?
        } else {
            stream
        };
        Ok(v1::CreateStreamResponse {
            stream: Some(self.describe(&stream).await),
            existed,
        })
    }

    #[boxed]
    pub async fn get_stream(
        &self,
        context: &RequestContext,
        request: v1::GetStreamRequest,
    ) -> Result<v1::GetStreamResponse, ServiceError> {
        self.admission
            .ensure_member(context, Permission::visible(&request.namespace, &request.name))?;
        let stream = self
            .control
            .streams()
            .find(namespace_or_default(&request.namespace), &request.name)
            .await
            .map_err(ServiceError::from)
            .map_err(|error| {
                self.resolver
                    .with_cluster_hint(error, namespace_or_default(&request.namespace), &request.name)
            })?;
        Ok(v1::GetStreamResponse {
            stream: Some(self.describe(&stream).await),
        })
    }

    #[boxed]
    pub async fn list_streams(
        &self,
        context: &RequestContext,
        request: v1::ListStreamsRequest,
    ) -> Result<v1::ListStreamsResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Connect)?;
        let size = match request.page_size {
            0 => PAGE,
            n if n <= PAGE_MAX => n,
            n => {
                return Err(ServiceError::new(
                    reason::BAD_REQUEST,
                    format!("page_size is 1 to {PAGE_MAX} (0 means {PAGE}), not {n}"),
                ));
            }
        } as usize;
        let namespace = namespace_or_default(&request.namespace);
        let view = self.broker.view();
        if !request.subject.is_empty() {
            let invalid = |why: &str| ServiceError::new(reason::BAD_REQUEST, format!("subject: {why}"));
            if request.include_removed {
                return Err(invalid("a removed stream has no subjects, so omit include_removed"));
            }
            let filter = crate::model::Filter::parse(&request.subject).map_err(|error| invalid(&error.to_string()))?;
            let mut page = view.streams_overlapping(namespace, &filter);
            page.retain(|stream| {
                let name = &stream.spec.name;
                *name > request.page_token && name.starts_with(&request.name_prefix) && is_visible(context, stream)
            });
            page.truncate(size + 1);
            return Ok(self.page(&mut page, size, |s| s.spec.name.clone()).await);
        }
        if request.include_removed {
            // Removed streams are not in the name index. There are few, so sort them together with the active streams.
            let mut all: Vec<_> = view
                .all_streams()
                .into_iter()
                .filter(|s| s.spec.namespace == namespace && s.spec.name.starts_with(&request.name_prefix))
                .filter(|s| is_visible(context, s))
                .collect();
            all.sort_by_key(|s| (s.spec.name.clone(), s.id));
            let mut page: Vec<_> = all
                .into_iter()
                .skip_while(|s| !request.page_token.is_empty() && page_key(s) <= request.page_token)
                .take(size + 1)
                .collect();
            return Ok(self.page(&mut page, size, page_key).await);
        }
        let mut page = self.visible_streams(context, &request, size + 1);
        Ok(self.page(&mut page, size, |s| s.spec.name.clone()).await)
    }

    #[boxed]
    pub async fn update_stream(
        &self,
        context: &RequestContext,
        request: v1::UpdateStreamRequest,
    ) -> Result<v1::UpdateStreamResponse, ServiceError> {
        let mut spec = request
            .spec
            .ok_or_else(|| ServiceError::new(reason::BAD_SPEC, "an update needs a spec with the stream's name"))?;
        let permission = Permission::stream(Action::Manage, &spec.namespace, &spec.name);
        self.admission.ensure_accepting_changes(context, permission)?;
        let mut paths = request.update_mask.map(|m| m.paths).unwrap_or_default();
        let exchange =
            |owner| self.exchange_subjects(context, &spec, (&request.stream_id, request.expected_revision), owner);
        let amended = match &paths[..] {
            [path] if path == "owner" => Some(self.adopt(context, &spec).await?),
            [path] if path == "awaited_copies" => Some(self.release(context, &spec).await?),
            [path] if path == TAKE_SUBJECTS => Some(exchange(SubjectOwner::Successor).await?),
            [path] if path == RETURN_SUBJECTS => Some(exchange(SubjectOwner::Predecessor).await?),
            _ => None,
        };
        if let Some(stream) = amended {
            let stream = Some(self.describe(&stream).await);
            return Ok(v1::UpdateStreamResponse { stream });
        }
        self.require_update(context, &spec, &paths).await?;
        self.check_held_locks(&spec, &paths).await?;
        self.check_growth(&spec, &paths).await?;
        let edits_sources = paths.iter().any(|path| path == "sources");
        let has_new_standby = self.update_standby(&mut spec, &mut paths).await?;
        let old = self.broker.stream(&spec.namespace, &spec.name).ok();
        if old.as_ref().is_some_and(|stream| stream.is_restoring()) {
            // This fails unless the restore has just finished.
            self.resolver.stream(&spec.namespace, &spec.name).await?;
        }
        let (namespace, name) = (namespace_or_default(&spec.namespace).to_owned(), spec.name.clone());
        let stream = self
            .control
            .streams()
            .update_stream(
                spec,
                &paths,
                (&request.stream_id, request.expected_revision),
                context.origin(check_request_id(request.request_id)?),
            )
            .await
            .map_err(|error| redact(context, &namespace, error))
            .map_err(|error| self.resolver.with_cluster_hint(error, &namespace, &name))?;
        let has_holds = !edits_sources || self.operations.place_holds(&stream, true).await;
        if paths.iter().any(|path| path == "shards") {
            self.extend_consumers(&stream)
                .await
                .map_err(ServiceError::partly_applied)?;
        }
        let stream = if has_new_standby {
            self.await_update(&stream, &paths).await?
        } else {
            stream
        };
        if needs_standby(old.as_ref().map(|old| &old.spec), &stream.spec, &paths) {
            let need = if is_only_durability(&paths) && !has_new_standby {
                StandbyNeed::Everything
            } else {
                StandbyNeed::Settings
            };
            self.resolver.await_standby(&stream, need).await?;
        }
        check_holds(has_holds)?;
        Ok(v1::UpdateStreamResponse {
            stream: Some(self.describe(&stream).await),
        })
    }

    #[boxed]
    pub async fn delete_stream(
        &self,
        context: &RequestContext,
        request: v1::DeleteStreamRequest,
    ) -> Result<v1::DeleteStreamResponse, ServiceError> {
        let permission = Permission::stream(Action::Manage, &request.namespace, &request.name);
        self.admission.ensure_accepting_changes(context, permission)?;
        self.require_delete(context, &request).await?;
        let stream = self
            .control
            .streams()
            .remove_stream(
                namespace_or_default(&request.namespace),
                &request.name,
                request.grace_us,
                (request.stream_id, request.expected_revision),
                context.origin(check_request_id(request.request_id)?),
            )
            .await
            .map_err(|error| {
                let namespace = namespace_or_default(&request.namespace);
                self.resolver.with_cluster_hint(error.into(), namespace, &request.name)
            })?;
        self.announce_removal(&stream).await;
        Ok(v1::DeleteStreamResponse {
            stream: Some(self.describe(&stream).await),
        })
    }

    #[boxed]
    pub async fn undelete_stream(
        &self,
        context: &RequestContext,
        request: v1::UndeleteStreamRequest,
    ) -> Result<v1::UndeleteStreamResponse, ServiceError> {
        let permission = Permission::stream(Action::Manage, &request.namespace, &request.name);
        self.admission.ensure_accepting_changes(context, permission)?;
        self.require_undelete(context, &request).await?;
        if let Some(id) = &request.stream_id
            && StreamId::parse(id).is_none()
        {
            return Err(ServiceError::new(
                reason::BAD_REQUEST,
                format!("{id:?} is not a stream id: expected 32 hex digits"),
            ));
        }
        self.check_undeleted(&request).await?;
        let reservation = self.reserve_removed(context, &request).await?;
        let stream = self
            .control
            .streams()
            .undelete_stream(
                namespace_or_default(&request.namespace),
                &request.name,
                request.stream_id,
                context.origin(check_request_id(request.request_id)?),
            )
            .await
            .map_err(|error| redact(context, &request.namespace, error))?;
        self.warn_if_duplicate(&stream);
        self.announce(reservation, &stream).await;
        let has_holds = self.operations.place_holds(&stream, true).await;
        let stream = self.enforce_policy(stream, context).await?;
        check_holds(has_holds)?;
        Ok(v1::UndeleteStreamResponse {
            stream: Some(self.describe(&stream).await),
        })
    }

    #[boxed]
    pub async fn purge_stream(
        &self,
        context: &RequestContext,
        request: v1::PurgeStreamRequest,
    ) -> Result<v1::PurgeStreamResponse, ServiceError> {
        let permission = context.purge_lookup(&request.namespace, &request.name, &request.filter);
        self.admission.ensure_accepting_changes(context, permission)?;
        if request.namespace == SYSTEM_NAMESPACE {
            return Err(ServiceError::protected());
        }
        let upto = match request.upto {
            None => PurgeUpto::Everything,
            Some(Upto::BeforeSequence(n)) => PurgeUpto::Before(Sequence::new(n)),
            Some(Upto::Keep(n)) => PurgeUpto::Keep(n),
            Some(Upto::OnlySequence(n)) => PurgeUpto::Only(Sequence::new(n)),
        };
        let shards = self.shards_to_purge(context, &request).await?;
        if matches!(upto, PurgeUpto::Only(_)) && (shards.len() != 1 || !request.filter.is_empty()) {
            let what = "to remove a single message, specify exactly one shard and no filter";
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        let target = format!("{}/{}", namespace_or_default(&request.namespace), request.name);
        self.audit
            .record(context, "stream.purge", target, describe_purge(&request))
            .await?;
        let mut purged = 0;
        for (done, (access, tail)) in shards.iter().enumerate() {
            let shard = access.place.shard;
            let purge = upto
                .for_shard(shard, &request.filter, *tail)
                .map_err(ServiceError::from)?;
            let purging = self.broker.purger().purge_at_leader(access, purge);
            let result = purging.await.map_err(|error| self.purge_error(access, error));
            purged += result.map_err(|error| match done {
                0 => error,
                // The earlier shards are already purged. A retry would also purge the messages published to them in the
                // meantime.
                _ => error.partly_applied(),
            })?;
        }
        Ok(v1::PurgeStreamResponse {
            purged_messages: purged,
        })
    }

    /// Returns the shards to purge, each with its current tail. Messages published after that tail are kept, however
    /// late the purge is applied. A read barrier ensures that the stream has not been replaced by another stream with
    /// the same name.
    async fn shards_to_purge(
        &self,
        context: &RequestContext,
        request: &v1::PurgeStreamRequest,
    ) -> Result<Vec<(ShardAccess, Sequence)>, ServiceError> {
        let broker = &self.broker;
        let started = std::time::Instant::now();
        let mut retries = 0;
        let mut expected_id = request.stream_id.clone();
        loop {
            let stream = self.resolver.stream(&request.namespace, &request.name).await?;
            let id = stream.id.to_string();
            if !expected_id.is_empty() && expected_id != id {
                let message = format!(
                    "the name {:?} now belongs to another stream; nothing was purged",
                    request.name
                );
                return Err(ServiceError::new(reason::STREAM_NOT_FOUND, message));
            }
            expected_id = id;
            // A single message is selected by its sequence, so it may have any subject.
            let is_filtered = !request.filter.is_empty() && !matches!(request.upto, Some(Upto::OnlySequence(_)));
            let filters = if is_filtered {
                std::slice::from_ref(&request.filter)
            } else {
                &[]
            };
            context.require_purge(&stream, filters)?;
            self.resolver.check_writes(&stream)?;
            let shards = broker.shards_of(&stream, &request.shards)?;
            let barriers = shards
                .iter()
                .map(|shard| broker.replicas().ready(shard, Consistency::Linearizable));
            match try_join_all(barriers).await {
                // This process was paused. During the pause, the client may have repeated the purge on another node and then
                // published messages, which must not be purged.
                Ok(_) if broker.clock().paused_since(started) => {
                    let message = "the node has just resumed from a pause; nothing was purged, try again";
                    return Err(ServiceError::new(reason::STOPPING, message));
                }
                Ok(shards) => {
                    let with_tail = |access: ShardAccess| {
                        let tail = access.positions().tail;
                        (access, tail)
                    };
                    return Ok(shards.into_iter().map(with_tail).collect());
                }
                Err(error) => self.resolver.refresh_view_or_fail(error.into(), &mut retries).await?,
            }
        }
    }

    /// Converts a purge error. A shard also reports "removed" if another cluster has just become the writer of its
    /// stream.
    fn purge_error(&self, access: &ShardAccess, error: PublishError) -> ServiceError {
        if matches!(error, PublishError::Removed)
            && let Some(stream) = self.broker.view().stream_of(access.place.shard)
            && stream.state == v1::StreamState::Active
            && let Err(error) = self.resolver.check_writes(&stream)
        {
            return error;
        }
        error.into()
    }

    /// Describes a stream, including the statistics of its shards.
    pub(super) async fn describe(&self, stream: &StreamView) -> v1::Stream {
        let described = self.describe_all(&[stream]).await;
        described.into_iter().next().unwrap_or_default()
    }

    /// Describes several streams. Shard statistics come from the leaders, or else from any replica that responds in
    /// time.
    pub(crate) async fn describe_all(&self, streams: &[&StreamView]) -> Vec<v1::Stream> {
        self.describe_with_groups(streams).await.0
    }

    /// Also returns the reports of the streams' Raft groups.
    pub(super) async fn describe_with_groups(
        &self,
        streams: &[&StreamView],
    ) -> (Vec<v1::Stream>, HashMap<GroupId, v1::GroupReport>) {
        let operations = &self.operations;
        let places: Vec<_> = streams.iter().flat_map(|s| s.shards.iter().copied()).collect();
        let groups: BTreeSet<GroupId> = places.iter().map(|place| place.group).collect();
        let gathered = operations.gather_shards(&places).await;
        let cluster = ClusterState::new(&gathered);
        let reports: HashMap<GroupId, v1::GroupReport> = groups
            .iter()
            .filter_map(|group| Some((*group, operations.group_report(&cluster, *group)?)))
            .collect();
        let described = streams
            .iter()
            .map(|s| stream_of(self.broker.view(), s, &cluster, &reports))
            .collect();
        (described, reports)
    }

    /// Builds a page of at most `size` streams that fits in one response. Sets the next page token if any of `found`
    /// are left over.
    async fn page(
        &self,
        found: &mut Vec<Arc<StreamView>>,
        size: usize,
        key: impl Fn(&StreamView) -> String,
    ) -> v1::ListStreamsResponse {
        let before = found.len();
        found.truncate(size);
        let mut streams = self.describe_all(&found.iter().map(|s| &**s).collect::<Vec<_>>()).await;
        streams.truncate(fitting(&streams, RESPONSE_BYTES_MAX - PAGE_OVERHEAD));
        let more = streams.len() < before;
        v1::ListStreamsResponse {
            next_page_token: next_token(more, streams.len().checked_sub(1).and_then(|last| found.get(last)), key),
            streams,
        }
    }

    /// Makes a new compacted stream compare keys, so that no message replaces one that has another key.
    fn with_compaction_default(&self, mut spec: v1::StreamSpec) -> v1::StreamSpec {
        let existing = self
            .broker
            .view()
            .stream(namespace_or_default(&spec.namespace), &spec.name);
        spec.compact_by_key |= spec.compact_after_us.is_some() && existing.is_none();
        spec
    }

    /// Adds the server's defaults to the spec of a key-value bucket that is about to be created. Other specs are
    /// returned unchanged.
    pub(crate) async fn with_bucket_defaults(&self, mut spec: v1::StreamSpec) -> Result<v1::StreamSpec, ServiceError> {
        if !needs_marker_policy(&spec) && !has_client_id_limit(&spec) {
            return Ok(spec);
        }
        let found = self
            .control
            .streams()
            .find(namespace_or_default(&spec.namespace), &spec.name);
        match found.await.map_err(ServiceError::from) {
            Ok(stream) => inherit_defaults(&mut spec, &stream.spec),
            Err(error) if error.reason != reason::STREAM_NOT_FOUND => return Err(error),
            Err(_) => {
                if needs_marker_policy(&spec) {
                    set_marker_policy(&mut spec, None);
                }
                if has_client_id_limit(&spec) {
                    spec.duplicate_ids_max = None;
                }
            }
        }
        Ok(spec)
    }
}

/// Describes the messages that a purge deletes, for its audit event.
fn describe_purge(request: &v1::PurgeStreamRequest) -> String {
    let mut text = match request.upto {
        None => "all messages".to_owned(),
        Some(Upto::BeforeSequence(sequence)) => format!("messages before sequence {sequence}"),
        Some(Upto::Keep(count)) => format!("all except the last {count} messages"),
        Some(Upto::OnlySequence(sequence)) => format!("message {sequence}"),
    };
    if !request.filter.is_empty() {
        text += &format!(" on {}", request.filter);
    }
    if !request.shards.is_empty() {
        text += &format!(
            " in shards {}",
            abbreviate_list(request.shards.iter().map(u32::to_string), 8)
        );
    }
    text
}

/// Returns how many leading messages fit in `bytes_max`, but at least one.
fn fitting<M: Message>(messages: &[M], bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |message: &&M| {
        let size = message.encoded_len();
        bytes += 1 + length_delimiter_len(size) + size;
        bytes <= bytes_max
    };
    messages.iter().take_while(fits).count().max(1)
}

/// Checks the length of a request ID, which the catalog keeps for deduplication.
pub(crate) fn check_request_id(request_id: String) -> Result<String, ServiceError> {
    if request_id.len() > REQUEST_ID_BYTES_MAX {
        return Err(ServiceError::new(
            reason::BAD_REQUEST,
            format!(
                "a request id may have at most {REQUEST_ID_BYTES_MAX} bytes, not {}; use a UUID, for example",
                request_id.len()
            ),
        ));
    }
    Ok(request_id)
}

fn page_key(stream: &StreamView) -> String {
    format!("{} {}", stream.spec.name, stream.id)
}

fn next_token(more: bool, last: Option<&Arc<StreamView>>, key: impl Fn(&StreamView) -> String) -> String {
    match last {
        Some(last) if more => key(last),
        Some(_) | None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_fits_in_client_message_limit() {
        let stream = |bytes| v1::Stream {
            stream_id: "x".repeat(bytes),
            ..v1::Stream::default()
        };
        let streams = [stream(1_000), stream(1_000), stream(1_000)];
        let whole = v1::ListStreamsResponse {
            streams: streams.to_vec(),
            ..v1::ListStreamsResponse::default()
        };
        let bytes = whole.encoded_len();
        assert_eq!(fitting(&streams, bytes), 3);
        assert_eq!(fitting(&streams, bytes - 1), 2);
        assert_eq!(fitting(&streams, 10), 1, "at least one stream is always sent");
    }
}
