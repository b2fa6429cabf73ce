//! Finds the last messages of a subject by walking its subject index entries backwards.
//!
//! A purge by subject leaves the subject index entries of deleted messages in place. A lookup may have to skip a
//! million of these entries before it reaches a retained message. Skipping an entry must therefore cost no more than a
//! search in a cached list of deleted offsets.

use std::collections::BTreeMap;

use super::cache::MessageLocation;
use crate::machine::port::{Posting, ShardView, ViewError};
use crate::model::{Sequence, ShardId};

/// The first sequence of a batch, and the offsets of the batch's deleted messages from that sequence.
type Holes = (Sequence, Vec<u32>);

/// Returns the sequence of the last retained message of `subject`. Wildcards are not expanded.
///
/// `place` is the shard's ID and its first retained sequence. `written` holds the deletions of the current log entry,
/// which the view may not reflect yet. `written` is `None` if the shard has no deleted messages at all.
pub fn last_of_subject(
    view: &dyn ShardView,
    place: (ShardId, Sequence),
    subject: &str,
    written: Option<&BTreeMap<Sequence, Vec<u32>>>,
) -> Result<Option<Sequence>, ViewError> {
    let found = newest_of_subject(view, place, subject, written, 1)?.pop();
    Ok(found.map(|found| found.sequence))
}

/// A message of a subject.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubjectMessage {
    pub sequence: Sequence,
    /// The starting sequence of the subject index entry that lists the message.
    pub posting: Sequence,
    /// Whether this is the last message in its subject index entry.
    pub is_last: bool,
    /// The message's batch and size, if the subject index entry stores them.
    pub located: Option<MessageLocation>,
}

/// Like `last_of_subject`, for a shard that may change during the lookup. If a newer message replaces the one being
/// examined, the lookup is retried.
pub fn last_of_subject_now(
    view: &dyn ShardView,
    place: (ShardId, Sequence),
    subject: &str,
) -> Result<Option<Sequence>, ViewError> {
    let newest = || Ok(view.last_posting(place.0, subject)?.map(|(base, _)| base));
    let mut before = newest()?;
    loop {
        let found = last_of_subject(view, place, subject, Some(&BTreeMap::new()))?;
        let now = if found.is_some() { before } else { newest()? };
        if now == before {
            return Ok(found);
        }
        before = now;
    }
}

/// Like [`last_of_subject`], but returns the last `count` messages, newest first.
pub(crate) fn newest_of_subject(
    view: &dyn ShardView,
    place: (ShardId, Sequence),
    subject: &str,
    written: Option<&BTreeMap<Sequence, Vec<u32>>>,
    count: usize,
) -> Result<Vec<SubjectMessage>, ViewError> {
    let mut found = Vec::new();
    if count > 0 {
        walk(
            view,
            place,
            (subject, None),
            written,
            |_| (),
            |message| {
                found.push(message);
                found.len() < count
            },
        )?;
    }
    Ok(found)
}

/// The retained messages and subject index entries of a subject.
#[derive(Debug, Default)]
pub(crate) struct SubjectHistory {
    pub messages: Vec<Sequence>,
    /// The messages whose batch and size are known.
    pub located: Vec<MessageLocation>,
    /// The starting sequences of the subject's index entries, including entries whose messages are all deleted.
    pub postings: Vec<Sequence>,
}

/// Returns all retained messages of a subject, or `None` if there are more than `max`.
pub(crate) fn all_of_subject(
    view: &dyn ShardView,
    place: (ShardId, Sequence),
    subject: &str,
    written: Option<&BTreeMap<Sequence, Vec<u32>>>,
    max: usize,
) -> Result<Option<SubjectHistory>, ViewError> {
    let (mut messages, mut located, mut postings) = (Vec::new(), Vec::new(), Vec::new());
    walk(
        view,
        place,
        (subject, None),
        written,
        |posting| postings.push(posting),
        |message| {
            messages.push(message.sequence);
            located.extend(message.located);
            messages.len() <= max
        },
    )?;
    Ok((messages.len() <= max).then_some(SubjectHistory {
        messages,
        located,
        postings,
    }))
}

/// Calls `each` with the messages of a subject, newest first, until it returns false.
pub fn messages_of_subject(
    view: &dyn ShardView,
    place: (ShardId, Sequence),
    subject: &str,
    written: Option<&BTreeMap<Sequence, Vec<u32>>>,
    mut each: impl FnMut(Sequence) -> bool,
) -> Result<(), ViewError> {
    walk(
        view,
        place,
        (subject, None),
        written,
        |_| (),
        |found| each(found.sequence),
    )
}

