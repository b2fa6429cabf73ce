//! Consumer administration, and the node side of consumer sessions.
//!
//! The first shard of a stream is authoritative for its consumers. The node that serves a change applies it there first
//! and then to the other shards. See `docs/internals/consumers.md`.

mod claimer;
mod cumulative_acks;
mod dead_letters;
mod flow;
mod headers_only;
mod release;
mod removal;
mod session;
mod start;
mod unary;

use std::sync::Arc;

use futures_util::future::join_all;

use self::start::{check_start, check_start_time, check_within_tail};
use super::read::resolve_start;
use super::{Service, ServiceError};
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::broker::consume::key_of;
use crate::broker::error::ReadError;
use crate::broker::read::lookup::Consistency;
use crate::control::view::StreamView;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::wire::{consumer_spec, internal as pb, v1};
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as Answered;
use pb::relay_consumer_set::Conflict;

/// Maximum number of subjects per shard for a consumer that starts with the last message of each subject.
const LAST_PER_SUBJECT_MAX: usize = 100_000;

/// Maximum number of retries when a create races with a change or deletion of the consumer.
const CREATE_RETRIES_MAX: usize = 5;

/// A consumer together with its stream and the stream's shards.
struct ResolvedConsumer {
    stream: Arc<StreamView>,
    shards: Vec<ShardAccess>,
    record: pb::ConsumerRecord,
}

impl ResolvedConsumer {
    fn spec(&self) -> v1::ConsumerSpec {
        self.record.spec.clone().unwrap_or_default()
    }
}

/// Builds a query for the consumer with this name.
fn query_by_name(name: &str) -> pb::RelayConsumerLook {
    pb::RelayConsumerLook {
        name: name.to_owned(),
        max: 1,
        ..pb::RelayConsumerLook::default()
    }
}

fn not_found(stream: &StreamView, name: &str) -> ServiceError {
    let message = format!("stream {:?} has no consumer {name:?}", stream.spec.name);
    ServiceError::new(reason::CONSUMER_NOT_FOUND, message)
}

fn unexpected() -> ServiceError {
    ReadError::Unreachable("another node sent an unexpected response".into()).into()
}

/// Returns the error for a change that is committed in the first shard but has not reached the `silent` shards.
fn not_settled(silent: &[u32]) -> ServiceError {
    let shards: Vec<String> = silent.iter().map(u32::to_string).collect();
    let message = format!(
        "the change is made, but shards {} have not responded: they receive it within a minute after they are back, \
         or when you repeat it; until then, interest retention keeps no messages there for a new consumer",
        shards.join(", ")
    );
    ServiceError::new(reason::NOT_SETTLED, message)
}

impl Service {
    async fn query_consumers(
        &self,
        access: &ShardAccess,
        look: pb::RelayConsumerLook,
    ) -> Result<pb::RelayConsumers, ServiceError> {
        match self.broker.ask_consumer(access, What::Look(look)).await? {
            Answered::Consumers(consumers) => Ok(consumers),
            Answered::NoConsumer(_) => Err(ReadError::Removed.into()),
            Answered::Elsewhere(_) | Answered::Consumed(_) | Answered::Set(_) | Answered::Removed(_) => {
                Err(unexpected())
            }
        }
    }

    /// Returns `true` if the stream has any consumer in this cluster.
    pub(super) async fn has_consumers(&self, stream: &StreamView) -> Result<bool, ServiceError> {
        let shards = self.broker.shards_of(stream, &[0])?;
        let look = pb::RelayConsumerLook {
            max: 1,
            ..pb::RelayConsumerLook::default()
        };
        let found = self
            .query_consumers(shards.first().ok_or_else(unexpected)?, look)
            .await?;
        Ok(!found.consumers.is_empty())
    }

