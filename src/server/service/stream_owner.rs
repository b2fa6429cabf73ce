//! Finds the linked cluster that writes a stream. The lookups use only this node's memory, and check no permissions.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Service;
use crate::broker::namespace_or_default;
use crate::control::view::{ListedStream, RemoteStream, StreamView};
use crate::wire::internal::CopyRole;
use crate::wire::v1::StreamState;

impl Service {
    /// Returns true if both this cluster and `cluster` share names, as of their last contact.
    pub fn shares_names(&self, cluster: &str) -> bool {
        self.broker.view().directory().is_shared_with(cluster)
    }

    /// Returns the cluster that writes a stream, unless that is this cluster or the name is ambiguous.
    pub fn remote_stream(&self, namespace: &str, name: &str) -> Option<RemoteStream> {
        let (view, namespace) = (self.broker.view(), namespace_or_default(namespace));
        match view.stream(namespace, name) {
            Some(local) => self.writer_of_copy(&local),
            None => ListedStream::select(&view.directory().by_name(namespace, name)).map(ListedStream::to_remote),
        }
    }

    /// Like [`remote_stream`](Self::remote_stream), for the stream that accepts a subject.
    pub fn remote_stream_by_subject(&self, namespace: &str, subject: &str) -> Option<RemoteStream> {
        let (view, namespace) = (self.broker.view(), namespace_or_default(namespace));
        match view.stream_by_subject(namespace, subject) {
            Some(local) => self.writer_of_copy(&local),
            None => ListedStream::select(&view.directory().by_subject(namespace, subject)).map(ListedStream::to_remote),
        }
    }

    /// Lists the streams of the clusters that share names, sorted by name. Omits the names of active local streams.
    pub fn remote_streams(&self, namespace: &str) -> Vec<RemoteStream> {
        let (view, namespace) = (self.broker.view(), namespace_or_default(namespace));
        let stored = view.directory().stored();
        let entries = stored.clusters.values().flat_map(|names| names.listing.entries());
        let is_local = |name| {
            view.stream(namespace, name)
                .is_some_and(|local| local.state == StreamState::Active)
        };
        let names: BTreeSet<&str> = entries
            .filter(|entry| entry.namespace == namespace && !is_local(entry.name.as_str()))
            .map(|entry| entry.name.as_str())
            .collect();
        let found = names.into_iter().filter_map(|name| self.remote_stream(namespace, name));
        found.filter(|stream| stream.shared).collect()
    }

    fn writer_of_copy(&self, local: &StreamView) -> Option<RemoteStream> {
        let cluster: Arc<str> = match local.written_elsewhere() {
            Some(copy) if matches!(copy.role(), CopyRole::Mirror | CopyRole::Fenced) => copy.cluster.as_str().into(),
            // A stream that is failing over stays local until the other cluster has been granted the epoch.
            Some(_) => return None,
            None => self.streams.operations.taken_over_by(local)?.into(),
        };
        (!cluster.is_empty()).then(|| RemoteStream {
            shared: self.shares_names(&cluster),
            cluster,
            name: local.spec.name.as_str().into(),
        })
    }
}
