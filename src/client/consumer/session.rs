//! The task behind a consumer: one session after the other, and the acks that are not confirmed.

mod settling;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::buffer::PrefetchBuffer;
use super::line::{Line, Sent, request};
use super::outbox::{Command, Outbox};
use super::{Delivered, Standing};
use crate::config::GRPC_MESSAGE_BYTES_MAX;
use crate::connection::silence::{SILENT_READER, STUCK, stuck};
use crate::connection::{Backoff, Connection, Inbox, Repeat, may_repeat};
use crate::error::{ClientError, RetryClass, reason};
use crate::model::limits::{ACK_PENDING_DEFAULT, ACK_WAIT_DEFAULT_US};
use crate::reader::MessageBatch;
use crate::wire::v1::consumer_service_client::ConsumerServiceClient;
use crate::wire::v1::{self, consume_session_request::Frame as Out, consume_session_response::Frame as In};

/// Commands that one frame carries out.
const ACKS_MAX: usize = 10_000;
/// Frames that may wait for the connection.
const FRAMES: usize = 16;
/// After a frame with acks, further ones wait this long for each other: each frame costs a synced write on every replica …
const ACKS_EVERY: Duration = Duration::from_millis(10);
/// … unless the prefetch, or the consumer's limit of pending messages, is below this: then the next messages may depend on them.
const ROOM_MIN: u64 = 256;

pub(super) struct Session {
    connection: Arc<Connection>,
    stream: String,
    name: String,
    credit: v1::ReadCredit,
    standing: Standing,
    retry_for: Duration,
    /// Messages that the application does not take for so long go to another client.
    ack_wait: Duration,
    /// What was given back would come after later messages.
    keeps_order: bool,
    is_keyed: bool,
    /// The server takes back what such a consumer has when its session ends.
    is_exclusive: bool,
    /// See [`ACKS_EVERY`].
    may_hold_acks: bool,
    last_acks: Option<Instant>,
    /// The consumer's id; 0: not known yet.
    consumer: u64,
    /// With which revision it began again last.
    reset_revision: u64,
    /// How often that was seen.
    resets: u64,
    /// Of an exclusive consumer.
    session: u64,
    /// What the server calls the current session.
    holder: u64,
    buffer: Arc<PrefetchBuffer>,
    line: Option<Line>,
    /// The application waits for a message, which it has asked for.
    is_wanted: bool,
    /// Credit that the application has used since it was last returned.
    used: v1::ReadCredit,
    /// What the application has not taken yet. It counts against the credit of a new session.
    waiting: v1::ReadCredit,
    sent: VecDeque<Sent>,
    number: u64,
    closing: Option<oneshot::Sender<Result<(), ClientError>>>,
    /// The server was told to deliver nothing more.
    is_stopped: bool,
    /// Final acks have timed out: see [`GIVE_UP`](super::line::GIVE_UP).
    has_given_up: bool,
    /// With [`v1::AckPolicy::All`]: the acks that were given up. The next ack for their shard includes them.
    given_up: Vec<v1::Ack>,
    /// The consumer's settings and revision when the current session began.
    spec: v1::ConsumerSpec,
    revision: u64,
    /// The server has sent `go_away`.
    must_leave: bool,
}

fn lost(what: &str) -> ClientError {
    ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, what).with_retry(RetryClass::DidNotHappen)
}

/// What was acknowledged and not confirmed is of another consumer than the one that has the name now.
fn replaced(name: &str) -> ClientError {
    let message =
        format!("consumer {name:?} was removed, with or without its stream, and another one has its name now");
    ClientError::local(Code::NotFound, reason::CONSUMER_NOT_FOUND, message)
}

