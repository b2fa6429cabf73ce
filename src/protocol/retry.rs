//! Classification of errors by whether a retry is safe.

use std::error::Error;

use tonic::Code;

/// Whether a failed operation may have taken effect. Every error has one class, which is sufficient to decide whether
/// to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RetryClass {
    /// The operation had no effect and is safe to retry.
    DidNotHappen,
    /// The outcome is unknown. Retry with the same message ID or producer sequence.
    MayHaveHappened,
    /// The request itself must change before it can succeed.
    CannotWork,
}

impl RetryClass {
    /// Returns the value of the `retry` key in `google.rpc.ErrorInfo` metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            RetryClass::DidNotHappen => "did_not_happen",
            RetryClass::MayHaveHappened => "may_have_happened",
            RetryClass::CannotWork => "cannot_work",
        }
    }

    /// Classifies a status that did not come from Mainstem. Its source, such as a proxy or HTTP/2 flow control, may not
    /// know whether the server executed the operation.
    pub fn of_code(code: Code) -> Self {
        match code {
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Aborted
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => RetryClass::MayHaveHappened,
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated => RetryClass::CannotWork,
        }
    }

    /// The inverse of [`RetryClass::as_str`].
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "did_not_happen" => Some(RetryClass::DidNotHappen),
            "may_have_happened" => Some(RetryClass::MayHaveHappened),
            "cannot_work" => Some(RetryClass::CannotWork),
            _ => None,
        }
    }
}

/// Returns the first error of type `E` in the source chain, starting with `error` itself.
pub fn cause<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    std::iter::successors(Some(error), |error: &&'a (dyn Error + 'static)| (*error).source())
        .find_map(|error| error.downcast_ref())
}
