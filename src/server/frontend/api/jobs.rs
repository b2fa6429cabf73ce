//! The short routes that take and acknowledge the messages of a consumer.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use serde::Serialize;

use super::json::MessageJson;
use super::{ApiError, Call};
use crate::base::reason;
use crate::wire::v1::{self, AckKind};

#[derive(Serialize)]
struct Jobs<'a> {
    messages: Vec<Job<'a>>,
    behind: u64,
}

#[derive(Serialize)]
struct Job<'a> {
    #[serde(flatten)]
    message: MessageJson<'a>,
    attempt: u32,
    retry_delay_us: u64,
    ack_token: &'a str,
}

impl<'a> Job<'a> {
    fn of(pulled: &'a v1::PulledMessage) -> Option<Self> {
        let delivery = pulled.delivery.as_ref()?;
        Some(Self {
            message: MessageJson(delivery.message.as_ref()?),
            attempt: delivery.attempt,
            retry_delay_us: delivery.retry_delay_us(),
            ack_token: &pulled.ack_token,
        })
    }
}

pub(super) async fn next(call: Call, body: Body) -> Result<Response, ApiError> {
    let query = call.query(&["wait", "limit"])?;
    ensure_no_body(&call, body).await?;
    let request = v1::PullRequest {
        namespace: query.namespace(),
        stream: call.param("stream"),
        consumer: call.param("consumer"),
        max_messages: query.limit()?,
        wait_us: query.micros("wait")?.unwrap_or_default(),
        ..Default::default()
    };
    let response: v1::PullResponse = call.unary("DeliveryService/Pull", &request).await?;
    let jobs = Jobs {
        messages: response.messages.iter().filter_map(Job::of).collect(),
        behind: response.behind,
    };
    Ok(Json(jobs).into_response())
}

pub(super) async fn ack(call: Call, body: Body) -> Result<StatusCode, ApiError> {
    let query = call.query(&["kind", "delay", "reason"])?;
    ensure_no_body(&call, body).await?;
    let kind = query.parse("kind", "done, nak, progress or dead", |text| match text {
        "done" => Some(AckKind::Done),
        "nak" => Some(AckKind::Return),
        "progress" => Some(AckKind::InProgress),
        "dead" => Some(AckKind::Dead),
        _ => None,
    })?;
    let (kind, delay, why) = (
        kind.unwrap_or(AckKind::Done),
        query.micros("delay")?,
        query.text("reason")?,
    );
    if (delay.is_some() && kind != AckKind::Return)
        || (why.is_some() && !matches!(kind, AckKind::Dead | AckKind::Return))
    {
        return Err(ApiError::bad_request(
            "`delay` requires kind=nak, and `reason` requires kind=nak or kind=dead",
        ));
    }
    let ack = v1::TokenAck {
        token: call.param("token"),
        kind: kind.into(),
        delay_us: delay.unwrap_or_default(),
        reason: why.unwrap_or_default().to_owned(),
    };
    let mut request = v1::SettleRequest::default();
    request.acks.push(ack);
    let response: v1::SettleResponse = call.unary("DeliveryService/Settle", &request).await?;
    if !response.stale.is_empty() {
        let message = "the ack changed nothing: the consumer or its stream was reset or replaced after this delivery";
        return Err(ApiError::new(reason::STALE_ACK, message).with_status(StatusCode::CONFLICT));
    }
    Ok(StatusCode::NO_CONTENT)
}

/// If the body were ignored, `curl -d kind=nak` would acknowledge a failed job.
async fn ensure_no_body(call: &Call, body: Body) -> Result<(), ApiError> {
    if call.body(body).await?.is_empty() {
        Ok(())
    } else {
        Err(ApiError::bad_request(
            "this route takes no body; put the parameters in the URL's query",
        ))
    }
}
