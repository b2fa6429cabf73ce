//! A consumer session: receives credit and acks, and sends messages.
//!
//! Each shard has one future that claims messages and another that forwards acks, so that neither waits for the other.

mod deliver;
mod isolation;
mod open;
mod returned;
mod serve;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, watch};

use self::isolation::Isolation;
use self::returned::Returned;
use super::Known;
use super::claimer::{Claimer, TakeError};
use super::fetch::settled_from;
use super::flow::{Confirmations, Credit};
use crate::base::{RetryClass, reason};
use crate::broker::error::ReadError;
use crate::service::outgoing::{self, Frames, outgoing};
use crate::service::{Input, Refusal, Service, SessionKind};
use crate::wire::internal as pb;
use crate::wire::settled::{ENTRY_WEIGHT, weight};
use crate::wire::v1::consume_session_request::Frame as In;
use crate::wire::v1::consume_session_response::Frame as Out;
use crate::wire::v1::{self, AckPolicy, ConsumerSharing};
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as Answered;

const HEARTBEAT: Duration = Duration::from_secs(5);
/// Delay before retrying a shard that could not be served.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of consecutive failed calls to a leader, each of which takes seconds, after which the client is sent to
/// another node.
const UNHEARD_MAX: u32 = 2;
/// How long the other shards get to catch up before a shard's acks are confirmed separately.
const SHARD_CONFIRMATION_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of ack frames queued per shard. When the queue is full, the session stops reading from the client.
const ACKS_WAITING: usize = 1_024;

/// The `go_away` reason that tells the client of an exclusive consumer to stop processing its prefetched messages.
const TAKEN_AWAY: &str = "the exclusive consumer was taken away";
const OUT_OF_REACH: &str = "this node cannot reach the leaders of the stream";
/// The `go_away` reason that makes the client reload the consumer's settings, which it also depends on.
const CHANGED: &str = "the consumer's settings were changed";

type SessionResponse = Result<v1::ConsumeSessionResponse, Refusal>;
type Output = outgoing::Sender<SessionResponse>;

fn response(frame: Out) -> v1::ConsumeSessionResponse {
    v1::ConsumeSessionResponse { frame: Some(frame) }
}

