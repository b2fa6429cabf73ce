//! Deletes a shard's oldest messages by age, by size limits, or up to a sequence. Trimming is exact to the message,
//! even within a batch.

use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::model::batch::{BatchHeader, BatchView};
use crate::model::limits::{EXPIRE_SUBJECTS_MAX, TRIM_BATCHES_MAX, TRIM_BYTES_MAX, TRIM_RECORDS_MAX};
use crate::model::{Sequence, StoredBatch, TimeUs};
use crate::wire::internal::v1 as pb;

/// Selects the messages to trim.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    /// Messages that exceed `max_messages` or `max_bytes`, if the stream discards old messages.
    Limits,
    /// Messages that are older than `max_age` at `now`.
    Age { now: TimeUs },
    /// Messages below this sequence.
    Below(Sequence),
    /// Like `Below`, but stops there even if the following batches contain only deleted messages.
    Done(Sequence),
}

impl Rule {
    /// Returns whether the oldest message must be deleted.
    pub fn wants(self, machine: &ShardMachine) -> bool {
        match self {
            Rule::Limits => {
                let (messages, bytes) = machine.excess();
                messages > 0 || bytes > 0
            }
            Rule::Age { now } => match (machine.first_time, machine.bounds.max_age_us) {
                (Some(first), Some(age)) => first.plus_us(age) <= now,
                (Some(_), None) => false,
                (None, Some(_) | None) => machine.is_unsettled(),
            },
            Rule::Below(sequence) => machine.floor < sequence.min(machine.tail) || machine.is_unsettled(),
            Rule::Done(sequence) => machine.floor < sequence.min(machine.tail),
        }
    }

    /// Returns whether the rest of the oldest batch must be deleted, given that its oldest message must be.
    fn wants_whole(self, machine: &ShardMachine, head: &Head) -> bool {
        match self {
            Rule::Limits => {
                let (messages, bytes) = machine.excess();
                head.messages <= messages || head.bytes <= bytes
            }
            Rule::Age { .. } => true,
            Rule::Below(sequence) | Rule::Done(sequence) => head.end <= sequence,
        }
    }
}

/// Returns the maximum number of stored batches that one log entry may read.
pub(crate) fn batches_max(config: &pb::ShardConfig) -> usize {
    config
        .trim_batches_max
        .map_or(TRIM_BATCHES_MAX, |max| max.max(1) as usize)
}

/// The work budget of one log entry.
///
/// The budget keeps a purge of a large shard from stalling its Raft group. Every replica must stop at the same batch,
/// so the work that is counted must not depend on cached state.
#[derive(Debug)]
pub(crate) struct WorkBudget {
    /// Feature level of the log entry.
    level: u32,
    batches: usize,
    bytes: usize,
    /// Number of records in the batches that were read. The budget limits this number from feature level 3.
    records: usize,
    /// Number of subjects that need index lookups because a message expired or was delivered. The budget limits this
    /// number from feature level 3.
    subjects: usize,
    batches_max: usize,
    /// Maximum number of fully deleted batches to skip at the start of the shard. This applies even to an otherwise
    /// unlimited budget, because a later log entry can continue the skipping.
    passed_max: usize,
}

impl WorkBudget {
    /// Creates the budget for a log entry at feature level `level`.
    pub fn of(level: u32, config: &pb::ShardConfig) -> Self {
        let batches_max = batches_max(config);
        Self {
            level,
            batches: 0,
            bytes: 0,
            records: 0,
            subjects: 0,
            batches_max,
            passed_max: batches_max,
        }
    }

    /// Creates a budget for deletions that must complete within one log entry. It limits only the skipping of fully
    /// deleted batches, which can continue later.
    pub fn unlimited(config: &pb::ShardConfig) -> Self {
        Self {
            batches_max: usize::MAX,
            ..Self::of(2, config)
        }
    }

    pub fn level(&self) -> u32 {
        self.level
    }

    /// Charges the read of a batch to the budget. From feature level 2, the batch's decompressed size counts.
    pub fn add(&mut self, batch: &StoredBatch) {
        self.batches += 1;
        self.records += batch.record_count as usize;
        let header = if self.level >= 2 {
            BatchHeader::peek(&batch.batch).ok()
        } else {
            None
        };
        self.bytes += batch
            .batch
            .len()
            .max(header.map_or(0, |header| header.body_bytes as usize));
    }

    /// Charges the read of a timer record, which counts as one batch.
    pub fn add_lookup(&mut self) {
        self.batches += 1;
    }

    /// Counts subjects that will be looked up in the index.
    pub fn add_subjects(&mut self, count: usize) {
        self.subjects += count;
    }

    /// Returns how many more subjects the log entry may look up.
    pub fn subjects_left(&self) -> usize {
        if self.level >= 3 {
            EXPIRE_SUBJECTS_MAX.saturating_sub(self.subjects)
        } else {
            usize::MAX
        }
    }

