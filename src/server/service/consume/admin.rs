//! Consumer administration: create, describe, list, update, reset, release and delete.

use std::sync::Arc;

use futures_util::future::join_all;

use super::start::check_start;
use super::{ResolvedConsumer, query_by_name, shard_report, target_of, unexpected};
use crate::admission::Admission;
use crate::base::{boxed, reason};
use crate::broker::Broker;
use crate::consume::directory::ConsumerDirectory;
use crate::control::Control;
use crate::control::operations::StandbyNeed;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::outgoing::RESPONSE_BYTES_MAX;
use crate::resolver::StreamResolver;
use crate::wire::consumer_spec::RECORDS_PER_QUERY;
use crate::wire::options::CONSUMER;
use crate::wire::spec::check_active;
use crate::wire::v1::{self, Action, ConsumerSharing};
use crate::wire::{consumer_spec, internal as pb};
use crate::{AuditLog, ConsumerTarget, Permission, RequestContext, ServiceError};
use pb::SettledKind;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;
use pb::relay_consumer_set::Conflict;

/// Longest inactivity timeout of a consumer whose creation does not wait for the standby. NATS clients use it for the ordered
/// consumers behind their watches.
const EPHEMERAL_US_MAX: u64 = 300_000_000;
/// Maximum number of retries when a create races with a change or deletion of the consumer.
const CREATE_RETRIES_MAX: usize = 5;
/// Space in a list response for the next page token.
const PAGE_OVERHEAD: usize = 1 << 10;

/// The actions that allow creating a consumer, and those that allow viewing one.
const CREATE_ACTIONS: &[Action] = &[Action::Consume, Action::Manage];
const VIEW_ACTIONS: &[Action] = &[Action::Observe, Action::Consume, Action::Manage];

/// Handles requests that manage consumers.
pub struct ConsumerHandler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) control: Arc<Control>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) resolver: Arc<StreamResolver>,
    pub(crate) directory: Arc<ConsumerDirectory>,
    pub(crate) audit: Arc<AuditLog>,
}

