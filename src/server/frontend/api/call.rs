//! An authenticated request, and the gRPC calls that are made on its behalf.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequestParts, RawPathParams};
use bytes::{BufMut as _, Bytes};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Version, header};
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::{Api, ApiError, METHOD_PREFIX, Query, events};
use crate::base::reason;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::service::{Credentials, Permission, RequestContext, Service};
use crate::wire::{CLUSTER_HEADER, CLUSTER_ID_HEADER, v1};

/// The only request headers that the gRPC services receive.
pub(super) const FORWARDED_HEADERS: [&str; 4] = ["authorization", "traceparent", CLUSTER_HEADER, CLUSTER_ID_HEADER];
/// Size of the compression flag and the length that precede a gRPC message.
const FRAME_HEADER_BYTES: usize = 5;
/// Longest call over HTTP/1. The listener closes such a connection after 45 s without traffic.
const HTTP1_TIMEOUT_MS: u64 = 40_000;
/// `grpc-timeout` has at most eight digits.
const TIMEOUT_MS_MAX: u64 = 99_999_999;
/// The only method that a closed cluster serves without a credential, and the maximum size of its request.
const WHO_AM_I_PATH: &str = "/mainstem.v1.AccessService/WhoAmI";
const WHO_AM_I_BYTES_MAX: usize = 1 << 10;

pub(super) struct Call {
    pub api: Arc<Api>,
    pub service: Arc<Service>,
    pub context: RequestContext,
    pub head: Parts,
    params: RawPathParams,
    query: Query,
}

impl<S: Sync> FromRequestParts<S> for Call {
    type Rejection = ApiError;

    /// Authenticates the caller before the body is read, so that a caller without access takes no memory.
    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let api = head.extensions.remove::<Arc<Api>>();
        let api = api.ok_or_else(|| ApiError::internal("the request's host and origin were not checked"))?;
        let service = api.service.clone();
        let context = service
            .authenticate(Credentials::from_http(&head.headers, &head.extensions))
            .await?;
        // In the other modes, the call itself records the denial.
        if context.mode() == v1::AccessMode::Closed && head.uri.path() != WHO_AM_I_PATH {
            context.require(Permission::Connect)?;
        }
        service.clients.attach_http(head, &context, "http");
        let params = RawPathParams::from_request_parts(head, &()).await;
        let params = params.map_err(|error| ApiError::bad_request(error.body_text()))?;
        let last_id = events::is_requested(&head.headers).then_some(events::LAST_EVENT_ID_PARAMETER);
        let query = Query::new(head.uri.query().unwrap_or_default(), last_id)?;
        if let Some(cluster) = query.parse("cluster", "a cluster name", |name| HeaderValue::from_str(name).ok())? {
            head.headers.insert(CLUSTER_HEADER, cluster);
        }
        Ok(Self {
            api,
            service,
            context,
            head: head.clone(),
            params,
            query,
        })
    }
}

impl Call {
    /// Returns a percent-decoded parameter of the route's path.
    pub fn param(&self, name: &str) -> String {
        let found = self.params.iter().find(|(key, _)| *key == name);
        found.map(|(_, value)| value.to_owned()).unwrap_or_default()
    }

    pub fn header(&self, name: &str) -> Result<Option<&str>, ApiError> {
        let mut values = self.head.headers.get_all(name).into_iter();
        match (
            values.next().map(|value| str::from_utf8(value.as_bytes())),
            values.next(),
        ) {
            (None, _) => Ok(None),
            (Some(Ok(text)), None) => Ok(Some(text)),
            (Some(_), _) => Err(ApiError::bad_request(format!(
                "the header {name} must have one UTF-8 value"
            ))),
        }
    }

    /// Returns the query, which may contain only `names` and the parameters that all short routes accept.
    pub fn query(&self, names: &[&str]) -> Result<Query, ApiError> {
        self.accept_only(&[names, &["namespace", "cluster"]].concat())?;
        self.query.text("namespace")?;
        Ok(self.query.clone())
    }

    /// Returns the query before the names of its parameters have been checked.
    pub fn unchecked_query(&self) -> &Query {
        &self.query
    }

    /// Rejects all query parameters other than `names`. An ignored typo could widen a read or acknowledge a failed job.
    pub fn accept_only(&self, names: &[&str]) -> Result<(), ApiError> {
        match self.query.names().find(|name| !names.contains(name)) {
            Some(name) => Err(ApiError::bad_request(format!(
                "unknown query parameter `{name}`; this route accepts {}",
                names.join(", ")
            ))),
            None => Ok(()),
        }
    }

