//! A publish session: receives batches and returns acks, in order per shard.
//!
//! The number and size of unacknowledged batches are limited by the session's window. If the client stops reading acks,
//! the session stops reading batches.

mod open;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use self::open::open;
use super::PublishHandler;
use super::acks::{for_duplicates, for_stored};
use super::claims::Claim;
use super::producer_usage::{ProducerUsage, consumes_sequence};
use super::rights::PublishRights;
use super::validated::{Candidate, Rejection, ValidatedBatch};
use crate::access::Rate;
use crate::base::RetryClass;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::broker::error::{PublishError, StreamError};
use crate::broker::publish::ingest::{Item, Outcome, ReplyTo};
use crate::broker::publish::validate::Unvalidated;
use crate::control::view::StreamView;
use crate::machine::{self, ItemOutcome};
use crate::model::batch::BatchHeader;
use crate::model::limits::{BATCH_BYTES_MAX, SESSION_WINDOW_BATCHES_MAX};
use crate::resolver::STALE_VIEW_REASONS;
use crate::wire::internal as pb;
use crate::wire::v1;
use crate::wire::v1::publish_session_request::Frame as In;
use crate::wire::v1::publish_session_response::Frame as Out;
use crate::{Input, Permission, RequestContext, ServiceError};

/// Maximum number of unacknowledged batches per session.
pub const WINDOW_BATCHES: usize = SESSION_WINDOW_BATCHES_MAX;
/// Maximum encoded size of the unacknowledged batches of a session.
pub const WINDOW_BYTES: u64 = 16 << 20;
/// Time after `go_away` during which the session still accepts batches that were in flight. Later batches are never
/// read and get no response.
const GO_AWAY_GRACE_INTERVAL: Duration = Duration::from_millis(500);

type Output = mpsc::Sender<Result<v1::PublishSessionResponse, ServiceError>>;

/// Serves one session until either side ends it.
pub async fn run(
    handler: Arc<PublishHandler>,
    context: RequestContext,
    input: Input<v1::PublishSessionRequest>,
    output: Output,
) {
    if let Err(error) = serve(&handler, context, input, &output).await {
        // The client may have disconnected.
        let _ = output.send(Err(error)).await;
    }
}

