//! The application's operations on the short HTTP routes.

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mainstem::client::{ClientError, Message, RetryClass, StoredMessage};
use serde_json::Value;

use super::app::{CONSUMER, RECEIVE_WAIT};
use super::deployment::Route;
use crate::harness::http::Http;

fn client(route: &Route) -> Http {
    let mut http = Http::new(&route.config.addresses[0]);
    if let Some(ca) = &route.ca {
        http = http.tls(&std::fs::read(ca).unwrap());
    }
    if let Some(key) = &route.key {
        http = http.key(key.expose());
    }
    http
}

fn url(path: &str, cluster: Option<&str>, parameters: &[(&str, String)]) -> String {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .extend_pairs(cluster.map(|cluster| ("cluster", cluster)))
        .finish();
    format!("/v1/{path}?{query}")
}

/// Keeps the retry class, so that the workload can check it.
fn parse_error(error: &Value) -> ClientError {
    let mut parsed = ClientError::from(tonic::Status::unknown(""));
    parsed.reason = error["reason"].as_str().unwrap().to_owned();
    parsed.message = error["message"].as_str().unwrap().to_owned();
    parsed.retry = match error["retry"].as_str() {
        Some("did_not_happen") => RetryClass::DidNotHappen,
        Some("may_have_happened") => RetryClass::MayHaveHappened,
        Some("cannot_work") => RetryClass::CannotWork,
        _ => panic!("the error has no retry class: {error}"),
    };
    parsed
}

fn parse_message(message: &Value) -> StoredMessage {
    let payload = match message["payload_base64"].as_str() {
        Some(encoded) => STANDARD.decode(encoded).unwrap(),
        None => message["payload"].as_str().unwrap().as_bytes().to_vec(),
    };
    StoredMessage {
        shard: message["shard"].as_u64().unwrap() as u32,
        sequence: message["sequence"].as_u64().unwrap(),
        subject: message["subject"].as_str().unwrap().to_owned(),
        payload: payload.into(),
        ..StoredMessage::default()
    }
}

async fn send(http: Http, method: &str, url: &str, body: &[u8]) -> Result<Value> {
    let reply = http.send(method, url, body).await?;
    match reply.status {
        200 => Ok(reply.json()),
        204 => Ok(Value::Null),
        _ => Err(parse_error(&reply.json()).into()),
    }
}

pub async fn publish(route: &Route, message: &Message) -> Result<Option<u64>> {
    let mut headers = Vec::new();
    for (name, value) in &message.headers {
        headers.push(("header", format!("{name}:{}", str::from_utf8(value)?)));
    }
    let url = url(&format!("pub/{}", message.subject), route.remote, &headers);
    let http = client(route).header("idempotency-key", message.message_id.as_deref().unwrap());
    let ack = send(http, "POST", &url, &message.payload).await?;
    Ok(ack["sequence"].as_u64().filter(|sequence| *sequence != 0))
}

/// Reads a page, and then the rest of the stream as server-sent events.
pub async fn read(route: &Route, stream: &str) -> Result<Vec<StoredMessage>> {
    let (path, cluster) = (format!("streams/{stream}/messages"), route.read_from.or(route.remote));
    let first_page = url(&path, cluster, &[("limit", "5".into())]);
    let page = send(client(route), "GET", &first_page, b"").await?;
    let mut messages: Vec<_> = page["messages"].as_array().unwrap().iter().map(parse_message).collect();

    let http = client(route)
        .header("accept", "text/event-stream")
        .header("last-event-id", page["cursor"].as_str().unwrap());
    let mut response = http.open("GET", &url(&path, cluster, &[]), "").await?;
    let (mut buffer, mut event) = (Vec::new(), String::new());
    while let Some(chunk) = response.chunk().await? {
        ensure!(response.status == 200, parse_error(&serde_json::from_slice(&chunk)?));
        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line = String::from_utf8(buffer.drain(..=end).collect())?;
            let (field, value) = line.split_once(':').unwrap_or_default();
            match (field, event.as_str()) {
                ("", _) => event.clear(),
                ("event", _) => event = value.trim().to_owned(),
                ("data", "") => messages.extend(serde_json::from_str::<Vec<Value>>(value)?.iter().map(parse_message)),
                ("data", "caught_up") => return Ok(messages),
                ("data", "error") => return Err(parse_error(&serde_json::from_str(value)?).into()),
                _ => {}
            }
        }
    }
    bail!("the event stream ended")
}

/// Returns a message with its ack token.
pub async fn receive(route: &Route, stream: &str) -> Result<Option<(StoredMessage, String)>> {
    let wait = [("wait", format!("{}ms", RECEIVE_WAIT.as_millis()))];
    let url = url(
        &format!("streams/{stream}/consumers/{CONSUMER}/next"),
        route.remote,
        &wait,
    );
    let response = send(client(route), "POST", &url, b"").await?;
    let delivery = response["messages"].get(0);
    Ok(delivery.map(|delivery| {
        (
            parse_message(delivery),
            delivery["ack_token"].as_str().unwrap().to_owned(),
        )
    }))
}

pub async fn ack(route: &Route, token: &str) -> Result<()> {
    send(
        client(route),
        "POST",
        &url(&format!("acks/{token}"), route.remote, &[]),
        b"",
    )
    .await?;
    Ok(())
}
