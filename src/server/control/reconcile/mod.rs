//! The reconciler makes this node match the catalog.
//!
//! It starts the node's Raft groups, creates shards, applies stream settings to them, activates streams whose shards
//! exist, and deletes removed streams after their grace period. After a catalog change, it checks the streams that
//! changed and the streams that have unfinished work. It also scans all streams, at a limited rate, if the catalog or
//! the set of local shards has changed.
//!
//! Every step is idempotent and derived from the current state, so the reconciler can be interrupted at any point.
//!
//! # Deleting a removed replica
//!
//! The node marks the replica's log as removed, deletes the shards, flushes the state database, deletes the log, and
//! reports `ReplicaGone`. A crash between these steps is harmless, because the log records its owner, so no other
//! replica can reuse it.
//!
//! Until that report, the node receives no new replica of the group, because both replicas would use the same storage
//! keys. For the same reason there is no grace period, unless no node of a current replica is connected.

pub(crate) mod create;
mod dropped;
mod queue;
mod settings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use self::create::{CreationChecks, create};
use self::dropped::delete_dropped_shards;
use self::queue::{StepOutcome, StepQueue};
pub(crate) use self::settings::{config_of, update_of};
use super::Control;
use super::catalog::QUORUM_TIMEOUT;
use super::local::LocalNode;
use super::view::{ShardPlace, StreamView};
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, Revision, ShardId, StreamId};
use crate::raft::{Group, ProposeError, ShardHandle};
use crate::wire::{internal as pb, v1};

/// Maximum interval between runs of the reconciler. It must also run without a catalog change, to retry failed steps
/// and to notice expired grace periods.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between runs of the reconciler while work is pending, for example while a new local leader waits for its
/// quorum.
const BUSY_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of replicas deleted in one run of the reconciler. Each deletion takes several fsyncs and delays
/// stream creation.
const CLEARED_PER_ROUND_MAX: usize = 16;

/// Minimum interval between scans of all streams, per stream. With 10,000 streams that allows one scan per second.
const SCAN_INTERVAL_PER_STREAM: Duration = Duration::from_micros(100);

/// Schedules the scans of all streams and shards.
struct FullScan {
    next: Instant,
    /// The revision of the view and the version of the shard layout before the last scan, unless that scan must be
    /// repeated.
    completed: Option<(Revision, u64)>,
}

/// Indicates whether the reconciler should run again immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// Any remaining work belongs to other nodes or can wait for the regular interval.
    Idle,
    /// More work can be done shortly.
    Pending,
}

pub(super) async fn run(control: Arc<Control>, token: CancellationToken) {
    let mut changes = control.local.view.watch();
    let mut events = control.local.groups.events();
    let checks = Mutex::new(CreationChecks::default());
    let mut queue = StepQueue::new(|id| step(&control, id, &checks));
    let mut scan = FullScan {
        next: Instant::now(),
        completed: None,
    };
    let mut streams = BTreeSet::new();
    let rounds = async {
        loop {
            changes.borrow_and_update();
            streams.append(&mut control.local.view.take_touched());
            streams.append(&mut queue.unfinished());
            let result = queue
                .drive_until(round(&control, &checks, &mut scan, &mut streams))
                .await;
            if result.is_ok() {
                for id in std::mem::take(&mut streams) {
                    queue.push(id);
                }
            }
            let pause = match result {
                Ok(Progress::Idle) => IDLE_INTERVAL,
                Ok(Progress::Pending) => BUSY_INTERVAL,
                Err(e) => {
                    tracing::warn!(error = %e, "reconciliation failed; retrying");
                    IDLE_INTERVAL
                }
            };
            let wait = async {
                tokio::select! {
                    _ = changes.changed() => {}
                    // A new leader may have steps to perform. The periodic round covers missed events.
                    _ = events.recv() => {}
                    () = tokio::time::sleep(pause) => {}
                }
            };
            queue.drive_until(wait).await;
        }
    };
    // All steps are idempotent, so shutdown can cancel them at any point.
    token.run_until_cancelled(rounds).await;
}

