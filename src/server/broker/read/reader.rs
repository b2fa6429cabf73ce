//! Sequential reads of one shard.
//!
//! Recent batches come from memory and older ones from the state database. A batch is delivered as the producer encoded
//! it, or sliced to the requested records. A reader at the tail is woken by the next apply and does not poll.

mod ahead;
mod codecs;
mod compacted;
mod deletions;
mod delivery;
mod end;
mod fill;
mod history;
mod kafka;
mod matches;
mod offloaded;
mod scan;
mod scheduled;
mod slice;
mod source;
mod stored;
mod unconfirmed;
mod watch;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::watch::Receiver;

use ahead::ReadAhead;
use scan::Scan;
use source::Source;
use watch::Watch;

pub use codecs::Codecs;
pub use compacted::ALL_MARKERS;
pub(crate) use deletions::Intact;
pub use delivery::{Delivery, OwnedRecord};
pub use kafka::UnconvertedBatches;
pub(crate) use watch::expired_marker;

use super::lookup::{Consistency, replica_unavailable};
use super::remote::DeletionVersion;
use super::replicas::Replicas;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::control::view::ShardPlace;
use crate::error::ReadError;
use crate::model::subject::FilterSet;
use crate::model::{GroupId, Sequence, ShardId, StoredBatch};
use crate::raft::Positions;
use crate::storage::{NextMatch, Selected, StorageError};
use crate::wire::internal as pb;
use crate::{ShardAccess, ShardSource};

/// Approximate size of one read from memory or disk.
pub const FILL_BYTES: usize = 2 << 20;
/// Minimum size of one read when the read-ahead is divided among many shards.
pub(crate) const FILL_BYTES_MIN: usize = 64 << 10;
/// Maximum number of batches without a match that one call to `step` examines before it yields.
const SCAN_BATCHES: usize = 256;
/// Maximum duration of one call to `step`, because other tasks share the runtime thread.
const SCAN_TIME_LIMIT: Duration = Duration::from_millis(5);
/// Number of consecutive batches without a match after which the reader uses the subject index to find the next match.
pub(crate) const MISSES_BEFORE_INDEX: usize = 8;
/// This many prefetched batches of one message count as one miss, because they are much cheaper than an index lookup.
const SINGLE_MESSAGE_MISSES: usize = 16;
/// Maximum number of subjects that an index lookup examines. If there are more, the reader keeps scanning instead.
pub(crate) const SUBJECTS_MAX: usize = 512;

/// The result of [`ShardReader::step`].
#[derive(Debug)]
pub enum Step {
    /// Messages to deliver. The reader has advanced past these messages.
    Deliver(Delivery),
    /// The examined range had nothing to deliver, but the tail has not been reached.
    Skipped,
    /// The range `from..to` is no longer retained. The reader's position is now `to`.
    Truncated { from: Sequence, to: Sequence },
    /// The reader has reached the tail.
    AtTail(Sequence),
}

pub(crate) fn damaged(e: impl std::fmt::Display) -> ReadError {
    ReadError::Damaged(e.to_string())
}

pub(crate) fn storage(e: StorageError) -> ReadError {
    if matches!(e, StorageError::Corrupt { .. }) {
        ReadError::Damaged(e.to_string())
    } else {
        ReadError::Storage(e.to_string())
    }
}

/// A batch that was read ahead.
pub(super) struct Prefetched {
    pub batch: StoredBatch,
    /// Set if `batch` was reduced to the records that match the filter. Holds each record's sequence as an offset from
    /// the batch's first sequence. See [`Selected::offsets`].
    pub offsets: Option<Vec<u32>>,
    /// For a batch from another node, the offsets of the records that had been deleted when it was fetched. For a local
    /// batch, deletions are looked up at delivery.
    pub holes: Option<Vec<u32>>,
}

