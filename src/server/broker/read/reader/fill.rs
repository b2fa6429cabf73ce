//! Fills a reader's read-ahead from memory, the state database or another node.

use std::time::{Duration, Instant};

use super::{FILL_BYTES_MIN, Scan, ShardReader, Source, storage};
use crate::error::ReadError;
use crate::model::Sequence;

/// Time for which a fetched batch counts as part of the same read, although a step lies in between.
const FRESH_FOR: Duration = Duration::from_millis(20);

impl ShardReader {
    pub(super) fn drop_passed(&mut self) {
        while self.ahead.front().is_some_and(|a| a.batch.end() <= self.next) {
            self.ahead.pop_front();
        }
    }

    pub(super) async fn fill(&mut self) -> Result<(), ReadError> {
        self.drop_passed();
        if !self.ahead.is_empty() {
            return Ok(());
        }
        // Batches from another node can be cached only if that node reports deletions. Otherwise, read only a little
        // ahead.
        let is_kept = match &self.source {
            Source::Local { .. } => true,
            Source::Remote(remote) => remote.reports_deletions(),
        };
        // If the reader has just skipped ahead, it may need only a single message before it skips again.
        let is_scattered = self.next != self.read_to || (self.next == self.sequential_from && !self.only.is_empty());
        let has_jumped = (self.filters.is_some() || self.is_in_snapshot()) && is_scattered;
        if self.next != self.read_to {
            self.sequential_from = self.next;
        }
        // Read beyond the requested range only as far as the reader has already read sequentially. A single range then
        // causes no excess reads, while consecutive ranges soon get the full read-ahead.
        let beyond = self.next.get().saturating_sub(self.sequential_from.get());
        let until = Sequence::new(self.until.get().saturating_add(beyond)).min(self.end());
        let fill_bytes = if self.no_read_ahead || !is_kept || has_jumped {
            FILL_BYTES_MIN
        } else {
            self.fill_bytes
        };
        match &self.source {
            Source::Local { shared, groups } => {
                if has_jumped {
                    self.scan = Scan::default();
                }
                self.ahead = groups
                    .await_disk(shared.group(), self.scan.take(self.next))
                    .await?
                    .into();
                if self.ahead.is_empty() {
                    if let Some(recent) = shared.recent_between(self.next, until, fill_bytes) {
                        self.ahead = recent.into();
                        self.read_to = self.end_of_ahead();
                        return Ok(());
                    }
                    let (state, shard, from) = (groups.state().clone(), shared.shard, self.next);
                    let read = groups
                        .read_disk(shared.group(), move || {
                            state.read_batches_in(shard, from..until, fill_bytes)
                        })
                        .await;
                    let batches = read?.map_err(storage)?;
                    let sizes = batches.iter().map(|batch| (batch.batch.len(), batch.stored_count()));
                    self.scan.record_sizes(sizes);
                    self.ahead = batches.into();
                }
                let is_sequential = !self.no_read_ahead && !has_jumped && !self.ahead.is_empty();
                if is_sequential && let Some(filters) = &self.filters {
                    let rest = (self.end_of_ahead(), self.positions().tail.min(until));
                    self.scan
                        .prefetch((groups.as_ref(), shared.shard), filters, rest, fill_bytes);
                }
            }
            Source::Remote(remote) => {
                let fetched = remote
                    .fetch_matching(self.next..until, self.filters.as_deref(), fill_bytes)
                    .await?;
                self.skipped_deleted |= fetched.skipped_deleted;
                self.ahead = fetched.batches.into();
                self.ahead_as_of = fetched.as_of;
            }
        }
        self.read_to = self.end_of_ahead();
        Ok(())
    }

    /// Prepares to continue at the shard's first retained sequence, and returns that sequence.
    ///
    /// A remote reader must fetch here, because its cursor needs the writer epochs. It keeps the batches, because a
    /// writer that replaces a message in every round trip would otherwise stay ahead of it.
    pub(super) async fn fill_from_floor(&mut self, floor: Sequence) -> Result<Sequence, ReadError> {
        let Source::Remote(remote) = &self.source else {
            return Ok(floor);
        };
        let fetched = remote.fetch(floor, 1).await?;
        self.ahead = fetched.batches.into();
        self.ahead_as_of = fetched.as_of;
        self.floor_fetched_at = Some(Instant::now());
        self.follow_replacements();
        Ok(self.ahead.front().map_or(floor, |first| floor.max(first.batch.base)))
    }

    /// Returns `true` if the previous step has just fetched the batch at the reader's position. That batch is delivered
    /// even if it has been deleted since, like one that this step fetches.
    pub(super) fn take_fresh_batch(&mut self) -> bool {
        let is_recent = self.floor_fetched_at.take().is_some_and(|at| at.elapsed() < FRESH_FOR);
        let is_fresh = is_recent && self.ahead.front().is_some_and(|first| first.batch.base == self.next);
        if is_fresh && self.end.is_some() && !self.may_have_passed_replaced() {
            // That step has moved the end past the replacements, so the read needs no further round.
            self.skipped_deleted = false;
        }
        is_fresh
    }

    /// Continues with the other replicas after the local replica failed to read a batch. Returns `error` if there are none.
    pub(super) async fn read_elsewhere(&mut self, error: ReadError) -> Result<(), ReadError> {
        if let (Source::Local { .. }, ReadError::Damaged(_) | ReadError::Storage(_) | ReadError::ReplicaUnavailable) =
            (&self.source, &error)
            && let Some(replicas) = self.replicas.upgrade()
            && let Some(source) = replicas.any_replica(self.shard())
        {
            return self.switch_to(&replicas, source).await;
        }
        Err(error)
    }

    fn end_of_ahead(&self) -> Sequence {
        self.ahead.back().map_or(self.next, |last| last.batch.end())
    }
}