/// Reconciles the node's replicas. If a full scan is due, adds the streams that need a step to `streams`.
async fn round(
    control: &Control,
    checks: &Mutex<CreationChecks>,
    scan: &mut FullScan,
    streams: &mut BTreeSet<StreamId>,
) -> Result<Progress, ProposeError> {
    let (view, directory) = (&control.local.view, control.local.groups.directory());
    let version = (*view.watch().borrow(), directory.layout_version());
    let is_due = Instant::now() >= scan.next;
    let all = is_due && scan.completed != Some(version);
    checks.lock().await.begin_round(control, all);
    control.ensure_catalog_replica().await;
    if view.awaits_migration() {
        return Ok(Progress::Idle);
    }
    let done = delete_removed_replicas(control).await;
    if control.local.peers.is_some() {
        resolve_sealed_shards(control, (!all).then_some(&*streams)).await;
    }
    control.local.rescue_chosen_replicas().await;
    control.start_groups().await?;
    delete_orphaned_shards(control).await;
    if control.local.peers.is_some() {
        purge_to_floors(control).await;
    }
    if all {
        for stream in view.all_streams() {
            if !is_reconciled(control, &stream) {
                streams.insert(stream.id);
            }
            tokio::task::consume_budget().await;
        }
        let is_complete =
            report_unknown_shards(control) && directory.all().iter().all(|shard| shard.target().is_none());
        scan.completed = is_complete.then_some(version);
    }
    if is_due {
        scan.next = Instant::now() + IDLE_INTERVAL.max(SCAN_INTERVAL_PER_STREAM * view.live_streams() as u32);
        delete_dropped_shards(control).await;
    }
    Ok(done)
}

/// Creates, updates or deletes the shards of one stream, and reports the updated shards. A failed group must block only
/// its own streams. If leadership changed, the next leader repeats the step.
async fn step(control: &Control, id: StreamId, checks: &Mutex<CreationChecks>) -> (StreamId, StepOutcome) {
    let Some(stream) = control.local.view.stream_by_id(id) else {
        return (id, StepOutcome::Reconciled);
    };
    let result = match stream.state {
        v1::StreamState::Creating => create(control, &stream, checks).await,
        v1::StreamState::Active => update(control, &stream, checks).await,
        v1::StreamState::Removed => delete_removed_stream(control, &stream).await.map(|()| Progress::Idle),
        v1::StreamState::Unspecified => return (id, StepOutcome::Waiting),
    };
    let is_pending = matches!(result, Ok(Progress::Pending));
    if let Err(error) = result.and(report_updated_shards(control, &stream).await) {
        tracing::debug!(stream = %stream.spec.name, %error, "cannot reconcile the stream; retrying");
    }
    if is_pending {
        tokio::time::sleep(BUSY_INTERVAL).await;
        (id, StepOutcome::Repeat)
    } else if is_reconciled(control, &stream) {
        (id, StepOutcome::Reconciled)
    } else {
        (id, StepOutcome::Waiting)
    }
}

/// Returns true if this node has nothing left to do for the stream. New work arises only if the stream's catalog record
/// changes, or if a replica with older settings moves to this node. The next scan of all streams detects such a
/// replica.
fn is_reconciled(control: &Control, stream: &StreamView) -> bool {
    let is_up_to_date =
        |place: &ShardPlace| local_revision(control, place.shard).is_none_or(|here| here >= stream.revision);
    stream.state == v1::StreamState::Active
        && stream.all_shards().all(is_up_to_date)
        && !stream.all_shards().any(|place| is_awaited(stream, place))
}

/// Returns true if the catalog is waiting for this shard to apply a change of its stream. The catalog waits for changes
/// that may free a name or subjects for other streams.
fn is_awaited(stream: &StreamView, place: &ShardPlace) -> bool {
    place.updated < stream.awaited
}

