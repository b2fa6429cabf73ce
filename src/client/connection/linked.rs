//! Calls for a linked cluster. A server that does not support forwarding would execute them in its own cluster, so the
//! client first checks that each server supports it.

use std::sync::Arc;
use std::time::Instant;

use tonic::Code;

use super::{AnyResponse, Attempt, Connection, DISCOVERY_INTERVAL, Idempotency, LEADERS_MAX};
use crate::error::{ClientError, RetryClass, reason};
use crate::wire::v1::server_service_client::ServerServiceClient;
use crate::wire::{LINKED_CLUSTERS, v1};

impl Connection {
    /// Fails if this connection targets a linked cluster and the server at `index` does not support forwarding.
    pub(super) async fn check_forwarding(&self, index: usize) -> Result<(), ClientError> {
        let address = self.address(index);
        let is_recent = |at: &Instant| at.elapsed() < DISCOVERY_INTERVAL;
        if self.linked.is_none() || self.forwarding_checks.lock().get(&address.name).is_some_and(is_recent) {
            return Ok(());
        }
        let channel = self.channel(index)?.with_destination(self.destination(index).direct());
        let mut server = ServerServiceClient::new(channel.clone());
        let mut request = tonic::Request::new(v1::GetServerInfoRequest::default());
        request.set_timeout(self.config.call_timeout);
        let request = async { Ok(server.get_server_info(request).await?) };
        let info = self
            .unless_unresponsive(channel, request)
            .await
            .map_err(|error| error.for_unsent())?;
        self.known_clusters.lock().add(info.get_ref());
        if !info.get_ref().features.iter().any(|feature| feature == LINKED_CLUSTERS) {
            let message = format!(
                "the server at {} (version {}) is too old to forward calls to other clusters",
                address.name,
                info.get_ref().version
            );
            return Err(ClientError::local(Code::Unimplemented, reason::TOO_OLD, message));
        }
        self.forwarding_checks
            .lock()
            .insert(address.name.clone(), Instant::now());
        Ok(())
    }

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
    use super::*;
    use crate::testing::MockServer;

    #[tokio::test]
    async fn redirects_share_the_forwarding_check() {
        let server = MockServer::start(1).await;
        let client = server.client();
        let [first, second] = ["us"; 2].map(|cluster| client.connection.via_link(cluster).unwrap());
        assert_eq!(second.check_forwarding(0).await.unwrap_err().reason, reason::TOO_OLD);
        let name = first.address(0).name.clone();
        first.forwarding_checks.lock().insert(name, Instant::now());
        second.check_forwarding(0).await.unwrap();
    }
}