    /// Resolves a stream and queries its first shard for consumers. The query also proves that the stream has not been
    /// removed.
    async fn query_first_shard(
        &self,
        (namespace, stream): (&str, &str),
        look: pb::RelayConsumerLook,
    ) -> Result<(Arc<StreamView>, Vec<ShardAccess>, Vec<pb::ConsumerFigures>), ServiceError> {
        let mut retries = 0;
        loop {
            let stream = self.stream(namespace, stream).await?;
            let shards = self.broker.shards_of(&stream, &[])?;
            match self
                .query_consumers(shards.first().ok_or_else(unexpected)?, look.clone())
                .await
            {
                Ok(found) => return Ok((stream, shards, found.consumers)),
                Err(refusal) => self.refresh_view_or_fail(refusal, &mut retries).await?,
            }
        }
    }

    /// Looks up a consumer by name.
    async fn consumer(&self, namespace: &str, stream: &str, name: &str) -> Result<ResolvedConsumer, ServiceError> {
        let (stream, shards, found) = self.query_first_shard((namespace, stream), query_by_name(name)).await?;
        let found = found.into_iter().next();
        let consumer = found
            .and_then(|found| found.consumer)
            // For an empty name, the shard would list its consumers instead.
            .filter(|_| !name.is_empty())
            .ok_or_else(|| not_found(&stream, name))?;
        Ok(ResolvedConsumer {
            stream,
            shards,
            record: consumer,
        })
    }

    /// Writes a consumer's record to one shard.
    async fn set_in_shard(
        &self,
        access: &ShardAccess,
        consumer: &pb::ConsumerRecord,
    ) -> Result<Option<Conflict>, ServiceError> {
        let spec = consumer.spec.clone().unwrap_or_default();
        let next = consumer.starts.get(access.place.index as usize);
        let next = next.copied().unwrap_or_default();
        let (earlier, earlier_keys) = match spec.last_per_subject {
            true => self.last_messages(access, &spec, next).await?,
            false => Default::default(),
        };
        let mut consumer = consumer.clone();
        if access.place.index > 0 {
            consumer.starts.clear();
            consumer.created_starts.clear();
        }
        let id = consumer.id;
        let mut set = pb::SetConsumer {
            shard_id: access.place.shard.get(),
            consumer: Some(consumer),
            next,
            earlier,
            earlier_keys,
            replaces: 0,
        };
        loop {
            let conflict = match self.broker.ask_consumer(access, What::Set(set.clone())).await? {
                Answered::Set(set) => set.conflict,
                Answered::NoConsumer(_) => return Err(ReadError::Removed.into()),
                Answered::Elsewhere(_) | Answered::Consumed(_) | Answered::Removed(_) | Answered::Consumers(_) => {
                    return Err(unexpected());
                }
            };
            let Some(Conflict::Exists(other)) = conflict.as_ref().filter(|_| access.place.index > 0) else {
                return Ok(conflict);
            };
            // This shard has another consumer with the same name. The first shard has seen both and kept at most one,
            // so check which.
            if self.is_removed(access, id).await? {
                return Ok(Some(Conflict::Removed(true)));
            }
            set.replaces = other.id;
        }
    }

    /// Returns `true` if the first shard of this shard's stream does not have the consumer.
    async fn is_removed(&self, access: &ShardAccess, id: u64) -> Result<bool, ServiceError> {
        let stream = self.broker.view().stream_of(access.place.shard);
        let first = self.broker.shards_of(&*stream.ok_or_else(unexpected)?, &[0])?;
        let look = pb::RelayConsumerLook {
            ids: vec![id],
            ..pb::RelayConsumerLook::default()
        };
        let found = self
            .query_consumers(first.first().ok_or_else(unexpected)?, look)
            .await?;
        Ok(found.missing.contains(&id))
    }

