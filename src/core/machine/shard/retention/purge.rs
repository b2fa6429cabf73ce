//! Purges messages on request: up to a sequence, all but the last N, or by subject.

use std::ops::Range;

use super::trim::{Rule, WorkBudget};
use crate::machine::outcome::{PurgeOutcome, PurgeRejection};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::model::subject::Filter;
use crate::model::{Sequence, StoredBatch};
use crate::wire::internal::v1 as pb;

/// The progress of the search for the messages to keep.
enum Keep {
    /// The messages below this sequence should be deleted.
    Below(Sequence),
    /// The search reached the work limit. It must still find `remaining` messages to keep, before the sequence `below`.
    Unfinished { remaining: u64, below: Sequence },
}

/// A batch from which messages are deleted.
#[derive(Clone, Copy)]
pub(crate) enum AffectedBatch<'a> {
    Read(&'a StoredBatch),
    /// A batch that has not been read from storage: its first sequence, and its original number of messages.
    Known(Sequence, u64),
}

impl ShardMachine {
    /// Applies a purge. A rejected purge returns `Ok(Err(_))` and changes nothing. The work is bounded, so the outcome
    /// may contain a follow-up purge to propose.
    ///
    /// The IDs of purged messages leave the deduplication window, so the messages can be published again. A purge
    /// without a filter also removes the IDs of all older messages.
    pub fn apply_purge(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        purge: &pb::Purge,
    ) -> Result<Result<PurgeOutcome, PurgeRejection>, ViewError> {
        if let Some(denied) = self.check_purge_allowed(purge) {
            return Ok(Err(denied));
        }
        if level >= 2
            && let Some(sequence) = purge.only_sequence
        {
            return self.delete_one(view, sink, sequence).map(Ok);
        }
        let filter = match purge.filter.as_str() {
            "" => None,
            text => match Filter::parse(text) {
                Ok(filter) => (!filter.is_all()).then_some(filter),
                Err(error) => return Ok(Err(error.into())),
            },
        };
        let mut work = WorkBudget::of(level, &self.config);
        let below = purge.before_sequence.map_or(self.tail, Sequence::new).min(self.tail);
        let below = match purge.keep {
            None => below,
            Some(keep) => match self.find_kept(view, filter.as_ref(), below, keep, &mut work)? {
                Keep::Below(below) => below,
                Keep::Unfinished { remaining, below } => {
                    return Ok(Ok(PurgeOutcome {
                        messages: 0,
                        next: Some(pb::Purge {
                            before_sequence: Some(below.get()),
                            keep: Some(remaining),
                            ..purge.clone()
                        }),
                    }));
                }
            },
        };
        let before = self.messages;
        let next = match filter {
            None => {
                // Nothing is purged if `keep` covers all messages.
                let purges_any = purge.keep.is_none() || below > self.floor;
                let trimmed = self.trim(view, sink, Rule::Below(below), &mut work)?;
                if level >= 2 && purges_any {
                    let gone = below.min(self.floor);
                    self.purge_ids(sink, |ids, rewrite| ids.purge_below(gone, rewrite));
                    self.forget_ids(sink);
                }
                trimmed.more.then_some(self.floor)
            }
            Some(filter) => {
                let from = purge.from_sequence.map_or(self.floor, Sequence::new).max(self.floor);
                let mut gone = Vec::new();
                let next = self.delete_matching(view, sink, &filter, from..below, &mut work, &mut gone)?;
                if level >= 2 {
                    self.purge_ids(sink, |ids, rewrite| ids.purge(&gone, rewrite));
                }
                next
            }
        };
        self.write(sink);
        Ok(Ok(PurgeOutcome {
            messages: before - self.messages,
            next: next.map(|from| pb::Purge {
                before_sequence: Some(below.get()),
                keep: None,
                from_sequence: Some(from.get()),
                ..purge.clone()
            }),
        }))
    }

    /// Finds the sequence below which a purge must delete in order to keep the last `keep` matching messages before
    /// `below`.
    fn find_kept(
        &self,
        view: &dyn ShardView,
        filter: Option<&Filter>,
        below: Sequence,
        keep: u64,
        work: &mut WorkBudget,
    ) -> Result<Keep, ViewError> {
        if filter.is_none() && !self.has_holes() {
            let retained = below.since(self.floor);
            return Ok(Keep::Below(self.floor.plus(retained.saturating_sub(keep))));
        }
        let mut at = below;
        let mut remaining = keep;
        while remaining > 0 && at > self.floor {
            if work.is_spent() {
                return Ok(Keep::Unfinished { remaining, below: at });
            }
            let batch = self.batch_at(view, Sequence::new(at.get() - 1))?;
            work.add(&batch);
            let matching = self.matching(view, &batch, filter, self.floor, at)?;
            if matching.len() as u64 >= remaining {
                let index = matching.len() - remaining as usize;
                return Ok(Keep::Below(batch.base.plus(u64::from(matching[index].0))));
            }
            remaining -= matching.len() as u64;
            at = batch.base;
        }
        // With `keep` 0, everything is purged. With fewer than `keep` matching messages, nothing is.
        Ok(Keep::Below(if keep == 0 { below } else { self.floor }))
    }

