//! Tracks the deletions that a watch cannot observe as a delete marker, so that watches reload the current values.

use super::ShardMachine;
use super::store::single;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardView, ViewError};
use crate::model::Sequence;
use crate::model::instruction::is_removal;
use crate::model::subject::Filter;
use crate::wire::internal::v1 as pb;

impl ShardMachine {
    /// Returns a number that increases whenever the shard's watches must reload the current values.
    pub fn watch_version(&self) -> u64 {
        self.resync
            .map_or(0, |resync| resync.purges + resync.settled_marker + resync.losses)
    }

    pub(super) fn invalidate_watches(&mut self, level: u32) {
        if FrozenRule::WatchResync.is_active(level) {
            self.resync.get_or_insert_default().purges += 1;
        }
    }

    /// Prepares a purge of the messages below `below`, and returns whether it may delete a current value. Purging the
    /// old revisions or the delete marker of one key, as NATS clients do to compact a bucket, does not.
    pub(super) fn begin_purge(
        &mut self,
        view: &dyn ShardView,
        filter: Option<&Filter>,
        below: Sequence,
    ) -> Result<bool, ViewError> {
        let Some(subject) = filter.filter(|filter| filter.is_literal()) else {
            return Ok(true);
        };
        let last = self.store.last_by_subject(view, subject.as_str())?;
        let Some(last) = last.filter(|last| *last < below) else {
            return Ok(false);
        };
        let (mut is_marker, mut work) = (false, self.store.budget_to_completion());
        self.store.each_record(view, &[single(last)], &mut work, |_, record| {
            is_marker = is_removal(record.headers);
        })?;
        if is_marker {
            // Only the watches that have not read the marker need to reload.
            self.retention.follow_expired_marker(last.get());
        }
        Ok(!is_marker)
    }

    /// Records that a mirror with values may not receive a delete marker, because it has expired at the origin.
    pub(super) fn note_missed_marker(&mut self, mirror: &pb::Mirror) {
        if self.store.messages() > 0 && mirror.expired_marker >= self.store.tail().get() {
            let resync = self.resync.get_or_insert_default();
            resync.missed_marker = resync.missed_marker.max(mirror.expired_marker);
        }
    }

    /// Makes a mirror's watches reload, now that the mirror has applied the deletions that they could not observe.
    pub(super) fn settle_deletions(&mut self, sent: pb::DeletionsSent) {
        let resync = self.resync.get_or_insert_default();
        resync.purges = resync.purges.max(sent.watch_version);
        resync.settled_marker = resync.settled_marker.max(resync.missed_marker.min(sent.expired_marker));
    }
}