fn local_revision(control: &Control, shard: ShardId) -> Option<Revision> {
    control
        .local
        .groups
        .directory()
        .get(shard)
        .map(|s| s.positions().revision)
}

async fn update(
    control: &Control,
    stream: &StreamView,
    checks: &Mutex<CreationChecks>,
) -> Result<Progress, ProposeError> {
    update_shards(control, stream, |_| true).await?;
    create(control, stream, checks).await
}

/// Reports to the catalog which shards have applied their stream's latest settings. The catalog waits for these reports
/// before it gives released names and subjects to other streams. Each group leader reports its own shards.
async fn report_updated_shards(control: &Control, stream: &StreamView) -> Result<(), ProposeError> {
    if !stream.all_shards().any(|place| is_awaited(stream, place)) {
        return Ok(());
    }
    let updated = update_shards(control, stream, |place| is_awaited(stream, place)).await;
    let is_reported = |place: &&ShardPlace| {
        // Applied state is committed, so any replica could report it. Only the leader does, to avoid duplicates.
        let applied = local_revision(control, place.shard).is_some_and(|here| here >= stream.awaited);
        let group = control.local.groups.get(place.group);
        applied && is_awaited(stream, place) && group.is_some_and(|group| is_leader(control, &group))
    };
    let shard_ids: Vec<u64> = stream.all_shards().filter(is_reported).map(|p| p.shard.get()).collect();
    if !shard_ids.is_empty() {
        let updated = pb::ShardsUpdated {
            stream_id: stream.id.to_string(),
            revision: stream.awaited.get(),
            shard_ids,
        };
        control
            .catalog
            .try_propose("reporting updated shards", pb::meta_command::Op::ShardsUpdated(updated))
            .await;
    }
    updated
}

/// Applies the stream's settings to the shards that this node leads.
async fn update_shards(
    control: &Control,
    stream: &StreamView,
    which: impl Fn(&ShardPlace) -> bool,
) -> Result<(), ProposeError> {
    for place in stream.all_shards() {
        let Some(here) = local_revision(control, place.shard) else {
            continue;
        };
        if here >= stream.revision || !which(place) {
            continue;
        }
        let Some(group) = control
            .local
            .groups
            .get(place.group)
            .filter(|group| is_leader(control, group))
        else {
            continue;
        };
        let update = pb::group_command::Op::UpdateShard(update_of(stream, place));
        control.local.propose_shard(&group, update).await?;
    }
    Ok(())
}

async fn delete_removed_stream(control: &Control, stream: &StreamView) -> Result<(), ProposeError> {
    if !stream.doomed {
        // A wrong or jumping clock must not end a grace period early.
        let Some(expiry) = control.local.clock.expiry() else {
            return Ok(());
        };
        if expiry.now_for_age_us(stream.grace_us) >= stream.removed_until.get() && control.catalog.leads_meta() {
            propose_forget(control, stream, false, Vec::new()).await;
        }
        // Deletion continues in a later run, once this node's copy of the catalog shows the stream as doomed, which
        // means that it can no longer be restored.
        return Ok(());
    }
    // In a cluster, the catalog leader checks that all shards are deleted.
    let mut all_dropped = control.local.peers.is_none();
    let mut left = Vec::new();
    for place in &stream.shards {
        if control.local.peers.is_none() && control.local.is_unrecoverable_here(place.group) {
            left.push(place.shard.get());
            continue;
        }
        // Keep the shard until the catalog knows that it has applied the stream's removal. A deleted shard could no
        // longer report that.
        if is_awaited(stream, place) && local_revision(control, place.shard).is_some() {
            all_dropped = false;
            continue;
        }
        if local_revision(control, place.shard).is_none() {
            continue;
        }
        let Some(group) = control
            .local
            .groups
            .get(place.group)
            .filter(|group| is_leader(control, group))
        else {
            // The group's leader deletes the shard.
            all_dropped = false;
            continue;
        };
        control
            .local
            .propose_shard(
                &group,
                pb::group_command::Op::RemoveShard(pb::RemoveShard {
                    shard_id: place.shard.get(),
                }),
            )
            .await?;
    }
    if all_dropped {
        propose_forget(control, stream, true, left).await;
    }
    Ok(())
}