impl ConsumerHandler {
    /// Creates a consumer. Fails if one with that name has other settings.
    #[boxed]
    pub(super) async fn create_exactly(
        &self,
        context: &RequestContext,
        request: v1::CreateConsumerRequest,
    ) -> Result<v1::CreateConsumerResponse, ServiceError> {
        let spec = request.spec.unwrap_or_default();
        let requested = spec.clone();
        let permission = context.either(
            Permission::any_of(CREATE_ACTIONS, &spec.namespace, &spec.stream).for_any_consumer(),
            ConsumerTarget::of(&spec).consume_permission(&spec.namespace, &spec.stream),
        );
        self.admission.ensure_accepting_changes(context, permission)?;
        let spec =
            consumer_spec::normalise(&spec).map_err(|e| ServiceError::new(reason::BAD_CONSUMER, e.to_string()))?;
        check_active(CONSUMER, &spec, self.broker.view().feature_level())
            .map_err(|e| ServiceError::new(reason::BAD_CONSUMER, e.to_string()))?;
        let (stream, mut shards, found) = self
            .directory
            .query_first_shard((&spec.namespace, &spec.stream), query_by_name(&spec.name))
            .await?;
        context.require_consume_or_manage(&stream, ConsumerTarget::of(&spec))?;
        context.require_deliver_subject(&stream.spec.namespace, &spec, None)?;
        check_start(&stream, &spec, None)?;
        let is_standby = found.first().is_some_and(|found| found.standby);
        // A consumer that was created during a planned promotion would stay behind in this cluster.
        let is_sealed = |copy: &pb::StreamCopy| copy.consumers_follow && copy.role() == pb::CopyRole::HandingOver;
        if found.is_empty() && stream.copy.as_ref().is_some_and(is_sealed) {
            self.resolver.check_writes(&stream)?;
        }
        // Resolve the start position only for a new consumer.
        let mut found = found.into_iter().next().and_then(|found| found.consumer);
        let mut tries = 0..CREATE_RETRIES_MAX;
        let (consumer, existed) = loop {
            let existing = match found.take() {
                Some(resolved) => resolved,
                None => {
                    let consumer = pb::ConsumerRecord {
                        starts: self.directory.starts_of(&stream, &mut shards, &spec, None).await?,
                        starts_in_epoch: self.directory.current_epoch(&stream),
                        id: rand::random_range(1..=u64::MAX),
                        revision: 1,
                        declaration: self.declaration((&requested, &spec), request.ensure),
                        spec: Some(consumer_spec::with_ack_wait_rule(
                            spec.clone(),
                            self.broker.view().feature_level(),
                        )),
                        created_us: self.broker.clock().now_us(),
                        ..pb::ConsumerRecord::default()
                    };
                    match self.directory.set_consumer(&shards, &consumer).await? {
                        None => break (consumer, false),
                        Some(Conflict::Exists(resolved)) => resolved,
                        Some(conflict) => return Err(conflict_error(conflict)),
                    }
                }
            };
            let existing_spec = existing.spec.clone().unwrap_or_default();
            // The error below describes the existing consumer.
            context.require_consumer(&spec.namespace, &spec.stream, ConsumerTarget::of(&existing_spec))?;
            if let Some(difference) = consumer_spec::difference(&existing_spec, &spec) {
                let message = format!("consumer {:?} exists, and differs in {difference}", existing_spec.name);
                return Err(ServiceError::new(reason::CONSUMER_DIFFERS, message));
            }
            if is_standby {
                break (existing, true);
            }
            // An earlier request to create this consumer may not have reached every shard.
            match self.directory.set_consumer(&shards, &existing).await? {
                None => break (existing, true),
                // The consumer was changed or deleted concurrently.
                Some(conflict) if tries.next().is_none() => return Err(conflict_error(conflict)),
                Some(_) => {}
            }
        };
        let resolved = ResolvedConsumer {
            stream,
            shards,
            record: consumer,
            is_standby,
        };
        // A repeated creation waits too, because the first one may still be waiting.
        if spec.inactive_us.is_none_or(|timeout| timeout > EPHEMERAL_US_MAX) && spec.kafka_group.is_empty() {
            // A worker must be able to start while the standby is unavailable, so a failure only ends the wait.
            let _ = self.await_standby(&resolved).await;
        }
        Ok(v1::CreateConsumerResponse {
            consumer: Some(self.directory.describe_consumer(&resolved).await),
            existed,
        })
    }

    #[boxed]
    pub async fn get_consumer(
        &self,
        context: &RequestContext,
        request: v1::GetConsumerRequest,
    ) -> Result<v1::GetConsumerResponse, ServiceError> {
        let permission = Permission::any_of(VIEW_ACTIONS, &request.namespace, &request.stream);
        self.admission
            .ensure_member(context, context.before_lookup(permission, &request.name))?;
        let resolved = self
            .directory
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        context.require_consumer(&request.namespace, &request.stream, resolved.target())?;
        let mut consumer = self.directory.describe_consumer(&resolved).await;
        // An error can quote its message.
        if !context.allows(resolved.consume_permission()) {
            let pending = consumer.shards.iter_mut().flat_map(|shard| &mut shard.oldest_pending);
            pending.for_each(|message| message.last_error.clear());
        }
        Ok(v1::GetConsumerResponse {
            consumer: Some(consumer),
        })
    }

