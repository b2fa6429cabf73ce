//! A consumer session: receives credit and acks, and sends messages.
//!
//! Each shard has one future that requests messages from the shard's leader and another that forwards acks, so that
//! neither waits for the other.

mod decoded;
mod deliver;
mod delivered;
mod idle;
mod isolation;
mod open;
pub(super) mod resume;
mod serve;
mod shard_state;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, watch};

use self::idle::Idleness;
use self::isolation::Isolation;
use self::shard_state::ShardState;
use super::DeliveryHandler;
use super::ResolvedConsumer;
use super::claimer::{ClaimError, Claimer};
use super::flow::{Confirmations, Credit};
use super::unary::acks_by_shard;
use crate::RequestContext;
use crate::base::{RetryClass, reason};
use crate::broker::error::ReadError;
use crate::broker::read::reader::Codecs;
use crate::outgoing::{self, Frames, outgoing};
use crate::read::decode::Format;
use crate::wire::internal as pb;
use crate::wire::settled::{ENTRY_WEIGHT, weight};
use crate::wire::v1::consume_session_request::Frame as In;
use crate::wire::v1::consume_session_response::Frame as Out;
use crate::wire::v1::{self, AckPolicy, ConsumerSharing};
use crate::{HeldMessages, Input, ServiceError, SessionKind};
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying a shard that could not be served.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// After this many consecutive failed calls to a leader, the server asks the client to reconnect to another node. Each failed
/// call takes seconds.
const FAILED_CALLS_MAX: u32 = 2;
/// Time that a shard which has committed the client's acks waits for the other shards. After that, its acks are
/// confirmed to the client separately.
const SHARD_CONFIRMATION_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of ack frames queued per shard. When the queue is full, the session stops reading from the client.
const QUEUED_ACKS_MAX: usize = 1_024;

/// The `go_away` reason that tells the client of an exclusive consumer to stop processing its prefetched messages.
const TAKEN_AWAY: &str = "the exclusive consumer was taken away";
pub(super) const UNRESPONSIVE: &str = "the client did not respond to pings";
const OUT_OF_REACH: &str = "this node cannot reach the leaders of the stream";
/// The `go_away` reason that makes the client reconnect and reload the consumer's settings. The client uses some of the
/// settings itself.
const CHANGED: &str = "the consumer's settings were changed";

type SessionResponse = Result<v1::ConsumeSessionResponse, ServiceError>;
type Output = outgoing::Sender<SessionResponse>;

fn response(frame: Out) -> v1::ConsumeSessionResponse {
    v1::ConsumeSessionResponse { frame: Some(frame) }
}

/// The reason that a session ended.
enum End {
    /// The client has closed its side.
    Closed,
    /// The client has disconnected.
    Disconnected,
    GoAway(&'static str),
    Rejected(ServiceError),
}

impl From<ServiceError> for End {
    fn from(error: ServiceError) -> Self {
        End::Rejected(error)
    }
}

struct Session {
    handler: Arc<DeliveryHandler>,
    context: RequestContext,
    consumer: ResolvedConsumer,
    spec: v1::ConsumerSpec,
    id: u64,
    /// The resume token of the client's previous session. Empty if there was none.
    previous_token: bytes::Bytes,
    output: Output,
    format: Format,
    /// The session's priority and load thresholds, which are sent to the leaders. The client's credit is filled in for
    /// each request.
    standing: pb::Standing,
    credit: Credit,
    confirmations: Confirmations,
    /// For an exclusive consumer, the generation under which this session holds the consumer, or 0 if it does not. The
    /// first shard raises the generation whenever the holder changes.
    generation: watch::Sender<u64>,
    /// Delivery state, by shard.
    shard_states: Vec<ShardState>,
    /// Delivers messages that may crash the client one at a time. Set only for a consumer with `max_deliver` and acks.
    isolation: Option<Isolation>,
    held: Arc<HeldMessages>,
    idleness: Idleness,
    /// Set to a reason to ask the client to disconnect. The client's acks are still processed.
    go_away: watch::Sender<Option<&'static str>>,
    /// The consumer has changed since the session opened. If the change was a reset, this session's acks are ignored,
    /// so the session stops confirming acks to the client.
    is_outdated: AtomicBool,
}

/// The acks for one shard from one client frame, the server's ID for that frame (its ticket), and the client's number
/// for that frame.
type ShardAcks = (Vec<pb::Settled>, u64, u64);

impl DeliveryHandler {
    /// Opens a consumer session.
    pub fn consume_session(
        self: &Arc<Self>,
        context: RequestContext,
        input: Input<v1::ConsumeSessionRequest>,
        codecs: Codecs,
    ) -> Result<Frames<SessionResponse>, ServiceError> {
        self.start_session(context, input, Format::Batches(codecs))
    }

