//! Deletes the objects that are provably no longer needed.
//!
//! A sweep first writes a mark beside an unused object. A later sweep deletes the object if it is still unused, and the mark
//! is old enough by the store's clock. The delay therefore survives restarts and changes of leader.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use mainstem_objects::directory::unfinished_key;
use tokio::time::Instant;

use super::health::Activity;
use super::owners::marker_of;
use super::store::Store;
use super::{APPLY_TIMEOUT, Tier, TierError, object_key};
use crate::control::Origin;
use crate::machine::port::ShardView as _;
use crate::model::{Sequence, ShardId};
use crate::wire::internal as pb;
use crate::wire::outline::{self, Segment};

const MARK_SUFFIX: &str = ".unused";
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(3_600);
const RETRY_DELAY: Duration = Duration::from_secs(20);
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// Maximum number of deleted shards in one sweep, and thus in one log entry.
const DELETED_SHARDS_MAX: usize = 1_024;

/// Segments by name, which is also the order of their first sequences.
type Segments = BTreeMap<String, Range<u64>>;

/// Returns the segments that no retained outline names, and that no command can adopt. Both conditions are permanent, so an
/// older state of the shard yields only fewer segments. `object_at` returns the object in the outline of a sequence.
fn unused(
    segments: &Segments,
    floor: u64,
    offloaded: pb::Offloaded,
    object_at: impl Fn(u64) -> Option<String>,
) -> BTreeSet<String> {
    let (mut found, mut covered, mut rest) = (BTreeSet::new(), 0, segments.iter().peekable());
    while let Some((name, sequences)) = rest.next() {
        // Only a segment that overlaps another one can have been superseded, which saves reading most outlines.
        let overlaps = sequences.start < covered || rest.peek().is_some_and(|(_, next)| next.start < sequences.end);
        covered = covered.max(sequences.end);
        let is_superseded = || object_at(sequences.start.max(offloaded.first)).is_some_and(|adopted| adopted != *name);
        if sequences.end <= floor.max(offloaded.first)
            || (sequences.start < offloaded.end && overlaps && is_superseded())
        {
            found.insert(name.clone());
        }
    }
    found
}

impl Tier {
    pub(super) async fn run_sweeps(&self) {
        // The first sweep is early, so that frequent restarts do not prevent all sweeps.
        let (mut last, mut interval_max) = (Instant::now(), RETRY_DELAY);
        loop {
            tokio::time::sleep(INTERVAL_MIN).await;
            let delay = Duration::from_micros(self.cluster().tier.unwrap_or_default().delete_after_us);
            if last.elapsed() >= interval_max.min(delay / 4) && self.control.catch_up().await.is_ok() {
                let error = Box::pin(self.sweep()).await.err();
                (last, interval_max) = (Instant::now(), if error.is_some() { RETRY_DELAY } else { INTERVAL_MAX });
                self.report(Activity::Sweep, error);
            }
        }
    }

    async fn sweep(&self) -> Result<(), TierError> {
        let (store, cluster) = (self.frames.store()?, self.cluster());
        let (marker, tier) = (marker_of(&cluster), cluster.tier.unwrap_or_default());
        self.check_owners().await?;
        // This reads the store's clock.
        store.write_marker(&marker).await?;
        let Some(now_ms) = store.sole_owner_ms(&marker).await? else {
            return Ok(());
        };
        let sweep = Sweep {
            tier: self,
            store: &store,
            marker,
            deadline_ms: now_ms.saturating_sub_unsigned(tier.delete_after_us / 1_000),
        };
        let (mut result, mut update) = (Ok(()), pb::UpdateTier::default());
        for (shard, ..) in self.shards().iter() {
            if self.led(*shard).is_some() {
                result = result.and(sweep.shard(*shard, false).await.map(drop));
            }
        }
        for shard in tier.deleted_shards {
            if self.control.leads_meta()
                && update.swept_shards.len() < DELETED_SHARDS_MAX
                && sweep.shard(ShardId::new(shard), true).await?
            {
                update.swept_shards.push(shard);
            }
        }
        if !update.swept_shards.is_empty() {
            // If this fails, the next sweep finds the shards empty again.
            let _ = self
                .control
                .streams()
                .change_cluster(pb::meta_command::Op::UpdateTier(update), Origin::default())
                .await;
        }
        result
    }

