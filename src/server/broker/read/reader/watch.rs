//! Watches: a reader that delivers a snapshot of the current values, and then every change.
//!
//! The snapshot covers the sequences below the tail at which the watch was opened. It contains the last message of each
//! subject, unless that message is a delete marker. A value that is replaced during the snapshot may be omitted,
//! because its replacement follows as a change. The reader's state is therefore complete when it first reaches the
//! tail.

use prost::Message as _;

use super::{ShardReader, Source, Step, damaged, storage};
use crate::control::view::{ShardPlace, StreamView};
use crate::error::ReadError;
use crate::model::batch::RecordView;
use crate::model::instruction::is_removal;
use crate::model::subject::Filter;
use crate::model::{Sequence, ShardId};
use crate::read::lookup::replica_unavailable;
use crate::storage::StateDb;
use crate::wire::internal as pb;

/// Maximum number of subjects that one call to `step` lists.
const PAGE_SUBJECTS: u32 = 2_048;
/// Maximum number of sequences that one pass over the subject index collects. A larger snapshot takes several passes.
const PLAN_MAX: usize = 1 << 20;
/// Scanning is cheaper than the subject index as long as there are at most this many sequences per retained message.
const SCAN_RATIO_MAX: u64 = 16;
/// Number of matching subjects up to which the subject index is used even if the shard could be scanned.
const SELECTIVE_SUBJECTS_MAX: u32 = 256;

/// The state of a watch.
pub(super) struct Watch {
    place: ShardPlace,
    /// The first sequence that is delivered as a change.
    snapshot_end: Sequence,
    mode: Mode,
    /// Whether the snapshot may switch to [`Mode::Scan`].
    can_scan: bool,
}

/// How the messages of the snapshot are selected.
enum Mode {
    /// Every retained message, including delete markers.
    History,
    /// Scan the shard for every retained value. Used if the shard keeps only one message per subject.
    Scan,
    /// The last message of each subject, according to the subject index.
    Index(Plan),
}

/// The sequences that a watch's snapshot will deliver next: the last message of each subject, at or after the reader's
/// position.
struct Plan {
    /// The collected sequences. Sorted once all subjects have been listed.
    sequences: Vec<Sequence>,
    /// Only sequences below this bound are collected. The rest need another pass over the subject index.
    end: Sequence,
    /// The last subject that was listed, or `None` once all subjects have been listed.
    after: Option<String>,
}

impl Plan {
    fn until(end: Sequence) -> Self {
        Self {
            sequences: Vec::new(),
            end,
            after: Some(String::new()),
        }
    }

    /// Sorts the sequences and keeps the lowest `max`. The rest are left to the next pass over the subject index.
    fn limit_to(&mut self, max: usize) {
        self.sequences.sort_unstable();
        if let Some(first_omitted) = self.sequences.get(max) {
            self.end = *first_omitted;
            self.sequences.truncate(max);
        }
    }
}

/// Returns the highest sequence of any expired key-value delete marker in the local replica, or 0. The value is written
/// atomically with the expiry. It therefore covers every expired marker that a reader found missing before this call.
pub(crate) fn expired_marker(state: &StateDb, shard: ShardId) -> Result<u64, ReadError> {
    let (_, record) = state
        .shard_record(shard)
        .map_err(storage)?
        .ok_or_else(replica_unavailable)?;
    Ok(pb::ShardRecord::decode(record).map_err(damaged)?.expired_marker)
}

impl ShardReader {
    /// Turns this reader into a watch whose snapshot ends before `snapshot_end`. If `history` is set, the snapshot
    /// contains every retained message.
    pub fn watching(mut self, stream: &StreamView, place: ShardPlace, snapshot_end: Sequence, history: bool) -> Self {
        let at = self.positions();
        let is_dense = at.tail.since(at.floor) <= at.messages.saturating_mul(SCAN_RATIO_MAX);
        // A mirror can hold a replaced value for a moment after it has received the replacement.
        let keeps_one = stream.spec.max_per_subject == 1 && stream.copy.is_none() && !at.has_history;
        let can_scan = keeps_one && is_dense;
        // With a wildcard before the last token, the index may list many subjects for each match.
        let is_prefix = |filter: &Filter| !filter.is_all() && !filter.as_str().contains("*.");
        let may_be_selective = at.messages > u64::from(SELECTIVE_SUBJECTS_MAX) * SCAN_RATIO_MAX
            && self
                .filters
                .as_ref()
                .is_some_and(|set| set.filters().iter().all(is_prefix));
        let mode = if history {
            Mode::History
        } else if can_scan && !may_be_selective {
            Mode::Scan
        } else {
            // Make the first read small, as if the reader had skipped ahead. Otherwise it could prefetch megabytes of
            // replaced values.
            self.read_to = Sequence::new(0);
            Mode::Index(Plan::until(snapshot_end))
        };
        self.watch = Some(Box::new(Watch {
            place,
            snapshot_end,
            mode,
            can_scan,
        }));
        self
    }

    /// Returns the first sequence that a watch delivers as a change.
    pub fn snapshot_end(&self) -> Option<Sequence> {
        self.watch.as_ref().map(|watch| watch.snapshot_end)
    }

    /// Returns `true` if the reader is a watch that is still delivering its initial snapshot of current values. It must
    /// then select records individually instead of sending whole batches.
    pub(super) fn is_in_snapshot(&self) -> bool {
        self.snapshot_end().is_some_and(|end| self.next < end)
    }

