//! Repairs unreadable batches from other replicas, and reports those that remain.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use super::{CallError, Integrity, Op, batch_id};
use crate::base::alarms::AlarmKind;
use crate::base::metric_names as names;
use crate::model::{LogIndex, NodeId};
use crate::raft::{Blocked, Group};
use crate::storage::{BatchCopy, BatchId, StateDb, StorageError};
use crate::wire::internal as pb;

/// The delay before another attempt to repair a batch doubles between these limits.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16);
/// Initial polling interval of a replica that has taken a step of a resolution.
const RESOLUTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A replica that restarts with a promise is blocked even if no batch is damaged. It is found within this time.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of concurrent repairs, each of which holds one copy per replica in memory.
const CONCURRENT_REPAIRS_MAX: usize = 4;
/// Time after which a blocked replica transfers its leadership to a replica that has applied the entry.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a blocked replica is replaced, if the other replicas no longer have the version that it needs.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of the latest failed attempt to repair a batch.
#[derive(Debug)]
pub(super) struct Unrepaired {
    /// The number of sequences in the batch.
    pub count: u32,
    /// Whether no replica could read the batch.
    pub is_lost: bool,
    at: Instant,
    delay: Duration,
}

pub(super) type Reply = (NodeId, Result<pb::FetchedBatch, CallError>);

impl Integrity {
    /// Repairs the batches that readers and the scrubber have found.
    pub(super) async fn repair_listed(&self) {
        let mut changes = self.local.groups.state().damaged_batches();
        loop {
            let mut due = changes.borrow_and_update().clone();
            let is_intact = due.is_empty();
            self.unrepaired.lock().retain(|batch, last| {
                if last.at.elapsed() < last.delay {
                    due.remove(batch)
                } else {
                    due.contains(batch)
                }
            });
            if let Err(error) = self.repair_all(due).await {
                tracing::warn!(%error, "cannot repair a batch; will retry");
                sleep(RETRY_DELAY_MAX).await;
            }
            if is_intact {
                let _ = changes.changed().await;
            } else {
                let _ = timeout(RETRY_DELAY_MIN, changes.changed()).await;
            }
        }
    }

    /// Attempts each repair once, makes the repairs durable, and updates the alarm.
    pub(super) async fn repair_all(&self, batches: BTreeSet<BatchId>) -> Result<(), StorageError> {
        let (before, mut result) = (self.repaired.load(Ordering::Relaxed), Ok(()));
        let (mut batches, mut running) = (batches.into_iter(), FuturesUnordered::new());
        self.report();
        loop {
            for batch in batches.by_ref().take(CONCURRENT_REPAIRS_MAX - running.len()) {
                running.push(self.repair_range(batch));
            }
            let Some(done) = running.next().await else { break };
            result = result.and(done);
        }
        self.report();
        if self.repaired.load(Ordering::Relaxed) > before {
            self.with_state(StateDb::flush).await?;
        }
        result
    }

    /// Repairs a batch, and the following ones if they were lost with the same table block.
    async fn repair_range(&self, mut batch: BatchId) -> Result<(), StorageError> {
        let end = self.with_state(move |state| Ok(state.batch_end(batch))).await?;
        loop {
            self.repair(batch).await?;
            match self.with_state(move |state| Ok(state.batch_end(batch))).await? {
                Some(next) if end.is_none_or(|end| next < end) => batch.base = next,
                Some(_) | None => return Ok(()),
            }
            if !self.local.groups.state().damaged_batches().borrow().contains(&batch) {
                return Ok(());
            }
        }
    }

    fn report(&self) {
        let listed = self.local.groups.state().damaged_batches();
        let (count, first) = {
            let listed = listed.borrow();
            (listed.len(), listed.first().copied())
        };
        metrics::gauge!(names::STORAGE_DAMAGED_BATCHES).set(count as f64);
        if let Some(BatchId { shard, base }) = first.or_else(|| self.blocked().first().map(|(_, at)| at.batch)) {
            let reason = format!(
                "unreadable batches: {count}, the first at sequence {base} of shard {shard}; `mainstem cluster verify` \
                 lists those that cannot be repaired"
            );
            self.local.alarms.raise(AlarmKind::DamagedMessages, reason);
        } else {
            self.local.alarms.clear(AlarmKind::DamagedMessages);
        }
    }

