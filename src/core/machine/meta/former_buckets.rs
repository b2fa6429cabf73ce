//! Remembers the names of deleted buckets, so that a new bucket with such a name issues higher fencing tokens.

use mainstem_protocol::kv::BucketName;
use xxhash_rust::xxh3::xxh3_64;

use super::spec_of;
use super::stream_table::StreamTable;
use super::tombstones::keep_last;
use crate::machine::port::ShardSink;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::StreamSpec;

const NAMES_MAX: usize = 1_024;

/// Returns `None` unless the stream is a bucket.
fn hashed_name(spec: &StreamSpec) -> Option<u64> {
    BucketName::with_history(spec).map(|_| xxh3_64(format!("{}/{}", spec.namespace, spec.name).as_bytes()))
}

impl StreamTable {
    /// Marks the removed buckets that have the name of a new one, so that undeleting them raises their fencing tokens.
    pub(super) fn mark_replaced_buckets(&mut self, sink: &mut dyn ShardSink, new: &StreamSpec) {
        let Some(name) = hashed_name(new) else { return };
        let removed = self.removed_namesakes(new).into_iter();
        let replaced =
            removed.filter(|stream| stream.removed_us.is_some() && hashed_name(spec_of(stream)) == Some(name));
        for mut stream in Vec::from_iter(replaced.map(|stream| pb::StreamRecord::clone(stream))) {
            stream.was_replaced = true;
            self.put(sink, stream);
        }
    }
}

impl pb::ClusterRecord {
    pub(super) fn remember_deleted_bucket(&mut self, spec: &StreamSpec) {
        if let Some(name) = hashed_name(spec) {
            self.deleted_buckets.retain(|other| *other != name);
            self.deleted_buckets.push(name);
            keep_last(&mut self.deleted_buckets, NAMES_MAX);
        }
    }

    /// Returns whether a new stream is a bucket with the name of a removed or deleted one. After a rescue, any name may be
    /// that of a forgotten bucket.
    pub(super) fn had_bucket(&self, streams: &StreamTable, new: &StreamSpec) -> bool {
        hashed_name(new).is_some_and(|name| {
            !self.skipped.is_empty()
                || self.deleted_buckets.contains(&name)
                || !streams.removed_namesakes(new).is_empty()
        })
    }
}