    /// Returns `None` if this node cannot confirm that it leads the shard.
    async fn find_unused(&self, shard: ShardId, segments: Segments) -> Option<BTreeSet<String>> {
        let (handle, group) = self.led(shard)?;
        tokio::time::timeout(APPLY_TIMEOUT, group.read_barrier())
            .await
            .ok()?
            .ok()?;
        let (at, state) = (handle.positions(), self.broker.groups.state().clone());
        let object_at = move |sequence| {
            let record = state.batch_at_or_before(shard, Sequence::new(sequence)).ok()??;
            let object = outline::parse(&record).ok()?.object;
            // After the loss of an outline, any of the candidates may be the only copy.
            (sequence < record.end().get() && !object.is_empty()).then_some(object)
        };
        let find = move || unused(&segments, at.floor.get(), at.offloaded, object_at);
        self.broker
            .groups
            .read_disk(group.id, find)
            .await
            .ok()
            .filter(|_| !at.removed)
    }
}

struct Sweep<'a> {
    tier: &'a Tier,
    store: &'a Store,
    marker: String,
    /// Objects that were marked before this time are deleted.
    deadline_ms: i64,
}

impl Sweep<'_> {
    /// Sweeps a shard's objects, and ignores all other names. Returns whether the shard had no objects.
    async fn shard(&self, shard: ShardId, is_deleted: bool) -> Result<bool, TierError> {
        let (mut segments, mut marks, mut temporary) = (Segments::new(), BTreeMap::new(), BTreeMap::new());
        for entry in self.store.list(&shard.get().to_string()).await? {
            let name = entry.key.split_once('/').unwrap_or_default().1;
            let written = unfinished_key(name).unwrap_or(name);
            let segment = written.strip_suffix(MARK_SUFFIX).unwrap_or(written);
            match Segment::sequences(segment) {
                Some(_) if written != name => temporary.extend([(entry.key.clone(), entry.modified_ms)]),
                Some(_) if segment != name => marks.extend([(segment.to_owned(), entry.modified_ms)]),
                Some(sequences) => segments.extend([(name.to_owned(), sequences)]),
                None => {}
            }
        }
        if segments.is_empty() && marks.is_empty() && temporary.is_empty() {
            return Ok(true);
        }
        let found = if is_deleted {
            Some(segments.into_keys().collect())
        } else {
            self.tier.find_unused(shard, segments).await
        };
        let Some(found): Option<BTreeSet<String>> = found else {
            return Ok(false);
        };
        let mark_of = |name: &str| object_key(shard, name) + MARK_SUFFIX;
        temporary.retain(|_, written_ms| *written_ms < self.deadline_ms);
        let (mut new_marks, mut garbage) = (Vec::new(), Vec::from_iter(temporary.into_keys()));
        for name in found {
            match marks.remove(&name) {
                None => new_marks.push(mark_of(&name)),
                Some(marked_ms) if marked_ms < self.deadline_ms => {
                    garbage.extend([object_key(shard, &name), mark_of(&name)])
                }
                Some(_) => {}
            }
        }
        // The remaining marks have no object, or are from before a rescue that made their objects needed again.
        garbage.extend(marks.keys().map(|name| mark_of(name)));
        for keys in new_marks.chunks(CONCURRENT_REQUESTS_MAX) {
            try_join_all(Vec::from_iter(
                keys.iter().map(|key| self.store.write(key, Bytes::new())),
            ))
            .await?;
        }
        for keys in garbage.chunks(CONCURRENT_REQUESTS_MAX) {
            if self.store.sole_owner_ms(&self.marker).await?.is_none() {
                break;
            }
            try_join_all(Vec::from_iter(keys.iter().map(|key| self.store.delete(key)))).await?;
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trimmed_and_superseded_segments_are_unused() {
        let segments = [
            ("a trimmed", 1..10),
            ("b adopted", 10..20),
            ("c superseded", 10..25),
            ("d adopted", 20..30),
            ("e proposed", 30..40),
            ("f proposed", 30..45),
        ];
        let segments = Segments::from(segments.map(|(name, sequences)| (name.to_owned(), sequences)));
        let offloaded = pb::Offloaded {
            first: 12,
            end: 30,
            bytes: 1,
        };
        let adopted = |sequence| Some(if sequence < 20 { "b adopted" } else { "d adopted" }.to_owned());
        assert_eq!(
            Vec::from_iter(unused(&segments, 15, offloaded, adopted)),
            ["a trimmed", "c superseded"]
        );
        // An unreadable outline proves nothing.
        assert_eq!(
            Vec::from_iter(unused(&segments, 15, offloaded, |_| None)),
            ["a trimmed"]
        );
    }
}