    fn start_session(
        self: &Arc<Self>,
        context: RequestContext,
        input: Input<v1::ConsumeSessionRequest>,
        format: Format,
    ) -> Result<Frames<SessionResponse>, ServiceError> {
        let permit = self.admission.open_session(&context, SessionKind::Consume)?;
        let (output, frames) = outgoing(self.admission.read_memory.clone(), permit);
        self.admission.tasks.spawn(
            SessionKind::Consume.task_name(),
            run(self.clone(), context, input, output, format),
        );
        Ok(frames)
    }
}

async fn run(
    handler: Arc<DeliveryHandler>,
    context: RequestContext,
    mut input: Input<v1::ConsumeSessionRequest>,
    output: Output,
    format: Format,
) {
    let opened = tokio::select! {
        error = context.revoked() => return output.revoke(Err(error)),
        opened = open::open(&handler, &context, &mut input) => opened,
    };
    let (resolved, open) = match opened {
        Ok(opened) => opened,
        Err(End::Rejected(error)) => return output.send_last(Err(error)),
        Err(End::Closed | End::Disconnected | End::GoAway(_)) => return,
    };
    if open.prefer_leader
        && let Some(leader) = handler.topology.other_majority_leader(&resolved.stream.shards)
    {
        return output.send_last(Ok(response(Out::GoAway(v1::ConsumeGoAway {
            reason: "another node leads the stream".to_owned(),
            addresses: vec![leader],
        }))));
    }
    let id = rand::random_range(1..=u64::MAX);
    let held = context.connection().map_or_else(Arc::default, |connection| {
        connection.set_name(&open.client);
        connection.held([&resolved.stream.spec.namespace, &open.stream, &open.consumer], id)
    });
    let session = Session {
        id,
        previous_token: open.resume_token.clone(),
        spec: resolved.spec(),
        standing: pb::Standing {
            priority: open.priority,
            min_behind: open.min_behind,
            min_ack_pending: open.min_ack_pending,
            credit: 0,
            client: match open.client.as_str() {
                "" => format!("a client of {}", handler.topology.node_info.node_name),
                client => format!("{client}, at {}", handler.topology.node_info.node_name),
            },
        },
        credit: Credit::default(),
        confirmations: Confirmations::default(),
        generation: watch::Sender::new(0),
        shard_states: resolved.shards.iter().map(|_| ShardState::default()).collect(),
        isolation: Isolation::of(&resolved.spec(), held.clone()),
        held,
        idleness: Idleness::new(resolved.shards.len()),
        go_away: watch::Sender::new(None),
        is_outdated: AtomicBool::new(false),
        handler,
        context,
        consumer: resolved,
        output,
        format,
    };
    tracing::debug!(user = session.context.user(), "opened a consumer session");
    session.credit.grant(open.credit.unwrap_or_default());
    let shards = session.consumer.shards.len();
    let claimers: Result<Vec<_>, _> = (0..shards)
        .map(|shard| session.claimer(shard).map(Mutex::new))
        .collect();
    let claimers = match claimers {
        Ok(claimers) => claimers,
        Err(error) => return session.output.send_last(Err(error)),
    };
    session.run(&mut input, &claimers).await;
    session.held.clear();
}

impl Session {
    async fn handle_input(
        &self,
        input: &mut Input<v1::ConsumeSessionRequest>,
        senders: Vec<mpsc::Sender<ShardAcks>>,
    ) -> End {
        loop {
            let frame = match input.message().await {
                Ok(Some(frame)) => frame.frame,
                Ok(None) => {
                    // Commit the remaining acks before ending.
                    drop(senders);
                    self.confirmations.all().await;
                    return End::Closed;
                }
                Err(error) => return error.into(),
            };
            match frame {
                Some(In::Credit(credit)) => self.credit.grant(credit),
                Some(In::Acks(acks)) => {
                    if let Err(error) = self.handle_acks(acks, &senders).await {
                        return error.into();
                    }
                }
                Some(In::AwaitIdle(_)) => self.idleness.requested.notify_one(),
                Some(In::Open(_)) => {
                    let what = "a session is opened once, by its first frame";
                    return ServiceError::new(reason::ALREADY_OPEN, what).into();
                }
                None => {
                    let what =
                        "the frame is neither `open`, `credit` nor `acks`; this server may be older than the client";
                    return ServiceError::new(reason::UNKNOWN_FRAME, what).into();
                }
            }
        }
    }

