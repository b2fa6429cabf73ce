//! Calls of the layers above between nodes, over the same sessions as the replicas' requests: publishes and reads for
//! shards that are led elsewhere, proposals for the catalog, reports.
//!
//! The cost of a call is bounded on both sides. Its bytes count against the peer's budget until it is answered. Calls
//! take at most half of that budget, so that appends, which a call may depend on, always have room. The number of calls
//! under way is bounded per session. And a call ends on both sides at its timeout.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::link::Peers;
use super::outbox::Lane;
use super::session::{CallPermits, SentCall, Session};
use crate::base::RetryClass;
use crate::model::NodeId;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::wire::internal as pb;

pub use pb::PeerMethod;

/// The maximum size of a call's payload, and of an answer's.
pub const PAYLOAD_BYTES_MAX: usize = GRPC_MESSAGE_BYTES_MAX;

/// Serves calls of peers. `call` is invoked in the order in which a peer's calls of a method arrive; work that must
/// keep this order is done before the future is returned. Neither `call` nor the future may block: both run in the task
/// that serves the peer's whole session. The future is dropped when the caller's timeout or its session ends.
pub trait PeerService: Send + Sync + 'static {
    fn call(&self, from: NodeId, method: PeerMethod, payload: Bytes) -> BoxFuture<'static, Result<Bytes, CallFailure>>;
}

/// The refusal of the called service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CallFailure {
    pub message: String,
    pub retry: RetryClass,
}

/// Why a call has no answer. If the peer is down or at its limits, the call did not happen. If it was lost on the way
/// or timed out, it may have happened. If it was refused, the callee says which.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    pub message: String,
    pub retry: RetryClass,
    /// The callee was reached, and refused.
    pub refused: bool,
}

impl CallError {
    fn not_sent(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            retry: RetryClass::DidNotHappen,
            refused: false,
        }
    }

    fn lost(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            retry: RetryClass::MayHaveHappened,
            refused: false,
        }
    }
}

/// A call under way. If this is dropped, the peer still executes it, and the answer is discarded.
pub struct CallUnderWay {
    answer: BoxFuture<'static, Result<Bytes, CallError>>,
}

impl CallUnderWay {
    /// Waits for the answer, for the rest of the call's timeout.
    pub async fn answer(self) -> Result<Bytes, CallError> {
        self.answer.await
    }
}

impl Peers {
    /// Calls a service of a node; a call to this node itself is executed directly. `timeout` bounds the whole call.
    pub async fn call(
        &self,
        node: NodeId,
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.begin_call(node, method, payload, timeout).await?.answer().await
    }

    /// As [`call`](Self::call), but returns when the call is queued. Of two calls of a method, the one that was queued
    /// first is executed first, as long as the session lives.
    pub async fn begin_call(
        &self,
        node: NodeId,
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<CallUnderWay, CallError> {
        let deadline = Instant::now() + timeout;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CallError {
                message: format!("a call of {} bytes is larger than {PAYLOAD_BYTES_MAX}", payload.len()),
                retry: RetryClass::CannotWork,
                refused: false,
            });
        }
        if node == self.0.config.identity.node {
            let work = self.0.services.serve(node, method.into(), payload, millis(timeout));
            let answer = work.map(move |answer| taken(node, Some(answer)));
            return Ok(CallUnderWay { answer: answer.boxed() });
        }
        let session = self.session_with(node, timeout).await.map_err(CallError::not_sent)?;
        let permits = tokio::time::timeout_at(deadline, session.permits(payload.len()))
            .await
            .map_err(|_| {
                CallError::not_sent(format!(
                    "node {node} has as many calls unanswered as allowed; try again"
                ))
            })?
            .ok_or_else(|| CallError::not_sent(format!("node {node} is down: {}", session.reason())))?;
        let sent = send(&session, permits, method, payload, deadline)
            .map_err(|reason| CallError::not_sent(format!("node {node} is down: {reason}")))?;
        let answer = async move {
            match tokio::time::timeout_at(deadline, sent.answer()).await {
                Ok(Ok(pb::call_answer::Result::Service(answer))) => taken(node, Some(answer)),
                Ok(Ok(
                    pb::call_answer::Result::Heartbeat(_)
                    | pb::call_answer::Result::Vote(_)
                    | pb::call_answer::Result::Transfer(_)
                    | pb::call_answer::Result::Error(_),
                )) => taken(node, None),
                Ok(Err(reason)) => Err(CallError::lost(format!("the session with node {node} ended: {reason}"))),
                Err(_) => Err(CallError::lost(format!(
                    "node {node} did not answer within {timeout:?}"
                ))),
            }
        };
        Ok(CallUnderWay { answer: answer.boxed() })
    }

    /// Registers a service for calls of some methods, until [`shutdown`](Self::shutdown). Calls of other methods are
    /// refused.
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
) -> Result<SentCall, String> {
    // Chosen by method, not by size: calls of a method must not overtake each other.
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

/// Converts an answer for the caller.
fn taken(node: NodeId, answer: Option<pb::ServiceAnswer>) -> Result<Bytes, CallError> {
    match answer.and_then(|a| a.result) {
        Some(pb::service_answer::Result::Payload(payload)) => Ok(payload),
        Some(pb::service_answer::Result::Refusal(refusal)) => Err(CallError {
            retry: match refusal.retry() {
                pb::PeerRetry::DidNotHappen => RetryClass::DidNotHappen,
                pb::PeerRetry::CannotWork => RetryClass::CannotWork,
                // Treats a value that this version does not know as the worst case.
                pb::PeerRetry::MayHaveHappened | pb::PeerRetry::Unspecified => RetryClass::MayHaveHappened,
            },
            message: refusal.message,
            refused: true,
        }),
        None => Err(CallError::lost(format!(
            "node {node} answered in a way that this version does not know"
        ))),
    }
}

/// The services of a node, by method.
#[derive(Default)]
pub(super) struct Services(RwLock<HashMap<i32, Arc<dyn PeerService>>>);

impl Services {
    /// Executes a call. The answer comes within the caller's timeout or not at all, because then the caller has stopped
    /// waiting.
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
                Some(_) => ("it is starting or stopping".into(), RetryClass::DidNotHappen),
                None => (
                    format!("this version knows no calls of method {method}"),
                    RetryClass::CannotWork,
                ),
            };
            let refusal = CallFailure { message, retry };
            return std::future::ready(answer_of(Err(refusal))).boxed();
        };
        let work = service.call(from, method, payload);
        async move {
            let timeout = Duration::from_millis(timeout_ms);
            let result = tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
                Err(CallFailure {
                    message: format!("the call was not done within {timeout:?}"),
                    retry: RetryClass::MayHaveHappened,
                })
            });
            answer_of(result)
        }
        .boxed()
    }

    /// The answer when too many calls are under way.
    pub fn overloaded() -> pb::ServiceAnswer {
        answer_of(Err(CallFailure {
            message: "the node serves as many calls of this peer as it takes; try again".into(),
            retry: RetryClass::DidNotHappen,
        }))
    }

    /// Removes all services.
    pub fn clear(&self) {
        self.0.write().clear();
    }
}

fn answer_of(result: Result<Bytes, CallFailure>) -> pb::ServiceAnswer {
    let result = match result {
        Ok(payload) if payload.len() <= PAYLOAD_BYTES_MAX => pb::service_answer::Result::Payload(payload),
        Ok(payload) => pb::service_answer::Result::Refusal(pb::ServiceRefusal {
            message: format!(
                "the answer of {} bytes is larger than {PAYLOAD_BYTES_MAX}",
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