impl Session {
    pub(super) fn new(
        connection: Arc<Connection>,
        (stream, name): (String, String),
        credit: v1::ReadCredit,
        standing: Standing,
        retry_for: Duration,
        buffer: Arc<PrefetchBuffer>,
    ) -> Self {
        Self {
            connection,
            stream,
            name,
            credit,
            standing,
            retry_for,
            ack_wait: Duration::from_micros(ACK_WAIT_DEFAULT_US),
            keeps_order: false,
            is_keyed: false,
            is_exclusive: false,
            may_hold_acks: false,
            last_acks: None,
            consumer: 0,
            reset_revision: 0,
            resets: 0,
            session: 0,
            holder: 0,
            buffer,
            line: None,
            is_wanted: false,
            used: v1::ReadCredit::default(),
            waiting: v1::ReadCredit::default(),
            sent: VecDeque::new(),
            number: 0,
            closing: None,
            is_stopped: false,
            has_given_up: false,
            given_up: Vec::new(),
            spec: v1::ConsumerSpec::default(),
            revision: 0,
            must_leave: false,
        }
    }

    /// Messages are asked for one by one.
    fn is_on_demand(&self) -> bool {
        self.credit.messages == 1
    }

    /// Opens a session, with retries where they can help.
    pub(super) async fn open(&mut self, outbox: &Outbox) -> Result<(), ClientError> {
        let begun = Instant::now();
        let mut backoff = Backoff::new();
        let mut tried = 0;
        loop {
            let error = match self.open_once(outbox).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            tried += 1;
            if !may_repeat(&error, Repeat::Safe) || begun.elapsed() >= self.retry_for {
                return Err(error);
            }
            if tried >= self.connection.choices() {
                tokio::time::sleep(backoff.next()).await;
            }
        }
    }

    async fn open_once(&mut self, outbox: &Outbox) -> Result<(), ClientError> {
        let connection = Arc::clone(&self.connection);
        let (address, channel) = connection.session_channel(&self.stream).await?;
        let (same, used) = (channel.clone(), channel.clone());
        let open = v1::ConsumeOpen {
            namespace: connection.config.namespace.clone(),
            stream: self.stream.clone(),
            consumer: self.name.clone(),
            priority: self.standing.priority,
            min_behind: self.standing.min_behind,
            min_ack_pending: self.standing.min_ack_pending,
            client: self.standing.client.clone(),
            credit: Some(v1::ReadCredit {
                messages: match self.is_on_demand() {
                    true => u64::from(self.is_wanted),
                    false => self.credit.messages.saturating_sub(self.waiting.messages),
                },
                bytes: self.credit.bytes.saturating_sub(self.waiting.bytes),
            }),
        };
        let opening = async {
            let (requests, receiver) = mpsc::channel(FRAMES);
            requests
                .try_send(request(Out::Open(open)))
                .expect("the channel is empty");
            let mut client = ConsumerServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            let frames = client.consume_session(ReceiverStream::new(receiver)).await?;
            let mut frames = Inbox::new(frames.into_inner(), used);
            match frames.message(None).await?.and_then(|answer| answer.frame) {
                Some(In::Opened(opened)) => {
                    let line = Line {
                        requests,
                        frames,
                        address,
                    };
                    Ok((line, opened.session, opened.consumer.unwrap_or_default()))
                }
                Some(_) => Err(ClientError::bad_answer("the session did not begin with `opened`")),
                None => Err(lost("the server ended the session before it began")),
            }
        };
        let opened = match tokio::time::timeout(connection.config.call_timeout, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(lost("the server did not open the session")),
        };
        let (line, holder, consumer) = match connection.vet(address, &same, opened).await {
            Ok(opened) => opened,
            Err(error) => {
                connection.failed(address, same, &error).await;
                return Err(connection.explain(error));
            }
        };
        connection.answered(address);
        connection.learn(address, same).await;
        if self.consumer != 0 && consumer.id != self.consumer {
            return Err(replaced(&self.name));
        }
        // Messages may come again before the server has the acks that were given without a session.
        outbox.note_waiting_late();
        if self.consumer != 0 && consumer.reset_revision > self.reset_revision {
            // Its messages come again, also those whose acks are not confirmed.
            self.resets = outbox.reset();
            self.sent.clear();
            self.given_up.clear();
            for message in self.buffer.remove(|_| true) {
                outbox.push(Command::Taken(message.size));
            }
        } else if consumer.revision > self.revision {
            // It may have been paused while this client was disconnected.
            self.return_prefetched(outbox);
        }
        self.revision = consumer.revision;
        (self.consumer, self.reset_revision) = (consumer.id, consumer.reset_revision);
        let spec = consumer.spec.unwrap_or_default();
        self.spec = spec.clone();
        let shortest = spec.backoff_us.iter().copied().min().or(spec.ack_wait_us);
        // Less than the server waits, which began before the messages were sent.
        self.is_keyed = spec.sharing() == v1::ConsumerSharing::Keyed;
        self.keeps_order =
            self.is_keyed || spec.sharing() == v1::ConsumerSharing::Exclusive || spec.ack() == v1::AckPolicy::All;
        self.ack_wait = match spec.ack() {
            // Nobody else gets them.
            v1::AckPolicy::None => Duration::MAX,
            v1::AckPolicy::Unspecified | v1::AckPolicy::Explicit | v1::AckPolicy::All => {
                Duration::from_micros(shortest.unwrap_or(ACK_WAIT_DEFAULT_US)).mul_f64(0.9)
            }
        };
        outbox.set_ack_wait(self.ack_wait);
        self.buffer.configure(self.keeps_order, self.ack_wait);
        let pending_max = match spec.max_ack_pending {
            0 => ACK_PENDING_DEFAULT,
            max => max.into(),
        };
        self.may_hold_acks = !self.is_keyed && pending_max.min(self.credit.messages) >= ROOM_MIN;
        self.used = v1::ReadCredit::default();
        outbox.ack_all(spec.ack() == v1::AckPolicy::All);
        self.holder = holder;
        // What was not confirmed is said again: a message that is done twice is done, and one that was returned stays with whoever has
        // it by now.
        self.give_up_old_acks(outbox);
        for sent in &mut self.sent {
            sent.repeats += 1;
            let acks = v1::ConsumeAcks {
                acks: sent.acks.clone(),
                number: sent.number,
                stop: false,
            };
            if !line.send(Out::Acks(acks)).await {
                return Err(lost("the connection broke"));
            }
        }
        self.line = Some(line);
        self.is_stopped = false;
        // Without acks, what was sent is done, and does not come again.
        self.is_exclusive = spec.sharing() == v1::ConsumerSharing::Exclusive && spec.ack() != v1::AckPolicy::None;
        Ok(())
    }

