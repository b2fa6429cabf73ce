//! Reads a consumer's record (its stored definition) from the shards of its stream, and prepares its changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;

use super::sets::SetCopies;
use super::start::{check_start_time, check_within_tail, depends_on_floor};
use super::{ResolvedConsumer, not_found, query_by_name, shard_report, unexpected};
use crate::ServiceError;
use crate::base::boxed;
use crate::base::reason;
use crate::broker::consume::key_of;
use crate::broker::error::ReadError;
use crate::broker::{Broker, Consistency, ShardAccess};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::read::resolve_start;
use crate::resolver::StreamResolver;
use crate::wire::consumer_spec::RECORDS_PER_QUERY;
use crate::wire::{internal as pb, v1};
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;

/// Maximum number of subjects per shard for a consumer that starts with the last message of each subject.
const LAST_PER_SUBJECT_MAX: usize = 100_000;

/// Looks up and changes consumers. The stream's first shard is authoritative, so a change is applied there before the
/// other shards.
pub(crate) struct ConsumerDirectory {
    pub broker: Arc<Broker>,
    pub resolver: Arc<StreamResolver>,
    pub copies: SetCopies,
}

impl ConsumerDirectory {
    pub async fn query_consumers(
        &self,
        access: &ShardAccess,
        look: pb::RelayConsumerLook,
    ) -> Result<pb::RelayConsumers, ServiceError> {
        match self
            .broker
            .consumers()
            .consumer_request(access, What::Look(look))
            .await?
        {
            ConsumerResponse::Consumers(consumers) => Ok(consumers),
            ConsumerResponse::NoConsumer(_) => Err(ReadError::Removed.into()),
            ConsumerResponse::Elsewhere(_)
            | ConsumerResponse::Checkpoints(_)
            | ConsumerResponse::Standby(_)
            | ConsumerResponse::Consumed(_)
            | ConsumerResponse::Set(_)
            | ConsumerResponse::Removed(_) => Err(unexpected()),
        }
    }

    /// Asks a shard's leader for all of its consumers, by ID. The records have no start positions.
    pub async fn records_of(&self, access: &ShardAccess) -> Result<BTreeMap<u64, pb::ConsumerRecord>, ServiceError> {
        self.records_where(access, |_| true).await
    }

    /// Like [`records_of`](Self::records_of), but only for the consumers whose report `is_wanted`.
    pub async fn records_where(
        &self,
        access: &ShardAccess,
        is_wanted: fn(&pb::ConsumerFigures) -> bool,
    ) -> Result<BTreeMap<u64, pb::ConsumerRecord>, ServiceError> {
        let pages = self.list_shard(access, pb::RelayConsumerLook::default()).await?;
        let reports = pages.into_iter().flat_map(|page| page.consumers).filter(is_wanted);
        let records = reports.filter_map(|report| report.consumer);
        Ok(records.map(|record| (record.id, record)).collect())
    }

    /// Returns all pages of a shard's consumers. The last page is empty.
    pub async fn list_shard(
        &self,
        access: &ShardAccess,
        mut query: pb::RelayConsumerLook,
    ) -> Result<Vec<pb::RelayConsumers>, ServiceError> {
        query.max = RECORDS_PER_QUERY;
        let mut pages = Vec::new();
        loop {
            let page = self.query_consumers(access, query.clone()).await?;
            let Some(last) = page.consumers.last() else {
                pages.push(page);
                return Ok(pages);
            };
            let spec = last.consumer.as_ref().and_then(|record| record.spec.as_ref());
            query.after.clone_from(&spec.ok_or_else(unexpected)?.name);
            pages.push(page);
        }
    }

