//! Unary publishes, and the entry point of publish sessions.

mod acks;
pub(super) mod appender;
mod claims;
pub(super) mod partition;
mod producer_usage;
mod retry;
mod rights;
mod session;
mod validated;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use self::claims::Claims;
use self::rights::PublishRights;
use self::validated::{Candidate, Rejection, ValidatedBatch};
use super::{Input, ServiceError, SessionKind, SessionStream};
use crate::access::Rate;
use crate::admission::Admission;
use crate::base::RetryClass;
use crate::base::boxed;
use crate::base::reason;
use crate::broker::error::PublishError;
use crate::broker::publish::ingest::{Ingest, Item, Outcome, ReplyTo};
use crate::broker::publish::transform::slot_of;
use crate::broker::publish::validate::{Unvalidated, check_subject};
use crate::broker::{Broker, namespace_or_default};
use crate::control::Control;
use crate::control::view::StreamView;
use crate::machine::{self, ItemOutcome};
use crate::model::batch::{BatchBuilder, BuildError, RecordError, RecordFields};
use crate::model::limits::{BATCH_BYTES_MAX, MESSAGE_BYTES_MAX, PUBLISH_MESSAGES_MAX};
use crate::resolver::StreamResolver;
use crate::topology::Topology;
use crate::wire::v1;
use crate::{NamespaceQuotas, Permission, RequestContext};

/// Maximum number of frames queued for one client.
const QUEUED_FRAMES_MAX: usize = 64;
/// Time for which a session whose access was revoked still sends the acks of its in-flight batches.
const REVOCATION_GRACE: Duration = Duration::from_millis(300);
/// Maximum time, in microseconds, that is set aside for a retried message to reach its shard. The retry must arrive
/// while the shard still remembers the message ID.
const TRANSIT_US_MAX: u64 = 10_000_000;

/// The messages of a request that go to one shard, with their positions in the request.
struct Part {
    shard: u32,
    positions: Vec<usize>,
    builder: BatchBuilder,
}

type StreamCheck = dyn Fn(&StreamView) -> Result<(), ServiceError> + Sync;

/// Handles unary publishes and publish sessions.
pub struct PublishHandler {
    pub(super) broker: Arc<Broker>,
    pub(super) control: Arc<Control>,
    pub(super) admission: Arc<Admission>,
    pub(super) resolver: Arc<StreamResolver>,
    pub(super) topology: Arc<Topology>,
    pub(super) claims: Arc<Claims>,
    pub(super) namespace_quota: Arc<NamespaceQuotas>,
}

impl PublishHandler {
    /// Stores messages, and returns once a quorum has written them to disk.
    #[boxed]
    pub async fn publish(
        &self,
        context: &RequestContext,
        request: v1::PublishRequest,
    ) -> Result<v1::PublishResponse, ServiceError> {
        self.publish_if(context, &request, &|_| Ok(())).await
    }