    /// Whether the order of each key's messages counts.
    pub(super) fn is_keyed(&self) -> bool {
        self.is_keyed
    }

    /// Serves the application until it closes the consumer, drops it, or no server can be found.
    pub(super) async fn run(mut self, outbox: Arc<Outbox>) {
        let ended = self.serve(&outbox).await;
        // Closing this side tells the server that everything else may go to other clients.
        if let Some(Line {
            requests, mut frames, ..
        }) = self.line.take()
        {
            drop(requests);
            let rest = async { while let Ok(Some(_)) = frames.message(None).await {} };
            let _ = tokio::time::timeout(SILENT_READER, rest).await;
        }
        match (self.closing.take(), ended) {
            (Some(closing), ended) => drop(closing.send(ended)),
            (None, Err(error)) => {
                self.discard_if_deleted(&error);
                outbox.end(Some(error.clone()));
                return self.buffer.end(Some(error));
            }
            (None, Ok(())) => {}
        }
        outbox.end(None);
        self.buffer.end(None);
    }

    async fn serve(&mut self, outbox: &Arc<Outbox>) -> Result<(), ClientError> {
        loop {
            if self.closing.is_some() && self.is_stopped && self.sent.is_empty() && outbox.is_empty() {
                return if self.has_given_up {
                    Err(outbox.why_over())
                } else {
                    Ok(())
                };
            }
            // The consumer was dropped, and every message that it had given out: nothing can be acknowledged any more.
            let is_alone = self.buffer.is_closed() && Arc::strong_count(outbox) <= 1;
            let has_said_so = self.is_stopped || self.line.is_none();
            if is_alone && has_said_so && self.closing.is_none() && outbox.is_empty() && self.sent.is_empty() {
                return Ok(());
            }
            if std::mem::take(&mut self.must_leave) {
                self.leave(outbox).await;
                continue;
            }
            if self.line.is_none() {
                if self.is_exclusive {
                    self.session = outbox.begin_again();
                    for message in self.buffer.remove(|_| true) {
                        outbox.push(Command::Ack(message.unused(), None));
                    }
                    self.waiting = v1::ReadCredit::default();
                }
                // Messages may come again before the server has the acks that are repeated.
                outbox.note_late(self.sent.iter().flat_map(Sent::settled));
                self.open(outbox).await?;
            }
            let Some(line) = &mut self.line else { continue };
            let linger_until = self
                .last_acks
                .filter(|_| self.may_hold_acks)
                .map(|last| last + ACKS_EVERY);
            tokio::select! {
                stale = self.buffer.stale() => {
                    if self.keeps_order && stale.iter().any(|(_, gone)| gone.is_some()) {
                        // What is on its way must not come before what is given back.
                        self.line = None;
                    }
                    for (ack, gone) in stale {
                        if let Some(size) = gone {
                            outbox.push(Command::Taken(size));
                        }
                        outbox.push(Command::Ack(ack, None));
                    }
                }
                () = self.buffer.closed(), if !self.is_stopped => {
                    // When it is confirmed, everything that was on its way has come.
                    self.is_stopped = true;
                    self.number += 1;
                    self.sent.push_back(Sent::new(self.number, Vec::new(), Vec::new()));
                    let stop = v1::ConsumeAcks {
                        stop: true,
                        number: self.number,
                        acks: Vec::new(),
                    };
                    self.send(Out::Acks(stop)).await;
                }
                commands = outbox.take(ACKS_MAX, linger_until) => self.obey(commands).await,
                frame = line.frames.message(Some(SILENT_READER)) => self.take(frame, outbox),
                () = tokio::time::sleep(STUCK) => self.take(Err(stuck()), outbox),
            }
        }
    }

