//! One publish session: batches in, acks out, in order per shard, within a window. The session never holds more than
//! its window; while a client does not read its acks, nothing more is read from it.

mod open;

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;

use self::open::open;
use super::acks::{of_duplicates, of_stored};
use super::begun::{Begun, uses_up};
use super::claims::Claim;
use super::publish::has_new_expectations;
use super::{IS_OF_VIEW, Input, Refusal, Service};
use crate::base::RetryClass;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::broker::counting::increments;
use crate::broker::error::{PublishError, StreamError};
use crate::broker::ingest::{Item, Outcome, ReplyTo, Wishes, work};
use crate::broker::renaming::{expectation_of, renamed};
use crate::broker::validate::{is_larger_than_stream, validate_batch};
use crate::control::view::StreamView;
use crate::machine::{self, ItemOutcome};
use crate::model::batch::BatchHeader;
use crate::model::limits::{BATCH_BYTES_MAX, SESSION_WINDOW_BATCHES_MAX};
use crate::wire::internal as pb;
use crate::wire::v1;
use crate::wire::v1::publish_session_request::Frame as In;
use crate::wire::v1::publish_session_response::Frame as Out;

/// How many unanswered batches a client may have.
pub const WINDOW_BATCHES: usize = SESSION_WINDOW_BATCHES_MAX;
/// How many bytes of encoded batches they may have.
pub const WINDOW_BYTES: u64 = 16 << 20;
/// For how long after `go_away` batches that were already in flight are accepted.
const LINGER: Duration = Duration::from_millis(500);

type Output = mpsc::Sender<Result<v1::PublishSessionResponse, Refusal>>;

/// Serves one session until either side ends it.
pub async fn run(service: Arc<Service>, mut input: Input<v1::PublishSessionRequest>, output: Output) {
    let mut session = match open(&service, &mut input).await {
        Ok(Some((session, opened))) => {
            if send(&output, Out::Opened(opened)).await.is_err() {
                return;
            }
            session
        }
        Ok(None) => return,
        Err(refusal) => {
            // If the client is gone, the error is not needed.
            let _ = output.send(Err(refusal)).await;
            return;
        }
    };
    let (reply_tx, mut replies) = mpsc::channel(WINDOW_BATCHES);
    let mut draining = service.draining.clone();
    let mut addresses = service.broker.view().watch_addresses();
    let mut asked_to_leave = false;
    let mut deadline: Option<tokio::time::Instant> = None;
    let mut reading = true;
    let mut is_done = false;
    let mut broken = None;
    let standstills = service.broker.clock().standstills();
    while reading || !session.in_flight.is_empty() {
        tokio::select! {
            biased;
            Some((tag, outcome)) = replies.recv() => {
                if send(&output, session.answer(tag, outcome)).await.is_err() {
                    return;
                }
                if let Some(leader) = session.new_leader.take() {
                    let leaders = v1::ShardLeaders { leaders: vec![leader] };
                    if send(&output, Out::Leaders(leaders)).await.is_err() {
                        return;
                    }
                }
            }
            () = super::drained(&mut draining), if !asked_to_leave => {
                asked_to_leave = true;
                deadline = Some(tokio::time::Instant::now() + LINGER);
                let away = v1::PublishGoAway {
                    reason: "the node is stopping".into(),
                    addresses: service.other_addresses(&session.stream.shards),
                };
                if send(&output, Out::GoAway(away)).await.is_err() {
                    return;
                }
            }
            Ok(()) = addresses.changed() => {
                if send(&output, Out::Nodes(v1::ServerNodes { nodes: service.nodes() })).await.is_err() {
                    return;
                }
            }
            () = until(deadline), if reading => reading = false,
            frame = service.next_frame(&session.stream, &mut input), if reading => match frame {
                // The client may have sent it again to another node, where it was stored, and the shard may have
                // forgotten its ids since.
                Ok(Some(_)) if service.broker.clock().standstills() != standstills => {
                    let message = "the node has stood still for a while, and takes nothing of what was sent before: open a session again";
                    let _ = output.send(Err(Refusal::new(reason::STOPPING, message))).await;
                    return;
                }
                Ok(Some(v1::PublishSessionRequest { frame: Some(In::Done(_)) })) => is_done = session.in_flight.is_empty(),
                Ok(Some(v1::PublishSessionRequest { frame: Some(In::Batch(batch)) })) => {
                    is_done = false;
                    let (shard, sequence) = (batch.shard, batch.producer_sequence);
                    if let Err(refusal) = session.receive(batch, &reply_tx).await {
                        // The client goes on where the stream is written now.
                        if refusal.reason == reason::STREAM_IS_MIRROR {
                            let _ = output.send(Err(refusal)).await;
                            return;
                        }
                        service.broker.metrics().refused(refusal.reason.word);
                        let mut frame = refusal.into_frame(shard, sequence);
                        frame.records = std::mem::take(&mut session.unfit);
                        if send(&output, Out::Error(frame)).await.is_err() {
                            return;
                        }
                    }
                }
                Ok(Some(v1::PublishSessionRequest { frame: Some(In::Open(_)) })) => {
                    let refusal = Refusal::new(reason::ALREADY_OPEN, "a session is opened once, by its first frame");
                    let _ = output.send(Err(refusal)).await;
                    return;
                }
                Ok(Some(v1::PublishSessionRequest { frame: None })) => {
                    let refusal = Refusal::new(
                        reason::UNKNOWN_FRAME,
                        "the frame is neither `open` nor `batch`; this server may be older than the client",
                    );
                    let _ = output.send(Err(refusal)).await;
                    return;
                }
                Ok(None) => reading = false,
                // For example a frame that is too large. Everything before it is answered first.
                Err(refusal) => {
                    reading = false;
                    broken = Some(refusal);
                }
            },
        }
    }
    if is_done {
        session.close();
    }
    if let Some(refusal) = broken {
        // The client may be gone.
        let _ = output.send(Err(refusal)).await;
    }
}