    /// Marks messages of a batch as deleted and appends their sequences to `gone`. `messages` holds each message's
    /// offset in the batch and its size.
    pub(crate) fn mark_deleted(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        batch: &StoredBatch,
        messages: Vec<(u32, u32)>,
        gone: &mut Vec<Sequence>,
        level: u32,
    ) -> Result<(), ViewError> {
        for (offset, _) in &messages {
            let sequence = batch.base.plus(u64::from(*offset));
            self.last_messages.forget(sequence);
            gone.push(sequence);
        }
        self.delete_in(view, sink, AffectedBatch::Read(batch), messages, level)
    }

    /// Marks messages as deleted in a batch that may not have been read from storage. `messages` holds each message's
    /// offset in the batch and its size.
    pub(crate) fn delete_in(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        place: AffectedBatch<'_>,
        messages: Vec<(u32, u32)>,
        level: u32,
    ) -> Result<(), ViewError> {
        if messages.is_empty() {
            return Ok(());
        }
        let new = messages.len();
        let (base, all) = match place {
            AffectedBatch::Read(batch) => (batch.base, batch.stored_count()),
            AffectedBatch::Known(base, all) => (base, all),
        };
        // The new list of deleted offsets overwrites the stored list, so start from the stored one. It can include
        // offsets before the first retained sequence, which no longer matter.
        let mut holes = self.holes(view, base)?;
        for (offset, size) in messages {
            holes.push(offset);
            self.messages -= 1;
            self.bytes -= u64::from(size);
        }
        // The stable sort merges the two ascending parts in linear time.
        holes.sort();
        if level >= 2 && self.should_erase(base, all, &holes, new) {
            let level = level.max(self.written.level);
            match place {
                AffectedBatch::Read(batch) => self.erase(sink, batch, &holes, level)?,
                AffectedBatch::Known(..) => self.erase(sink, &self.batch_with(view, base)?, &holes, level)?,
            }
        }
        self.put_holes(sink, base, holes);
        Ok(())
    }

    /// Returns the offset and size of each retained message of `batch` in `from..to` that matches `filter`, in
    /// ascending order.
    pub(crate) fn matching(
        &self,
        view: &dyn ShardView,
        batch: &StoredBatch,
        filter: Option<&Filter>,
        from: Sequence,
        to: Sequence,
    ) -> Result<Vec<(u32, u32)>, ViewError> {
        let mut found = Vec::new();
        self.retained(view, batch, from, to, |sequence, size, subject| {
            if filter.is_none_or(|filter| filter.matches(subject)) {
                found.push((sequence.since(batch.base) as u32, size));
            }
        })?;
        Ok(found)
    }

    /// Calls `each` with the sequence, size and subject of each retained message of `batch` in `from..to`, in ascending
    /// order.
    pub(crate) fn retained(
        &self,
        view: &dyn ShardView,
        batch: &StoredBatch,
        from: Sequence,
        to: Sequence,
        mut each: impl FnMut(Sequence, u32, &str),
    ) -> Result<(), ViewError> {
        let holes = if self.has_holes() {
            self.holes(view, batch.base)?
        } else {
            vec![]
        };
        let mut holes = holes.into_iter().peekable();
        let mut rejected = batch.rejected.iter().copied().peekable();
        let mut offset = 0;
        for brief in self.open(batch)?.briefs() {
            let brief = brief.map_err(|error| self.damaged(batch, error))?;
            if rejected.next_if_eq(&brief.position).is_some() {
                continue;
            }
            let here = offset;
            offset += 1;
            let sequence = batch.base.plus(u64::from(here));
            if holes.next_if_eq(&here).is_some() || sequence < from || sequence >= to {
                continue;
            }
            let subject = std::str::from_utf8(brief.subject).map_err(|error| self.damaged(batch, error))?;
            each(sequence, brief.size, subject);
        }
        Ok(())
    }

    /// Marks the matching messages in `range` as deleted and appends their sequences to `gone` in ascending order.
    /// Returns the sequence at which to continue if the work limit was reached.
    fn delete_matching(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        filter: &Filter,
        range: Range<Sequence>,
        work: &mut WorkBudget,
        gone: &mut Vec<Sequence>,
    ) -> Result<Option<Sequence>, ViewError> {
        if self.messages == 0 {
            return Ok(None);
        }
        let start = self.head_base(view, work)?;
        let Range { start: mut at, end: to } = range;
        while at < to && !work.is_spent() {
            let batch = self.batch_at(view, at)?;
            work.add(&batch);
            let matching = self.matching(view, &batch, Some(filter), at, to)?;
            at = batch.end();
            self.mark_deleted(view, sink, &batch, matching, gone, work.level())?;
        }
        self.forget_head();
        self.settle(view, work)?;
        self.drop_below_floor(sink, start);
        Ok((at < to || self.is_unsettled()).then_some(at))
    }
}