async fn serve(
    handler: &Arc<PublishHandler>,
    context: RequestContext,
    mut input: Input<v1::PublishSessionRequest>,
    output: &Output,
) -> Result<(), ServiceError> {
    let Some((mut session, opened)) = open(handler, context, &mut input).await? else {
        return Ok(());
    };
    send(output, Out::Opened(opened)).await?;
    tracing::debug!(user = session.context.user(), "opened a publish session");
    let (reply_tx, mut replies) = mpsc::channel(WINDOW_BATCHES);
    let mut draining = handler.admission.draining.clone();
    let mut addresses = handler.broker.view().watch_addresses();
    let mut asked_to_leave = false;
    let mut deadline: Option<tokio::time::Instant> = None;
    let mut reading = true;
    let mut is_done = false;
    let mut broken = None;
    let opened = Instant::now();
    while reading || !session.in_flight.is_empty() {
        tokio::select! {
            biased;
            Some((tag, outcome)) = replies.recv() => {
                send(output, session.response_frame(tag, outcome)).await?;
                if let Some(leader) = session.new_leader.take() {
                    let leaders = v1::ShardLeaders { leaders: vec![leader] };
                    send(output, Out::Leaders(leaders)).await?;
                }
            }
            () = crate::drained(&mut draining), if !asked_to_leave => {
                asked_to_leave = true;
                deadline = Some(tokio::time::Instant::now() + GO_AWAY_GRACE_INTERVAL);
                let away = v1::PublishGoAway {
                    reason: "the node is stopping".into(),
                    addresses: handler.topology.other_addresses(&session.stream.shards),
                };
                send(output, Out::GoAway(away)).await?;
            }
            Ok(()) = addresses.changed() => {
                send(output, Out::Nodes(v1::ServerNodes { nodes: handler.topology.nodes() })).await?;
            }
            () = until(deadline), if reading => reading = false,
            frame = session.next_frame(&mut input), if reading => match frame {
                // This process was paused. During the pause, the client may have resent the batch to another node, and its
                // message IDs may have left the deduplication window.
                Ok(Some(_)) if handler.broker.clock().paused_since(opened) => {
                    let message = "the node has just resumed from a pause and rejects batches sent before it: open a new session";
                    return Err(ServiceError::new(reason::STOPPING, message));
                }
                Ok(Some(v1::PublishSessionRequest { frame: Some(In::Done(_)) })) => is_done = session.in_flight.is_empty(),
                Ok(Some(v1::PublishSessionRequest { frame: Some(In::Batch(batch)) })) => {
                    is_done = false;
                    // A caller without any right to the stream must not even store placeholders.
                    if let Err(error) = session.admit(&batch) {
                        (reading, broken) = (false, Some(error));
                        continue;
                    }
                    let (shard, sequence) = (batch.shard, batch.producer_sequence);
                    if let Err(error) = session.receive(batch, &reply_tx).await {
                        // End the session, so that the client reconnects to the cluster that now writes the stream.
                        if error.reason == reason::STREAM_IS_MIRROR {
                            return Err(error);
                        }
                        handler.broker.metrics().record_rejection(error.reason.word);
                        let mut frame = error.into_frame(shard, sequence);
                        frame.records = std::mem::take(&mut session.invalid_records);
                        send(output, Out::Error(frame)).await?;
                    }
                }
                Ok(Some(v1::PublishSessionRequest { frame: Some(In::Open(_)) })) => {
                    return Err(ServiceError::new(reason::ALREADY_OPEN, "a session is opened once, by its first frame"));
                }
                Ok(Some(v1::PublishSessionRequest { frame: None })) => {
                    let why = "the frame is neither `open` nor `batch`; this server may be older than the client";
                    return Err(ServiceError::new(reason::UNKNOWN_FRAME, why));
                }
                Ok(None) => reading = false,
                // For example, an oversized frame. Respond to all earlier batches first.
                Err(error) => {
                    reading = false;
                    broken = Some(error);
                }
            },
        }
    }
    if is_done {
        session.close();
    }
    broken.map_or(Ok(()), Err)
}

async fn until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Fails if the client has disconnected.
async fn send(output: &Output, frame: Out) -> Result<(), ServiceError> {
    let response = v1::PublishSessionResponse { frame: Some(frame) };
    output.send(Ok(response)).await.map_err(|_| ServiceError::stopping())
}

struct Session {
    handler: Arc<PublishHandler>,
    context: RequestContext,
    stream: Arc<StreamView>,
    rights: PublishRights,
    producer: u64,
    epoch: u64,
    claim: Arc<Claim>,
    shards: HashMap<u32, ShardAccess>,
    next_tag: u64,
    /// Shard, producer sequence and size of each in-flight batch, by the tag that its outcome will carry.
    in_flight: BTreeMap<u64, (u32, u64, u64)>,
    bytes_in_flight: u64,
    /// Validation errors to report to the client, by the tag of the batch. An invalid batch is submitted as an empty
    /// placeholder, so that it still uses up its producer sequence.
    placeholder_errors: HashMap<u64, ServiceError>,
    /// Positions of the invalid records in the current batch. They are reported so that the producer can resend the
    /// batch without them.
    invalid_records: Vec<u32>,
    /// The last producer sequence that each shard has used up, by shard index.
    used: BTreeMap<u32, u64>,
    usage: ProducerUsage,
    /// For each shard, the Raft term in which its last batch was stored, and the leader that was last reported to the
    /// client.
    leaders: HashMap<u32, (u64, u64)>,
    /// A leader change that has not been sent to the client yet.
    new_leader: Option<v1::ShardLeader>,
    /// This node's view of the catalog is stale: a shard has rejected a batch because the stream's settings have
    /// changed.
    is_view_stale: bool,
    /// Arrival time of the current batch. The batch is rejected if this process is paused between then and its
    /// proposal, because the client may have retried elsewhere.
    received: Instant,
    /// The stream has been removed, according to an up-to-date view of the catalog.
    is_removed: bool,
}

