//! Service calls between nodes: forwarded publishes and reads, catalog proposals and reports. They share sessions with
//! Raft traffic.
//!
//! A call's cost is bounded on both sides. A call counts against the limit on in-flight bytes to the peer until the
//! response arrives. Calls may use at most half of that limit, so that the appends on which they depend are never
//! starved. The number of in-flight calls per session is limited, and both sides drop a call at its timeout.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::error::SessionError;
use super::outbox::Lane;
use super::peers::Peers;
use super::session::{CallPermits, SentCall, Session};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::model::NodeId;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::wire::internal as pb;

pub use pb::PeerMethod;

/// Maximum payload size of a request or a response.
pub const PAYLOAD_BYTES_MAX: usize = GRPC_MESSAGE_BYTES_MAX;

/// Handles calls from peers.
///
/// `call` is invoked in the order in which a peer's calls of a method arrive. Work that depends on this order must be
/// done before the future is returned. Neither `call` nor the future may block, because both run in the task that
/// serves the whole session. The future is dropped when the call times out or the session ends.
pub trait PeerService: Send + Sync + 'static {
    fn call(&self, from: NodeId, method: PeerMethod, payload: Bytes) -> BoxFuture<'static, Result<Bytes, CallFailure>>;
}

/// Error returned by a [`PeerService`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CallFailure {
    pub message: String,
    pub retry: RetryClass,
}

/// Error returned when a call to a peer fails.
///
/// If the peer is down or overloaded, the call was not executed. If the call was lost or timed out, it may have been
/// executed. If the service rejected the call, the service sets the retry class.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    pub message: String,
    pub retry: RetryClass,
    /// Whether the call reached the peer and was rejected there.
    pub rejected: bool,
}

impl CallError {
    /// Returns the error of a call that certainly was not executed.
    pub fn not_sent(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            retry: RetryClass::DidNotHappen,
            rejected: false,
        }
    }

    fn lost(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            retry: RetryClass::MayHaveHappened,
            rejected: false,
        }
    }
}

/// A call that is in flight. Dropping it discards the response but does not cancel the call on the peer.
pub struct PendingCall {
    response: BoxFuture<'static, Result<Bytes, CallError>>,
}

impl PendingCall {
    /// Waits for the response until the call's deadline.
    pub async fn response(self) -> Result<Bytes, CallError> {
        self.response.await
    }
}

impl Peers {
    /// Calls a service on `node`. A call to the local node is executed directly. `timeout` covers the whole call.
    #[boxed]
    pub async fn call(
        &self,
        node: NodeId,
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.begin_call(node, method, payload, timeout).await?.response().await
    }

    /// Like [`call`](Self::call), but returns once the call is queued. Within a session, calls of the same method are
    /// executed in the order in which they were queued.
    #[boxed]
    pub async fn begin_call(
        &self,
        node: NodeId,
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<PendingCall, CallError> {
        let deadline = Instant::now() + timeout;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CallError {
                message: format!(
                    "a call of {} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes",
                    payload.len()
                ),
                retry: RetryClass::CannotWork,
                rejected: false,
            });
        }
        let map = Arc::clone(&self.0.map);
        let name = move || map.name(node);
        if node == self.0.config.identity.node {
            let work = self.0.services.serve(node, method.into(), payload, millis(timeout));
            let response = work.map(move |response| decode_response(Some(response), &name));
            return Ok(PendingCall {
                response: response.boxed(),
            });
        }
        let session = self
            .session_with(node, timeout)
            .await
            .map_err(|e| CallError::not_sent(e.to_string()))?;
        let permits = tokio::time::timeout_at(deadline, session.permits(payload.len()))
            .await
            .map_err(|_| CallError::not_sent(format!("too many calls to node {} are in flight; try again", name())))?
            .ok_or_else(|| CallError::not_sent(format!("node {} is down: {}", name(), session.reason())))?;
        let sent = send(&session, permits, method, payload, deadline)
            .map_err(|reason| CallError::not_sent(format!("node {} is down: {reason}", name())))?;
        let response = async move {
            match tokio::time::timeout_at(deadline, sent.response()).await {
                Ok(Ok(pb::call_answer::Result::Service(response))) => decode_response(Some(response), &name),
                Ok(Ok(
                    pb::call_answer::Result::Heartbeat(_)
                    | pb::call_answer::Result::Vote(_)
                    | pb::call_answer::Result::Transfer(_)
                    | pb::call_answer::Result::Error(_),
                )) => decode_response(None, &name),
                Ok(Err(reason)) => Err(CallError::lost(format!(
                    "the session with node {} ended: {reason}",
                    name()
                ))),
                Err(_) => Err(CallError::lost(format!(
                    "node {} did not respond before the call's deadline",
                    name()
                ))),
            }
        };
        Ok(PendingCall {
            response: response.boxed(),
        })
    }

    /// Registers `service` for `methods` until [`shutdown`](Self::shutdown). Calls of unregistered methods are
    /// rejected.
    pub fn serve_calls(&self, methods: impl IntoIterator<Item = PeerMethod>, service: Arc<dyn PeerService>) {
        let mut all = self.0.services.0.write();
        for method in methods {
            all.insert(method.into(), service.clone());
        }
    }
}

