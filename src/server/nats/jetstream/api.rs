//! Dispatches the requests on `$JS.API`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use serde::Deserialize;
use serde_json::{Value, json};

use super::delivery::Pull;
use super::error::{ApiError, ApiResult};
use super::json::{Unknown, parse, reject_unknown};
use crate::Nats;
use crate::access::Access;
use crate::bus::{Message, Publisher};
use crate::headers::HeaderBlock;
use crate::service::{RequestContext, Service, ServiceError, StreamView};

/// Maximum size of a request. Parsed JSON can need many times its size in memory.
pub(super) const BODY_BYTES_MAX: usize = 64 << 10;

/// The start of a pull request's [`Request::call`].
pub(super) const PULL_PREFIX: &str = "CONSUMER.MSG.NEXT.";

pub(super) fn check_size(body: &[u8]) -> ApiResult<()> {
    if body.len() > BODY_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "the request is larger than {BODY_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

pub(super) struct Request {
    /// The subject after `$JS.API.`.
    pub call: String,
    /// The client has selected this cluster, so lists omit the streams of other clusters.
    pub has_domain: bool,
    pub reply: String,
    /// For a pull request, the filter of the requester's subscription. Otherwise empty.
    pub inbox: String,
    /// Truncated to one byte more than [`BODY_BYTES_MAX`].
    pub body: Vec<u8>,
}

impl Request {
    /// Returns `true` if the request must wait for the unacknowledged writes of its connection. A pull that can wait
    /// sees them later anyway, and a direct get promises only the acknowledged ones.
    pub fn observes_writes(&self) -> bool {
        if self.call.starts_with(PULL_PREFIX) {
            return Pull::parse(String::new(), String::new(), &self.body).is_ok_and(|pull| pull.no_wait);
        }
        !self.call.starts_with("DIRECT.GET.")
    }
}

/// A request for one page of streams or consumers.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ListRequest {
    pub offset: usize,
    pub subject: String,
    #[serde(flatten)]
    unknown: Unknown,
}

impl ListRequest {
    pub fn parse(body: &[u8]) -> ApiResult<Self> {
        let request: Self = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        Ok(request)
    }

    pub fn limit(names_only: bool) -> usize {
        if names_only { 1_024 } else { 256 }
    }

    /// Returns a response without the page's items.
    pub fn response(&self, total: usize, names_only: bool) -> Value {
        json!({ "total": total, "offset": self.offset.min(total), "limit": Self::limit(names_only) })
    }

    /// Returns the requested page, and a response without the page's items.
    pub fn page<'a, T>(&self, all: &'a [T], names_only: bool) -> (&'a [T], Value) {
        let rest = &all[self.offset.min(all.len())..];
        let page = &rest[..rest.len().min(Self::limit(names_only))];
        (page, self.response(all.len(), names_only))
    }
}

/// One namespace, as a user sees it.
#[derive(Clone, Copy)]
pub(crate) struct Account<'a> {
    pub nats: &'a Arc<Nats>,
    pub access: &'a Access,
}

