//! Creates the shards of new and restored streams, and those that an update has added.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::{IDLE_INTERVAL, Progress, config_of, is_leader, local_revision};
use crate::Control;
use crate::catalog::QUORUM_TIMEOUT;
use crate::model::{GroupId, ShardId, StreamId, Term};
use crate::raft::{Group, ProposeError};
use crate::start::START_TIMEOUT;
use crate::view::{ShardPlace, StreamView};
use crate::wire::{internal as pb, v1};

/// Time before the nodes are asked again for quarantined copies of a stream's shards.
const QUARANTINE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Number of sequences that the replacement of a dropped shard skips for each rescue.
const SEQUENCES_SKIPPED: u64 = 10_000_000_000_000;

/// The state of the checks that precede the creation of a shard.
#[derive(Default)]
pub(super) struct CreationChecks {
    /// For each Raft group, the last term in which this node refreshed its copy of the catalog with a read barrier.
    ///
    /// A previous leader with a newer catalog may have deleted a shard, which leaves no tombstone. A new leader must
    /// therefore refresh its catalog before it creates shards, or it could recreate the deleted shard.
    terms: BTreeMap<GroupId, Term>,
    /// True if a read barrier on the catalog has failed. No further barrier is attempted until the reconciler's next
    /// run.
    barrier_failed: bool,
    /// Streams that may have a quarantined shard, each with the time of its next check.
    blocked_until: BTreeMap<StreamId, Instant>,
}

impl CreationChecks {
    pub(super) fn begin_round(&mut self, control: &Control, is_full: bool) {
        self.barrier_failed = false;
        self.blocked_until.retain(|_, until| Instant::now() < *until);
        if is_full {
            self.terms.retain(|group, _| control.local.groups.get(*group).is_some());
        }
    }

    /// Returns true if this node's copy of the catalog is at least as recent as that of any previous leader of the
    /// group.
    async fn is_view_current(&mut self, control: &Control, group: &Group) -> bool {
        let term = group.status().term;
        if control.local.peers.is_none() || self.terms.get(&group.id) == Some(&term) {
            return true;
        }
        self.barrier_failed = self.barrier_failed || control.catalog.barrier().await.is_err();
        if self.barrier_failed {
            return false;
        }
        self.terms.insert(group.id, term);
        group.status().term == term
    }

    /// Returns true if an empty shard could replace a quarantined copy of `shard`.
    ///
    /// A rescue can lose a shard's move to another group. The shard is then missing from the group that the catalog
    /// lists. A new shard in that group would use the same storage keys, so a snapshot would overwrite the old data.
    async fn may_replace_quarantined(&mut self, control: &Control, stream: &StreamView, shard: ShardId) -> bool {
        let cluster = control.local.view.cluster();
        if !cluster.is_some_and(|cluster| cluster.is_shard_from_before_rescue(shard.get())) {
            return false;
        }
        if self.blocked_until.contains_key(&stream.id) {
            return true;
        }
        let survey = control.local.survey_quarantine().await;
        let copies = survey.shards.iter().filter(|copy| copy.shard_id == shard.get());
        let holders: Vec<&str> = copies.map(|copy| copy.node_name.as_str()).collect();
        if holders.is_empty() && survey.unresponsive.is_empty() {
            return false;
        }
        tracing::warn!(
            stream = %stream.spec.name,
            %shard,
            ?holders,
            unresponsive = ?survey.unresponsive,
            "not creating a missing shard while a node may hold a quarantined copy; see `mainstem quarantine ls`"
        );
        self.blocked_until
            .insert(stream.id, Instant::now() + QUARANTINE_RETRY_DELAY);
        true
    }
}

/// Returns the first sequence for a shard that is about to be created, or `None` if the shard must stay missing.
///
/// A rescue can lose the record that a shard was deleted or moved. If its stream is then undeleted, a new shard would
/// reuse sequences. The shard is therefore replaced only if an administrator has dropped it, and then skips sequences.
pub(crate) fn first_sequence(cluster: &pb::ClusterRecord, stream: &StreamView, shard: ShardId) -> Option<u64> {
    let was_active = stream.publish_revision.get() > 0;
    // A mirror copies its sequences from the origin.
    let is_mirror = stream
        .copy
        .as_ref()
        .is_some_and(|copy| copy.role() == pb::CopyRole::Mirror);
    if !was_active || is_mirror || !cluster.is_shard_from_before_rescue(shard.get()) {
        return Some(stream.spec.first_sequence);
    }
    let is_dropped = cluster.dropped_shards().any(|(dropped, _)| dropped == shard);
    is_dropped.then(|| stream.spec.first_sequence + SEQUENCES_SKIPPED * cluster.skipped.len() as u64)
}