async fn until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

async fn send(output: &Output, frame: Out) -> Result<(), ()> {
    output
        .send(Ok(v1::PublishSessionResponse { frame: Some(frame) }))
        .await
        .map_err(|_| ())
}

struct Session {
    service: Arc<Service>,
    stream: Arc<StreamView>,
    producer: u64,
    epoch: u64,
    claim: Arc<Claim>,
    shards: HashMap<u32, ShardAccess>,
    next_tag: u64,
    /// By tag: shard, producer sequence, bytes.
    in_flight: BTreeMap<u64, (u32, u64, u64)>,
    bytes_in_flight: u64,
    /// Why a batch was refused that was handed over as an empty one.
    refused_as_empty: HashMap<u64, Refusal>,
    /// The records to which the present refusal applies, if the batch can be divided.
    unfit: Vec<u32>,
    /// The present batch and its expectation as they are stored, if they differ from what was sent.
    renamed: Option<(Bytes, Option<v1::Expectation>)>,
    /// By shard: the last sequence that was used up.
    used: BTreeMap<u32, u64>,
    begun: Begun,
    /// By shard: the last term in which a batch was stored, and the leader's node as last sent to the client.
    leaders: HashMap<u32, (u64, u64)>,
    /// A new leader that the client does not know yet.
    new_leader: Option<v1::ShardLeader>,
    /// A shard has refused a batch because its stream has changed: this node's view is outdated.
    is_behind: bool,
    /// When the last batch came: after a standstill since then, its shard does not take it.
    received: Instant,
    /// The stream was removed, according to the newest view.
    is_removed: bool,
}

