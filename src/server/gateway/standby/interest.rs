//! Withholds the confirmations of an interest stream while a promotion of the standby would delete the messages, because
//! their consumers have not arrived.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::wire::internal as pb;

/// The consumers of an interest stream whose current filters the standby is missing.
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
            let revision = theirs
                .ids
                .binary_search(&own.id)
                .ok()
                .and_then(|at| theirs.filter_revisions.get(at));
            if revision != Some(&own.filter_revision) && !theirs.conflicts.iter().any(|name| name == status.name()) {
                self.since
                    .insert(own.id, *previous.get(&own.id).unwrap_or(&self.compared_at));
            }
        }
        self.compared_at = tail;
        Sequence::new(self.since.values().copied().fold(tail, u64::min))
    }
}
