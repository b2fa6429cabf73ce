//! Caches the stream names of linked clusters, so that a "stream not found" error can say which cluster has the stream.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::Xxh3;

use super::in_flight::InFlightCalls;
use super::link::LinkSet;
use super::local::{LocalCluster, is_shared};
use crate::wire::internal as pb;

/// Interval at which linked clusters are polled for changes to their stream names.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum total size of the stream names that are cached for one linked cluster. Streams beyond the limit can be
/// reached only with an explicit `--cluster`.
const NAMES_BYTES_MAX: usize = 16 << 20;

/// The namespace and name of each stream in one linked cluster.
#[derive(Debug, Default)]
struct Names {
    version: String,
    names: HashSet<(String, String)>,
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
                calls.start(cluster.clone(), async move { this.learn_from(&cluster).await });
            }
        }
    }

    async fn learn_from(&self, cluster: &str) {
        let Ok(mut client) = self.links.client(cluster) else {
            return;
        };
        let known = self.by_cluster.lock().get(cluster).map(|names| names.version.clone());
        let request = self.local.as_cluster(pb::ListNamesRequest {
            version: known.unwrap_or_default(),
        });
        let Ok(Ok(answer)) = tokio::time::timeout(RESPONSE_TIMEOUT, client.list_names(request)).await else {
            return;
        };
        let answer = answer.into_inner();
        if answer.is_new {
            let names = Names {
                version: answer.version,
                names: answer
                    .names
                    .into_iter()
                    .map(|name| (name.namespace, name.name))
                    .collect(),
            };
            self.by_cluster.lock().insert(cluster.to_owned(), names);
        }
    }

    /// Lists the streams that this cluster writes. Omits the list if the hash in the request shows that the caller
    /// already has the current list.
    pub(super) fn own_names(&self, request: &pb::ListNamesRequest) -> pb::ListNamesResponse {
        let streams = self.local.control.view().all_streams();
        let mut names: Vec<_> = streams
            .iter()
            .filter(|stream| is_shared(stream) && stream.written_elsewhere().is_none())
            .map(|stream| stream.key())
            .collect();
        names.sort_unstable();
        let mut bytes = 0;
        names.retain(|(namespace, name)| {
            bytes += namespace.len() + name.len() + 8;
            bytes <= NAMES_BYTES_MAX
        });
        let mut hash = Xxh3::new();
        for part in names.iter().flat_map(|(namespace, name)| [namespace, name]) {
            hash.update(part.as_bytes());
            hash.update(&[0]);
        }
        let version = format!("{:016x}", hash.digest());
        let is_new = version != request.version;
        let name_of = |(namespace, name)| pb::StreamName { namespace, name };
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
        let have = names.iter().filter(|(_, known)| known.names.contains(&key));
        have.map(|(cluster, _)| cluster.clone()).collect()
    }
}
