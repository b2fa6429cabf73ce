//! Implements openraft's state machine on top of the pure state machines in [`machine`].
//!
//! Each log entry results in one atomic write to the state database, which includes the entry's log ID. That database
//! has no WAL, so after a crash it is behind the log and openraft replays the difference. Replay is deterministic,
//! because the writes depend only on the entries and the group's own state.

mod builder;
pub(super) mod catalog;
pub(super) mod load;
pub(crate) mod observer;
mod recording;
pub(super) mod resolution;
pub(super) mod snapshot;
pub(super) mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::builder::Builder;
use super::codec;
use super::group::digests::LatestDigests;
use super::log::GroupLog;
use super::log::purge::PurgeHold;
use super::shard::{Positions, RecentBudget, ShardDirectory, ShardHandle};
use super::types::{Applied, LogId, Mainstem, StoredMembership};
use crate::base::blocking::{TimeSlice, run_blocking, runs_in_place};
use crate::base::metric_names as names;
use crate::machine::{self, GroupOutcome, ShardMachine};
use crate::model::{GroupId, LogIndex, ShardId, Term};
use crate::storage::{BatchId, StateBatch, StateDb, StorageError};
use crate::wire::internal as pb;
use catalog::{CatalogPublisher, changes};
use recording::{EntryChanges, RecordingSink, shard_of};
use snapshot::{Content, GroupSnapshot, PinnedView};
use unreadable::Containment;

type SnapshotMeta = SnapshotMetaOf<Mainstem>;
type Snapshot = SnapshotOf<Mainstem, GroupSnapshot>;

fn io_error(e: StorageError) -> io::Error {
    io::Error::other(e)
}

async fn flush(state: &StateDb) -> io::Result<()> {
    let state = state.clone();
    run_blocking(move || state.flush())
        .await
        .map_err(io::Error::other)?
        .map_err(io_error)
}

/// Writes of at least this size may be slow or wait for a flush, so they must not block the thread's other tasks.
const BLOCKING_BYTES: usize = 64 << 10;

fn write(state: &StateDb, batch: StateBatch) -> io::Result<()> {
    if (batch.bytes() < BLOCKING_BYTES && !state.may_stall()) || runs_in_place() {
        state.write(batch)
    } else {
        tokio::task::block_in_place(|| state.write(batch))
    }
    .map_err(io_error)
}

fn machine_error(group: GroupId, id: &LogId, e: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{group}: entry {id}: {e}"))
}

/// Polling interval of a replica that waits for another group to release a moving shard.
const SEAL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Node-wide resources shared by all groups.
#[derive(Clone)]
pub struct GroupContext {
    pub state: StateDb,
    pub directory: Arc<ShardDirectory>,
    pub recent: Arc<RecentBudget>,
    /// Used only by the catalog group.
    pub catalog: Arc<CatalogPublisher>,
    /// Notified when a local replica releases a moving shard or installs a snapshot. The shard's new group may be
    /// waiting for either.
    pub seals: Arc<Notify>,
    /// Cancelled to interrupt a state machine that is waiting, so that the wait does not outlive its replica.
    pub token: CancellationToken,
}

/// The applied state of one group on this node.
pub struct GroupStateMachine {
    group: GroupId,
    context: GroupContext,
    log: GroupLog,
    machine: machine::GroupMachine,
    /// The last log entry that is reflected in the state database. Entries up to this one are skipped during replay.
    applied: Option<LogId>,
    /// The last log entry that openraft knows to be applied. Snapshots must not go beyond this entry, or openraft would
    /// purge too much.
    known_applied: Option<LogId>,
    membership: StoredMembership,
    /// The last installed snapshot. The log starts after it.
    installed: Option<LogId>,
    /// The part of the log that must be kept for other replicas.
    hold: Arc<PurgeHold>,
    /// The snapshot up to which openraft may purge.
    snapshot: Arc<Mutex<Option<SnapshotMeta>>>,
    digests: Arc<LatestDigests>,
    pub(crate) containment: Arc<Containment>,
    pub(crate) load: Arc<crate::group::load::Load>,
    /// Whether the state is damaged, so that entries are discarded instead of applied.
    only_votes: bool,
    /// The batch that made the latest command fail.
    unreadable: Option<BatchId>,
    /// openraft applies the entries up to this one before the replica has started.
    committed_at_start: Option<LogId>,
    /// An earlier run may have applied the entries up to this one.
    logged_at_start: Option<LogId>,
    resolutions: pb::Resolutions,
    apply_duration: metrics::Histogram,
    /// Cancelled to stop the replica.
    stop: CancellationToken,
    /// Cancelled when this replica has stopped writing.
    stopped: CancellationToken,
    _stopped_guard: DropGuard,
}

