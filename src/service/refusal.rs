//! Why a request was refused, independent of the protocol.

use super::brief::brief;
use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::broker::error::{PublishError, ReadError, StreamError};
use crate::control::AdminError;
use crate::control::operations::OrderError;
use crate::wire::v1;

/// An error as clients receive it.
#[derive(Debug, Clone)]
pub struct Refusal {
    pub reason: Reason,
    pub retry: RetryClass,
    pub message: String,
    pub leader: Option<Box<str>>,
    pub actual: Option<u64>,
    /// The linked cluster to go to instead.
    pub cluster: Option<Box<str>>,
}

impl Refusal {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            retry: reason.retry,
            message: message.into(),
            leader: None,
            actual: None,
            cluster: None,
        }
    }

    /// The error of a request that was partly done: sending it again may repeat that part.
    #[must_use]
    pub fn half_done(self) -> Self {
        match self.retry {
            RetryClass::MayHaveHappened => self,
            RetryClass::DidNotHappen | RetryClass::CannotWork => Self::new(
                reason::OUTCOME_UNKNOWN,
                format!("a part of it was done, then: {}", self.message),
            ),
        }
    }

    /// Another session has taken over the producer.
    pub fn replaced() -> Self {
        let message = "a later session was opened for this producer id and epoch: this one takes nothing any more";
        Self::new(reason::SESSION_REPLACED, message)
    }

    /// The node is shutting down.
    pub fn stopping() -> Self {
        Self::new(
            reason::STOPPING,
            "the node is stopping; nothing was done, connect again",
        )
    }

    /// The client got this address from another cluster.
    pub fn other_cluster(own: &str) -> Self {
        let message = format!(
            "the address was announced by another cluster; this is a node of cluster {own:?}. Nothing was done: use another address"
        );
        Self::new(reason::NOT_THIS_CLUSTER, message)
    }

    /// The client's certificate is valid but has no name, so that no permission could ever be granted to it.
    pub fn nameless() -> Self {
        let message = "the client certificate has neither a common name nor another name";
        Self::new(reason::NAMELESS_CERTIFICATE, message)
    }

    /// The deadline of the client's call has passed.
    pub fn expired() -> Self {
        let message = "the time that the client gave the call was over before it was done";
        Self::new(reason::TIMED_OUT, message)
    }

    /// The connection is above the limit, and gets only this answer.
    pub fn too_many_connections(max: u32) -> Self {
        let message = format!(
            "the node has {max} client connections, as many as limits.connections_max allows; nothing was done: use another \
             node, share connections, or raise the limit"
        );
        Self::new(reason::TOO_MANY_CONNECTIONS, message)
    }

    /// The node is no longer part of its cluster.
    pub fn removed(reason: String) -> Self {
        Self::new(reason::STOPPING, format!("{reason}; connect to another node"))
    }

    /// As a frame of a publish session.
    pub fn into_frame(self, shard: u32, producer_sequence: u64) -> v1::BatchError {
        v1::BatchError {
            shard,
            producer_sequence,
            code: self.reason.code as i32,
            reason: self.reason.word.to_owned(),
            message: brief(self.message),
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

impl From<StreamError> for Refusal {
    fn from(e: StreamError) -> Self {
        Self {
            retry: e.retry_class(),
            leader: e.leader().map(Into::into),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<PublishError> for Refusal {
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

impl From<ReadError> for Refusal {
    fn from(e: ReadError) -> Self {
        Self {
            retry: e.retry_class(),
            leader: if let ReadError::Stream(stream) = &e {
                stream.leader().map(Into::into)
            } else {
                None
            },
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<AdminError> for Refusal {
    fn from(e: AdminError) -> Self {
        Self {
            retry: e.retry_class(),
            actual: e.actual(),
            cluster: e.writer().map(Into::into),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}

impl From<OrderError> for Refusal {
    fn from(e: OrderError) -> Self {
        if let OrderError::Admin(admin) = e {
            return admin.into();
        }
        Self {
            retry: e.retry_class(),
            ..Self::new(e.reason(), e.to_string())
        }
    }
}
