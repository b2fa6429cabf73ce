//! Restores streams according to their plans.

use futures_util::{StreamExt as _, future, stream};
use mainstem_client::current::Client;
use mainstem_client::current::proto::{BeginRestoreRequest, RestoredShard, Stream, StreamSpec};
use mainstem_protocol::feature::Feature;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::Error;
use super::manifest::RunId;
use super::object::Inventory;
use super::plan::{End, RestoreWarning, ShardPlan, StreamPlan};
use super::progress::Progress;
use super::store::Store;
use super::upload::ShardUpload;
use super::{CONCURRENCY, retrying};

/// Settings of a restore.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Another name for the stream, which then does not take over the original subjects.
    pub new_name: Option<String>,
    pub replicas: Option<u32>,
    /// Whether to drop the placement constraints.
    pub no_placement: bool,
    /// Whether to drop the local limits.
    pub no_tier: bool,
    /// Whether to keep the settings that delete or add messages as soon as the restore finishes.
    pub keep_settings: bool,
    /// Maximum number of bytes per second to send to the cluster.
    pub rate: Option<u64>,
}

impl RestoreOptions {
    /// Returns the settings with which a stream is restored.
    pub fn target_spec(&self, original: &StreamSpec) -> StreamSpec {
        let mut spec = original.clone();
        if let Some(name) = self.new_name.as_ref().filter(|name| **name != spec.name) {
            // The original stream may still exist, and the subjects of two streams must not overlap.
            spec.name.clone_from(name);
            spec.subjects.clear();
            spec.transform = None;
            spec.kafka_topic.clear();
            spec.key_prefix.clear();
        }
        if let Some(replicas) = self.replicas {
            spec.fix_replicas(replicas);
        }
        if self.no_tier {
            (spec.local_age_us, spec.local_bytes) = (None, None);
        }
        if self.no_placement {
            spec.placement = None;
        }
        spec
    }
}

/// Returns whether a stream's settings are known to neither delete nor add messages soon after `now_us`. `oldest_us` is the
/// time of its first message.
pub fn are_harmless_settings(spec: &StreamSpec, oldest_us: Option<u64>, now_us: u64) -> bool {
    /// The oldest message must have this long to live, or half of the maximum age if that is shorter.
    const MARGIN_US: u64 = 3_600_000_000;

    let keeps_messages = oldest_us.is_none_or(|oldest_us| {
        let age_us = now_us.saturating_sub(oldest_us);
        let max_age_us = spec.limits.and_then(|limits| limits.max_age_us);
        !spec.allow_ttl && !spec.allow_schedules && max_age_us.is_none_or(|max| age_us < max - MARGIN_US.min(max / 2))
    });
    keeps_messages && spec.sources.is_empty()
}

fn has_harmless_settings(plan: &StreamPlan, now_us: u64) -> bool {
    let segments = plan.shards.iter().flat_map(|shard| &shard.segments);
    let oldest_us = segments.filter_map(|segment| segment.first_time_us).min();
    are_harmless_settings(&plan.spec, oldest_us, now_us)
}

/// The result of restoring one stream.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct RestoredStream {
    pub namespace: String,
    pub stream: String,
    pub stream_id: String,
    #[serde(flatten)]
    pub source: RunId,
    pub messages: u64,
    /// The next sequence of each shard.
    pub tails: Vec<u64>,
    pub resumed: bool,
    pub already_restored: bool,
    pub disabled_settings: Vec<String>,
    #[serde(skip)]
    pub warnings: Vec<RestoreWarning>,
}

/// Restores streams from a store to a cluster.
#[non_exhaustive]
pub struct Restorer<'a> {
    options: RestoreOptions,
    client: &'a Client,
    store: &'a Store,
    progress: Progress,
    /// Limits the shards in progress across all streams.
    transfers: Semaphore,
}

impl<'a> Restorer<'a> {
    pub fn new(client: &'a Client, store: &'a Store, options: RestoreOptions) -> Self {
        Restorer {
            client,
            store,
            progress: Progress::new(store, "restored", options.rate),
            transfers: Semaphore::new(CONCURRENCY),
            options,
        }
    }

