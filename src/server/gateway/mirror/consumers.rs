//! Stores the consumer checkpoints that a feed carries, as the mirrored shard's standby consumers.
//!
//! A checkpoint carries the origin's times. If they are ahead of the local clock, the consumer's first log entry after
//! a promotion moves them back. If the origin's clock was behind, redelivery delays end early by the difference.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;

use super::error::MirrorError;
use super::store::ShardWriter;
use crate::wire::options::{self, CONSUMER};
use crate::wire::{internal as pb, v1};

/// Minimum interval between queries for the shard's standby consumers and name conflicts.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which an import checks whether a recovered shard has collected its local consumers.
const COLLECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a feed continues to copy messages after the shard has rejected a checkpoint. The feed is then
/// reopened, which sends all consumers again.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Imports the consumers of one feed.
pub(super) struct ConsumerImport<'a> {
    writer: ShardWriter<'a>,
    /// The IDs of the origin's consumers that this feed has delivered.
    received: HashSet<u64>,
    summary: pb::ConsumerSummary,
    summary_at: Option<Instant>,
    /// Checkpoints were imported after `summary` was read.
    is_summary_stale: bool,
    behind_us: Option<u64>,
    /// When and why the shard first rejected a checkpoint as invalid.
    rejected: Option<(Instant, String)>,
    /// The shard is missing consumer state that the origin considers sent.
    is_incomplete: bool,
}

impl<'a> ConsumerImport<'a> {
    pub(super) fn new(writer: ShardWriter<'a>) -> Self {
        Self {
            writer,
            received: HashSet::new(),
            summary: pb::ConsumerSummary::default(),
            summary_at: None,
            is_summary_stale: false,
            behind_us: None,
            rejected: None,
            is_incomplete: false,
        }
    }

    /// Stores an update. If it has changes, all earlier messages of the feed must have been stored.
    pub(super) async fn store(&mut self, update: pb::ConsumerUpdate) -> Result<(), MirrorError> {
        let known = self.received.len();
        for mut changes in update.changes {
            self.merge_options(&mut changes, update.feature_level);
            if let Some(existing) = &changes.existing {
                let existing: HashSet<u64> = existing.ids.iter().copied().collect();
                self.received.retain(|id| existing.contains(id));
            }
            let records = changes.checkpoints.iter().filter_map(|part| part.consumer.as_ref());
            let ids: Vec<u64> = records.map(|record| record.id).collect();
            let imported = self.import(changes).await?;
            match imported.status() {
                pb::ImportStatus::Stored => {
                    self.received.extend(ids);
                    self.is_incomplete |= imported.capped && !update.early;
                }
                pb::ImportStatus::OutOfOrder => self.is_incomplete = true,
                pb::ImportStatus::NotFollowing => {
                    return Err(MirrorError::OriginChanged(self.writer.origin.cluster.clone()));
                }
                pb::ImportStatus::Invalid | pb::ImportStatus::Unspecified => {
                    self.rejected.get_or_insert((Instant::now(), imported.reason));
                }
            }
            self.is_summary_stale = true;
        }
        self.behind_us = update.behind_us;
        // The removal of a conflicting local consumer causes no frame, so poll while there are conflicts.
        let may_differ = self.is_summary_stale || !self.summary.conflicts.is_empty();
        let is_due = self.summary_at.is_none_or(|at| at.elapsed() >= SUMMARY_INTERVAL);
        if may_differ && (is_due || self.received.len() != known) {
            self.refresh_summary()?;
        }
        Ok(())
    }

    /// Applies the rule for options that the origin or this cluster does not know.
    fn merge_options(&self, changes: &mut pb::ConsumerChanges, their_level: u32) {
        let level = self.writer.local.broker.view().feature_level();
        if !CONSUMER.iter().any(|option| option.is_inactive(level.min(their_level))) {
            return;
        }
        for record in changes.checkpoints.iter_mut().filter_map(|part| part.consumer.as_mut()) {
            let own = self.writer.shard.consumer(record.id);
            let own = own.and_then(|status| status.consumer.spec.clone()).unwrap_or_default();
            if let Some(theirs) = &mut record.spec {
                options::merge_from_cluster(CONSUMER, (theirs, their_level), (&own, level));
            }
        }
    }

    /// Proposes one Raft log entry. Retries if the shard's settings change concurrently and the origin stays the same.
    async fn import(&self, changes: pb::ConsumerChanges) -> Result<pb::ConsumersImported, MirrorError> {
        let ShardWriter {
            local, group, shard, ..
        } = self.writer;
        loop {
            let revision = self.writer.wait_for_settings().await?;
            // An original must not take the name of a local consumer that the shard has yet to collect.
            if shard.collects_consumers() {
                tokio::time::sleep(COLLECTION_POLL_INTERVAL).await;
                continue;
            }
            let import = pb::ImportConsumers {
                shard_id: shard.shard.get(),
                revision: revision.get(),
                changes: Some(changes.clone()),
            };
            let pending = local.broker.consumers().propose_import(group, import).await?;
            let imported = pending.outcome().await?;
            if imported.status() != pb::ImportStatus::NotFollowing || shard.positions().revision == revision {
                return Ok(imported);
            }
        }
    }

    /// Needs no read barrier, because the local replica has applied all of this feed's imports.
    fn refresh_summary(&mut self) -> Result<(), MirrorError> {
        let conflicts = std::mem::take(&mut self.summary.conflicts);
        (self.summary, _) = self.writer.shard.consumer_summary().ok_or(MirrorError::NotLeader)?;
        (self.summary_at, self.is_summary_stale) = (Some(Instant::now()), false);
        // A consumer that was restored at the end of a conflict has no position.
        self.is_incomplete |= conflicts
            .iter()
            .any(|name| self.summary.conflicts.binary_search(name).is_err());
        // A consumer that is neither followed nor in conflict was skipped because of a local consumer that has since
        // been removed.
        self.is_incomplete |= self.summary.consumers as usize + self.summary.conflicts.len() < self.received.len();
        Ok(())
    }

    /// Returns true if the feed must be reopened, so that the origin sends all consumers again.
    pub(super) fn needs_resend(&self) -> bool {
        match &self.rejected {
            Some((at, _)) => at.elapsed() >= REJECTED_RETRY_DELAY,
            None => self.is_incomplete,
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let (_, reason) = self.rejected.as_ref()?;
        Some(format!("a consumer of the origin cannot be stored: {reason}"))
    }

    pub(super) fn status(&self) -> v1::MirrorConsumers {
        let is_complete = self.rejected.is_none() && !self.is_incomplete;
        v1::MirrorConsumers {
            followed: self.summary.consumers,
            behind_us: if is_complete { self.behind_us } else { None },
            conflicts: self.summary.conflicts.clone(),
        }
    }
}