    /// Like [`publish`](Self::publish), but stores nothing unless the stream that receives the messages passes `check`.
    pub(crate) async fn publish_if(
        &self,
        context: &RequestContext,
        request: &v1::PublishRequest,
        check: &StreamCheck,
    ) -> Result<v1::PublishResponse, ServiceError> {
        let (received, mut retries) = (Instant::now(), 0);
        let permission = if request.stream.is_empty() {
            // The stream is known only after the subject has been looked up.
            Permission::Connect
        } else {
            Permission::stream(v1::Action::Publish, &request.namespace, &request.stream)
        };
        loop {
            self.admission.ensure_accepting_changes(context, permission)?;
            context.check_rate(Rate::Publish)?;
            match self.publish_with_retries(context, request, check, received).await {
                Ok(response) => return Ok(response),
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        }
    }

    /// Opens a publish session.
    pub fn publish_session(
        self: &Arc<Self>,
        context: RequestContext,
        input: Input<v1::PublishSessionRequest>,
    ) -> Result<SessionStream<ReceiverStream<Result<v1::PublishSessionResponse, ServiceError>>>, ServiceError> {
        let run = |context, output| session::run(self.clone(), context, input, output);
        let limits = (QUEUED_FRAMES_MAX, REVOCATION_GRACE);
        self.admission.spawn_session(context, SessionKind::Publish, limits, run)
    }

    /// Finds the stream that accepts `subject`. The result does not reveal whether a stream that the caller may not see
    /// accepts the subject.
    async fn stream_by_subject(
        &self,
        context: &RequestContext,
        namespace: &str,
        subject: &str,
    ) -> Result<Arc<StreamView>, ServiceError> {
        let found = self.resolver.stream_by_subject(namespace, subject).await;
        let namespace = namespace_or_default(namespace);
        let owner = match &found {
            Ok(stream) => Some(stream.clone()),
            Err(error) if error.reason == reason::STREAM_CREATING => {
                self.broker.view().stream_by_subject(namespace, subject)
            }
            Err(error) if error.reason == reason::NO_STREAM_FOR_SUBJECT => None,
            Err(_) => return found,
        };
        context.require_route(namespace, owner.as_ref().map(|stream| &*stream.spec.name), subject)?;
        found
    }

    async fn publish_messages(
        &self,
        context: &RequestContext,
        request: &v1::PublishRequest,
        check: &StreamCheck,
        received: Instant,
    ) -> Result<v1::PublishResponse, ServiceError> {
        let broker = &self.broker;
        let Some(first) = request.messages.first() else {
            return Err(ServiceError::new(
                reason::NO_MESSAGES,
                "a publish needs 1 to 1,000 messages, it has none",
            ));
        };
        if request.messages.len() > PUBLISH_MESSAGES_MAX {
            return Err(ServiceError::new(
                reason::TOO_MANY_MESSAGES,
                format!(
                    "a publish accepts 1 to {PUBLISH_MESSAGES_MAX} messages, it has {}; use PublishSession for more",
                    request.messages.len()
                ),
            ));
        }
        let stream = if request.stream.is_empty() {
            crate::model::subject::validate_subject(&first.subject)
                .map_err(|e| ServiceError::new(reason::BAD_MESSAGE, e.to_string()))?;
            self.stream_by_subject(context, &request.namespace, &first.subject)
                .await?
        } else {
            self.resolver.stream(&request.namespace, &request.stream).await?
        };
        let stream = match stream.copy {
            Some(_) => self.resolver.await_failover(&stream).await,
            None => stream,
        };
        self.resolver.check_writes(&stream)?;
        // Check for a process pause up to this point. The shard's queue detects later pauses.
        let checked = Instant::now();
        if self.broker.clock().paused_since(received) {
            let why = "the node has just resumed from a pause and rejects requests received before it: try again";
            return Err(ServiceError::new(reason::STOPPING, why));
        }
        let deadline = retry_deadline(&stream, request, received)?;
        let mut parts = split(&stream, request.messages.iter())?;
        if request.atomic && parts.len() > 1 {
            let what = format!(
                "the messages go to {} shards of stream {:?}, but an atomic publish must stay within one shard",
                parts.len(),
                stream.spec.name
            );
            return Err(ServiceError::new(reason::SEVERAL_SHARDS, what));
        }
        if request.expect.is_some() && parts.len() > 1 {
            return Err(ServiceError::new(
                reason::BAD_EXPECTATION,
                format!(
                    "an expectation requires all messages to be in one shard, but these go to {}",
                    parts.len()
                ),
            ));
        }
        let (tx, mut rx) = mpsc::channel(parts.len());
        let mut submit = || {
            let rights = PublishRights::compile(context, &stream)?;
            let (mut items, mut bytes) = (Vec::with_capacity(parts.len()), 0);
            for (part, tag) in parts.iter_mut().zip(0..) {
                let access = broker.shard(&stream, part.shard)?;
                let of_request = (request.messages.len(), request.expect.as_ref());
                let mut batch = self.validate_part((context, &rights), &stream, part, of_request)?;
                (batch.content.atomic, bytes) = (request.atomic, bytes + batch.bytes() as u64);
                let permit = batch.reserve(self)?;
                let mut item = Item::new(batch.content, permit, ReplyTo::new(tag, checked, &tx));
                item.deadline = deadline;
                items.push((broker.publishes().ingest(&access), item));
            }
            check(&stream)?;
            context.charge(Rate::Publish, bytes);
            Ingest::submit_all(items).map_err(ServiceError::from)
        };
        submit().inspect_err(|error| broker.metrics().record_rejection(error.reason.word))?;
        // Messages may be stored from here on, so do not return early. The channel closes if a reply is lost.
        drop(tx);
        let mut acks = vec![v1::MessageAck::default(); request.messages.len()];
        let (mut stored, mut is_mirrored) = (0, true);
        let mut failures = Vec::new();
        while stored + failures.len() < parts.len() {
            let Some((tag, outcome)) = rx.recv().await else {
                failures.push(lost_outcome());
                break;
            };
            is_mirrored &= outcome.as_ref().is_ok_and(ItemOutcome::is_mirrored);
            let part = &parts[tag as usize];
            match for_each_ack(part.shard, &part.positions, outcome, |place, ack| acks[place] = ack) {
                Ok(()) => stored += 1,
                Err(e) => failures.push(e),
            }
        }
        let subject = failures
            .iter()
            .find_map(|error| describe_failed_expectation(request.expect.as_ref()?, error));
        if let Some(mut error) = combine_failures(failures, stored > 0) {
            if let Some(text) = subject {
                error.message = text;
            }
            return Err(error);
        }
        let first = acks.first().and_then(|ack| stream.shards.get(ack.shard as usize));
        Ok(v1::PublishResponse {
            leader: first.and_then(|place| self.topology.other_leader_of(place)),
            stream_id: stream.id.to_string(),
            epoch: crate::fencing_epoch::of(&stream),
            acks,
            durability: v1::Durability::of(is_mirrored).into(),
        })
    }

    /// Builds and validates the batch for one shard of a request with `count` messages.
    fn validate_part(
        &self,
        caller: (&RequestContext, &PublishRights),
        stream: &StreamView,
        part: &mut Part,
        (count, expect): (usize, Option<&v1::Expectation>),
    ) -> Result<ValidatedBatch, ServiceError> {
        if let Some(place) = stream.shards.get(part.shard as usize) {
            self.broker.publishes().admit(place.group)?;
        }
        let batch = part.builder.build(stream.codec());
        let batch =
            batch.ok_or_else(|| ServiceError::new(reason::BAD_MESSAGE, "a part of the publish has no messages"))?;
        let candidate = Candidate {
            batch: Unvalidated::Built(&batch),
            shard: part.shard,
            map_epoch: stream.map.epoch(),
            expect,
        };
        ValidatedBatch::new(self, caller, stream, candidate).map_err(|rejection| match rejection {
            Rejection::Records(fault) if !fault.records.is_empty() => {
                message_error(part.positions[fault.records[0] as usize], count, fault.error)
            }
            Rejection::Records(_) | Rejection::Transform(_) | Rejection::Other(_) => rejection.into(),
        })
    }
}

/// Rejects a retry that comes too late for deduplication: the first attempt may be stored, and the shard may have
/// forgotten its message IDs. Otherwise returns the deadline for proposing the messages, or `None` for a first attempt.
fn retry_deadline(
    stream: &StreamView,
    request: &v1::PublishRequest,
    received: Instant,
) -> Result<Option<Instant>, ServiceError> {
    let window = stream.spec.duplicate_window_us.unwrap_or(0);
    // The messages may take a while to reach the shard.
    let safe_for = window - (window / 4).min(TRANSIT_US_MAX);
    let Some(ago) = request.first_sent_us_ago else {
        return Ok(None);
    };
    let left = Duration::from_micros(safe_for.saturating_sub(ago));
    if received.elapsed() < left {
        return Ok(received.checked_add(left));
    }
    let message = format!(
        "an earlier attempt may have been stored, and stream {:?} keeps message IDs for only {} s; this attempt \
         stored nothing",
        stream.spec.name,
        window / 1_000_000
    );
    Err(ServiceError::new(reason::TOO_LATE_TO_REPEAT, message))
}

/// Describes which condition failed, for a conditional publish with conditions on several subjects.
fn describe_failed_expectation(expect: &v1::Expectation, error: &PublishError) -> Option<String> {
    let PublishError::Refused(machine::PublishRejection::OneOfSubjects { index, actual }) = error else {
        return None;
    };
    let expected = expect.subjects.get(*index as usize)?;
    Some(format!(
        "the last sequence of subject {:?} is {actual}, not {}; nothing was stored",
        expected.subject, expected.last_sequence
    ))
}

fn lost_outcome() -> PublishError {
    PublishError::Propose(crate::raft::ProposeError::Unknown {
        group: crate::model::GroupId::new(0),
    })
}

/// Combines the failures from the shards of one publish into one error, or returns `None` if no shard failed.
///
/// A permanent error takes precedence. If any shard has or may have stored its messages, the error's retry class is
/// "may have happened", so that the client retries only with the same message IDs.
fn combine_failures(failures: Vec<PublishError>, stored: bool) -> Option<ServiceError> {
    let unknown = failures.iter().any(|e| e.retry_class() == RetryClass::MayHaveHappened);
    let worst = failures.into_iter().min_by_key(|e| match e.retry_class() {
        RetryClass::CannotWork => 0,
        RetryClass::MayHaveHappened => 1,
        RetryClass::DidNotHappen => 2,
    })?;
    let mut error = ServiceError::from(worst);
    if stored {
        error.message = format!("some of the messages were stored, but: {}", error.message);
    } else if unknown && error.retry != RetryClass::MayHaveHappened {
        error.message = format!("some of the messages may have been stored, but: {}", error.message);
    }
    if stored || unknown {
        error.retry = RetryClass::MayHaveHappened;
    }
    Some(error)
}

/// Converts the error of one message, adding its position if the request has several.
fn message_error(position: usize, count: usize, error: PublishError) -> ServiceError {
    let mut error = ServiceError::from(error);
    if count > 1 {
        error.message = format!("message {position}: {}", error.message);
    }
    error
}

/// Groups messages by shard, in order.
fn split<'a>(
    stream: &StreamView,
    messages: impl ExactSizeIterator<Item = &'a v1::Message> + Clone,
) -> Result<Vec<Part>, ServiceError> {
    let count = messages.len();
    let mut parts: Vec<Part> = Vec::new();
    // Consecutive messages usually share a subject, which needs to be checked only once.
    let mut checked = None;
    for (place, message) in messages.clone().enumerate() {
        if checked.replace(&message.subject) != Some(&message.subject) {
            check_subject(stream, &message.subject).map_err(|e| message_error(place, count, e))?;
        }
        let shard = if stream.shards.len() == 1 {
            0
        } else {
            let slot = slot_of(stream, &message.subject, message.key.as_deref());
            stream.map.shard(slot.map_err(|e| message_error(place, count, e))?)
        };
        let index = match parts.iter().position(|p| p.shard == shard) {
            Some(index) => index,
            None => {
                let mut builder = BatchBuilder::new();
                if stream.shards.len() == 1 {
                    // A message's protobuf size is a close estimate of its size in a batch.
                    builder.reserve(messages.clone().map(prost::Message::encoded_len));
                }
                parts.push(Part {
                    shard,
                    positions: Vec::with_capacity(count / stream.shards.len().max(1)),
                    builder,
                });
                parts.len() - 1
            }
        };
        let Some(part) = parts.get_mut(index) else { continue };
        part.positions.push(place);
        part.builder
            .push(&RecordFields {
                subject: &message.subject,
                key: message.key.as_deref(),
                message_id: message.message_id.as_deref(),
                event_time: message.event_time_us.map(crate::model::TimeUs::new),
                headers: &message
                    .headers
                    .iter()
                    .map(|h| (h.name.as_str(), h.value.as_ref()))
                    .collect::<Vec<_>>(),
                payload: &message.payload,
            })
            .map_err(|e| match e {
                BuildError::Record(RecordError::TooLarge { bytes }) => {
                    let (size, max) = (bytes as u64, MESSAGE_BYTES_MAX as u64);
                    message_error(place, count, PublishError::MessageTooLarge { size, max })
                }
                BuildError::Record(_) => PublishError::BadMessage(format!("message {place}: {e}")).into(),
                BuildError::Full { .. } => ServiceError::new(
                    reason::BATCH_TOO_LARGE,
                    format!(
                        "the messages of a publish that go to one shard are stored as one batch of at most \
                         {BATCH_BYTES_MAX} bytes; message {place} exceeds that limit: publish fewer at a time"
                    ),
                ),
            })?;
    }
    Ok(parts)
}

