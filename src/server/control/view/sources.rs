//! The names of sources. A failover renames the source `orders` to `eu:orders`, but programs and files keep declaring `orders`.

use super::{StreamView, View};
use crate::wire::v1::{StreamSource, StreamSpec};

fn without_cluster(source: &StreamSource) -> StreamSource {
    StreamSource {
        cluster: String::new(),
        ..source.clone()
    }
}

impl View {
    /// Returns true if both a stream and its source have failed over from the source's cluster to this one.
    pub fn moved_together(&self, stream: &StreamView, source: &StreamSource) -> bool {
        let has_moved = |stream: &StreamView| stream.moved_from() == Some(source.cluster.as_str());
        has_moved(stream)
            && self
                .stream(&stream.spec.namespace, &source.stream)
                .is_some_and(|own| has_moved(&own))
    }

    /// Returns whether two sources copy the same messages, possibly from different copies of a stream.
    pub(super) fn is_same_source(&self, namespace: &str, a: &StreamSource, b: &StreamSource) -> bool {
        let is_here = |source: &StreamSource| {
            source.cluster.is_empty()
                || self.cluster().is_some_and(|own| own.cluster_name == source.cluster)
                || self.has_copy_of(namespace, source)
        };
        a == b || (without_cluster(a) == without_cluster(b) && is_here(a) && is_here(b))
    }

    /// Returns whether `new` is the name that the source `old` had in the retired cluster from which `stream` has moved.
    pub(super) fn replaces_retired_source(&self, stream: &StreamView, old: &StreamSource, new: &StreamSource) -> bool {
        stream.moved_from() == Some(old.cluster.as_str())
            && without_cluster(old) == *new
            && self
                .cluster()
                .is_some_and(|own| own.remotes.iter().all(|remote| remote.name != old.cluster))
    }

    /// Gives the local sources in `spec` the names that a failover has given them in `current`. With a local name, they would
    /// be read from this cluster after the failback too.
    pub fn keep_source_names(&self, current: &StreamView, spec: &mut StreamSpec) {
        for stored in &current.spec.sources {
            if self.moved_together(current, stored) && !spec.sources.contains(stored) {
                let local = without_cluster(stored);
                if !current.spec.sources.contains(&local)
                    && let Some(source) = spec.sources.iter_mut().find(|source| **source == local)
                {
                    source.clone_from(stored);
                }
            }
        }
    }

    /// Returns whether `spec` declares the sources that a stream with a copy in another cluster has, possibly by other names.
    pub fn declares_sources_of(&self, current: &StreamView, spec: &StreamSpec) -> bool {
        let mut pairs = current.spec.sources.iter().zip(&spec.sources);
        current.copy.is_some()
            && current.spec.sources.len() == spec.sources.len()
            && pairs.all(|(stored, declared)| self.is_same_source(&current.spec.namespace, stored, declared))
    }
}