    async fn handle_acks(
        &self,
        acks: v1::ConsumeAcks,
        senders: &[mpsc::Sender<ShardAcks>],
    ) -> Result<(), ServiceError> {
        self.check_delivered(&acks.acks)?;
        if acks.stop {
            self.credit.stop();
            // Wait for sends in progress, so that no message follows the confirmation of `stop`.
            for returned in &self.shard_states {
                returned.withdraw.notify_one();
                drop(returned.sending.lock().await);
            }
        }
        let all = self.expand_cumulative(acks.acks);
        if self.held.settle(&all)
            && let Some(isolation) = &self.isolation
        {
            isolation.emptied.notify_waiters();
        }
        let settled = acks_by_shard(all, senders.len())?;
        let ticket = self.confirmations.add(acks.number, settled.len());
        if settled.is_empty() {
            self.confirm_frames(&[]).await;
        }
        for (shard, settled) in settled {
            self.mark_returned(shard as usize, &settled);
            if let Some(sender) = senders.get(shard as usize) {
                let _ = sender.send((settled, ticket, acks.number)).await;
            }
        }
        Ok(())
    }

    /// Rejects an ack that omits its shard, or that is left over from another session, whose stream may have been replaced.
    ///
    /// A client with a resume token receives the earlier deliveries that are still valid. An ack with a count or with another
    /// session's ID also refers to other deliveries on purpose.
    fn check_delivered(&self, acks: &[v1::Ack]) -> Result<(), ServiceError> {
        let is_undelivered = |ack: &&v1::Ack| {
            let state = self.shard_states.get(ack.shard as usize);
            ack.count == 0
                && ack.sequence > 0
                && [0, self.id].contains(&ack.session)
                && state.is_some_and(|state| !state.delivered.lock().contains(ack.sequence))
        };
        if self.previous_token.is_empty()
            && let Some(ack) = acks.iter().find(is_undelivered)
        {
            let why = format!(
                "this session has not delivered message {} of shard {}; copy `shard` and `sequence` from the delivery, \
                 and open the session with `resume_token` to resend the acks of an earlier one",
                ack.sequence, ack.shard
            );
            return Err(ServiceError::new(reason::BAD_REQUEST, why));
        }
        Ok(())
    }

    /// With the ack policy `all`, precedes each ack with acks for the earlier messages that it covers.
    fn expand_cumulative(&self, acks: Vec<v1::Ack>) -> Vec<v1::Ack> {
        if self.spec.ack() != AckPolicy::All {
            return acks;
        }
        let mut all = Vec::with_capacity(acks.len());
        for ack in acks {
            if let Some(state) = self.shard_states.get(ack.shard as usize) {
                all.extend(state.sent.lock().earlier(&ack, self.id));
            }
            all.push(ack);
        }
        all
    }

    /// Returns whether `settled` has a nak after which the client returns its later messages.
    fn withdraws(&self, settled: &[pb::Settled]) -> bool {
        matches!(self.spec.sharing(), ConsumerSharing::Keyed | ConsumerSharing::Exclusive)
            && settled.iter().any(|one| one.kind() == pb::SettledKind::Returned)
    }

    fn mark_returned(&self, shard: usize, settled: &[pb::Settled]) {
        if self.withdraws(settled) {
            self.shard_states[shard].has_new_nak.store(true, Ordering::Relaxed);
        }
    }

    async fn confirm_frames(&self, tickets: &[u64]) {
        if let Some(through) = self.confirmations.confirm(tickets) {
            let acked = v1::ConsumeAcked {
                through,
                ..v1::ConsumeAcked::default()
            };
            self.send_acked(acked).await;
        }
    }

    async fn send_acked(&self, acked: v1::ConsumeAcked) {
        if !self.is_outdated.load(Ordering::Relaxed) {
            // Ignore the error if the client has disconnected.
            let _ = self.output.send(Ok(response(Out::Acked(acked))), None).await;
        }
    }

    /// Tells the client which acks each shard has committed. This is needed while an unavailable shard prevents the
    /// confirmation of whole ack frames.
    async fn confirm_by_shard(&self) -> End {
        loop {
            for acked in self.confirmations.held_back(SHARD_CONFIRMATION_DELAY).await {
                self.send_acked(acked).await;
            }
        }
    }

