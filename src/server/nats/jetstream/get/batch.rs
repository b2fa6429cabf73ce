//! Direct gets that return several messages, followed by an end-of-batch status.
//!
//! A batch ends after 64 MiB or 10 s. `Nats-Num-Pending` can be too high, but is exact at 0. `multi_last` returns the
//! newer value of a key that is replaced during the request. `up_to_seq` and `up_to_time` require `multi_last`, which
//! rejects `start_time`.

use std::collections::VecDeque;
use std::time::Duration;

use super::{GetRequest, direct_response, subject_of};
use crate::base::reason;
use crate::bus::{Message, Publisher, yield_after};
use crate::headers::HeaderBlock;
use crate::jetstream::api::Account;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::parse_time;
use crate::service::StreamView;
use crate::wire::v1::{self, get_by::By, get_result, start_position::At};

/// A batch ends early at this size or after this time. Its status has the number of remaining messages.
const BYTES_MAX: usize = 64 << 20;
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
const SUBJECTS_MAX: usize = 1_024;
/// Number of last messages that are read together.
const PAGE_MESSAGES: usize = 64;

pub(super) async fn send(
    account: Account<'_>,
    stream: &StreamView,
    reply: &str,
    request: &GetRequest,
) -> ApiResult<()> {
    let mut batch = Batch {
        account,
        stream,
        reply,
        request,
        publisher: Publisher::default(),
        messages_left: if request.batch == 0 { u64::MAX } else { request.batch },
        bytes_left: if request.max_bytes == 0 {
            BYTES_MAX
        } else {
            request.max_bytes.min(BYTES_MAX)
        },
        pending: 0,
        last: 0,
        up_to: None,
    };
    let sent = if request.multi_last.is_empty() {
        tokio::time::timeout(BATCH_TIMEOUT, batch.send_range()).await
    } else {
        tokio::time::timeout(BATCH_TIMEOUT, batch.send_last()).await
    };
    let end = batch.with_progress(HeaderBlock::status("204 EOB"));
    let status = match (sent, batch.last, batch.up_to) {
        (Ok(Err(error)), ..) => return Err(error),
        (Err(_), 0, _) => HeaderBlock::status("408 Request Timeout"),
        (_, _, Some(up_to)) => end.with_number("Nats-UpTo-Sequence", up_to),
        (_, 0, None) if request.multi_last.is_empty() => return Err(ApiError::no_message()),
        (_, 0, None) => HeaderBlock::status("404 No Results"),
        (_, _, None) => end,
    };
    account.respond(reply, status, &[]);
    Ok(())
}

struct Batch<'a> {
    account: Account<'a>,
    stream: &'a StreamView,
    reply: &'a str,
    request: &'a GetRequest,
    publisher: Publisher,
    messages_left: u64,
    bytes_left: usize,
    /// The number of matching messages after the last one sent, and that message's sequence.
    pending: u64,
    last: u64,
    /// The sequence of the snapshot, if `multi_last` has results.
    up_to: Option<u64>,
}

