//! Compares a shard's objects with its outlines. It reports the missing objects, deletes those that are provably no longer
//! needed, and rewrites the sparse and the small ones.
//!
//! A sweep first writes a mark beside an unused object. A later sweep deletes the object if it is still unused, and the mark
//! is old enough by the store's clock. The delay therefore survives restarts and changes of leader.
//!
//! Nothing is deleted in response to an error, because a command with an unknown outcome may still adopt its object. An
//! object is unused only in two cases, both of which are permanent:
//!
//! - No outline with a retained message names it, and the shard would reject the command that adopts it.
//! - The catalog has a tombstone for its shard. A stream with a lost shard gets none.
//!
//! While a needed object is missing, every object that overlaps it is needed too, because it may have the only copy of
//! those messages. A rescue can make all these conclusions wrong, so a sweep deletes objects only while its cluster is
//! the only owner of the location.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use mainstem_objects::Entry;
use mainstem_objects::directory::unfinished_key;
use tokio::time::Instant;

use super::health::Activity;
use super::inventory::{Inventory, Object};
use super::owners::marker_of;
use super::plan::{each_alone, is_adoptable, rewrites};
use super::rewrite::Rewritten;
use super::store::{CONCURRENT_REQUESTS_MAX, Store};
use super::{Tier, TierError};
use crate::base::alarms::AlarmKind;
use crate::control::Origin;
use crate::error::ReadError;
use crate::model::ShardId;
use crate::raft::Group;
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::wire::outline::description::{description_key, seal, state_key};
use crate::wire::outline::{SegmentName, object_key};

const MARK_SUFFIX: &str = ".unused";
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_hours(1);
const RETRY_DELAY: Duration = Duration::from_secs(20);
/// A shard starts no further rewrite after this time, so that the others get their turn.
const TURN_LIMIT: Duration = Duration::from_secs(60);
/// Maximum number of deleted shards in one sweep, and thus in one log entry.
const DELETED_SHARDS_MAX: usize = 1_024;

/// When a sweep is due.
#[derive(Clone, Copy)]
struct Schedule {
    last: Instant,
    interval_max: Duration,
}

impl Schedule {
    fn after(interval_max: Duration) -> Self {
        let last = Instant::now();
        Self { last, interval_max }
    }

    fn is_due(&self, delete_after: Duration) -> bool {
        self.last.elapsed() >= self.interval_max.min(delete_after / 4)
    }
}

/// The outcome of a shard's sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Swept {
    Done,
    /// Objects were rewritten, or remain to be.
    Changed,
    /// Deleted messages may remain in the store, because an object is missing or damaged.
    Blocked,
}

/// Which objects a sweep may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// None, because another copy of the cluster may need them.
    Shared,
    /// None, because the tier is moving.
    Moving,
    /// Those that the tier's delay allows.
    Usual,
    /// All that were written before this generation, without a delay.
    Erase { generation: u64 },
}

/// A shard's objects. Other names in its folder are ignored.
#[derive(Default)]
struct Listing {
    /// The segments, and the times of their marks, by the segment's name.
    segments: BTreeMap<String, (SegmentName, Entry)>,
    marks: BTreeMap<String, i64>,
    temporary: Vec<(SegmentName, Entry)>,
}

/// The kind of an object in a shard's folder.
pub(super) enum Part {
    Segment,
    Mark,
    /// A segment or a mark that was not written completely.
    Temporary,
}

/// Returns the segment to which an object belongs, unless another tool has written the object.
pub(super) fn segment_of(key: &str) -> Option<(SegmentName, Part)> {
    let file = key.split_once('/')?.1;
    let written = unfinished_key(file).unwrap_or(file);
    let segment = written.strip_suffix(MARK_SUFFIX).unwrap_or(written);
    let part = if written != file {
        Part::Temporary
    } else if segment != file {
        Part::Mark
    } else {
        Part::Segment
    };
    Some((SegmentName::parse(segment)?, part))
}

impl Listing {
    fn of(entries: Vec<Entry>) -> Self {
        let mut listing = Self::default();
        for entry in entries {
            match segment_of(&entry.key) {
                Some((name, Part::Temporary)) => listing.temporary.push((name, entry)),
                Some((name, Part::Mark)) => listing.marks.extend([(name.to_string(), entry.modified_ms)]),
                Some((name, Part::Segment)) => listing.segments.extend([(name.to_string(), (name, entry))]),
                None => {}
            }
        }
        listing
    }