impl Session {
    /// Ensures that the next batch is not checked, or refused, by a view that is known to be outdated, nor refused as
    /// "removed" by one that may be.
    async fn catch_up(&mut self) -> Result<(), Refusal> {
        let view = self.service.broker.view().clone();
        let is_removed = || {
            let stream = view.stream_by_id(self.stream.id);
            stream.is_none_or(|stream| stream.state != v1::StreamState::Active)
        };
        let was_removed = std::mem::replace(&mut self.is_removed, is_removed());
        if self.is_behind || (self.is_removed && !was_removed) {
            self.is_removed = was_removed;
            self.service.control.catch_up().await?;
            self.is_removed = is_removed();
            self.is_behind = false;
        }
        Ok(())
    }

    /// Accepts a batch. One that the stream refuses according to this node's view is checked again with the newest one.
    async fn receive(
        &mut self,
        batch: v1::PublishBatch,
        replies: &mpsc::Sender<(u64, Outcome)>,
    ) -> Result<(), Refusal> {
        self.received = Instant::now();
        self.catch_up().await?;
        if let Some(stream) = self.service.broker.view().stream_by_id(self.stream.id) {
            self.service.check_writes(&stream)?;
        }
        let Some(batch) = self.take(batch, replies, false)? else {
            return Ok(());
        };
        self.is_behind = true;
        // If the catalog does not answer, this node's view has to do: for the next batches, too.
        let _ = self.catch_up().await;
        self.is_behind = false;
        self.take(batch, replies, true).map(drop)
    }

    /// Checks a batch and hands it to its shard. A batch that is refused here was not processed. Returns a batch that
    /// may have been refused only because the view is outdated, unless `is_newest`.
    ///
    /// A batch that is permanently refused uses up its producer sequence, so that those behind it can continue: it goes
    /// through the log as an empty one, and its answer is the refusal.
    fn take(
        &mut self,
        mut batch: v1::PublishBatch,
        replies: &mpsc::Sender<(u64, Outcome)>,
        is_newest: bool,
    ) -> Result<Option<v1::PublishBatch>, Refusal> {
        let claim = self.claim.clone();
        let Some(_speaks) = claim.hold() else {
            return Err(Refusal::replaced());
        };
        let mut instructions = None;
        let (refusal, digest) = match self.check(&batch) {
            Ok(asked) => {
                instructions = asked;
                (None, None)
            }
            Err(refusal) if !is_newest && IS_OF_VIEW.contains(&refusal.reason) => return Ok(Some(batch)),
            Err(refusal) if batch.divisible && !self.unfit.is_empty() => {
                let retry = RetryClass::DidNotHappen;
                return Err(Refusal { retry, ..refusal });
            }
            Err(refusal) if refusal.retry == RetryClass::CannotWork && batch.producer_sequence > 0 => {
                let sent = std::mem::replace(&mut batch.batch, Bytes::new());
                batch.expect = None;
                // A batch that is refused now may have been stored before the stream was changed: the digest identifies
                // it.
                (Some(refusal), Some(machine::batch_digest(&sent)))
            }
            Err(refusal) => return Err(refusal),
        };
        let handed = self.hand_over(batch, (digest, instructions), replies);
        match (handed, refusal) {
            (Ok(tag), Some(refusal)) => {
                self.refused_as_empty.insert(tag, refusal);
                Ok(None)
            }
            (Ok(_), None) => Ok(None),
            // Its sequence is not used up, and an earlier attempt may be stored: only the shard can tell.
            (Err(e), Some(_)) if e.retry == RetryClass::DidNotHappen => Err(e),
            (Err(_), Some(refusal)) => Err(refusal),
            (Err(e), None) => Err(e),
        }
    }

