//! Converts errors about a bucket's stream to errors that name the bucket and the key.

use mainstem_protocol::kv::{BucketName, InvalidName, StreamFailure};

use crate::error::ClientError;

pub(super) fn invalid(reason: &str) -> impl FnOnce(InvalidName) -> ClientError {
    move |error| ClientError::invalid(reason, error.to_string())
}

pub(super) fn about_bucket(bucket: &str, error: ClientError) -> ClientError {
    explain(bucket, None, error)
}

pub(super) fn about_key(bucket: &str, key: &str, error: ClientError) -> ClientError {
    explain(bucket, Some(key), error)
}

fn explain(bucket: &str, key: Option<&str>, error: ClientError) -> ClientError {
    let failure = StreamFailure {
        reason: &error.reason,
        message: &error.message,
        actual: error.actual,
        is_redirect: error.cluster().is_some(),
    };
    let message = BucketName::new(bucket).explain(key, &failure);
    ClientError { message, ..error }
}