async fn propose_forget(control: &Control, stream: &StreamView, dropped: bool, left_shards: Vec<u64>) {
    let outcome = control
        .catalog
        .propose_meta(
            String::new(),
            pb::meta_command::Op::ForgetStream(pb::ForgetStream {
                stream_id: stream.id.to_string(),
                dropped,
                left_shards,
            }),
        )
        .await;
    if let Err(e) = outcome {
        tracing::warn!(stream = %stream.spec.name, error = %e, "cannot delete a removed stream from the catalog; retrying");
    }
}

/// Deletes shards whose stream was deleted from the catalog while their group was unavailable.
async fn delete_orphaned_shards(control: &Control) {
    for group in control
        .local
        .groups
        .all()
        .into_iter()
        .filter(|group| is_leader(control, group))
    {
        let record = control.local.view.group_record(group.id);
        let forgotten = record.iter().flat_map(|record| &record.forgotten_shards);
        let forgotten = forgotten.filter(|shard| local_revision(control, ShardId::new(**shard)).is_some());
        for shard_id in forgotten.copied() {
            let remove = pb::group_command::Op::RemoveShard(pb::RemoveShard { shard_id });
            if let Err(error) = control.local.propose_shard(&group, remove).await {
                tracing::debug!(group = %group.id, %error, "cannot delete the shard of a deleted stream; retrying");
            }
        }
    }
}

/// Returns true if this node leads the group with a live quorum. Always true on a standalone node.
fn is_leader(control: &Control, group: &Group) -> bool {
    control.local.peers.is_none() || group.has_quorum(QUORUM_TIMEOUT)
}

/// Stops replicas that were removed from their groups, deletes their data, and reports the deletion to the catalog. The
/// node can then receive a new replica of the same group.
///
/// Data is deleted only if the replica has a tombstone, or if the group's leader confirms that a majority of the listed
/// voters is up to date without it.
async fn delete_removed_replicas(control: &Control) -> Progress {
    let (mut cleared, mut done) = (0, Progress::Idle);
    for (group, owner) in control.local.groups.stored_replicas() {
        if cleared == CLEARED_PER_ROUND_MAX {
            done = Progress::Pending;
            break;
        }
        if group == GroupId::META || !is_removed(control, group, owner) {
            continue;
        }
        // The membership change that removes the replica may have been aborted since this node last saw the catalog. In
        // that case the replica stays.
        let is_still_member = owner.is_some_and(|owner| is_member(&control.local, group, owner));
        if is_still_member && (control.catalog.barrier().await.is_err() || !is_removed(control, group, owner)) {
            continue;
        }
        // Without a tombstone, keep the replica until a majority of the other voters is caught up, because it may hold
        // entries that they are missing.
        if let Some(owner) = owner.filter(|owner| !has_tombstone(control, group, *owner))
            && !control.catalog.liveness.has_majority_without(group, owner).await
        {
            tracing::debug!(%group, %owner, "keeping a removed replica until a majority of the others has caught up");
            continue;
        }
        if may_be_last_copy(&control.local, group) {
            tracing::debug!(%group, "keeping a removed replica until another one is online");
            continue;
        }
        // The other replicas may be damaged too, without having noticed yet.
        if control.local.groups.damage_found() > 0 && owner.is_some_and(|owner| !has_tombstone(control, group, owner)) {
            let (integrity, node) = (control.integrity(), control.local.facts.node);
            if !integrity
                .unverified_elsewhere(node, [group.get()].into())
                .await
                .is_empty()
            {
                tracing::debug!(%group, "keeping a removed replica until another one has been verified");
                continue;
            }
        }
        let replica = owner.map(ReplicaId::get);
        match control.local.groups.delete_replica(group).await {
            Ok(()) => {
                cleared += 1;
                tracing::info!(%group, replica, "deleted the data of a removed replica");
            }
            Err(error) => tracing::warn!(%group, replica, %error, "cannot delete the data of a removed replica yet"),
        }
    }
    let left = control.local.groups.stored_replicas();
    for record in control.local.view.group_records() {
        let group = GroupId::new(record.group_id);
        for gone in record.removed.iter().filter(|replica| is_local(control, replica)) {
            let of_it = |owner: &Option<ReplicaId>| owner.is_none_or(|owner| owner.get() == gone.replica_id);
            if !left.iter().any(|(id, owner)| *id == group && of_it(owner)) {
                let op = pb::meta_command::Op::ReplicaGone(pb::ReplicaGone {
                    group_id: record.group_id,
                    replica_id: gone.replica_id,
                });
                control.catalog.try_propose("reporting a deleted replica", op).await;
            }
        }
    }
    done
}

