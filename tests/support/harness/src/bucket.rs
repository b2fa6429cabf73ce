//! An S3 bucket in memory, with injected latency and faults.
//!
//! The simulation cannot run another process, and in a benchmark, a real store would compete with the nodes for their
//! disk and processors. `tests/external/backup` uses real servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use axum::extract::{DefaultBodyLimit, Query};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use bytes::Bytes;
use tokio::net::TcpListener;

pub const LOCATION: &str = "s3://bucket";

/// The failure of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The request fails without an effect.
    Rejected,
    /// The request takes effect, and then fails.
    LostResponse,
    /// A new object is stored with a flipped bit.
    Corrupted,
}

/// The content and modification time of each object, by key.
pub type Objects = BTreeMap<String, (Bytes, SystemTime)>;

#[derive(Clone, Default)]
pub struct Bucket(Arc<Mutex<Objects>>);

/// Returns the variables with which a node uses the bucket at `address`.
pub fn environment(address: SocketAddr) -> Vec<(&'static str, String)> {
    let fixed = [
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_ALLOW_HTTP", "true"),
        // This is the default with TLS.
        ("AWS_UNSIGNED_PAYLOAD", "true"),
        ("NO_PROXY", "127.0.0.0/8"),
    ];
    let endpoints = ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"].map(|name| (name, format!("http://{address}")));
    fixed
        .map(|(name, value)| (name, value.to_owned()))
        .into_iter()
        .chain(endpoints)
        .collect()
}

impl Bucket {
    pub fn objects(&self) -> MutexGuard<'_, Objects> {
        self.0.lock().unwrap()
    }

    /// Serves requests forever. `plan` gets the method and key of each request, and returns its delay and its fault.
    pub async fn serve(
        self,
        listener: TcpListener,
        plan: impl Fn(&Method, &str) -> (Duration, Option<Fault>) + Clone + Send + Sync + 'static,
    ) {
        let handler = move |request: Parts, body: Bytes| async move {
            let key = request
                .uri
                .path()
                .strip_prefix("/bucket/")
                .unwrap_or_default()
                .to_owned();
            let (delay, fault) = plan(&request.method, &key);
            // A delayed request takes effect even if its sender has timed out.
            let task = tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                (fault != Some(Fault::Rejected)).then(|| self.execute(&request, key, body, fault))
            });
            let response = task.await.ok().flatten().filter(|_| fault != Some(Fault::LostResponse));
            response.ok_or(StatusCode::SERVICE_UNAVAILABLE)
        };
        let router = axum::Router::new().fallback(handler).layer(DefaultBodyLimit::disable());
        let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
        axum::serve(listener, router).await.unwrap();
    }

    fn execute(&self, request: &Parts, key: String, mut body: Bytes, fault: Option<Fault>) -> Response {
        let mut objects = self.objects();
        match request.method {
            Method::PUT => {
                if fault == Some(Fault::Corrupted) && !body.is_empty() && !objects.contains_key(&key) {
                    body = [&[body[0] ^ 1], &body[1..]].concat().into();
                }
                objects.insert(key, (body, SystemTime::now()));
                [(header::ETAG, "\"1\"")].into_response()
            }
            Method::DELETE => {
                objects.remove(&key);
                StatusCode::NO_CONTENT.into_response()
            }
            _ if key.is_empty() => list(&objects, request).into_response(),
            _ => objects
                .get(&key)
                .map(|(content, _)| read(content, request))
                .ok_or(StatusCode::NOT_FOUND)
                .into_response(),
        }
    }
}

fn list(objects: &Objects, request: &Parts) -> String {
    let query = Query::<BTreeMap<String, String>>::try_from_uri(&request.uri).unwrap();
    let mut text = "<ListBucketResult>".to_owned();
    let (prefix, after) = (&query["prefix"], query.get("start-after"));
    let mut folders = BTreeSet::new();
    for (key, (content, time)) in objects
        .iter()
        .filter(|(key, _)| key.starts_with(prefix) && Some(*key) > after)
    {
        if let Some(end) = query
            .get("delimiter")
            .and_then(|delimiter| key[prefix.len()..].find(delimiter))
        {
            folders.insert(&key[..=prefix.len() + end]);
            continue;
        }
        let (size, time) = (content.len(), humantime::format_rfc3339_seconds(*time));
        text += &format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>");
    }
    for folder in folders {
        text += &format!("<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>");
    }
    text + "</ListBucketResult>"
}

fn read(content: &Bytes, request: &Parts) -> Response {
    let Some(range) = request.headers.get(header::RANGE) else {
        return content.clone().into_response();
    };
    let (first, last) = range
        .to_str()
        .unwrap()
        .trim_start_matches("bytes=")
        .split_once('-')
        .unwrap();
    let [first, last] = [first, last].map(|text| text.parse::<usize>().unwrap());
    if first >= content.len() {
        return StatusCode::RANGE_NOT_SATISFIABLE.into_response();
    }
    let last = last.min(content.len() - 1);
    let headers = [(header::CONTENT_RANGE, format!("bytes {first}-{last}/{}", content.len()))];
    (StatusCode::PARTIAL_CONTENT, headers, content.slice(first..=last)).into_response()
}
