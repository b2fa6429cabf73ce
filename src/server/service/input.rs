//! The frames that a client sends in a session.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};

use super::ServiceError;

/// A client's frames, independent of the protocol.
pub struct Input<T>(Pin<Box<dyn Stream<Item = Result<T, ServiceError>> + Send>>);

impl<T> Input<T> {
    /// Wraps a stream of frames. An error, such as a malformed frame, must be the last item.
    pub fn new(frames: impl Stream<Item = Result<T, ServiceError>> + Send + 'static) -> Self {
        Self(Box::pin(frames))
    }

    /// Returns the next frame, or `None` if the client has closed its side. Cancel safe.
    pub(super) async fn message(&mut self) -> Result<Option<T>, ServiceError> {
        self.0.next().await.transpose()
    }
}