    async fn obey(&mut self, commands: Vec<Command>) {
        let (mut acks, mut waiting, mut wanted) = (Vec::new(), Vec::new(), 0);
        for command in commands {
            match command {
                Command::Want => {
                    self.is_wanted = true;
                    wanted = 1;
                }
                Command::Taken(bytes) => {
                    self.used.messages += u64::from(!self.is_on_demand());
                    self.used.bytes += bytes;
                    self.waiting.messages = self.waiting.messages.saturating_sub(1);
                    self.waiting.bytes = self.waiting.bytes.saturating_sub(bytes);
                }
                Command::Ack(ack, confirmed) => {
                    if ack.kind() == v1::AckKind::Done {
                        acks.extend(self.given_up.extract_if(.., |earlier| earlier.shard == ack.shard));
                    }
                    waiting.extend(confirmed.map(|confirmed| (ack.shard, confirmed)));
                    acks.push(ack);
                }
                Command::Close(unused, done) => {
                    acks.extend(unused);
                    self.closing = Some(done);
                }
            }
        }
        if !acks.is_empty() {
            self.last_acks = Some(Instant::now());
            self.number += 1;
            let number = self.number;
            self.sent.push_back(Sent::new(number, acks.clone(), waiting));
            let stop = false;
            self.send(Out::Acks(v1::ConsumeAcks { acks, number, stop })).await;
        }
        // Often enough that the server never waits, and rarely enough to cost nothing.
        let is_due = wanted > 0
            || (!self.is_on_demand() && self.used.messages >= self.credit.messages.div_ceil(4))
            || self.used.bytes >= self.credit.bytes.div_ceil(4);
        if is_due && self.closing.is_none() {
            let mut used = std::mem::take(&mut self.used);
            used.messages += wanted;
            self.send(Out::Credit(used)).await;
        }
    }

    async fn send(&mut self, frame: Out) {
        if let Some(line) = &self.line
            && !line.send(frame).await
        {
            self.line = None;
        }
    }

