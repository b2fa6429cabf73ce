//! The expiry of delete markers, from feature level 3 on.
//!
//! A delete marker hides the earlier values of its subject, so those values are deleted when the marker expires. The
//! shard also records the highest sequence of an expired delete marker, because a watch that has not read up to that
//! sequence may have missed a deletion.

use std::collections::BTreeMap;

use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::lookup::history::newest_of_subject;
use crate::machine::shard::publish::per_subject::single;
use crate::model::Sequence;
use crate::model::batch::RecordView;
use crate::model::instruction::is_removal;

/// The subjects whose delete markers are expiring, each with the sequence of its newest expiring marker.
#[derive(Debug, Default)]
pub(crate) struct ExpiredMarkers(BTreeMap<String, Sequence>);

impl ExpiredMarkers {
    /// Records an expiring message if it is a delete marker.
    pub fn note(&mut self, sequence: Sequence, record: &RecordView<'_>) {
        if is_removal(record.headers) {
            let newest = self.0.entry(record.subject.to_owned()).or_default();
            *newest = sequence.max(*newest);
        }
    }
}

impl ShardMachine {
    /// Deletes the older values that the expired delete markers were hiding, and records the highest sequence of those
    /// markers.
    pub(crate) fn finish_markers(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        markers: ExpiredMarkers,
    ) -> Result<(), ViewError> {
        if level < 3 {
            return Ok(());
        }
        let Some(highest) = markers.0.values().max() else {
            return Ok(());
        };
        self.expired_marker = self.expired_marker.max(highest.get());
        let history = self.config.max_per_subject as usize;
        if history <= 1 {
            return Ok(());
        }
        let mut hidden = Vec::new();
        for (subject, marker) in &markers.0 {
            let deleted = self.has_holes().then_some(&self.written.holes);
            let mut values = newest_of_subject(view, (self.shard, self.floor), subject, deleted, history)?;
            // A subject that was written again after its delete marker keeps its history.
            if values.first().is_some_and(|newest| newest.sequence > *marker) {
                continue;
            }
            hidden.extend(values.iter().map(|value| single(value.sequence)));
            values.dedup_by_key(|value| value.posting);
            for value in values {
                sink.drop_posting(self.shard, subject, value.posting);
            }
        }
        self.delete_ranges(view, sink, hidden)
    }
}