impl GroupStateMachine {
    /// Loads the group's state from the state database.
    pub fn open(group: GroupId, context: GroupContext, log: GroupLog) -> io::Result<Self> {
        Self::open_as(group, context, log, false)
    }

    /// Like [`open`](Self::open). With `only_votes`, the state is neither loaded nor changed, so the log is not purged.
    pub(crate) fn open_as(group: GroupId, context: GroupContext, log: GroupLog, only_votes: bool) -> io::Result<Self> {
        let state = &context.state;
        let marker = match state.applied(group).map_err(io_error)? {
            None => codec::AppliedMarker::default(),
            Some((_, raw)) => codec::AppliedMarker::decode(&raw)?,
        };
        let (applied, membership) = (marker.applied, marker.membership);
        let machine = if !only_votes {
            load::machine(group, state, &context.directory)?
        } else if membership.nodes().count() > 1 {
            machine::GroupMachine::data(group, Vec::new())
        } else {
            return Err(io::Error::other("the only replica is damaged"));
        };
        let (stop, ended) = (context.token.child_token(), CancellationToken::new());
        if let Some(meta) = machine.meta() {
            context.catalog.publish_all(meta, applied.map_or(0, |id| id.index));
        }
        // openraft requires a snapshot if the log has been purged. At startup, everything in `state/` is durable.
        let reported = reported(applied, marker.installed, &log);
        let snapshot = log.purged().and(reported).map(|id| SnapshotMeta {
            last_log_id: Some(id),
            last_membership: members_at(reported, &membership),
        });
        let opened = Self {
            containment: Arc::default(),
            load: Arc::default(),
            only_votes,
            unreadable: None,
            committed_at_start: log.committed(),
            logged_at_start: log.last(),
            resolutions: marker.resolutions,
            group,
            context,
            log,
            machine,
            applied,
            known_applied: reported,
            membership,
            installed: marker.installed,
            hold: Arc::default(),
            snapshot: Arc::new(Mutex::new(snapshot)),
            digests: Arc::default(),
            apply_duration: metrics::histogram!(names::RAFT_APPLY_DURATION_SECONDS),
            stop,
            _stopped_guard: ended.clone().drop_guard(),
            stopped: ended,
        };
        opened.update_gate();
        opened.publish_all()?;
        // Clean up after a snapshot installation that was interrupted before it changed anything.
        opened.context.directory.end_install(group);
        Ok(opened)
    }

    /// Returns the token that stops the replica and interrupts its waits.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Returns the token that is cancelled once the replica has stopped writing.
    pub fn stopped_token(&self) -> CancellationToken {
        self.stopped.clone()
    }

    /// Returns the last installed snapshot. The log must be aligned with it before the replica starts.
    pub fn installed(&self) -> Option<LogId> {
        self.installed
    }

    /// Returns the membership as of the last applied entry.
    pub fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// Returns the tracker of log entries that other replicas need. [`Group`](crate::Group) keeps it up to date.
    pub fn hold(&self) -> Arc<PurgeHold> {
        self.hold.clone()
    }

    /// Returns the shard hashes from the latest consistency check.
    pub fn digests(&self) -> Arc<LatestDigests> {
        self.digests.clone()
    }

    /// Postpones applying the committed entries, starting with the first entry that must wait for another group. This
    /// lets the replica start before that other group does.
    pub fn defer_blocked_entries(&self) -> io::Result<()> {
        match load::first_blocked_entry(&self.log, self.applied, &self.context.state)? {
            Some(index) => self.log.forget_committed(index),
            None => Ok(()),
        }
    }

    fn reported(&self) -> Option<LogId> {
        reported(self.applied, self.installed, &self.log)
    }