    /// Returns `true` if the stream has any consumer in this cluster.
    pub async fn has_consumers(&self, stream: &StreamView) -> Result<bool, ServiceError> {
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
    pub async fn query_first_shard(
        &self,
        (namespace, stream): (&str, &str),
        look: pb::RelayConsumerLook,
    ) -> Result<(Arc<StreamView>, Vec<ShardAccess>, Vec<pb::ConsumerFigures>), ServiceError> {
        let (stream, shards, found) = self.first_shard_response((namespace, stream), look).await?;
        Ok((stream, shards, found.consumers))
    }

    /// Like [`query_first_shard`](Self::query_first_shard), but returns the whole response.
    pub async fn first_shard_response(
        &self,
        (namespace, stream): (&str, &str),
        look: pb::RelayConsumerLook,
    ) -> Result<(Arc<StreamView>, Vec<ShardAccess>, pb::RelayConsumers), ServiceError> {
        let mut retries = 0;
        loop {
            let stream = self.resolver.stream(namespace, stream).await?;
            let shards = self.broker.shards_of(&stream, &[])?;
            match self
                .query_consumers(shards.first().ok_or_else(unexpected)?, look.clone())
                .await
            {
                Ok(found) => return Ok((stream, shards, found)),
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        }
    }

    /// Looks up a consumer by name.
    #[boxed]
    pub async fn consumer(&self, namespace: &str, stream: &str, name: &str) -> Result<ResolvedConsumer, ServiceError> {
        let (stream, shards, found) = self.query_first_shard((namespace, stream), query_by_name(name)).await?;
        // For an empty name, the shard would list its consumers instead.
        if name.is_empty() {
            return Err(not_found(&stream, name));
        }
        let is_standby = found.first().is_some_and(|found| found.standby);
        let found = found.into_iter().next().and_then(|found| found.consumer);
        let consumer = found.ok_or_else(|| not_found(&stream, name))?;
        Ok(ResolvedConsumer {
            stream,
            shards,
            record: consumer,
            is_standby,
        })
    }

    /// Rejects a request that needs an active consumer. The error names the cluster in which a standby consumer is
    /// active.
    pub fn check_active(&self, resolved: &ResolvedConsumer) -> Result<(), ServiceError> {
        match resolved.shards.first() {
            Some(first) if resolved.is_standby => Err(self.broker.consumers().standby_error(first.place.shard).into()),
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects a request for the messages of a consumer that delivers none here.
    pub fn check_delivers(&self, resolved: &ResolvedConsumer) -> Result<(), ServiceError> {
        if resolved
            .record
            .spec
            .as_ref()
            .is_some_and(|spec| !spec.kafka_group.is_empty())
        {
            let why =
                "the consumer stores the offsets of a Kafka group, and delivers no messages; use another consumer";
            return Err(ServiceError::new(reason::BAD_CONSUMER, why));
        }
        self.check_active(resolved)
    }

    /// Lists a reset or a filter edit in the record, so that a shard can undo it if a forced promotion loses it.
    pub fn list_edit(&self, record: &mut pb::ConsumerRecord) {
        record.list_edit(rand::random_range(1..=u64::MAX));
    }

    /// Gives a changed record its next revision.
    pub fn next_revision(&self, record: &mut pb::ConsumerRecord) {
        record.revision += 1;
        record.change_token = rand::random_range(1..=u64::MAX);
        record.changed_us = self.broker.clock().now_us();
    }

    /// Returns the command that writes a consumer's record to a shard.
    pub async fn set_command(
        &self,
        access: &ShardAccess,
        consumer: &pb::ConsumerRecord,
    ) -> Result<pb::SetConsumer, ServiceError> {
        let mut set = pb::SetConsumer::for_shard(consumer.clone(), access.place.index);
        set.shard_id = access.place.shard.get();
        if let Some(spec) = consumer.spec.as_ref().filter(|spec| spec.last_per_subject) {
            (set.earlier, set.earlier_keys) = self.last_messages(access, spec, set.next).await?;
        }
        Ok(set)
    }

    /// Returns the value of `starts_in_epoch` for start sequences that are chosen now.
    pub fn current_epoch(&self, stream: &StreamView) -> Option<u64> {
        let epoch = stream.copy.as_ref().and_then(|copy| copy.epoch).unwrap_or_default();
        Some(epoch.mark)
    }

    /// Sets the record's start sequences for a reset to `start`, or to the consumer's original start.
    pub async fn choose_reset_starts(
        &self,
        resolved: &mut ResolvedConsumer,
        start: Option<v1::StartPosition>,
    ) -> Result<(), ServiceError> {
        let spec = resolved.spec();
        if resolved.record.created_starts.is_empty() {
            // A restored shard may have started the consumer earlier, because its copy ended before the recorded start.
            let shards = self.report_consumer(resolved, false).await.shards;
            let floors = shards
                .iter()
                .map(|shard| if shard.silent { u64::MAX } else { shard.ack_floor });
            let starts = resolved.record.starts.iter().zip(floors);
            resolved.record.created_starts = starts.map(|(start, floor)| floor.min(*start)).collect();
            resolved.record.created_before_epoch = resolved.record.starts_before_epoch;
        }
        let record = &mut resolved.record;
        record.reset_start.clone_from(&start);
        if start.is_none() && !spec.last_per_subject && !record.created_starts.is_empty() {
            record.starts.clone_from(&record.created_starts);
            record.starts_before_epoch = record.created_before_epoch;
            record.starts_in_epoch = None;
        } else {
            record.starts_before_epoch = 0;
            record.starts_in_epoch = self.current_epoch(&resolved.stream);
            record.starts = self
                .starts_of(&resolved.stream, &mut resolved.shards, &spec, start)
                .await?;
        }
        Ok(())
    }

    /// Returns the consumer's start sequence in each shard, from `start` if given and otherwise from its settings.
    pub async fn starts_of(
        &self,
        stream: &StreamView,
        shards: &mut [ShardAccess],
        spec: &v1::ConsumerSpec,
        start: Option<v1::StartPosition>,
    ) -> Result<Vec<u64>, ServiceError> {
        let new = v1::StartPosition {
            at: Some(v1::start_position::At::New(v1::New {})),
        };
        let start = if spec.last_per_subject && start.is_none() {
            Some(new)
        } else {
            start.or(spec.start.clone())
        };
        check_start_time(start.as_ref(), self.broker.clock().now_us()).await?;
        let starts = resolve_start(&self.broker, stream, shards, start.clone(), Consistency::Linearizable).await?;
        let counts_retained = start
            .as_ref()
            .and_then(|start| start.at.as_ref())
            .is_none_or(depends_on_floor);
        check_within_tail(stream, shards, start, &starts)?;
        // Check the other shards against `LAST_PER_SUBJECT_MAX` before the first shard commits. Their subject counts
        // can only decrease afterwards.
        if spec.last_per_subject {
            for (access, start) in shards.iter().zip(&starts).skip(1) {
                self.last_messages(access, spec, start.get()).await?;
            }
        }
        let recorded = shards.iter().zip(starts).map(|(access, start)| {
            // A mirror can retain messages below the floor, if their replacements have not reached it.
            if counts_retained && start <= access.positions().floor {
                Sequence::FIRST
            } else {
                start
            }
        });
        Ok(recorded.map(Sequence::get).collect())
    }

    /// Returns the last message of each subject below the sequence `below`, as `(first sequence, count)` pairs. For a
    /// keyed consumer, also returns the ordering key of each pair.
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
        // Run a read barrier. Otherwise, messages that a lagging replica is missing would count as acknowledged.
        let access = &self.broker.replicas().ready(access, Consistency::Linearizable).await?;
        let (mut after, mut last) = (String::new(), Vec::new());
        loop {
            let page = self
                .broker
                .lookups()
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
    pub async fn describe_consumer(&self, resolved: &ResolvedConsumer) -> v1::Consumer {
        self.report_consumer(resolved, true).await
    }

    /// Describes a consumer. Counting the backlog may require a scan of each shard.
    pub async fn report_consumer(&self, resolved: &ResolvedConsumer, count_backlog: bool) -> v1::Consumer {
        let mut spec = resolved.spec();
        // The record of a stream that was set aside has the stream's former name.
        spec.stream.clone_from(&resolved.stream.spec.name);
        let look = pb::RelayConsumerLook {
            count_backlog,
            ..query_by_name(&spec.name)
        };
        let shards = resolved.shards.iter().map(async |access| {
            let found = self.query_consumers(access, look.clone()).await;
            let found = found.ok().and_then(|found| found.consumers.into_iter().next());
            shard_report(access, found)
        });
        v1::Consumer {
            shards: join_all(shards).await,
            id: resolved.record.id,
            revision: resolved.record.revision,
            created_us: resolved.record.created_us,
            reset_revision: resolved.record.reset_revision,
            spec: Some(spec),
        }
    }
}
