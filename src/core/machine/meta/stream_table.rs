//! The catalog's records of streams, and their indexes.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry, Values};
use std::sync::Arc;

use prost::Message;

use super::moves::MoveIndex;
use super::names::NameIndex;
use super::{MetaRejection, decode, filters_of, id_of, is_live, is_updating, spec_of};
use crate::machine::LoadError;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::StreamId;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::StreamSpec;

/// All streams, including removed streams. Every write goes through this type, which keeps the indexes consistent.
#[derive(Debug, Default)]
pub(super) struct StreamTable {
    by_id: BTreeMap<StreamId, Arc<pb::StreamRecord>>,
    names: NameIndex,
    /// The removed streams by namespace and name. Several can have the same name.
    removed: BTreeMap<(String, String), BTreeSet<StreamId>>,
    moves: MoveIndex,
    /// The streams with shards that have not yet applied the stream's removal, its restore, or an update that dropped
    /// subjects. Other streams may be waiting to reuse the names or subjects of these streams.
    updating: BTreeSet<StreamId>,
}

fn name_of(spec: &StreamSpec) -> (String, String) {
    (spec.namespace.clone(), spec.name.clone())
}

impl StreamTable {
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let stream: Arc<pb::StreamRecord> = decode("a stream", bytes)?;
        let what = format!("stream {}", stream.stream_id);
        let id = StreamId::parse(&stream.stream_id).ok_or_else(|| LoadError::new(&what, "its id is invalid"))?;
        let spec = stream
            .spec
            .as_ref()
            .ok_or_else(|| LoadError::new(&what, "it has no spec"))?;
        filters_of(spec).map_err(|error| LoadError::new(&what, error))?;
        self.insert(id, &stream);
        Ok(())
    }

    pub fn put(&mut self, sink: &mut dyn ShardSink, stream: pb::StreamRecord) -> Arc<pb::StreamRecord> {
        let id = id_of(&stream);
        sink.put_meta(MetaKind::Stream, &id.get().to_be_bytes(), &stream.encode_to_vec());
        let stream = Arc::new(stream);
        self.insert(id, &stream);
        stream
    }

    /// Stores the next revision of a stream, whose spec differs only in settings that its shards do not use.
    pub fn put_spec(&mut self, sink: &mut dyn ShardSink, stream: &pb::StreamRecord, spec: StreamSpec) {
        let changed = pb::StreamRecord {
            revision: stream.next_revision(),
            spec: Some(spec),
            ..stream.clone()
        };
        self.put(sink, changed);
    }

    fn insert(&mut self, id: StreamId, stream: &Arc<pb::StreamRecord>) {
        if let Some(old) = self.by_id.insert(id, stream.clone()) {
            self.moves.remove(&old);
            self.remove_name(id, &old);
        }
        self.moves.insert(stream);
        if is_live(stream) {
            self.names.insert(stream);
        } else {
            self.removed.entry(name_of(spec_of(stream))).or_default().insert(id);
        }
        if is_updating(stream) {
            self.updating.insert(id);
        } else {
            self.updating.remove(&id);
        }
    }

    fn remove_name(&mut self, id: StreamId, stream: &pb::StreamRecord) {
        if is_live(stream) {
            self.names.remove(stream);
        } else if let Entry::Occupied(mut namesakes) = self.removed.entry(name_of(spec_of(stream))) {
            namesakes.get_mut().remove(&id);
            if namesakes.get().is_empty() {
                namesakes.remove();
            }
        }
    }

    /// Deletes the record of a stream that has no move in progress. The caller must release its shards.
    pub fn delete(&mut self, sink: &mut dyn ShardSink, stream: &pb::StreamRecord) {
        let id = id_of(stream);
        self.remove_name(id, stream);
        self.by_id.remove(&id);
        self.updating.remove(&id);
        sink.drop_meta(MetaKind::Stream, &id.get().to_be_bytes());
    }

    pub fn get(&self, id: StreamId) -> Option<&Arc<pb::StreamRecord>> {
        self.by_id.get(&id)
    }

    /// Returns the stream with this name, unless it is removed.
    pub fn named(&self, namespace: &str, name: &str) -> Option<&Arc<pb::StreamRecord>> {
        self.get(self.names.get(namespace, name)?)
    }

    /// Returns the removed streams that have the name in `spec`, in ID order.
    pub fn removed_namesakes(&self, spec: &StreamSpec) -> Vec<&Arc<pb::StreamRecord>> {
        let ids = self.removed.get(&name_of(spec)).into_iter().flatten();
        ids.filter_map(|id| self.get(*id)).collect()
    }

    /// Returns all streams in ID order.
    pub fn iter(&self) -> Values<'_, StreamId, Arc<pb::StreamRecord>> {
        self.by_id.values()
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the number of a namespace's streams that are not removed.
    pub fn count_in(&self, namespace: &str) -> usize {
        self.names.count(namespace)
    }

    pub fn moves(&self) -> &MoveIndex {
        &self.moves
    }

    /// Returns the streams with [lagging shards](is_updating).
    pub fn updating(&self) -> impl Iterator<Item = &Arc<pb::StreamRecord>> {
        self.updating.iter().filter_map(|id| self.get(*id))
    }

    pub fn by_name(&self, namespace: &str, name: &str) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let stream = self.named(namespace, name).cloned();
        stream.ok_or_else(|| MetaRejection::NotFound { name: name.to_string() })
    }

    pub fn by_id(&self, id: &str) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let stream = StreamId::parse(id).and_then(|id| self.get(id)).cloned();
        stream.ok_or_else(|| MetaRejection::NotFound { name: id.to_string() })
    }

    /// Checks that no subject would belong to two live streams of a namespace.
    pub fn check_overlap(&self, spec: &StreamSpec, except: Option<StreamId>) -> Result<(), MetaRejection> {
        let filters = filters_of(spec)?;
        let Some(index) = self.names.subjects(&spec.namespace) else {
            return Ok(());
        };
        for ours in &filters {
            let Some(id) = index.find_overlap(ours, except) else {
                continue;
            };
            let other = spec_of(&self.by_id[&id]);
            let theirs = filters_of(other)?.into_iter().find(|theirs| theirs.overlaps(ours));
            return Err(MetaRejection::SubjectsOverlap {
                ours: ours.to_string(),
                theirs: theirs.map(|theirs| theirs.to_string()).unwrap_or_default(),
                stream: other.name.clone(),
            });
        }
        Ok(())
    }
}
