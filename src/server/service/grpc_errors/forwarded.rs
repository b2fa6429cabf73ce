//! Adapts the errors of calls that this node has routed to another region.

use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::ServiceError;
use crate::base::{RetryClass, reason};

/// Returns `true` if the error states a fact about the stream, which a lagging mirror must not contradict.
pub fn is_definitive(status: &Status) -> bool {
    let facts = [
        reason::NO_MESSAGE,
        reason::KEY_NOT_FOUND,
        reason::NOT_RETAINED,
        reason::DELETED,
        reason::CONSUMER_NOT_FOUND,
        reason::CONSUMER_DIFFERS,
    ];
    let info = status.get_details_error_info();
    info.is_some_and(|info| facts.iter().any(|fact| fact.word == info.reason))
}

/// Returns the cluster that writes the stream, if the error redirects the client to it and nothing was changed.
pub fn writer_of(status: &Status) -> Option<String> {
    let mut info = status.get_details_error_info()?;
    let is_unknown = info.metadata.get("retry")? == RetryClass::MayHaveHappened.as_str();
    info.metadata
        .remove("cluster")
        .filter(|_| info.reason == reason::STREAM_IS_MIRROR.word && !is_unknown)
}

/// Converts an error from `cluster` for a client that is unaware of the forwarding.
pub fn for_client(status: &Status, cluster: &str) -> Status {
    let text = status.message();
    let Some(mut info) = status.get_details_error_info() else {
        let message = format!("the response from cluster {cluster:?} was interrupted: {text}");
        return ServiceError::new(reason::OUTCOME_UNKNOWN, message).into();
    };
    let retry = info.metadata.get("retry").map(String::as_str);
    if info.reason == reason::STREAM_IS_MIRROR.word && retry != Some(RetryClass::MayHaveHappened.as_str()) {
        let message = format!("the stream has moved, try again; cluster {cluster:?} responded: {text}");
        return ServiceError::new(reason::HANDING_OVER, message).into();
    }
    // The client must not connect to the other cluster's nodes.
    info.metadata.remove("leader");
    let details = ErrorDetails::with_error_info(info.reason, info.domain, info.metadata);
    Status::with_error_details(status.code(), text, details)
}
