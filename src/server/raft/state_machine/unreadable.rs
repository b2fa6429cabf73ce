//! Handles a log entry that needs a batch which this replica cannot read.
//!
//! The entry is never applied with other data, because replicas would diverge. Its partial effects are discarded, and the
//! replica is *blocked* until the batch has been repaired or an operator has accepted its loss. A blocked replica still
//! votes and appends.
//!
//! A group's only replica has no replica to repair from or to diverge from. It rejects a new entry instead, so that the
//! group's other shards continue. It cannot reject an entry during replay, because the entry may have been acknowledged.

use std::io;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::recording::shard_of;
use super::{GroupStateMachine, flush, load};
use crate::base::blocking::run_blocking;
use crate::group::ProposeError;
use crate::model::{GroupId, ShardId};
use crate::storage::{BatchId, StateBatch};
use crate::types::{Applied, LogId};
use crate::wire::internal as pb;
use pb::group_command::Op;

/// The first feature level that has the command `DropLostBatch`.
pub const DROP_LOST_LEVEL: u32 = 4;
/// Interval at which a blocked replica reads the batch again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which requests wait for a blocked replica to be repaired. Later requests fail immediately.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// A rejection reloads and flushes the state. Similar proposals then fail early for this many times as long as that took.
const REJECTION_PAUSE_FACTOR: u32 = 20;

/// A replica that waits for an unreadable batch.
#[derive(Debug, Clone)]
pub struct Blocked {
    /// The index of the entry that cannot be applied.
    pub index: u64,
    pub batch: BatchId,
    pub since: Instant,
    fails_from: Instant,
    /// Set when an operator has accepted the loss of the batch.
    accepted: Option<pb::DropLostBatch>,
}

#[derive(Debug)]
struct Rejection {
    shard: ShardId,
    op: Discriminant<Op>,
    detail: String,
    until: Instant,
}

/// The effect of unreadable batches on one replica. Shared between its state machine and its [`Group`](crate::Group).
#[derive(Debug, Default)]
pub struct Containment {
    blocked: watch::Sender<Option<Blocked>>,
    /// The recent rejections, oldest first.
    rejections: Mutex<Vec<Rejection>>,
}

impl Containment {
    /// Returns the entry and the batch at which the replica is blocked.
    pub fn blocked(&self) -> Option<Blocked> {
        self.blocked.borrow().clone()
    }

    pub(crate) async fn until_blocked(&self) {
        let _ = self.blocked.subscribe().wait_for(Option::is_some).await;
    }

    /// Deletes a lost batch just before the entry at `index`, and waits until that is durable. Returns `false` unless the
    /// replica is blocked there on that batch. The caller must do the same on every replica.
    pub async fn drop_before(&self, index: u64, lost: pb::DropLostBatch) -> bool {
        let is_meant =
            |at: &Blocked| (at.index, at.batch.shard.get(), at.batch.base.get()) == (index, lost.shard_id, lost.base);
        let is_accepted = self.blocked.send_if_modified(|blocked| match blocked {
            Some(at) if is_meant(at) => {
                at.accepted = Some(lost);
                true
            }
            Some(_) | None => false,
        });
        let _ = self
            .blocked
            .subscribe()
            .wait_for(|at| !at.as_ref().is_some_and(is_meant))
            .await;
        is_accepted
    }

    /// Explains why the replica serves no requests, if it has been blocked for too long.
    pub(crate) fn outage(&self) -> Option<String> {
        let BatchId { shard, base } = self.blocked().filter(|at| at.fails_from <= Instant::now())?.batch;
        Some(format!(
            "it needs the damaged batch at sequence {base} of shard {shard}; run `mainstem cluster verify`"
        ))
    }

    /// Fails for a proposal that would wait indefinitely, or that resembles a recently rejected one.
    pub(crate) fn admit(&self, group: GroupId, command: &Bytes) -> Result<(), ProposeError> {
        if let Some(reason) = self.outage() {
            return Err(ProposeError::Stopped { group, reason });
        }
        let rejections = self.rejections.lock();
        let mut recent = rejections.iter().filter(|one| one.until > Instant::now()).peekable();
        if recent.peek().is_some()
            && let Ok(pb::GroupCommand { op: Some(op), .. }) = pb::GroupCommand::decode(command.clone())
            && let Some(similar) = recent.find(|one| (Some(one.shard), one.op) == (shard_of(&op), discriminant(&op)))
        {
            return Err(ProposeError::Damaged(similar.detail.clone()));
        }
        Ok(())
    }

    /// Converts the result of a proposal. A command has no outcome only if it was rejected.
    pub(crate) fn outcome(&self, applied: Applied) -> Result<Applied, ProposeError> {
        if matches!(applied, Applied::Done)
            && let Some(last) = self.rejections.lock().last()
        {
            return Err(ProposeError::Damaged(last.detail.clone()));
        }
        Ok(applied)
    }