impl Account<'_> {
    pub(super) fn service(&self) -> &Service {
        &self.nats.service
    }

    pub(super) fn context(&self) -> &RequestContext {
        &self.access.context
    }

    pub(super) fn namespace(&self) -> String {
        self.access.namespace.clone()
    }

    pub(super) async fn stream(&self, name: &str) -> Result<Arc<StreamView>, ServiceError> {
        self.service()
            .find_stream(self.context(), &self.access.namespace, name)
            .await
    }

    /// Sends a response that is private to the user, unless `reply` is empty.
    pub(super) fn respond(&self, reply: &str, headers: HeaderBlock, payload: &[u8]) {
        if !reply.is_empty() {
            let message = Message {
                namespace: &self.access.namespace,
                subject: reply,
                headers: &headers.finish(),
                payload,
                ..Message::response_for(self.context().user())
            };
            self.nats.bus.publish_in_cluster(&message, &mut Publisher::default());
        }
    }

    pub(super) async fn handle(self, request: Request, upstream: &super::Upstream) {
        let Request {
            call,
            has_domain,
            reply,
            inbox,
            body,
        } = request;
        let tokens: Vec<&str> = call.split('.').collect();
        match tokens[..] {
            ["CONSUMER", "MSG", "NEXT", stream, consumer] => {
                self.pull(stream, consumer, &reply, inbox, &body, Some(upstream.clone()))
            }
            ["DIRECT", "GET", stream, ref subject @ ..] => {
                self.direct_get(stream, &subject.join("."), &reply, &body).await
            }
            _ => {
                // Boxed, so that the frequent requests above need only a small future.
                let attempts = self.call_writer(upstream, &tokens, &reply, &body, has_domain);
                let Some((kind, result)) = Box::pin(attempts).await else {
                    return;
                };
                self.nats.totals.api_requests.fetch_add(1, Relaxed);
                self.nats.totals.api_errors.fetch_add(result.is_err().into(), Relaxed);
                let mut response = result.unwrap_or_else(|error| json!({ "error": error }));
                response["type"] = json!(format!("io.nats.jetstream.api.v1.{kind}_response"));
                self.respond(&reply, HeaderBlock::default(), response.to_string().as_bytes());
            }
        }
    }

    /// Returns the type of the response, and its content.
    pub(super) async fn call(&self, tokens: &[&str], body: &[u8], has_domain: bool) -> (&'static str, ApiResult) {
        if let Err(error) = check_size(body) {
            return ("system", Err(error));
        }
        match *tokens {
            ["INFO"] => {
                let mut info = self.account_info().await;
                if has_domain || self.nats.bus.hello().cluster != super::publish::DEFAULT_DOMAIN {
                    info["domain"] = json!(self.nats.bus.hello().cluster);
                }
                ("account_info", Ok(info))
            }
            ["STREAM", "CREATE", stream] => ("stream_create", self.create_stream(stream, body).await),
            ["STREAM", "UPDATE", stream] => ("stream_update", self.update_stream(stream, body).await),
            ["STREAM", "INFO", stream] => ("stream_info", self.stream_info(stream, body).await),
            ["STREAM", "DELETE", stream] => ("stream_delete", self.delete_stream(stream).await),
            ["STREAM", "PURGE", stream] => ("stream_purge", self.purge_stream(stream, body).await),
            ["STREAM", "NAMES"] => ("stream_names", self.list_streams(body, true, has_domain).await),
            ["STREAM", "LIST"] => ("stream_list", self.list_streams(body, false, has_domain).await),
            ["STREAM", "MSG", "GET", stream] => ("stream_msg_get", self.get_message(stream, body).await),
            ["STREAM", "MSG", "DELETE", stream] => ("stream_msg_delete", self.delete_message(stream, body).await),
            ["CONSUMER", "CREATE", stream, ref rest @ ..]
            | ["CONSUMER", "DURABLE", "CREATE", stream, ref rest @ ..] => {
                ("consumer_create", self.create_consumer(stream, rest, body).await)
            }
            ["CONSUMER", "INFO", stream, name] => ("consumer_info", self.consumer_info(stream, name).await),
            ["CONSUMER", "DELETE", stream, name] => ("consumer_delete", self.delete_consumer(stream, name).await),
            ["CONSUMER", "PAUSE", stream, name] => ("consumer_pause", self.pause_consumer(stream, name, body).await),
            ["CONSUMER", "RESET", stream, name] => ("consumer_reset", self.reset_consumer(stream, name, body).await),
            ["CONSUMER", "UNPIN", stream, name] => ("consumer_unpin", self.unpin_consumer(stream, name, body).await),
            ["CONSUMER", "NAMES", stream] => ("consumer_names", self.list_consumers(stream, body, true).await),
            ["CONSUMER", "LIST", stream] => ("consumer_list", self.list_consumers(stream, body, false).await),
            ["STREAM", "LEADER", "STEPDOWN", stream] => {
                ("stream_leader_stepdown", self.step_down_stream(stream, body).await)
            }
            ["CONSUMER", "LEADER", "STEPDOWN", stream, name] => (
                "consumer_leader_stepdown",
                self.step_down_consumer(stream, name, body).await,
            ),
            ["META", "LEADER", "STEPDOWN"] => ("meta_leader_stepdown", self.step_down_meta(body).await),
            _ => unsupported(tokens),
        }
    }
}

/// Rejects a request, and names the equivalent command if there is one.
fn unsupported(tokens: &[&str]) -> (&'static str, ApiResult) {
    let (kind, advice) = match tokens {
        ["STREAM", "SNAPSHOT", _] => ("stream_snapshot", "; use `mainstem backup run`"),
        ["STREAM", "RESTORE", _] => (
            "stream_restore",
            "; use `mainstem backup restore` or `mainstem import nats`",
        ),
        ["STREAM", "PEER", "REMOVE", _] => ("stream_remove_peer", "; use `mainstem shard move`"),
        ["SERVER", "REMOVE"] => ("meta_server_remove", "; use `mainstem node remove`"),
        _ => ("system", ""),
    };
    let description = format!("$JS.API.{} is not supported{advice}", tokens.join("."));
    (kind, Err(ApiError::bad_request(description)))
}
