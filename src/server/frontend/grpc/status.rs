//! Converts errors to gRPC statuses. No other module does this.

use std::collections::HashMap;

use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

use crate::service::{ServiceError, VALUE_BYTES, truncate_message};

/// Domain of every `google.rpc.ErrorInfo`.
const DOMAIN: &str = "mainstem.dev";

impl ServiceError {
    /// Converts the error to a gRPC status with `google.rpc.ErrorInfo`.
    pub fn into_status(self) -> Status {
        let mut metadata = HashMap::from([("retry".to_owned(), self.retry.as_str().to_owned())]);
        // Omit an oversized address, which would be useless if truncated.
        if let Some(leader) = self.leader.filter(|leader| leader.len() <= VALUE_BYTES) {
            metadata.insert("leader".to_owned(), leader.into());
        }
        if let Some(actual) = self.actual {
            metadata.insert("actual".to_owned(), actual.to_string());
        }
        if let Some(cluster) = self.cluster {
            metadata.insert("cluster".to_owned(), cluster.into());
        }
        let details = ErrorDetails::with_error_info(self.reason.word, DOMAIN, metadata);
        Status::with_error_details(self.reason.code, truncate_message(self.message), details)
    }
}

impl From<ServiceError> for Status {
    fn from(refusal: ServiceError) -> Self {
        refusal.into_status()
    }
}