    fn check(&mut self, batch: &v1::PublishBatch) -> Result<Option<pb::Instructions>, Refusal> {
        self.unfit.clear();
        self.renamed = None;
        let broker = &self.service.broker;
        let bytes = batch.batch.len() as u64;
        if bytes > BATCH_BYTES_MAX as u64 {
            return Err(Refusal::new(
                reason::BATCH_TOO_LARGE,
                format!("an encoded batch of {bytes} bytes is larger than the {BATCH_BYTES_MAX} that are allowed"),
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
        let valid = validate_batch(&self.stream, batch.shard, batch.map_epoch, &batch.batch, broker.clock());
        let instructions = valid.map_err(|fault| {
            let mut refusal = Refusal::from(fault.error);
            if let Some(first) = fault.records.first().filter(|_| has_several) {
                refusal.message = format!("record {first}: {}", refusal.message);
                self.unfit = fault.records;
            }
            refusal
        })?;
        if let Some(place) = self.stream.shards.get(batch.shard as usize) {
            broker.admit(place.group)?;
        }
        if has_new_expectations(batch.expect.as_ref()) {
            self.service
                .needs_version_2("a publish that expects several subjects")?;
        }
        let expect = batch.expect.as_ref();
        let expect = expect.map(|expect| expectation_of(&self.stream, &batch.batch, expect));
        let expect = expect.transpose()?;
        if let Some(expect) = &expect {
            broker.check_expectation(&self.stream, batch.shard, expect)?;
        }
        if batch.producer_sequence == 0 {
            return Err(Refusal::new(
                reason::BAD_PRODUCER_SEQUENCE,
                "producer sequences start at 1 for each shard",
            ));
        }
        let renamed = renamed(&self.stream, &batch.batch).map_err(|error| match batch.divisible && has_several {
            // It has grown too large: a part of it fits.
            true => PublishError::Refused(machine::Refusal::StreamFull),
            false => error,
        });
        let renamed = renamed?;
        let stored = renamed.as_ref().unwrap_or(&batch.batch);
        let is_too_much_work = || work::is_excessive(&self.stream.spec, stored, instructions.as_ref());
        if batch.divisible && has_several && (is_larger_than_stream(&self.stream, stored) || is_too_much_work()) {
            // A part of it may fit.
            return Err(PublishError::Refused(machine::Refusal::StreamFull).into());
        }
        self.renamed = renamed.map(|batch| (batch, expect.map(Cow::into_owned)));
        Ok(instructions)
    }

    fn hand_over(
        &mut self,
        mut batch: v1::PublishBatch,
        (mut digest, instructions): (Option<u64>, Option<pb::Instructions>),
        replies: &mpsc::Sender<(u64, Outcome)>,
    ) -> Result<u64, Refusal> {
        if let Some((renamed, expect)) = self.renamed.take() {
            digest = Some(machine::batch_digest(&batch.batch));
            batch.batch = renamed;
            batch.expect = expect;
        }
        let broker = &self.service.broker;
        let bytes = batch.batch.len() as u64;
        let access = match self.shards.get(&batch.shard) {
            Some(access) => access.clone(),
            None => {
                let access = broker.shard(&self.stream, batch.shard)?;
                self.shards.insert(batch.shard, access.clone());
                access
            }
        };
        let permit = broker
            .publish_memory()
            .try_acquire(prost::Message::encoded_len(&batch))
            .ok_or(PublishError::Overloaded {
                what: "memory for publishes",
            })?;
        let wishes = Wishes {
            divisible: batch.divisible,
            atomic: false,
            increments: increments(&self.stream, &batch.batch),
            work: work::of_records(&self.stream.spec, &batch.batch, instructions.as_ref()),
            instructions,
        };
        let tag = self.next_tag;
        self.next_tag += 1;
        self.in_flight
            .insert(tag, (batch.shard, batch.producer_sequence, bytes));
        self.bytes_in_flight += bytes;
        broker.submit(
            &access,
            Item {
                batch: batch.batch,
                digest,
                producer: Some(pb::ProducerStamp {
                    producer_id: self.producer,
                    epoch: self.epoch,
                    sequence: batch.producer_sequence,
                }),
                expect: batch.expect,
                stream_revision: self.stream.revision,
                source: None,
                wishes,
                permit,
                relayed: false,
                until: None,
                reply: ReplyTo {
                    tag,
                    submitted: self.received,
                    channel: replies.clone(),
                },
            },
        );
        Ok(tag)
    }

    /// A new term may mean a new leader, which the client should know. Nothing is looked up while the term stays.
    fn stored_in(&mut self, shard: u32, term: u64) {
        let known = self.leaders.entry(shard).or_default();
        if known.0 == term {
            return;
        }
        known.0 = term;
        let place = self.stream.shards.get(shard as usize);
        if let Some(leader) = place.and_then(|place| self.service.leader_of(place))
            && leader.node_id != known.1
        {
            known.1 = leader.node_id;
            self.new_leader = Some(leader);
        }
    }

    /// The client has closed and has every answer: its producer need not be remembered for long.
    fn close(&self) {
        let Some(_speaks) = self.claim.hold() else { return };
        for (shard, &sequence) in &self.used {
            if let Some(access) = self.shards.get(shard) {
                let stamp = pb::ProducerStamp {
                    producer_id: self.producer,
                    epoch: self.epoch,
                    sequence,
                };
                self.service.broker.ingest(access).closed([stamp]);
            }
        }
    }

    /// Whether this node's view of the stream is at least as new as this revision.
    fn knows(&self, revision: u64) -> bool {
        let stream = self.service.broker.view().stream_by_id(self.stream.id);
        stream.is_none_or(|stream| stream.revision.get() >= revision)
    }

    /// The frame that answers a batch.
    fn answer(&mut self, tag: u64, outcome: Outcome) -> Out {
        let (shard, producer_sequence, bytes) = self.in_flight.remove(&tag).unwrap_or_default();
        self.bytes_in_flight -= bytes;
        let refused_as_empty = self.refused_as_empty.remove(&tag);
        let is_first = !self.in_flight.range(..tag).any(|(_, before)| before.0 == shard);
        let outcome = self.begun.weigh(shard, outcome, is_first);
        if uses_up(&outcome) {
            let used = self.used.entry(shard).or_default();
            *used = producer_sequence.max(*used);
        }
        let error = match outcome {
            Ok(ItemOutcome::Stored(stored)) => {
                self.stored_in(shard, stored.term.get());
                return Out::Ack(of_stored(shard, producer_sequence, &stored));
            }
            Ok(ItemOutcome::AllDuplicates(item)) => {
                return Out::Ack(of_duplicates(shard, producer_sequence, &item));
            }
            Ok(ItemOutcome::Refused(machine)) => match (machine, refused_as_empty) {
                (machine::Refusal::BadBatch, Some(refusal)) => {
                    return Out::Error(refusal.into_frame(shard, producer_sequence));
                }
                // The shard and the view agree that the stream is removed. A shard with a newer revision may have restored it.
                (machine::Refusal::StreamChanged { revision }, Some(refusal))
                    if refusal.reason == reason::STREAM_REMOVED && self.knows(revision) =>
                {
                    return Out::Error(refusal.into_frame(shard, producer_sequence));
                }
                // It was valid here, so this is the answer to an earlier batch with its sequence.
                (machine::Refusal::BadBatch, None) => {
                    let refusal = Refusal {
                        message: "the producer's sequence was used up by a batch that was refused, and nothing of this one was \
                                  stored: send it under the next sequence"
                            .into(),
                        ..PublishError::Refused(machine::Refusal::ProducerSequenceReused).into()
                    };
                    return Out::Error(refusal.into_frame(shard, producer_sequence));
                }
                (machine, _) => PublishError::Refused(machine),
            },
            Err(e) => e,
        };
        self.is_behind |= error.reason() == reason::STREAM_CHANGED;
        let record = error.record();
        let mut frame = Refusal::from(error).into_frame(shard, producer_sequence);
        frame.records.extend(record);
        Out::Error(frame)
    }
}
