//! The names of other clusters' streams, so that a client which does not find a stream here learns where it is.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::Xxh3;

use super::Gateway;
use super::under_way::UnderWay;
use crate::wire::{internal as pb, v1};

/// How often other clusters are asked for changes.
const ASK_EVERY: Duration = Duration::from_secs(2);
const ANSWER: Duration = Duration::from_secs(5);
/// Names are remembered up to this many bytes for each cluster. Streams beyond that are found with `--cluster` only.
const NAMES_BYTES_MAX: usize = 16 << 20;

/// The streams of one cluster, by namespace and name.
#[derive(Debug, Default)]
pub(super) struct Names {
    version: String,
    names: HashSet<(String, String)>,
}

pub(super) type KnownNames = Mutex<BTreeMap<String, Names>>;

impl Gateway {
    /// Keeps the names up to date until cancelled.
    pub async fn learn_names(self: Arc<Self>, token: CancellationToken) {
        let (this, mut calls) = (&*self, UnderWay::new());
        while token
            .run_until_cancelled(calls.during(tokio::time::sleep(ASK_EVERY)))
            .await
            .is_some()
        {
            let links = this.linked_names();
            this.names.lock().retain(|cluster, _| links.contains(cluster));
            for cluster in links {
                calls.begin(cluster.clone(), async move { this.learn_from(&cluster).await });
            }
        }
    }

    async fn learn_from(&self, cluster: &str) {
        let Ok(mut client) = self.link_to(cluster).and_then(|link| link.mirrors()) else {
            return;
        };
        let known = self.names.lock().get(cluster).map(|names| names.version.clone());
        let request = self.as_cluster(pb::ListNamesRequest {
            version: known.unwrap_or_default(),
        });
        let Ok(Ok(answer)) = tokio::time::timeout(ANSWER, client.list_names(request)).await else {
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
            self.names.lock().insert(cluster.to_owned(), names);
        }
    }

    /// The streams that are written here, unless the caller knows them.
    pub(super) fn own_names(&self, request: &pb::ListNamesRequest) -> pb::ListNamesResponse {
        let streams = self.control.view().all_streams();
        let is_ours = |stream: &v1::StreamState| *stream == v1::StreamState::Active;
        let mut names: Vec<_> = streams
            .iter()
            .filter(|stream| is_ours(&stream.state) && stream.written_elsewhere().is_none())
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
            names: match is_new {
                true => names.into_iter().map(name_of).collect(),
                false => Vec::new(),
            },
        }
    }

    /// The linked clusters that have a stream of this name.
    pub(super) fn known_in(&self, namespace: &str, name: &str) -> Vec<String> {
        let names = self.names.lock();
        let key = (namespace.to_owned(), name.to_owned());
        let have = names.iter().filter(|(_, known)| known.names.contains(&key));
        have.map(|(cluster, _)| cluster.clone()).collect()
    }
}