/// Cleans up shards that were sealed (closed for writes) to move to another Raft group. Deletes the shards that no
/// local group will take over, and marks the shards whose move was aborted. A group cannot send a snapshot until this
/// is done for all its sealed shards.
///
/// If `among` is set, only the streams in that set are checked.
async fn resolve_sealed_shards(control: &Control, among: Option<&BTreeSet<StreamId>>) {
    let directory = control.local.groups.directory();
    let left = |handle: &ShardHandle| {
        let target = handle.target();
        target.is_some_and(|target| is_moved_or_deleted(control, handle.shard, handle.group(), target))
    };
    let handles = match among {
        None => directory.all(),
        Some(streams) => {
            let streams = streams.iter().filter_map(|id| control.local.view.stream_by_id(*id));
            streams
                .flat_map(|stream| {
                    stream
                        .shards
                        .iter()
                        .filter_map(|p| directory.get(p.shard))
                        .collect::<Vec<_>>()
                })
                .collect()
        }
    };
    // Find the shards whose move was aborted but whose unseal this replica has not applied. They cannot wait for it:
    // the leader that committed the unseal may have failed, and the next leader may need to send a snapshot before it
    // can commit anything.
    let stays = |handle: &ShardHandle| {
        let (view, group) = (&control.local.view, handle.group());
        handle.target().is_some()
            && !view.moves_of(group).iter().any(|on| on.shard == handle.shard)
            && view.owner_of(handle.shard) == Some(group)
    };
    let found: Vec<_> = handles.into_iter().filter(|at| left(at) || stays(at)).collect();
    // Run a read barrier first, because these decisions must never be based on a stale copy of the catalog.
    if found.is_empty() || control.catalog.barrier().await.is_err() {
        return;
    }
    // Read the cluster record before checking each shard again. If a shard has no move after that read, all of its
    // moves with an id below `next_move_id` have ended. Skip moves that a rescue dropped from the catalog, because
    // their target group may have adopted the shard.
    if let Some(cluster) = control.local.view.cluster() {
        let is_known = |handle: &ShardHandle| handle.target().is_some_and(|to| !cluster.may_have_moved(to.get()));
        let staying = found.iter().filter(|handle| is_known(handle) && stays(handle));
        staying.for_each(|handle| handle.mark_move_aborted(cluster.next_move_id.saturating_sub(1)));
    }
    for handle in found.iter().filter(|handle| left(handle)) {
        let (shard, group) = (handle.shard, handle.group());
        match control.local.groups.drop_sealed(group, shard).await {
            Ok(()) => {
                tracing::info!(%shard, %group, "the shard has moved to other nodes; deleted the local sealed copy")
            }
            Err(error) => {
                tracing::warn!(%shard, %group, %error, "cannot delete the local sealed copy of the shard yet")
            }
        }
    }
}

