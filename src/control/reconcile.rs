//! Brings this node in line with the catalog: runs its groups, creates shards and applies their stream's settings,
//! activates streams whose shards are in place, and drops removed ones when their grace period ends. After a change it
//! looks at the changed streams and at those with steps pending, and from time to time at all of them. An interruption
//! loses nothing: every step is idempotent, and is found again.

mod create;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use self::create::{Terms, create};
use super::Control;
use super::meta::QUORUM_AGE;
use super::view::{ShardPlace, StreamView};
use crate::machine::meta::{epoch_mark, takes_messages};
use crate::model::{GroupId, LogIndex, ReplicaId, Revision, ShardId, StreamId};
use crate::raft::{Group, ProposeError, ShardHandle};
use crate::wire::spec::shard_config;
use crate::wire::{internal as pb, v1};

/// The longest pause without a change, for grace periods that end and steps that failed.
const AT_LEAST_EVERY: Duration = Duration::from_secs(1);
/// The pause while streams wait for a leader here that has no answer from a quorum yet.
const SOON: Duration = Duration::from_millis(5);

/// The most replicas that one round deletes. Each takes several disk syncs, and new streams wait for the round.
const CLEARED_PER_ROUND_MAX: usize = 16;

/// Looking at all streams may take this fraction of the time: with 10,000 of them that is once a second.
const FULL_LOOK_SHARE: u32 = 100;

/// The streams that have to be looked at.
struct Open {
    streams: BTreeSet<StreamId>,
    /// When all streams are looked at next.
    all_at: Instant,
    terms: Terms,
}

impl Open {
    /// True: look at all streams this time.
    fn gather(&mut self, control: &Control) -> bool {
        self.streams.append(&mut control.view.take_touched());
        let all = Instant::now() >= self.all_at;
        if all {
            self.streams = control.view.all_streams().iter().map(|stream| stream.id).collect();
        }
        all
    }

    fn looked_at_all(&mut self, took: Duration) {
        self.all_at = Instant::now() + (took * FULL_LOOK_SHARE).max(AT_LEAST_EVERY);
    }
}

/// Whether a stream's pending steps are done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Done {
    /// Done; or the rest is for other nodes, or is found by the regular look.
    Enough,
    /// It can be done in a moment.
    NotYet,
}

