//! Searches of the subject index. They let a filtered reader skip to the next matching message without reading the
//! messages before it.

use std::time::Instant;

use rocksdb::{DBRawIterator, ReadOptions};

use super::StateDb;
use crate::error::{Area, StorageError};
use crate::format::offsets;
use crate::format::record::{corrupt, unframe};
use crate::keys::{self, Key};
use crate::model::subject::Filter;
use crate::model::{FilterSet, Sequence, ShardId};
use crate::shared::read_error;

/// The result of [`StateDb::next_match`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextMatch {
    /// The first matching message. It may have been deleted since.
    At(Sequence),
    NotFound,
    /// The search stopped, because it would have examined more than `subjects_max` subjects.
    TooManySubjects,
}

impl StateDb {
    /// Finds the first message at or after `from` whose subject matches, examining at most `subjects_max` subjects.
    /// Concurrent retention can remove matches, so check the [first retained sequence](Self::batch_floor) afterwards.
    pub fn next_match(
        &self,
        shard: ShardId,
        filters: &FilterSet,
        from: Sequence,
        subjects_max: usize,
    ) -> Result<NextMatch, StorageError> {
        let result = self.find_match(shard, filters, from, subjects_max);
        self.0.shared.track_damage(result)
    }

    /// Lists matching subjects that sort after `after`, stopping at `max` subjects or at the deadline `until`. If it
    /// stops early, it also returns the last subject examined, as a cursor. Subjects whose messages were all trimmed
    /// may be omitted.
    pub fn subjects(
        &self,
        shard: ShardId,
        filters: Option<&FilterSet>,
        after: &str,
        (max, until): (usize, Instant),
    ) -> Result<(Vec<String>, Option<String>), StorageError> {
        let result = self.find_subjects(shard, filters, after, (max, until));
        self.0.shared.track_damage(result)
    }

    /// Returns the first indexed subject that sorts after `after` and starts with `prefix`.
    pub(crate) fn find_subject_after(
        &self,
        shard: ShardId,
        prefix: &str,
        after: &str,
    ) -> Result<Option<String>, StorageError> {
        let (lowest, end) = keys::subjects_of(shard, prefix.as_bytes());
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(lowest.clone());
        options.set_iterate_upper_bound(end);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek(keys::postings_of_subject(shard, after.as_bytes()).1.max(lowest));
        subject_here(&iter)
    }

    fn find_subjects(
        &self,
        shard: ShardId,
        filters: Option<&FilterSet>,
        after: &str,
        (max, until): (usize, Instant),
    ) -> Result<(Vec<String>, Option<String>), StorageError> {
        let mut prefixes: Vec<String> = match filters {
            Some(filters) if !filters.is_all() => filters.filters().iter().map(key_prefix).collect(),
            Some(_) | None => vec![String::new()],
        };
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter.as_str()));
        let mut found = Vec::new();
        for prefix in prefixes {
            let (lowest, end) = keys::subjects_of(shard, prefix.as_bytes());
            let mut options = ReadOptions::default();
            options.set_iterate_lower_bound(lowest.clone());
            options.set_iterate_upper_bound(end);
            let mut iter = self.0.db.raw_iterator_opt(options);
            iter.seek(match after {
                "" => lowest,
                after => keys::postings_of_subject(shard, after.as_bytes()).1.max(lowest),
            });
            while let Some(subject) = subject_here(&iter)? {
                if filters.is_none_or(|filters| filters.matches(&subject)) {
                    found.push(subject.clone());
                }
                if found.len() >= max || Instant::now() >= until {
                    return Ok((found, Some(subject)));
                }
                iter.seek(keys::postings_of_subject(shard, subject.as_bytes()).1);
            }
        }
        Ok((found, None))
    }

    fn find_match(
        &self,
        shard: ShardId,
        filters: &FilterSet,
        from: Sequence,
        subjects_max: usize,
    ) -> Result<NextMatch, StorageError> {
        let (lowest, end) = keys::postings_of(shard, b"");
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(lowest);
        options.set_iterate_upper_bound(end);
        let mut iter = self.0.db.raw_iterator_opt(options);
        let mut first: Option<Sequence> = None;
        let mut examined = 0;
        for filter in filters.filters() {
            let prefix = key_prefix(filter);
            let (mut at, end) = keys::subjects_of(shard, prefix.as_bytes());
            loop {
                iter.seek(&at);
                let Some(subject) = subject_here(&iter)? else {
                    break;
                };
                if iter.key() >= Some(end.as_slice()) {
                    break;
                }
                examined += 1;
                if examined > subjects_max {
                    return Ok(NextMatch::TooManySubjects);
                }
                if filter.matches(&subject) {
                    let next = next_of(&mut iter, shard, &subject, from)?;
                    first = first.into_iter().chain(next).min();
                }
                at = keys::postings_of_subject(shard, subject.as_bytes()).1;
            }
        }
        Ok(first.map_or(NextMatch::NotFound, NextMatch::At))
    }
}

/// Returns the common prefix of the index entries of all subjects that can match.
fn key_prefix(filter: &Filter) -> String {
    match (filter.is_literal(), filter.literal_prefix()) {
        (true, subject) => format!("{subject}\0"),
        (false, "") => String::new(),
        (false, prefix) => format!("{prefix}."),
    }
}

/// Returns the subject of the index entry at the iterator's position.
fn subject_here(iter: &DBRawIterator<'_>) -> Result<Option<String>, StorageError> {
    let Some(key) = iter.key() else {
        let status = iter.status();
        return status
            .map(|()| None)
            .map_err(|e| read_error(Area::State, "reading postings", &e));
    };
    let Some(Key::Posting(_, subject, _)) = Key::decode(key) else {
        return Err(corrupt(Area::State, key, "not a posting"));
    };
    let subject = std::str::from_utf8(subject).map_err(|_| corrupt(Area::State, key, "subject is not valid UTF-8"))?;
    Ok(Some(subject.to_owned()))
}

/// The first message of exactly this subject at or after `from`.
pub(super) fn next_of(
    iter: &mut DBRawIterator<'_>,
    shard: ShardId,
    subject: &str,
    from: Sequence,
) -> Result<Option<Sequence>, StorageError> {
    let wanted = Key::Posting(shard, subject.as_bytes(), from).encode();
    // A subject index entry covers a whole log entry, so an index entry that starts before `from` may extend beyond it.
    iter.seek_for_prev(&wanted);
    if subject_here(iter)?.as_deref() != Some(subject) {
        iter.seek(&wanted);
    }
    while let Some((key, value)) = iter.item() {
        let Some(Key::Posting(_, found, base)) = Key::decode(key) else {
            return Err(corrupt(Area::State, key, "not a posting"));
        };
        if found != subject.as_bytes() {
            return Ok(None);
        }
        let list = offsets::decode(unframe(Area::State, key, value)?, offsets::OFFSETS_MAX)
            .ok_or_else(|| corrupt(Area::State, key, "bad offsets"))?;
        let sequences = list.iter().map(|offset| base.plus(u64::from(*offset)));
        if let Some(next) = sequences.into_iter().find(|sequence| *sequence >= from) {
            return Ok(Some(next));
        }
        iter.next();
    }
    let status = iter.status();
    status
        .map(|()| None)
        .map_err(|e| read_error(Area::State, "reading postings", &e))
}