/// Returns true if a local shard that was closed for a move to `target` now lives only on other nodes, or was
/// permanently deleted. A dedicated target gets a tombstone when the shard's stream is deleted. A pooled target proves
/// that no rescue has forgotten the stream, but its local replica may still have to replay the adoption.
fn is_moved_or_deleted(control: &Control, shard: ShardId, group: GroupId, target: GroupId) -> bool {
    let view = &control.local.view;
    let is_deleted = |cluster: pb::ClusterRecord| {
        let is_assigned = shard.get() < cluster.next_shard_id && !cluster.is_skipped(shard.get(), |ids| ids.shard_id);
        let has_tombstone = cluster.tombstones.is_none() || cluster.has_deleted_group(target);
        let applied = control.local.groups.state().applied_index(target).unwrap_or_default();
        let is_past = |record: Arc<pb::GroupRecord>| {
            record.pooled
                && (applied.get() >= record.log_floor
                    || !record.replicas.iter().any(|replica| is_local(control, replica)))
        };
        (is_assigned && (has_tombstone || view.group_record(target).is_some_and(is_past)))
            || cluster.dropped_shards().any(|dropped| dropped == (shard, group))
    };
    match view.owner_of(shard) {
        None => view.cluster().is_some_and(is_deleted),
        Some(owner) => {
            let here = |record: Arc<pb::GroupRecord>| record.replicas.iter().any(|replica| is_local(control, replica));
            owner != group
                && !view.moves_of(group).iter().any(|on| on.shard == shard)
                && !view.group_record(owner).is_some_and(here)
                && control.local.groups.get(owner).is_none()
        }
    }
}

fn is_local(control: &Control, replica: &pb::ReplicaRecord) -> bool {
    replica.node_id == control.local.facts.node.get()
}

/// Returns true if this node's copy of the catalog shows that the replica was removed from its group.
///
/// A group that the catalog does not list needs a tombstone. In a listed group, a replica counts as removed if its id
/// has been assigned but is not a member. That alone never permits a deletion; see [`has_tombstone`].
fn is_removed(control: &Control, group: GroupId, owner: Option<ReplicaId>) -> bool {
    // This is the common case, and it needs no copy of the cluster record.
    if let Some(owner) = owner.filter(|owner| is_member(&control.local, group, *owner)) {
        let record = control.local.view.group_record(group);
        return record.is_some_and(|record| is_being_replaced_locally(control, &record, owner));
    }
    let Some(cluster) = control.local.view.cluster() else {
        return false;
    };
    let Some(record) = control.local.view.group_record(group) else {
        return cluster.has_deleted_group(group) && !control.local.holds_forgotten(group);
    };
    match owner {
        // The replica has failed permanently and is being replaced on this node.
        Some(owner) if is_being_replaced_locally(control, &record, owner) => true,
        Some(owner) if owner.get() >= cluster.next_replica_id || is_member(&control.local, group, owner) => false,
        // After a rescue has rolled the catalog back, the replica may belong to a forgotten group that had the same id.
        // Keep such a replica unless the catalog lists it as removed.
        Some(owner) => record.has_removed(owner, control.local.facts.node) || !control.local.holds_forgotten(group),
        // Older versions quarantined a replica's data without recording its replica id, but only if the replica had
        // been removed.
        None => control.local.groups.is_quarantined(group),
    }
}

/// Returns true if the catalog explicitly records that the local replica's data must be deleted. A record does not count
/// if a rescue may have lost a later change of the group.
fn has_tombstone(control: &Control, group: GroupId, owner: ReplicaId) -> bool {
    let local = &control.local;
    let is_recorded = match local.view.group_record(group) {
        Some(record) => record.has_removed(owner, local.facts.node),
        None => local.view.cluster().is_some_and(|it| it.has_deleted_group(group)),
    };
    is_recorded && !local.is_forgotten_replica(group, owner)
}

