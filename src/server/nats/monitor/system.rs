//! The monitoring requests on `$SYS.REQ`.
//!
//! The client's node checks the permission, and sends the request to every node. The responses return to that node, which
//! writes them to the requesting connection only.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use super::{Detail, Query, account_id, merged, server, status_of, timestamp};
use crate::bus::{Message, NODE_NAMESPACE, Publisher};
use crate::client::{Client, Rejection};
use crate::service::Permission;
use crate::{Nats, VERSION};

pub(crate) const SYSTEM_PREFIX: &str = "$SYS.REQ.";
const NODE_SUBJECT: &str = "system";
const REQUEST_BYTES_MAX: usize = 16 << 10;
const RESPONSE_BYTES_MAX: usize = 8 << 20;
const CONCURRENT_REPORTS_MAX: usize = 8;
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const SERVER_ENDPOINTS: [&str; 11] = [
    "STATSZ", "IDZ", "VARZ", "CONNZ", "SUBSZ", "ROUTEZ", "GATEWAYZ", "LEAFZ", "ACCOUNTZ", "JSZ", "HEALTHZ",
];

#[derive(Serialize, Deserialize)]
struct Request {
    endpoint: String,
    parameters: HashMap<String, String>,
    /// The client's ID and its reply subject, separated by a space.
    requester: String,
}

/// Converts an option of a request to the equivalent HTTP parameter.
fn to_parameter((name, value): (String, Value)) -> (String, String) {
    let name = match name.as_str() {
        "account" => "acc",
        "accounts" if value.is_array() => "acc",
        "consumer" => "consumers",
        "subscriptions" => "subs",
        "include_unused" => "unused",
        "stream_leader_only" => "stream-leader-only",
        name => name,
    };
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        Value::Array(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    };
    (name.to_owned(), text)
}

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{SYSTEM_PREFIX}{0} is not supported")]
    Unsupported(String),
    #[error("the request must be a JSON object of at most {REQUEST_BYTES_MAX} bytes")]
    Malformed,
}

impl Request {
    fn parse(client: &Client, call: &str, message: &Message<'_>) -> Result<Self, RequestError> {
        let (endpoint, selector, target) = match call.split('.').collect::<Vec<_>>()[..] {
            ["SERVER", "PING"] => ("STATSZ", "server_id", "PING"),
            ["SERVER", id, endpoint] if SERVER_ENDPOINTS.contains(&endpoint) => (endpoint, "server_id", id),
            ["ACCOUNT", "PING", "CONNZ"] => ("CONNZ", "acc", message.namespace),
            ["ACCOUNT", "PING", "STATZ"] => ("ACCSTATZ", "acc", message.namespace),
            ["ACCOUNT", name, "STATZ"] => ("ACCSTATZ", "acc", name),
            ["ACCOUNT", name, endpoint @ ("CONNZ" | "SUBSZ" | "LEAFZ")] => (endpoint, "acc", name),
            _ => return Err(RequestError::Unsupported(call.to_owned())),
        };
        let options: Option<Map<String, Value>> = match message.payload.trim_ascii() {
            [] => None,
            body if body.len() > REQUEST_BYTES_MAX => return Err(RequestError::Malformed),
            body => serde_json::from_slice(body).map_err(|_| RequestError::Malformed)?,
        };
        let mut parameters: HashMap<_, _> = options.into_iter().flatten().map(to_parameter).collect();
        parameters.retain(|_, value| !value.is_empty());
        parameters
            .entry(selector.to_owned())
            .or_insert_with(|| target.to_owned());
        Ok(Self {
            endpoint: endpoint.to_ascii_lowercase(),
            parameters,
            requester: format!("{} {}", client.id, message.reply),
        })
    }
}

fn error_fields(status: StatusCode, description: impl ToString) -> Value {
    json!({ "error": { "code": status.as_u16(), "description": description.to_string() } })
}

impl Nats {
    /// Returns the description of this node that responses and trace events contain.
    pub(crate) fn server_info(&self) -> Value {
        let node = self.bus.hello();
        json!({
            "name": node.name,
            "host": node.nats_address.rsplit_once(':').map_or("", |(host, _)| host),
            "id": node.server_id,
            "cluster": node.cluster,
            "domain": node.cluster,
            "ver": VERSION,
            "tags": self.options.tags,
            "jetstream": true,
            "flags": 1,
            "seq": self.totals.system_messages.fetch_add(1, Relaxed) + 1,
            "time": timestamp(SystemTime::now()),
        })
    }

    fn system_response(&self, fields: Value) -> String {
        merged(json!({ "server": self.server_info() }), fields).to_string()
    }

    fn system_inbox(&self) -> String {
        format!("{NODE_SUBJECT}.{}", self.bus.hello().server_id)
    }

