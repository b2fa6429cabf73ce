//! A client's session: credit and acks in, messages out. One task for each shard claims messages, and another one passes acks
//! on, so that neither waits for the other.

mod open;
mod returned;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::select_all;
use prost::Message;
use tokio::sync::{Mutex, mpsc, watch};

use self::returned::Returned;
use super::Known;
use super::claimer::{Claimer, TakeError};
use super::fetch::settled_from;
use super::flow::{Confirmations, Credit};
use super::headers_only::without_payloads;
use crate::base::{RetryClass, reason};
use crate::broker::error::ReadError;
use crate::service::outgoing::{self, Frames, outgoing};
use crate::service::read_session::frame_of;
use crate::service::{Input, Refusal, Service, SessionKind, drained};
use crate::wire::internal as pb;
use crate::wire::settled::{ENTRY_WEIGHT, weight};
use crate::wire::v1::consume_session_request::Frame as In;
use crate::wire::v1::consume_session_response::Frame as Out;
use crate::wire::v1::{self, AckPolicy, ConsumerSharing};
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as Answered;

const HEARTBEAT: Duration = Duration::from_secs(5);
/// A leader answers a call that waits within this time.
const WAIT: Duration = Duration::from_secs(2);
/// The first shard of an exclusive consumer is asked this often whether it is free.
const LOOK: Duration = Duration::from_millis(500);
/// A session that waits for its client calls the leaders this often.
const ALIVE: Duration = Duration::from_secs(3);
/// A claim waits for so long, as the next message often comes soon: then it needs no other call. Short, because the credit could be used in
/// another shard.
const CLAIM_WAIT: Duration = Duration::from_millis(20);
/// Before a shard that could not be served is tried again.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a client that is sent away waits until the leaders know that it has gone.
const RELEASE_MAX: Duration = Duration::from_secs(1);
/// After so many calls to a leader without an answer, each of which took seconds, the client goes to another node.
const UNHEARD_MAX: u32 = 2;
/// Ack frames that may wait for a shard's leader: then no more are taken from the client.
const ACKS_WAITING: usize = 1_024;
/// What a frame has besides its batch, at most.
const FRAME_BYTES: usize = 6;

/// The client of an exclusive consumer must not go on with what it has.
const TAKEN_AWAY: End = End::GoAway("the exclusive consumer was taken away");
const OUT_OF_REACH: End = End::GoAway("this node does not reach the leaders of the stream");
/// Clients, too, go by the consumer's settings.
const CHANGED: End = End::GoAway("the consumer's settings were changed");

type SessionResponse = Result<v1::ConsumeSessionResponse, Refusal>;
type Output = outgoing::Sender<SessionResponse>;

fn response(frame: Out) -> v1::ConsumeSessionResponse {
    v1::ConsumeSessionResponse { frame: Some(frame) }
}

/// Why a session ended.
enum End {
    /// The client has closed its side.
    Closed,
    /// The client is gone.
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
    /// But for its credit.
    standing: pb::Standing,
    credit: Credit,
    confirmations: Confirmations,
    /// Of an exclusive consumer: which session has it in the first shard, counted; 0: not this one.
    generation: watch::Sender<u64>,
    /// For each shard.
    returned: Vec<Returned>,
}

/// Acks for one shard, with the ticket of their frame.
type ShardAcks = (Vec<pb::Settled>, u64);

impl Service {
    /// A consumer's session.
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
    let end = session.serve(&mut input, &claimers).await;
    let release = session.release(&end, claimers);
    match end {
        // The client is to go elsewhere, whether or not the leaders hear of it.
        End::GoAway(_) => drop(tokio::time::timeout(RELEASE_MAX, release).await),
        End::Closed | End::Gone | End::Refused(_) => release.await,
    }
    match end {
        End::Closed | End::Gone => {}
        End::GoAway(reason) => session.output.send_last(Ok(response(Out::GoAway(v1::ConsumeGoAway {
            reason: reason.to_owned(),
            addresses: session.other_addresses(),
        })))),
        End::Refused(refusal) => session.output.send_last(Err(refusal)),
    }
}

