//! The short routes of buckets and keys.

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde_json::json;

use super::etag::ETag;
use super::json::parse_cursor;
use super::{ApiError, Call, events};
use crate::base::reason;
use crate::service::ServiceError;
use crate::wire::v1;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/v1/kv/{bucket}", get(list_or_watch).put(create_bucket))
        .route("/v1/kv/{bucket}/{*key}", get(get_key).put(put_key).delete(delete_key))
}

async fn create_bucket(call: Call, body: Body) -> Result<Response, ApiError> {
    let query = call.query(&[
        "history",
        "replicas",
        "shards",
        "max_age",
        "marker_ttl",
        "max_value_bytes",
        "durability",
    ])?;
    let levels = [v1::Durability::QuorumSynced, v1::Durability::Mirrored];
    let durability = query.parse("durability", "quorum or mirrored", |text| {
        levels.into_iter().find(|level| level.word() == text)
    })?;
    let request = v1::CreateBucketRequest {
        namespace: query.namespace(),
        bucket: call.param("bucket"),
        history: query.number("history")?.unwrap_or(0),
        replicas: query.number("replicas")?.unwrap_or(0),
        shards: query.number("shards")?.unwrap_or(0),
        max_age_us: query.micros("max_age")?,
        marker_ttl_us: query.micros("marker_ttl")?,
        max_value_bytes: query.number("max_value_bytes")?,
        durability: durability.unwrap_or_default().into(),
        ensure: false,
    };
    if !call.body(body).await?.is_empty() {
        let message = "a bucket's settings are query parameters, not a body; to set a value, use /v1/kv/BUCKET/KEY";
        return Err(ApiError::bad_request(message));
    }
    let response: v1::CreateBucketResponse = call.unary("KeyValueService/CreateBucket", &request).await?;
    Ok(Json(json!({ "existed": response.existed })).into_response())
}

async fn list_or_watch(call: Call) -> Result<Response, ApiError> {
    let query = call.query(&["filter", "after", "limit", "watch", "from", "cursor", "consistency"])?;
    if query.text("watch")?.is_some() || events::is_requested(&call.head.headers) {
        watch(call).await
    } else {
        list(call).await
    }
}

async fn list(call: Call) -> Result<Response, ApiError> {
    let query = call.query(&["filter", "after", "limit", "consistency"])?;
    let request = v1::ListKeysRequest {
        namespace: query.namespace(),
        bucket: call.param("bucket"),
        filter: query.text("filter")?.unwrap_or_default().to_owned(),
        after: query.text("after")?.unwrap_or_default().to_owned(),
        page_size: query.limit()?,
        consistency: query.consistency()?.into(),
    };
    let page: v1::ListKeysResponse = call.unary("KeyValueService/Keys", &request).await?;
    Ok(Json(json!({ "keys": page.keys, "next": page.next })).into_response())
}

async fn watch(call: Call) -> Result<Response, ApiError> {
    let query = call.query(&["watch", "from", "cursor", "consistency"])?;
    let start = query.parse("from", "current, history or new", |text| match text {
        "current" => Some(v1::WatchStart::Unspecified),
        "history" => Some(v1::WatchStart::History),
        "new" => Some(v1::WatchStart::New),
        _ => None,
    })?;
    let cursor = query.parse("cursor", "the ID of an event", parse_cursor)?;
    let mut request = v1::WatchKeysRequest {
        namespace: query.namespace(),
        bucket: call.param("bucket"),
        filter: query.text("watch")?.unwrap_or_default().to_owned(),
        ..Default::default()
    };
    request.set_start(start.unwrap_or_default());
    request.set_consistency(query.consistency()?);
    request.cursor = cursor.unwrap_or_default().into();
    events::watch(call, request).await
}