/// Calls `put` with the position and ack of each message that a request sent to `shard`.
fn for_each_ack(
    shard: u32,
    places: &[usize],
    outcome: Outcome,
    mut put: impl FnMut(usize, v1::MessageAck),
) -> Result<(), PublishError> {
    let (mut next, tail, term, append_time, duplicates, totals) = match outcome? {
        ItemOutcome::Stored(stored) => (
            Some(stored.first),
            stored.tail,
            stored.term,
            stored.append_time,
            stored.duplicates,
            stored.totals,
        ),
        ItemOutcome::AllDuplicates(item) => (
            None,
            item.tail,
            item.term,
            item.append_time,
            item.duplicates,
            item.totals,
        ),
        ItemOutcome::Rejected(error) => {
            let place = error.record().and_then(|record| places.get(record as usize));
            let place = place.and_then(|place| u32::try_from(*place).ok());
            return Err(PublishError::Refused(
                place.map_or(error, |place| error.at_position(place)),
            ));
        }
    };
    let mut duplicates = duplicates.iter().peekable();
    for (position, place) in places.iter().enumerate() {
        let mut ack = v1::MessageAck {
            shard,
            append_time_us: append_time.get(),
            term: term.get(),
            tail: tail.get(),
            total: totals.get(position).copied(),
            ..v1::MessageAck::default()
        };
        if let Some(duplicate) = duplicates.next_if(|d| d.position as usize == position) {
            ack.duplicate = true;
            ack.sequence = duplicate.original.map_or(0, |s| s.get());
        } else if let Some(sequence) = next {
            ack.sequence = sequence.get();
            next = Some(sequence.plus(1));
        }
        put(*place, ack);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If one shard may have stored its messages, the publish is reported as possibly stored, in any order of outcomes
    /// and even if another shard certainly failed.
    #[test]
    fn possibly_stored_part_is_never_reported_as_not_stored() {
        let full = || PublishError::Overloaded { what: "a test" };
        let wrong = || PublishError::Refused(machine::PublishRejection::BadBatch);
        use RetryClass::{CannotWork, DidNotHappen, MayHaveHappened};
        let cases = [
            (vec![full()], false, reason::OVERLOADED, DidNotHappen),
            (vec![full()], true, reason::OVERLOADED, MayHaveHappened),
            (vec![wrong()], false, reason::BAD_BATCH, CannotWork),
            (vec![wrong()], true, reason::BAD_BATCH, MayHaveHappened),
            (vec![full(), wrong()], false, reason::BAD_BATCH, CannotWork),
            (vec![lost_outcome()], false, reason::OUTCOME_UNKNOWN, MayHaveHappened),
            (
                vec![lost_outcome(), full()],
                false,
                reason::OUTCOME_UNKNOWN,
                MayHaveHappened,
            ),
            (
                vec![full(), lost_outcome()],
                false,
                reason::OUTCOME_UNKNOWN,
                MayHaveHappened,
            ),
            (vec![lost_outcome(), wrong()], false, reason::BAD_BATCH, MayHaveHappened),
        ];
        for (failures, stored, reason, retry) in cases {
            let text = format!("{failures:?} {stored}");
            let error = combine_failures(failures, stored).expect("a failure");
            assert_eq!((error.reason, error.retry), (reason, retry), "{text}");
        }
        assert!(combine_failures(Vec::new(), true).is_none());
    }
}