    #[boxed]
    pub async fn list_consumers(
        &self,
        context: &RequestContext,
        mut request: v1::ListConsumersRequest,
    ) -> Result<v1::ListConsumersResponse, ServiceError> {
        let permission = Permission::any_of(VIEW_ACTIONS, &request.namespace, &request.stream);
        self.admission.ensure_member(context, permission.for_any_consumer())?;
        let max = match request.page_size {
            0 => PAGE_SIZE_MAX,
            size => size.min(PAGE_SIZE_MAX),
        };
        let (mut consumers, mut bytes) = (Vec::<v1::Consumer>::new(), PAGE_OVERHEAD);
        loop {
            let count = RECORDS_PER_QUERY.min(max - consumers.len() as u32);
            let part = self.list_part(context, &request, count).await?;
            for consumer in part.consumers {
                let size = prost::Message::encoded_len(&consumer);
                bytes += 1 + prost::length_delimiter_len(size) + size;
                if bytes > RESPONSE_BYTES_MAX
                    && let Some(last) = consumers.last().and_then(|last| last.spec.as_ref())
                {
                    let next = last.name.clone();
                    return Ok(v1::ListConsumersResponse { consumers, next });
                }
                consumers.push(consumer);
            }
            // A short query ends the page, so that hidden consumers cannot cause many small queries.
            if part.next.is_empty() || count < RECORDS_PER_QUERY || consumers.len() >= max as usize {
                return Ok(v1::ListConsumersResponse {
                    consumers,
                    next: part.next,
                });
            }
            request.after = part.next;
        }
    }

    /// Describes up to `max` consumers that the caller may see, starting after `request.after`.
    async fn list_part(
        &self,
        context: &RequestContext,
        request: &v1::ListConsumersRequest,
        max: u32,
    ) -> Result<v1::ListConsumersResponse, ServiceError> {
        let mut look = pb::RelayConsumerLook {
            after: request.after.clone(),
            count_backlog: true,
            max,
            ..pb::RelayConsumerLook::default()
        };
        let (namespace, stream) = (request.namespace.as_str(), request.stream.as_str());
        let name_of = |figures: &pb::ConsumerFigures| Some(figures.consumer.as_ref()?.spec.as_ref()?.name.clone());
        let is_visible = |figures: &pb::ConsumerFigures| {
            let consumer = figures.consumer.as_ref();
            consumer.is_some_and(|consumer| context.may_see_consumer(namespace, stream, target_of(consumer)))
        };
        // Skip pages on which the caller may see nothing, so that the next page token names a visible consumer.
        let (shards, first, is_last) = loop {
            let (_, shards, mut found) = self
                .directory
                .query_first_shard((namespace, stream), look.clone())
                .await?;
            let (is_last, last) = (found.len() < max as usize, found.last().and_then(name_of));
            found.retain(is_visible);
            match last {
                Some(last) if found.is_empty() && !is_last => look.after = last,
                Some(_) | None => break (shards, found, is_last),
            }
        };
        let pages = join_all(
            shards
                .iter()
                .skip(1)
                .map(|access| self.directory.query_consumers(access, look.clone())),
        )
        .await;
        let others: Vec<_> = pages
            .into_iter()
            .map(|page| page.map(|page| page.consumers).unwrap_or_default())
            .collect();
        let next = match first.last().and_then(name_of) {
            Some(last) if !is_last => last,
            Some(_) | None => String::new(),
        };
        let consumers = first.into_iter().map(|figures| {
            let consumer = figures.consumer.clone().unwrap_or_default();
            let of_others = others.iter().map(|page| {
                let same = |other: &&pb::ConsumerFigures| other.consumer.as_ref().is_some_and(|c| c.id == consumer.id);
                page.iter().find(same).cloned()
            });
            let figures = std::iter::once(Some(figures)).chain(of_others);
            v1::Consumer {
                shards: shards
                    .iter()
                    .zip(figures)
                    .map(|(access, figures)| shard_report(access, figures))
                    .collect(),
                id: consumer.id,
                revision: consumer.revision,
                created_us: consumer.created_us,
                reset_revision: consumer.reset_revision,
                spec: consumer.spec.map(|spec| v1::ConsumerSpec {
                    stream: stream.to_owned(),
                    ..spec
                }),
            }
        });
        Ok(v1::ListConsumersResponse {
            consumers: consumers.collect(),
            next,
        })
    }