impl Session {
    async fn serve(&self, input: &mut Input<v1::ConsumeSessionRequest>, claimers: &[Mutex<Claimer>]) -> End {
        let opened = v1::ConsumeOpened {
            stream_id: self.known.stream.id.to_string(),
            consumer: Some(self.service.describe_consumer(&self.known).await),
            session: self.id,
        };
        if self.output.send(Ok(response(Out::Opened(opened))), None).await.is_err() {
            return End::Gone;
        }
        let shards = self.known.shards.len();
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..shards).map(|_| mpsc::channel(ACKS_WAITING)).unzip();
        let delivering = claimers.iter().enumerate();
        let delivering = delivering.map(|(shard, claimer)| Box::pin(self.deliver(shard, claimer)));
        let acknowledging = receivers
            .into_iter()
            .enumerate()
            .map(|(shard, acks)| Box::pin(self.pass_on(shard, acks)));
        let mut draining = self.service.draining.clone();
        let end = tokio::select! {
            end = self.take_input(input, senders) => end,
            (end, ..) = select_all(delivering) => end,
            (end, ..) = select_all(acknowledging) => end,
            end = self.beat() => end,
            () = drained(&mut draining) => End::GoAway("the node is stopping"),
            () = self.known.stream.removal.cancelled() => End::Refused(ReadError::Removed.into()),
            refusal = self.service.taken_over(&self.known.stream) => End::Refused(refusal),
            () = self.output.closed() => End::Gone,
        };
        end
    }

    async fn take_input(
        &self,
        input: &mut Input<v1::ConsumeSessionRequest>,
        senders: Vec<mpsc::Sender<ShardAcks>>,
    ) -> End {
        loop {
            let frame = match input.message().await {
                Ok(Some(frame)) => frame.frame,
                Ok(None) => {
                    // Everything that it has acknowledged is still passed on.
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
            // What is being sent comes before the answer.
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
        let settled = settled_from(all, senders.len())?;
        let ticket = self.confirmations.add(acks.number, settled.len());
        if settled.is_empty() {
            self.tell(&[]).await;
        }
        for (shard, settled) in settled {
            self.note_returned(shard as usize, &settled);
            if let Some(sender) = senders.get(shard as usize) {
                let _ = sender.send((settled, ticket)).await;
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
            let frame = response(Out::Acked(v1::ConsumeAcked { through }));
            // If the client is gone, it does not need the answer.
            let _ = self.output.send(Ok(frame), None).await;
        }
    }

    /// Passes acks on to a shard's leader: all that have come meanwhile, in one call.
    async fn pass_on(&self, shard: usize, mut acks: mpsc::Receiver<ShardAcks>) -> End {
        let access = &self.known.shards[shard];
        while let Some((mut settled, ticket)) = acks.recv().await {
            let (mut tickets, mut weighs) = (vec![ticket], weight(&settled));
            while weighs < ENTRY_WEIGHT
                && let Ok((more, ticket)) = acks.try_recv()
            {
                weighs += weight(&more);
                settled.extend(more);
                tickets.push(ticket);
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
                    // After a reset they count for nothing. The client finds out, or says them again.
                    Ok(Answered::Consumed(said)) if said.revision > revision => return CHANGED,
                    Ok(Answered::Consumed(_)) => {
                        drop(unused);
                        let sending = self.returned[shard].sending.lock().await;
                        // The client gives back what it has when it hears of this: the rest of that claim must not come first.
                        self.note_returned(shard, &consume.settled);
                        drop(sending);
                        break self.tell(&tickets).await;
                    }
                    Ok(_) => return self.known.refusal_of(access.place.index, TakeError::NoConsumer).into(),
                    // Acks may be repeated, here or by the client in its next session.
                    Err(error) if error.retry_class() == RetryClass::DidNotHappen => {
                        unheard += 1;
                        if unheard >= UNHEARD_MAX && !self.other_addresses().is_empty() {
                            return OUT_OF_REACH;
                        }
                        tokio::time::sleep(PAUSE).await;
                    }
                    Err(error) => return Refusal::from(error).into(),
                }
            }
        }
        std::future::pending().await
    }

    /// Tells the client now and then that the session is alive, and when nodes are elsewhere.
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

    /// Delivers the messages of one shard.
    async fn deliver(&self, shard: usize, claimer: &Mutex<Claimer>) -> End {
        let mut claimer = claimer.lock().await;
        loop {
            let mut credit = v1::ReadCredit::default();
            let end = self.deliver_from(shard, &mut claimer, &mut credit).await;
            self.grant_back(credit.messages);
            match end {
                Ok(end) => return end,
                Err(TakeError::Read(_)) if claimer.unheard >= UNHEARD_MAX && !self.other_addresses().is_empty() => {
                    return OUT_OF_REACH;
                }
                // While nobody leads this shard, the others are served.
                Err(TakeError::Read(error)) if error.retry_class() == RetryClass::DidNotHappen => {
                    tracing::debug!(shard, %error, "a consumer's shard cannot be served now");
                    tokio::time::sleep(PAUSE).await;
                }
                // The first shard decides which consumers there are, and this one is told soon.
                Err(TakeError::NoConsumer) if shard > 0 => tokio::time::sleep(LOOK).await,
                Err(error) => return self.known.refusal(error).into(),
            }
        }
    }

    /// `credit` is what was taken for this shard, and not used.
    async fn deliver_from(
        &self,
        shard: usize,
        claimer: &mut Claimer,
        credit: &mut v1::ReadCredit,
    ) -> Result<End, TakeError> {
        let is_exclusive = self.spec.sharing() == ConsumerSharing::Exclusive;
        let shards = self.known.shards.len() as u64;
        let mut has_none = false;
        loop {
            // Where there is nothing, no credit is held that another shard could use.
            if has_none && self.credit.messages() > 0 {
                claimer.rest();
                self.say_standing(claimer);
                let has_any = claimer.wait(WAIT).await?;
                if let Some(end) = self.why_over(claimer) {
                    return Ok(end);
                }
                if !has_any {
                    continue;
                }
            }
            let generation = match is_exclusive && shard > 0 {
                true => self.generation_now().await,
                false => 0,
            };
            *credit = match self.credit_for(claimer, shards).await? {
                Ok(credit) => credit,
                Err(end) => return Ok(end),
            };
            self.say_standing(claimer);
            let has_some = {
                let _unused = self.returned[shard].unused.lock().await;
                claimer.claim(credit.messages, generation, CLAIM_WAIT).await?
            };
            if let Some(end) = self.why_over(claimer) {
                return Ok(end);
            }
            if claimer.said.revision < self.known.consumer.reset_revision {
                // The shard has not begun again yet: an ack for these would count after it has.
                claimer.give_back().await?;
                self.grant_back(std::mem::take(credit).messages);
                tokio::time::sleep(LOOK).await;
                continue;
            }
            if is_exclusive && shard == 0 {
                let is_ours = claimer.said.holder == self.id;
                self.generation
                    .send_replace(if is_ours { claimer.said.generation } else { 0 });
                if !is_ours {
                    claimer.forget();
                    self.grant_back(std::mem::take(credit).messages);
                    tokio::time::sleep(LOOK).await;
                    continue;
                }
            }
            if is_exclusive && claimer.said.generation > generation && shard > 0 {
                // Another session has it by now, or will have it: the first shard tells.
                claimer.forget();
                self.grant_back(std::mem::take(credit).messages);
                tokio::time::sleep(LOOK).await;
                continue;
            }
            has_none = !has_some;
            if has_some && !self.send_claimed(claimer, credit).await? {
                return Ok(End::Gone);
            }
            self.grant_back(std::mem::take(credit).messages);
        }
    }

    /// Why the session cannot go on, by what a leader has said last.
    fn why_over(&self, claimer: &Claimer) -> Option<End> {
        if self.spec.sharing() == ConsumerSharing::Exclusive && self.has_lost_it(claimer) {
            return Some(TAKEN_AWAY);
        }
        (claimer.said.revision > self.known.consumer.revision).then_some(CHANGED)
    }

    /// Whether the session had an exclusive consumer, and was not the last to get it. A late release can tell another shard alone.
    fn has_lost_it(&self, claimer: &Claimer) -> bool {
        let (known, said) = (*self.generation.borrow(), &claimer.said);
        let is_others = claimer.access.place.index == 0 && said.holder != self.id;
        // It may have been taken away and given back. A former leader may say less than is known.
        known > 0 && (said.generation > known || (said.generation == known && is_others))
    }

    fn say_standing(&self, claimer: &mut Claimer) {
        let credit = self.credit.messages();
        claimer.standing = Some(pb::Standing {
            credit,
            ..self.standing.clone()
        });
    }

    /// Waits for credit. The leader is told meanwhile that the session is there: otherwise another one may get what it has.
    async fn credit_for(&self, claimer: &mut Claimer, shards: u64) -> Result<Result<v1::ReadCredit, End>, TakeError> {
        let mut credit = Box::pin(self.credit.take(shards));
        // Others may wait until this client has enough.
        let mut pause = if claimer.said.has_ranks { Duration::ZERO } else { ALIVE };
        loop {
            tokio::select! {
                biased;
                credit = &mut credit => return Ok(Ok(credit)),
                () = tokio::time::sleep(pause) => {
                    claimer.rest();
                    self.say_standing(claimer);
                    claimer.wait(Duration::ZERO).await?;
                    if let Some(end) = self.why_over(claimer) {
                        return Ok(Err(end));
                    }
                    pause = ALIVE;
                }
            }
        }
    }

    async fn generation_now(&self) -> u64 {
        let mut generation = self.generation.subscribe();
        let known = generation.wait_for(|generation| *generation > 0).await;
        known.map_or(0, |generation| *generation)
    }

    fn grant_back(&self, messages: u64) {
        if messages > 0 {
            self.credit.grant(v1::ReadCredit { messages, bytes: 0 });
        }
    }

    /// Sends what was claimed, as far as the credit goes. False: the client is gone.
    async fn send_claimed(&self, claimer: &mut Claimer, credit: &mut v1::ReadCredit) -> Result<bool, TakeError> {
        let metrics = self.service.broker.metrics();
        let returned = &self.returned[claimer.access.place.index as usize];
        while credit.messages > 0 && credit.bytes > 0 && !self.credit.is_over() {
            let Ok(room) = self.output.room().await else {
                return Ok(false);
            };
            let Some(taken) = claimer.next(credit.messages, credit.bytes.min(room.bytes())).await? else {
                break;
            };
            let delivery = match self.spec.headers_only {
                true => without_payloads(taken.delivery)?,
                false => taken.delivery,
            };
            let (count, size, ranges) = (delivery.messages, delivery.batch.len() as u64, delivery.ranges());
            let mut batch = v1::ConsumeBatch {
                batch: Some(frame_of(claimer.access.place.index, delivery, bytes::Bytes::new())),
                attempt: taken.attempt,
                age_us: u64::MAX,
            };
            let Ok(room) = self.output.fit(room, batch.encoded_len() + FRAME_BYTES).await else {
                return Ok(false);
            };
            let sending = returned.sending.lock().await;
            if claimer.is_overdue() || self.credit.is_over() || returned.is_new.swap(false, Ordering::Relaxed) {
                for (from, to) in ranges.into_iter().rev() {
                    claimer.put_back(from, to, taken.attempt);
                }
                claimer.forget_if_overdue();
                break;
            }
            credit.messages = credit.messages.saturating_sub(count);
            credit.bytes = credit.bytes.saturating_sub(size);
            self.credit.spend_bytes(size);
            claimer.sent(size);
            metrics.read(count, size);
            if self.spec.ack() == AckPolicy::All {
                returned.sent.lock().add(&ranges);
            }
            batch.age_us = u64::try_from(claimer.claimed_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            if self
                .output
                .send(Ok(response(Out::Batch(batch))), Some(room))
                .await
                .is_err()
            {
                return Ok(false);
            }
            drop(sending);
            if self.spec.ack() == AckPolicy::None {
                let delivered = ranges.iter().flat_map(|(from, to)| [from.get(), to.since(*from)]);
                claimer.acknowledge(delivered.collect()).await?;
            }
        }
        claimer.give_back().await?;
        Ok(true)
    }

    /// Returns what the client holds, if it has said `stop`. A connection that it has given up ends in the same way, and then it may
    /// still work on it, and acknowledge it in its next session. But an exclusive consumer goes to the next client at once.
    async fn release(&self, end: &End, claimers: Vec<Mutex<Claimer>>) {
        let is_done = matches!(end, End::Closed) && self.credit.is_over();
        let returns = is_done || self.spec.sharing() == ConsumerSharing::Exclusive;
        let ended = claimers.into_iter().map(Mutex::into_inner);
        let ended = ended.map(async |mut claimer: Claimer| drop(claimer.end(returns).await));
        futures_util::future::join_all(ended).await;
    }
}