impl Session {
    /// Returns the client's next frame, once the user is within its publish rate. Cancel safe.
    async fn next_frame(
        &self,
        input: &mut Input<v1::PublishSessionRequest>,
    ) -> Result<Option<v1::PublishSessionRequest>, ServiceError> {
        self.context.throttle(Rate::Publish).await;
        self.handler.resolver.next_frame(&self.stream, input).await
    }

    /// Checks that the caller may still publish to the stream, and charges the batch to the user's publish rate.
    fn admit(&self, batch: &v1::PublishBatch) -> Result<(), ServiceError> {
        let spec = &self.stream.spec;
        let permission = Permission::stream(v1::Action::Publish, &spec.namespace, &spec.name);
        self.context.require(permission)?;
        self.context.charge_session(Rate::Publish, batch.batch.len() as u64);
        Ok(())
    }

    /// Catches up with the catalog if this node's view is known to be stale. Also does so before the session first
    /// rejects a batch because the stream was removed.
    async fn catch_up(&mut self) -> Result<(), ServiceError> {
        let view = self.handler.broker.view().clone();
        let is_removed = || {
            let stream = view.stream_by_id(self.stream.id);
            stream.is_none_or(|stream| stream.state != v1::StreamState::Active)
        };
        let was_removed = std::mem::replace(&mut self.is_removed, is_removed());
        if self.is_view_stale || (self.is_removed && !was_removed) {
            self.is_removed = was_removed;
            self.handler.control.catch_up().await?;
            self.is_removed = is_removed();
            self.is_view_stale = false;
        }
        Ok(())
    }

    /// Handles a batch from the client. If validation fails in a way that a stale view could explain, catches up with
    /// the catalog and validates again.
    async fn receive(
        &mut self,
        batch: v1::PublishBatch,
        replies: &mpsc::Sender<(u64, Outcome)>,
    ) -> Result<(), ServiceError> {
        self.received = Instant::now();
        self.catch_up().await?;
        if let Some(stream) = self.handler.broker.view().stream_by_id(self.stream.id) {
            self.handler.resolver.check_writes(&stream)?;
        }
        let Some(batch) = self.try_submit(batch, replies, false)? else {
            return Ok(());
        };
        self.is_view_stale = true;
        // If the catalog is unreachable, use the current view for this batch and the following ones.
        let _ = self.catch_up().await;
        self.is_view_stale = false;
        self.try_submit(batch, replies, true).map(drop)
    }

    /// Validates a batch and submits it to its shard. An error means that the batch was not processed. If validation
    /// may have failed only because this node's view of the catalog is stale, returns the batch so that the caller can
    /// try again. Set `is_newest` if the view is known to be current.
    ///
    /// A permanently rejected batch must still use up its producer sequence, so that later batches can proceed. It is
    /// submitted as an empty placeholder, and the client receives the original error.
    fn try_submit(
        &mut self,
        batch: v1::PublishBatch,
        replies: &mpsc::Sender<(u64, Outcome)>,
        is_newest: bool,
    ) -> Result<Option<v1::PublishBatch>, ServiceError> {
        let claim = self.claim.clone();
        let Some(_claim) = claim.hold() else {
            return Err(ServiceError::replaced());
        };
        let (validated, error) = match self.check(&batch) {
            Ok(validated) => (validated, None),
            Err(error) if !is_newest && STALE_VIEW_REASONS.contains(&error.reason) => return Ok(Some(batch)),
            Err(error) if batch.divisible && !self.invalid_records.is_empty() => {
                let retry = RetryClass::DidNotHappen;
                return Err(ServiceError { retry, ..error });
            }
            Err(error) if error.retry == RetryClass::CannotWork && batch.producer_sequence > 0 => {
                (ValidatedBatch::placeholder(&self.stream), Some(error))
            }
            Err(error) => return Err(error),
        };
        // An earlier attempt may have stored the batch before the stream's settings changed. The digest of the batch as
        // it was sent lets the shard recognize a retry.
        let digest = (error.is_some() || validated.is_transformed).then(|| machine::batch_digest(&batch.batch));
        let submitted = self.submit(&batch, validated, digest, replies);
        match (submitted, error) {
            (Ok(tag), Some(error)) => {
                self.placeholder_errors.insert(tag, error);
                Ok(None)
            }
            (Ok(_), None) => Ok(None),
            // The placeholder was not submitted, so the producer sequence was not used up. Only the shard knows whether
            // an earlier attempt was stored, so the client must retry.
            (Err(e), Some(_)) if e.retry == RetryClass::DidNotHappen => Err(e),
            (Err(_), Some(error)) => Err(error),
            (Err(e), None) => Err(e),
        }
    }

