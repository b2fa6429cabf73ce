//! Reads of single messages. Both forms are linearizable.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;

use super::api::{Account, check_size};
use super::error::{ApiError, ApiResult};
use super::json::{Unknown, format_time, parse, parse_time, reject_unknown};
use crate::nats::headers::HeaderBlock;
use crate::service::require_one_shard;
use crate::wire::v1::{self, get_request::By};

#[derive(Default, Deserialize)]
#[serde(default)]
struct GetRequest {
    seq: u64,
    last_by_subj: Option<String>,
    next_by_subj: Option<String>,
    start_time: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

impl Account<'_> {
    async fn read(&self, stream: &str, by: By) -> ApiResult<v1::StoredMessage> {
        let request = v1::GetRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            by: Some(by),
            ..Default::default()
        };
        let (response, _memory) = self.service().read.get(self.context(), request).await?;
        response.message.ok_or_else(ApiError::no_message)
    }

    async fn find(&self, stream: &str, request: GetRequest) -> ApiResult<v1::StoredMessage> {
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        require_one_shard(&*self.stream(stream).await?)?;
        let mut sequence = request.seq;
        if let (Some(time), 0) = (&request.start_time, sequence) {
            let time_us = parse_time("start_time", time)?;
            sequence = self
                .read(stream, By::FirstAtTime(v1::GetFirstAtTime { shard: 0, time_us }))
                .await?
                .sequence;
        }
        let by = match (sequence, request.last_by_subj, request.next_by_subj) {
            _ if request.seq > 0 && request.start_time.is_some() => return Err(ApiError::bad_request("Bad Request")),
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
        let stored = self.find(stream, parse(body)?).await?;
        let message = stored.message.unwrap_or_default();
        let mut fields =
            json!({ "subject": message.subject, "seq": stored.sequence, "time": format_time(stored.append_time_us) });
        for (name, bytes) in [
            ("hdrs", &HeaderBlock::of(&message).finish()[..]),
            ("data", &message.payload),
        ] {
            if !bytes.is_empty() {
                fields[name] = json!(STANDARD.encode(bytes));
            }
        }
        Ok(json!({ "message": fields }))
    }

    /// Handles `DIRECT.GET`. `subject` is the rest of the request's subject, which may be empty.
    pub(super) async fn direct_get(&self, stream: &str, subject: &str, reply: &str, body: &[u8]) {
        let find = async {
            check_size(body)?;
            let mut request: GetRequest = parse(body)?;
            if !subject.is_empty() {
                request.last_by_subj = Some(subject.to_owned());
            }
            self.find(stream, request).await
        };
        match find.await {
            Ok(stored) => {
                let message = stored.message.unwrap_or_default();
                let headers = HeaderBlock::of(&message)
                    .with("Nats-Stream", stream)
                    .with("Nats-Subject", &message.subject)
                    .with_number("Nats-Sequence", stored.sequence)
                    .with("Nats-Time-Stamp", format_time(stored.append_time_us));
                self.respond(reply, headers, &message.payload);
            }
            Err(error) => {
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
    }
}