    fn take(&mut self, frame: Result<Option<v1::ConsumeSessionResponse>, tonic::Status>, outbox: &Arc<Outbox>) {
        let address = self.line.as_ref().map_or(0, |line| line.address);
        let frame = match frame {
            Ok(Some(answer)) => answer.frame,
            Ok(None) => return self.line = None,
            Err(status) => {
                let error = ClientError::from(status);
                self.connection.move_on(address, &error);
                self.discard_if_deleted(&error);
                self.line = None;
                if !may_repeat(&error, Repeat::Safe) {
                    // Opening another session tells whether it can go on.
                    tracing::debug!(%error, "a consumer's session has ended");
                }
                return;
            }
        };
        match frame {
            Some(In::Batch(batch)) => self.deliver(batch, outbox),
            Some(In::Acked(acked)) => self.confirm(acked, outbox),
            Some(In::GoAway(away)) => {
                let away = ClientError {
                    leader: away.addresses.first().cloned(),
                    ..ClientError::local(Code::Unavailable, reason::GO_AWAY, "the server asks to reconnect")
                };
                self.connection.move_on(address, &away);
                self.return_prefetched(outbox);
                self.must_leave = true;
            }
            Some(In::Nodes(nodes)) => self.connection.take_nodes(&nodes.nodes),
            // Heartbeats, and frames of a newer protocol version.
            Some(In::Opened(_) | In::Heartbeat(_)) | None => {}
        }
    }

    /// The server has what the application has returned.
    fn note_returned(&self, sent: &Sent, outbox: &Outbox) {
        for returned in sent.acks.iter().filter(|ack| ack.kind() == v1::AckKind::Return) {
            self.take_back(returned.shard, outbox);
        }
    }

    /// A message of this shard is with the server again. What is here of the shard goes back as well: it may have the same key.
    fn take_back(&self, shard: u32, outbox: &Outbox) {
        if !self.is_keyed {
            return;
        }
        for message in self.buffer.remove(|message| message.place().0 == shard) {
            outbox.push(Command::Taken(message.size));
            outbox.push(Command::Ack(message.unused(), None));
        }
        outbox.end_return(shard);
    }

    /// These have come again, under the same attempt: said once more, that they were not used would take them back.
    fn forget_unused(&mut self, came: &[Delivered]) {
        let has_come = |ack: &v1::Ack| {
            came.binary_search_by_key(&(ack.shard, ack.sequence), Delivered::place)
                .is_ok()
        };
        for sent in self.sent.iter_mut().filter(|sent| sent.has_unused) {
            sent.acks
                .retain(|ack| ack.kind() != v1::AckKind::Unused || !has_come(ack));
        }
    }

    fn deliver(&mut self, frame: v1::ConsumeBatch, outbox: &Arc<Outbox>) {
        let (attempt, age) = (frame.attempt, Duration::from_micros(frame.age_us));
        let backoff = Duration::from_micros(frame.retry_delay_us.unwrap_or_else(|| {
            // An older server does not send the delay.
            let steps = &self.spec.backoff_us;
            let step = steps.get(attempt.saturating_sub(1) as usize).or(steps.last());
            step.copied().unwrap_or(0)
        }));
        // Without keys from the server, all messages of a shard are treated as having the same one.
        let mut keys = frame.keys.into_iter().chain(std::iter::repeat(0));
        let batch = match MessageBatch::parse(frame.batch.unwrap_or_default()) {
            Ok(batch) => batch,
            Err(error) => {
                // What was damaged on its way is delivered again.
                tracing::warn!(%error, "a consumer's session is opened again");
                return self.line = None;
            }
        };
        let now = Instant::now();
        let since = now.checked_sub(age).unwrap_or(now);
        let size = (batch.encoded_bytes() as u64).div_ceil(u64::from(batch.len().max(1)));
        self.is_wanted = false;
        let mut messages = Vec::with_capacity(batch.len() as usize);
        for (sequence, record) in &batch {
            self.waiting.messages += 1;
            self.waiting.bytes += size;
            let mut delivered = Delivered {
                message: batch.to_owned_message(sequence, &record),
                attempt,
                backoff,
                key: keys.next().filter(|_| self.is_keyed),
                key_guard: None,
                size,
                until: None,
                session: self.session,
                resets: self.resets,
                holder: self.holder,
                stale_at: None,
                outbox: outbox.clone(),
            };
            delivered.hold_for(since, self.ack_wait);
            messages.push(delivered);
        }
        self.forget_unused(&messages);
        for unused in self.buffer.put(messages) {
            outbox.push(Command::Ack(unused.unused(), None));
        }
    }
}