    /// Returns whether the remaining work must wait for the next log entry.
    pub fn is_spent(&self) -> bool {
        self.batches_max < usize::MAX && (self.has_passed_enough() || self.subjects_left() == 0)
    }

    fn has_passed_enough(&self) -> bool {
        self.batches >= self.passed_max
            || self.bytes >= TRIM_BYTES_MAX
            || (self.level >= 3 && self.records >= TRIM_RECORDS_MAX)
    }
}

/// A summary of the shard's oldest retained batch.
#[derive(Debug)]
pub(crate) struct Head {
    base: Sequence,
    /// The exclusive end of the batch.
    end: Sequence,
    append_time: TimeUs,
    /// The number of retained messages in the batch.
    messages: u64,
    /// The total size of those messages.
    bytes: u64,
    /// The size of each message in the batch, or 0 for a deleted message. Loaded only when the batch is partly trimmed.
    sizes: Option<Vec<u32>>,
}

#[derive(Debug, Default)]
pub(crate) struct Trimmed {
    pub messages: u64,
    /// Whether the log entry reached its work limit before all selected messages were deleted.
    pub more: bool,
}

impl ShardMachine {
    /// Deletes the oldest messages as far as `rule` requires and the budget allows, and drops the batches that become
    /// empty.
    pub(crate) fn trim(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        rule: Rule,
        work: &mut WorkBudget,
    ) -> Result<Trimmed, ViewError> {
        if matches!(rule, Rule::Limits) && self.is_scanning_inherited(work.level) {
            return Ok(Trimmed::default());
        }
        let before = self.messages;
        let mut start = None;
        let more = loop {
            if self.messages == 0 || !rule.wants(self) {
                break false;
            }
            if work.is_spent() {
                break true;
            }
            if self.is_unsettled() {
                start.get_or_insert(self.floor);
                self.settle(view, work)?;
                continue;
            }
            let head = self.first_head(view, work)?;
            start.get_or_insert(head.base);
            if matches!(rule, Rule::Below(sequence) | Rule::Done(sequence) if sequence >= self.tail) {
                // All messages are removed, so there is no need to read any.
                self.messages = 0;
                self.bytes = 0;
            } else if rule.wants_whole(self, &head) {
                self.messages -= head.messages;
                self.bytes -= head.bytes;
                self.floor = head.end;
            } else {
                self.trim_within(view, rule, head)?;
            }
            self.settle(view, work)?;
        };
        if let Some(start) = start {
            self.drop_below_floor(sink, start);
        }
        Ok(Trimmed {
            messages: before - self.messages,
            more,
        })
    }

    /// Drops the batches from sequence `start` on that lie entirely before the first retained sequence.
    pub(crate) fn drop_below_floor(&self, sink: &mut dyn ShardSink, start: Sequence) {
        let first_needed = match &self.head {
            Some(head) => head.base,
            None if self.is_unsettled() => self.floor,
            None => self.tail,
        };
        if first_needed > start {
            sink.drop_batches(self.shard, start, first_needed);
        }
    }

    /// Trims the oldest batch message by message, and keeps its summary cached.
    fn trim_within(&mut self, view: &dyn ShardView, rule: Rule, mut head: Head) -> Result<(), ViewError> {
        let sizes = match head.sizes.take() {
            Some(sizes) => sizes,
            None => {
                let batch = self.batch_at(view, head.base)?;
                self.record_sizes(view, &batch)?
            }
        };
        while self.floor < head.end && rule.wants(self) {
            let size = u64::from(sizes[self.floor.since(head.base) as usize]);
            if size > 0 {
                self.messages -= 1;
                self.bytes -= size;
                head.messages -= 1;
                head.bytes -= size;
            }
            self.floor = self.floor.plus(1);
        }
        head.sizes = Some(sizes);
        self.head = Some(head);
        Ok(())
    }

