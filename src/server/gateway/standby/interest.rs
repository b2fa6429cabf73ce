//! Withholds the confirmations of an interest stream while a promotion of the standby would delete the messages, because
//! their consumers have not arrived.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::wire::counterpart::retains_as_much;
use crate::wire::internal as pb;

/// Compares a consumer in `summary` with the given revisions. An earlier release reports only the revision of the filters.
pub(super) fn compare(
    summary: &pb::ConsumerSummary,
    id: u64,
    revision: Option<u64>,
    filter_revision: u64,
) -> Option<Ordering> {
    let index = summary.ids.binary_search(&id).ok()?;
    let filters = summary.filter_revisions.get(index)?.cmp(&filter_revision);
    let both = summary.revisions.get(index).zip(revision);
    Some(both.map_or(filters, |(theirs, own)| theirs.cmp(&own).then(filters)))
}

/// Returns the consumers of a mirrored shard that would survive a promotion, after which the first shard decides.
pub fn surviving_consumers(own: &pb::ConsumerSummary, first: &pb::ConsumerSummary) -> pb::ConsumerSummary {
    let mut surviving = own.clone();
    surviving.ids.clear();
    surviving.revisions.clear();
    surviving.filter_revisions.clear();
    for (index, (&id, &filter_revision)) in own.ids.iter().zip(&own.filter_revisions).enumerate() {
        let revision = own.revisions.get(index).copied();
        if compare(first, id, revision, filter_revision).is_some_and(Ordering::is_ge) {
            surviving.ids.push(id);
            surviving.revisions.extend(revision);
            surviving.filter_revisions.push(filter_revision);
        }
    }
    surviving
}

/// Returns whether the standby has a consumer, or a local one with its name that retains the same messages.
pub(super) fn is_retained(own: &pb::ConsumerRecord, theirs: &pb::ConsumerSummary) -> bool {
    if compare(theirs, own.id, Some(own.revision), own.filter_revision) == Some(Ordering::Equal) {
        return true;
    }
    let Some(spec) = &own.spec else { return false };
    match theirs.namesakes.iter().find(|namesake| namesake.name == spec.name) {
        Some(namesake) => retains_as_much(namesake, spec),
        // An earlier release reports only the name.
        None => theirs.conflicts.contains(&spec.name),
    }
}

/// The consumers of an interest stream whose current settings the standby is missing.
#[derive(Default)]
pub struct MissingInterest {
    /// The first sequence that can have been stored for each of them, by consumer ID.
    since: BTreeMap<u64, u64>,
    /// The shard's tail before the previous comparison.
    compared_at: u64,
}

impl MissingInterest {
    /// Returns the sequence below which messages can be confirmed. `tail` must be read before `consumers`.
    pub fn limit(
        &mut self,
        tail: Sequence,
        consumers: &[Arc<ConsumerStatus>],
        theirs: &pb::ConsumerSummary,
    ) -> Sequence {
        let tail = tail.get();
        let previous = std::mem::take(&mut self.since);
        for status in consumers {
            let own = &status.consumer;
            if !is_retained(own, theirs) {
                self.since
                    .insert(own.id, *previous.get(&own.id).unwrap_or(&self.compared_at));
            }
        }
        self.compared_at = tail;
        Sequence::new(self.since.values().copied().fold(tail, u64::min))
    }
}
