//! The monitoring reports of nats-server, with the fields that its tools read. They are served over HTTP and `$SYS`.

mod clients;
mod server;
mod streams;
mod system;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use axum::extract::{self, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use http::{StatusCode, Uri};
use serde_json::{Value, json};

pub(super) use self::clients::Usage;
pub(super) use self::system::{SYSTEM_PREFIX, serve_system_requests};
use super::Nats;
use crate::wire::v1::AccessMode;

/// The account that nats-server uses if none is configured, and its namespace.
const GLOBAL_ACCOUNT: &str = "$G";
const GLOBAL_NAMESPACE: &str = "default";
const DEFAULT_PAGE_SIZE: usize = 1_024;

/// Measurements that are kept between reports. They are updated only on demand.
#[derive(Default)]
pub(super) struct Samples {
    cpu: parking_lot::Mutex<server::CpuSample>,
    summary: streams::SummaryCache,
}

#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(
        "this endpoint is not supported; the endpoints are /varz, /connz, /subsz, /routez, /gatewayz, /leafz, /accountz, \
         /accstatz, /jsz and /healthz"
    )]
    UnknownEndpoint,
    #[error("this value of `{0}` is not supported")]
    Unsupported(&'static str),
    #[error("the monitoring port of a closed cluster does not accept `{0}`")]
    Hidden(&'static str),
}

impl ReportError {
    fn status(&self) -> StatusCode {
        match self {
            Self::UnknownEndpoint => StatusCode::NOT_FOUND,
            Self::Unsupported(_) => StatusCode::BAD_REQUEST,
            Self::Hidden(_) => StatusCode::FORBIDDEN,
        }
    }
}

/// How much a report may reveal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Detail {
    Totals,
    /// Accounts, streams and consumers.
    Names,
    /// Also users and subscriptions. The names of inboxes are secrets in a closed cluster.
    All,
}

struct Query {
    parameters: HashMap<String, String>,
    detail: Detail,
}

impl Query {
    fn text(&self, name: &str) -> Option<&str> {
        self.parameters
            .get(name)
            .map(String::as_str)
            .filter(|text| !text.is_empty())
    }

    fn is_set(&self, name: &str) -> bool {
        self.text(name).is_some_and(|value| !matches!(value, "0" | "false"))
    }

    /// Zero means that the parameter is not set.
    fn number(&self, name: &'static str) -> Result<Option<usize>, ReportError> {
        let text = self.text(name).filter(|text| *text != "0");
        text.map(|text| text.parse().map_err(|_| ReportError::Unsupported(name)))
            .transpose()
    }

    /// Returns the offset and the limit.
    fn page(&self) -> Result<(usize, usize), ReportError> {
        Ok((
            self.number("offset")?.unwrap_or(0),
            self.number("limit")?.unwrap_or(DEFAULT_PAGE_SIZE),
        ))
    }

    /// Returns a filter whose result would reveal users or subscriptions.
    fn private_filter(&self, name: &'static str) -> Result<Option<&str>, ReportError> {
        match self.text(name) {
            Some(_) if self.detail < Detail::All => Err(ReportError::Hidden(name)),
            text => Ok(text),
        }
    }

    /// A report without names covers all namespaces, so that it does not confirm a guessed name.
    fn includes(&self, namespace: &str) -> bool {
        let is_named = |name: &str| name == namespace || name == account_id(namespace);
        self.detail == Detail::Totals || self.text("acc").is_none_or(|names| names.split(',').any(is_named))
    }
}

impl Nats {
    pub fn monitor_routes(self: Arc<Self>) -> Router {
        Router::new().fallback(get(serve_http)).with_state(self)
    }

    async fn report(self: &Arc<Self>, endpoint: &str, query: &Query) -> Result<Value, ReportError> {
        let fields = match endpoint {
            "varz" => server::varz(self).await,
            "routez" => server::routez(self),
            "gatewayz" => server::gatewayz(self),
            "leafz" => json!({ "leafnodes": 0, "leafs": [] }),
            "connz" => clients::connz(self, query)?,
            "subsz" | "subscriptionsz" => clients::subsz(self, query)?,
            "accountz" => clients::accountz(self, query)?,
            "accstatz" => clients::accstatz(self, query),
            "jsz" => streams::jsz(self, query).await?,
            "healthz" => {
                return Ok(match (self.options.unready)() {
                    None => json!({ "status": "ok" }),
                    Some(error) => json!({ "status": "unavailable", "error": error }),
                });
            }
            _ => return Err(ReportError::UnknownEndpoint),
        };
        Ok(merged(
            json!({ "server_id": self.bus.hello().server_id, "now": timestamp(SystemTime::now()) }),
            fields,
        ))
    }
}

fn status_of(report: &Value) -> StatusCode {
    if report["status"] == "unavailable" {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    }
}

async fn serve_http(
    State(nats): State<Arc<Nats>>,
    uri: Uri,
    extract::Query(parameters): extract::Query<HashMap<String, String>>,
) -> Response {
    // The port has no authentication.
    let detail = if nats.service.access_mode() != AccessMode::Closed {
        Detail::All
    } else if nats.options.monitor_details {
        Detail::Names
    } else {
        Detail::Totals
    };
    match nats
        .report(uri.path().trim_matches('/'), &Query { parameters, detail })
        .await
    {
        Ok(report) => (status_of(&report), Json(report)).into_response(),
        Err(error) => (error.status(), format!("{error}\n")).into_response(),
    }
}

pub(super) fn account_id(namespace: &str) -> &str {
    if namespace == GLOBAL_NAMESPACE {
        GLOBAL_ACCOUNT
    } else {
        namespace
    }
}

fn merged(mut object: Value, more: Value) -> Value {
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
    object
}

pub(super) fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_micros(time).to_string()
}

fn age(time: SystemTime) -> String {
    let seconds = time.elapsed().unwrap_or_default().as_secs();
    let units = [
        (seconds / 86_400, 'd'),
        (seconds / 3_600 % 24, 'h'),
        (seconds / 60 % 60, 'm'),
        (seconds % 60, 's'),
    ];
    units
        .into_iter()
        .skip_while(|(count, unit)| *count == 0 && *unit != 's')
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect()
}