    /// Returns the segments that may have the only copy of messages of the `missing` objects, which are in order.
    fn overlapping(&self, missing: &[&Object]) -> Vec<&SegmentName> {
        let overlaps = |name: &&SegmentName| {
            let next = missing.partition_point(|object| object.adopted.end <= name.sequences.start);
            missing
                .get(next)
                .is_some_and(|object| object.first_retained < name.sequences.end)
        };
        self.segments.values().map(|(name, _)| name).filter(overlaps).collect()
    }

    fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.marks.is_empty() && self.temporary.is_empty()
    }
}

/// Returns the failure of the store, if that is the cause. Anything else is retried silently.
fn store_failure(error: ReadError) -> Option<TierError> {
    if let ReadError::Tier(error) = error {
        return Some(error);
    }
    tracing::debug!(%error, "cannot sweep a shard; will retry");
    None
}

impl Tier {
    pub(super) async fn run_sweeps(&self) {
        // The first sweep is early, so that frequent restarts do not prevent all sweeps.
        let mut of_deleted = Schedule::after(RETRY_DELAY);
        let mut of_shards = BTreeMap::<ShardId, Schedule>::new();
        let mut basis = (String::new(), false);
        loop {
            tokio::time::sleep(INTERVAL_MIN).await;
            // The stored states are outdated after a move or a claim.
            let is_shared = self.broker.publishes.alarms.is_on(AlarmKind::TierShared);
            if std::mem::replace(&mut basis, (self.settings().location, is_shared)) != basis {
                of_shards.clear();
            }
            let shards = self.shards();
            let led = shards
                .iter()
                .map(|(shard, ..)| *shard)
                .filter(|shard| self.led(*shard).is_some());
            let known = |shard| of_shards.get(&shard).copied().unwrap_or(Schedule::after(RETRY_DELAY));
            of_shards = led.map(|shard| (shard, known(shard))).collect();
            let delay = Duration::from_micros(self.settings().delete_after_us);
            let is_due = of_shards
                .values()
                .chain([&of_deleted])
                .any(|schedule| schedule.is_due(delay));
            if !is_due || self.control.catch_up().await.is_err() {
                continue;
            }
            let sweep = self.begin_sweep().await;
            let mut failure = sweep.as_ref().err().cloned();
            for (shard, schedule) in of_shards.iter_mut().filter(|(_, schedule)| schedule.is_due(delay)) {
                let swept = match &sweep {
                    Ok(sweep) => Box::pin(sweep.shard(*shard)).await.map_err(store_failure),
                    Err(_) => Err(None),
                };
                *schedule = Schedule::after(match &swept {
                    Ok(Swept::Done | Swept::Blocked) => INTERVAL_MAX,
                    Ok(Swept::Changed) | Err(_) => RETRY_DELAY,
                });
                failure = failure.or(swept.err().flatten());
            }
            if of_deleted.is_due(delay) {
                if let Ok(sweep) = &sweep {
                    failure = failure.or(Box::pin(sweep.deleted_shards()).await.err());
                }
                of_deleted = Schedule::after(if failure.is_some() { RETRY_DELAY } else { INTERVAL_MAX });
            }
            self.report(Activity::Sweep, failure);
        }
    }

    pub(super) async fn begin_sweep(&self) -> Result<Sweep<'_>, TierError> {
        let store = self.frames.store()?;
        let settings = self.settings();
        let is_sole = self.check_owners().await?;
        // This reads the store's clock.
        let marker = self.own_marker().await?;
        store.write_marker(&marker).await?;
        let now_ms = store.owners().await?.written_ms(&marker).unwrap_or(0);
        let scope = if !is_sole {
            Scope::Shared
        } else if !settings.next_location.is_empty() {
            Scope::Moving
        } else {
            Scope::Usual
        };
        Ok(Sweep {
            tier: self,
            store,
            scope,
            deadline_ms: now_ms.saturating_sub_unsigned(settings.delete_after_us / 1_000),
        })
    }
}

pub(super) struct Sweep<'a> {
    tier: &'a Tier,
    store: Arc<Store>,
    pub scope: Scope,
    /// Objects that were marked before this time are deleted. Those that were written before it lose their deleted messages.
    deadline_ms: i64,
}

