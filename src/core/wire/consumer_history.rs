//! Compares the resets and filter edits, together called *edits*, in two records of one consumer.
//!
//! Shards import a consumer independently. After a forced promotion, a shard can therefore have a *lost* edit, which the
//! first shard never received. The first shard then reuses that revision, so a random token identifies each edit.

use std::cmp::Ordering;

use super::internal::{ConsumerEdit, ConsumerRecord, ConsumerSummary};

/// Maximum number of edits that a record lists.
const LISTED_MAX: usize = 8;

/// Identifies a consumer's settings in a summary.
#[derive(Clone, Copy)]
pub struct ConsumerVersion {
    id: u64,
    revision: u64,
    filter_revision: u64,
    /// The token of the latest listed edit, or 0.
    edit_token: u64,
    change_token: u64,
}

impl ConsumerVersion {
    /// Returns `None` if different edits have created the same revision.
    fn compare(self, other: Self) -> Option<Ordering> {
        let order = self.revision.cmp(&other.revision);
        let has_other_edit = self.edit_token != 0 && other.edit_token != 0 && self.edit_token != other.edit_token;
        if order.is_eq() && has_other_edit {
            return None;
        }
        Some(order.then(self.filter_revision.cmp(&other.filter_revision)))
    }
}

impl ConsumerSummary {
    /// Lists a consumer, whose ID must be above those already listed.
    pub fn push(&mut self, version: ConsumerVersion) {
        self.ids.push(version.id);
        self.revisions.push(version.revision);
        self.filter_revisions.push(version.filter_revision);
        self.edit_tokens.push(version.edit_token);
        self.change_tokens.push(version.change_token);
    }

    /// Returns the listed consumers, in the order of their IDs.
    pub fn versions(&self) -> impl Iterator<Item = ConsumerVersion> {
        (0..self.ids.len()).filter_map(|index| self.version_at(index))
    }

    fn version_at(&self, index: usize) -> Option<ConsumerVersion> {
        Some(ConsumerVersion {
            id: *self.ids.get(index)?,
            revision: *self.revisions.get(index)?,
            filter_revision: *self.filter_revisions.get(index)?,
            edit_token: *self.edit_tokens.get(index)?,
            change_token: *self.change_tokens.get(index)?,
        })
    }

    /// Compares the listed version of a consumer with `version`. Returns `None` if the consumer is missing, or if different
    /// edits have created the same revision.
    pub fn compare(&self, version: ConsumerVersion) -> Option<Ordering> {
        self.version_of(version.id)?.compare(version)
    }

    /// Returns whether the summary lists exactly this change of a consumer. A higher revision does not count, because it can
    /// be a lost one. A record that was stored below cluster version 6 has no token.
    pub fn has(&self, record: &ConsumerRecord) -> bool {
        self.version_of(record.id).is_some_and(|listed| {
            let is_same_change = listed.change_token == 0 || listed.change_token == record.change_token;
            is_same_change && listed.compare(record.version()) == Some(Ordering::Equal)
        })
    }

    fn version_of(&self, id: u64) -> Option<ConsumerVersion> {
        self.version_at(self.ids.binary_search(&id).ok()?)
    }
}

impl ConsumerRecord {
    /// Returns the record's entry in a summary.
    pub fn version(&self) -> ConsumerVersion {
        ConsumerVersion {
            id: self.id,
            revision: self.revision,
            filter_revision: self.filter_revision,
            edit_token: self.last_edit_token(),
            change_token: self.change_token,
        }
    }

    /// Returns when the consumer was created or last changed.
    pub fn last_change_us(&self) -> u64 {
        self.created_us.max(self.changed_us)
    }

    /// Lists the edit that creates the next revision. Call this before changing the record.
    pub fn list_edit(&mut self, token: u64) {
        self.edits.push(ConsumerEdit {
            revision: self.revision + 1,
            previous_revision: self.last_edit_revision(),
            token,
            position: 0,
            previous_token: self.last_edit_token(),
        });
        if self.edits.len() > LISTED_MAX {
            self.edits.remove(0);
        }
    }

    pub(super) fn last_edit_token(&self) -> u64 {
        self.edits.last().map_or(0, |edit| edit.token)
    }

    fn last_edit_revision(&self) -> u64 {
        self.reset_revision.max(self.filter_revision)
    }

