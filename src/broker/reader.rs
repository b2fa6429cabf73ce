//! Reads one shard: recent batches from memory, others from `state/`; whole batches as the producer encoded them, or
//! cut to the requested part. Waiting for new messages means waiting for the next apply, without polling.

mod cut;
mod delivery;
mod fill;
mod history;
mod scan;
mod source;
mod waiting;
mod watch;
mod whole;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::watch::Receiver;

use scan::Scan;
use source::Source;
use watch::Watch;

pub use delivery::{Delivery, OwnedRecord};
pub(super) use watch::expired_marker;

use super::error::ReadError;
use super::lookup::{Consistency, left};
use super::remote::AsOf;
use super::{Broker, ShardAccess, ShardSource};
use crate::control::view::ShardPlace;
use crate::model::subject::FilterSet;
use crate::model::{GroupId, Sequence, ShardId, StoredBatch};
use crate::raft::Positions;
use crate::storage::{NextMatch, Selected, StorageError};
use crate::wire::internal as pb;

/// Approximate size of one read from memory or disk …
pub const FILL_BYTES: usize = 2 << 20;
/// … or this much when many shards are read at a time.
const FILL_BYTES_MIN: usize = 64 << 10;
/// Batches examined in one step when none has anything to deliver, before the reader yields …
const SCAN_BATCHES: usize = 256;
/// … and the time after which it yields earlier: the thread is shared.
const SCAN_TIME: Duration = Duration::from_millis(5);
/// After this many consecutive batches without a match, the postings are searched for the next match …
const DRY_BATCHES: usize = 8;
/// … unless that requires looking at more subjects than this.
const SUBJECTS_MAX: usize = 512;

/// The result of a step.
#[derive(Debug)]
pub enum Step {
    /// Messages to deliver. The reader now stands behind them.
    Deliver(Delivery),
    /// Nothing to deliver in the examined part, but there is more; `next` has advanced.
    Skipped,
    /// [from, to) is no longer retained; the reader stands at `to`.
    Truncated { from: Sequence, to: Sequence },
    /// Everything up to the tail was read.
    AtTail(Sequence),
}

pub(super) fn damaged(e: impl std::fmt::Display) -> ReadError {
    ReadError::Damaged(e.to_string())
}

pub(super) fn storage(e: StorageError) -> ReadError {
    if matches!(e, StorageError::Corrupt { .. }) {
        ReadError::Damaged(e.to_string())
    } else {
        ReadError::Storage(e.to_string())
    }
}

/// A batch that was read ahead.
struct Ahead {
    batch: StoredBatch,
    /// See [`Selected::offsets`].
    offsets: Option<Vec<u32>>,
    /// For a batch from another node: offsets of the records that were deleted when it was fetched. For a local batch
    /// they are looked up on delivery.
    holes: Option<Vec<u32>>,
}

/// What is stored at a reader's position.
enum Found {
    /// Messages to deliver, and the position behind them.
    Delivery(Delivery, Sequence),
    /// A batch with nothing for this reader, and its end.
    Nothing(Sequence),
    /// Everything below this sequence was trimmed.
    Gone(Sequence),
}

impl From<StoredBatch> for Ahead {
    fn from(batch: StoredBatch) -> Self {
        let (offsets, holes) = (None, None);
        Self { batch, offsets, holes }
    }
}

impl From<Selected> for Ahead {
    fn from(selected: Selected) -> Self {
        Self {
            offsets: selected.offsets,
            ..selected.batch.into()
        }
    }
}

/// A reader's position in one shard.
pub struct ShardReader {
    source: Source,
    /// Finds another replica when the one that is read leaves this node.
    broker: Weak<Broker>,
    positions: Receiver<Positions>,
    /// Next sequence to examine. Advanced by this reader.
    next: Sequence,
    /// See [`ahead`](Self::ahead).
    read_in: Option<u64>,
    /// Nothing from here on is delivered.
    until: Sequence,
    /// Only messages in these ranges are, ascending; empty: all.
    only: Vec<(Sequence, Sequence)>,
    filters: Option<Arc<FilterSet>>,
    /// Messages may have been passed over because they were removed: see [`settle`](Self::settle).
    has_passed: bool,
    /// Consecutive batches with nothing for this reader.
    dry: usize,
    /// After this many of them the postings are searched.
    ask_after: usize,
    /// Batches read ahead, beginning with the one that holds `next`.
    ahead: VecDeque<Ahead>,
    /// The end of what was read last.
    read_to: Sequence,
    scan: Scan,
    /// For batches from another node: which deletions they take into account.
    ahead_as_of: AsOf,
    fill_bytes: usize,
    /// Reads no more at a time than necessary.
    frugal: bool,
    /// For clients of a consumer: they get a message when its time has come.
    but_waiting: bool,
    /// The caller decodes what is delivered: its size is that of its records, not of the batch that contained them.
    decoding: bool,
    consistency: Consistency,
    watch: Option<Box<Watch>>,
}