/// Returns true if the group has shards, but none of the nodes with its replicas is connected.
fn may_be_last_copy(local: &LocalNode, group: GroupId) -> bool {
    let (Some(record), Some(peers)) = (local.view.group_record(group), &local.peers) else {
        return false;
    };
    let links = peers.links();
    let is_connected = |node| node == local.facts.node || links.iter().any(|link| link.node == node && link.up);
    if record
        .replicas
        .iter()
        .any(|replica| is_connected(NodeId::new(replica.node_id)))
    {
        return false;
    }
    let has_shard = |stream: &Arc<StreamView>| !stream.doomed && stream.shards.iter().any(|place| place.group == group);
    local.view.all_streams().iter().any(has_shard)
}

pub(super) fn is_member(local: &LocalNode, group: GroupId, replica: ReplicaId) -> bool {
    let place = local.view.group(group);
    place.is_some_and(|place| place.replicas.iter().any(|(id, _)| *id == replica))
}

/// Returns true if a permanently failed local replica is being replaced by a new replica on this node.
fn is_being_replaced_locally(control: &Control, record: &pb::GroupRecord, owner: ReplicaId) -> bool {
    let faulty = control
        .local
        .groups
        .needs_replacement(GroupId::new(record.group_id), owner);
    let Some(change) = record
        .change
        .as_ref()
        .filter(|change| change.remove.contains(&owner.get()))
    else {
        return false;
    };
    let here = |id: &u64| {
        record
            .replicas
            .iter()
            .any(|r| r.replica_id == *id && is_local(control, r))
    };
    faulty && change.add.iter().any(here)
}

/// Purges each group's Raft log up to the last entry that moved a shard into or out of the group. Otherwise a new
/// replica could replay such an entry and overwrite the shard's state in the other group of the move.
async fn purge_to_floors(control: &Control) {
    for group in control.local.groups.all() {
        if let Some(record) = control.local.view.group_record(group.id) {
            group.set_floor(LogIndex::new(record.log_floor));
        }
    }
    control.local.groups.purge_to_floors().await;
}

/// Raises the quarantine alarm for shards that belong to no stream. Such shards are never deleted automatically.
///
/// Returns true if the result is valid until the catalog or the shard layout changes.
fn report_unknown_shards(control: &Control) -> bool {
    // With a stale copy of the catalog, new shards would appear to be unknown.
    if control.local.peers.is_some() && !control.catalog.leads_meta() && !control.catalog.follows_meta() {
        return false;
    }
    let here = control.local.groups.directory().all();
    let mut unknown = control
        .local
        .view
        .unknown_shards(here.iter().map(|handle| handle.shard));
    if !unknown.is_empty() {
        // Shards of deleted streams are cleaned up when their groups have a leader again.
        let groups = control.local.view.groups();
        let records = groups
            .iter()
            .filter_map(|place| control.local.view.group_record(place.group));
        let forgotten: Vec<u64> = records.flat_map(|record| record.forgotten_shards.clone()).collect();
        unknown.retain(|shard| !forgotten.contains(&shard.get()));
    }
    // Groups missing from the catalog are not running, so their shards must be read from disk.
    let reads_disk = control.local.may_have_stopped_shards();
    let stored = if reads_disk {
        control.local.quarantined_shards().unwrap_or_default()
    } else {
        Vec::new()
    };
    let unknown: BTreeSet<ShardId> = unknown
        .into_iter()
        .chain(stored.iter().map(|shard| ShardId::new(shard.shard_id)))
        .collect();
    if unknown.is_empty() {
        control.local.alarms.clear(crate::base::alarms::AlarmKind::Quarantine);
    } else {
        control.local.alarms.raise(
            crate::base::alarms::AlarmKind::Quarantine,
            format!(
                "shards that belong to no stream are quarantined: {}; see `mainstem quarantine ls`",
                unknown.iter().map(ShardId::to_string).collect::<Vec<_>>().join(", ")
            ),
        );
    }
    !reads_disk
}