    /// Returns the revision of the last edit that is too old to be listed, or was stored without the list.
    fn last_unlisted_revision(&self) -> u64 {
        let oldest = self.edits.first();
        oldest.map_or(self.last_edit_revision(), |oldest| oldest.previous_revision)
    }

    /// Returns the listed edit that created `revision`.
    pub fn edit_at(&self, revision: u64) -> Option<&ConsumerEdit> {
        self.edits.iter().find(|edit| edit.revision == revision)
    }

    /// Returns whether the record results from `edit`. A token of 0 matches any.
    fn includes(&self, edit: &ConsumerEdit) -> bool {
        let is_same = |own: &ConsumerEdit| edit.token == 0 || edit.token == own.token;
        edit.revision <= self.last_unlisted_revision() || self.edit_at(edit.revision).is_some_and(is_same)
    }

    /// Returns the oldest edit of this record that `other` does not result from.
    pub fn first_edit_missing_in(&self, other: &Self) -> Option<ConsumerEdit> {
        let unlisted = ConsumerEdit {
            revision: self.last_unlisted_revision(),
            token: self.edits.first().map_or(0, |oldest| oldest.previous_token),
            ..ConsumerEdit::default()
        };
        let mut edits = std::iter::once(&unlisted).chain(&self.edits);
        edits.find(|edit| !other.includes(edit)).copied()
    }

    /// Returns whether `other` has had too many edits since this record's last one to show that it results from that edit.
    pub fn has_unverifiable_edit(&self, other: &Self) -> bool {
        let Some(oldest) = other.edits.first().filter(|_| other.edits.len() == LISTED_MAX) else {
            return false;
        };
        (1..oldest.previous_revision).contains(&self.last_edit_revision())
            || (self.last_edit_revision() == oldest.previous_revision
                && self.last_edit_token() != oldest.previous_token)
    }

    /// Returns whether `other` has a reset that this record does not result from.
    pub fn misses_reset_of(&self, other: &Self) -> bool {
        let reset = other.edit_at(other.reset_revision);
        self.reset_revision < other.reset_revision || reset.is_some_and(|reset| !self.includes(reset))
    }

    /// Returns whether both records result from the same edits.
    pub fn has_same_edits(&self, other: &Self) -> bool {
        self.first_edit_missing_in(other).is_none() && other.first_edit_missing_in(self).is_none()
    }

    /// Returns whether both records result from the same change of a consumer. Their positions depend on the shard.
    pub fn is_same_change(&self, other: &Self) -> bool {
        self.id == other.id && self.revision == other.revision && self.spec == other.spec && self.has_same_edits(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(mut record: ConsumerRecord, tokens: impl IntoIterator<Item = u64>) -> ConsumerRecord {
        for token in tokens {
            record.list_edit(token);
            record.revision += 1;
            record.filter_revision = record.revision;
        }
        record
    }

    #[test]
    fn unlisted_edits_are_not_lost() {
        let early = edited(ConsumerRecord::default(), 1..=3);
        let late = edited(early.clone(), 4..=20);
        assert_eq!(late.edits.len(), LISTED_MAX);
        assert_eq!(early.first_edit_missing_in(&late), None);
        assert_eq!(late.first_edit_missing_in(&early).map(|edit| edit.token), Some(12));

        let without_list = ConsumerRecord {
            edits: Vec::new(),
            ..early.clone()
        };
        assert!(early.is_same_change(&without_list));
        assert_eq!(early.first_edit_missing_in(&edited(without_list, [4])), None);
    }

    #[test]
    fn unlisted_lost_edit_differs_from_another_with_its_revision() {
        let lost = edited(ConsumerRecord::default(), 1..=LISTED_MAX as u64 + 1);
        let missing = lost.first_edit_missing_in(&edited(ConsumerRecord::default(), [100]));
        assert_eq!(missing.map(|edit| edit.token), Some(1));
    }

    #[test]
    fn later_edits_do_not_hide_a_lost_one() {
        let common = edited(ConsumerRecord::default(), [1]);
        let lost = edited(common.clone(), [2]);
        let missing = lost.first_edit_missing_in(&edited(common, [3, 4]));
        assert_eq!(missing.map(|edit| edit.token), Some(2));
    }
}