    /// Returns the names of all consumers that the caller may see. Unlike a list, this counts no backlogs.
    pub async fn consumer_names(
        &self,
        context: &RequestContext,
        namespace: &str,
        stream: &str,
    ) -> Result<Vec<String>, ServiceError> {
        self.admission
            .ensure_member(context, Permission::visible(namespace, stream))?;
        let (mut names, mut query) = (
            Vec::new(),
            pb::RelayConsumerLook {
                max: RECORDS_PER_QUERY,
                is_brief: true,
                ..Default::default()
            },
        );
        loop {
            let (.., page) = self
                .directory
                .query_first_shard((namespace, stream), query.clone())
                .await?;
            let is_last = page.len() < RECORDS_PER_QUERY as usize;
            for spec in page.into_iter().filter_map(|report| report.consumer?.spec) {
                query.after.clone_from(&spec.name);
                if context.may_see_consumer(namespace, stream, ConsumerTarget::of(&spec)) {
                    names.push(spec.name);
                }
            }
            if is_last {
                return Ok(names);
            }
        }
    }

    /// Returns up to `max` of the [names](Self::consumer_names) from position `offset`, and the number of all names.
    #[boxed]
    pub async fn consumer_name_page(
        &self,
        context: &RequestContext,
        namespace: &str,
        stream: &str,
        offset: usize,
        max: usize,
    ) -> Result<(Vec<String>, usize), ServiceError> {
        self.admission
            .ensure_member(context, Permission::visible(namespace, stream))?;
        // The leader's positions and total include the consumers that are hidden from other callers.
        if context.may_see_all_consumers(namespace, stream)
            && let Some(page) = self.query_name_page(namespace, stream, offset, max).await?
        {
            return Ok(page);
        }
        let names = self.consumer_names(context, namespace, stream).await?;
        let total = names.len();
        Ok((names.into_iter().skip(offset).take(max).collect(), total))
    }

    /// Returns `None` if the leader cannot list from an offset.
    async fn query_name_page(
        &self,
        namespace: &str,
        stream: &str,
        offset: usize,
        max: usize,
    ) -> Result<Option<(Vec<String>, usize)>, ServiceError> {
        let mut names = Vec::<String>::new();
        let mut total = None::<u64>;
        loop {
            let count = (max - names.len()).min(RECORDS_PER_QUERY as usize);
            // Later queries continue by name, so that a concurrent creation cannot repeat a name.
            let query = pb::RelayConsumerLook {
                offset: names.is_empty().then_some(offset as u64),
                after: names.last().cloned().unwrap_or_default(),
                max: count as u32,
                is_brief: true,
                ..Default::default()
            };
            let (.., page) = self.directory.first_shard_response((namespace, stream), query).await?;
            total = total.or(page.total);
            let Some(total) = total else { return Ok(None) };
            let is_last = page.consumers.len() < count;
            let specs = page.consumers.into_iter().filter_map(|report| report.consumer?.spec);
            names.extend(specs.map(|spec| spec.name));
            if is_last || names.len() >= max {
                return Ok(Some((names, total as usize)));
            }
        }
    }

    pub(super) async fn await_standby(&self, resolved: &ResolvedConsumer) -> Result<(), ServiceError> {
        let need = StandbyNeed::Consumer(&resolved.record);
        self.resolver.await_standby(&resolved.stream, need).await
    }

    #[boxed]
    pub async fn delete_consumer(
        &self,
        context: &RequestContext,
        request: v1::DeleteConsumerRequest,
    ) -> Result<v1::DeleteConsumerResponse, ServiceError> {
        let permission = Permission::stream(Action::Manage, &request.namespace, &request.stream);
        self.admission
            .ensure_accepting_changes(context, context.before_lookup(permission, &request.name))?;
        self.control.catch_up().await?;
        let resolved = self
            .directory
            .consumer(&request.namespace, &request.stream, &request.name)
            .await;
        let resolved = match resolved {
            Ok(resolved) if request.id != 0 && resolved.record.id != request.id => {
                return Ok(v1::DeleteConsumerResponse {});
            }
            Err(error) if request.id != 0 && error.reason == reason::CONSUMER_NOT_FOUND => {
                return Ok(v1::DeleteConsumerResponse {});
            }
            resolved => resolved?,
        };
        context.require_manage_consumer(&resolved.stream, resolved.target())?;
        self.directory.check_active(&resolved)?;
        self.audit
            .record(context, "consumer.delete", resolved.audit_target(), String::new())
            .await?;
        self.directory
            .remove_consumer(&resolved.shards, resolved.record.id)
            .await?;
        Ok(v1::DeleteConsumerResponse {})
    }