/// The contents of the shard at a reader's position.
enum Found {
    /// Messages to deliver, and the sequence at which the reader continues.
    Delivery(Delivery, Sequence),
    /// A batch without a matching message. Holds the sequence after the batch.
    Nothing(Sequence),
    /// Everything below this sequence was trimmed.
    Trimmed(Sequence),
    /// A batch that must be delivered whole, and exceeds the byte limit.
    TooLarge,
}

impl From<StoredBatch> for Prefetched {
    fn from(batch: StoredBatch) -> Self {
        let (offsets, holes) = (None, None);
        Self { batch, offsets, holes }
    }
}

impl From<Selected> for Prefetched {
    fn from(selected: Selected) -> Self {
        Self {
            offsets: selected.offsets,
            ..selected.batch.into()
        }
    }
}

/// A cursor over one shard.
pub struct ShardReader {
    source: Source,
    /// Used to find another replica if the current one is removed from this node.
    replicas: Weak<Replicas>,
    positions: Receiver<Positions>,
    /// Next sequence to examine.
    next: Sequence,
    /// The epoch token of the cursor that the reader resumed from. The token identifies the cluster that wrote the last
    /// message that the client read. Cleared once this shard is known to contain that same message.
    unverified_epoch: Option<u64>,
    /// Exclusive upper bound of the sequences to deliver.
    until: Sequence,
    /// Set if the reader does not follow the shard.
    end: Option<end::End>,
    /// If not empty, only messages in these ascending ranges are delivered.
    only: Vec<(Sequence, Sequence)>,
    filters: Option<Arc<FilterSet>>,
    /// The reader may have skipped a deleted message whose replacement it has not seen yet. See
    /// [`sync_tail`](Self::sync_tail).
    skipped_deleted: bool,
    /// Number of consecutive batches without a match.
    misses: usize,
    /// Number of consecutive batches without a match after which the subject index is used.
    misses_before_index: usize,
    /// Batches read ahead, starting with the one that contains `next`.
    ahead: ReadAhead,
    /// The sequence up to which batches have been read ahead.
    read_to: Sequence,
    /// The sequence since which every read has continued the previous one.
    sequential_from: Sequence,
    scan: Scan,
    downloads: offloaded::Downloads,
    /// Identifies the deletions that had happened when the read-ahead was fetched from another node. After further
    /// deletions, the batches are fetched again.
    ahead_as_of: DeletionVersion,
    /// When the previous step fetched the shard's first retained batch from another node.
    floor_fetched_at: Option<Instant>,
    fill_bytes: usize,
    /// Disables read-ahead.
    no_read_ahead: bool,
    /// Skips scheduled messages. Consumers receive them only when they are due.
    skip_scheduled: bool,
    /// The caller decodes the deliveries, so byte limits apply to the decompressed records instead of the stored batch.
    decoding: bool,
    /// Batches with any other codec are delivered uncompressed.
    codecs: Codecs,
    unconverted: Option<Box<UnconvertedBatches>>,
    consistency: Consistency,
    watch: Option<Box<Watch>>,
    matches: Option<Box<matches::Matches>>,
    compacted: Option<compacted::Compacted>,
    hides_unconfirmed: bool,
    /// The standby must have the messages below this sequence before a client receives the reader's results.
    required_tail: Sequence,
}

impl ShardReader {
    /// Creates a reader at `next`. Without filters, it delivers every message.
    pub(crate) fn new(replicas: &Replicas, source: ShardSource, next: Sequence, filters: Option<FilterSet>) -> Self {
        let (source, positions) = Source::of(source, &replicas.groups);
        Self {
            source,
            replicas: replicas.this.clone(),
            positions,
            next,
            unverified_epoch: None,
            until: Sequence::new(u64::MAX),
            end: None,
            only: Vec::new(),
            filters: filters.map(Arc::new),
            skipped_deleted: false,
            misses: 0,
            misses_before_index: MISSES_BEFORE_INDEX,
            ahead: ReadAhead::default(),
            read_to: next,
            sequential_from: next,
            scan: Scan::default(),
            downloads: offloaded::Downloads::new(replicas.frames.clone()),
            ahead_as_of: DeletionVersion::default(),
            floor_fetched_at: None,
            fill_bytes: FILL_BYTES,
            no_read_ahead: false,
            skip_scheduled: false,
            decoding: false,
            codecs: Codecs::ALL,
            unconverted: None,
            consistency: Consistency::Linearizable,
            watch: None,
            matches: None,
            compacted: None,
            hides_unconfirmed: false,
            required_tail: Sequence::FIRST,
        }
    }