    /// Asks the other replicas for a batch, and stores the first suitable copy. Returns their replies if there is none.
    async fn repair(&self, batch: BatchId) -> Result<Option<Vec<Reply>>, StorageError> {
        let Some(damage) = self.inspect(batch).await? else {
            return Ok(None);
        };
        let holes = self.with_state(move |state| state.stored_holes(batch)).await?.len() as u64;
        let mut nodes = self.nodes_of(batch.shard);
        let is_replica = nodes.remove(&self.local.facts.node);
        let mut calls: FuturesUnordered<_> = nodes.into_iter().map(|node| self.fetch(node, batch, holes)).collect();
        let mut replies = Vec::new();
        while let Some((node, reply)) = calls.next().await {
            if let Ok(fetched) = &reply {
                let copy = BatchCopy {
                    record: fetched.record.clone(),
                    holes: fetched.holes,
                    is_trimmed: fetched.trimmed,
                };
                if self.with_state(move |state| state.repair_batch(batch, &copy)).await? {
                    tracing::warn!(shard = %batch.shard, sequence = %batch.base, from = %node, "damaged batch repaired");
                    metrics::counter!(names::STORAGE_REPAIRED_BATCHES_TOTAL).increment(1);
                    self.repaired.fetch_add(1, Ordering::Relaxed);
                    return Ok(None);
                }
            }
            replies.push((node, reply));
        }
        let is_lost = is_replica
            && replies
                .iter()
                .all(|(_, reply)| reply.as_ref().is_ok_and(|fetched| fetched.damaged.is_some()));
        if is_lost && replies.is_empty() && self.with_state(move |state| state.restore_survivor(batch)).await? {
            return Ok(None);
        }
        // Only the sequences that are unreadable on every replica are lost.
        let elsewhere = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()?.damaged);
        let count = elsewhere.map(|other| other.count).fold(damage.count, u32::min);
        if count < damage.count {
            self.with_state(move |state| state.split_unreadable(batch, count))
                .await?;
        }
        let mut unrepaired = self.unrepaired.lock();
        let delay = unrepaired
            .get(&batch)
            .map_or(RETRY_DELAY_MIN, |last| RETRY_DELAY_MAX.min(last.delay * 2));
        unrepaired.insert(
            batch,
            Unrepaired {
                count,
                is_lost,
                at: Instant::now(),
                delay,
            },
        );
        Ok(Some(replies))
    }

    pub(super) async fn fetch(&self, node: NodeId, batch: BatchId, holes: u64) -> Reply {
        let fetch = pb::FetchBatch {
            shard_id: batch.shard.get(),
            base: batch.base.get(),
            holes,
        };
        let reply = self.call(node, Op::Fetch(fetch)).await;
        (
            node,
            reply.and_then(|reply| reply.fetched.ok_or(CallError::Unresponsive)),
        )
    }

    pub(super) async fn serve_fetch(&self, fetch: &pb::FetchBatch) -> Result<pb::FetchedBatch, StorageError> {
        let (batch, holes) = (batch_id(fetch.shard_id, fetch.base), fetch.holes);
        let mut reply = pb::FetchedBatch::default();
        match self.with_state(move |state| Ok(state.copy_of(batch, holes))).await? {
            Some(copy) => (reply.record, reply.holes, reply.trimmed) = (copy.record, copy.holes, copy.is_trimmed),
            // With a corrupt table, the bounds of the batch are unreliable, so its loss cannot be accepted.
            None if self.local.groups.damage_found() > 0 => return Err(StorageError::Closed),
            None => reply.damaged = self.inspect(batch).await?,
        }
        let owner = || self.local.groups.serving(self.local.view.owner_of(batch.shard)?);
        if let Some(group) = self.replica_of(batch.shard).or_else(owner) {
            // A snapshot in flight may hold a good copy, which its receiver would apply the blocked entry to.
            let is_sending = self
                .local
                .groups
                .snapshots()
                .iter()
                .any(|transfer| transfer.group == group.id);
            reply.applied = self
                .local
                .groups
                .state()
                .applied_index(group.id)
                .map_or(0, LogIndex::get);
            if let Some(at) = group.containment.blocked() {
                (reply.blocked_index, reply.blocked_on_batch) = (at.index, at.batch == batch && !is_sending);
            }
        }
        Ok(reply)
    }

    /// Reads the local copy of a batch again, and describes the batch if it is retained but unreadable.
    pub(super) async fn inspect(&self, batch: BatchId) -> Result<Option<pb::DropLostBatch>, StorageError> {
        self.with_state(move |state| {
            if !state.is_unreadable(batch) {
                return Ok(None);
            }
            // Read the tail first: if no batch follows afterwards, the damaged batch ends there.
            let record = state.shard_record(batch.shard)?;
            let record = record.and_then(|(_, raw)| pb::ShardRecord::decode(raw).ok());
            let Some(record) = record else { return Ok(None) };
            let end = state.batch_end(batch).map_or(record.tail, |end| end.get());
            let header = state.nearest_header(batch);
            Ok(Some(pb::DropLostBatch {
                shard_id: batch.shard.get(),
                base: batch.base.get(),
                count: end.saturating_sub(batch.base.get()) as u32,
                append_time_us: header
                    .as_ref()
                    .map_or(record.last_time_us, |header| header.append_time.get()),
                term: header.map_or(0, |header| header.term.get()),
            }))
        })
        .await
    }

    pub(super) fn blocked(&self) -> Vec<(Group, Blocked)> {
        let groups = self.local.groups.all().into_iter();
        groups
            .filter_map(|group| group.containment.blocked().map(|at| (group, at)))
            .collect()
    }

    /// Repairs the batches that block a replica, without backoff and regardless of how many others are listed.
    pub(super) async fn repair_blocking(&self) {
        let mut listed = self.local.groups.state().damaged_batches();
        let (mut delay, mut was_blocked) = (RETRY_DELAY_MIN, false);
        loop {
            if !was_blocked {
                drop(timeout(BLOCKED_CHECK_INTERVAL, listed.wait_for(|listed| !listed.is_empty())).await);
            }
            sleep(delay).await;
            let blocked = self.blocked();
            if std::mem::replace(&mut was_blocked, !blocked.is_empty()) {
                self.report();
            }
            let steps = join_all(blocked.into_iter().map(|(group, at)| self.unblock(group, at))).await;
            delay = if steps.contains(&true) {
                RESOLUTION_POLL_INTERVAL
            } else {
                RETRY_DELAY_MIN.min(delay * 2)
            };
        }
    }

    /// Repairs the batch that blocks a replica, or else works towards a resolution. Returns whether that made progress.
    async fn unblock(&self, group: Group, at: Blocked) -> bool {
        let replies = match self.repair(at.batch).await {
            Ok(Some(replies)) => replies,
            Ok(None) | Err(_) if at.promised.is_none() => return false,
            Ok(None) | Err(_) => {
                let mut nodes = self.nodes_of(at.batch.shard);
                nodes.remove(&self.local.facts.node);
                join_all(nodes.into_iter().map(|node| self.fetch(node, at.batch, u64::MAX))).await
            }
        };
        if self.resolve(&group, &at).await {
            return true;
        }
        self.replace_if_behind(group, at, replies).await;
        false
    }

    /// If the other replicas have applied the entry and deleted the batch, only a snapshot can help, so the replica is
    /// stopped and the planner replaces it.
    async fn replace_if_behind(&self, group: Group, at: Blocked, mut replies: Vec<Reply>) {
        let (voters, place) = (group.members().voters, self.local.view.group(group.id));
        let replicas = place.map(|place| place.replicas).unwrap_or_default();
        replies.retain(|(node, _)| replicas.iter().any(|(id, host)| host == node && voters.contains(id)));
        let (running, has_source) = assess_voters(&replies, at.index);
        // Blocked replicas are replaced one at a time, because the group needs their votes.
        let is_first = !replies.iter().any(|(node, reply)| {
            *node < self.local.facts.node && reply.as_ref().is_ok_and(|peer| peer.blocked_index > 0)
        });
        if !has_source || !group.containment.is_stuck_at(&at) || at.since.elapsed() < STEP_DOWN_TIMEOUT {
            return;
        }
        if is_first && running * 2 > voters.len() && at.since.elapsed() >= REPLACE_TIMEOUT {
            tracing::error!(group = %group.id, "no replica has the batch that this replica needs; it will be replaced");
            self.local.groups.stop_diverged(&group);
        } else if group.is_leader()
            && let Err(error) = group.step_down(STEP_DOWN_TIMEOUT).await
        {
            tracing::debug!(group = %group.id, %error, "leadership transfer failed");
        }
    }
}

/// Returns the number of running voters, and whether one of them can send a snapshot that includes the entry at `index`.
fn assess_voters(replies: &[Reply], index: u64) -> (usize, bool) {
    let peers = || replies.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let has_source = peers().any(|peer| peer.applied >= index && peer.blocked_index == 0 && peer.damaged.is_none());
    (peers().filter(|peer| peer.applied > 0).count(), has_source)
}
