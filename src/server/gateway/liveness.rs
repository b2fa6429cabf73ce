//! Distinguishes a slow link from an origin cluster that has stopped responding while it streams a shard.
//!
//! gRPC yields only complete responses. One response holds about 2 MiB, and all shards streamed from one cluster share
//! a connection, so a response can take minutes on a slow link. Timeouts are therefore based on received bytes, not on
//! complete responses.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use crate::wire::internal as pb;

/// A call that streams a remote shard is reopened if it receives nothing for this long. An idle shard sends a heartbeat
/// every second.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout that applies instead of `SILENCE_TIMEOUT` while other shards on the link are receiving messages. It is
/// longer because those shards can fill the connection's whole flow-control window.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(300);
/// Minimum size, in bytes, of a received HTTP/2 data chunk that counts as message data rather than a heartbeat.
const BULK_BYTES: usize = 4 << 10;

/// The time at which data was last received.
#[derive(Debug, Clone, Default)]
pub(super) struct LastReceived(Arc<Mutex<Option<Instant>>>);

impl LastReceived {
    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns the recorded time or `start`, whichever is later.
    fn at_least(&self, start: Instant) -> Instant {
        self.0.lock().map_or(start, |at| at.max(start))
    }
}

/// Tracks when a call that streams a remote shard last received data.
#[derive(Debug, Clone)]
pub(super) struct Liveness {
    /// When this call last received any data.
    call: LastReceived,
    /// When any call on the link last received more data than a heartbeat.
    link: LastReceived,
}

impl Liveness {
    pub fn new(link: LastReceived) -> Self {
        let call = LastReceived::default();
        Self { call, link }
    }

    /// Wraps the call's response body, so that received data is recorded.
    pub fn observe<B>(&self, body: B) -> ObservedBody<B> {
        let liveness = self.clone();
        ObservedBody { body, liveness }
    }

    /// Awaits the call's response or next message. Returns `None` if the origin stops sending data.
    pub async fn unless_silent<T>(&self, receive: impl Future<Output = T>) -> Option<T> {
        let start = Instant::now();
        let mut receive = pin!(receive);
        loop {
            let deadline = self.deadline(start);
            match tokio::time::timeout_at(deadline, &mut receive).await {
                Ok(received) => return Some(received),
                Err(_) if self.deadline(start) <= deadline => return None,
                Err(_) => {}
            }
        }
    }

    fn deadline(&self, start: Instant) -> Instant {
        let last_own = self.call.at_least(start);
        (self.link.at_least(last_own) + SILENCE_TIMEOUT).min(last_own + STARVATION_TIMEOUT)
    }
}

/// A response body that records when data arrives.
pub(super) struct ObservedBody<B> {
    body: B,
    liveness: Liveness,
}

impl<B: Body<Data = Bytes> + Unpin> Body for ObservedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.liveness.call.record();
            if frame.data_ref().is_some_and(|data| data.len() >= BULK_BYTES) {
                self.liveness.link.record();
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// The reason why a call that streams a remote shard ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum FeedError {
    #[error("cluster {0:?} has sent nothing for {SILENCE_TIMEOUT:?}")]
    Silent(String),
    #[error("the link was paused, changed or removed")]
    LinkEnded,
    #[error("the remote node has stalled, and the link has moved to another one")]
    Abandoned,
    #[error("the other cluster closed the feed")]
    Closed,
    #[error("{0}")]
    Failed(String),
}

/// The receiving side of a call that streams a remote shard's messages and deletions.
pub(super) struct RemoteFeed {
    pub cluster: String,
    pub frames: Streaming<pb::FollowFrame>,
    pub liveness: Liveness,
    pub link_ended: CancellationToken,
    /// Cancelled when the link has moved away from the node that serves this call.
    pub abandoned: CancellationToken,
}

impl RemoteFeed {
    /// Receives the next update of the remote shard. Cancel safe.
    pub async fn next(&mut self) -> Result<pb::FollowFrame, FeedError> {
        let receive = self.abandoned.run_until_cancelled(self.frames.message());
        let receive = self.link_ended.run_until_cancelled(receive);
        let received = self.liveness.unless_silent(receive).await;
        received
            .ok_or_else(|| FeedError::Silent(self.cluster.clone()))?
            .ok_or(FeedError::LinkEnded)?
            .ok_or(FeedError::Abandoned)?
            .map_err(|status| FeedError::Failed(status.message().to_owned()))?
            .ok_or(FeedError::Closed)
    }
}
