//! The error type without details.

use tonic::{Code, Status};

use super::convert::Convert;
use super::*;

record!(
    #[derive(Debug, Clone, thiserror::Error)]
    #[error("{message} [{reason}]")]
    ClientError {
        reason: String,
        retry: RetryClass,
        message: String,
        leader: Option<String>,
        actual: Option<u64>,
        code: Code,
    }
);

macro_rules! predicates {
    ($($name:ident),*) => {$(
        #[doc = concat!("See [`current::ClientError::", stringify!($name), "`].")]
        pub fn $name(&self) -> bool {
            current::ClientError::from(self.clone()).$name()
        }
    )*};
}

impl ClientError {
    /// See [`current::ClientError::cluster`].
    pub fn cluster(&self) -> Option<&str> {
        crate::error::cluster_of(self.leader.as_deref()?)
    }

    predicates!(is_not_found, is_expectation_failed, is_access_denied, is_unavailable);
}

impl From<Status> for ClientError {
    fn from(status: Status) -> Self {
        current::ClientError::from(status).convert()
    }
}

impl From<current::ClientError> for ClientError {
    fn from(error: current::ClientError) -> Self {
        error.convert()
    }
}

impl From<ClientError> for current::ClientError {
    fn from(error: ClientError) -> Self {
        Self {
            reason: error.reason,
            retry: error.retry,
            message: error.message,
            leader: error.leader,
            actual: error.actual,
            code: error.code,
            details: Box::default(),
        }
    }
}
