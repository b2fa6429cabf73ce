//! Restores streams according to their plans.
//!
//! Before it creates a stream, a restore checks that all needed objects exist with the right sizes. It also sends the
//! state as a dry run, in which the server authorizes the consumers' deliver subjects. An object is checked before any of
//! its pieces is sent. A shard accepts message IDs only in sequence order, so the state is sent both before and after the
//! messages.
//!
//! `FinishRestore` compares each shard's tail and message count with the manifest. The count is not compared for a point
//! in time, or if messages were deleted during an export without a snapshot.

use futures_util::{StreamExt as _, future, stream};
use mainstem_client::Client;
use mainstem_client::proto::{RestoredShard, Stream};
use tokio::sync::Semaphore;

use super::object::Inventory;
use super::plan::{End, RestoreWarning, ShardPlan, StreamPlan};
use super::progress::Progress;
use super::store::Store;
use super::target::{RestoreOptions, RestoreTarget, RestoredStream, with_qualified_owners};
use super::upload::ShardUpload;
use super::{CONCURRENCY, Error};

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
        self.check_permissions(plan).await?;
        let original = with_qualified_owners(self.client, &plan.original, &plan.cluster).await?;
        let original = (&plan.spec, original);
        let mut target = RestoreTarget::begin(self.client, &self.options, original, plan.restore_key.clone()).await?;
        let mut warnings = plan.warnings.clone();
        if !target.is_finished() {
            let complete = async {
                let expected = self.fill(&target.stream, plan, target.tails(), &mut warnings).await?;
                let finished = target.finish(expected, &|warning| self.store.warn(warning)).await;
                finished.map_err(Error::from)
            };
            if let Err(error) = complete.await {
                let spec = self.options.target_spec(&plan.spec);
                return Err(Error::PartlyRestored {
                    namespace: spec.namespace,
                    name: spec.name,
                    source: error.into(),
                });
            }
        }
        Ok(target.into_report(warnings))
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
        warnings: &mut Vec<RestoreWarning>,
    ) -> Result<Vec<RestoredShard>, Error> {
        let shards = (0..).zip(&plan.shards).zip(tails);
        let shards = shards.map(|((index, shard), tail)| self.shard(stream, index, shard, *tail));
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
        // This pass stores only the IDs of trimmed messages, and advances the tail past those messages.
        target.until_us = Some(0);
        target.transfer(plan.state.iter()).await?;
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