impl Sweep<'_> {
    /// Sweeps a shard that this node leads.
    pub async fn shard(&self, shard: ShardId) -> Result<Swept, ReadError> {
        let tier = self.tier;
        let time_us = tier.broker.clock.now_us();
        let (handle, group) = tier.confirm_led(shard).await?;
        // Every object that this state names is in the later listing.
        let at = handle.positions();
        let listing = Listing::of(self.store.list(&shard.get().to_string()).await?);
        let stored_bytes = listing.segments.values().map(|(_, entry)| entry.bytes).sum();
        handle.set_stored_bytes(stored_bytes);
        let read = move |state: &StateDb| {
            let inventory = Inventory { state, shard, at };
            // The state is read last, so that it explains why any other object is unused.
            Ok((inventory.objects()?, inventory.swept_state()?))
        };
        let (objects, state) = tier.scan(&group, read).await?;
        // A replica that was replaced during the scan may have looked empty.
        if !tier.led(shard).is_some_and(|(now, _)| Arc::ptr_eq(&now, &handle)) {
            return Err(ReadError::ReplicaUnavailable);
        }
        let is_missing = |object: &&Object| !listing.segments.contains_key(&object.name.to_string());
        let missing = Vec::from_iter(objects.iter().filter(is_missing));
        let substitutes = listing.overlapping(&missing);
        for object in missing.iter().take(CONCURRENT_REQUESTS_MAX) {
            tier.find_damage(shard, object.first_retained..object.first_retained + 1)
                .await?;
        }
        if self.scope != Scope::Shared {
            let stream = tier.broker.view.stream_of(shard);
            let is_mirror = stream.is_some_and(|stream| stream.written_elsewhere().is_some());
            let mut state = pb::SweptState {
                // A mirror can lag by any time.
                time_us: if is_mirror { 0 } else { time_us },
                stored_bytes,
                generation: at.offloaded.generation,
                ..state
            };
            state.set_needed(
                objects
                    .iter()
                    .map(|object| &object.name)
                    .chain(substitutes.iter().copied()),
            );
            self.store.write_verified(&state_key(shard), seal(&state)).await?;
            // The description is written again, in case it was lost or damaged.
            tier.described.lock().remove(&shard);
        }
        if matches!(self.scope, Scope::Shared | Scope::Moving) {
            return Ok(Swept::Done);
        }
        let mut needed = BTreeSet::from_iter(objects.iter().map(|object| object.name.to_string()));
        let is_adoptable = |name: &SegmentName| is_adoptable(name, at.floor.get(), at.offloaded);
        let has_substitutes = substitutes.iter().any(|name| !needed.contains(&name.to_string()));
        needed.extend(substitutes.iter().map(ToString::to_string));
        let is_unused = |name: &SegmentName| !needed.contains(&name.to_string()) && !is_adoptable(name);
        let deleted_bytes = self.remove_unused(shard, &listing, &objects, is_unused).await?;
        handle.set_stored_bytes(handle.stored_bytes().saturating_sub(deleted_bytes));
        // Another copy of the cluster has written it. Each fence advances the generation by one.
        let is_ahead =
            |(name, _): &(SegmentName, Entry)| is_adoptable(name) && name.generation > at.offloaded.generation;
        if matches!(self.scope, Scope::Erase { .. }) && listing.segments.values().any(is_ahead) {
            tier.fence(&group, shard).await?;
            return Ok(Swept::Changed);
        }
        let mut segments = listing.segments.values();
        let has_abandoned = segments.any(|(name, entry)| is_adoptable(name) && entry.modified_ms < self.deadline_ms);
        if has_abandoned && handle.waiting_bytes() == 0 {
            tier.fence(&group, shard).await?;
        }
        Ok(match self.rewrite(&group, shard, &objects, &listing).await? {
            Swept::Done if has_substitutes => Swept::Blocked,
            swept @ (Swept::Done | Swept::Changed | Swept::Blocked) => swept,
        })
    }

    async fn rewrite(
        &self,
        group: &Group,
        shard: ShardId,
        objects: &[Object],
        listing: &Listing,
    ) -> Result<Swept, ReadError> {
        let is_overdue = |object: &Object| {
            let found = listing.segments.get(&object.name.to_string());
            found.is_some_and(|(_, entry)| entry.modified_ms < self.deadline_ms)
        };
        let needs_whole_tombstones = self.tier.needs_whole_tombstones(shard);
        let hides_tombstones = |object: &Object| needs_whole_tombstones && !object.totals.has_whole_tombstones;
        let mut planned = match self.scope {
            Scope::Erase { generation } => each_alone(objects, |object| {
                object.name.generation < generation && object.has_deleted()
            }),
            Scope::Shared | Scope::Moving | Scope::Usual => rewrites(objects, is_overdue),
        };
        if planned.is_empty() {
            planned = each_alone(objects, hides_tombstones);
        }
        let started = Instant::now();
        let mut swept = Swept::Done;
        let mut planned = std::collections::VecDeque::from(planned);
        while let Some(run) = planned.pop_front() {
            if started.elapsed() >= TURN_LIMIT {
                return Ok(Swept::Changed);
            }
            match Box::pin(self.tier.rewrite(group, shard, &objects[run.clone()])).await? {
                Rewritten::Adopted | Rewritten::Stale => swept = Swept::Changed,
                // One lost object must not keep the deleted messages of its neighbours in the store.
                Rewritten::Unreadable if run.len() > 1 => {
                    planned.extend(run.filter(|at| objects[*at].has_deleted()).map(|at| at..at + 1));
                }
                Rewritten::Unreadable if swept == Swept::Done => swept = Swept::Blocked,
                Rewritten::Unreadable => {}
            }
        }
        Ok(swept)
    }

    /// Sweeps the shards that have tombstones, if this node leads the catalog.
    async fn deleted_shards(&self) -> Result<(), TierError> {
        let control = &self.tier.control;
        let mut update = pb::UpdateTier::default();
        let mut result = Ok(());
        for shard in self.tier.settings().deleted_shards {
            if self.scope != Scope::Usual || !control.leads_meta() || update.swept_shards.len() == DELETED_SHARDS_MAX {
                break;
            }
            match self.deleted_shard(ShardId::new(shard)).await {
                Ok(true) => update.swept_shards.push(shard),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        if !update.swept_shards.is_empty() {
            // If this fails, the next sweep finds the shards empty again.
            let op = pb::meta_command::Op::UpdateTier(update);
            let _ = control.streams().change_cluster(op, Origin::default()).await;
        }
        result
    }

    /// Returns whether the shard has no objects left.
    async fn deleted_shard(&self, shard: ShardId) -> Result<bool, TierError> {
        let listing = Listing::of(self.store.list(&shard.get().to_string()).await?);
        if listing.is_empty() {
            self.store
                .delete_all(&[state_key(shard), description_key(shard)])
                .await?;
        } else {
            self.remove_unused(shard, &listing, &[], |_| true).await?;
        }
        Ok(listing.is_empty())
    }

    /// Marks or deletes the unused segments, none of which may be `outlined`. Returns the size of the deleted ones.
    async fn remove_unused(
        &self,
        shard: ShardId,
        listing: &Listing,
        outlined: &[Object],
        is_unused: impl Fn(&SegmentName) -> bool,
    ) -> Result<u64, TierError> {
        let is_urgent = |name: &SegmentName| matches!(self.scope, Scope::Erase { .. }) && is_unused(name);
        let mark_of = |name: &str| object_key(shard, name) + MARK_SUFFIX;
        let temporary = listing.temporary.iter();
        let temporary = temporary.filter(|(name, entry)| entry.modified_ms < self.deadline_ms || is_urgent(name));
        let mut garbage = Vec::from_iter(temporary.map(|(_, entry)| entry.key.clone()));
        let mut new_marks = Vec::new();
        let mut marks = listing.marks.clone();
        let mut deleted_bytes = 0;
        for (text, (name, entry)) in listing.segments.iter().filter(|(_, (name, _))| is_unused(name)) {
            let marked_ms = marks.remove(text);
            if is_urgent(name) || marked_ms.is_some_and(|marked_ms| marked_ms < self.deadline_ms) {
                garbage.extend([entry.key.clone(), mark_of(text)]);
                deleted_bytes += entry.bytes;
            } else if marked_ms.is_none() {
                new_marks.push(mark_of(text));
            }
        }
        // The remaining marks have no object, or are from before a rescue that made their objects needed again.
        garbage.extend(marks.keys().map(|name| mark_of(name)));
        let outlined = BTreeSet::from_iter(
            outlined
                .iter()
                .map(|object| object_key(shard, &object.name.to_string())),
        );
        let needed = garbage.iter().find(|key| outlined.contains(*key));
        assert_eq!(needed, None, "the sweep would delete an object that has an outline");
        for keys in new_marks.chunks(CONCURRENT_REQUESTS_MAX) {
            let writes = keys.iter().map(|key| self.store.write(key, Bytes::new()));
            try_join_all(Vec::from_iter(writes)).await?;
        }
        for keys in garbage.chunks(CONCURRENT_REQUESTS_MAX) {
            if !self.store.owners().await?.are_only(&marker_of(&self.tier.cluster())) {
                return Ok(0);
            }
            self.store.delete_all(keys).await?;
        }
        Ok(deleted_bytes)
    }
}