    /// Reloads the group's state after a snapshot was installed, and makes the new state visible to readers.
    fn reload(&mut self) -> io::Result<()> {
        let loaded = load::machine(self.group, &self.context.state, &self.context.directory)?;
        let before = std::mem::replace(&mut self.machine, loaded);
        for shard in before.shards().map(ShardMachine::shard) {
            if self.machine.shard(shard).is_none() {
                let _applying = self.context.directory.lock(shard);
                self.retire(shard);
            }
        }
        self.publish_all()?;
        self.context.directory.end_install(self.group);
        if let Some(meta) = self.machine.meta() {
            self.context
                .catalog
                .publish_all(meta, self.applied.map_or(0, |id| id.index));
        }
        Ok(())
    }

    /// Makes every shard that this group owns in the state database visible to readers.
    fn publish_all(&self) -> io::Result<()> {
        let term = self.applied.map_or(Term::new(0), |a| Term::new(a.leader_id.term));
        for machine in self.machine.shards() {
            let shard = machine.shard();
            let _applying = self.context.directory.lock(shard);
            // Another group's replica may have taken over the shard since it was loaded.
            if self.context.state.owner_of(shard).map_err(io_error)? != Some(self.group) {
                continue;
            }
            let at = Positions::of(machine, term);
            let handle = self.handle(shard, machine, at);
            handle.clear_recent();
            handle.publish_epochs(machine.epochs());
            handle.publish_all_consumers(machine);
            handle.publish(at);
            handle.publish_source_positions(machine);
        }
        Ok(())
    }

    fn handle(&self, shard: ShardId, machine: &ShardMachine, at: Positions) -> Arc<ShardHandle> {
        let context = &self.context;
        let target = machine.seal().map(|seal| GroupId::new(seal.to_group));
        context
            .directory
            .handle(shard, (self.group, target), &context.recent, at)
    }

    /// Removes a shard from this node's [`ShardDirectory`], unless the shard has moved to another group.
    fn retire(&self, shard: ShardId) {
        let directory = &self.context.directory;
        if let Some(handle) = directory.get(shard).filter(|handle| handle.group() == self.group) {
            let mut last = handle.positions();
            last.removed = true;
            handle.clear_recent();
            handle.publish(last);
            directory.remove(shard);
        }
    }

    /// Waits until `command` can be applied. A command that takes over a moved shard must wait for the local replica of
    /// the shard's previous group.
    async fn wait_for_dependency(&self, command: &pb::GroupCommand) -> io::Result<()> {
        loop {
            let mut woken = std::pin::pin!(self.context.seals.notified());
            woken.as_mut().enable();
            let Some(group) = load::waits_for(command, &self.context.state)? else {
                return Ok(());
            };
            tokio::select! {
                () = woken => {}
                () = tokio::time::sleep(SEAL_POLL_INTERVAL) => {}
                () = self.stop.cancelled() => {
                    return Err(io::Error::other(format!("{}: stopped while waiting for {group}", self.group)));
                }
            }
        }
    }

    /// Fails if another group on this node has taken over the shard while this group can still write to it.
    fn check_ownership(&self, id: &LogId, shard: ShardId) -> io::Result<()> {
        let owner = self.context.directory.owner(shard);
        let elsewhere = owner.is_some_and(|owner| owner != self.group);
        let open = |machine: &ShardMachine| machine.seal().is_none();
        if elsewhere && self.machine.shard(shard).is_some_and(open) {
            let why = format!("{shard} belongs to another group but was not sealed in this one");
            return Err(machine_error(self.group, id, why));
        }
        Ok(())
    }

