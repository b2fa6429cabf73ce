//! Creates delete markers and, from feature level 3 on, handles their expiry.
//!
//! A delete marker hides the earlier values of its subject, so those values are deleted when the marker expires. The
//! shard also records the highest sequence of an expired delete marker, because a watch that has not read up to that
//! sequence may have missed a deletion.

use std::collections::BTreeMap;

use super::Retention;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::store::{MessageStore, single};
use crate::machine::shard::timers::OWN_REVISION;
use crate::model::batch::{BatchBuilder, BuildError, Codec, RecordFields, RecordView};
use crate::model::instruction::is_removal;
use crate::model::rollup::ROLLUP;
use crate::model::schedule::value_of;
use crate::model::{Sequence, instruction};
use crate::wire::internal::v1 as pb;

/// The subjects that have lost messages in the current expiry, and may need a delete marker.
#[derive(Default)]
pub(crate) struct ExpiredSubjects {
    /// Maps each subject to the sequence of its newest expired message that is not a delete marker.
    values: BTreeMap<String, Sequence>,
    /// Maps each subject to the sequence of its newest expired delete marker.
    markers: BTreeMap<String, Sequence>,
    /// Maps each subject to the sequence of its newest expired rollup.
    rollups: BTreeMap<String, Sequence>,
}

impl ExpiredSubjects {
    /// Records an expiring message.
    pub(super) fn note(&mut self, sequence: Sequence, record: &RecordView<'_>) {
        if is_removal(record.headers) {
            let newest = self.markers.entry(record.subject.to_owned()).or_default();
            *newest = sequence.max(*newest);
        }
        // A copy from a source keeps its header even if this stream did not apply the rollup.
        if value_of(record.headers, ROLLUP).is_some() && record.headers.get(instruction::VIA).is_none() {
            let newest = self.rollups.entry(record.subject.to_owned()).or_default();
            *newest = sequence.max(*newest);
        }
        if !signals_deletion(record) {
            let newest = self.values.entry(record.subject.to_owned()).or_default();
            *newest = sequence.max(*newest);
        }
    }

    /// Deletes the predecessors of the expired rollups that the shard has inherited. A forced promotion can precede their
    /// deletion, and they would become current again.
    pub fn finish_rollups(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        epoch_start: Sequence,
    ) -> Result<(), ViewError> {
        let mut replaced = Vec::new();
        for (subject, rollup) in self.rollups.iter().filter(|(_, rollup)| **rollup < epoch_start) {
            store.walk_before(view, subject, *rollup, |message| {
                replaced.push(single(message.sequence));
                if message.is_last {
                    sink.drop_posting(store.shard(), subject, message.posting);
                }
                true
            })?;
        }
        if replaced.is_empty() {
            return Ok(());
        }
        store.delete_ranges(view, sink, replaced)
    }

    /// Builds a delete marker for each subject that needs one.
    pub fn into_markers(
        self,
        view: &dyn ShardView,
        store: &MessageStore,
        config: &pb::ShardConfig,
    ) -> Result<Vec<pb::PublishItem>, ViewError> {
        let ttl_us = config.delete_marker_ttl_us;
        if ttl_us == 0 || config.closed {
            return Ok(Vec::new());
        }
        let ttl = instruction::span_text(ttl_us);
        let headers: [(&str, &[u8]); 2] = [
            (instruction::MARKER_REASON, instruction::EXPIRED.as_bytes()),
            (instruction::TTL, ttl.as_bytes()),
        ];
        let mut items = Vec::new();
        let mut markers = BatchBuilder::new();
        for (subject, removed) in self.values {
            if !needs_marker(view, store, &subject, removed)? {
                continue;
            }
            let fields = RecordFields {
                subject: &subject,
                headers: &headers,
                ..RecordFields::default()
            };
            let mut pushed = markers.push(&fields);
            if let Err(BuildError::Full { .. }) = pushed {
                items.extend(marker_item(&mut markers, ttl_us));
                pushed = markers.push(&fields);
            }
            pushed.map_err(|error| {
                ViewError(format!(
                    "shard {}: cannot build a delete marker for {subject:?}: {error}",
                    store.shard()
                ))
            })?;
        }
        items.extend(marker_item(&mut markers, ttl_us));
        Ok(items)
    }
}

impl Retention {
    /// Deletes the older values that the expired delete markers were hiding, and records the highest sequence of those
    /// markers.
    pub fn finish_markers(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        level: u32,
        expired: &ExpiredSubjects,
    ) -> Result<(), ViewError> {
        if !FrozenRule::MarkerExpiry.is_active(level) {
            return Ok(());
        }
        let Some(highest) = expired.markers.values().max() else {
            return Ok(());
        };
        self.expired_marker = self.expired_marker.max(highest.get());
        let history = self.bounds.max_per_subject;
        if history <= 1 {
            return Ok(());
        }
        // After a forced promotion, a subject can exceed its history.
        let count = if FrozenRule::CompleteCopies.is_active(level) {
            usize::MAX
        } else {
            history
        };
        let mut hidden = Vec::new();
        for (subject, marker) in &expired.markers {
            let mut values = store.newest_of_subject(view, subject, count)?;
            // A subject that was written again after its delete marker keeps its history.
            if values.first().is_some_and(|newest| newest.sequence > *marker) {
                continue;
            }
            hidden.extend(values.iter().map(|value| single(value.sequence)));
            values.dedup_by_key(|value| value.posting);
            for value in values {
                sink.drop_posting(store.shard(), subject, value.posting);
            }
        }
        store.delete_ranges(view, sink, hidden)
    }

    /// Records that the delete marker at `sequence` has expired at a mirror's origin, or is being purged.
    pub fn follow_expired_marker(&mut self, sequence: u64) {
        self.expired_marker = self.expired_marker.max(sequence);
    }
}

/// Returns whether the message itself signals that its subject was deleted.
fn signals_deletion(record: &RecordView<'_>) -> bool {
    let mut headers = record.headers.into_iter();
    headers.any(|(name, _)| name == instruction::MARKER_REASON || name == instruction::KV_OPERATION)
}

/// Returns whether `subject` needs a delete marker after the message at `removed` has expired. A marker is needed
/// if the subject has no messages left, or if its last message is older than `removed` and signals a deletion.
fn needs_marker(
    view: &dyn ShardView,
    store: &MessageStore,
    subject: &str,
    removed: Sequence,
) -> Result<bool, ViewError> {
    let Some(last) = store.last_by_subject(view, subject)?.map(Sequence::get) else {
        return Ok(true);
    };
    let mut is_deletion = false;
    if last < removed.get() {
        let last = last..last + 1;
        store.each_record(
            view,
            std::slice::from_ref(&last),
            &mut store.budget_to_completion(),
            |_, record| {
                is_deletion = signals_deletion(record);
            },
        )?;
    }
    Ok(is_deletion)
}

/// Builds a batch to publish from the delete markers in `markers`, and gives each a TTL of `ttl_us`.
fn marker_item(markers: &mut BatchBuilder, ttl_us: u64) -> Option<pb::PublishItem> {
    let count = markers.len();
    Some(pb::PublishItem {
        // Do not compress: the compressor's output may differ between versions, and all replicas must store the same
        // bytes.
        batch: markers.build(Codec::None)?,
        stream_revision: OWN_REVISION,
        instructions: Some(pb::Instructions {
            ttls: vec![pb::TimeToLive {
                ttl_us,
                runs: vec![0, count],
            }],
            ..pb::Instructions::default()
        }),
        ..pb::PublishItem::default()
    })
}