    /// Releases an exclusive consumer from the session that holds it.
    pub async fn release_consumer(
        &self,
        context: &RequestContext,
        request: v1::ReleaseConsumerRequest,
    ) -> Result<v1::ReleaseConsumerResponse, ServiceError> {
        let permission = Permission::stream(Action::Manage, &request.namespace, &request.stream);
        self.admission
            .ensure_accepting_changes(context, context.before_lookup(permission, &request.name))?;
        let resolved = self
            .directory
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        context.require_manage_consumer(&resolved.stream, resolved.target())?;
        self.directory.check_active(&resolved)?;
        if resolved.spec().sharing() != ConsumerSharing::Exclusive {
            let what = "the consumer is not exclusive, so there is nothing to release";
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        let first = resolved.shards.first().ok_or_else(unexpected)?;
        let consume = pb::RelayConsume {
            consumer: resolved.record.id,
            claim: Some(pb::Claim::default()),
            ..pb::RelayConsume::default()
        };
        let ConsumerResponse::Consumed(current) = self
            .broker
            .consumers()
            .consumer_request(first, What::Consume(consume))
            .await?
        else {
            return Err(unexpected());
        };
        if current.holder == 0 {
            return Ok(v1::ReleaseConsumerResponse::default());
        }
        let detail = format!("from session {:016x}", current.holder);
        self.audit
            .record(context, "consumer.release", resolved.audit_target(), detail)
            .await?;
        let shards = self.directory.describe_consumer(&resolved).await.shards;
        let settled = |kind: SettledKind| pb::Settled {
            kind: kind.into(),
            session: current.holder,
            ..pb::Settled::default()
        };
        let consume = pb::RelayConsume {
            consumer: resolved.record.id,
            // The client has not given back its prefetched messages, so the session counts as lost.
            settled: [SettledKind::Left, SettledKind::Ended].map(settled).into(),
            ..pb::RelayConsume::default()
        };
        let release = |shard| {
            self.broker
                .consumers()
                .consumer_request(shard, What::Consume(consume.clone()))
        };
        let ConsumerResponse::Consumed(_) = release(first).await? else {
            return Err(unexpected());
        };
        // The release is now committed. If another shard misses it, the next holder still takes over that shard.
        join_all(resolved.shards.iter().skip(1).map(release)).await;
        Ok(v1::ReleaseConsumerResponse {
            holder: match shards.first() {
                Some(shard) if !shard.holder.is_empty() => shard.holder.clone(),
                Some(_) | None => format!("session {:016x}", current.holder),
            },
        })
    }
}

pub(super) fn conflict_error(conflict: Conflict) -> ServiceError {
    match conflict {
        Conflict::Exists(other) => {
            let name = other.spec.unwrap_or_default().name;
            let message = format!("consumer {name:?} exists with other settings");
            ServiceError::new(reason::CONSUMER_DIFFERS, message)
        }
        Conflict::Revision(revision) => ServiceError {
            actual: Some(revision),
            ..ServiceError::new(
                reason::REVISION_MISMATCH,
                format!("the consumer has revision {revision} now"),
            )
        },
        Conflict::Overlaps(other) => ServiceError::new(
            reason::CONSUMERS_OVERLAP,
            format!(
                "consumer {other:?} receives some of these messages, but in a work queue each message has only \
                one consumer"
            ),
        ),
        Conflict::TooMany(_) => {
            ServiceError::new(reason::LIMIT_REACHED, "the stream has reached its limit of consumers")
        }
        Conflict::Removed(_) => ServiceError::new(reason::CONSUMER_NOT_FOUND, "the consumer was deleted concurrently"),
    }
}