    /// Admits all proposals again, after a lost batch has been deleted.
    pub fn resume(&self) {
        self.rejections
            .lock()
            .iter_mut()
            .for_each(|one| one.until = Instant::now());
    }
}

impl GroupStateMachine {
    pub(super) fn is_only_replica(&self) -> bool {
        self.membership.nodes().count() == 1
    }

    /// Applies a command. `is_new` means that this process has proposed it, so that it has never been applied before.
    pub(super) async fn apply_or_contain(
        &mut self,
        id: &LogId,
        command: &pb::GroupCommand,
        mut writes: StateBatch,
        is_new: bool,
    ) -> io::Result<Applied> {
        loop {
            let damage_before = self.context.state.damage_found();
            let error = match self.apply_command(id, command, writes) {
                Ok(applied) => return Ok(applied),
                Err(error) => error,
            };
            let (unreadable, since) = (self.unreadable.take(), Instant::now());
            // Damage to an index or a table cannot be repaired, but rejecting the entry lets the node start again.
            if unreadable.is_none() && self.context.state.damage_found() == damage_before {
                return Err(error);
            }
            self.machine = load::machine(self.group, &self.context.state, &self.context.directory)?;
            writes = self.context.state.batch();
            if let Some(batch) = unreadable
                && !self.is_unreadable(batch).await?
            {
                continue;
            }
            if is_new
                && self.is_only_replica()
                && let Some(op) = &command.op
                && let Some(shard) = shard_of(op)
            {
                // The data may be readable after a restart, so the entry must never be replayed.
                self.deviate_from_log(*id, |this| this.write_applied(id, writes))
                    .await?;
                let mut rejections = self.containment.rejections.lock();
                rejections.retain(|one| one.until > since);
                rejections.push(Rejection {
                    shard,
                    op: discriminant(op),
                    detail: match unreadable {
                        Some(batch) => format!("the batch at sequence {} of shard {shard} cannot be read", batch.base),
                        None => error.to_string(),
                    },
                    until: Instant::now() + since.elapsed() * REJECTION_PAUSE_FACTOR,
                });
                return Ok(Applied::Done);
            }
            let Some(batch) = unreadable else { return Err(error) };
            self.containment.blocked.send_replace(Some(Blocked {
                index: id.index,
                batch,
                since,
                fails_from: if self.is_only_replica() {
                    since
                } else {
                    since + REPAIR_TIMEOUT
                },
                accepted: None,
            }));
            // Waiting would keep the node from starting. The registry starts the replica again without this entry.
            if Some(*id) <= self.committed_at_start {
                return Err(error);
            }
            tracing::warn!(%error, "the replica waits for a damaged batch to be repaired");
            let waited = self.wait_for_batch(batch).await;
            self.containment.blocked.send_replace(None);
            waited?;
        }
    }

    /// Durably makes a change at `id` that replaying the log would not reproduce.
    ///
    /// A new replica must therefore start from a snapshot, which it does once any entry has been purged. If none has, the
    /// change is recorded as an installed snapshot and the replica stops, so that its restart purges the log.
    async fn deviate_from_log(
        &mut self,
        id: LogId,
        change: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_replayable = self.log.purged().is_none();
        if is_replayable {
            self.installed = Some(id);
        }
        change(self)?;
        flush(&self.context.state).await?;
        if is_replayable {
            return Err(io::Error::other(format!(
                "{}: restarting to purge the log after the loss of a batch",
                self.group
            )));
        }
        Ok(())
    }

    async fn is_unreadable(&self, batch: BatchId) -> io::Result<bool> {
        if self.stop.is_cancelled() {
            return Err(io::Error::other(format!(
                "{}: stopped while waiting for a repair",
                self.group
            )));
        }
        let state = self.context.state.clone();
        run_blocking(move || state.is_unreadable(batch))
            .await
            .map_err(io::Error::other)
    }

    async fn wait_for_batch(&mut self, batch: BatchId) -> io::Result<()> {
        let (mut damaged, mut orders) = (
            self.context.state.damaged_batches(),
            self.containment.blocked.subscribe(),
        );
        loop {
            let is_unreadable = self.is_unreadable(batch).await?;
            let accepted = self.containment.blocked().and_then(|at| at.accepted);
            if let Some((lost, previous)) = accepted.zip(self.applied) {
                let command = pb::GroupCommand {
                    feature_level: DROP_LOST_LEVEL,
                    op: Some(Op::DropLostBatch(lost)),
                };
                let writes = self.context.state.batch();
                return self
                    .deviate_from_log(previous, |this| {
                        this.apply_command(&previous, &command, writes).map(drop)
                    })
                    .await;
            }
            if !is_unreadable {
                return Ok(());
            }
            tokio::select! {
                _ = damaged.changed() => {}
                _ = orders.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                () = self.stop.cancelled() => {}
            }
        }
    }
}