async fn get_key(call: Call) -> Result<Response, ApiError> {
    let query = call.query(&["consistency"])?;
    let mut request = v1::GetKeyRequest {
        namespace: query.namespace(),
        bucket: call.param("bucket"),
        key: call.param("key"),
        ..Default::default()
    };
    request.set_consistency(query.consistency()?);
    let (response, metadata): (v1::GetKeyResponse, _) = call
        .unary_with("KeyValueService/Get", &request, HeaderMap::new())
        .await?;
    let v1::KeyEntry { value, revision, .. } = response.entry.unwrap_or_default();
    let current = ETag::from_response(&metadata, revision)?;
    let matches = |tags: &str| tags == "*" || tags.split(',').any(|tag| ETag::parse(tag) == Some(current));
    if !call.header("if-match")?.is_none_or(matches) {
        let mut error = ServiceError::new(reason::EXPECTATION_FAILED, format!("the key has the ETag {current}"));
        error.actual = Some(revision);
        return Err(with_precondition_status(error.into()));
    }
    let etag = (
        [(ETAG, current.to_string())],
        response.stale.then_some([("mainstem-stale", "true")]),
    );
    if call.header("if-none-match")?.is_some_and(matches) {
        return Ok((StatusCode::NOT_MODIFIED, etag, ()).into_response());
    }
    // The console shares this origin, so a browser must never render a stored value.
    Ok((etag, [(CONTENT_TYPE, "application/octet-stream")], value).into_response())
}

async fn put_key(call: Call, body: Body) -> Result<Response, ApiError> {
    let query = call.query(&["ttl"])?;
    let mut request = v1::PutKeyRequest {
        namespace: query.namespace(),
        bucket: call.param("bucket"),
        key: call.param("key"),
        ttl_us: query.micros("ttl")?,
        ..Default::default()
    };
    let mut metadata = HeaderMap::new();
    (request.if_revision, request.if_exists) = condition_of(&call, &mut metadata)?;
    request.request_id = call.header("idempotency-key")?.unwrap_or_default().to_owned();
    request.value = call.body(body).await?;
    let response = call.unary_with("KeyValueService/Put", &request, metadata).await;
    let (response, metadata): (v1::PutKeyResponse, _) = response.map_err(with_precondition_status)?;
    let current = ETag::from_response(&metadata, response.revision)?;
    let mut json = json!({ "revision": response.revision });
    if response.durability() == v1::Durability::Mirrored {
        json["mirrored"] = true.into();
    }
    Ok(([(ETAG, current.to_string())], Json(json)).into_response())
}

async fn delete_key(call: Call) -> Result<Response, ApiError> {
    let mut request = v1::DeleteKeyRequest {
        namespace: call.query(&[])?.namespace(),
        bucket: call.param("bucket"),
        key: call.param("key"),
        ..Default::default()
    };
    let mut metadata = HeaderMap::new();
    (request.if_revision, request.if_exists) = condition_of(&call, &mut metadata)?;
    request.request_id = call.header("idempotency-key")?.unwrap_or_default().to_owned();
    let response = call.unary_with("KeyValueService/Delete", &request, metadata).await;
    let (v1::DeleteKeyResponse { revision, .. }, _) = response.map_err(with_precondition_status)?;
    Ok(Json(json!({ "revision": revision })).into_response())
}

/// Returns `if_revision` and `if_exists` of a write. An unsupported condition is an error, and is never ignored.
fn condition_of(call: &Call, metadata: &mut HeaderMap) -> Result<(Option<u64>, bool), ApiError> {
    match (call.header("if-match")?, call.header("if-none-match")?) {
        (None, None) => Ok((None, false)),
        (None, Some("*")) => Ok((Some(0), false)),
        (Some("*"), None) => Ok((None, true)),
        (Some(tag), None) => match ETag::parse(tag) {
            Some(tag) => {
                tag.require_generation(metadata);
                Ok((Some(tag.revision), false))
            }
            None => Err(ApiError::bad_request(
                "If-Match must be * or the ETag header of one response",
            )),
        },
        (None, Some(_)) => Err(ApiError::bad_request("If-None-Match must be * in a write")),
        (Some(_), Some(_)) => Err(ApiError::bad_request("send either If-Match or If-None-Match, not both")),
    }
}

fn with_precondition_status(error: ApiError) -> ApiError {
    if error.is(reason::EXPECTATION_FAILED) {
        error.with_status(StatusCode::PRECONDITION_FAILED)
    } else {
        error
    }
}
