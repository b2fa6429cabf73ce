//! Why an admin call failed.

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::machine::MetaRefusal;
use crate::raft::ProposeError;

#[derive(Debug, Clone, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    Invalid(String),
    #[error("there is no stream {name:?} in namespace {namespace:?}; `mainstem stream ls` shows those there are")]
    NotFound { namespace: String, name: String },
    #[error("{0}")]
    Refused(MetaRefusal),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("the cluster's metadata is not ready on this node: {0}")]
    NotReady(String),
    /// Nothing was done: too few voters of the meta group answer.
    #[error(
        "the cluster's metadata has no quorum: {0}; what is published and read does not depend on it, try again later"
    )]
    NoQuorum(String),
    /// Another node, called on behalf of this one, refused or did not answer.
    #[error("{message}")]
    Peer { message: String, retry: RetryClass },
    #[error("{0}")]
    Timeout(String),
    #[error("the node is stopping")]
    Stopping,
}

impl AdminError {
    pub fn reason(&self) -> Reason {
        match self {
            AdminError::Invalid(_) => reason::BAD_SPEC,
            AdminError::NotFound { .. } => reason::STREAM_NOT_FOUND,
            AdminError::Refused(refusal) => refusal.reason(),
            AdminError::Propose(e) => e.reason(),
            AdminError::NoQuorum(_) => reason::NO_QUORUM,
            AdminError::Peer {
                retry: RetryClass::MayHaveHappened,
                ..
            } => reason::OUTCOME_UNKNOWN,
            AdminError::NotReady(_) | AdminError::Peer { .. } => reason::NOT_READY,
            AdminError::Timeout(_) => reason::NOT_SETTLED,
            AdminError::Stopping => reason::STOPPING,
        }
    }

    pub fn retry_class(&self) -> RetryClass {
        if let AdminError::Peer { retry, .. } = self {
            return *retry;
        }
        self.reason().retry
    }

    /// The value found where one was expected.
    pub fn actual(&self) -> Option<u64> {
        let AdminError::Refused(MetaRefusal::RevisionMismatch { actual, .. }) = self else {
            return None;
        };
        Some(actual.get())
    }
}