    /// Applies the commands of an entry, and writes their changes atomically with the entry's log ID. `is_new`
    /// means that this process has proposed the entry.
    fn apply_commands(
        &mut self,
        id: &LogId,
        commands: &[pb::GroupCommand],
        mut batch: StateBatch,
        is_new: bool,
    ) -> io::Result<Vec<Applied>> {
        let shards = commands.iter().map(|command| command.op.as_ref().and_then(shard_of));
        let directory = self.context.directory.clone();
        let _applying = directory.lock_all(shards.clone().flatten());
        let (mut outcomes, mut all_changes) = (Vec::with_capacity(commands.len()), Vec::with_capacity(commands.len()));
        for (command, shard) in commands.iter().zip(shards) {
            if crate::bundle::is_misplaced(&self.machine, command, commands) {
                outcomes.push(Applied::Done);
                continue;
            }
            if let Some(shard) = shard {
                self.check_ownership(id, shard)?;
            }
            let (applied, entry_changes) = directory
                .disk_reads
                .track(|| self.run_command(id, command, shard, &mut batch))?;
            outcomes.push(applied);
            entry_changes.merge_into(&mut all_changes);
        }
        let notifications = if is_new { self.observe(&all_changes) } else { Vec::new() };
        self.write_applied(id, batch)?;
        for entry_changes in all_changes {
            self.publish(entry_changes);
        }
        notifications.into_iter().for_each(|notify| notify());
        for applied in &outcomes {
            if matches!(applied, Applied::Command(GroupOutcome::Sealed { .. })) {
                self.context.seals.notify_waiters();
            }
            self.digests.record(id.index, applied);
        }
        Ok(outcomes)
    }

    fn write_applied(&mut self, id: &LogId, mut batch: StateBatch) -> io::Result<()> {
        self.applied = Some(*id);
        batch.set_applied(self.group, LogIndex::new(id.index), &self.marker());
        write(&self.context.state, batch)
    }

    fn run_command(
        &mut self,
        id: &LogId,
        command: &pb::GroupCommand,
        shard: Option<ShardId>,
        batch: &mut StateBatch,
    ) -> io::Result<(Applied, EntryChanges)> {
        let term = Term::new(id.leader_id.term);
        let mut entry_changes = EntryChanges {
            term,
            shard,
            ..EntryChanges::default()
        };
        let mut sink = RecordingSink {
            inner: batch,
            batches: &mut entry_changes.batches,
            holes: &mut entry_changes.holes,
            consumers: &mut entry_changes.consumers,
            overflow: &mut entry_changes.overflow,
        };
        let view = self.context.state.apply_view();
        let outcome = self.machine.apply(&view, &mut sink, term, command);
        self.unreadable = view.unreadable();
        let outcome = outcome.map_err(|e| machine_error(self.group, id, e))?;
        if !entry_changes.holes.is_empty() && !self.is_only_replica() {
            view.keep_previous_versions();
        }
        entry_changes.is_adopted = matches!(outcome, GroupOutcome::Adopted { .. });
        if let GroupOutcome::Meta(outcome) = &outcome
            && let Some(meta) = self.machine.meta()
        {
            entry_changes.meta = changes(meta, outcome);
        }
        Ok((Applied::Command(outcome), entry_changes))
    }

    /// Makes the changes of a log entry visible to readers, after they have been written.
    fn publish(&mut self, entry_changes: EntryChanges) {
        if let Some(shard) = entry_changes.shard {
            match self.machine.shard(shard) {
                None => self.retire(shard),
                Some(machine) => {
                    if let Some(seal) = machine.seal() {
                        // A shard that is sealed for a move no longer changes in this group, and the target group may
                        // already own its handle.
                        let handle = self.context.directory.get(shard);
                        if let Some(handle) = handle.filter(|handle| handle.group() == self.group) {
                            handle.mark_sealed(GroupId::new(seal.to_group));
                        }
                        return;
                    }
                    let mut at = Positions::of(machine, entry_changes.term);
                    let handle = self.handle(shard, machine, at);
                    // Deletions do not invalidate cached batches, because readers look up deletions separately.
                    let previous = handle.positions().last_deletion;
                    if entry_changes.holes.is_empty() {
                        at.last_deletion = previous;
                    } else {
                        handle
                            .deletions
                            .lock()
                            .record(previous, at.last_deletion, &entry_changes.holes);
                    }
                    for batch in entry_changes.batches {
                        handle.push_recent(batch);
                    }
                    handle.publish_epochs(machine.epochs());
                    if entry_changes.is_adopted {
                        handle.publish_all_consumers(machine);
                    } else {
                        handle.publish_consumers(machine, &entry_changes.consumers);
                    }
                    handle.publish(at);
                    handle.publish_source_positions(machine);
                }
            }
        }
        if let Some(meta) = self.machine.meta()
            && !entry_changes.meta.is_empty()
        {
            let at = self.applied.map_or(0, |id| id.index);
            self.context.catalog.publish_changes(meta, at, &entry_changes.meta);
        }
    }

