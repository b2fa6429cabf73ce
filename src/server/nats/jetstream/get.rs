//! Reads without a consumer. All forms are linearizable within this cluster.

mod batch;

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;

use super::api::{Account, check_size};
use super::error::{ApiError, ApiResult};
use super::json::{Unknown, format_time, parse, parse_time, reject_unknown};
use crate::headers::{self, HeaderBlock};
use crate::service::{StreamView, require_one_shard};
use crate::wire::v1::{self, get_request::By};

#[derive(Default, Deserialize)]
#[serde(default)]
struct GetRequest {
    seq: u64,
    last_by_subj: Option<String>,
    next_by_subj: Option<String>,
    start_time: Option<String>,
    no_hdr: bool,
    batch: u64,
    max_bytes: usize,
    multi_last: Vec<String>,
    up_to_seq: u64,
    up_to_time: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

impl GetRequest {
    fn parse(body: &[u8]) -> ApiResult<Self> {
        check_size(body)?;
        let request: Self = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        let (has_filters, has_time) = (!request.multi_last.is_empty(), request.start_time.is_some());
        if (request.seq > 0 && has_time)
            || (request.last_by_subj.is_some() && (has_time || request.is_batched()))
            || (request.next_by_subj.is_some() && has_filters)
            || (request.up_to_seq > 0 && request.up_to_time.is_some())
        {
            return Err(ApiError::bad_request("Bad Request"));
        }
        if !has_filters && (request.up_to_seq > 0 || request.up_to_time.is_some()) {
            return Err(ApiError::bad_request("up_to_seq and up_to_time require multi_last"));
        }
        if has_filters && has_time {
            return Err(ApiError::bad_request("start_time cannot be combined with multi_last"));
        }
        Ok(request)
    }

    fn is_batched(&self) -> bool {
        self.batch > 0 || !self.multi_last.is_empty()
    }
}

/// Returns `true` if a direct get can have several responses.
pub(super) fn is_batched(body: &[u8]) -> bool {
    GetRequest::parse(body).is_ok_and(|request| request.is_batched())
}

fn direct_response<'a>(
    account: &Account<'_>,
    stream: &StreamView,
    stored: &'a v1::StoredMessage,
) -> (HeaderBlock, Cow<'a, [u8]>) {
    let (headers, payload) = headers::render(&stream.spec, stored);
    let headers = headers
        .with("Nats-Stream", &stream.spec.name)
        .with("Nats-Subject", subject_of(stored))
        .with_number("Nats-Sequence", stored.sequence)
        .with("Nats-Time-Stamp", format_time(stored.append_time_us));
    if account.service().read.may_be_stale(stream) {
        (headers.with("Mainstem-Stale", "true"), payload)
    } else {
        (headers, payload)
    }
}

fn subject_of(stored: &v1::StoredMessage) -> &str {
    stored.message.as_ref().map_or("", |message| message.subject.as_str())
}

impl Account<'_> {
    async fn read(&self, stream: &str, by: By) -> ApiResult<v1::StoredMessage> {
        let request = v1::GetRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            by: Some(by),
            ..Default::default()
        };
        let context = self.context().on_local_copy();
        let (response, _memory) = self.service().read.get(&context, request).await?;
        response.message.ok_or_else(ApiError::no_message)
    }

    async fn find(&self, stream: &StreamView, request: GetRequest) -> ApiResult<v1::StoredMessage> {
        require_one_shard(stream)?;
        let stream = &stream.spec.name;
        let mut sequence = request.seq;
        if let (Some(time), 0) = (&request.start_time, sequence) {
            let time_us = parse_time("start_time", time)?;
            sequence = self
                .read(stream, By::FirstAtTime(v1::GetFirstAtTime { shard: 0, time_us }))
                .await?
                .sequence;
        }
        let by = match (sequence, request.last_by_subj, request.next_by_subj) {
            (0, Some(subject), None) => By::LastBySubject(v1::GetLastBySubject { subject }),
            (_, None, Some(subject)) => By::NextBySubject(v1::GetNextBySubject {
                shard: 0,
                sequence: sequence.max(1),
                subject,
            }),
            (1.., None, None) => By::Sequence(v1::GetBySequence { shard: 0, sequence }),
            (0, None, None) => return Err(ApiError::bad_request("Empty Request")),
            (_, Some(_), _) => return Err(ApiError::bad_request("Bad Request")),
        };
        self.read(stream, by).await
    }

    pub(super) async fn get_message(&self, stream: &str, body: &[u8]) -> ApiResult {
        let request = GetRequest::parse(body)?;
        if request.is_batched() || request.max_bytes > 0 {
            return Err(ApiError::bad_request(
                "batch, max_bytes and multi_last require a direct get",
            ));
        }
        let (stream, omits_headers) = (self.stream(stream).await?, request.no_hdr);
        let stored = self.find(&stream, request).await?;
        let (headers, payload) = headers::render(&stream.spec, &stored);
        let headers = if omits_headers { Vec::new() } else { headers.finish() };
        let time = format_time(stored.append_time_us);
        let mut fields = json!({ "subject": subject_of(&stored), "seq": stored.sequence, "time": time });
        for (name, bytes) in [("hdrs", &headers[..]), ("data", &payload[..])] {
            if !bytes.is_empty() {
                fields[name] = json!(STANDARD.encode(bytes));
            }
        }
        let mut response = json!({ "message": fields });
        if self.service().read.may_be_stale(&stream) {
            response["stale"] = true.into();
        }
        Ok(response)
    }

    /// Handles `DIRECT.GET`. `subject` is the rest of the request's subject, which may be empty.
    pub(super) async fn direct_get(&self, stream: &str, subject: &str, reply: &str, body: &[u8]) {
        if !reply.is_empty()
            && let Err(error) = self.send_direct(stream, subject, reply, body).await
        {
            let status = match error.code {
                _ if error.err_code == ApiError::no_message().err_code => "404 Message Not Found".to_owned(),
                // A missing or unavailable stream must not look like a missing key.
                404 | 503 => "503".to_owned(),
                400 => format!("408 {error}"),
                code => format!("{code} {error}"),
            };
            self.respond(reply, HeaderBlock::status(&status), &[]);
        }
    }

    async fn send_direct(&self, stream: &str, subject: &str, reply: &str, body: &[u8]) -> ApiResult<()> {
        let mut request = GetRequest::parse(body)?;
        if !subject.is_empty() {
            if request.is_batched() {
                return Err(ApiError::bad_request("Bad Request"));
            }
            request.last_by_subj = Some(subject.to_owned());
        }
        let (stream, omits_headers) = (self.stream(stream).await?, request.no_hdr);
        if request.is_batched() {
            return Box::pin(batch::send(*self, &stream, reply, &request)).await;
        }
        let stored = self.find(&stream, request).await?;
        let (headers, payload) = direct_response(self, &stream, &stored);
        let headers = if omits_headers { HeaderBlock::default() } else { headers };
        self.respond(reply, headers, &payload);
        Ok(())
    }
}