    /// Sets the consistency that another replica must provide if the reader has to switch to it.
    pub fn with_consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    pub fn shard(&self) -> ShardId {
        self.source.shard()
    }

    /// Divides the read-ahead budget among `readers` concurrent readers.
    pub fn share_read_ahead(mut self, readers: usize) -> Self {
        self.fill_bytes = (FILL_BYTES / readers.max(1)).max(FILL_BYTES_MIN);
        self
    }

    /// Makes the reader scan every batch instead of using the subject index to skip ahead.
    #[cfg(any(test, feature = "test-util"))]
    pub fn scanning(mut self) -> Self {
        self.misses_before_index = usize::MAX;
        self
    }

    /// Moves the reader to `to`, for example to a message that the caller could not deliver, and drops the read-ahead.
    pub fn seek(&mut self, to: Sequence) {
        self.next = to;
        self.ahead.clear();
    }

    /// Restricts the reader to `from..until`. At the end of the range, the reader returns [`Step::AtTail`].
    pub fn read_range(&mut self, from: Sequence, until: Sequence) {
        if from < self.next {
            self.ahead.clear();
        }
        (self.next, self.until) = (from, until);
        self.only.clear();
    }

    /// Restricts the reader to `ranges`, which must be ascending and not empty. After the last range, the reader
    /// returns [`Step::AtTail`].
    pub fn read_ranges(&mut self, ranges: &[(Sequence, Sequence)]) {
        if let (Some((from, _)), Some((_, until))) = (ranges.first(), ranges.last()) {
            self.read_range(*from, *until);
        }
        if ranges.len() > 1 {
            self.only.extend_from_slice(ranges);
        }
    }

    fn is_in_ranges(&self, sequence: Sequence) -> bool {
        let at = self.only.partition_point(|(_, end)| *end <= sequence);
        self.only.is_empty() || self.only.get(at).is_some_and(|(first, _)| *first <= sequence)
    }

    /// Returns the size of the read-ahead in bytes.
    pub fn ahead_bytes(&self) -> usize {
        self.ahead.bytes() + self.scan.bytes(self.fill_bytes)
    }

    /// Drops the read-ahead. The batches are read again when needed.
    pub fn drop_read_ahead(&mut self) {
        self.ahead.clear();
        self.scan = Scan::default();
    }

    /// Disables or enables read-ahead. Disable it if there is no memory to keep prefetched batches, because the reader
    /// would otherwise drop and reread the same batches repeatedly.
    pub fn set_no_read_ahead(&mut self, no_read_ahead: bool) {
        self.no_read_ahead = no_read_ahead;
    }

    /// Returns `true` if the next step would return anything other than [`Step::AtTail`].
    pub fn has_more(&self) -> bool {
        self.positions().removed || !self.is_caught_up() || self.needs_other_replica()
    }

    /// Returns `true` if the local replica was removed or is lagging, so that new messages would arrive late or never.
    fn needs_other_replica(&self) -> bool {
        match &self.source {
            Source::Local { shared, groups } => !groups.is_serving(shared.group()) || self.is_lagging(shared.group()),
            Source::Remote(_) => false,
        }
    }

    fn is_lagging(&self, group: GroupId) -> bool {
        let replicas = || self.replicas.upgrade();
        self.consistency == Consistency::Linearizable && replicas().is_some_and(|replicas| replicas.is_lagging(group))
    }

    /// Returns the next sequence to examine.
    pub fn next(&self) -> Sequence {
        self.next
    }

