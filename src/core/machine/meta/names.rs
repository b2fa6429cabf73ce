//! Indexes the names and subjects of the streams that are not removed.

use std::collections::BTreeMap;

use super::{filters_of, id_of, spec_of};
use crate::model::StreamId;
use crate::model::subject_index::SubjectIndex;
use crate::wire::internal::v1 as pb;

/// The names and subjects of the streams that are being created or are active, by namespace.
#[derive(Debug, Default)]
pub(super) struct NameIndex {
    names: BTreeMap<String, BTreeMap<String, StreamId>>,
    subjects: BTreeMap<String, SubjectIndex>,
}

impl NameIndex {
    /// Returns the stream that has this name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<StreamId> {
        self.names.get(namespace)?.get(name).copied()
    }

    /// Returns the number of streams in a namespace.
    pub fn count(&self, namespace: &str) -> usize {
        self.names.get(namespace).map_or(0, BTreeMap::len)
    }

    /// Returns the subject filters of a namespace, or `None` if it has none.
    pub fn subjects(&self, namespace: &str) -> Option<&SubjectIndex> {
        self.subjects.get(namespace)
    }

    pub fn insert(&mut self, stream: &pb::StreamRecord) {
        let (id, spec) = (id_of(stream), spec_of(stream));
        let names = self.names.entry(spec.namespace.clone()).or_default();
        names.insert(spec.name.clone(), id);
        let subjects = self.subjects.entry(spec.namespace.clone()).or_default();
        for filter in filters_of(spec).expect("validated when the stream was created or loaded") {
            subjects.insert(&filter, id);
        }
    }

    pub fn remove(&mut self, stream: &pb::StreamRecord) {
        let (id, spec) = (id_of(stream), spec_of(stream));
        if let Some(names) = self.names.get_mut(&spec.namespace) {
            names.remove(&spec.name);
            if names.is_empty() {
                self.names.remove(&spec.namespace);
            }
        }
        if let Some(subjects) = self.subjects.get_mut(&spec.namespace) {
            for filter in filters_of(spec).expect("validated when the stream was created or loaded") {
                subjects.remove(&filter, id);
            }
            if subjects.is_empty() {
                self.subjects.remove(&spec.namespace);
            }
        }
    }
}
