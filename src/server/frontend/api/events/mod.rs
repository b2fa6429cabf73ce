//! Stream tails and bucket watches as server-sent events.
//!
//! An event stream is a read session, which provides the session limits, heartbeats, revocation and memory accounting.
//! The connection polls the session directly, so there is no task or queue between them. Each event ID is a cursor, so any
//! node can resume the stream.

mod encode;

use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::{HeaderMap, header};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use self::encode::{Events, Frame, RESET_ID};
use super::call::FORWARDED_HEADERS;
use super::json::{cursor_text, parse_cursor};
use super::{ApiError, Call};
use crate::base::reason;
use crate::grpc;
use crate::service::ServiceError;
use crate::wire::v1;

const MEDIA_TYPE: &str = "text/event-stream";
const LAST_EVENT_ID: &str = "last-event-id";
/// Polyfills send the last ID in this query parameter, to avoid a CORS preflight.
pub(super) const LAST_EVENT_ID_PARAMETER: &str = "lastEventId";
/// Time limit for the first frame of a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns true if the `Accept` header lists server-sent events.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all(header::ACCEPT)
        .into_iter()
        .flat_map(|value| value.to_str());
    values
        .flat_map(|value| value.split([',', ';']))
        .any(|name| name.trim().eq_ignore_ascii_case(MEDIA_TYPE))
}

/// Returns the ID of the last event that the client has received, or an empty string.
pub(super) fn last_id(headers: &HeaderMap, uri: &http::Uri) -> String {
    let header = headers
        .get(LAST_EVENT_ID)
        .map(|id| String::from_utf8_lossy(id.as_bytes()));
    let parameters = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let parameter = parameters.filter(|(name, _)| name == LAST_EVENT_ID_PARAMETER).last();
    header
        .or(parameter.map(|(_, id)| id))
        .unwrap_or_default()
        .replace(char::is_control, "?")
}

/// Follows the messages that `read` selects.
pub(super) async fn tail(call: Call, read: v1::FetchRequest) -> Result<Response, ApiError> {
    call.query(&["from", "cursor", "filter", "shard", "consistency"])?;
    let request = v1::TailRequest {
        namespace: read.namespace,
        stream: read.stream,
        shards: read.shards,
        filters: read.filters,
        consistency: read.consistency,
        start: match &*last_id(&call.head.headers, &call.head.uri) {
            "" => read.start,
            id => Some(v1::StartPosition {
                at: Some(v1::start_position::At::Cursor(cursor_of(id)?)),
            }),
        },
        ..Default::default()
    };
    serve(
        &call,
        request.start.clone(),
        grpc::tail(&call.service, session_request(&call, request)),
    )
    .await
}

/// Follows the keys of a bucket.
pub(super) async fn watch(call: Call, mut request: v1::WatchKeysRequest) -> Result<Response, ApiError> {
    let last_id = &*last_id(&call.head.headers, &call.head.uri);
    let is_resumed = !last_id.is_empty() || !request.cursor.is_empty();
    match last_id {
        "" => {}
        RESET_ID => request.cursor.clear(),
        id => request.cursor = cursor_of(id)?,
    }
    match serve(&call, None, grpc::watch(&call.service, session_request(&call, request))).await {
        Err(error) if is_resumed && v1::WatchKeysResponse::resets_after(&error) => {
            Ok(respond(Events::reset(&error).into_bytes().into()))
        }
        response => response,
    }
}

/// Reports a retryable error with status 200, because `EventSource` never reconnects after any other status.
pub(super) fn reconnect(error: &ApiError, last_id: &str) -> Response {
    let mut response = respond(Events::error(error, last_id).into_bytes().into());
    // A rejected page must not keep its connection until it tries again. HTTP/2 omits this header.
    let close = http::HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

fn session_request<T>(call: &Call, message: T) -> Request<T> {
    let headers = call
        .head
        .headers
        .iter()
        .filter(|(name, _)| FORWARDED_HEADERS.contains(&name.as_str()));
    let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    let mut extensions = call.head.extensions.clone();
    extensions.insert(call.context.clone());
    Request::from_parts(MetadataMap::from_headers(headers), extensions, message)
}

fn cursor_of(id: &str) -> Result<Bytes, ApiError> {
    let cursor = parse_cursor(id).map(Bytes::from);
    cursor.ok_or_else(|| ApiError::new(reason::BAD_CURSOR, "Last-Event-ID must be the ID of an event"))
}

/// Waits for the first frame before it responds, so that a request that cannot succeed gets an error status.
async fn serve<F: Frame>(
    call: &Call,
    start: Option<v1::StartPosition>,
    session: impl Future<Output = Result<BoxStream<'static, Result<F, Status>>, Status>>,
) -> Result<Response, ApiError> {
    let slot = call.api.event_streams.clone().try_acquire_owned().map_err(|_| {
        let message = "the node has reached its limit of event streams, which depends on limits.connections_max";
        ApiError::new(reason::OVERLOADED, message)
    })?;
    let open = async {
        let mut frames = session.await?;
        let first = frames.next().await.ok_or_else(ServiceError::stopping)??;
        super::messages::check_start(start.as_ref(), first.cursor())?;
        Ok::<_, ApiError>((first.cursor().to_vec(), frames))
    };
    let (mut cursor, frames) = match tokio::time::timeout(OPEN_TIMEOUT, open).await {
        Ok(Ok(session)) => session,
        Ok(Err(error)) => return Err(error),
        Err(_) => return Err(ServiceError::expired().into()),
    };
    let opened = Events::opened(&cursor);
    // An error is always the last item of a session.
    let rest = frames.map(move |frame| match frame.map_err(ApiError::from) {
        Ok(frame) => {
            frame.cursor().clone_into(&mut cursor);
            Events::of(&frame)
        }
        Err(error) if F::resets_after(&error) => Events::reset(&error),
        Err(error) => Events::error(&error, &cursor_text(&cursor)),
    });
    let chunks = stream::iter([opened]).chain(rest).map(move |events| {
        let _held = &slot;
        Ok::<_, !>(events.into_bytes())
    });
    Ok(respond(Body::from_stream(chunks)))
}

fn respond(body: Body) -> Response {
    // nginx buffers a response unless it has the second header.
    ([("content-type", MEDIA_TYPE), ("x-accel-buffering", "no")], body).into_response()
}
