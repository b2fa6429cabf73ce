//! Detects region failovers that happened while this node was offline.
//!
//! Before a starting node serves clients, it queries every cluster that has the right to take over its streams.
//! Otherwise, publishers that were waiting for this region to return would store their whole backlog in a stream that
//! has failed over, and those messages would later be quarantined.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::Gateway;
use crate::control::failover;
use crate::control::view::StreamView;
use crate::model::StreamId;
use crate::wire::v1::RemoteRight;
use crate::wire::{internal as pb, v1};

/// Maximum time by which an unreachable cluster delays startup.
const STARTUP_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(10);
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Failovers detected at startup that are not in the catalog yet, for example because the catalog has no quorum. Maps
/// each stream to the cluster that reported the failover and the state that it reported.
pub(super) type UncommittedFailovers = RwLock<HashMap<StreamId, (String, pb::CopyState)>>;

impl Gateway {
    /// Asks linked clusters whether any of this cluster's streams has failed over.
    pub async fn check_failovers_at_start(&self) {
        let may_have = |remote: &&v1::Remote| {
            !remote.paused && !remote.addresses.is_empty() && remote.rights.contains(&RemoteRight::TakeOver.into())
        };
        let remotes = self.local.record().remotes;
        let asked = remotes
            .iter()
            .filter(may_have)
            .map(|remote| self.query_failovers(&remote.name));
        let _ = tokio::time::timeout(STARTUP_CHECK_TIMEOUT, join_all(asked)).await;
        self.startup_check_done.store(true, Ordering::Release);
    }

    async fn query_failovers(&self, cluster: &str) {
        let answer = loop {
            if let Ok(mut client) = self.links.client(cluster) {
                let request = self.local.as_cluster(pb::CompareCopiesRequest::default());
                match client.compare_copies(request).await {
                    Ok(answer) => break answer,
                    Err(status) if status.code() == tonic::Code::PermissionDenied => return,
                    Err(_) => {}
                }
            }
            tokio::time::sleep(QUERY_RETRY_DELAY).await;
        };
        for theirs in answer.into_inner().copies {
            let stream = StreamId::parse(&theirs.stream_id).and_then(|id| self.local.control.view().stream_by_id(id));
            if let Some(stream) = stream.filter(|stream| self.fenced_by(stream, cluster, &theirs).is_some()) {
                self.uncommitted_failovers
                    .write()
                    .insert(stream.id, (cluster.to_owned(), theirs));
            }
        }
    }

    /// Returns the new writer if the state reported by `cluster` shows that the stream has failed over, so that this
    /// cluster must stop writing it.
    fn fenced_by(&self, stream: &StreamView, cluster: &str, theirs: &pb::CopyState) -> Option<String> {
        let own = stream.copy.clone().unwrap_or_default();
        let writes = matches!(own.role(), pb::CopyRole::Writer | pb::CopyRole::HandingOver);
        if !writes {
            return None;
        }
        let next = failover::on_remote_state(&own, cluster, theirs, |_| false)?;
        self.access
            .allows(cluster, RemoteRight::TakeOver)
            .then_some(next.cluster)
    }

    /// Returns the stream's new writer if this node detected a failover that is not in the catalog yet.
    pub(super) fn uncommitted_writer(&self, stream: &StreamView) -> Option<String> {
        let (cluster, theirs) = self.uncommitted_failovers.read().get(&stream.id).cloned()?;
        self.fenced_by(stream, &cluster, &theirs)
    }

    /// Commits the failovers detected at startup to the catalog, retrying until all are committed.
    pub async fn commit_detected_failovers(self: Arc<Self>, token: CancellationToken) {
        let work = async {
            loop {
                let detected = self.uncommitted_failovers.read().clone();
                if detected.is_empty() {
                    return;
                }
                for (id, (cluster, theirs)) in detected {
                    let stream = self.local.control.view().stream_by_id(id);
                    let stream = stream.filter(|stream| stream.state == v1::StreamState::Active);
                    match stream.and_then(|stream| self.uncommitted_writer(&stream)) {
                        Some(_) => self.apply_remote_state(&cluster, &theirs).await,
                        None => drop(self.uncommitted_failovers.write().remove(&id)),
                    }
                }
                tokio::time::sleep(COMMIT_RETRY_DELAY).await;
            }
        };
        token.run_until_cancelled(work).await.unwrap_or(())
    }
}