    fn send_system_message(&self, subject: &str, reply: &str, payload: &str) {
        let message = Message {
            namespace: NODE_NAMESPACE,
            subject,
            reply,
            payload: payload.as_bytes(),
            ..Message::default()
        };
        self.bus.publish_in_cluster(&message, &mut Publisher::default());
    }

    /// Handles a client's request. `call` is its subject without [`SYSTEM_PREFIX`].
    pub(crate) fn system_request(&self, client: &Client, call: &str, message: &Message<'_>) -> Result<(), Rejection> {
        let context = &client.access.context;
        let respond = |fields| client.respond_privately(message.reply, self.system_response(fields).as_bytes());
        if call == "USER.INFO" {
            let (user, name) = (context.user(), message.namespace);
            respond(json!({ "data": { "user": user, "account": account_id(name), "account_name": name } }));
        } else if context.require(Permission::Admin).is_err() {
            return Err(Rejection::PublishDenied(message.subject.to_owned()));
        } else if !message.reply.is_empty() {
            match Request::parse(client, call, message) {
                Ok(request) => {
                    self.send_system_message(NODE_SUBJECT, &self.system_inbox(), &json!(request).to_string())
                }
                Err(error) => respond(error_fields(StatusCode::BAD_REQUEST, error)),
            }
        }
        Ok(())
    }

    fn is_selected(&self, query: &Query) -> bool {
        let node = self.bus.hello();
        let matches = |name: &str, own: &str| {
            query
                .text(name)
                .is_none_or(|text| own == text || (!query.is_set("exact_match") && own.contains(text)))
        };
        let has_tag = |tag: &str| self.options.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        query
            .text("server_id")
            .is_none_or(|id| id == "PING" || id == node.server_id)
            && matches("server_name", &node.name)
            && matches("cluster", &node.cluster)
            && matches("domain", &node.cluster)
            && matches("host", node.nats_address.rsplit_once(':').map_or("", |(host, _)| host))
            && query.text("tags").is_none_or(|tags| tags.split(',').all(has_tag))
    }

    /// Returns `None` if the request is meant for other nodes.
    async fn system_report(self: &Arc<Self>, endpoint: &str, query: &Query) -> Option<Value> {
        if !self.is_selected(query) {
            return None;
        }
        if endpoint == "idz" {
            return Some(self.server_info());
        }
        if endpoint == "statsz" {
            let stats = server::statsz(self).await;
            return Some(json!({ "statsz": stats }));
        }
        let mut data = match self.report(endpoint, query).await {
            Ok(data) => data,
            Err(error) => return Some(error_fields(error.status(), error)),
        };
        if endpoint == "healthz" {
            data["status_code"] = json!(status_of(&data).as_u16());
        }
        let is_leader = data["meta_cluster"]["leader"] == self.bus.hello().name;
        (is_leader || !query.is_set("leader_only")).then(|| json!({ "data": data }))
    }

    async fn answer_system_request(self: Arc<Self>, inbox: String, payload: Vec<u8>) -> Option<()> {
        let request: Request = serde_json::from_slice(&payload).ok()?;
        let query = Query {
            parameters: request.parameters,
            detail: Detail::All,
        };
        let mut response = match timeout(REPORT_TIMEOUT, self.system_report(&request.endpoint, &query)).await {
            Ok(fields) => self.system_response(fields?),
            Err(_) => self.system_response(error_fields(StatusCode::SERVICE_UNAVAILABLE, "the report timed out")),
        };
        if response.len() > RESPONSE_BYTES_MAX {
            let why = format!("the report exceeds {RESPONSE_BYTES_MAX} bytes; set a limit, or use the monitoring port");
            response = self.system_response(error_fields(StatusCode::PAYLOAD_TOO_LARGE, why));
        }
        self.send_system_message(&inbox, &request.requester, &response);
        Some(())
    }

    fn deliver_system_response(&self, requester: &str, payload: &[u8]) -> Option<()> {
        let (id, reply) = requester.split_once(' ')?;
        let client = self.clients.lock().get(&id.parse::<u64>().ok()?)?.clone();
        client.respond_privately(reply, payload);
        Some(())
    }
}

pub(crate) async fn serve_system_requests(nats: Arc<Nats>) {
    let (_requests, mut requests) = nats.subscribe_node(NODE_SUBJECT);
    let (_responses, mut responses) = nats.subscribe_node(&nats.system_inbox());
    let mut reports = FuturesUnordered::new();
    loop {
        // Responses are large, so they take priority.
        tokio::select! {
            biased;
            Some(response) = responses.recv() => {
                nats.deliver_system_response(&response.reply, &response.payload);
            }
            Some(_) = reports.next() => {}
            Some(request) = requests.recv(), if reports.len() < CONCURRENT_REPORTS_MAX => {
                reports.push(nats.clone().answer_system_request(request.reply, request.payload));
            }
            else => return,
        }
    }
}
