//! Deletes a shard's oldest messages by age, by size limits, or up to a sequence. Trimming is exact to the message,
//! even within a batch.

use super::MessageStore;
use super::limits::SizeLimits;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::budget::WorkBudget;
use crate::model::{Sequence, StoredBatch, TimeUs};

/// Selects the messages to trim.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    /// Messages that exceed `max_messages` or `max_bytes`, if the stream discards old messages.
    Limits(SizeLimits),
    /// Messages that are older than `max_age_us` at `now`.
    Age { now: TimeUs, max_age_us: Option<u64> },
    /// Messages below this sequence.
    Below(Sequence),
    /// Like `Below`, but stops there even if the following batches contain only deleted messages.
    Done(Sequence),
}

impl Rule {
    /// Returns whether the oldest message must be deleted.
    pub fn wants(self, store: &MessageStore) -> bool {
        match self {
            Rule::Limits(limits) => {
                let (messages, bytes) = limits.excess(store);
                messages > 0 || bytes > 0
            }
            Rule::Age { now, max_age_us } => match (store.first_time, max_age_us) {
                (Some(first), Some(age)) => first.plus_us(age) <= now,
                (Some(_), None) => false,
                (None, Some(_) | None) => store.is_unsettled(),
            },
            Rule::Below(sequence) => store.floor < sequence.min(store.tail) || store.is_unsettled(),
            Rule::Done(sequence) => store.floor < sequence.min(store.tail),
        }
    }

    /// Returns whether the rest of the oldest batch must be deleted, given that its oldest message must be.
    fn wants_whole(self, store: &MessageStore, head: &Head) -> bool {
        match self {
            Rule::Limits(limits) => {
                let (messages, bytes) = limits.excess(store);
                head.messages <= messages || head.bytes <= bytes
            }
            Rule::Age { .. } => true,
            Rule::Below(sequence) | Rule::Done(sequence) => head.end <= sequence,
        }
    }
}

/// A summary of the shard's oldest retained batch.
#[derive(Debug)]
pub(super) struct Head {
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

impl MessageStore {
    /// Deletes the oldest messages as far as `rule` requires and the budget allows, and drops the batches that become
    /// empty.
    pub fn trim(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        rule: Rule,
        work: &mut WorkBudget,
    ) -> Result<Trimmed, ViewError> {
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
                self.release(head.base, head.messages, head.bytes);
                self.floor = head.end;
            } else {
                self.trim_within(view, rule, head)?;
            }
            self.settle(view, work)?;
        };
        if let Some(start) = start {
            self.drop_below_floor(view, sink, start)?;
        }
        Ok(Trimmed {
            messages: before - self.messages,
            more,
        })
    }

    /// Drops the remaining batches if all of their messages are deleted.
    pub fn drop_if_empty(&mut self, sink: &mut dyn ShardSink) {
        if self.messages == 0 && self.floor < self.tail {
            self.drop_records(sink, self.floor, self.tail);
            self.floor = self.tail;
        }
    }

    /// Deletes all messages and continues at sequence `base`. Producers are kept, because fenced producers must stay
    /// fenced.
    pub fn jump_to(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink, base: Sequence) -> Result<(), ViewError> {
        if let Some(first) = self.batch_at_or_before(view, self.floor)?
            && first.end() > self.floor
        {
            self.drop_records(sink, first.base, self.tail);
        }
        self.forget_head();
        (self.messages, self.bytes, self.first_time) = (0, 0, None);
        (self.floor, self.tail) = (base, base);
        Ok(())
    }

    /// Drops the batches from sequence `start` on that lie entirely before the first retained sequence.
    pub(super) fn drop_below_floor(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        start: Sequence,
    ) -> Result<(), ViewError> {
        let first_needed = match &self.head {
            Some(head) => head.base,
            None if self.is_unsettled() => self.floor,
            None => self.tail,
        };
        if first_needed > start {
            self.drop_records(sink, start, self.record_base(view, first_needed)?);
        }
        Ok(())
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
                self.release(head.base, 1, size);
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
    pub fn is_unsettled(&self) -> bool {
        self.messages > 0 && self.first_time.is_none()
    }

    /// Advances `floor` past deleted messages to the first retained one, as far as the budget allows. Updates
    /// `first_time` and the cached summary of the oldest batch.
    pub(super) fn settle(&mut self, view: &dyn ShardView, work: &mut WorkBudget) -> Result<(), ViewError> {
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
                // Even a deletion that must complete can stop here, because a later expiry skips the remaining batches.
                if FrozenRule::UniformWorkLimit.is_active(work.level()) && work.has_reached_read_limit() {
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
    pub(super) fn forget_head(&mut self) {
        self.head = None;
    }

    /// Returns the first sequence of the oldest retained batch.
    pub(super) fn head_base(&mut self, view: &dyn ShardView, work: &mut WorkBudget) -> Result<Sequence, ViewError> {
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
        if !FrozenRule::UniformWorkLimit.is_active(work.level()) {
            work.add(&batch);
        }
        Ok(head)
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
}