impl ShardReader {
    /// A reader at `next`. Without filters everything is delivered.
    pub(super) fn new(broker: &Broker, source: ShardSource, next: Sequence, filters: Option<FilterSet>) -> Self {
        let (source, positions) = Source::of(source, broker.groups());
        Self {
            source,
            broker: broker.this.clone(),
            positions,
            next,
            read_in: None,
            until: Sequence::new(u64::MAX),
            only: Vec::new(),
            filters: filters.map(Arc::new),
            has_passed: false,
            dry: 0,
            ask_after: DRY_BATCHES,
            ahead: VecDeque::new(),
            read_to: next,
            scan: Scan::default(),
            ahead_as_of: AsOf::default(),
            fill_bytes: FILL_BYTES,
            frugal: false,
            but_waiting: false,
            decoding: false,
            consistency: Consistency::Linearizable,
            watch: None,
        }
    }

    /// The consistency that another replica must provide if this reader has to switch to it.
    pub fn with(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// The shard that is read.
    pub fn shard(&self) -> ShardId {
        self.source.shard()
    }

    /// Limits reading ahead for one of this many simultaneous readers.
    pub fn among(mut self, readers: usize) -> Self {
        self.fill_bytes = (FILL_BYTES / readers.max(1)).max(FILL_BYTES_MIN);
        self
    }

    /// Never uses the postings.
    #[cfg(test)]
    pub(crate) fn scanning(mut self) -> Self {
        self.ask_after = usize::MAX;
        self
    }

    /// Limits what is delivered by its decompressed size.
    pub fn decoding(mut self) -> Self {
        self.decoding = true;
        self
    }

    /// Returns to a message that was delivered and not accepted.
    pub fn go_back(&mut self, to: Sequence) {
        self.next = to;
        self.ahead.clear();
    }

    /// Reads these messages next, and then is at the tail.
    pub fn read_range(&mut self, from: Sequence, until: Sequence) {
        if from < self.next {
            self.ahead.clear();
        }
        (self.next, self.until) = (from, until);
        self.only.clear();
    }

    /// Reads the messages in these ranges next, and then is at the tail. They are ascending, and at least one.
    pub fn read_ranges(&mut self, ranges: &[(Sequence, Sequence)]) {
        if let (Some((from, _)), Some((_, until))) = (ranges.first(), ranges.last()) {
            self.read_range(*from, *until);
        }
        if ranges.len() > 1 {
            self.only.extend_from_slice(ranges);
        }
    }

    fn is_meant(&self, sequence: Sequence) -> bool {
        let at = self.only.partition_point(|(_, end)| *end <= sequence);
        self.only.is_empty() || self.only.get(at).is_some_and(|(first, _)| *first <= sequence)
    }

    /// Bytes of the batches read ahead.
    pub fn ahead_bytes(&self) -> usize {
        let ahead: usize = self.ahead.iter().map(|a| a.batch.batch.len()).sum();
        ahead + self.scan.bytes(self.fill_bytes)
    }

    /// Drops the batches read ahead; they are read again when needed.
    pub fn forget_ahead(&mut self) {
        self.ahead = VecDeque::new();
        self.scan = Scan::default();
    }

    /// Turns reading ahead off or on: a reader that cannot keep what it reads ahead would read it again and again.
    pub fn set_frugal(&mut self, frugal: bool) {
        self.frugal = frugal;
    }

    /// Whether a step would find anything but the tail.
    pub fn has_more(&self) -> bool {
        let at = self.positions();
        at.removed || self.next < at.floor || self.next < at.tail || self.is_orphan()
    }

    /// Whether the replica that is read has left this node or is behind, so that it returns new messages late or never.
    fn is_orphan(&self) -> bool {
        match &self.source {
            Source::Here { shared, groups } => !groups.holds(shared.group()) || self.is_behind(shared.group()),
            Source::There(_) => false,
        }
    }

    fn is_behind(&self, group: GroupId) -> bool {
        let broker = || self.broker.upgrade();
        self.consistency == Consistency::Linearizable && broker().is_some_and(|broker| broker.is_behind(group))
    }

    /// Next sequence to be examined.
    pub fn next(&self) -> Sequence {
        self.next
    }

    /// The mark of the epoch in which the message before the position was written.
    pub fn mark(&self) -> u64 {
        if let Some(mark) = self.read_in {
            return mark;
        }
        let epochs = match &self.source {
            Source::Here { shared, .. } => shared.epochs().0,
            Source::There(remote) => remote.epochs(),
        };
        epochs.below(self.next).newest()
    }

    /// How far other streams were gathered into this one, with a tail below which all of that is.
    pub(super) fn gathered(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        match &self.source {
            Source::Here { shared, .. } => shared.gathered_below(),
            Source::There(remote) => remote.gathered(),
        }
    }

    /// Positions as of the last apply.
    pub fn positions(&self) -> Positions {
        *self.positions.borrow()
    }

    /// Returns when the shard has changed since the last call of `step`.
    pub async fn changed(&mut self) {
        // The sender lives in the source, which this reader holds.
        let _ = self.positions.changed().await;
    }

    /// Takes one step. `messages` and `bytes` bound what is delivered, except that one message is always delivered
    /// whole.
    pub async fn step(&mut self, messages: u64, bytes: u64) -> Result<Step, ReadError> {
        match self.snapshot_end() {
            // Boxed, so that the futures of other readers stay small.
            Some(end) => Box::pin(self.step_watch(end, messages, bytes)).await,
            None => self.step_stored(messages, bytes).await,
        }
    }

    async fn step_stored(&mut self, messages: u64, bytes: u64) -> Result<Step, ReadError> {
        self.find_replica().await?;
        let mut at = *self.positions.borrow_and_update();
        if at.removed {
            return Err(ReadError::Removed);
        }
        self.check_history(at.tail).await?;
        if self.next < at.floor {
            if let Source::There(remote) = &self.source {
                // The cursor needs the epoch there, which comes with a fetch.
                remote.fetch(at.floor, 1).await?;
            }
            return Ok(self.truncated(at.floor));
        }
        at.tail = at.tail.min(self.until);
        if self.next >= at.tail {
            // A replica that left a moment ago would never wake this reader.
            return match self.is_orphan() {
                true => Ok(Step::Skipped),
                false => Ok(Step::AtTail(at.tail)),
            };
        }
        if let Source::There(remote) = &self.source
            && !remote.is_current(self.ahead_as_of)
        {
            self.ahead.clear();
        }
        let begun = Instant::now();
        for looked in 0..SCAN_BATCHES {
            if looked > 0 && begun.elapsed() >= SCAN_TIME {
                break;
            }
            if self.dry >= self.ask_after
                && let Some(step) = self.leap(at.tail).await?
            {
                return Ok(step);
            }
            if self.next >= at.tail {
                return Ok(Step::Skipped);
            }
            self.fill().await?;
            let found = self.look(&at, messages.max(1), bytes)?;
            if self.is_orphan() {
                // It may be missing only in this replica.
                return Ok(Step::Skipped);
            }
            match found {
                Found::Nothing(end) => {
                    self.next = end;
                    self.dry += 1;
                }
                Found::Gone(to) => return Ok(self.truncated(to)),
                Found::Delivery(delivery, next) => {
                    self.next = next;
                    self.dry = 0;
                    self.drop_passed();
                    return Ok(Step::Deliver(delivery));
                }
            }
        }
        tokio::task::yield_now().await;
        Ok(Step::Skipped)
    }

    /// Uses the postings to skip batches with nothing for this reader. Returns a step of its own if the skipped range
    /// has changed meanwhile.
    async fn leap(&mut self, tail: Sequence) -> Result<Option<Step>, ReadError> {
        (self.dry, self.has_passed) = (0, true);
        let (Some(filters), Source::Here { shared, groups }) = (&self.filters, &self.source) else {
            return Ok(None);
        };
        let (state, filters) = (groups.state().clone(), filters.clone());
        let (shard, from) = (shared.shard, self.next);
        let found = tokio::task::spawn_blocking(move || state.next_match(shard, &filters, from, SUBJECTS_MAX));
        let found = found
            .await
            .map_err(|e| ReadError::Storage(e.to_string()))?
            .map_err(storage)?;
        // The floor is read last: postings are removed only after it was raised.
        let kept = self.kept_from();
        if self.is_orphan() {
            return Ok(Some(Step::Skipped));
        }
        if kept > self.next {
            return Ok(Some(self.truncated(kept)));
        }
        match found {
            NextMatch::At(next) => self.next = next.min(tail),
            NextMatch::Nowhere => self.next = tail,
            NextMatch::TooManySubjects => self.ask_after = usize::MAX,
        }
        Ok(None)
    }

    /// Skips trimmed messages, and returns the gap.
    fn truncated(&mut self, to: Sequence) -> Step {
        let from = std::mem::replace(&mut self.next, to);
        self.has_passed = true;
        self.drop_passed();
        Step::Truncated { from, to }
    }

    /// What is stored at `next`. The shard may have been trimmed further since its positions were taken, and since the
    /// batch was read.
    fn look(&mut self, at: &Positions, messages: u64, bytes: u64) -> Result<Found, ReadError> {
        let Some(ahead) = self.ahead.front() else {
            return Ok(Found::Gone(at.tail));
        };
        let batch = &ahead.batch;
        if batch.base > self.next {
            return Ok(Found::Gone(batch.base));
        }
        let Some(holes) = self.holes(ahead)? else {
            return Ok(Found::Gone(self.kept_from().max(batch.end())));
        };
        self.has_passed |= !holes.is_empty();
        Ok(match self.cut(ahead, &holes, messages, bytes)? {
            Some((delivery, next)) => Found::Delivery(delivery, next),
            None => Found::Nothing(batch.end().min(self.until)),
        })
    }

    /// If the replica that is read has left this node, continues with another one at the same position.
    pub async fn find_replica(&mut self) -> Result<(), ReadError> {
        if !self.is_orphan() {
            return self.check_history(self.positions().tail).await;
        }
        self.move_on().await
    }

    /// To be called before the tail is taken for the end. An entry is written before its tail is published, so the reader may have passed
    /// over a message that an entry has replaced, and not know of the new one yet. Afterwards it does.
    pub async fn settle(&mut self) {
        if let Source::Here { shared, groups } = &self.source
            && self.has_passed
            && self.next >= self.positions().tail
        {
            if groups.directory().is_applying(shared.shard) {
                let (groups, shard) = (groups.clone(), shared.shard);
                let _ = tokio::task::spawn_blocking(move || groups.directory().wait_for_apply(shard)).await;
            }
            self.has_passed = false;
        }
    }

    /// Waits until there may be a message at the position.
    pub async fn reached(&mut self) {
        let next = self.next;
        // The sender lives in the source, which this reader holds.
        let _ = self.positions.wait_for(|at| at.tail > next || at.removed).await;
    }

    /// Goes on at the same position with whichever replica is fit to be read now.
    pub async fn move_on(&mut self) -> Result<(), ReadError> {
        let broker = self.broker.upgrade().ok_or_else(left)?;
        let source = broker.source_now(self.source.shard()).ok_or_else(left)?;
        // The new replica then has everything that the old one had, and its tail is known before it is reported.
        let source = broker.ready_at(source, self.consistency).await?;
        (self.source, self.positions) = Source::of(source, broker.groups());
        self.forget_ahead();
        if let Source::There(remote) = &self.source {
            // Tells the epochs, which a cursor needs.
            remote.fetch(remote.positions().tail, 1).await?;
        }
        Ok(())
    }

    /// The shard as this reader reads it now, possibly from another replica than at the start.
    pub fn access(&self, place: ShardPlace) -> Result<ShardAccess, ReadError> {
        let source = match &self.source {
            Source::Here { shared, groups } => ShardSource::Here {
                shared: shared.clone(),
                group: groups.get(shared.group()).ok_or_else(left)?,
            },
            Source::There(remote) => ShardSource::There(remote.clone()),
        };
        Ok(ShardAccess { place, source })
    }

    /// The first sequence whose batch the local replica still has.
    fn kept_from(&self) -> Sequence {
        match &self.source {
            Source::Here { shared, groups } => groups.state().batch_floor(shared.shard),
            Source::There(_) => Sequence::FIRST,
        }
    }

    /// Offsets of the deleted records of a batch. `None`: it was trimmed since it was read.
    fn holes(&self, ahead: &Ahead) -> Result<Option<Vec<u32>>, ReadError> {
        match (&self.source, &ahead.holes) {
            (_, Some(holes)) => Ok(Some(holes.clone())),
            (Source::Here { shared, groups }, None) => {
                let holes = groups.state().deleted_of(shared.shard, ahead.batch.base);
                holes.map_err(damaged)
            }
            (Source::There(_), None) => Ok(Some(Vec::new())),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