/// Calls `pass` for each visited subject index entry and `each` for each retained message, newest first, until `each`
/// returns false. Entries that start at or after `end` are skipped.
pub(crate) fn walk(
    view: &dyn ShardView,
    (shard, floor): (ShardId, Sequence),
    (subject, end): (&str, Option<Sequence>),
    written: Option<&BTreeMap<Sequence, Vec<u32>>>,
    mut pass: impl FnMut(Sequence),
    mut each: impl FnMut(SubjectMessage) -> bool,
) -> Result<(), ViewError> {
    let none = (Sequence::new(0), Vec::new());
    // The walk goes from newer to older messages, so a batch's list of deleted messages can be reused until the walk
    // passes that batch's first sequence.
    let mut holes: Option<Holes> = written.is_none().then(|| none.clone());
    let mut posting = view.posting(shard, subject, end)?;
    while let Some(Posting {
        base: posting_base,
        offsets,
        location,
    }) = posting
    {
        let last = offsets.last().map(|last| posting_base.plus(u64::from(*last)));
        if last.is_some_and(|last| last >= floor) {
            pass(posting_base);
        }
        for offset in offsets.iter().rev() {
            let sequence = posting_base.plus(u64::from(*offset));
            if sequence < floor {
                return Ok(());
            }
            let is_last = last == Some(sequence);
            let located = location.filter(|_| is_last).map(|location| MessageLocation {
                sequence,
                size: location.size,
                stored: location.batch_messages,
                batch: posting_base.plus(u64::from(location.batch_offset)),
                posting: posting_base,
            });
            let (base, deleted) = match (holes.take().filter(|(base, _)| *base <= sequence), located) {
                (Some(holes), _) => holes,
                (None, Some(MessageLocation { batch, .. })) => match written.and_then(|all| all.get(&batch)) {
                    Some(deleted) => (batch, deleted.clone()),
                    None => (batch, view.holes(shard, batch)?),
                },
                (None, None) => {
                    let written = written.and_then(|all| all.range(..=sequence).next_back());
                    let written = written.map(|(base, deleted)| (*base, deleted.clone()));
                    let stored = view.holes_at_or_before(shard, sequence)?;
                    let stored = stored.filter(|(base, _)| written.as_ref().is_none_or(|(newer, _)| newer < base));
                    stored.or(written).unwrap_or_else(|| none.clone())
                }
            };
            let offset = u32::try_from(sequence.since(base)).ok();
            let is_deleted = offset.is_some_and(|offset| deleted.binary_search(&offset).is_ok());
            holes = Some((base, deleted));
            let found = SubjectMessage {
                sequence,
                posting: posting_base,
                is_last,
                located,
            };
            if !is_deleted && !each(found) {
                return Ok(());
            }
        }
        posting = view.posting(shard, subject, Some(posting_base))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::machine::port::{ShardState, TimerEntry, TimerKind};
    use crate::model::{StoredBatch, TimeUs};

    /// A view of a subject that keeps one message. Each of the first `changes` lookups triggers a new message that
    /// replaces the previous one.
    struct Busy {
        last: Cell<u64>,
        changes: Cell<u32>,
    }

    impl ShardView for Busy {
        fn batch_at_or_before(&self, _: ShardId, _: Sequence) -> Result<Option<StoredBatch>, ViewError> {
            Ok(None)
        }

        fn batch_at_or_after(&self, _: ShardId, _: Sequence) -> Result<Option<StoredBatch>, ViewError> {
            Ok(None)
        }

        fn holes(&self, _: ShardId, _: Sequence) -> Result<Vec<u32>, ViewError> {
            Ok(Vec::new())
        }

        fn holes_at_or_before(&self, _: ShardId, at: Sequence) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
            Ok((at.get() < self.last.get()).then(|| (at, vec![0])))
        }

        fn last_posting(&self, _: ShardId, _: &str) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
            let found = Sequence::new(self.last.get());
            if self.changes.get() > 0 {
                self.changes.set(self.changes.get() - 1);
                self.last.set(self.last.get() + 1);
            }
            Ok(Some((found, vec![0])))
        }

        fn posting_before(
            &self,
            _: ShardId,
            _: &str,
            below: Sequence,
        ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
            Ok((below.get() > 1).then(|| (Sequence::new(below.get() - 1), vec![0])))
        }

        fn subject_after(&self, _: ShardId, _: &str, _: &str) -> Result<Option<String>, ViewError> {
            Ok(None)
        }

        fn due_from(&self, _: ShardId, _: TimerKind, _: TimeUs, _: Sequence) -> Result<Option<TimerEntry>, ViewError> {
            Ok(None)
        }

        fn shard_state(&self, _: ShardId) -> Result<Option<ShardState>, ViewError> {
            Ok(None)
        }
    }

    #[test]
    fn concurrently_replaced_key_still_has_a_value() {
        let view = Busy {
            last: Cell::new(5),
            changes: Cell::new(4),
        };
        let place = (ShardId::new(1), Sequence::FIRST);
        assert_eq!(
            last_of_subject_now(&view, place, "k").expect("reads"),
            Some(Sequence::new(9))
        );
    }
}
