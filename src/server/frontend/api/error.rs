//! Errors in the JSON form of the Connect protocol, with Mainstem's reason and retry class as additional fields.

use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::{HeaderValue, StatusCode, header};
use prost::Message as _;
use serde::{Serialize, Serializer};
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use tonic_types::pb::ErrorInfo;

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::console::guard::Rejection;
use crate::grpc::grpc_code;
use crate::service::ServiceError;
use crate::wire::code_name;

#[derive(Debug, Clone)]
pub(super) struct ApiError {
    status: StatusCode,
    code: Code,
    message: String,
    info: Box<ErrorInfo>,
}

impl ApiError {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        ServiceError::new(reason, message).into()
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(reason::BAD_REQUEST, message)
    }

    /// A failure of the node itself, after which the outcome is unknown.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Status::internal(error.to_string()).into()
    }

    pub fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub fn is(&self, reason: Reason) -> bool {
        self.info.reason == reason.word
    }

    pub fn is_retryable(&self) -> bool {
        self.metadata("retry") != Some(RetryClass::CannotWork.as_str())
    }

    pub fn metadata(&self, key: &str) -> Option<&str> {
        self.info.metadata.get(key).map(String::as_str)
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let Some(info) = status.get_details_error_info() else {
            return ServiceError::from_transport(&status).into();
        };
        // An HTTP status shows the category of an error, such as a conflict, even if a retry cannot succeed.
        let reason = reason::ALL.iter().find(|reason| reason.word == info.reason);
        let code = reason.map_or(status.code(), |reason| grpc_code(reason.code));
        let error = Self {
            status: http_status(code),
            code,
            message: status.message().to_owned(),
            info: Box::new(ErrorInfo {
                reason: info.reason,
                domain: info.domain,
                metadata: info.metadata,
            }),
        };
        if error.is(reason::REQUEST_TOO_LARGE)
            || error.is(reason::MESSAGE_TOO_LARGE)
            || error.is(reason::BATCH_TOO_LARGE)
        {
            return error.with_status(StatusCode::PAYLOAD_TOO_LARGE);
        }
        error
    }
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        error.into_status().into()
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let reason = match rejection {
            Rejection::Grpc | Rejection::NoHost | Rejection::FormTooLarge(_) => reason::BAD_REQUEST,
            Rejection::ForeignHost(_)
            | Rejection::ForeignSite
            | Rejection::ForeignOrigin { .. }
            | Rejection::UnlistedOrigin(_)
            | Rejection::NoOrigin
            | Rejection::InsecureKey => reason::PERMISSION_DENIED,
            Rejection::NamelessCertificate => reason::NAMELESS_CERTIFICATE,
            Rejection::TooManyConnections(_) => reason::TOO_MANY_CONNECTIONS,
            Rejection::Busy(_) => reason::OVERLOADED,
        };
        Self::new(reason, rejection.to_string()).with_status(rejection.status())
    }
}

impl Serialize for ApiError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut metadata = self.info.metadata.clone();
        let retry = metadata.remove("retry");
        // Connect and gRPC spell this one code differently.
        let code = if self.code == Code::Cancelled {
            "canceled"
        } else {
            code_name(self.code)
        };
        let error = json!({
            "code": code.to_ascii_lowercase(),
            "message": self.message,
            "reason": self.info.reason,
            "retry": retry,
            "metadata": metadata,
            "details": [{"type": "google.rpc.ErrorInfo", "value": STANDARD_NO_PAD.encode(self.info.encode_to_vec())}],
        });
        error.serialize(serializer)
    }
}

impl IntoResponse for ApiError {
    /// The error is also stored in the response's extensions, for the middleware.
    fn into_response(self) -> Response {
        let mut response = (self.status, axum::Json(&self)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if matches!(
            self.status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        ) {
            let seconds = self
                .metadata("retry_after_s")
                .and_then(|seconds| seconds.parse::<u32>().ok());
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, seconds.unwrap_or(1).into());
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// The mapping that the Connect protocol specifies.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled => StatusCode::from_u16(499).expect("499 has three digits"),
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