pub(super) async fn run(control: Arc<Control>, token: CancellationToken) {
    let mut changes = control.view.watch();
    let mut events = control.groups.events();
    let mut open = Open {
        streams: BTreeSet::new(),
        all_at: Instant::now(),
        terms: Terms::default(),
    };
    loop {
        changes.borrow_and_update();
        // Every step is found again, so a stopping node need not wait for any.
        let pause = match token.run_until_cancelled(round(&control, &mut open)).await {
            None => return,
            Some(Ok(Done::Enough)) => AT_LEAST_EVERY,
            Some(Ok(Done::NotYet)) => SOON,
            Some(Err(e)) => {
                tracing::warn!(error = %e, "reconciling stopped short; it is tried again");
                AT_LEAST_EVERY
            }
        };
        tokio::select! {
            () = token.cancelled() => return,
            _ = changes.changed() => {}
            // A new leader has steps of its own. The regular look makes up for missed events.
            _ = events.recv() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

async fn round(control: &Control, open: &mut Open) -> Result<Done, ProposeError> {
    let begun = Instant::now();
    let all = open.gather(control);
    open.terms.begin_round(control, all);
    control.keep_meta().await;
    let mut done = clear_out(control).await;
    if control.peers.is_some() {
        drop_left(control, (!all).then_some(&open.streams)).await;
    }
    control.start_groups(false).await?;
    drop_forgotten(control).await;
    if control.peers.is_some() {
        purge_to_floors(control).await;
    }
    for id in open.streams.clone() {
        let Some(stream) = control.view.stream_by_id(id) else {
            open.streams.remove(&id);
            continue;
        };
        let looked = match stream.state {
            v1::StreamState::Creating => create(control, &stream, &mut open.terms).await.map(|created| {
                if created == Done::NotYet {
                    done = created;
                }
            }),
            v1::StreamState::Active => update(control, &stream).await,
            v1::StreamState::Removed => forget(control, &stream).await,
            v1::StreamState::Unspecified => Ok(()),
        };
        let looked = looked.and(tell_updated(control, &stream).await);
        if let Err(error) = looked {
            // Leaders change: the group's next leader finds the step again. A group that has ended holds up only its
            // own streams.
            tracing::debug!(stream = %stream.spec.name, %error, "not done; it is looked at again");
        }
        if is_settled(control, &stream) {
            open.streams.remove(&id);
        }
    }
    if all {
        quarantine(control);
        open.looked_at_all(begun.elapsed());
    }
    Ok(done)
}

/// Whether a stream has no step pending, as far as this node can see. That holds until its record changes, or until a
/// replica with older settings comes to this node, which the next look at all streams finds.
fn is_settled(control: &Control, stream: &StreamView) -> bool {
    let is_up_to_date =
        |place: &ShardPlace| revision_here(control, place.shard).is_none_or(|here| here >= stream.revision);
    stream.state == v1::StreamState::Active
        && stream.shards.iter().all(is_up_to_date)
        && !stream.shards.iter().any(|place| is_awaited(stream, place))
}

/// Whether other streams wait until a shard has applied its stream's current settings.
fn is_awaited(stream: &StreamView, place: &ShardPlace) -> bool {
    place.updated < stream.awaited
}

fn config_of(stream: &StreamView, place: &ShardPlace) -> pb::ShardConfig {
    let publish_revision = stream.publish_revision.get();
    pb::ShardConfig {
        closed: stream.state == v1::StreamState::Removed && publish_revision > 0,
        publish_revision,
        follows: !takes_messages(stream.copy.as_ref()),
        epoch_mark: epoch_mark(stream.copy.as_ref()),
        ..shard_config(&stream.spec, &stream.id.to_string(), stream.epoch.get(), place.index)
    }
}

fn revision_here(control: &Control, shard: ShardId) -> Option<Revision> {
    control.groups.directory().get(shard).map(|s| s.positions().revision)
}

async fn update(control: &Control, stream: &StreamView) -> Result<(), ProposeError> {
    update_shards(control, stream, |_| true).await
}

/// Reports to the catalog the shards that have applied what other streams wait for. Each group's leader reports its
/// own.
async fn tell_updated(control: &Control, stream: &StreamView) -> Result<(), ProposeError> {
    if !stream.shards.iter().any(|place| is_awaited(stream, place)) {
        return Ok(());
    }
    let updated = update_shards(control, stream, |place| is_awaited(stream, place)).await;
    let is_reported = |place: &&ShardPlace| {
        // What a replica here has applied is committed, so any replica could report it; to avoid duplicates only the
        // leader does.
        let applied = revision_here(control, place.shard).is_some_and(|here| here >= stream.awaited);
        let group = control.groups.get(place.group);
        applied && is_awaited(stream, place) && group.is_some_and(|group| is_ours(control, &group))
    };
    let shard_ids: Vec<u64> = stream
        .shards
        .iter()
        .filter(is_reported)
        .map(|p| p.shard.get())
        .collect();
    if !shard_ids.is_empty() {
        let updated = pb::ShardsUpdated {
            stream_id: stream.id.to_string(),
            revision: stream.awaited.get(),
            shard_ids,
        };
        control
            .try_propose(
                "shards that are up to date",
                pb::meta_command::Op::ShardsUpdated(updated),
            )
            .await;
    }
    updated
}

/// Applies the stream's settings to those of its shards that are led here.
async fn update_shards(
    control: &Control,
    stream: &StreamView,
    which: impl Fn(&ShardPlace) -> bool,
) -> Result<(), ProposeError> {
    for place in &stream.shards {
        let Some(here) = revision_here(control, place.shard) else {
            continue;
        };
        if here >= stream.revision || !which(place) {
            continue;
        }
        let Some(group) = control.groups.get(place.group).filter(|group| is_ours(control, group)) else {
            continue;
        };
        control
            .propose_shard(
                &group,
                pb::group_command::Op::UpdateShard(pb::UpdateShard {
                    shard_id: place.shard.get(),
                    config: Some(config_of(stream, place)),
                    revision: stream.revision.get(),
                    rescued_revision: stream.rescued_revision,
                }),
            )
            .await?;
    }
    Ok(())
}

async fn forget(control: &Control, stream: &StreamView) -> Result<(), ProposeError> {
    if !stream.doomed {
        // A clock that jumped, or is wrong, must not end a grace period early.
        let Some(expiry) = control.clock.expiry() else {
            return Ok(());
        };
        if expiry.of_age_us(stream.grace_us) >= stream.removed_until.get() && control.leads_meta() {
            propose_forget(control, stream, false, Vec::new()).await;
        }
        // The rest follows when the view shows the stream as doomed: from then on it cannot be brought back.
        return Ok(());
    }
    // With peers, the meta group's leader collects the state of all shards.
    let mut all_dropped = control.peers.is_none();
    let mut left = Vec::new();
    for place in &stream.shards {
        if control.peers.is_none() && control.is_unrecoverable_here(place.group) {
            left.push(place.shard.get());
            continue;
        }
        // A dropped shard could no longer report that it accepts nothing more.
        if is_awaited(stream, place) && revision_here(control, place.shard).is_some() {
            all_dropped = false;
            continue;
        }
        if revision_here(control, place.shard).is_none() {
            continue;
        }
        let Some(group) = control.groups.get(place.group).filter(|group| is_ours(control, group)) else {
            // The group's leader drops it.
            all_dropped = false;
            continue;
        };
        control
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
        tracing::warn!(stream = %stream.spec.name, error = %e, "a removed stream could not be forgotten; it is tried again");
    }
}

/// Removes shards that were forgotten while their group could not drop them.
async fn drop_forgotten(control: &Control) {
    for group in control.groups.all().into_iter().filter(|group| is_ours(control, group)) {
        let record = control.view.group_record(group.id);
        let forgotten = record.iter().flat_map(|record| &record.forgotten_shards);
        let forgotten = forgotten.filter(|shard| revision_here(control, ShardId::new(**shard)).is_some());
        for shard_id in forgotten.copied() {
            let remove = pb::group_command::Op::RemoveShard(pb::RemoveShard { shard_id });
            if let Err(error) = control.propose_shard(&group, remove).await {
                tracing::debug!(group = %group.id, %error, "a forgotten shard is not removed; it is tried again");
            }
        }
    }
}

/// Whether this node proposes for the group: a node without peers always does.
fn is_ours(control: &Control, group: &Group) -> bool {
    control.peers.is_none() || group.leads_quorum(QUORUM_AGE)
}

/// Stops replicas that were removed from their groups and deletes their data, then reports it to the catalog, after
/// which the node may get another replica of the group. This needs a statement of the catalog that the replica was
/// removed; a replica that the catalog merely does not know is left alone.
async fn clear_out(control: &Control) -> Done {
    let (mut cleared, mut done) = (0, Done::Enough);
    for (group, owner) in control.groups.left_here() {
        if cleared == CLEARED_PER_ROUND_MAX {
            done = Done::NotYet;
            break;
        }
        if group == GroupId::META || !is_removed(control, group, owner) {
            continue;
        }
        // The change that removes it may have been given up since: then the replica stays.
        let is_yet_to_go = owner.is_some_and(|owner| is_member(control, group, owner));
        if is_yet_to_go && (control.barrier().await.is_err() || !is_removed(control, group, owner)) {
            continue;
        }
        // It may have run again since the change was decided, and have what the others lack.
        if let Some(owner) = owner.filter(|owner| is_yet_to_go || control.is_forgotten_replica(group, *owner))
            && !control.has_majority_without(group, owner).await
        {
            tracing::debug!(%group, %owner, "a replica that is to go stays until a majority has everything without it");
            continue;
        }
        let replica = owner.map(ReplicaId::get);
        match control.groups.clear_out(group).await {
            Ok(()) => {
                cleared += 1;
                tracing::info!(%group, replica, "what a removed replica had left here is removed");
            }
            Err(error) => tracing::warn!(%group, replica, %error, "what a removed replica has left is not removed yet"),
        }
    }
    let left = control.groups.left_here();
    for record in control.view.group_records() {
        let group = GroupId::new(record.group_id);
        for gone in record.removed.iter().filter(|replica| is_here(control, replica)) {
            let of_it = |owner: &Option<ReplicaId>| owner.is_none_or(|owner| owner.get() == gone.replica_id);
            if !left.iter().any(|(id, owner)| *id == group && of_it(owner)) {
                let op = pb::meta_command::Op::ReplicaGone(pb::ReplicaGone {
                    group_id: record.group_id,
                    replica_id: gone.replica_id,
                });
                control.try_propose("a replica that is gone", op).await;
            }
        }
    }
    done
}

/// Removes sealed shards that no group on this node will adopt, and notes those that stay: a group cannot send its state otherwise.
/// `among` restricts it to these streams.
async fn drop_left(control: &Control, among: Option<&BTreeSet<StreamId>>) {
    let directory = control.groups.directory();
    let left = |handle: &ShardHandle| handle.target().is_some() && is_left(control, handle.shard, handle.group());
    let handles = match among {
        None => directory.all(),
        Some(streams) => {
            let streams = streams.iter().filter_map(|id| control.view.stream_by_id(*id));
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
    // The leader that had the unseal committed may be gone, and the next one may need to send a snapshot to commit anything.
    let stays = |handle: &ShardHandle| {
        let (view, group) = (&control.view, handle.group());
        handle.target().is_some()
            && !view.moves_of(group).iter().any(|on| on.shard == handle.shard)
            && view.owner_of(handle.shard) == Some(group)
    };
    let found: Vec<_> = handles.into_iter().filter(|at| left(at) || stays(at)).collect();
    // A view that is behind must not decide this.
    if found.is_empty() || control.barrier().await.is_err() {
        return;
    }
    // Read first: these moves are over if the shard has none after that. One that a rescue has forgotten may have been adopted.
    if let Some(cluster) = control.view.cluster() {
        let is_known = |handle: &ShardHandle| handle.target().is_some_and(|to| !cluster.may_have_moved(to.get()));
        let staying = found.iter().filter(|handle| is_known(handle) && stays(handle));
        staying.for_each(|handle| handle.give_up(cluster.next_move_id.saturating_sub(1)));
    }
    for handle in found.iter().filter(|handle| left(handle)) {
        let (shard, group) = (handle.shard, handle.group());
        match control.groups.drop_sealed(group, shard).await {
            Ok(()) => {
                tracing::info!(%shard, %group, "the shard has gone on to other nodes; what was sealed here is removed")
            }
            Err(error) => tracing::warn!(%shard, %group, %error, "what was sealed here is not removed yet"),
        }
    }
}

/// Whether a shard that is sealed in a group here was adopted elsewhere, or removed for good. Ids are assigned once, in
/// ascending order.
fn is_left(control: &Control, shard: ShardId, group: GroupId) -> bool {
    let view = &control.view;
    let given = |cluster: pb::ClusterRecord| {
        shard.get() < cluster.next_shard_id && !cluster.is_skipped(shard.get(), |ids| ids.shard_id)
    };
    match view.owner_of(shard) {
        None => view.cluster().is_some_and(given),
        Some(owner) => {
            let here = |record: Arc<pb::GroupRecord>| record.replicas.iter().any(|replica| is_here(control, replica));
            owner != group
                && !view.moves_of(group).iter().any(|on| on.shard == shard)
                && !view.group_record(owner).is_some_and(here)
                && control.groups.get(owner).is_none()
        }
    }
}

fn is_here(control: &Control, replica: &pb::ReplicaRecord) -> bool {
    replica.node_id == control.facts.node.get()
}

/// Whether the catalog, as far as this node knows it, says that this replica of a group was removed. Ids are assigned
/// once, in ascending order: a replica whose id is below the next one to be assigned, and which is not in the group's
/// record, existed before.
fn is_removed(control: &Control, group: GroupId, owner: Option<ReplicaId>) -> bool {
    let Some(cluster) = control.view.cluster() else {
        return false;
    };
    let Some(record) = control.view.group_record(group) else {
        return group.get() < cluster.next_group_id && !control.holds_forgotten(group);
    };
    match owner {
        // It cannot go on, and its successor is placed on this node.
        Some(owner) if is_succeeded(control, &record, owner) => true,
        Some(owner) if owner.get() >= cluster.next_replica_id || is_member(control, group, owner) => false,
        // After a rescue, it may be of a forgotten group that had the same id.
        Some(owner) => {
            record
                .removed
                .iter()
                .any(|gone| gone.replica_id == owner.get() && is_here(control, gone))
                || !control.holds_forgotten(group)
        }
        // Set aside by a version that did not record the owner, and that set aside only removed replicas.
        None => control.groups.is_aside(group),
    }
}

pub(super) fn is_member(control: &Control, group: GroupId, replica: ReplicaId) -> bool {
    let place = control.view.group(group);
    place.is_some_and(|place| place.replicas.iter().any(|(id, _)| *id == replica))
}

/// Whether a replica here that cannot go on is being replaced by another one on this node.
fn is_succeeded(control: &Control, record: &pb::GroupRecord, owner: ReplicaId) -> bool {
    let faulty = control.groups.never_runs(GroupId::new(record.group_id), owner);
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
            .any(|r| r.replica_id == *id && is_here(control, r))
    };
    faulty && change.add.iter().any(here)
}

/// Purges the logs of groups that sealed or adopted shards up to those entries, so that no new replica starts from
/// them.
async fn purge_to_floors(control: &Control) {
    for group in control.groups.all() {
        if let Some(record) = control.view.group_record(group.id) {
            group.set_floor(LogIndex::new(record.log_floor));
        }
    }
    control.groups.purge_to_floors().await;
}

/// Shards that belong to no stream are reported, never removed.
fn quarantine(control: &Control) {
    // A view that is behind would take new shards for unknown ones.
    if control.peers.is_some() && !control.leads_meta() && !control.follows_meta() {
        return;
    }
    let here = control.groups.directory().all();
    let mut unknown = control.view.unknown_of(here.iter().map(|handle| handle.shard));
    if !unknown.is_empty() {
        // Those that were forgotten go when their groups are led again.
        let groups = control.view.groups();
        let records = groups.iter().filter_map(|place| control.view.group_record(place.group));
        let forgotten: Vec<u64> = records.flat_map(|record| record.forgotten_shards.clone()).collect();
        unknown.retain(|shard| !forgotten.contains(&shard.get()));
    }
    // Groups that the catalog does not list do not run.
    let forgotten = control.forgotten_shards().unwrap_or_default();
    let unknown: BTreeSet<ShardId> = unknown
        .into_iter()
        .chain(forgotten.into_iter().map(|(shard, _)| shard))
        .chain(control.shards_of_forgotten_replicas().unwrap_or_default())
        .collect();
    if unknown.is_empty() {
        control.alarms.clear(crate::base::alarms::AlarmKind::Quarantine);
    } else {
        control.alarms.raise(
            crate::base::alarms::AlarmKind::Quarantine,
            format!(
                "shards that no stream names are kept aside: {}",
                unknown.iter().map(ShardId::to_string).collect::<Vec<_>>().join(", ")
            ),
        );
    }
}