    fn check(&mut self, batch: &v1::PublishBatch) -> Result<ValidatedBatch, ServiceError> {
        self.invalid_records.clear();
        let broker = &self.handler.broker;
        let bytes = batch.batch.len() as u64;
        if bytes > BATCH_BYTES_MAX as u64 {
            return Err(ServiceError::new(
                reason::BATCH_TOO_LARGE,
                format!("an encoded batch of {bytes} bytes exceeds the limit of {BATCH_BYTES_MAX}"),
            ));
        }
        if self.in_flight.len() >= WINDOW_BATCHES
            || (self.bytes_in_flight + bytes > WINDOW_BYTES && !self.in_flight.is_empty())
        {
            return Err(PublishError::Overloaded {
                what: "the session's window",
            }
            .into());
        }
        // The stream may have changed or been removed since the session opened.
        let current = broker.view().stream_by_id(self.stream.id);
        match current {
            Some(stream) if stream.state == v1::StreamState::Active => self.stream = stream,
            // It was removed and is being restored.
            Some(stream) if stream.state == v1::StreamState::Creating => {
                let name = stream.spec.name.clone();
                return Err(StreamError::Creating { name }.into());
            }
            Some(_) | None => return Err(PublishError::Removed.into()),
        }
        let has_several = BatchHeader::peek(&batch.batch).is_ok_and(|header| header.count > 1);
        let can_split = batch.divisible && has_several;
        // This error asks the client to split the batch.
        let split = || PublishError::Refused(machine::PublishRejection::StreamFull).into();
        self.rights.refresh(&self.context, &self.stream)?;
        let candidate = Candidate {
            batch: Unvalidated::Received(&batch.batch),
            shard: batch.shard,
            map_epoch: batch.map_epoch,
            expect: batch.expect.as_ref(),
        };
        let validated = ValidatedBatch::new(&self.handler, (&self.context, &self.rights), &self.stream, candidate);
        let validated = validated.map_err(|rejection| match rejection {
            Rejection::Records(fault) => {
                let mut error = ServiceError::from(fault.error);
                if has_several && let Some(first) = fault.records.first() {
                    error.message = format!("record {first}: {}", error.message);
                    self.invalid_records = fault.records;
                }
                error
            }
            Rejection::Transform(_) if can_split => split(),
            Rejection::Transform(_) | Rejection::Other(_) => rejection.into(),
        })?;
        if let Some(place) = self.stream.shards.get(batch.shard as usize) {
            broker.publishes().admit(place.group)?;
        }
        if batch.producer_sequence == 0 {
            return Err(ServiceError::new(
                reason::BAD_PRODUCER_SEQUENCE,
                "producer sequences start at 1 for each shard",
            ));
        }
        if can_split && validated.needs_split(&self.stream) {
            return Err(split());
        }
        Ok(validated)
    }

    fn submit(
        &mut self,
        batch: &v1::PublishBatch,
        validated: ValidatedBatch,
        digest: Option<u64>,
        replies: &mpsc::Sender<(u64, Outcome)>,
    ) -> Result<u64, ServiceError> {
        let broker = &self.handler.broker;
        let bytes = validated.bytes() as u64;
        let access = match self.shards.get(&batch.shard) {
            Some(access) => access.clone(),
            None => {
                let access = broker.shard(&self.stream, batch.shard)?;
                self.shards.insert(batch.shard, access.clone());
                access
            }
        };
        let permit = validated.reserve(&self.handler)?;
        let tag = self.next_tag;
        self.next_tag += 1;
        self.in_flight
            .insert(tag, (batch.shard, batch.producer_sequence, bytes));
        self.bytes_in_flight += bytes;
        let mut content = validated.content;
        (content.divisible, content.digest) = (batch.divisible, digest);
        content.producer = Some(self.stamp(batch.producer_sequence));
        let item = Item::new(content, permit, ReplyTo::new(tag, self.received, replies));
        broker.publishes().submit(&access, item);
        Ok(tag)
    }

