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
use crate::base::boxed;
use crate::broker::Broker;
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
/// Interval between checks for shards that await the first shard's consumers, shortly after a change of the catalog.
const COMPLETION_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of shards that fetch their consumers from a first shard concurrently.
const COMPLETIONS_MAX: usize = 32;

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
        let mut reconciled = BTreeSet::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for (shard, consumer) in self.broker.consumers().unused_consumers() {
                if let Some(stream) = self.broker.view().stream_of_first_shard(shard) {
                    self.remove_if_unused(&stream, &consumer).await;
                }
            }
            self.convert_ack_waits().await;
            checks += 1;
            if checks % CHECKS_PER_RECONCILE == 0 {
                reconciled.clear();
            }
            // Shards can disagree after a promotion, a restore or the addition of shards, each of which changes their settings.
            let earlier = std::mem::take(&mut reconciled);
            for (shard, revision) in self.broker.consumers().revisions_of_shards_with_consumers() {
                if earlier.contains(&(shard, revision)) || self.reconcile_consumers(shard).await.is_ok() {
                    reconciled.insert((shard, revision));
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
            self.directory.collect_consumers(&stream, &shards).await?;
            return self.directory.mark_complete(own, revision).await;
        }
        // The first shard can import more consumers until it has applied the promotion, or collect more after a recovery.
        let summary = consumers.consumer_summary(first, false).await?;
        if summary.awaits_consumers || summary.follows != consumers.consumer_summary(own, false).await?.follows {
            return Ok(());
        }
        if self.directory.has_versions() {
            self.directory.versioned_set(first).await?;
            self.directory.copy_set((first, own)).await?;
        } else {
            self.directory.adopt_records(own, &shards).await?;
        }
        self.directory.mark_complete(own, revision).await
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

    /// Passes on the changes that a shard has missed. For the stream's first shard, that concerns all others.
    async fn reconcile_consumers(&self, shard: ShardId) -> Result<(), ServiceError> {
        let stream = self.broker.view().stream_of(shard).ok_or_else(unexpected)?;
        if stream.shards.len() == 1 || stream.is_restoring() {
            return Ok(());
        }
        let consumers = self.broker.consumers().consumers_of(shard);
        if consumers.is_empty() {
            return Ok(());
        }
        let shards = self.broker.shards_of(&stream, &[])?;
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        let own = shards.iter().find(|access| access.place.shard == shard);
        let own = own.ok_or_else(unexpected)?;
        if !self.directory.has_versions() {
            self.directory.reconcile_records(own, &shards, &consumers).await;
            return Ok(());
        }
        let set = self.directory.versioned_set(first).await?;
        let goal = set.step_to(&set);
        let targets = if own.place.index == 0 {
            others
        } else {
            std::slice::from_ref(own)
        };
        // An unreachable shard must not delay the others.
        let results = join_all(targets.iter().map(|other| self.directory.reach((first, other), goal))).await;
        results.into_iter().collect()
    }
}
