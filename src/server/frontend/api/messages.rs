//! The short routes that publish and read messages.

use std::time::UNIX_EPOCH;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::json::{MessageJson, cursor_text, parse_cursor};
use super::query::parse_micros;
use super::{ApiError, Call, Query, events, webhook};
use crate::base::reason;
use crate::model::cursor::Cursor;
use crate::model::micros;
use crate::wire::v1;
use crate::wire::v1::start_position::At;

const START_POSITIONS: &str =
    "beginning, new, last, last-N, a sequence, a time (2026-01-31T12:00:00Z) or a duration ago (10m)";

/// Checks the URL of a publish, and returns its query.
fn publish_query(call: &Call) -> Result<Query, ApiError> {
    let kept = webhook::kept_parameters(call);
    let mut names = vec![
        "stream",
        "partition_key",
        "header",
        "keep_header",
        "keep_query",
        "id_header",
    ];
    names.extend(kept.iter().map(String::as_str));
    let query = call.query(&names)?;
    if ["&keep_header=", "&keep_query=", "&id_header="]
        .iter()
        .any(|text| call.head.uri.path().contains(text))
    {
        return Err(ApiError::bad_request("the query must start with `?`, not `&`"));
    }
    Ok(query)
}

/// Answers a webhook sender that checks a URL before it registers it. Stores nothing.
pub(super) async fn probe(call: Call) -> Result<(), ApiError> {
    publish_query(&call).map(drop)
}

pub(super) async fn publish(call: Call, body: Body) -> Result<Response, ApiError> {
    let query = publish_query(&call)?;
    let mut headers = query.parse_all("header", "NAME:VALUE", parse_header)?;
    headers.extend(webhook::kept_headers(&call, &query)?);
    headers.extend(webhook::parameters_as_headers(&call, &query));
    let request = v1::PublishRequest {
        namespace: query.namespace(),
        stream: query.text("stream")?.unwrap_or_default().to_owned(),
        messages: vec![v1::Message {
            subject: call.param("subject"),
            headers,
            key: query.text("partition_key")?.map(|key| key.to_owned().into()),
            message_id: webhook::message_id(&call, &query)?,
            event_time_us: None,
            payload: call.body(body).await?,
        }],
        ..Default::default()
    };
    let response: v1::PublishResponse = call.unary("PublishService/Publish", &request).await?;
    let ack = response
        .acks
        .first()
        .ok_or_else(|| ApiError::internal("the response has no ack"))?;
    let mut json = json!({
        "shard": ack.shard,
        "sequence": ack.sequence,
        "duplicate": ack.duplicate,
        "time_us": ack.append_time_us,
    });
    if response.durability() == v1::Durability::Mirrored {
        json["mirrored"] = true.into();
    }
    if let Some(total) = ack.total {
        json["total"] = total.into();
    }
    Ok(Json(json).into_response())
}

fn parse_header(text: &str) -> Option<v1::Header> {
    let (name, value) = text.split_once(':')?;
    Some(v1::Header {
        name: name.to_owned(),
        value: value.trim_start().to_owned().into(),
    })
}

#[derive(Serialize)]
struct Page<'a> {
    messages: Vec<MessageJson<'a>>,
    cursor: String,
    caught_up: bool,
    truncated: Vec<Value>,
}

pub(super) async fn read(call: Call) -> Result<Response, ApiError> {
    let query = call.query(&["from", "cursor", "filter", "shard", "limit", "wait", "consistency"])?;
    let from = query.parse("from", START_POSITIONS, parse_start)?;
    let cursor = query.parse("cursor", "the cursor of an earlier response", parse_cursor)?;
    let start = cursor.map(|cursor| At::Cursor(cursor.into())).or(from);
    let request = v1::FetchRequest {
        namespace: query.namespace(),
        stream: call.param("stream"),
        shards: query.parse_all("shard", "a shard number", |text| text.parse().ok())?,
        start: start.map(|at| v1::StartPosition { at: Some(at) }),
        filters: query.all("filter"),
        max_messages: query.limit()?,
        max_bytes: 0,
        wait_us: query.micros("wait")?.unwrap_or_default(),
        consistency: query.consistency()?.into(),
    };
    if events::is_requested(&call.head.headers) {
        return events::tail(call, request).await;
    }
    let response: v1::FetchResponse = call.unary("ReadService/Fetch", &request).await?;
    check_start(request.start.as_ref(), &response.cursor)?;
    let gap = |gap: &v1::Truncated| json!({"shard": gap.shard, "from": gap.from, "to": gap.to});
    let page = Page {
        messages: response.messages.iter().map(MessageJson).collect(),
        cursor: cursor_text(&response.cursor),
        caught_up: response.caught_up,
        truncated: response.truncated.iter().map(gap).collect(),
    };
    Ok(Json(page).into_response())
}

/// Rejects a sequence beyond the next one of every shard. A read starts at the tail instead, which would hide a mistake.
pub(super) fn check_start(start: Option<&v1::StartPosition>, cursor: &[u8]) -> Result<(), ApiError> {
    if let Some(&At::Sequence(start)) = start.and_then(|start| start.at.as_ref())
        && let Ok(cursor) = Cursor::decode(cursor)
        && let Some(next) = cursor
            .without_known_markers()
            .next
            .iter()
            .map(|(_, next)| next.get())
            .max()
        && next < start
    {
        let message = format!(
            "sequence {start} does not exist yet, because the next one is {next}; `from` must be {START_POSITIONS}"
        );
        return Err(ApiError::new(reason::NOT_RETAINED, message));
    }
    Ok(())
}

fn parse_start(text: &str) -> Option<At> {
    if let Some(count) = text.strip_prefix("last-") {
        return count.parse().ok().map(At::Last);
    }
    match text {
        "beginning" => Some(At::Beginning(v1::Beginning {})),
        "new" => Some(At::New(v1::New {})),
        "last" => Some(At::Last(1)),
        _ => text
            .parse()
            .ok()
            .map(At::Sequence)
            .or_else(|| parse_time_us(text).map(At::TimeUs)),
    }
}

fn parse_time_us(text: &str) -> Option<u64> {
    if let Some(ago) = parse_micros(text) {
        return Some(micros(UNIX_EPOCH.elapsed().ok()?).saturating_sub(ago));
    }
    // The `+` of an offset is decoded as a space unless the client has escaped it.
    let time = OffsetDateTime::parse(&text.replace(' ', "+"), &Rfc3339).ok()?;
    u64::try_from(time.unix_timestamp_nanos().max(0) / 1_000).ok()
}
