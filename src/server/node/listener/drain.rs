//! Discards the unread body of a rejected HTTP/2 request.
//!
//! Dropping the body resets the stream, and some versions of curl then discard the response.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::idle::LINGER_PAUSE;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body that outlives its handler.
#[derive(Clone)]
pub(super) struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    pub fn of(body: &mut Body) -> Self {
        let shared = Self(Arc::new(Mutex::new(std::mem::take(body))));
        *body = Body::new(shared.clone());
        shared
    }

    /// Reads until the body ends or the client pauses.
    pub async fn drain(mut self) {
        let discard = async {
            while let Ok(Some(Ok(_))) = timeout(LINGER_PAUSE, poll_fn(|cx| Pin::new(&mut self).poll_frame(cx))).await {}
        };
        let _ = timeout(DRAIN_TIMEOUT, discard).await;
    }
}

impl http_body::Body for SharedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}
