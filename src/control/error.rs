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
    #[error(
        "cluster {cluster:?} writes stream {name:?}, and its settings come from there; here replicas and placement can be changed"
    )]
    IsMirror { name: String, cluster: String },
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
            AdminError::IsMirror { .. } => reason::STREAM_IS_MIRROR,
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

    /// The cluster to go to instead.
    pub fn writer(&self) -> Option<&str> {
        let AdminError::IsMirror { cluster, .. } = self else {
            return None;
        };
        Some(cluster.as_str()).filter(|cluster| !cluster.is_empty())
    }

    /// The value found where one was expected.
    pub fn actual(&self) -> Option<u64> {
        let AdminError::Refused(MetaRefusal::RevisionMismatch { actual, .. }) = self else {
            return None;
        };
        Some(actual.get())
    }
}
