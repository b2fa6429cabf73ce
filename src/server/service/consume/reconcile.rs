//! Deletes inactive consumers, and reconciles consumers across a stream's shards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use mainstem_protocol::feature::Feature;
use tokio_util::sync::CancellationToken;

use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::base::{boxed, reason};
use crate::broker::{Broker, ShardAccess};
use crate::consume::directory::ConsumerDirectory;
use crate::control::view::StreamView;
use crate::model::ShardId;
use crate::wire::consumer_spec::{needs_independent_ack_wait, with_ack_wait_rule};
use crate::wire::internal as pb;

/// Interval between checks for inactive ephemeral consumers.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of inactivity checks between two reconciliations, which compare the consumers of each stream across its
/// shards.
const CHECKS_PER_RECONCILE: u32 = 6;
/// Maximum number of revisions by which one reconciliation raises a consumer in the first shard.
const REVISION_STEPS_MAX: u64 = 64;
/// Interval between checks for shards that await the first shard's consumers, shortly after a change of the catalog.
const COMPLETION_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of shards that fetch their consumers from a first shard concurrently.
const COMPLETIONS_MAX: usize = 32;

/// Returns a query for those of `consumers` that a shard does not have, or has at a lower revision.
fn revisions_query(consumers: &[pb::ConsumerRecord]) -> pb::RelayConsumerLook {
    pb::RelayConsumerLook {
        ids: consumers.iter().map(|consumer| consumer.id).collect(),
        revisions: consumers.iter().map(|consumer| consumer.revision).collect(),
        ..pb::RelayConsumerLook::default()
    }
}

/// The background task that deletes inactive consumers and repairs shards that missed a change.
pub struct ConsumerReconciler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) directory: Arc<ConsumerDirectory>,
}

impl ConsumerReconciler {
    /// Deletes inactive consumers and reconciles shards periodically, until `token` is cancelled.
    ///
    /// Cancellation also interrupts a round, in which each unreachable shard can cause a timeout. The next leader repeats
    /// the unfinished work, as it does after a crash.
    #[boxed]
    pub async fn run(self: Arc<Self>, token: CancellationToken) {
        let both = async { tokio::join!(self.run_rounds(), self.run_completions()) };
        token.run_until_cancelled(both).await;
    }

    /// Gives promoted and recovered shards the first shard's consumers. They deliver no messages until then.
    async fn run_completions(&self) {
        let mut catalog = self.broker.view().watch();
        let mut changed_at = Instant::now();
        loop {
            // A shard applies a promotion shortly after the catalog.
            if changed_at.elapsed() >= CHECK_INTERVAL
                && let Ok(Ok(())) = tokio::time::timeout(CHECK_INTERVAL, catalog.changed()).await
            {
                changed_at = Instant::now();
            }
            tokio::time::sleep(COMPLETION_INTERVAL).await;
            futures_util::stream::iter(self.broker.consumers().shards_awaiting_consumers())
                .for_each_concurrent(COMPLETIONS_MAX, |(shard, revision)| async move {
                    if let Err(error) = self.complete_consumers(shard, revision).await {
                        tracing::warn!(%shard, why = error.message, "cannot adopt the first shard's consumers; will retry");
                    }
                })
                .await;
        }
    }