    /// Returns `true` if a watch leaves this record out of its initial snapshot of current values.
    pub(super) fn omits(&self, sequence: Sequence, record: &RecordView<'_>) -> bool {
        let Some(watch) = self.watch.as_ref().filter(|watch| sequence < watch.snapshot_end) else {
            return false;
        };
        match &watch.mode {
            Mode::History => false,
            Mode::Scan => is_removal(record.headers),
            Mode::Index(plan) => plan.sequences.binary_search(&sequence).is_err() || is_removal(record.headers),
        }
    }

    /// Advances a watch. Messages that retention has removed are skipped silently. The watch fails if they may have
    /// included a delete marker, because the client would otherwise keep a deleted key.
    pub(super) async fn step_watch(&mut self, end: Sequence, messages: u64, bytes: u64) -> Result<Step, ReadError> {
        if self.next >= end {
            self.until = self.end();
            if let Some(watch) = &mut self.watch {
                // Changing the mode frees the list of snapshot sequences.
                watch.mode = Mode::History;
            }
        } else if !self.seek_in_snapshot(end).await? {
            return Ok(Step::Skipped);
        }
        let first_change = self.next.max(end);
        let step = self.step_stored(messages, bytes).await?;
        let delivered = if let Step::Deliver(delivery) = &step {
            delivery.messages
        } else {
            0
        };
        let has_gap = self.skipped_deleted && self.next > first_change.plus(delivered);
        if has_gap && self.last_expired_marker()? >= first_change.get() {
            return Err(ReadError::WatchExpired);
        }
        if let Step::Truncated { .. } = step {
            return Ok(Step::Skipped);
        }
        Ok(step)
    }

    /// Returns the highest sequence of an expired delete marker as of the last read, or 0 if there is none.
    pub(crate) fn last_expired_marker(&self) -> Result<u64, ReadError> {
        match &self.source {
            Source::Local { shared, groups } => expired_marker(groups.state(), shared.shard),
            Source::Remote(remote) => Ok(remote.expired_marker()),
        }
    }

    fn plan(&mut self) -> Option<(ShardPlace, &mut Plan)> {
        let watch = self.watch.as_mut()?;
        match &mut watch.mode {
            Mode::Index(plan) => Some((watch.place, plan)),
            Mode::History | Mode::Scan => None,
        }
    }

    /// Moves to the next message of a watch's initial snapshot, which ends before `end`. Returns `false` if the search
    /// is not finished and needs another step.
    async fn seek_in_snapshot(&mut self, end: Sequence) -> Result<bool, ReadError> {
        let next = self.next;
        self.until = end;
        let Some((place, plan)) = self.plan() else {
            return Ok(true);
        };
        if next >= plan.end {
            *plan = Plan::until(end);
        }
        if let Some(after) = plan.after.clone() {
            self.extend_plan(place, &after).await?;
            return Ok(false);
        }
        let index = plan.sequences.partition_point(|sequence| *sequence < next);
        let (found, plan_end) = (plan.sequences.get(index).copied(), plan.end);
        (self.next, self.until) = (found.unwrap_or(plan_end), plan_end);
        Ok(found.is_some())
    }

    /// Lists one page of subjects, and adds the last message of each to the messages that the watch's snapshot will
    /// deliver.
    async fn extend_plan(&mut self, place: ShardPlace, after: &str) -> Result<(), ReadError> {
        self.find_replica().await?;
        let lookups = self.replicas.upgrade().ok_or_else(replica_unavailable)?.lookups();
        let filters = self.filters.iter().flat_map(|filters| filters.filters());
        let filters: Vec<String> = filters.map(|filter| filter.as_str().to_owned()).collect();
        let access = self.access(place)?;
        let can_scan = self.watch.as_ref().is_some_and(|watch| watch.can_scan);
        let max = if can_scan {
            SELECTIVE_SUBJECTS_MAX
        } else {
            PAGE_SUBJECTS
        };
        let page = lookups.subjects(&access, &filters, after, max).await?;
        if can_scan
            && page.upto.is_some()
            && let Some(watch) = &mut self.watch
        {
            watch.mode = Mode::Scan;
            return Ok(());
        }
        let next = self.next;
        // The subject index may already list a replacement that is beyond the known tail. The snapshot then omits the
        // replaced value.
        self.skipped_deleted = true;
        if let (Source::Remote(remote), Some(last)) = (&self.source, page.subjects.iter().map(|s| s.last).max()) {
            remote.advance_tail_past(Sequence::new(last));
        }
        if let Some((_, plan)) = self.plan() {
            let wanted = next..plan.end;
            let found = page.subjects.iter().map(|subject| Sequence::new(subject.last));
            plan.sequences.extend(found.filter(|last| wanted.contains(last)));
            plan.after = page.upto;
            if plan.after.is_none() || plan.sequences.len() > PLAN_MAX + PLAN_MAX / 4 {
                plan.limit_to(PLAN_MAX);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_plan_ends_at_first_omitted_sequence() {
        let mut plan = Plan::until(Sequence::new(100));
        plan.sequences = [9, 3, 7, 5].map(Sequence::new).into();
        plan.limit_to(4);
        assert_eq!(plan.end, Sequence::new(100));
        plan.limit_to(2);
        assert_eq!(plan.sequences, [3, 5].map(Sequence::new));
        assert_eq!(plan.end, Sequence::new(7));
    }
}
