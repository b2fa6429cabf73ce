//! Withholds confirmations while a promotion of the standby could delete the confirmed messages, because settings and
//! consumers reach a mirror later than messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::wire::{internal as pb, v1};

/// Returns the settings that decide which messages and IDs a stream retains.
pub fn settings(spec: &v1::StreamSpec) -> v1::StreamSpec {
    v1::StreamSpec {
        limits: spec.limits,
        max_per_subject: spec.max_per_subject,
        compact_after_us: spec.compact_after_us,
        tombstone_ttl_us: spec.tombstone_ttl_us,
        retention: spec.retention,
        allow_ttl: spec.allow_ttl,
        duplicate_window_us: spec.duplicate_window_us,
        ..Default::default()
    }
}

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