    fn marker(&self) -> Bytes {
        codec::encode_marker(
            self.applied.as_ref(),
            &self.membership,
            self.installed.as_ref(),
            &self.resolutions,
        )
    }
}

/// Returns the applied position to report to openraft.
///
/// After a power failure the state database may be ahead of the log, and openraft would purge the log up to the applied
/// position. The position is therefore clamped to the end of the log, provided that the log's start is intact and the
/// log has been purged up to the last installed snapshot.
fn reported(applied: Option<LogId>, installed: Option<LogId>, log: &GroupLog) -> Option<LogId> {
    if log.has_intact_start() && installed <= log.purged() {
        applied.min(log.last())
    } else {
        applied
    }
}

/// Returns the membership to report, with its log ID clamped to `reported`. Otherwise openraft would treat the log's
/// entry for the same change as outdated.
fn members_at(reported: Option<LogId>, members: &StoredMembership) -> StoredMembership {
    StoredMembership::new(reported.min(*members.log_id()), members.membership().clone())
}

impl RaftStateMachine<Mainstem> for GroupStateMachine {
    type SnapshotData = GroupSnapshot;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembershipOf<Mainstem>), io::Error> {
        self.known_applied = self.reported();
        Ok((self.known_applied, members_at(self.known_applied, &self.membership)))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Mainstem>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut slice, mut bytes) = (TimeSlice::start(), 0);
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let id = entry.log_id;
            self.known_applied = Some(id);
            // Check before each entry instead of finishing a long queue. Once the replica is stopped, its data may be
            // deleted or opened by another replica.
            if self.stop.is_cancelled() {
                return Err(io::Error::other(format!(
                    "{}: stopped before {id} was applied",
                    self.group
                )));
            }
            if self.only_votes {
                self.log.set_applied(id.index);
            }
            if self.only_votes || self.applied >= Some(id) {
                if let Some(responder) = responder {
                    responder.send(vec![Applied::Done]);
                }
                continue;
            }
            if let Some(last) = self.applied.filter(|last| last.index + 1 != id.index)
                && self.log.purged().is_some_and(|purged| purged.index > last.index)
            {
                let why = format!(
                    "it does not follow the last applied entry, {last}, and the entries in between have been purged"
                );
                return Err(machine_error(self.group, &id, why));
            }
            let mut batch = self.context.state.batch();
            let applied = match entry.payload {
                EntryPayload::Blank => {
                    self.write_applied(&id, batch)?;
                    vec![Applied::Done]
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(id), membership);
                    self.write_applied(&id, batch)?;
                    vec![Applied::Done]
                }
                EntryPayload::Normal(proposal) => {
                    bytes += proposal.0.len();
                    let commands =
                        crate::bundle::unpack(proposal.0.clone()).map_err(|e| machine_error(self.group, &id, e))?;
                    for command in &commands {
                        self.log.record_feature_level(command.feature_level);
                        self.load.record_command(command);
                    }
                    if let Some(synced) = self
                        .log
                        .synced_body(id.index, proposal.0.len(), responder.is_some())
                        .await
                    {
                        batch.set_source(proposal.0, synced);
                    }
                    if let [command] = &commands[..] {
                        self.wait_for_dependency(command).await?;
                    }
                    self.apply_or_contain(&id, &commands, batch, responder.is_some())
                        .await?
                }
            };
            self.log.set_applied(id.index);
            if let Some(responder) = responder {
                responder.send(applied);
            }
            slice.yield_if_spent().await;
        }
        let elapsed = slice.elapsed();
        self.apply_duration.record(elapsed.as_secs_f64());
        self.load.record(elapsed, bytes);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if !force {
            // Triggered after a flush. The snapshot covers only durable state, so nothing has to be written.
            let durable = self.context.state.durable_applied(self.group)?.get();
            let index = self.hold.limit(durable.min(self.known_applied?.index))?;
            let upto = |made: &SnapshotMeta| Some(made.last_log_id?.index);
            let current = self.snapshot.lock().as_ref().and_then(upto);
            if current >= Some(index) {
                return None;
            }
            if self.membership.log_id().is_some_and(|id| id.index > index) {
                // The membership at that index is no longer known. Wait for the next flush.
                return None;
            }
            let last_log_id = match self.log.id_at(index) {
                Ok(id) => Some(id),
                Err(e) => {
                    tracing::warn!(group = %self.group, error = %e, "the log cannot be purged up to the flushed state");
                    return None;
                }
            };
            return Some(Builder {
                meta: SnapshotMeta {
                    last_log_id,
                    last_membership: self.membership.clone(),
                },
                shards: self.machine.shards().len(),
                snapshot: self.snapshot.clone(),
                flush: None,
            });
        }
        Some(Builder {
            meta: SnapshotMeta {
                last_log_id: self.applied.min(self.known_applied),
                last_membership: self.membership.clone(),
            },
            shards: self.machine.shards().len(),
            snapshot: self.snapshot.clone(),
            flush: Some(self.context.state.clone()),
        })
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.try_create_snapshot_builder(true)
            .await
            .expect("a forced snapshot builder is always created")
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: GroupSnapshot) -> Result<(), io::Error> {
        if self.only_votes {
            return Err(io::Error::other("a damaged replica cannot install a snapshot"));
        }
        self.known_applied = self.known_applied.max(meta.last_log_id);
        if self.applied >= meta.last_log_id {
            if let Content::Received(staged) = snapshot.content {
                staged.discard();
            }
            // openraft still purges the log up to the snapshot. The purged entries must therefore be durable, and this
            // replica needs a snapshot that covers them in case it becomes the leader.
            flush(&self.context.state).await?;
            advance_snapshot(&self.snapshot, meta);
            return Ok(());
        }
        let staged = match snapshot.content {
            Content::Received(staged) => staged,
            Content::Pinned(pin) => pin.copy_to(&self.context.state).await?,
            Content::Local => {
                let what = format!("{}: a snapshot without its data cannot be installed", self.group);
                return Err(io::Error::new(io::ErrorKind::Unsupported, what));
            }
        };
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.installed = meta.last_log_id;
        self.resolutions.promised = None;
        self.update_gate();
        let index = LogIndex::new(meta.last_log_id.map_or(0, |l| l.index));
        // A shard that is sealed for a move here, but is absent from the snapshot, has already moved to its new group
        // on the sender. Keep the shard's data, because the new group's replica on this node may not have taken it over
        // yet.
        let sealed = self.machine.shards().filter(|shard| shard.seal().is_some());
        let sealed: BTreeSet<ShardId> = sealed.map(ShardMachine::shard).collect();
        // From here on, no other local replica changes these shards.
        for shard in staged.shard_ids() {
            let _applying = self.context.directory.lock(shard);
            self.context.directory.begin_install(shard, self.group);
        }
        let (state, marker) = (self.context.state.clone(), self.marker());
        let switch = run_blocking(move || state.install_group(staged, &sealed, index, &marker));
        switch.await.map_err(io::Error::other)?.map_err(io_error)?;
        self.reload()?;
        *self.snapshot.lock() = Some(meta.clone());
        self.log.set_applied(index.get());
        self.context.seals.notify_waiters();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.snapshot.lock().is_none() {
            return Ok(None);
        }
        // Take a view of the current state. No entry is applied concurrently.
        let Some(pin) = PinnedView::new(&self.context.state, &self.context.directory, self.group).await? else {
            return Ok(None);
        };
        Ok(Some(Snapshot {
            meta: SnapshotMeta {
                last_log_id: self.reported(),
                last_membership: self.membership.clone(),
            },
            snapshot: GroupSnapshot {
                shards: self.machine.shards().len(),
                bytes: self.machine.shards().map(ShardMachine::bytes).sum(),
                content: Content::Pinned(pin),
            },
        }))
    }
}

/// Records `meta` as the current snapshot, unless there already is a later one.
fn advance_snapshot(snapshot: &Mutex<Option<SnapshotMeta>>, meta: &SnapshotMeta) {
    let mut current = snapshot.lock();
    if current.as_ref().and_then(|m| m.last_log_id) < meta.last_log_id {
        *current = Some(meta.clone());
    }
}

/// The registry's groups, by ID.
pub(super) type GroupMap = BTreeMap<GroupId, super::group::Group>;
