//! Reads a JetStream account. It creates no consumer, because that would affect work queues and interest streams.

use std::ops::Range;
use std::path::PathBuf;

use async_nats::{ConnectOptions, ServerAddr};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::proto::NatsMessage;
use mainstem_protocol::text;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Error;

/// With messages of 1 MiB, more requests would exceed the source's limit for slow consumers.
const CONCURRENT_REQUESTS: usize = 32;
const NO_MESSAGE: u64 = 10037;
const NO_STREAM: u64 = 10059;

/// The files with which to authenticate a connection to NATS.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SourceOptions {
    /// Credentials of a NATS user.
    pub credentials: Option<PathBuf>,
    /// The nkey seed of a NATS user.
    pub nkey: Option<PathBuf>,
    /// The CA that signs the server's certificate (PEM).
    pub ca: Option<PathBuf>,
    /// A client certificate and its private key (PEM).
    pub identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Deserialize)]
pub(super) struct StreamInfo {
    pub config: Value,
    pub created: String,
    pub state: StreamState,
    #[serde(default)]
    pub sources: Value,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) struct StreamState {
    pub messages: u64,
    pub first_seq: u64,
    pub last_seq: u64,
}

#[derive(Deserialize)]
struct StoredMessage {
    seq: u64,
    time: String,
    subject: String,
    hdrs: Option<String>,
    data: Option<String>,
}

fn source_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Source(error.into())
}

fn decode<T: DeserializeOwned>(value: Value) -> Result<T, Error> {
    serde_json::from_value(value).map_err(source_error)
}

/// A connection to a JetStream account.
#[non_exhaustive]
pub struct Source(async_nats::Client);

impl Source {
    /// Connects to `url`, which can have `USER:PASSWORD@` or `TOKEN@` before the host.
    pub async fn connect(url: &str, files: &SourceOptions) -> Result<Self, Error> {
        let address: ServerAddr = url.parse().map_err(Error::InvalidUrl)?;
        let read = |path: &PathBuf| text::read(path).map_err(|error| Error::File(path.clone(), error));
        let unescape = |text| {
            percent_encoding::percent_decode_str(text)
                .decode_utf8_lossy()
                .into_owned()
        };
        let mut options = match (address.username().map(unescape), address.password().map(unescape)) {
            (Some(user), Some(password)) => ConnectOptions::with_user_and_password(user, password),
            (Some(token), None) => ConnectOptions::with_token(token),
            (None, _) => ConnectOptions::new(),
        };
        if let Some(path) = &files.credentials {
            options = options.credentials(&read(path)?).map_err(Error::InvalidCredentials)?;
        }
        if let Some(path) = &files.nkey {
            options = options.nkey(read(path)?.trim().to_owned());
        }
        if files.ca.is_some() || files.identity.is_some() {
            let config = crate::tls::config(files.ca.as_deref(), files.identity.as_ref());
            let config = config.map_err(|(path, error)| Error::File(path, error))?;
            options = options.tls_client_config(config).require_tls(true);
        }
        Ok(Self(
            options
                .name("mainstem import")
                .connect(address.clone())
                .await
                .map_err(source_error)?,
        ))
    }

    /// Fails on any error except a missing message.
    async fn request(&self, call: &str, body: Value) -> Result<Value, Error> {
        self.request_subject(format!("$JS.API.{call}"), body, NO_MESSAGE).await
    }

    /// Returns the last sequence of a stream, or `None` if it does not exist. `domain` is empty for the connection's own.
    pub(super) async fn last_sequence(&self, domain: &str, name: &str) -> Result<Option<u64>, Error> {
        let dot = if domain.is_empty() { "" } else { "." };
        let info = self
            .request_subject(format!("$JS.{domain}{dot}API.STREAM.INFO.{name}"), json!({}), NO_STREAM)
            .await?;
        Ok(info["state"]["last_seq"].as_u64())
    }

    async fn request_subject(&self, subject: String, body: Value, expected_error: u64) -> Result<Value, Error> {
        let response = self.0.request(subject.clone(), body.to_string().into()).await;
        let response = response.map_err(|error| source_error(format!("{subject}: {error}")))?;
        let response: Value = serde_json::from_slice(&response.payload).map_err(source_error)?;
        match response.get("error") {
            Some(error) if error["err_code"] != expected_error => {
                Err(source_error(error["description"].as_str().unwrap_or_default()))
            }
            Some(_) | None => Ok(response),
        }
    }

    async fn names(&self, call: &str, field: &str) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        loop {
            let mut response = self.request(call, json!({ "offset": names.len() })).await?;
            let page = decode::<Option<Vec<String>>>(response[field].take())?.unwrap_or_default();
            if page.is_empty() {
                return Ok(names);
            }
            names.extend(page);
            if Some(names.len() as u64) >= response["total"].as_u64() {
                return Ok(names);
            }
        }
    }

    pub async fn stream_names(&self) -> Result<Vec<String>, Error> {
        self.names("STREAM.NAMES", "streams").await
    }

    pub(super) async fn stream(&self, name: &str) -> Result<StreamInfo, Error> {
        decode(self.request(&format!("STREAM.INFO.{name}"), json!({})).await?)
    }

    /// Returns the infos of the consumers that are durable or have acks. Clients recreate the others, such as watches.
    pub(super) async fn consumers(&self, stream: &str) -> Result<Vec<Value>, Error> {
        let (mut infos, mut offset) = (Vec::new(), 0);
        loop {
            let mut response = self
                .request(&format!("CONSUMER.LIST.{stream}"), json!({ "offset": offset }))
                .await?;
            if let Some(missing) = response["missing"].as_array().and_then(|names| names.first()) {
                return Err(source_error(format!("consumer {missing} is offline")));
            }
            let page = decode::<Option<Vec<Value>>>(response["consumers"].take())?.unwrap_or_default();
            let has_state =
                |info: &&Value| info["config"]["durable_name"].is_string() || info["config"]["ack_policy"] != "none";
            infos.extend(page.iter().filter(has_state).cloned());
            offset += page.len() as u64;
            if page.is_empty() || Some(offset) >= response["total"].as_u64() {
                return Ok(infos);
            }
        }
    }

    async fn message(&self, stream: &str, selector: Value) -> Result<Option<NatsMessage>, Error> {
        let mut response = self.request(&format!("STREAM.MSG.GET.{stream}"), selector).await?;
        if response["error"].is_object() {
            return Ok(None);
        }
        let stored: StoredMessage = decode(response["message"].take())?;
        let bytes = |text: Option<String>| {
            STANDARD
                .decode(text.unwrap_or_default())
                .map(Into::into)
                .map_err(source_error)
        };
        Ok(Some(NatsMessage {
            sequence: stored.seq,
            time: stored.time,
            subject: stored.subject,
            headers: bytes(stored.hdrs)?,
            payload: bytes(stored.data)?,
        }))
    }

    /// Returns the first message at or after a sequence.
    pub(super) async fn next_message(&self, stream: &str, sequence: u64) -> Result<Option<NatsMessage>, Error> {
        self.message(stream, json!({ "seq": sequence, "next_by_subj": ">" }))
            .await
    }

    pub(super) async fn messages(&self, stream: &str, range: Range<u64>) -> Result<Vec<NatsMessage>, Error> {
        let requests = stream::iter(range).map(|sequence| self.message(stream, json!({ "seq": sequence })));
        let found: Vec<_> = requests.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }
}