    /// Returns whether the shard still starts with fully deleted batches, because there were too many to skip in one
    /// log entry. The next expiry command continues to skip them.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.messages > 0 && self.first_time.is_none()
    }

    /// Advances `floor` past deleted messages to the first retained one, as far as the budget allows. Updates
    /// `first_time` and the cached summary of the oldest batch.
    pub(crate) fn settle(&mut self, view: &dyn ShardView, work: &mut WorkBudget) -> Result<(), ViewError> {
        while self.messages > 0 {
            let mut head = match self.head.take() {
                Some(head) => head,
                None => {
                    let (head, batch) = self.read_head(view)?;
                    work.add(&batch);
                    head
                }
            };
            if head.messages == 0 {
                self.floor = head.end;
                if work.level >= 2 && work.has_passed_enough() {
                    self.first_time = None;
                    return Ok(());
                }
                continue;
            }
            if let Some(sizes) = &head.sizes {
                while sizes[self.floor.since(head.base) as usize] == 0 {
                    self.floor = self.floor.plus(1);
                }
            }
            self.first_time = Some(head.append_time);
            // Most batches are trimmed whole or not at all, so keep the message sizes only while the batch is partly
            // trimmed.
            if self.floor == head.base {
                head.sizes = None;
            }
            self.head = Some(head);
            return Ok(());
        }
        self.head = None;
        self.floor = self.tail;
        self.first_time = None;
        Ok(())
    }

    /// Drops the cached summary of the oldest batch after that batch has changed.
    pub(crate) fn forget_head(&mut self) {
        self.head = None;
    }

    /// Returns the first sequence of the oldest retained batch.
    pub(crate) fn head_base(&mut self, view: &dyn ShardView, work: &mut WorkBudget) -> Result<Sequence, ViewError> {
        let head = self.first_head(view, work)?;
        let base = head.base;
        self.head = Some(head);
        Ok(base)
    }

    /// Returns the summary of the oldest retained batch at the start of a log entry, from the cache or from storage.
    ///
    /// The read is not charged to the work budget, because only replicas without a cached summary need it, and all
    /// replicas must count the same work. Feature level 1 does charge the read, because the behaviour of a released
    /// level never changes.
    fn first_head(&mut self, view: &dyn ShardView, work: &mut WorkBudget) -> Result<Head, ViewError> {
        if let Some(head) = self.head.take() {
            return Ok(head);
        }
        let (head, batch) = self.read_head(view)?;
        if work.level < 2 {
            work.add(&batch);
        }
        Ok(head)
    }

    /// Returns the batch that contains a retained sequence.
    pub(crate) fn batch_at(&self, view: &dyn ShardView, sequence: Sequence) -> Result<StoredBatch, ViewError> {
        match self.batch_at_or_before(view, sequence)? {
            Some(batch) if batch.end() > sequence => Ok(batch),
            Some(_) | None => Err(ViewError(format!(
                "shard {}: sequence {sequence} is retained, but no batch holds it",
                self.shard
            ))),
        }
    }

    /// Returns the batch whose first sequence is `base`. The batch must have retained messages.
    pub(super) fn batch_with(&self, view: &dyn ShardView, base: Sequence) -> Result<StoredBatch, ViewError> {
        if let Some(batch) = self.written.replaced.get(&base) {
            return Ok(batch.clone());
        }
        let missing = || ViewError(format!("shard {}: the batch at {base} is missing", self.shard));
        view.batch(self.shard, base)?.ok_or_else(missing)
    }

    fn read_head(&self, view: &dyn ShardView) -> Result<(Head, StoredBatch), ViewError> {
        let batch = self.batch_at(view, self.floor)?;
        let mut head = Head {
            base: batch.base,
            end: batch.end(),
            append_time: batch.append_time,
            messages: batch.stored_count(),
            bytes: 0,
            sizes: None,
        };
        let plain = self.floor == batch.base && batch.rejected.is_empty();
        if plain && (!self.has_holes() || self.holes(view, batch.base)?.is_empty()) {
            head.bytes = self.open(&batch)?.message_bytes();
            return Ok((head, batch));
        }
        let sizes = self.record_sizes(view, &batch)?;
        let retained = &sizes[self.floor.since(batch.base) as usize..];
        head.messages = retained.iter().filter(|size| **size > 0).count() as u64;
        head.bytes = retained.iter().map(|size| u64::from(*size)).sum();
        head.sizes = Some(sizes);
        Ok((head, batch))
    }

    /// Returns the size of each message in a batch in sequence order, with 0 for a deleted message.
    fn record_sizes(&self, view: &dyn ShardView, batch: &StoredBatch) -> Result<Vec<u32>, ViewError> {
        let mut sizes = Vec::with_capacity(batch.stored_count() as usize);
        let mut rejected = batch.rejected.iter().copied().peekable();
        for brief in self.open(batch)?.briefs() {
            let brief = brief.map_err(|error| self.damaged(batch, error))?;
            if rejected.next_if_eq(&brief.position).is_none() {
                sizes.push(brief.size);
            }
        }
        if sizes.len() as u64 != batch.stored_count() {
            return Err(self.damaged(batch, "its record count differs from the stored count"));
        }
        if self.has_holes() {
            for hole in self.holes(view, batch.base)? {
                match sizes.get_mut(hole as usize) {
                    Some(size) => *size = 0,
                    None => return Err(self.damaged(batch, "a deleted offset is out of range")),
                }
            }
        }
        Ok(sizes)
    }

    pub(crate) fn open(&self, batch: &StoredBatch) -> Result<BatchView, ViewError> {
        BatchView::trusted(batch.batch.clone()).map_err(|error| self.damaged(batch, error))
    }

    pub(crate) fn damaged(&self, batch: &StoredBatch, why: impl std::fmt::Display) -> ViewError {
        ViewError(format!(
            "shard {}: the stored batch at {} is damaged: {why}",
            self.shard, batch.base
        ))
    }
}
