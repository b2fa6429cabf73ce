//! Calls for a linked cluster.

use std::sync::Arc;

use super::{AnyResponse, Attempt, Connection, Idempotency, LEADERS_MAX};
use crate::error::{ClientError, RetryClass};

impl Connection {
    /// Makes a call with retries, and follows a redirect to a linked cluster.
    pub(super) async fn call_with_redirects(
        &self,
        stream: Option<&str>,
        repeat: Idempotency,
        attempt: &mut Attempt<'_>,
    ) -> Result<AnyResponse, ClientError> {
        let known = stream.and_then(|stream| self.remote_streams.lock().get(stream).cloned());
        if let Some(other) = known {
            match other.call_with_retries(stream, repeat, attempt).await {
                // The stream may have moved again, so forget its cached location and ask the client's own cluster.
                Err(error) if error.retry != RetryClass::MayHaveHappened => drop(self.forget_remote_stream(stream)),
                response => return response,
            }
        }
        let error = match self.call_with_retries(stream, repeat, attempt).await {
            Err(error) if error.cluster().is_some() => error,
            response => return response,
        };
        let Some(other) = self.redirect_target(&error) else {
            return Err(error);
        };
        // An attempt in the client's own cluster may have been stored before the region failover.
        let may_have = error.retry == RetryClass::MayHaveHappened;
        let after_all = |error| repeat.final_error(error, may_have);
        let response = other.call_with_retries(stream, repeat, attempt).await;
        let has_moved = |error: &ClientError| error.cluster().is_some() && error.retry != RetryClass::MayHaveHappened;
        if response.as_ref().is_err_and(has_moved) {
            // Another failover has happened in the meantime, most likely back to the client's own cluster.
            return self.call_with_retries(stream, repeat, attempt).await.map_err(after_all);
        }
        if response.is_ok()
            && let Some(stream) = stream
        {
            let mut elsewhere = self.remote_streams.lock();
            if elsewhere.len() >= LEADERS_MAX {
                elsewhere.clear();
            }
            elsewhere.insert(stream.to_owned(), other);
        }
        response.map_err(after_all)
    }

    fn forget_remote_stream(&self, stream: Option<&str>) -> Option<Arc<Connection>> {
        self.remote_streams.lock().remove(stream?)
    }

    /// Returns a connection to the linked cluster named in `error`.
    pub(crate) fn redirect_target(&self, error: &ClientError) -> Option<Arc<Connection>> {
        let cluster = error.cluster()?;
        tracing::debug!(cluster, "following a redirect to a linked cluster");
        self.via_link(cluster).ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::MockServer;

    #[tokio::test]
    async fn forwarded_call_identifies_the_forwarding_cluster() {
        let server = MockServer::start(1).await;
        server.state.lock().cluster = "own".to_owned();
        let client = server.client();
        client.of_cluster("us").unwrap().server_info().await.unwrap();
        assert!(!client.connection.known_clusters.lock().is_empty());
    }
}