    /// Returns the epoch token for a cursor at the reader's position. The token identifies the cluster that wrote the
    /// preceding message, so that a resumed read can detect diverged histories.
    pub fn epoch_token(&self) -> u64 {
        self.epoch_token_at(self.next)
    }

    /// Like [`epoch_token`](Self::epoch_token), for a position that the reader has passed.
    pub fn epoch_token_at(&self, next: Sequence) -> u64 {
        if let Some(mark) = self.unverified_epoch {
            return mark;
        }
        self.epochs().below(next).newest()
    }

    fn epochs(&self) -> crate::machine::Epochs {
        match &self.source {
            Source::Local { shared, .. } => shared.epochs().0,
            Source::Remote(remote) => remote.epochs(),
        }
    }

    /// Returns this stream's position in each of its source streams, and an exclusive upper bound on the sequences of
    /// the messages copied so far.
    pub(crate) fn source_progress(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        match &self.source {
            Source::Local { shared, .. } => shared.source_positions_and_tail(),
            Source::Remote(remote) => remote.source_progress(),
        }
    }

    /// Returns the shard's first retained sequence, tail and counters, as of the last applied log entry.
    pub fn positions(&self) -> Positions {
        let at = *self.positions.borrow();
        if self.hides_unconfirmed { at.visible() } else { at }
    }

    /// Waits until the shard has changed since the last call to `step`.
    pub async fn changed(&mut self) {
        // This cannot fail, because the reader keeps the channel's sender alive through its source.
        let _ = self.positions.changed().await;
    }

    /// Advances the reader. `messages` and `bytes` limit the size of a delivery, but a delivery always contains at
    /// least one whole message.
    #[boxed]
    pub async fn step(&mut self, messages: u64, bytes: u64) -> Result<Step, ReadError> {
        self.skip_unmatched();
        match (self.snapshot_end(), self.compacted) {
            // Boxed, so that the futures of other readers stay small.
            (Some(end), _) => Box::pin(self.step_watch(end, messages, bytes)).await,
            (None, Some(state)) => Box::pin(self.step_compacted(state, messages, bytes)).await,
            (None, None) => self.step_stored(messages, bytes).await,
        }
    }

    async fn step_stored(&mut self, messages: u64, bytes: u64) -> Result<Step, ReadError> {
        self.find_replica().await?;
        self.positions.mark_unchanged();
        let mut at = self.positions();
        if at.removed {
            return Err(ReadError::Removed);
        }
        self.check_history(at.tail).await?;
        let has_fresh_batch = self.take_fresh_batch();
        if self.next < at.floor && !has_fresh_batch {
            let floor = self.fill_from_floor(at.floor).await?;
            return Ok(self.truncated(floor));
        }
        at.tail = at.tail.min(self.until);
        if self.next >= at.tail {
            // Do not report the tail of a replica that was removed or is lagging, because it may never wake this
            // reader.
            return if self.needs_other_replica() {
                Ok(Step::Skipped)
            } else {
                Ok(Step::AtTail(at.tail))
            };
        }
        if self.is_read_ahead_stale() && !has_fresh_batch {
            self.ahead.clear();
        }
        let started = Instant::now();
        for examined in 0..SCAN_BATCHES {
            if examined > 0 && started.elapsed() >= SCAN_TIME_LIMIT {
                break;
            }
            if self.should_use_index()
                && let Some(step) = self.skip_to_next_match(at.tail).await?
            {
                return Ok(step);
            }
            if self.next >= at.tail {
                return Ok(Step::Skipped);
            }
            if let Err(error) = self.fill().await {
                return Box::pin(self.read_elsewhere(error)).await.map(|()| Step::Skipped);
            }
            if self.is_at_outline() {
                Box::pin(self.expand_outline()).await?;
                // Messages may have been deleted during the download.
                let was_deleted = self.positions().last_deletion > at.last_deletion && self.is_read_ahead_stale();
                if was_deleted || self.ahead.is_empty() || self.next < self.positions().floor {
                    return Ok(Step::Skipped);
                }
            }
            let found = self.examine_next(&at, messages.max(1), bytes)?;
            if self.needs_other_replica() {
                // Discard the result, because other replicas may have data that this replica is missing.
                return Ok(Step::Skipped);
            }
            match found {
                Found::Nothing(end) => {
                    self.next = end;
                    self.misses += 1;
                }
                Found::Trimmed(to) => return Ok(self.truncated(to)),
                Found::TooLarge => return Ok(Step::Skipped),
                Found::Delivery(delivery, next) => {
                    self.next = next;
                    self.depend_on(next);
                    self.misses = 0;
                    self.drop_passed();
                    return Ok(Step::Deliver(delivery));
                }
            }
        }
        tokio::task::yield_now().await;
        Ok(Step::Skipped)
    }