    /// Writes a consumer's record to all shards. The first shard decides whether the change is valid. It also stores
    /// the start positions for the other shards, so that an unreachable shard can be updated later.
    async fn set_consumer(
        &self,
        shards: &[ShardAccess],
        consumer: &pb::ConsumerRecord,
    ) -> Result<Option<Conflict>, ServiceError> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        if let Some(conflict) = self.set_in_shard(first, consumer).await? {
            return Ok(Some(conflict));
        }
        let others = others.iter().map(async |access| {
            let set = self.set_in_shard(access, consumer).await;
            set.map_err(|_| access.place.index)
        });
        let (mut conflict, mut silent) = (None, Vec::new());
        for result in join_all(others).await {
            match result {
                // The only possible conflict here is a deletion after the first shard was updated.
                Ok(other) => conflict = conflict.or(other),
                Err(index) => silent.push(index),
            }
        }
        match conflict.is_some() || silent.is_empty() {
            true => Ok(conflict),
            false => Err(not_settled(&silent)),
        }
    }

    /// Returns the consumer's start sequence in each shard, from `start` if given and otherwise from its settings.
    async fn starts_of(
        &self,
        stream: &StreamView,
        shards: &mut [ShardAccess],
        spec: &v1::ConsumerSpec,
        start: Option<v1::StartPosition>,
    ) -> Result<Vec<u64>, ServiceError> {
        let new = v1::StartPosition {
            at: Some(v1::start_position::At::New(v1::New {})),
        };
        let start = match spec.last_per_subject && start.is_none() {
            true => Some(new),
            false => start.or(spec.start.clone()),
        };
        check_start_time(start.as_ref(), self.broker.clock().now_us()).await?;
        let starts = resolve_start(self, stream, shards, start.clone(), Consistency::Linearizable).await?;
        check_within_tail(stream, shards, start, &starts)?;
        // Check the subject limit of the other shards before the first shard commits. Their counts can only decrease
        // afterwards.
        for (access, start) in shards.iter().zip(&starts).skip(1).filter(|_| spec.last_per_subject) {
            self.last_messages(access, spec, start.get()).await?;
        }
        Ok(starts.iter().map(|start| start.get()).collect())
    }

    /// Returns the last message of each subject below `below`, as `(first, count)` runs. For a keyed consumer, also
    /// returns the key of each run.
    async fn last_messages(
        &self,
        access: &ShardAccess,
        spec: &v1::ConsumerSpec,
        below: u64,
    ) -> Result<(Vec<u64>, Vec<u32>), ServiceError> {
        let stream = self
            .broker
            .view()
            .stream_of(access.place.shard)
            .ok_or_else(unexpected)?;
        let key_of = |subject: &str| match spec.sharing() {
            v1::ConsumerSharing::Keyed => key_of(&stream.partitioning, subject, None),
            v1::ConsumerSharing::Unspecified | v1::ConsumerSharing::Shared | v1::ConsumerSharing::Exclusive => 0,
        };
        // Run a read barrier, because messages that a lagging replica is missing would count as acknowledged.
        let access = &self.broker.ready(access, Consistency::Linearizable).await?;
        let (mut after, mut last) = (String::new(), Vec::new());
        loop {
            let page = self
                .broker
                .subjects(access, &spec.filters, &after, PAGE_SIZE_MAX)
                .await?;
            // Skip subjects with a newer message, which the consumer receives anyway.
            let newest = page.subjects.iter().filter(|subject| subject.last < below);
            last.extend(newest.map(|subject| (subject.last, key_of(&subject.subject))));
            if last.len() > LAST_PER_SUBJECT_MAX {
                let what = format!(
                    "last_per_subject: a shard has more than {LAST_PER_SUBJECT_MAX} subjects; use `filters`, or \
                     start at the beginning"
                );
                return Err(ServiceError::new(reason::BAD_CONSUMER, what));
            }
            match page.upto {
                Some(upto) => after = upto,
                None => break,
            }
        }
        last.sort_unstable();
        let runs = last.chunk_by(|(one, key), (next, other)| one + 1 == *next && key == other);
        let keys = runs.clone().map(|run| run[0].1).filter(|key| *key > 0).collect();
        Ok((runs.flat_map(|run| [run[0].0, run.len() as u64]).collect(), keys))
    }

    /// Describes a consumer with the state of all its shards, including the backlog.
    async fn describe_consumer(&self, known: &ResolvedConsumer) -> v1::Consumer {
        self.report_consumer(known, true).await
    }

    /// Describes a consumer. Counting the backlog may require a scan of each shard.
    async fn report_consumer(&self, known: &ResolvedConsumer, count_backlog: bool) -> v1::Consumer {
        let spec = known.spec();
        let look = pb::RelayConsumerLook {
            count_backlog,
            ..query_by_name(&spec.name)
        };
        let shards = known.shards.iter().map(async |access| {
            let found = self.query_consumers(access, look.clone()).await;
            let found = found.ok().and_then(|found| found.consumers.into_iter().next());
            shard_report(access, found)
        });
        v1::Consumer {
            shards: join_all(shards).await,
            id: known.record.id,
            revision: known.record.revision,
            created_us: known.record.created_us,
            reset_revision: known.record.reset_revision,
            spec: Some(spec),
        }
    }

    pub async fn create_consumer(
        &self,
        request: v1::CreateConsumerRequest,
    ) -> Result<v1::CreateConsumerResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        self.require_version_2("a consumer")?;
        let spec = request.spec.unwrap_or_default();
        let spec =
            consumer_spec::normalise(&spec).map_err(|e| ServiceError::new(reason::BAD_CONSUMER, e.to_string()))?;
        let (stream, mut shards, found) = self
            .query_first_shard((&spec.namespace, &spec.stream), query_by_name(&spec.name))
            .await?;
        check_start(&stream, &spec, None)?;
        // Resolve the start position only for a new consumer.
        let mut found = found.into_iter().next().and_then(|found| found.consumer);
        let mut tries = 0..CREATE_RETRIES_MAX;
        let (consumer, existed) = loop {
            let existing = match found.take() {
                Some(known) => known,
                None => {
                    let consumer = pb::ConsumerRecord {
                        starts: self.starts_of(&stream, &mut shards, &spec, None).await?,
                        id: rand::random_range(1..=u64::MAX),
                        revision: 1,
                        reset_revision: 0,
                        reset_start: None,
                        created_starts: Vec::new(),
                        spec: Some(spec.clone()),
                        created_us: self.broker.clock().now_us(),
                    };
                    match self.set_consumer(&shards, &consumer).await? {
                        None => break (consumer, false),
                        Some(Conflict::Exists(known)) => known,
                        Some(conflict) => return Err(conflict_error(conflict)),
                    }
                }
            };
            let existing_spec = existing.spec.clone().unwrap_or_default();
            if let Some(difference) = consumer_spec::difference(&existing_spec, &spec) {
                let message = format!("consumer {:?} exists, and differs in {difference}", there.name);
                return Err(ServiceError::new(reason::CONSUMER_DIFFERS, message));
            }
            // An earlier create may not have reached every shard.
            match self.set_consumer(&shards, &existing).await? {
                None => break (existing, true),
                // The consumer was changed or deleted concurrently.
                Some(conflict) if tries.next().is_none() => return Err(conflict_error(conflict)),
                Some(_) => {}
            }
        };
        let known = ResolvedConsumer {
            stream,
            shards,
            record: consumer,
        };
        Ok(v1::CreateConsumerResponse {
            consumer: Some(self.describe_consumer(&known).await),
            existed,
        })
    }

    pub async fn get_consumer(&self, request: v1::GetConsumerRequest) -> Result<v1::GetConsumerResponse, ServiceError> {
        self.ensure_member()?;
        let known = self
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        Ok(v1::GetConsumerResponse {
            consumer: Some(self.describe_consumer(&known).await),
        })
    }

    pub async fn list_consumers(
        &self,
        request: v1::ListConsumersRequest,
    ) -> Result<v1::ListConsumersResponse, ServiceError> {
        self.ensure_member()?;
        let max = match request.page_size {
            0 => PAGE_SIZE_MAX,
            size => size.min(PAGE_SIZE_MAX),
        };
        let look = pb::RelayConsumerLook {
            after: request.after,
            count_backlog: true,
            max,
            ..pb::RelayConsumerLook::default()
        };
        let (_, shards, first) = self
            .query_first_shard((&request.namespace, &request.stream), look.clone())
            .await?;
        let pages = join_all(
            shards
                .iter()
                .skip(1)
                .map(|access| self.query_consumers(access, look.clone())),
        )
        .await;
        let others: Vec<_> = pages
            .into_iter()
            .map(|page| page.map(|page| page.consumers).unwrap_or_default())
            .collect();
        let next = match first.last().and_then(|last| last.consumer.as_ref()?.spec.as_ref()) {
            Some(last) if first.len() >= max as usize => last.name.clone(),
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
                spec: consumer.spec,
            }
        });
        Ok(v1::ListConsumersResponse {
            consumers: consumers.collect(),
            next,
        })
    }

    pub async fn update_consumer(
        &self,
        request: v1::UpdateConsumerRequest,
    ) -> Result<v1::UpdateConsumerResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        let wanted = request.spec.unwrap_or_default();
        // The stream may have been removed, and created again.
        self.control.catch_up().await?;
        let mut known = self.consumer(&wanted.namespace, &wanted.stream, &wanted.name).await?;
        let now = known.consumer.revision;
        if request.expected_revision.is_some_and(|expected| expected != now) {
            return Err(conflict_error(Conflict::Revision(now)));
        }
        let spec = consumer_spec::apply_mask(&known.spec(), &wanted, &request.paths);
        known.consumer.spec = Some(spec.map_err(|e| ServiceError::new(reason::BAD_CONSUMER, e.to_string()))?);
        known.consumer.revision += 1;
        if let Some(conflict) = self.set_consumer(&known.shards, &known.consumer).await? {
            return Err(conflict_error(conflict));
        }
        Ok(v1::UpdateConsumerResponse {
            consumer: Some(self.describe_consumer(&known).await),
        })
    }

    pub async fn reset_consumer(
        &self,
        request: v1::ResetConsumerRequest,
    ) -> Result<v1::ResetConsumerResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        self.control.catch_up().await?;
        let mut known = self
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        let now = known.consumer.revision;
        if let Some(expected) = request.revision.filter(|meant| *meant != now) {
            let is_repeated = known.consumer.reset_revision == expected.saturating_add(1);
            if !is_repeated || known.consumer.reset_start != request.start {
                return Err(conflict_error(Conflict::Revision(now)));
            }
            // This is a retry, and the first attempt may not have reached every shard.
            return match self.set_consumer(&known.shards, &known.consumer).await? {
                Some(conflict) => Err(conflict_error(conflict)),
                None => Ok(v1::ResetConsumerResponse {
                    consumer: Some(self.describe_consumer(&known).await),
                }),
            };
        }
        let spec = known.spec();
        check_start(&known.stream, &spec, request.start.as_ref())?;
        if known.record.created_starts.is_empty() {
            known.record.created_starts = known.record.starts.clone();
        }
        let created = known.record.created_starts.clone();
        known.record.reset_start = request.start.clone();
        known.record.starts = match request.start.is_none() && !spec.last_per_subject && !created.is_empty() {
            true => created,
            false => {
                self.starts_of(&known.stream, &mut known.shards, &spec, request.start)
                    .await?
            }
        };
        known.record.revision += 1;
        known.record.reset_revision = known.record.revision;
        if let Some(conflict) = self.set_consumer(&known.shards, &known.record).await? {
            return Err(conflict_error(conflict));
        }
        Ok(v1::ResetConsumerResponse {
            consumer: Some(self.describe_consumer(&known).await),
        })
    }

    pub async fn delete_consumer(
        &self,
        request: v1::DeleteConsumerRequest,
    ) -> Result<v1::DeleteConsumerResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        self.control.catch_up().await?;
        let known = self.consumer(&request.namespace, &request.stream, &request.name).await;
        let known = match known {
            Ok(known) if request.id != 0 && known.consumer.id != request.id => {
                return Ok(v1::DeleteConsumerResponse {});
            }
            Err(refusal) if request.id != 0 && refusal.reason == reason::CONSUMER_NOT_FOUND => {
                return Ok(v1::DeleteConsumerResponse {});
            }
            known => known?,
        };
        self.remove_consumer(&known.shards, known.consumer.id).await?;
        Ok(v1::DeleteConsumerResponse {})
    }
}

fn shard_report(access: &ShardAccess, figures: Option<pb::ConsumerFigures>) -> v1::ConsumerShard {
    let shard = figures.and_then(|figures| figures.shard);
    v1::ConsumerShard {
        index: access.place.index,
        silent: shard.is_none(),
        ..shard.unwrap_or_default()
    }
}

fn conflict_error(conflict: Conflict) -> ServiceError {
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
