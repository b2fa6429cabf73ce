//! The failure of a request, without the store's own text.
//!
//! An error response of S3 can repeat the request's session token or encryption key. Errors reach clients, logs and the monitor
//! port, so only the status and the error code are taken from a response.

use std::error::Error;
use std::io;

use object_store::client::HttpError;

use super::directory;

const CODE_BYTES_MAX: usize = 48;

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the store responded with status {status}{}", code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default())]
    Status { status: u16, code: Option<String> },
    #[error("the connection failed: {0}")]
    Connection(String),
    #[error("the request timed out")]
    TimedOut,
    #[error("the store's response is invalid; check the endpoint and the region")]
    InvalidResponse,
    #[error("the bucket is in another region; name it in the location, as in s3://BUCKET@REGION/PREFIX")]
    WrongRegion,
    #[error("the key is invalid")]
    InvalidKey,
}

impl StoreError {
    /// Returns whether an outage or throttling can cause this error.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Io(error) => directory::is_transient(error),
            // S3 reports a stalled upload with status 400.
            Self::Status { status, .. } => matches!(status, 408 | 429 | 500..) || self.has_code("RequestTimeout"),
            Self::Connection(_) | Self::TimedOut => true,
            Self::InvalidResponse | Self::WrongRegion | Self::InvalidKey => false,
        }
    }

    /// Returns whether the object is in a storage class that cannot be read, such as Glacier.
    pub fn is_archived(&self) -> bool {
        self.has_code("InvalidObjectState")
    }

    fn has_code(&self, wanted: &str) -> bool {
        matches!(self, Self::Status { code: Some(code), .. } if code == wanted)
    }
}

impl From<object_store::Error> for StoreError {
    fn from(error: object_store::Error) -> Self {
        let causes = || std::iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
        if causes().any(<dyn Error>::is::<HttpError>) {
            return Self::Connection(causes().last().map(ToString::to_string).unwrap_or_default());
        }
        // The library's type for a response is private.
        let text = error.to_string();
        match parse_response(&text) {
            // The request was signed for another region.
            Some(error) if error.has_code("AuthorizationHeaderMalformed") && text.contains("<Region>") => {
                Self::WrongRegion
            }
            Some(error) => error,
            None if text.contains("redirect without LOCATION") => Self::WrongRegion,
            None => Self::InvalidResponse,
        }
    }
}

fn parse_response(text: &str) -> Option<StoreError> {
    let (_, response) = text.split_once("non-2xx status code: ")?;
    let status = response.get(..3)?.parse().ok()?;
    let element = response.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<'));
    let is_code = |code: &&str| code.len() <= CODE_BYTES_MAX && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let code = element.map(|(code, _)| code).filter(is_code).map(str::to_owned);
    Some(StoreError::Status { status, code })
}
