//! Creates the shards of new and restored streams.

use std::collections::BTreeMap;

use super::{IDLE_INTERVAL, Progress, config_of, is_leader, local_revision};
use crate::control::Control;
use crate::control::catalog::QUORUM_TIMEOUT;
use crate::control::start::START_TIMEOUT;
use crate::control::view::StreamView;
use crate::model::{GroupId, Term};
use crate::raft::{Group, ProposeError};
use crate::wire::{internal as pb, v1};

/// Tracks, for each Raft group, the last term in which this node refreshed its copy of the catalog with a read barrier.
///
/// A previous leader with a newer catalog may have deleted a shard, which leaves no tombstone. A new leader must
/// therefore refresh its catalog before it creates shards, or it could recreate the deleted shard.
#[derive(Default)]
pub(super) struct ViewFreshness {
    terms: BTreeMap<GroupId, Term>,
    /// True if a read barrier on the catalog has failed. No further barrier is attempted until the reconciler's next
    /// run.
    barrier_failed: bool,
}

impl ViewFreshness {
    pub(super) fn begin_round(&mut self, control: &Control, is_full: bool) {
        self.barrier_failed = false;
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
}

/// Creates the stream's shards in the groups that this node leads.
pub(super) async fn create(
    control: &Control,
    stream: &StreamView,
    terms: &mut ViewFreshness,
) -> Result<Progress, ProposeError> {
    let mut all_here = true;
    let mut done = Progress::Idle;
    for place in &stream.shards {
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
        if !terms.is_view_current(control, &group).await {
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
        if now.is_none_or(|now| now.state != v1::StreamState::Creating) {
            return Ok(done);
        }
        let created = control
            .local
            .propose_shard(
                &group,
                pb::group_command::Op::CreateShard(pb::CreateShard {
                    shard_id: place.shard.get(),
                    config: Some(config_of(stream, place)),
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
    if all_here {
        control.catalog.activate(stream).await;
    }
    Ok(done)
}

/// Returns true if the local replica has just become the leader of its group.
fn is_new_leader(group: &Group) -> bool {
    let led = group.watch_leader().borrow().at.elapsed();
    group.is_leader() && led < IDLE_INTERVAL
}