fn send(
    session: &Arc<Session>,
    permits: CallPermits,
    method: PeerMethod,
    payload: Bytes,
    deadline: Instant,
) -> Result<SentCall, SessionError> {
    // The send priority depends on the method and not on the size, so that calls of one method stay in order.
    let lane = if matches!(method, PeerMethod::Publish | PeerMethod::MetaPropose) {
        Lane::Bulk
    } else {
        Lane::Urgent
    };
    let bytes = 128 + payload.len();
    let left = deadline.saturating_duration_since(Instant::now());
    session.begin(lane, bytes, Some(permits), |call| {
        pb::peer_message::Kind::Service(pb::ServiceCall {
            call,
            method: method.into(),
            payload,
            timeout_ms: millis(left),
        })
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a response into the caller's result. `name` returns the name of the node that sent it.
fn decode_response(response: Option<pb::ServiceAnswer>, name: &dyn Fn() -> String) -> Result<Bytes, CallError> {
    match response.and_then(|a| a.result) {
        Some(pb::service_answer::Result::Payload(payload)) => Ok(payload),
        Some(pb::service_answer::Result::Refusal(rejection)) => Err(CallError {
            retry: match rejection.retry() {
                pb::PeerRetry::DidNotHappen => RetryClass::DidNotHappen,
                pb::PeerRetry::CannotWork => RetryClass::CannotWork,
                // Assume the worst case for a value that this version does not know.
                pb::PeerRetry::MayHaveHappened | pb::PeerRetry::Unspecified => RetryClass::MayHaveHappened,
            },
            message: rejection.message,
            rejected: true,
        }),
        None => Err(CallError::lost(format!(
            "node {} sent a response that this version does not understand",
            name()
        ))),
    }
}

/// The services of a node, by method.
#[derive(Default)]
pub(super) struct Services(RwLock<HashMap<i32, Arc<dyn PeerService>>>);

impl Services {
    /// Executes a call and aborts it after the caller's timeout.
    pub fn serve(
        &self,
        from: NodeId,
        method: i32,
        payload: Bytes,
        timeout_ms: u64,
    ) -> BoxFuture<'static, pb::ServiceAnswer> {
        let known = PeerMethod::try_from(method).ok();
        let service = self.0.read().get(&method).cloned();
        let (Some(method), Some(service)) = (known, service) else {
            let (message, retry) = match known {
                Some(_) => ("the node is starting or stopping".into(), RetryClass::DidNotHappen),
                None => (
                    format!("this version does not support peer method {method}"),
                    RetryClass::CannotWork,
                ),
            };
            let rejection = CallFailure { message, retry };
            return std::future::ready(encode_response(Err(rejection))).boxed();
        };
        let work = service.call(from, method, payload);
        async move {
            let timeout = Duration::from_millis(timeout_ms);
            let result = tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
                Err(CallFailure {
                    message: "the call did not complete before its deadline".into(),
                    retry: RetryClass::MayHaveHappened,
                })
            });
            encode_response(result)
        }
        .boxed()
    }

    /// Returns the response for a call that exceeds the concurrency limit.
    pub fn overloaded() -> pb::ServiceAnswer {
        encode_response(Err(CallFailure {
            message: "the node has too many calls from this peer in flight; try again".into(),
            retry: RetryClass::DidNotHappen,
        }))
    }

    /// Removes all services.
    pub fn clear(&self) {
        self.0.write().clear();
    }
}

fn encode_response(result: Result<Bytes, CallFailure>) -> pb::ServiceAnswer {
    let result = match result {
        Ok(payload) if payload.len() <= PAYLOAD_BYTES_MAX => pb::service_answer::Result::Payload(payload),
        Ok(payload) => pb::service_answer::Result::Refusal(pb::ServiceRefusal {
            message: format!(
                "a response of {} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes",
                payload.len()
            ),
            retry: pb::PeerRetry::MayHaveHappened.into(),
        }),
        Err(failure) => pb::service_answer::Result::Refusal(pb::ServiceRefusal {
            message: failure.message,
            retry: match failure.retry {
                RetryClass::DidNotHappen => pb::PeerRetry::DidNotHappen,
                RetryClass::MayHaveHappened => pb::PeerRetry::MayHaveHappened,
                RetryClass::CannotWork => pb::PeerRetry::CannotWork,
            }
            .into(),
        }),
    };
    pb::ServiceAnswer { result: Some(result) }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Stalled;

    impl PeerService for Stalled {
        fn call(&self, _: NodeId, _: PeerMethod, _: Bytes) -> BoxFuture<'static, Result<Bytes, CallFailure>> {
            std::future::pending().boxed()
        }
    }

    /// The timeout of a call is only the remainder of its request's timeout, and can be zero.
    #[tokio::test]
    async fn expired_call_does_not_report_its_timeout() {
        let (services, method) = (Services::default(), i32::from(PeerMethod::Publish));
        services.0.write().insert(method, Arc::new(Stalled));
        let response = services.serve(NodeId::new(1), method, Bytes::new(), 0).await;
        let error = decode_response(Some(response), &String::new).expect_err("the call expires");
        assert_eq!(error.message, "the call did not complete before its deadline");
    }
}
