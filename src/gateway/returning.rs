//! A node that starts asks the clusters that may take streams over whether they have, before it serves clients. Publishers
//! that have waited for a lost region would otherwise store their whole backlog there, and it would be set aside.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::Gateway;
use crate::control::takeover;
use crate::control::view::StreamView;
use crate::model::StreamId;
use crate::wire::v1::RemoteRight;
use crate::wire::{internal as pb, v1};

/// The most that a cluster that is not reached delays the start.
const ASKING_MAX: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(10);
const COMMIT_AGAIN: Duration = Duration::from_millis(250);

/// Take-overs that the catalog does not have yet, as it may lack a quorum: who told of each, and what.
pub(super) type HeardAtStart = RwLock<HashMap<StreamId, (String, pb::CopyState)>>;

impl Gateway {
    /// Asks who writes this cluster's streams.
    pub async fn ask_at_start(&self) {
        let may_have = |remote: &&v1::Remote| {
            !remote.paused && !remote.addresses.is_empty() && remote.rights.contains(&RemoteRight::TakeOver.into())
        };
        let remotes = self.cluster().remotes;
        let asked = remotes.iter().filter(may_have).map(|remote| self.ask_one(&remote.name));
        let _ = tokio::time::timeout(ASKING_MAX, join_all(asked)).await;
        self.has_asked.store(true, Ordering::Release);
    }

    async fn ask_one(&self, cluster: &str) {
        let answer = loop {
            if let Ok(mut client) = self.link_to(cluster).and_then(|link| link.mirrors()) {
                let request = self.as_cluster(pb::CompareCopiesRequest::default());
                match client.compare_copies(request).await {
                    Ok(answer) => break answer,
                    Err(status) if status.code() == tonic::Code::PermissionDenied => return,
                    Err(_) => {}
                }
            }
            tokio::time::sleep(LOOK).await;
        };
        for theirs in answer.into_inner().copies {
            let stream = StreamId::parse(&theirs.stream_id).and_then(|id| self.control.view().stream_by_id(id));
            if let Some(stream) = stream.filter(|stream| self.stopped_by(stream, cluster, &theirs).is_some()) {
                self.heard_at_start
                    .write()
                    .insert(stream.id, (cluster.to_owned(), theirs));
            }
        }
    }

    /// The cluster that writes a stream, if what `cluster` tells stops this one from writing it.
    fn stopped_by(&self, stream: &StreamView, cluster: &str, theirs: &pb::CopyState) -> Option<String> {
        let own = stream.copy.clone().unwrap_or_default();
        let writes = matches!(own.role(), pb::CopyRole::Writer | pb::CopyRole::HandingOver);
        let next = takeover::hear(&own, cluster, theirs, |_| false).filter(|_| writes)?;
        self.allows(cluster, RemoteRight::TakeOver).then_some(next.cluster)
    }

    /// The cluster that has taken a stream over, while only this node knows of that.
    pub(super) fn heard_writer(&self, stream: &StreamView) -> Option<String> {
        let (cluster, theirs) = self.heard_at_start.read().get(&stream.id).cloned()?;
        self.stopped_by(stream, &cluster, &theirs)
    }

    /// Commits what was heard at the start to the catalog.
    pub async fn commit_heard(self: Arc<Self>, token: CancellationToken) {
        let work = async {
            loop {
                let heard = self.heard_at_start.read().clone();
                if heard.is_empty() {
                    return;
                }
                for (id, (cluster, theirs)) in heard {
                    let stream = self.control.view().stream_by_id(id);
                    let stream = stream.filter(|stream| stream.state == v1::StreamState::Active);
                    match stream.and_then(|stream| self.heard_writer(&stream)) {
                        Some(_) => self.heard(&cluster, &theirs).await,
                        None => drop(self.heard_at_start.write().remove(&id)),
                    }
                }
                tokio::time::sleep(COMMIT_AGAIN).await;
            }
        };
        token.run_until_cancelled(work).await.unwrap_or(())
    }
}