    fn stamp(&self, sequence: u64) -> pb::ProducerStamp {
        pb::ProducerStamp {
            producer_id: self.producer,
            epoch: self.epoch,
            sequence,
        }
    }

    /// Queues a leader hint for the client if the shard's term has changed and another node now leads it.
    fn observe_term(&mut self, shard: u32, term: u64) {
        let known = self.leaders.entry(shard).or_default();
        if known.0 == term {
            return;
        }
        known.0 = term;
        let place = self.stream.shards.get(shard as usize);
        if let Some(leader) = place.and_then(|place| self.handler.topology.leader_of(place))
            && leader.node_id != known.1
        {
            known.1 = leader.node_id;
            self.new_leader = Some(leader);
        }
    }

    /// Tells the shards that the producer closed cleanly after receiving every response, so that they can forget the
    /// producer sooner.
    fn close(&self) {
        let Some(_claim) = self.claim.hold() else { return };
        for (shard, &sequence) in &self.used {
            if let Some(access) = self.shards.get(shard) {
                let stamp = self.stamp(sequence);
                self.handler.broker.publishes().ingest(access).mark_closed([stamp]);
            }
        }
    }

    /// Returns `true` if this node's view of the stream is at least at `revision`.
    fn knows(&self, revision: u64) -> bool {
        let stream = self.handler.broker.view().stream_by_id(self.stream.id);
        stream.is_none_or(|stream| stream.revision.get() >= revision)
    }

    /// Builds the response frame for the outcome of a batch.
    fn response_frame(&mut self, tag: u64, outcome: Outcome) -> Out {
        let (shard, producer_sequence, bytes) = self.in_flight.remove(&tag).unwrap_or_default();
        self.bytes_in_flight -= bytes;
        let placeholder_error = self.placeholder_errors.remove(&tag);
        let is_first = !self.in_flight.range(..tag).any(|(_, before)| before.0 == shard);
        let outcome = self.usage.map_unknown_producer(shard, outcome, is_first);
        if consumes_sequence(&outcome) {
            let used = self.used.entry(shard).or_default();
            *used = producer_sequence.max(*used);
        }
        let error = match outcome {
            Ok(ItemOutcome::Stored(stored)) => {
                self.observe_term(shard, stored.term.get());
                return Out::Ack(for_stored(shard, producer_sequence, &stored));
            }
            Ok(ItemOutcome::AllDuplicates(item)) => {
                return Out::Ack(for_duplicates(shard, producer_sequence, &item));
            }
            Ok(ItemOutcome::Rejected(machine)) => match (machine, placeholder_error) {
                (machine::PublishRejection::BadBatch, Some(error)) => {
                    return Out::Error(error.into_frame(shard, producer_sequence));
                }
                // Report the removal only if this node's view is as current as the shard. If the shard has a newer
                // revision, the stream may have been restored.
                (machine::PublishRejection::StreamChanged { revision }, Some(error))
                    if error.reason == reason::STREAM_REMOVED && self.knows(revision) =>
                {
                    return Out::Error(error.into_frame(shard, producer_sequence));
                }
                // This batch passed validation, so the shard is repeating its result for an earlier batch with the same
                // sequence.
                (machine::PublishRejection::BadBatch, None) => {
                    let error = ServiceError {
                        message: "the producer sequence was already used by a rejected batch, and this batch was not \
                            stored: resend it with the next sequence"
                            .into(),
                        ..PublishError::Refused(machine::PublishRejection::ProducerSequenceReused).into()
                    };
                    return Out::Error(error.into_frame(shard, producer_sequence));
                }
                (machine, _) => PublishError::Refused(machine),
            },
            Err(e) => e,
        };
        self.is_view_stale |= error.reason() == reason::STREAM_CHANGED;
        let record = error.record();
        let mut frame = ServiceError::from(error).into_frame(shard, producer_sequence);
        frame.records.extend(record);
        Out::Error(frame)
    }
}
