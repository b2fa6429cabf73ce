//! The merge by which a recovered first shard regains consumers that have no [version](crate::wire::consumer_set). It serves
//! clusters at version 6 and their mirrors.
//!
//! Any shard can have missed any change, so a consumer's absence proves nothing. A consumer is dropped only if a shard remembers
//! its removal, or if it cannot coexist with one that was changed later.
//!
//! A shard that *predates* the last promotion can have changes that the promotion has discarded. Its revisions and times prove
//! nothing against a shard that does not.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::table::ConsumerTable;
use crate::machine::consumer::ConsumerState;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

/// Consumer records by ID.
type Records = BTreeMap<u64, pb::ConsumerRecord>;

/// The consumers of one or more shards.
#[derive(Debug, Clone, Default)]
pub struct ListedConsumers {
    /// The consumers that serve this cluster's clients.
    own: Records,
    /// A mirror's standby consumers, and the originals that its own consumers hide.
    originals: Records,
    removed: BTreeSet<u64>,
    /// The shard has not taken part in the stream's last promotion, or has not adopted its outcome.
    predates_promotion: bool,
}

/// The steps that bring a first shard up to date, in the order in which they must be applied.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LostChanges {
    /// The IDs of the own consumers to remove.
    pub removed: Vec<u64>,
    /// The IDs of all originals that remain, if any must be removed.
    pub remaining_originals: Option<Vec<u64>>,
    /// The own consumers to create or update.
    pub own: Vec<pb::ConsumerRecord>,
    /// The originals to import.
    pub originals: Vec<pb::ConsumerRecord>,
}

impl ListedConsumers {
    /// Adds a page of a shard's list.
    pub fn add(&mut self, page: pb::RelayConsumers) {
        self.removed.extend(page.removed);
        self.predates_promotion |= page.predates_promotion;
        for report in page.consumers {
            keep_latest(&mut self.originals, report.original);
            let records = if report.standby {
                &mut self.originals
            } else {
                &mut self.own
            };
            keep_latest(records, report.consumer);
        }
    }

    fn ids(&self) -> impl Iterator<Item = u64> {
        self.own.keys().chain(self.originals.keys()).copied()
    }

    /// Returns the changes that this first shard has lost and that the `others` prove.
    pub fn lost_changes(&self, mut others: Vec<Self>, retention: RetentionPolicy) -> LostChanges {
        if others.iter().chain([self]).any(|listed| !listed.predates_promotion) {
            others.retain(|listed| !listed.predates_promotion);
        }
        // The other shards alone decide these consumers.
        let overruling = others
            .iter()
            .filter(|other| self.predates_promotion && !other.predates_promotion);
        let overruled: BTreeSet<u64> = overruling.flat_map(Self::ids).collect();
        let mut all = self.clone();
        all.own.retain(|id, _| !overruled.contains(id));
        all.originals.retain(|id, _| !overruled.contains(id));
        all.removed.retain(|id| !overruled.contains(id));
        for other in others {
            keep_latest(&mut all.own, other.own.into_values());
            keep_latest(&mut all.originals, other.originals.into_values());
            all.removed.extend(other.removed);
        }
        all.originals.retain(|id, _| !all.removed.contains(id));
        // A promotion and a later demotion turn a local consumer into an original.
        all.own
            .retain(|id, _| !all.removed.contains(id) && !all.originals.contains_key(id));
        let own = surviving(all.own, &self.own, &overruled, retention);
        let originals = surviving(all.originals, &self.originals, &overruled, retention);

        let is_removed = |id: &u64| !own.contains_key(id) && !originals.contains_key(id);
        let is_original_removed = self.originals.keys().any(is_removed);
        LostChanges {
            removed: self.own.keys().copied().filter(is_removed).collect(),
            remaining_originals: is_original_removed.then(|| originals.keys().copied().collect()),
            own: own.into_values().filter(|new| is_lost(new, &self.own)).collect(),
            originals: originals
                .into_values()
                .filter(|new| is_lost(new, &self.originals))
                .collect(),
        }
    }
}

impl pb::ConsumerChanges {
    /// Clears the fields that a replica with the previous release would drop, which would make its state differ.
    pub fn limit_to_version6(&mut self) {
        for record in self.checkpoints.iter_mut().filter_map(|part| part.consumer.as_mut()) {
            record.declaration = None;
            record.merged_group = 0;
        }
    }
}

fn keep_latest(records: &mut Records, others: impl IntoIterator<Item = pb::ConsumerRecord>) {
    let age = |record: &pb::ConsumerRecord| (record.revision, record.changed_us);
    for other in others {
        if records.get(&other.id).is_none_or(|own| age(own) < age(&other)) {
            records.insert(other.id, other);
        }
    }
}

/// Returns whether `known` is missing the change that created `record`.
fn is_lost(record: &pb::ConsumerRecord, known: &Records) -> bool {
    known.get(&record.id).is_none_or(|own| !own.is_same_change(record))
}

/// Resolves the conflicts among `candidates`. `first` has the records of the first shard, which never displace each other.
fn surviving(candidates: Records, first: &Records, preferred: &BTreeSet<u64>, retention: RetentionPolicy) -> Records {
    let mut candidates = Vec::from_iter(candidates.into_values());
    candidates.sort_by_key(|record| Reverse((preferred.contains(&record.id), record.last_change_us())));
    let (mut known, mut lost) = (ConsumerTable::default(), ConsumerTable::default());
    let mut kept = Records::new();
    for record in candidates {
        let conflicts_in = |table: &ConsumerTable| {
            let overlaps = retention == RetentionPolicy::WorkQueue && table.first_overlap(&record).is_some();
            overlaps || table.same_name(&record).is_some()
        };
        let was_lost = is_lost(&record, first);
        if conflicts_in(&lost) || (was_lost && conflicts_in(&known)) {
            continue;
        }
        let table = if was_lost { &mut lost } else { &mut known };
        table.insert(ConsumerState::new(record.clone(), Sequence::FIRST));
        kept.insert(record.id, record);
    }
    kept
}