    async fn run_rounds(&self) {
        let mut checks = 0;
        let mut standby = BTreeSet::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for (shard, consumer) in self.broker.consumers().unused_consumers() {
                if let Some(stream) = self.broker.view().stream_of_first_shard(shard) {
                    self.remove_if_unused(&stream, &consumer).await;
                }
            }
            // Shards import their consumers independently, so they may disagree after a forced promotion or a restore.
            let earlier = std::mem::replace(&mut standby, self.broker.consumers().shards_with_standby());
            for shard in earlier.difference(&standby) {
                self.reconcile_consumers(*shard).await;
            }
            self.convert_ack_waits().await;
            checks += 1;
            if checks % CHECKS_PER_RECONCILE == 0 {
                for shard in self.broker.consumers().shards_with_consumers(|_| true) {
                    self.reconcile_consumers(shard).await;
                }
            }
        }
    }

    /// Edits the consumers from before cluster version 7 whose backoff shortens their ack wait. Restores and promotions can
    /// bring such consumers at any time.
    async fn convert_ack_waits(&self) {
        let (view, consumers) = (self.broker.view(), self.broker.consumers());
        let level = view.feature_level();
        if !Feature::OrderedConsumers.is_active(level) {
            return;
        }
        let is_outdated = |record: &pb::ConsumerRecord| {
            let spec = record.spec.as_ref();
            spec.is_some_and(|spec| !spec.independent_ack_wait && needs_independent_ack_wait(spec, level))
        };
        for shard in consumers.shards_with_consumers(is_outdated) {
            let stream = view.stream_of_first_shard(shard);
            let Some(Ok(shards)) = stream.map(|stream| self.broker.shards_of(&stream, &[])) else {
                continue;
            };
            for mut record in consumers.consumers_of(shard).into_iter().filter(is_outdated) {
                record.spec = record.spec.map(|spec| with_ack_wait_rule(spec, level));
                self.directory.next_revision(&mut record);
                // The first shard rejects the record after a concurrent change. The next round continues after a failure.
                if self.directory.set_consumer(&shards, &record).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Gives a shard exactly the first shard's consumers after a forced promotion or a recovery, and then resumes its deliveries
    /// and deletions. A mirror's standby consumers are left to its feed.
    async fn complete_consumers(&self, shard: ShardId, revision: u64) -> Result<(), ServiceError> {
        let Some(stream) = self
            .broker
            .view()
            .stream_of(shard)
            .filter(|stream| !stream.removal.is_cancelled())
        else {
            return Ok(());
        };
        let (consumers, shards) = (self.broker.consumers(), self.broker.shards_of(&stream, &[])?);
        let own = shards.iter().find(|access| access.place.shard == shard);
        let (first, own) = shards.first().zip(own).ok_or_else(unexpected)?;
        if own.place.index == 0 {
            // An older view would show the recovered shards as lost.
            if stream.revision.get() < revision {
                return Ok(());
            }
            self.collect_consumers(&stream, &shards).await?;
            return self.mark_complete(own, revision).await;
        }
        // The first shard can import more consumers until it has applied the promotion, or collect more after a recovery.
        let summary = consumers.consumer_summary(first, false).await?;
        if summary.awaits_consumers || summary.follows != consumers.consumer_summary(own, false).await?.follows {
            return Ok(());
        }
        // This node may have lost the shard's leadership, and would then know none of its consumers.
        let is_active = |report: &pb::ConsumerFigures| !report.standby;
        let known = self.directory.records_where(own, is_active).await?;
        for record in self.directory.records_where(first, is_active).await?.values() {
            if !known.get(&record.id).is_some_and(|own| own.is_same_change(record)) {
                self.directory.copy_to_shard(first, own, record).await?;
            }
        }
        self.undo_extra_changes(first, own, &shards, &Vec::from_iter(known.into_values()))
            .await?;
        self.mark_complete(own, revision).await
    }

    async fn mark_complete(&self, own: &ShardAccess, revision: u64) -> Result<(), ServiceError> {
        let complete = pb::SetConsumer {
            shard_id: own.place.shard.get(),
            complete_at_revision: revision,
            ..pb::SetConsumer::default()
        };
        self.broker
            .consumers()
            .consumer_request(own, pb::relay_consumer::What::Set(complete))
            .await?;
        Ok(())
    }

    /// Undoes the creations and changes among `consumers`, the records of `own`, that the first shard does not have.
    async fn undo_extra_changes(
        &self,
        first: &ShardAccess,
        own: &ShardAccess,
        shards: &[ShardAccess],
        consumers: &[pb::ConsumerRecord],
    ) -> Result<(), ServiceError> {
        if consumers.is_empty() {
            return Ok(());
        }
        let by_revision = revisions_query(consumers);
        let by_id = pb::RelayConsumerLook {
            revisions: Vec::new(),
            ..by_revision.clone()
        };
        let mut outcome = Ok(());
        // A consumer is always created in the first shard before the others. If the first shard does not have it, it
        // was deleted.
        for id in self.directory.query_consumers(first, by_id).await?.missing {
            outcome = outcome.and(self.directory.remove_from(own, id).await);
        }
        let ahead = self.directory.query_consumers(first, by_revision).await?.missing;
        for consumer in consumers.iter().filter(|consumer| ahead.contains(&consumer.id)) {
            outcome = outcome.and(self.raise_revision(first, shards, consumer).await);
        }
        outcome
    }

    /// Deletes a consumer if all shards agree that it is inactive. One shard is not enough, because an active client
    /// may be able to reach only some of the shard leaders.
    async fn remove_if_unused(&self, stream: &StreamView, consumer: &pb::ConsumerRecord) {
        let spec = consumer.spec.clone().unwrap_or_default();
        let Ok(shards) = self.broker.shards_of(stream, &[]) else {
            return;
        };
        let look = query_by_name(&spec.name);
        let started = Instant::now();
        let unused = shards.iter().map(async |access| {
            let found = self.directory.query_consumers(access, look.clone()).await?.consumers;
            // A shard that does not have the consumer yet has seen no client.
            let is_used = |figures: &pb::ConsumerFigures| {
                let is_changed = |now: &pb::ConsumerRecord| now.id == consumer.id && now.revision > consumer.revision;
                Some(figures.unused_us) <= spec.inactive_us || figures.consumer.as_ref().is_some_and(is_changed)
            };
            Ok::<_, ServiceError>(!found.iter().any(is_used))
        });
        let is_unused = join_all(unused).await.into_iter().all(|unused| unused.unwrap_or(false));
        // The result is stale if this process was paused during the check.
        if !is_unused || self.broker.clock().paused_since(started) {
            return;
        }
        let name = spec.name;
        match self.directory.remove_consumer(&shards, consumer.id).await {
            Ok(()) => tracing::info!(
                stream = stream.spec.name,
                consumer = name,
                "deleted an inactive consumer"
            ),
            Err(error) => tracing::debug!(
                consumer = name,
                why = error.message,
                "failed to delete an inactive consumer; will retry"
            ),
        }
    }

    /// Repairs the consumers of a shard that this node leads. If it is the stream's first shard, which is
    /// authoritative, sends the other shards any create, change or reset that they missed. Otherwise, checks whether
    /// its consumers still exist in the first shard.
    async fn reconcile_consumers(&self, shard: ShardId) {
        let consumers = self.broker.consumers().consumers_of(shard);
        if consumers.is_empty() {
            return;
        }
        let Some(stream) = self.broker.view().stream_of(shard) else {
            return;
        };
        let Ok(shards) = self.broker.shards_of(&stream, &[]) else {
            return;
        };
        let Some((first, others)) = shards.split_first() else {
            return;
        };
        if let Some(access) = others.iter().find(|access| access.place.shard == shard) {
            // A failure is retried in the next round.
            let _ = self.undo_extra_changes(first, access, &shards, &consumers).await;
            return;
        }
        let with_revisions = revisions_query(&consumers);
        // Update the shards concurrently, so that an unreachable shard does not delay the others. Never write to the
        // first shard, because that could restore a consumer that was deleted in the meantime.
        let set = others.iter().map(async |access| {
            let missing = self
                .directory
                .query_consumers(access, with_revisions.clone())
                .await?
                .missing;
            for consumer in consumers.iter().filter(|consumer| missing.contains(&consumer.id)) {
                // The consumer may have been deleted in the meantime.
                if self.broker.consumers().has_consumer(shard, consumer) {
                    // A failure is retried in the next round.
                    let _ = self.directory.set_in_shard(access, consumer).await;
                }
            }
            Ok::<_, ServiceError>(())
        });
        join_all(set).await;
    }

    /// Raises a consumer's revision in the first shard above `ahead`, its record in another shard, so that all shards
    /// adopt the first shard's settings. Another shard is ahead only if it imported a change that the first shard did
    /// not receive before a forced promotion or a backup.
    async fn raise_revision(
        &self,
        first: &ShardAccess,
        shards: &[ShardAccess],
        ahead: &pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let look = query_by_name(ahead.spec.as_ref().map_or("", |spec| &spec.name));
        let found = self.directory.query_consumers(first, look).await?.consumers.pop();
        let record = found.and_then(|found| found.consumer);
        let Some(mut record) = record.filter(|record| record.id == ahead.id && record.revision < ahead.revision) else {
            return Ok(());
        };
        let is_present = |access: &&ShardAccess| access.place.index == 0 || !self.is_lost(access);
        let shards = &Vec::from_iter(shards.iter().filter(is_present).cloned());
        // The first shard accepts only consecutive revisions, and rejects the record of a deleted consumer.
        for _ in 0..REVISION_STEPS_MAX {
            self.directory.next_revision(&mut record);
            if self.directory.set_consumer(shards, &record).await?.is_some() {
                break;
            }
            if record.revision > ahead.revision {
                return Ok(());
            }
        }
        let why = "a shard still has a later revision of a consumer than the first shard";
        Err(ServiceError::new(reason::NOT_SETTLED, why))
    }
}
