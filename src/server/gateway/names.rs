//! Caches the stream names of linked clusters, so that a "stream not found" error can say which cluster has the stream,
//! and so that region policies can find new streams.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::Xxh3;

use super::error::CallError;
use super::in_flight::InFlightCalls;
use super::link::LinkSet;
use super::local::{LocalCluster, is_shared};
use crate::control::region::RemoteStreams;
use crate::wire::internal as pb;

/// Interval at which linked clusters are polled for changes to their stream names.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum total size of the stream names that are cached for one linked cluster. Streams beyond the limit can be
/// reached only with an explicit `--cluster`.
const NAMES_BYTES_MAX: usize = 16 << 20;

/// The streams of one linked cluster.
#[derive(Debug, Clone, Default)]
struct Names {
    version: String,
    list: RemoteStreams,
}

/// The stream names of every linked cluster.
pub(super) struct StreamNames {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    by_cluster: Mutex<BTreeMap<String, Names>>,
}

impl StreamNames {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>) -> Self {
        Self {
            local,
            links,
            by_cluster: Mutex::default(),
        }
    }

    /// Polls linked clusters for their stream names until cancelled.
    pub(super) async fn run(self: Arc<Self>, token: CancellationToken) {
        let (this, mut calls) = (&*self, InFlightCalls::new());
        while token
            .run_until_cancelled(calls.drive_until(tokio::time::sleep(POLL_INTERVAL)))
            .await
            .is_some()
        {
            let links = this.links.names();
            this.by_cluster.lock().retain(|cluster, _| links.contains(cluster));
            for cluster in links {
                calls.start(cluster.clone(), async move {
                    this.refresh(&cluster).await;
                });
            }
        }
    }

    /// Returns the last list that was received from a linked cluster.
    pub(super) fn cached(&self, cluster: &str) -> RemoteStreams {
        let names = self.by_cluster.lock();
        names.get(cluster).map(|names| names.list.clone()).unwrap_or_default()
    }

    /// Asks a linked cluster for its streams. If that fails, returns the previous list together with the error.
    pub(super) async fn refresh(&self, cluster: &str) -> RemoteStreams {
        let known = self.by_cluster.lock().get(cluster).cloned().unwrap_or_default();
        let response = self.request_names(cluster, known.version.clone()).await;
        let mut by_cluster = self.by_cluster.lock();
        let names = by_cluster.entry(cluster.to_owned()).or_default();
        match response {
            Ok(response) => {
                let streams = if response.is_new {
                    let entry = |stream: pb::StreamName| ((stream.namespace, stream.name), stream.stream_id);
                    Arc::new(response.names.into_iter().map(entry).collect())
                } else {
                    known.list.streams
                };
                names.version = response.version;
                names.list = RemoteStreams {
                    streams,
                    listed_us: Some(self.local.clock.now_us()),
                    problem: None,
                };
            }
            Err(error) => names.list.problem = Some(error.to_string()),
        }
        names.list.clone()
    }

    async fn request_names(&self, cluster: &str, version: String) -> Result<pb::ListNamesResponse, CallError> {
        let mut client = self.links.client(cluster)?;
        let request = self.local.as_cluster(pb::ListNamesRequest { version });
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.list_names(request)).await;
        Ok(response
            .map_err(|_| CallError::NoResponse(RESPONSE_TIMEOUT))??
            .into_inner())
    }

    /// Lists the streams that this cluster writes. Omits the list if the hash in the request shows that the caller
    /// already has the current list.
    pub(super) fn own_names(&self, request: &pb::ListNamesRequest) -> pb::ListNamesResponse {
        let streams = self.local.control.view().all_streams();
        let mut names: Vec<_> = streams
            .iter()
            .filter(|stream| is_shared(stream) && stream.written_elsewhere().is_none())
            .map(|stream| (stream.key(), stream.id.to_string()))
            .collect();
        names.sort_unstable();
        let mut bytes = 0;
        names.retain(|((namespace, name), id)| {
            bytes += namespace.len() + name.len() + id.len() + 12;
            bytes <= NAMES_BYTES_MAX
        });
        let mut hash = Xxh3::new();
        for part in names.iter().flat_map(|((namespace, name), id)| [namespace, name, id]) {
            hash.update(part.as_bytes());
            hash.update(&[0]);
        }
        let version = format!("{:016x}", hash.digest());
        let is_new = version != request.version;
        let name_of = |((namespace, name), stream_id)| pb::StreamName {
            namespace,
            name,
            stream_id,
        };
        pb::ListNamesResponse {
            version,
            is_new,
            names: if is_new {
                names.into_iter().map(name_of).collect()
            } else {
                Vec::new()
            },
        }
    }

    /// Returns the linked clusters that have a stream with this name.
    pub(super) fn clusters_with(&self, namespace: &str, name: &str) -> Vec<String> {
        let names = self.by_cluster.lock();
        let key = (namespace.to_owned(), name.to_owned());
        let have = names.iter().filter(|(_, known)| known.list.streams.contains_key(&key));
        have.map(|(cluster, _)| cluster.clone()).collect()
    }
}
