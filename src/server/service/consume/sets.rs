//! Copies a [set of consumers](crate::wire::consumer_set) from one shard to another.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mainstem_protocol::feature::Feature;
use prost::Message as _;

use super::changes::not_settled;
use super::directory::ConsumerDirectory;
use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::base::boxed;
use crate::broker::ShardAccess;
use crate::model::ShardId;
use crate::model::limits::CONSUMERS_MAX;
use crate::wire::consumer_set::{DIFFERENCE_BYTES, SetKind};
use crate::wire::internal as pb;

/// Interval and number of the retries while one shard has applied a change of the stream's role and the other has not.
const ROLE_RETRY_DELAY: Duration = Duration::from_millis(50);
const ROLE_RETRIES_MAX: usize = 40;
/// Maximum number of log entries for one copy of a set. It suffices for the largest set.
pub(super) const PARTS_MAX: usize = CONSUMERS_MAX + 1;

/// The shard whose consumers are copied, and the shard that receives them.
type Pair<'a> = (&'a ShardAccess, &'a ShardAccess);

/// Lets this node make one copy at a time for each shard. Concurrent changes arrive out of order, and one comparison of the whole
/// set then serves all of them.
#[derive(Default)]
pub(crate) struct SetCopies(parking_lot::Mutex<HashMap<ShardId, Weak<tokio::sync::Mutex<()>>>>);

impl SetCopies {
    fn turn_of(&self, shard: ShardId) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.0.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&shard).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(shard, Arc::downgrade(&turn));
        turn
    }
}

impl ConsumerDirectory {
    pub(crate) fn has_versions(&self) -> bool {
        Feature::ConsumerSets.is_active(self.broker.view().feature_level())
    }

    /// Passes one change to a shard. If the shard has missed an earlier one, it gets the first shard's whole set instead.
    pub(super) async fn follow_step(
        &self,
        (first, other): Pair<'_>,
        step: pb::ConsumerSetStep,
        mut install: pb::InstallConsumers,
    ) -> Result<(), ServiceError> {
        // Two sets without a version can differ. A repeated command has no change to pass on.
        if step.base.is_some() && step.base != step.version {
            install.step = Some(step);
            let installed = self.broker.consumers().install_consumers(other, install).await?;
            if installed.includes(&step) {
                return Ok(());
            }
        }
        self.reach((first, other), step).await
    }

    /// Gives a shard every change that the first shard has now. The stream must not be a restore in progress.
    #[boxed]
    pub(crate) async fn catch_up(&self, first: &ShardAccess, other: &ShardAccess) -> Result<(), ServiceError> {
        if !self.has_versions() {
            return self.copy_records(first, other).await.map(drop);
        }
        let set = self.versioned_set(first).await?;
        self.reach((first, other), set.step_to(&set)).await
    }

    /// Describes the first shard's consumers, after giving them a version if they have none.
    pub(super) async fn versioned_set(&self, first: &ShardAccess) -> Result<pb::ConsumerSet, ServiceError> {
        let set = self.describe_set(first).await?;
        if set.is_collecting {
            return Err(not_settled(&[first.place.index]));
        }
        if set.stored_version().is_some() {
            return Ok(set);
        }
        // A new shard has revision 0, which would not select this command. No shard waits at the highest revision.
        self.mark_complete(first, u64::MAX).await?;
        self.describe_set(first).await
    }

    pub(super) async fn describe_set(&self, access: &ShardAccess) -> Result<pb::ConsumerSet, ServiceError> {
        let query = pb::ConsumerSetQuery::default();
        Ok(self.broker.consumers().consumer_set(access, query).await?)
    }

    /// Copies the first shard's set, unless the other shard already has the result of `goal`.
    pub(super) async fn reach(&self, (first, other): Pair<'_>, goal: pb::ConsumerSetStep) -> Result<(), ServiceError> {
        loop {
            if self.describe_set(other).await?.includes(&goal) {
                return Ok(());
            }
            let turn = self.copies.turn_of(other.place.shard);
            if let Ok(_copying) = turn.try_lock() {
                let copied = self.copy_set((first, other)).await?;
                // The writer's consumers have become standby consumers, which only the next writer can change.
                if copied.follows && !goal.follows {
                    return Err(not_settled(&[other.place.index]));
                }
                return Ok(());
            }
            drop(turn.lock().await);
        }
    }