    /// Restores several streams at a time, and yields each result when it is ready. A failure does not stop the others.
    pub fn streams<'p>(
        &self,
        plans: &'p [StreamPlan],
    ) -> impl stream::Stream<Item = (&'p StreamPlan, Result<RestoredStream, Error>)> {
        let results = stream::iter(plans).map(move |plan| async move { (plan, self.stream(plan).await) });
        results.buffer_unordered(CONCURRENCY)
    }

    async fn stream(&self, plan: &StreamPlan) -> Result<RestoredStream, Error> {
        let inventory = Inventory::of(self.store, plan.objects()).await?;
        plan.objects().try_for_each(|object| inventory.check(object))?;
        let spec = self.options.target_spec(&plan.spec);
        let (namespace, name) = (spec.namespace.clone(), spec.name.clone());
        let early_state = Feature::EarlyRestoreState.is_active(self.client.server_info().await?.cluster_version);
        if early_state {
            self.check_permissions(plan).await?;
        }
        let begin = |keep_settings| {
            self.client.begin_restore(BeginRestoreRequest {
                spec: Some(spec.clone()),
                restore_key: plan.restore_key.clone(),
                keep_settings,
            })
        };
        // A restore can take any time.
        let begun = begin(self.options.keep_settings || has_harmless_settings(plan, u64::MAX)).await?;
        let (mut stream, mut disabled_settings) = (begun.stream.unwrap_or_default(), begun.disabled_settings);
        let mut warnings = plan.warnings.clone();
        if !begun.finished {
            let complete = async {
                let (client, store) = (self.client, self.store);
                let expected = self
                    .fill(&stream, plan, &begun.tails, early_state, &mut warnings)
                    .await?;
                // The settings are enabled first, because a repeated command does not change a finished stream.
                if !disabled_settings.is_empty() && has_harmless_settings(plan, client.server_info().await?.time_us) {
                    disabled_settings = retrying(store, async || begin(true).await).await?.disabled_settings;
                }
                let finished = retrying(store, async || client.finish_restore(&stream, expected.clone()).await).await;
                finished.map_err(Error::from)
            };
            let completed = complete.await;
            stream = completed.map_err(|error| Error::PartlyRestored {
                namespace: namespace.clone(),
                name: name.clone(),
                source: error.into(),
            })?;
        }
        Ok(RestoredStream {
            namespace,
            stream: name,
            source: plan.run.clone(),
            messages: stream.shards.iter().map(|shard| shard.messages).sum(),
            tails: stream.shards.iter().map(|shard| shard.tail).collect(),
            stream_id: stream.stream_id,
            resumed: begun.resumed,
            already_restored: begun.finished,
            disabled_settings,
            warnings,
        })
    }

    /// Fails unless the caller may restore the stream's consumers, whose deliver subjects need their own grants.
    async fn check_permissions(&self, plan: &StreamPlan) -> Result<(), Error> {
        let stream = &Stream {
            stream_id: "dry-run".to_owned(),
            spec: Some(self.options.target_spec(&plan.spec)),
            ..Stream::default()
        };
        let checks = (0..).zip(&plan.shards).map(|(index, shard)| async move {
            let _permit = self.transfers.acquire().await;
            self.upload(stream, index).transfer(shard.state.iter()).await
        });
        future::try_join_all(checks).await.map(drop)
    }

    /// Restores all shards, and returns their expected states.
    async fn fill(
        &self,
        stream: &Stream,
        plan: &StreamPlan,
        tails: &[u64],
        early_state: bool,
        warnings: &mut Vec<RestoreWarning>,
    ) -> Result<Vec<RestoredShard>, Error> {
        let shards = (0..).zip(&plan.shards).zip(tails);
        let shards = shards.map(|((index, shard), tail)| self.shard(stream, index, shard, *tail, early_state));
        let (expected, missing): (Vec<_>, Vec<_>) = future::try_join_all(shards).await?.into_iter().unzip();
        warnings.extend(missing.into_iter().flatten().map(RestoreWarning::new));
        Ok(expected)
    }

    fn upload<'s>(&'s self, stream: &'s Stream, index: u32) -> ShardUpload<'s> {
        ShardUpload {
            client: self.client,
            store: self.store,
            progress: &self.progress,
            stream,
            index,
            tail: 0,
            until_us: None,
            reached_until: false,
            later_from: u64::MAX,
            deleted: 0,
        }
    }

    /// Restores one shard. Also returns a warning if the later run of a point in time has deleted messages.
    async fn shard(
        &self,
        stream: &Stream,
        index: u32,
        plan: &ShardPlan,
        tail: u64,
        early_state: bool,
    ) -> Result<(RestoredShard, Option<String>), Error> {
        let _permit = self.transfers.acquire().await;
        let (until_us, later_from) = match plan.end {
            End::Exact(_) => (None, u64::MAX),
            End::Time { at_us, later_from } => (Some(at_us), later_from),
        };
        let mut target = ShardUpload {
            tail,
            later_from,
            ..self.upload(stream, index)
        };
        if early_state {
            // This pass stores only the IDs of trimmed messages, and advances the tail past those messages.
            target.until_us = Some(0);
            target.transfer(plan.state.iter()).await?;
        }
        target.until_us = until_us;
        let tail = target.tail;
        let missing = plan.segments.iter().filter(|segment| segment.end > tail);
        target.transfer(missing.map(|segment| &segment.object)).await?;
        (target.until_us, target.reached_until) = (None, false);
        let messages_end = target.tail;
        target.transfer(plan.state.iter()).await?;
        if target.tail > messages_end {
            // The state has moved the tail of an empty shard. The consumers precede that piece, so their positions
            // were capped at the old tail.
            target.transfer(plan.state.iter()).await?;
        }
        let deleted = target.deleted.min(target.tail.saturating_sub(later_from));
        let warning = (deleted > 0).then(|| {
            format!(
                "shard {index}: up to {deleted} of the sequences {later_from} to {} may have existed at that time, but \
                 cannot be restored because of deletions before the next run",
                target.tail - 1,
            )
        });
        let expected = match plan.end {
            End::Exact(expected) => expected,
            End::Time { .. } => RestoredShard {
                tail: target.tail,
                messages: None,
            },
        };
        Ok((expected, warning))
    }
}