impl Batch<'_> {
    fn is_full(&self) -> bool {
        self.messages_left == 0 || self.bytes_left == 0
    }

    fn with_progress(&self, headers: HeaderBlock) -> HeaderBlock {
        headers
            .with_number("Nats-Num-Pending", self.pending)
            .with_number("Nats-Last-Sequence", self.last)
    }

    /// Sends a message, and returns its size.
    fn deliver(&mut self, stored: &v1::StoredMessage) -> usize {
        let (headers, payload) = direct_response(&self.account, self.stream, stored);
        let headers = if self.request.no_hdr {
            Vec::new()
        } else {
            self.with_progress(headers).finish()
        };
        let message = Message {
            namespace: &self.account.access.namespace,
            subject: self.reply,
            headers: &headers,
            payload: &payload,
            ..Message::response_for(self.account.context().user())
        };
        let receivers = self.account.nats.bus.publish_in_cluster(&message, &mut self.publisher);
        let own_headers = stored.message.as_ref().map(HeaderBlock::of).unwrap_or_default();
        let size = subject_of(stored).len() + own_headers.finish().len() + payload.len();
        self.messages_left = if receivers == 0 { 0 } else { self.messages_left - 1 };
        (self.bytes_left, self.last) = (self.bytes_left.saturating_sub(size), stored.sequence);
        size
    }

    async fn send_range(&mut self) -> ApiResult<()> {
        let (account, request) = (self.account, self.request);
        let start = match (&request.start_time, request.seq, &request.next_by_subj) {
            (Some(time), ..) => At::TimeUs(parse_time("start_time", time)?),
            (None, 0, None) => return Err(ApiError::bad_request("Empty Request")),
            (None, sequence, _) => At::Sequence(sequence.max(1)),
        };
        let spec = v1::ConsumerSpec {
            namespace: account.namespace(),
            stream: self.stream.spec.name.clone(),
            filters: request.next_by_subj.iter().cloned().collect(),
            start: Some(v1::StartPosition { at: Some(start) }),
            ..Default::default()
        };
        let mut reader = account
            .service()
            .read
            .open_ordered(account.context().clone(), &spec)
            .await?;
        while !self.is_full() && reader.remaining() > 0 {
            if self.publisher.is_congested() {
                reader.drop_read_ahead();
                self.publisher.drained().await;
            }
            if reader.peek().is_none() {
                reader.fill().await?;
            }
            self.pending = reader.remaining().saturating_sub(1);
            let Some(stored) = reader.peek().and_then(|next| next.message.as_ref()) else {
                break;
            };
            let size = self.deliver(stored);
            reader.advance();
            yield_after(size).await;
        }
        Ok(())
    }

    /// Sends the last message of each subject, as of one sequence.
    ///
    /// If the request names no such sequence, a subject whose message is replaced during the read returns its newest
    /// message at the end. The client would otherwise conclude that the key does not exist.
    async fn send_last(&mut self) -> ApiResult<()> {
        let (account, request, stream) = (self.account, self.request, self.stream);
        let (read, spec) = (&account.service().read, &stream.spec);
        let end = match (&request.up_to_time, request.up_to_seq) {
            (Some(time), _) => At::TimeUs(parse_time("up_to_time", time)?),
            (None, 0) => At::New(v1::New {}),
            (None, sequence) => At::Sequence(sequence.saturating_add(1)),
        };
        let follows_replacements = matches!(end, At::New(_)) && (spec.max_per_subject > 0 || spec.allow_rollup);
        let list = v1::ListSubjectsRequest {
            namespace: account.namespace(),
            stream: spec.name.clone(),
            filters: request.multi_last.clone(),
            ..Default::default()
        };
        let context = account.context().on_local_copy();
        let listed = read.subjects_before(&context, list, end, SUBJECTS_MAX).await?;
        let (end, mut subjects) = listed.ok_or_else(|| ApiError::new(413, 10003, "Too Many Results"))?;
        subjects.retain(|found| found.last > 0 || follows_replacements);
        self.up_to = (!subjects.is_empty()).then_some(end.saturating_sub(1).max(request.up_to_seq));
        subjects.retain(|found| found.last == 0 || found.last >= request.seq);
        subjects.sort_by_key(|found| (found.last == 0, found.last));
        let mut unsent = VecDeque::from(subjects);
        while !self.is_full() && !unsent.is_empty() {
            self.publisher.drained().await;
            let page = v1::GetManyRequest {
                namespace: account.namespace(),
                stream: spec.name.clone(),
                messages: unsent.iter().take(PAGE_MESSAGES).map(selector).collect(),
                ..Default::default()
            };
            let (page, _memory) = read.get_many(&context, page).await?;
            for result in page.results {
                let Some(wanted) = unsent.pop_front() else { break };
                self.pending = unsent.len() as u64;
                match result.result {
                    Some(get_result::Result::Message(stored)) => {
                        self.deliver(&stored);
                    }
                    Some(get_result::Result::Missing(missing)) if !is_deleted(&missing) => {
                        return Err(ApiError::new(500, 10051, missing.message));
                    }
                    Some(_) if follows_replacements && wanted.last > 0 => {
                        unsent.push_back(v1::SubjectMessages { last: 0, ..wanted });
                        self.pending += 1;
                    }
                    Some(_) | None => {}
                }
                if self.is_full() || self.publisher.is_congested() {
                    break;
                }
            }
        }
        Ok(())
    }
}

fn selector(wanted: &v1::SubjectMessages) -> v1::GetBy {
    let by = match wanted.last {
        0 => By::LastBySubject(v1::GetLastBySubject {
            subject: wanted.subject.clone(),
        }),
        sequence => By::Sequence(v1::GetBySequence { shard: 0, sequence }),
    };
    v1::GetBy { by: Some(by) }
}

fn is_deleted(missing: &v1::GetMissing) -> bool {
    [reason::NO_MESSAGE, reason::NOT_RETAINED, reason::DELETED]
        .iter()
        .any(|reason| reason.word == missing.reason)
}