    /// Returns the target's set with its fingerprints, and the source's set with its difference from those.
    pub(super) async fn compare_sets(
        &self,
        (source, target): Pair<'_>,
        kind: SetKind,
    ) -> Result<(pb::ConsumerSet, pb::ConsumerSet), ServiceError> {
        let consumers = self.broker.consumers();
        for _ in 0..ROLE_RETRIES_MAX {
            // In this order, the first shard's set is never older than one that it has passed on.
            let known = consumers
                .consumer_set(target, pb::ConsumerSetQuery::fingerprints(kind))
                .await?;
            let wanted = consumers
                .consumer_set(source, pb::ConsumerSetQuery::difference(kind, &known))
                .await?;
            if wanted.is_collecting {
                break;
            }
            if wanted.follows == known.follows {
                return Ok((known, wanted));
            }
            tokio::time::sleep(ROLE_RETRY_DELAY).await;
        }
        Err(not_settled(&[target.place.index]))
    }

    /// Gives the target the source's own consumers. The target is a first shard only while that collects them. Returns
    /// the target's resulting set.
    #[boxed]
    pub(super) async fn copy_set(&self, (source, target): Pair<'_>) -> Result<pb::ConsumerSet, ServiceError> {
        let mut first_step = None;
        for _ in 0..PARTS_MAX {
            let (known, mut wanted) = self.compare_sets((source, target), SetKind::Own).await?;
            // Another leader has finished the collection.
            if target.place.index == 0 && !known.is_collecting {
                return Ok(known);
            }
            let step = known.step_to(&wanted);
            // Only another recovery takes a complete version from the source.
            if step.version.is_none_or(|version| version.is_partial) {
                return Err(not_settled(&[target.place.index]));
            }
            let difference = wanted.difference.take().unwrap_or_default();
            let install = self.installation(target, step, difference).await?;
            let installed = self.broker.consumers().install_consumers(target, install).await?;
            // Concurrent changes can overtake each installation, so the first set that was read is enough.
            if installed.includes(first_step.get_or_insert(step)) || installed.includes(&step) {
                return Ok(installed);
            }
        }
        Err(not_settled(&[target.place.index]))
    }

    /// Builds the log entry that applies `difference`, or as much of it as fits.
    async fn installation(
        &self,
        target: &ShardAccess,
        step: pb::ConsumerSetStep,
        difference: pb::ConsumerSetDifference,
    ) -> Result<pb::InstallConsumers, ServiceError> {
        let (mut sets, mut bytes, count) = (Vec::new(), 0, difference.records.len());
        for mut record in difference.records {
            if bytes >= DIFFERENCE_BYTES {
                break;
            }
            if target.place.index == 0 {
                self.recover_starts(target, &mut record).await?;
            }
            let set = self.set_command(target, &record).await?;
            bytes += set.encoded_len();
            sets.push(set);
        }
        let is_partial = difference.is_partial || sets.len() < count;
        Ok(pb::InstallConsumers {
            shard_id: target.place.shard.get(),
            step: Some(if is_partial { step.partial() } else { step }),
            removed: difference.removed,
            sets,
        })
    }

    /// Gives a record from another shard the starts, which only the first shard stores.
    pub(super) async fn recover_starts(
        &self,
        first: &ShardAccess,
        record: &mut pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let stream = self.broker.view().stream_of(first.place.shard).ok_or_else(unexpected)?;
        let query = pb::RelayConsumerLook {
            is_collecting: true,
            ..query_by_name(&record.spec.as_ref().ok_or_else(unexpected)?.name)
        };
        let found = self.query_consumers(first, query).await?.consumers.pop();
        let own = found.and_then(|found| found.consumer).filter(|own| own.id == record.id);
        record.recover_starts(own, stream.spec.original_shards());
        Ok(())
    }
}