/// The reason that a session ended.
enum End {
    /// The client has closed its side.
    Closed,
    /// The client has disconnected.
    Gone,
    GoAway(&'static str),
    Refused(Refusal),
}

impl From<Refusal> for End {
    fn from(refusal: Refusal) -> Self {
        End::Refused(refusal)
    }
}

struct Session {
    service: Arc<Service>,
    known: Known,
    spec: v1::ConsumerSpec,
    id: u64,
    output: Output,
    /// The session's priority and thresholds. The credit is filled in for each call.
    standing: pb::Standing,
    credit: Credit,
    confirmations: Confirmations,
    /// For an exclusive consumer, the generation in which this session holds it in the first shard, or 0 if it does
    /// not.
    generation: watch::Sender<u64>,
    /// Delivery state, by shard.
    returned: Vec<Returned>,
    /// Set only for a consumer with `max_deliver` and acks.
    isolation: Option<Isolation>,
    /// Set to ask the client to leave, without interrupting its acks.
    go_away: watch::Sender<Option<&'static str>>,
    /// The consumer has changed since the session opened. It may have been reset, so no more acks are confirmed.
    is_outdated: AtomicBool,
}

/// Acks for one shard, with the ticket and the client's number of their frame.
type ShardAcks = (Vec<pb::Settled>, u64, u64);

impl Service {
    /// Opens a consumer session.
    pub fn consume_session(
        self: &Arc<Self>,
        input: Input<v1::ConsumeSessionRequest>,
    ) -> Result<Frames<SessionResponse>, Refusal> {
        let place = self.open_session(SessionKind::Consume)?;
        let (output, frames) = outgoing(self.read_memory.clone(), place);
        self.tasks.spawn("consume session", run(self.clone(), input, output));
        Ok(frames)
    }
}

async fn run(service: Arc<Service>, mut input: Input<v1::ConsumeSessionRequest>, output: Output) {
    let (known, open) = match open::open(&service, &mut input).await {
        Ok(opened) => opened,
        Err(End::Refused(refusal)) => return output.send_last(Err(refusal)),
        Err(End::Closed | End::Gone | End::GoAway(_)) => return,
    };
    let session = Session {
        id: rand::random_range(1..=u64::MAX),
        spec: known.spec(),
        standing: pb::Standing {
            priority: open.priority,
            min_behind: open.min_behind,
            min_ack_pending: open.min_ack_pending,
            credit: 0,
            client: match open.client.as_str() {
                "" => format!("a client of {}", service.facts.node_name),
                client => format!("{client}, at {}", service.facts.node_name),
            },
        },
        credit: Credit::default(),
        confirmations: Confirmations::default(),
        generation: watch::Sender::new(0),
        returned: known.shards.iter().map(|_| Returned::default()).collect(),
        isolation: Isolation::of(&known.spec()),
        go_away: watch::Sender::new(None),
        is_outdated: AtomicBool::new(false),
        service,
        known,
        output,
    };
    session.credit.grant(open.credit.unwrap_or_default());
    let shards = session.known.shards.len();
    let claimers: Result<Vec<_>, _> = (0..shards)
        .map(|shard| session.claimer(shard).map(Mutex::new))
        .collect();
    let claimers = match claimers {
        Ok(claimers) => claimers,
        Err(refusal) => return session.output.send_last(Err(refusal)),
    };
    session.run(&mut input, &claimers).await;
}

impl Session {
    async fn take_input(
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
                Err(refusal) => return refusal.into(),
            };
            match frame {
                Some(In::Credit(credit)) => self.credit.grant(credit),
                Some(In::Acks(acks)) => {
                    if let Err(refusal) = self.take_acks(acks, &senders).await {
                        return refusal.into();
                    }
                }
                Some(In::Open(_)) => {
                    let what = "a session is opened once, by its first frame";
                    return Refusal::new(reason::ALREADY_OPEN, what).into();
                }
                None => {
                    let what =
                        "the frame is neither `open`, `credit` nor `acks`; this server may be older than the client";
                    return Refusal::new(reason::UNKNOWN_FRAME, what).into();
                }
            }
        }
    }

    async fn take_acks(&self, acks: v1::ConsumeAcks, senders: &[mpsc::Sender<ShardAcks>]) -> Result<(), Refusal> {
        if acks.stop {
            self.credit.stop();
            // Wait for sends in progress, so that no message follows the confirmation of `stop`.
            for returned in &self.returned {
                drop(returned.sending.lock().await);
            }
        }
        let mut all = Vec::with_capacity(acks.acks.len());
        for ack in acks.acks {
            if let (AckPolicy::All, Some(of_shard)) = (self.spec.ack(), self.returned.get(ack.shard as usize)) {
                all.extend(of_shard.sent.lock().earlier(&ack, self.id));
            }
            all.push(ack);
        }
        if let Some(isolation) = &self.isolation {
            isolation.settle(&all);
        }
        let settled = settled_from(all, senders.len())?;
        let ticket = self.confirmations.add(acks.number, settled.len());
        if settled.is_empty() {
            self.tell(&[]).await;
        }
        for (shard, settled) in settled {
            self.note_returned(shard as usize, &settled);
            if let Some(sender) = senders.get(shard as usize) {
                let _ = sender.send((settled, ticket, acks.number)).await;
            }
        }
        Ok(())
    }

    fn note_returned(&self, shard: usize, settled: &[pb::Settled]) {
        let is_returned = |settled: &pb::Settled| settled.kind() == pb::SettledKind::Returned;
        if self.spec.sharing() == ConsumerSharing::Keyed && settled.iter().any(is_returned) {
            self.returned[shard].is_new.store(true, Ordering::Relaxed);
        }
    }

    async fn tell(&self, tickets: &[u64]) {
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

    /// Confirms acks shard by shard while an unavailable shard holds up the confirmation of whole frames.
    async fn confirm_by_shard(&self) -> End {
        loop {
            for acked in self.confirmations.held_back(SHARD_CONFIRMATION_DELAY).await {
                self.send_acked(acked).await;
            }
        }
    }

    /// Forwards acks to a shard's leader. All queued acks are combined into one call.
    async fn pass_on(&self, shard: usize, mut acks: mpsc::Receiver<ShardAcks>) -> End {
        let access = &self.known.shards[shard];
        while let Some((mut settled, ticket, mut number)) = acks.recv().await {
            let (mut tickets, mut weighs) = (vec![ticket], weight(&settled));
            while weighs < ENTRY_WEIGHT
                && let Ok((more, ticket, later)) = acks.try_recv()
            {
                weighs += weight(&more);
                settled.extend(more);
                tickets.push(ticket);
                number = number.max(later);
            }
            let revision = self.known.consumer.revision;
            settled.iter_mut().for_each(|settled| settled.revision = revision);
            let consume = pb::RelayConsume {
                consumer: self.known.consumer.id,
                settled,
                ..pb::RelayConsume::default()
            };
            let is_unused = |settled: &pb::Settled| settled.kind() == pb::SettledKind::Unused;
            let unused = match consume.settled.iter().any(is_unused) {
                true => Some(self.returned[shard].unused.lock().await),
                false => None,
            };
            let mut unheard = 0;
            loop {
                match self
                    .service
                    .broker
                    .ask_consumer(access, What::Consume(consume.clone()))
                    .await
                {
                    Ok(Answered::Consumed(said)) => {
                        if said.revision > revision {
                            // A reset voids the acks. The client learns of it in its next session, or resends them
                            // there.
                            self.is_outdated.store(true, Ordering::Relaxed);
                            self.go_away.send_replace(Some(CHANGED));
                        }
                        drop(unused);
                        let sending = self.returned[shard].sending.lock().await;
                        // The client returns its later messages when it receives the confirmation, so the rest of the
                        // current claim must not be sent after that.
                        self.note_returned(shard, &consume.settled);
                        drop(sending);
                        self.tell(&tickets).await;
                        break self.confirmations.confirm_shard(access.place.index, number);
                    }
                    Ok(_) => return self.known.refusal_of(access.place.index, TakeError::NoConsumer).into(),
                    // Acks are idempotent, so they can be retried here or in the client's next session.
                    Err(error) if error.retry_class() == RetryClass::DidNotHappen => {
                        unheard += 1;
                        if unheard >= UNHEARD_MAX && !self.other_addresses().is_empty() {
                            self.go_away.send_replace(Some(OUT_OF_REACH));
                        }
                        tokio::time::sleep(PAUSE).await;
                    }
                    Err(error) => return Refusal::from(error).into(),
                }
            }
        }
        std::future::pending().await
    }

    /// Sends heartbeats and node address changes to the client, and ends the session if the client stalls.
    async fn beat(&self) -> End {
        let mut addresses = self.service.broker.view().watch_addresses();
        loop {
            let frame = tokio::select! {
                () = tokio::time::sleep(HEARTBEAT) => Out::Heartbeat(v1::ConsumeHeartbeat {
                    time_us: self.service.broker.clock().now_us(),
                }),
                Ok(()) = addresses.changed() => Out::Nodes(v1::ServerNodes {
                    nodes: self.service.nodes(),
                }),
            };
            let is_news = matches!(frame, Out::Nodes(_));
            if (is_news || self.output.has_place()) && self.output.send(Ok(response(frame)), None).await.is_err() {
                return End::Gone;
            }
            if self.output.is_stalled() {
                self.output.clear();
                let seconds = outgoing::STALLED.as_secs();
                return Refusal::from(ReadError::NotReading { seconds }).into();
            }
        }
    }

    fn other_addresses(&self) -> Vec<String> {
        self.service.other_addresses(&self.known.stream.shards)
    }

    fn claimer(&self, shard: usize) -> Result<Claimer, Refusal> {
        let access = self.known.shards[shard].clone();
        let claimer = Claimer::new(&self.service.broker, access, &self.known.consumer, self.id)?;
        Ok(claimer.among(self.known.shards.len()))
    }
}
