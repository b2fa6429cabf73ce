//! Finds streams whose subjects overlap, without comparing every pair.

use crate::client::model::subject_index::SubjectIndex;
use crate::client::model::{Filter, StreamId};
use crate::client::proto::StreamSpec;

/// The subjects of some streams. A stream's position in `specs` stands in for its ID, which a planned stream does not have.
pub(super) struct Overlaps<'a> {
    specs: Vec<&'a StreamSpec>,
    index: SubjectIndex,
}

/// The server has validated the subjects.
fn filters(spec: &StreamSpec) -> impl Iterator<Item = Filter> {
    spec.subjects.iter().filter_map(|subject| Filter::parse(subject).ok())
}

impl<'a> Overlaps<'a> {
    pub(super) fn of(specs: impl Iterator<Item = &'a StreamSpec>) -> Self {
        let specs = Vec::from_iter(specs);
        let mut index = SubjectIndex::default();
        for (position, spec) in (0..).zip(&specs) {
            filters(spec).for_each(|filter| index.insert(&filter, StreamId::new(position)));
        }
        Self { specs, index }
    }

    /// Returns the first stream with another name that shares a subject with `spec`.
    pub(super) fn find(&self, spec: &StreamSpec) -> Option<&'a StreamSpec> {
        let positions = filters(spec).flat_map(|filter| self.index.overlapping(&filter));
        let positions = positions.map(|id| id.get() as usize);
        let first = positions.filter(|at| self.specs[*at].name != spec.name).min()?;
        Some(self.specs[first])
    }
}
