//! Streams that other clusters write or have: where a client has to go instead.

use std::sync::Arc;
use std::time::Duration;

use super::{Input, Refusal, Service};
use crate::base::reason;
use crate::control::view::StreamView;
use crate::wire::internal::CopyRole;

/// How long a producer's session waits for the end of a hand-over before the producer is told of it.
const HAND_OVER: Duration = Duration::from_secs(1);
/// How long an order waits for shards to learn that another cluster writes their stream.
const SETTLE: Duration = Duration::from_secs(15);

/// Whether it is being decided which cluster writes the stream next.
fn is_on_its_way(stream: &StreamView) -> bool {
    let copy = stream.copy.as_ref();
    copy.is_some_and(|copy| match copy.role() {
        CopyRole::HandingOver => true,
        CopyRole::Mirror => copy.hand_over != 0,
        CopyRole::Writer | CopyRole::Fenced | CopyRole::Aside => false,
    })
}

/// The refusal of a copy in this role, which names this cluster.
fn check_role(name: &str, role: CopyRole, cluster: &str) -> Result<(), Refusal> {
    let there = |message: String| {
        Err(Refusal {
            cluster: Some(cluster.into()).filter(|_| !cluster.is_empty()),
            ..Refusal::new(reason::STREAM_IS_MIRROR, message)
        })
    };
    match role {
        CopyRole::Writer => Ok(()),
        CopyRole::Mirror => there(format!(
            "stream {name:?} is a mirror here; cluster {cluster:?} writes it"
        )),
        CopyRole::Fenced => there(format!("cluster {cluster:?} has taken over stream {name:?}")),
        CopyRole::Aside => there(format!("stream {name:?} keeps what was set aside, and takes nothing")),
        CopyRole::HandingOver => {
            let message =
                format!("stream {name:?} is being handed over to cluster {cluster:?}; nothing was stored, try again");
            Err(Refusal::new(reason::HANDING_OVER, message))
        }
    }
}

impl Service {
    /// Refuses to change the messages of a stream that this cluster does not write.
    pub(super) fn check_writes(&self, stream: &StreamView) -> Result<(), Refusal> {
        let name = &stream.spec.name;
        if let Some(copy) = stream.written_elsewhere() {
            return check_role(name, copy.role(), &copy.cluster);
        }
        match self.operations.taken_over_by(stream) {
            Some(cluster) => check_role(name, CopyRole::Fenced, &cluster),
            None => Ok(()),
        }
    }

    /// The stream as it is now. If it is being handed over, that is waited for, for a moment: a producer that was sent away
    /// before it would have to find out by itself when it is over.
    pub(super) async fn decided(&self, stream: &Arc<StreamView>) -> Arc<StreamView> {
        let view = self.broker.view();
        let decided = view.stream_when(stream.id, HAND_OVER, |stream| !is_on_its_way(stream));
        decided.await.unwrap_or_else(|| stream.clone())
    }

    /// The stream once its shards act as the catalog says, or after a timeout. In a region that has just started, the catalog
    /// may hear of a take-over before the shards have leaders.
    pub(super) async fn with_copy_settled(&self, stream: Arc<StreamView>) -> Arc<StreamView> {
        let view = self.broker.view();
        let settled = view.stream_when(stream.id, SETTLE, StreamView::is_copy_settled);
        settled.await.unwrap_or(stream)
    }

    /// The next frame of a producer's session. While its stream is being handed over, none is taken.
    pub(super) async fn next_frame<T>(
        &self,
        stream: &Arc<StreamView>,
        input: &mut Input<T>,
    ) -> Result<Option<T>, Refusal> {
        self.decided(stream).await;
        input.message().await
    }

    /// Adds to the error for a stream that is not here which linked clusters have one of that name.
    pub(super) fn with_whereabouts(&self, refusal: Refusal, namespace: &str, name: &str) -> Refusal {
        if refusal.reason != reason::STREAM_NOT_FOUND {
            return refusal;
        }
        let found = self.operations.clusters_with(namespace, name);
        let message = match found.as_slice() {
            [] => return refusal,
            [one] => format!(
                "{}; cluster {one:?} has one of that name: use --cluster {one}",
                refusal.message
            ),
            several => format!(
                "{}; these clusters have one of that name: {}. Name one with --cluster",
                refusal.message,
                several.join(", ")
            ),
        };
        Refusal {
            message,
            cluster: <[String; 1]>::try_from(found).ok().map(|[one]| one.into()),
            ..refusal
        }
    }
}
