//! Detects region failovers that happened while this node was offline.
//!
//! Before a starting node serves clients, it queries every cluster that has the right to take over its streams.
//! Otherwise, publishers that were waiting for this region to return would store their whole backlog in a stream that
//! has failed over, and those messages would later be quarantined.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::Gateway;
use crate::base::boxed;
use crate::control::failover::{Announcement, Event};
use crate::model::StreamId;
use crate::wire::v1::RemoteRight;
use crate::wire::{internal as pb, v1};

/// Maximum time by which an unreachable cluster delays startup.
const STARTUP_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(10);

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
        for state in answer.into_inner().copies {
            let Some(stream) = StreamId::parse(&state.stream_id) else {
                continue;
            };
            let cluster = cluster.to_owned();
            let announced = Event::AnnouncedAtStartup(Box::new(Announcement { cluster, state }));
            if let Some(action) = self.step(stream, announced) {
                self.failovers.deferred.lock().push((stream, action));
            }
        }
    }

    /// Commits the failovers detected at startup to the catalog, retrying until all are committed.
    #[boxed]
    pub async fn commit_detected_failovers(self: Arc<Self>, token: CancellationToken) {
        let deferred = std::mem::take(&mut *self.failovers.deferred.lock());
        let commits = deferred.into_iter().map(|(stream, action)| self.drive(stream, action));
        let all = join_all(commits);
        token.run_until_cancelled(all).await;
    }
}