    fn should_use_index(&self) -> bool {
        let is_cheap = self
            .ahead
            .back()
            .is_some_and(|last| last.batch.end() > self.next && last.batch.record_count == 1);
        let factor = if is_cheap { SINGLE_MESSAGE_MISSES } else { 1 };
        self.misses / factor >= self.misses_before_index
    }

    /// Uses the subject index to skip batches without a match. Returns a step if the range was trimmed or the replica
    /// became unavailable during the lookup.
    async fn skip_to_next_match(&mut self, tail: Sequence) -> Result<Option<Step>, ReadError> {
        (self.misses, self.skipped_deleted) = (0, true);
        let (Some(filters), Source::Local { shared, groups }) = (&self.filters, &self.source) else {
            return Ok(None);
        };
        let (state, filters) = (groups.state().clone(), filters.clone());
        let (shard, from) = (shared.shard, self.next);
        let found = groups.read_disk(shared.group(), move || {
            state.next_match(shard, &filters, from, SUBJECTS_MAX)
        });
        let found = match found.await {
            Err(crate::raft::DiskReadError::Stalled) => return Ok(Some(Step::Skipped)),
            found => found?.map_err(storage)?,
        };
        // Read the first retained sequence after the lookup. Trimming raises it before it removes index entries, so a
        // trim that affected the lookup is always detected.
        let kept = self.kept_from();
        if self.needs_other_replica() {
            return Ok(Some(Step::Skipped));
        }
        if kept > self.next {
            return Ok(Some(self.truncated(kept)));
        }
        match found {
            NextMatch::At(next) => self.next = next.min(tail),
            NextMatch::NotFound => self.next = tail,
            NextMatch::TooManySubjects => self.misses_before_index = usize::MAX,
        }
        Ok(None)
    }

    /// Moves the reader past messages that retention has removed, and returns the step that reports the gap.
    fn truncated(&mut self, to: Sequence) -> Step {
        let to = self.without_unconfirmed(to);
        let from = std::mem::replace(&mut self.next, to);
        self.skipped_deleted = true;
        self.drop_passed();
        // Retention has deleted nothing in the gap of a recovery.
        if from < to && self.epochs().after_gaps(from.get()) >= to.get() {
            return Step::Skipped;
        }
        Step::Truncated { from, to }
    }

    /// Examines the batch at the reader's position. Retention may have removed the batch since `at` was sampled, or
    /// since the batch was read ahead.
    fn examine_next(&mut self, at: &Positions, messages: u64, bytes: u64) -> Result<Found, ReadError> {
        let Some(ahead) = self.ahead.front() else {
            return Ok(Found::Trimmed(at.tail));
        };
        let batch = &ahead.batch;
        if batch.base > self.next {
            return Ok(Found::Trimmed(batch.base));
        }
        let Some(holes) = self.holes(ahead, &self.intact())? else {
            return Ok(Found::Trimmed(self.kept_from().max(batch.end())));
        };
        self.skipped_deleted |= !holes.is_empty();
        let end = batch.end().min(self.until);
        self.convert_next(&holes)?;
        if self.unconverted_bytes().is_some_and(|size| size as u64 > bytes) {
            return Ok(Found::TooLarge);
        }
        let sliced = self
            .ahead
            .front()
            .map(|ahead| self.slice(ahead, &holes, messages, bytes));
        Ok(match sliced.transpose()?.flatten() {
            Some((delivery, next)) => Found::Delivery(delivery, next),
            None => Found::Nothing(end),
        })
    }

