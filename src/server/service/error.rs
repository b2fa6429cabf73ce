//! The protocol-independent error that clients receive.

use super::truncate::truncate_message;
use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::broker::error::{PublishError, ReadError, StreamError};
use crate::control::AdminError;
use crate::control::operations::OperationError;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::wire::v1;

/// An error from a [`Service`](super::Service) operation.
#[derive(Debug, Clone)]
pub struct ServiceError {
    pub reason: Reason,
    pub retry: RetryClass,
    pub message: String,
    pub leader: Option<Box<str>>,
    pub actual: Option<u64>,
    /// The number of seconds before a retry can succeed, or 0 if that is unknown.
    pub retry_after_s: u32,
    /// The linked cluster that the client should use instead.
    pub cluster: Option<Box<str>>,
    /// The error describes a mirror, which can lag behind the writer.
    pub is_stale: bool,
}

impl ServiceError {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            retry: reason.retry,
            message: message.into(),
            leader: None,
            retry_after_s: 0,
            actual: None,
            cluster: None,
            is_stale: false,
        }
    }

    /// Marks the error of a read that may be stale.
    pub(crate) fn with_stale(mut self, is_stale: bool) -> Self {
        if is_stale {
            self.message += " (according to a mirror, which can lag)";
        }
        Self { is_stale, ..self }
    }

    /// Marks the request as partly applied, so that the client knows that a retry may repeat that part.
    #[must_use]
    pub fn partly_applied(self) -> Self {
        match self.retry {
            RetryClass::MayHaveHappened => self,
            RetryClass::DidNotHappen | RetryClass::CannotWork => Self::new(
                reason::OUTCOME_UNKNOWN,
                format!("the request was partly applied, then failed: {}", self.message),
            ),
        }
    }

    /// Another session has taken over the producer.
    pub fn replaced() -> Self {
        let message =
            "a later session was opened for this producer id and epoch, so this session accepts no more batches";
        Self::new(reason::SESSION_REPLACED, message)
    }

    /// The node is shutting down.
    pub fn stopping() -> Self {
        Self::new(
            reason::STOPPING,
            "the node is stopping; nothing was done, connect again",
        )
    }

    /// The client expected this address to belong to another cluster.
    pub fn other_cluster(own: &str) -> Self {
        let message = format!(
            "this is a node of cluster {own:?}, but the client has used another cluster. Nothing was done: use another \
             address, or restart the client if its cluster was replaced"
        );
        Self::new(reason::NOT_THIS_CLUSTER, message)
    }

    /// The client's certificate is valid but contains no name, so no permission can be granted to the client.
    pub fn nameless() -> Self {
        let message = "the client certificate has neither a common name nor an alternative name";
        Self::new(reason::NAMELESS_CERTIFICATE, message)
    }

    /// The request would change the messages of a stream in the system namespace.
    pub(super) fn protected() -> Self {
        let message = format!("only the cluster itself can add or delete messages in namespace {SYSTEM_NAMESPACE:?}");
        Self::new(reason::STREAM_PROTECTED, message)
    }

    /// The request's deadline has passed.
    pub fn expired() -> Self {
        let message = "the request's deadline passed before it completed";
        Self::new(reason::TIMED_OUT, message)
    }

    /// The node has reached its connection limit. Every request on the excess connection receives this error.
    pub fn too_many_connections(max: u32) -> Self {
        let message = format!(
            "the node has reached its limit of {max} client connections (limits.connections_max); nothing was done: \
             use another node, share connections, or raise the limit"
        );
        Self::new(reason::TOO_MANY_CONNECTIONS, message)
    }

    /// The node is no longer part of its cluster.
    pub fn removed(reason: String) -> Self {
        Self::new(reason::STOPPING, format!("{reason}; connect to another node"))
    }

    /// Converts the error to a frame of a publish session.
    pub fn into_frame(self, shard: u32, producer_sequence: u64) -> v1::BatchError {
        v1::BatchError {
            shard,
            producer_sequence,
            code: self.reason.code as i32,
            reason: self.reason.word.to_owned(),
            message: truncate_message(self.message),
            retry: match self.retry {
                RetryClass::DidNotHappen => v1::RetryClass::DidNotHappen,
                RetryClass::MayHaveHappened => v1::RetryClass::MayHaveHappened,
                RetryClass::CannotWork => v1::RetryClass::CannotWork,
            }
            .into(),
            actual_sequence: self.actual,
            leader: self.leader.map(String::from),
            records: Vec::new(),
            cluster: self.cluster.map(String::from),
        }
    }
}

impl From<StreamError> for ServiceError {
    fn from(e: StreamError) -> Self {
        Self {
            retry: e.retry_class(),
            leader: e.leader().map(Into::into),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<PublishError> for ServiceError {
    fn from(e: PublishError) -> Self {
        Self {
            retry: e.retry_class(),
            leader: if let PublishError::Stream(stream) = &e {
                stream.leader().map(Into::into)
            } else {
                None
            },
            actual: e.actual(),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<ReadError> for ServiceError {
    fn from(e: ReadError) -> Self {
        Self {
            retry: e.retry_class(),
            cluster: if let ReadError::Standby { writer, .. } = &e {
                writer.as_deref().map(Into::into)
            } else {
                None
            },
            leader: if let ReadError::Stream(stream) = &e {
                stream.leader().map(Into::into)
            } else {
                None
            },
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<AdminError> for ServiceError {
    fn from(e: AdminError) -> Self {
        Self {
            retry: e.retry_class(),
            actual: e.actual(),
            cluster: e.writer().map(Into::into),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<OperationError> for ServiceError {
    fn from(e: OperationError) -> Self {
        if let OperationError::Admin(admin) = e {
            return admin.into();
        }
        Self {
            retry: e.retry_class(),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}