    /// Forwards acks to a shard's leader. All queued acks are combined into one call.
    async fn forward_acks(&self, shard: usize, mut acks: mpsc::Receiver<ShardAcks>) -> End {
        let access = &self.consumer.shards[shard];
        while let Some((mut settled, ticket, mut number)) = acks.recv().await {
            let (mut tickets, mut call_weight) = (vec![ticket], weight(&settled));
            while call_weight < ENTRY_WEIGHT
                && let Ok((more, ticket, later)) = acks.try_recv()
            {
                call_weight += weight(&more);
                settled.extend(more);
                tickets.push(ticket);
                number = number.max(later);
            }
            let revision = self.consumer.record.revision;
            settled.iter_mut().for_each(|settled| settled.revision = revision);
            let consume = pb::RelayConsume {
                consumer: self.consumer.record.id,
                settled,
                ..pb::RelayConsume::default()
            };
            let is_unused = |settled: &pb::Settled| settled.kind() == pb::SettledKind::Unused;
            let unused = if consume.settled.iter().any(is_unused) {
                self.shard_states[shard].withdraw.notify_one();
                Some(self.shard_states[shard].unused.lock().await)
            } else {
                None
            };
            let mut failed_calls = 0;
            loop {
                match self
                    .handler
                    .broker
                    .consumers()
                    .consumer_request(access, What::Consume(consume.clone()))
                    .await
                {
                    Ok(ConsumerResponse::Consumed(consumed)) => {
                        if consumed.revision > revision {
                            // The consumer has changed, possibly by a reset, which voids the acks. In its next session,
                            // the client either learns of the reset or resends the acks.
                            self.is_outdated.store(true, Ordering::Relaxed);
                            self.go_away.send_replace(Some(CHANGED));
                        }
                        drop(unused);
                        let sending = self.shard_states[shard].sending.lock().await;
                        // When a nak is confirmed, the client of an ordered consumer gives back the later messages that it
                        // holds. The remaining assigned messages must not be sent after that confirmation.
                        self.mark_returned(shard, &consume.settled);
                        drop(sending);
                        self.confirm_frames(&tickets).await;
                        // The redelivery must follow the confirmation, so that cannot wait for the other shards.
                        if self.withdraws(&consume.settled)
                            && let Some(acked) = self.confirmations.if_ahead(access.place.index, number)
                        {
                            break self.send_acked(acked).await;
                        }
                        break self.confirmations.confirm_shard(access.place.index, number);
                    }
                    Ok(_) => {
                        return self
                            .consumer
                            .shard_claim_error(access.place.index, ClaimError::NoConsumer)
                            .into();
                    }
                    // Acks are idempotent, so they can be retried here or in the client's next session.
                    Err(error) if error.retry_class() == RetryClass::DidNotHappen && !error.is_standby() => {
                        failed_calls += 1;
                        if failed_calls >= FAILED_CALLS_MAX && !self.other_addresses().is_empty() {
                            self.go_away.send_replace(Some(OUT_OF_REACH));
                        }
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    Err(error) => return ServiceError::from(error).into(),
                }
            }
        }
        std::future::pending().await
    }

    /// Sends heartbeats and node address changes to the client, and ends the session if the client stalls.
    async fn send_heartbeats(&self) -> End {
        let mut addresses = self.handler.broker.view().watch_addresses();
        loop {
            let frame = tokio::select! {
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => Out::Heartbeat(v1::ConsumeHeartbeat {
                    time_us: self.handler.broker.clock().now_us(),
                    is_idle: false,
                }),
                Ok(()) = addresses.changed() => Out::Nodes(v1::ServerNodes {
                    nodes: self.handler.topology.nodes(),
                }),
            };
            let is_required = matches!(frame, Out::Nodes(_));
            if (is_required || self.output.has_capacity()) && self.output.send(Ok(response(frame)), None).await.is_err()
            {
                return End::Disconnected;
            }
            if self.output.is_stalled() {
                self.output.clear();
                let seconds = outgoing::STALL_TIMEOUT.as_secs();
                return ServiceError::from(ReadError::NotReading { seconds }).into();
            }
        }
    }

    /// Responds to the client's `await_idle` frames.
    async fn report_idleness(&self) -> End {
        loop {
            self.idleness.wait().await;
            let frame = Out::Heartbeat(v1::ConsumeHeartbeat {
                time_us: self.handler.broker.clock().now_us(),
                is_idle: true,
            });
            if self.output.send(Ok(response(frame)), None).await.is_err() {
                return End::Disconnected;
            }
        }
    }

    fn other_addresses(&self) -> Vec<String> {
        self.handler.topology.other_addresses(&self.consumer.stream.shards)
    }

    fn claimer(&self, shard: usize) -> Result<Claimer, ServiceError> {
        let access = self.consumer.shards[shard].clone();
        let claimer = Claimer::new(&self.handler.broker, access, &self.consumer.record, self.id)?;
        Ok(claimer
            .in_format(self.format)
            .share_read_ahead(self.consumer.shards.len()))
    }
}