/// Returns the shards that may be created. Any other shard that is missing here is in another place, or lost.
fn creatable(stream: &StreamView) -> &[ShardPlace] {
    match stream.state {
        v1::StreamState::Creating => &stream.shards,
        v1::StreamState::Active | v1::StreamState::Removed | v1::StreamState::Unspecified => &stream.pending_shards,
    }
}

/// Creates the stream's shards in the groups that this node leads.
pub(super) async fn create(
    control: &Control,
    stream: &StreamView,
    checks: &Mutex<CreationChecks>,
) -> Result<Progress, ProposeError> {
    let mut all_here = true;
    let mut done = Progress::Idle;
    for place in creatable(stream) {
        if local_revision(control, place.shard).is_some() {
            let led = control
                .local
                .groups
                .get(place.group)
                .is_some_and(|group| is_leader(control, &group));
            all_here &= led;
            continue;
        }
        let Some(group) = control.local.groups.get(place.group) else {
            // The group runs on other nodes or has not started yet. Continue with the other shards.
            all_here = false;
            continue;
        };
        if control.local.peers.is_none() {
            group.wait_ready(START_TIMEOUT).await?;
        } else if !group.has_quorum(QUORUM_TIMEOUT) {
            all_here = false;
            if is_new_leader(&group) {
                done = Progress::Pending;
            }
            continue;
        }
        // Concurrent creations share one read barrier. Leadership may be lost while this one waits for the lock.
        let mut checks = checks.lock().await;
        // The second check needs a current catalog, and the term may change while it waits for the other nodes.
        if !is_leader(control, &group)
            || !checks.is_view_current(control, &group).await
            || checks.may_replace_quarantined(control, stream, place.shard).await
            || !checks.is_view_current(control, &group).await
        {
            all_here = false;
            continue;
        }
        // Check the stream again. It may have been removed during this run of the reconciler, and replaced by a mirror
        // with the same id.
        let now = control
            .local
            .view
            .stream_of(place.shard)
            .filter(|now| now.id == stream.id);
        if now.is_none_or(|now| {
            !creatable(&now)
                .iter()
                .any(|known| known.shard == place.shard && known.group == place.group)
        }) {
            return Ok(done);
        }
        let cluster = control.local.view.cluster().unwrap_or_default();
        let Some(first_sequence) = first_sequence(&cluster, stream, place.shard) else {
            tracing::warn!(
                stream = %stream.spec.name,
                shard = %place.shard,
                "cannot restore a stream whose shard was deleted; remove the stream with `mainstem stream rm --now`"
            );
            checks
                .blocked_until
                .insert(stream.id, Instant::now() + QUARANTINE_RETRY_DELAY);
            return Ok(done);
        };
        drop(checks);
        let created = control
            .local
            .propose_shard(
                &group,
                pb::group_command::Op::CreateShard(pb::CreateShard {
                    shard_id: place.shard.get(),
                    config: Some(pb::ShardConfig {
                        first_sequence,
                        ..config_of(stream, place)
                    }),
                }),
            )
            .await;
        match created {
            // A new leader rejects proposals until a quorum has acknowledged its first entry.
            Err(ProposeError::NotLeader { .. }) if is_new_leader(&group) => {
                all_here = false;
                done = Progress::Pending;
            }
            created => drop(created?),
        }
    }
    // If other nodes lead some of the shards, the catalog leader activates the stream instead.
    if all_here && stream.state == v1::StreamState::Creating {
        control.catalog.activate(stream).await;
    }
    Ok(done)
}

/// Returns true if the local replica has just become the leader of its group.
fn is_new_leader(group: &Group) -> bool {
    let led = group.watch_leader().borrow().at.elapsed();
    group.is_leader() && led < IDLE_INTERVAL
}