    /// Switches to another replica if the current one was removed or is lagging. The position does not change.
    #[boxed]
    pub async fn find_replica(&mut self) -> Result<(), ReadError> {
        if !self.needs_other_replica() {
            return self.check_history(self.positions().tail).await;
        }
        self.switch_replica().await
    }

    /// Waits until a log entry that is being applied has updated the shard's tail. Call this before treating the tail
    /// as the end of the shard.
    ///
    /// Applying an entry writes to storage first and updates the tail afterwards. In between, the reader may skip a
    /// message that the entry replaced, without seeing the replacement.
    #[boxed]
    pub async fn sync_tail(&mut self) {
        if !self.skipped_deleted || !self.is_caught_up() {
            return;
        }
        self.wait_for_apply().await;
        if self.may_have_passed_replaced() {
            Box::pin(self.depend_on_replacements()).await;
        }
        if self.end.is_some() {
            Box::pin(self.include_replacements()).await;
        }
        self.skipped_deleted = false;
    }

    /// Waits until the known tail covers everything that the reader has found in storage.
    pub(crate) async fn wait_for_apply(&mut self) {
        if let Source::Local { shared, groups } = &self.source
            && groups.directory().is_applying(shared.shard)
        {
            let (groups, shard) = (groups.clone(), shared.shard);
            let _ = run_blocking(move || groups.directory().wait_for_apply(shard)).await;
        }
    }

    /// Waits until the tail is beyond the reader's position, the shard is removed, or the reader must switch replicas.
    pub async fn wait_for_message(&mut self) {
        while self.positions().tail <= self.next && !self.positions().removed && !self.needs_other_replica() {
            self.changed().await;
        }
    }

    /// Switches to the best available replica. The position does not change.
    #[boxed]
    pub async fn switch_replica(&mut self) -> Result<(), ReadError> {
        let replicas = self.replicas.upgrade().ok_or_else(replica_unavailable)?;
        let source = replicas
            .current_source(self.source.shard())
            .ok_or_else(replica_unavailable)?;
        self.switch_to(&replicas, source).await
    }

    async fn switch_to(&mut self, replicas: &Replicas, source: ShardSource) -> Result<(), ReadError> {
        // Ensure that the new replica has all the messages that the previous replica had, and fetch its tail before the
        // reader reports it.
        let source = replicas.ready_at(source, self.consistency).await?;
        self.skip_unmatched();
        self.matches = None;
        (self.source, self.positions) = Source::of(source, &replicas.groups);
        self.drop_read_ahead();
        if let Source::Remote(remote) = &self.source {
            // Fetch the writer epochs, which are needed to build a cursor.
            remote.fetch(remote.positions().tail, 1).await?;
        }
        Ok(())
    }

    /// Returns the shard together with the replica that the reader currently uses. The reader may have switched
    /// replicas since it was created.
    pub fn access(&self, place: ShardPlace) -> Result<ShardAccess, ReadError> {
        let source = match &self.source {
            Source::Local { shared, groups } => ShardSource::Local {
                shared: shared.clone(),
                group: groups.get(shared.group()).ok_or_else(replica_unavailable)?,
            },
            Source::Remote(remote) => ShardSource::Remote(remote.clone()),
        };
        Ok(ShardAccess { place, source })
    }

    /// Returns the first sequence whose batch is still stored in the local replica.
    fn kept_from(&self) -> Sequence {
        match &self.source {
            Source::Local { shared, groups } => groups.state().batch_floor(shared.shard),
            Source::Remote(_) => Sequence::FIRST,
        }
    }
}

#[cfg(test)]
mod tests;
