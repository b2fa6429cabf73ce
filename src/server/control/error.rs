//! Errors returned by admin operations.

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::machine::MetaRejection;
use crate::raft::ProposeError;

pub(crate) const NO_QUORUM_PREFIX: &str = "the cluster's metadata has no quorum: ";
pub(crate) const NO_QUORUM_SUFFIX: &str = "; only streams that have their own quorum keep working";

#[derive(Debug, Clone, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    Invalid(String),
    #[error("there is no stream {name:?} in namespace {namespace:?}; `mainstem stream ls` lists the streams")]
    NotFound { namespace: String, name: String },
    #[error(
        "cluster {cluster:?} writes stream {name:?} and controls its settings; only replicas, placement, local limits and \
         dedicated groups can be changed here. Select the writer with `--cluster {cluster}`"
    )]
    IsMirror { name: String, cluster: String },
    #[error(
        "a source, `republish` or repeating schedule runs with the rights of its creator's user, but this token has only \
         the roles of its groups; use an API key, or have an administrator run `mainstem user edit USER --token {0}`"
    )]
    NoOwner(String),
    #[error("{0}")]
    Refused(MetaRejection),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("the cluster's metadata is not ready on this node: {0}")]
    NotReady(String),
    /// Too few catalog voters are reachable. The operation was not performed.
    #[error("{NO_QUORUM_PREFIX}{0}{NO_QUORUM_SUFFIX}")]
    NoQuorum(String),
    /// A request forwarded to another node failed or timed out.
    #[error("{message}")]
    Peer { message: String, retry: RetryClass },
    #[error("{0}")]
    Timeout(String),
    #[error("the node is stopping")]
    Stopping,
}

impl AdminError {
    /// Returns the error for a caller that has roles but no user. `token_subject` is `ISSUER:SUBJECT`.
    pub fn no_owner(token_subject: &str) -> Self {
        let token_match = token_subject.replacen(':', ":sub=", 1);
        Self::NoOwner(crate::wire::access::quote(&token_match).into_owned())
    }

    pub fn reason(&self) -> Reason {
        match self {
            AdminError::Invalid(_) => reason::BAD_SPEC,
            AdminError::NotFound { .. } => reason::STREAM_NOT_FOUND,
            AdminError::IsMirror { .. } => reason::STREAM_IS_MIRROR,
            AdminError::NoOwner(_) => reason::PERMISSION_DENIED,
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

    /// Returns the cluster that the client should be redirected to, if any.
    pub fn writer(&self) -> Option<&str> {
        let AdminError::IsMirror { cluster, .. } = self else {
            return None;
        };
        Some(cluster.as_str()).filter(|cluster| !cluster.is_empty())
    }

    /// Returns the stream's current revision if the request failed because it expected a different one.
    pub fn actual(&self) -> Option<u64> {
        let AdminError::Refused(MetaRejection::RevisionMismatch { actual, .. }) = self else {
            return None;
        };
        Some(actual.get())
    }
}

pub(super) fn unexpected_response() -> AdminError {
    AdminError::NotReady("the catalog returned an unexpected response to a command".into())
}