    /// Reads the request's body.
    pub async fn body(&self, body: Body) -> Result<Bytes, ApiError> {
        if self.head.headers.contains_key(header::CONTENT_RANGE) {
            return Err(ApiError::bad_request(
                "Content-Range is not supported; send the whole body",
            ));
        }
        let encoding = self.header("content-encoding")?.unwrap_or("identity");
        let is_compressed = encoding.eq_ignore_ascii_case("gzip");
        if !is_compressed && !encoding.eq_ignore_ascii_case("identity") {
            let message = "the Content-Encoding must be gzip or identity";
            return Err(
                ApiError::new(reason::COMPRESSION_UNKNOWN, message).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE)
            );
        }
        let limit = if self.head.uri.path() == WHO_AM_I_PATH {
            WHO_AM_I_BYTES_MAX
        } else {
            GRPC_MESSAGE_BYTES_MAX
        };
        let body = self.api.memory.receive(body, limit).await?;
        if is_compressed && !body.is_empty() {
            return self.api.memory.inflate(&body, limit).await;
        }
        Ok(body)
    }

    /// Calls a unary method such as `ReadService/Fetch`.
    pub async fn unary<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, ApiError> {
        R::decode(self.unary_encoded(method, request.encode_to_vec().into()).await?).map_err(ApiError::internal)
    }

    /// Like [`unary`](Self::unary), for messages in the protobuf encoding.
    pub async fn unary_encoded(&self, method: &str, message: Bytes) -> Result<Bytes, ApiError> {
        Ok(self.exchange(method, message, HeaderMap::new()).await?.0)
    }

    /// Like [`unary`](Self::unary), but also sends and returns metadata.
    pub async fn unary_with<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
        metadata: HeaderMap,
    ) -> Result<(R, HeaderMap), ApiError> {
        let (response, metadata) = self.exchange(method, request.encode_to_vec().into(), metadata).await?;
        Ok((R::decode(response).map_err(ApiError::internal)?, metadata))
    }

    async fn exchange(
        &self,
        method: &str,
        message: Bytes,
        metadata: HeaderMap,
    ) -> Result<(Bytes, HeaderMap), ApiError> {
        let mut prefix = vec![0];
        prefix.put_u32(u32::try_from(message.len()).map_err(ApiError::internal)?);
        let mut request = Request::post(format!("{METHOD_PREFIX}{method}"))
            .version(Version::HTTP_2)
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers");
        if let Some(millis) = self.timeout_ms()? {
            request = request.header("grpc-timeout", format!("{millis}m"));
        }
        for name in FORWARDED_HEADERS {
            for value in self.head.headers.get_all(name) {
                request = request.header(name, value);
            }
        }
        let frames = [prefix.into(), message].map(|data| Ok::<_, Status>(http_body::Frame::data(data)));
        let body = tonic::body::Body::new(StreamBody::new(futures_util::stream::iter(frames)));
        let mut request = request.body(body).map_err(ApiError::internal)?;
        request.headers_mut().extend(metadata);
        *request.extensions_mut() = self.head.extensions.clone();
        request.extensions_mut().insert(self.context.clone());

        let Ok(response) = self.api.grpc.clone().oneshot(request).await;
        let (head, body) = response.into_parts();
        let body = body.collect().await?;
        let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
        let frame = body.to_bytes();
        match status {
            Some(status) if status.code() != Code::Ok => Err(status.into()),
            Some(_) if frame.len() >= FRAME_HEADER_BYTES => Ok((frame.slice(FRAME_HEADER_BYTES..), head.headers)),
            Some(_) | None => Err(ApiError::internal("the call ended without a response")),
        }
    }

    fn timeout_ms(&self) -> Result<Option<u64>, ApiError> {
        let requested = self.header("connect-timeout-ms")?.map(str::parse::<u64>).transpose();
        let requested = requested.map_err(|_| ApiError::bad_request("Connect-Timeout-Ms must be a whole number"))?;
        if self.head.version == Version::HTTP_2 {
            Ok(requested.map(|millis| millis.min(TIMEOUT_MS_MAX)))
        } else {
            Ok(Some(requested.unwrap_or(u64::MAX).min(HTTP1_TIMEOUT_MS)))
        }
    }
}
