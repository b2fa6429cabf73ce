//! Withholds the confirmations of an interest stream while a promotion of the standby would delete the messages, because
//! their consumers have not arrived.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::wire::counterpart::retains_as_much;
use crate::wire::internal as pb;

/// Returns the consumers of a mirrored shard that would survive a promotion, after which the first shard decides.
pub fn surviving_consumers(own: &pb::ConsumerSummary, first: &pb::ConsumerSummary) -> pb::ConsumerSummary {
    let mut surviving = pb::ConsumerSummary {
        ids: Vec::new(),
        revisions: Vec::new(),
        filter_revisions: Vec::new(),
        edit_tokens: Vec::new(),
        change_tokens: Vec::new(),
        ..own.clone()
    };
    for version in own.versions() {
        if first.compare(version).is_some_and(Ordering::is_ge) {
            surviving.push(version);
        }
    }
    surviving
}

/// Returns whether the standby has a consumer, or a local one with its name that retains the same messages.
pub(super) fn is_retained(own: &pb::ConsumerRecord, theirs: &pb::ConsumerSummary) -> bool {
    if theirs.has(own) {
        return true;
    }
    let Some(spec) = &own.spec else { return false };
    let namesake = theirs.namesakes.iter().find(|namesake| namesake.name == spec.name);
    namesake.is_some_and(|namesake| retains_as_much(namesake, spec))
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
