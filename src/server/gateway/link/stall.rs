//! Moves a link away from a stalled remote node before its health check times out.
//!
//! A shorter timeout would make a slow link flap. An overdue call therefore starts a race between a health check of the
//! connected node and a new connection to another node. The health check starts earlier and needs one round trip instead of
//! several, so it wins if the delay is in the network. The link stays up in either case.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{ConnectError, Connection, Link, LinkSet};
use crate::error::CallError;
use crate::liveness::FeedError;

/// Time after which a call without a response triggers a health check.
const OVERDUE_DELAY: Duration = Duration::from_millis(500);
/// Time that a health check may take, in addition to two round trips, before the link tries another node.
const ALTERNATIVE_DELAY: Duration = Duration::from_millis(500);

impl Link {
    /// Awaits a call to the connected node. Fails if the link abandons that node; the caller can then retry immediately.
    pub(crate) async fn watch<T>(&self, call: impl Future<Output = T>) -> Result<T, CallError> {
        let abandoned = self.channels()?.abandoned;
        let mut call = pin!(abandoned.run_until_cancelled(call));
        let response = match timeout(OVERDUE_DELAY, &mut call).await {
            Ok(response) => response,
            Err(_) => {
                self.overdue.notify_one();
                call.await
            }
        };
        response.ok_or(CallError::Feed(FeedError::Abandoned))
    }

    /// Runs one health check. Returns whether the link has moved to another node, whose connection then replaces `up`.
    pub(super) async fn check_node(
        &self,
        links: &LinkSet,
        up: &mut Connection,
        is_overdue: bool,
    ) -> Result<bool, ConnectError> {
        let (mut client, channels, address) = (up.hello.clone(), up.channels.clone(), up.address.clone());
        let delay = ALTERNATIVE_DELAY + 2 * up.welcome.round_trip;
        let mut hello = pin!(self.hello(links, &mut client, false, &channels.silent));
        let alternative = async {
            sleep(delay).await;
            if !is_overdue {
                self.overdue.notified().await;
            }
            loop {
                if let Some(other) = self.connect_to_alternative(links, &address).await {
                    return other;
                }
                sleep(delay).await;
            }
        };
        let other = tokio::select! {
            biased;
            welcome = &mut hello => {
                up.welcome = welcome?;
                return Ok(false);
            }
            other = alternative => other,
        };
        tracing::info!(
            cluster = self.remote.name,
            address,
            "the remote node has stalled; using another one"
        );
        *up = self.switch_to(other);
        channels.abandoned.cancel();
        // Forwarded calls cannot always be retried, so they fail only if the health check times out.
        let _ = hello.await;
        Ok(true)
    }
}
