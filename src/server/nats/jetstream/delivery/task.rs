//! Moves one consumer's messages to its pull requests or its deliver subject.

mod priority;
mod waiting;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::pull::{Heartbeat, Pull};
use super::push::FlowControl;
use super::samples::Sampler;
use super::source::Source;
use super::{Command, Handle, Key, Ordered, Owner, PULLS_MAX, Progress};
use crate::Nats;
use crate::base::{RetryClass, reason};
use crate::bus::{Message, Publisher, Subscription};
use crate::headers::{HeaderBlock, render};
use crate::jetstream::acks::AckSubject;
use crate::jetstream::consumer_config::{ConsumerConfig, PriorityPolicy};
use crate::jetstream::json::now_us;
use crate::service::{OrderedReader, RequestContext, ServiceError, StreamView, drained};
use crate::wire::v1;

/// Time after which the task of a stored consumer ends if no client pulls.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time between two checks that the subscribers still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const DELETED: &str = "409 Consumer Deleted";

/// The event that starts the next delivery round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    Nothing,
    Messages,
    Demand,
    /// The end of another client's pin.
    Pin,
    Retry,
}

pub(super) struct Task {
    nats: Arc<Nats>,
    pub key: Key,
    pub handle: Arc<Handle>,
    commands: mpsc::Receiver<Command>,
    /// The command that interrupted a waiting claim. It belongs to the next round.
    next_command: Option<Command>,
    /// The caller for whom a stored consumer is looked up. `None` for an ordered consumer.
    context: Option<RequestContext>,
    source: Option<Source>,
    config: ConsumerConfig,
    ack_subject: AckSubject,
    progress: Progress,
    /// Boxed, because a request moves to the back after each message.
    pulls: VecDeque<Box<Pull>>,
    reports: Vec<oneshot::Sender<()>>,
    heartbeat: Heartbeat,
    flow: Option<FlowControl>,
    /// Lets the clients of other clusters find a stored push consumer.
    announcement: Option<Subscription>,
    publisher: Publisher,
    last_active: Instant,
    /// The ID of the pin whose requests are served, or 0 for the requests without one.
    pin: u64,
    stream: Option<Arc<StreamView>>,
}

impl Task {
    fn new(nats: Arc<Nats>, key: Key, ordered: Option<Ordered>, stop: CancellationToken) -> Self {
        let (sender, commands) = mpsc::channel(PULLS_MAX);
        Self {
            nats,
            ack_subject: AckSubject::ordered(&key.stream, &key.name),
            key,
            handle: Arc::new(Handle {
                commands: sender,
                stop,
                progress: Mutex::default(),
                ordered,
            }),
            commands,
            next_command: None,
            context: None,
            source: None,
            config: ConsumerConfig::default(),
            progress: Progress::default(),
            pulls: VecDeque::new(),
            reports: Vec::new(),
            heartbeat: Heartbeat::new(0),
            flow: None,
            announcement: None,
            publisher: Publisher::default(),
            last_active: Instant::now(),
            pin: 0,
            stream: None,
        }
    }

    pub fn stored(nats: Arc<Nats>, key: Key, context: RequestContext) -> Self {
        Self {
            context: Some(context),
            ..Self::new(nats, key, None, CancellationToken::new())
        }
    }

    pub fn ordered(
        nats: Arc<Nats>,
        key: Key,
        ordered: Ordered,
        (reader, progress): (OrderedReader, Progress),
        stream: Arc<StreamView>,
    ) -> Self {
        let stop = stream.removal.child_token();
        let config = ordered.config.clone();
        let mut task = Self {
            source: Some(Source::Ordered(Box::new(reader))),
            progress,
            stream: Some(stream),
            ..Self::new(nats, key, Some(ordered), stop)
        };
        *task.handle.progress.lock() = progress;
        task.configure(config);
        task
    }

    fn configure(&mut self, config: ConsumerConfig) {
        self.config = config;
        if self.key.owner == Owner::Push {
            let Key { namespace, stream, .. } = &self.key;
            self.announcement
                .replace(self.nats.announce_push(namespace, stream, &self.config.deliver_subject));
        }
        if self.is_push() {
            self.heartbeat = Heartbeat::new(self.config.idle_heartbeat);
            self.flow = self
                .config
                .flow_control
                .then(|| FlowControl::new(&self.nats.bus, &self.key));
        }
    }

    fn is_push(&self) -> bool {
        self.config.is_push() && !matches!(self.key.owner, Owner::Credential(..))
    }

    fn has_subscriber(&self) -> bool {
        self.is_push() && self.nats.is_push_bound(&self.key.namespace, &self.config)
    }

    fn is_blocked(&self) -> bool {
        self.publisher.is_congested() || self.flow.as_ref().is_some_and(FlowControl::is_stalled)
    }

    pub async fn run(mut self) {
        loop {
            if let Some(command) = self.next_command.take() {
                self.accept(command);
            }
            while self.pulls.len() <= PULLS_MAX
                && let Ok(command) = self.commands.try_recv()
            {
                self.accept(command);
            }
            if *self.nats.draining.borrow() {
                self.end_pulls(|_| Some(HeaderBlock::status("409 Server Shutdown")));
            }
            if self.try_exit() {
                return;
            }
            let wait = self.round().await.unwrap_or_else(|error| self.recover(&error));
            self.send_statuses(matches!(wait, Wait::Messages | Wait::Pin));
            self.progress.waiting = self.pulls.len();
            *self.handle.progress.lock() = self.progress;
            self.reports.clear();
            if self.next_command.is_some() || (wait == Wait::Messages && self.claim_wait().is_some()) {
                continue;
            }
            if let Err(error) = self.wait(wait).await
                && self.recover(&error) == Wait::Retry
            {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn accept(&mut self, command: Command) {
        match command {
            Command::Pull(pull) if self.pulls.len() >= PULLS_MAX => self.nats.respond(
                &self.key.namespace,
                &pull.reply,
                HeaderBlock::status("409 Exceeded MaxWaiting"),
                &[],
            ),
            Command::Pull(pull) => self.pulls.push_back(pull),
            Command::Report(report) => self.reports.push(report),
        }
    }

    fn idle_deadline(&self) -> Instant {
        let is_ordered = self.key.owner == Owner::Ordered;
        self.last_active
            + if is_ordered {
                Duration::from_nanos(self.config.inactive_threshold)
            } else if self.key.owner != Owner::Push && self.source.is_none() && self.pulls.is_empty() {
                // The lookup has failed, so the task has nothing worth keeping.
                Duration::ZERO
            } else {
                IDLE_TIMEOUT
            }
    }

    /// Unregisters the task if it was stopped or is idle.
    fn try_exit(&mut self) -> bool {
        if !self.pulls.is_empty() || self.key.owner == Owner::Push || self.has_subscriber() {
            self.last_active = Instant::now();
        }
        let is_stopped = self.handle.stop.is_cancelled();
        if is_stopped {
            self.end_pulls(|_| Some(HeaderBlock::status(DELETED)));
        } else if Instant::now() < self.idle_deadline() {
            return false;
        }
        let mut handles = self.nats.deliveries.handles.lock();
        if !is_stopped && !self.commands.is_empty() {
            return false;
        }
        if handles
            .get(&self.key)
            .is_some_and(|handle| Arc::ptr_eq(handle, &self.handle))
        {
            handles.remove(&self.key);
        }
        true
    }

    /// Ends the pull requests for which `status` returns a final status.
    fn end_pulls(&mut self, mut status: impl FnMut(&Pull) -> Option<HeaderBlock>) {
        self.pulls.retain(|pull| {
            let Some(status) = status(pull) else { return true };
            self.nats.respond(&self.key.namespace, &pull.reply, status, &[]);
            false
        });
    }

    /// Looks up a stored consumer if its cached settings are missing or outdated, or would reject a request.
    async fn bind(&mut self) -> Result<(), ServiceError> {
        let Some(context) = &self.context else { return Ok(()) };
        let is_rejected = |pull: &Pull| !pull.is_established && pull.rejection(&self.config).is_some();
        let is_removed = self.stream.as_ref().is_some_and(|stream| stream.removal.is_cancelled());
        let is_current = self
            .source
            .as_ref()
            .is_some_and(|source| !source.is_outdated() && !is_removed)
            && !self.pulls.iter().any(|pull| is_rejected(pull));
        if is_current || (self.pulls.is_empty() && self.key.owner != Owner::Push) {
            return Ok(());
        }
        self.source = None;
        let Key {
            namespace,
            stream,
            name,
            ..
        } = &self.key;
        let consumer = self
            .nats
            .service
            .delivery
            .bind(context.clone(), namespace, stream, name)
            .await?;
        self.configure(ConsumerConfig::of(&consumer.spec()));
        self.ack_subject = AckSubject::stored(&consumer, self.config.idle_heartbeat > 0);
        self.stream = Some(consumer.stream().clone());
        let (mut puller, delivered) = consumer.into_puller().await?;
        puller.skip_below(self.config.opt_start_seq);
        self.apply_priority_policy(&mut puller);
        if delivered == 0 {
            self.progress.last_sequence = 0;
        }
        (self.source, self.progress.delivered) = (Some(Source::Stored(Box::new(puller))), delivered);
        Ok(())
    }

    /// Removes the requests that cannot be served, and returns the number of messages that can be sent.
    fn demand(&mut self) -> u64 {
        let (mut waiting, mut messages) = (0, 0u64);
        self.pulls.retain(|pull| {
            let excess = || (waiting >= self.config.max_waiting).then(|| "409 Exceeded MaxWaiting".to_owned());
            if !pull.is_established
                && let Some(status) = pull.rejection(&self.config).or_else(excess)
            {
                self.nats
                    .respond(&self.key.namespace, &pull.reply, HeaderBlock::status(&status), &[]);
                return false;
            }
            let has_subscriber = pull.has_subscriber(&self.nats.bus, &self.key.namespace);
            waiting += u64::from(has_subscriber);
            if has_subscriber && pull.is_ready(self.pin) {
                messages = messages.saturating_add(pull.messages);
            }
            has_subscriber
        });
        if self.has_subscriber() {
            messages = u64::MAX;
        } else if let Some(flow) = &self.flow {
            flow.reset();
        }
        if self.is_blocked() { 0 } else { messages }
    }

    async fn round(&mut self) -> Result<Wait, ServiceError> {
        self.bind().await?;
        if self.is_pinning() {
            Box::pin(self.deliver_pinned()).await
        } else {
            self.deliver().await
        }
    }

    /// Delivers one page of messages.
    async fn deliver(&mut self) -> Result<Wait, ServiceError> {
        let demand = self.demand();
        if let Some(Source::Stored(puller)) = &mut self.source
            && puller.set_demand(demand)
        {
            puller.report_demand().await?;
        }
        let must_count = self.key.owner == Owner::Ordered && !self.reports.is_empty();
        let claim_wait = self.claim_wait();
        let Some(mut source) = self.source.take_if(|_| demand > 0 || must_count) else {
            return Ok(Wait::Demand);
        };
        let filled = if let (Source::Stored(puller), Some(wait)) = (&mut source, claim_wait) {
            self.fill_waiting(puller, demand, wait).await
        } else {
            source.fill(demand).await
        };
        let wait = if demand == 0 {
            Wait::Demand
        } else if filled.is_err() || source.is_outdated() {
            Wait::Nothing
        } else if self.key.owner == Owner::Push
            && self.nats.service.access_mode() == v1::AccessMode::Closed
            && !self
                .nats
                .has_audience(&self.key, &self.config, source.claimed_subjects())
                .await
        {
            Wait::Retry
        } else {
            self.pulls.iter_mut().for_each(|pull| pull.is_established = true);
            self.send_page(&mut source)
        };
        self.progress.remaining = source.remaining();
        let finished = source.finish().await;
        self.source = Some(source);
        filled.and(finished).map(|()| wait)
    }

    fn send_page(&mut self, source: &mut Source) -> Wait {
        let (Some(_), Some(view)) = (source.peek(), self.stream.clone()) else {
            return Wait::Messages;
        };
        // Requests can expire while the page is claimed.
        let (now, mut reply, namespace, stream) = (
            Instant::now(),
            String::new(),
            self.key.namespace.clone(),
            self.key.stream.clone(),
        );
        self.end_pulls(|pull| pull.end(now, false));
        let time_us = now_us();
        let sampler = Sampler::of(source, &self.config);
        while let Some(v1::Delivery {
            message: Some(stored),
            attempt,
            ..
        }) = source.peek()
            && let Some(content) = &stored.message
        {
            let pending = source.remaining().saturating_sub(u64::from(*attempt == 1));
            self.ack_subject
                .write(&mut reply, stored, *attempt, self.progress.delivered + 1, pending);
            let (mut headers, payload) = render(&view.spec, stored);
            let mut payload = &payload[..];
            if self.pin != 0 {
                headers = headers.with_number("Nats-Pin-Id", self.pin);
            }
            if let Some(sampler) = &sampler {
                self.nats
                    .deliveries
                    .samples
                    .record(sampler, (stored.sequence, *attempt), self.progress.delivered + 1);
            }
            if self.config.headers_only {
                (headers, payload) = (headers.with_number("Nats-Msg-Size", payload.len() as u64), &[]);
            }
            let headers = &headers.finish();
            let message = Message {
                namespace: &namespace,
                subject: "",
                reply: &reply,
                stream: &stream,
                stored_subject: &content.subject,
                headers,
                payload,
            };
            let size = (content.subject.len() + reply.len() + headers.len() + payload.len()) as u64;
            if self.is_push() {
                // The worker may have left since the page was claimed, and a wildcard subscriber would accept the rest.
                if !self.has_subscriber() || !self.push(&message, size, now) {
                    return Wait::Retry;
                }
            } else if !self.answer_pull(&message, (stored.sequence, *attempt), size, now) {
                break;
            }
            self.progress.delivered += 1;
            self.progress.delivered_us = Some(time_us);
            self.progress.last_sequence = self.progress.last_sequence.max(stored.sequence);
            source.advance();
        }
        Wait::Nothing
    }

    /// Returns `false` if no subscriber accepted the message.
    fn push(&mut self, message: &Message<'_>, size: u64, now: Instant) -> bool {
        let (bus, subject) = (&self.nats.bus, &self.config.deliver_subject);
        if bus.publish_in_cluster(&Message { subject, ..*message }, &mut self.publisher) == 0 {
            return false;
        }
        self.heartbeat.reset(now);
        if let Some(flow) = &mut self.flow
            && flow.record(size)
        {
            let headers = &HeaderBlock::status("100 FlowControl Request").finish();
            let request = Message {
                namespace: message.namespace,
                subject,
                reply: flow.reply_subject(),
                headers,
                ..Message::default()
            };
            bus.publish_in_cluster(&request, &mut self.publisher);
        }
        true
    }

    /// Sends a message to the next request in turn. Returns `false` if no request accepted it.
    fn answer_pull(&mut self, message: &Message<'_>, (sequence, attempt): (u64, u32), size: u64, now: Instant) -> bool {
        let end = |pull: &Pull, status| {
            self.nats
                .respond(message.namespace, &pull.reply, pull.status(status), &[])
        };
        while let Some(index) = self.pulls.iter().position(|pull| pull.is_ready(self.pin))
            && let Some(mut pull) = self.pulls.remove(index)
        {
            // The requester may have left since the page was claimed.
            if !pull.has_subscriber(&self.nats.bus, message.namespace) {
                continue;
            }
            let size = pull.cost(size, self.ack_subject.extra_bytes);
            if pull.bytes.is_some_and(|bytes| bytes < size) {
                end(&pull, "409 Message Size Exceeds MaxBytes");
            } else if self.nats.bus.publish_in_cluster(
                &Message {
                    subject: &pull.reply,
                    ..*message
                },
                &mut pull.publisher,
            ) > 0
            {
                if let (Some(held), Some(ack_wait)) = (&pull.held, self.config.ack_wait_of(attempt)) {
                    held.sent(0, sequence..sequence + 1, ack_wait);
                }
                (pull.messages, pull.bytes, pull.has_received) =
                    (pull.messages - 1, pull.bytes.map(|bytes| bytes - size), true);
                pull.heartbeat.reset(now);
                match (pull.messages, pull.bytes) {
                    (_, Some(0)) | (0, None) => {}
                    (0, Some(_)) => end(&pull, "409 Batch Completed"),
                    (1.., _) => self.pulls.push_back(pull),
                }
                return true;
            }
        }
        false
    }

    /// Ends the requests that are over, and sends the heartbeats that are due.
    fn send_statuses(&mut self, is_drained: bool) {
        let now = Instant::now();
        self.end_pulls(|pull| pull.end(now, is_drained));
        self.send_heartbeats(now);
    }

    fn send_heartbeats(&mut self, now: Instant) {
        let heartbeat = |subject: &str| {
            let mut status = HeaderBlock::status("100 Idle Heartbeat")
                .with_number("Nats-Last-Consumer", self.progress.delivered)
                .with_number("Nats-Last-Stream", self.progress.last_sequence);
            if let Some(flow) = self.flow.as_ref().filter(|flow| flow.is_stalled()) {
                status = status.with("Nats-Consumer-Stalled", flow.reply_subject());
            }
            self.nats.respond(&self.key.namespace, subject, status, &[]);
        };
        for pull in &mut self.pulls {
            if pull.heartbeat.fire(now) {
                heartbeat(&pull.reply);
            }
        }
        if self.heartbeat.fire(now) {
            heartbeat(&self.config.deliver_subject);
        }
    }

    /// Passes the pull requests to the stream's new writer, and keeps those that cannot be rerouted.
    fn reroute_pulls(&mut self, writer: &str) {
        // The new writer restarts the heartbeat timers, so clients would otherwise miss a heartbeat.
        let now = Instant::now();
        for pull in &mut self.pulls {
            pull.heartbeat.due = pull.heartbeat.due.and(Some(now));
        }
        self.send_heartbeats(now);
        for mut pull in std::mem::take(&mut self.pulls) {
            if pull.may_reroute(now)
                && let Some(upstream) = pull.upstream.take()
            {
                upstream.reroute_pull(&self.key, *pull, writer);
            } else {
                self.pulls.push_back(pull);
            }
        }
    }

    fn recover(&mut self, error: &ServiceError) -> Wait {
        tracing::debug!(
            stream = self.key.stream,
            consumer = self.key.name,
            error = error.message,
            "cannot deliver messages"
        );
        let was_bound = self.context.is_some() && self.source.take().is_some();

        if error.retry != RetryClass::CannotWork {
            return Wait::Retry;
        }
        let is_missing = matches!(
            error.reason,
            reason::CONSUMER_NOT_FOUND | reason::STREAM_NOT_FOUND | reason::STREAM_REMOVED
        );
        let has_moved = error.reason == reason::STREAM_IS_MIRROR && error.cluster.is_some();
        if has_moved && self.key.owner == Owner::Ordered {
            self.nats.respond(
                &self.key.namespace,
                &self.config.deliver_subject,
                HeaderBlock::sequence_gap(),
                &[],
            );
        } else if has_moved && let Some(writer) = &error.cluster {
            self.reroute_pulls(writer);
        }
        self.end_pulls(|pull| match (is_missing, pull.is_established) {
            // The client's next request is routed to the new writer.
            _ if has_moved => Some(pull.expired()),
            (true, true) => Some(HeaderBlock::status(DELETED)),
            // The request may be for a new consumer with the same name.
            (true, false) if was_bound => None,
            (true, false) if pull.has_waited => Some(HeaderBlock::status(DELETED)),
            (true, false) => Some(HeaderBlock::status("503")),
            (false, _) => Some(HeaderBlock::status(&format!("400 {}", error.message))),
        });
        if !matches!(self.key.owner, Owner::Credential(..)) {
            self.handle.stop.cancel();
        }
        Wait::Nothing
    }

    /// Returns the time of the next heartbeat or expiry, or `limit` if that is earlier.
    fn next_timer(&self, limit: Instant) -> Instant {
        let timers = self.pulls.iter().flat_map(|pull| [pull.deadline, pull.heartbeat.due]);
        timers.chain([self.heartbeat.due]).flatten().fold(limit, Instant::min)
    }

    async fn wait(&mut self, wait: Wait) -> Result<(), ServiceError> {
        if wait == Wait::Nothing {
            tokio::task::yield_now().await;
            return Ok(());
        }
        let limit = if wait == Wait::Retry {
            RETRY_DELAY
        } else {
            CHECK_INTERVAL
        };
        let idle = self.idle_deadline().max(Instant::now() + Duration::from_millis(10));
        let deadline = self.next_timer(idle.min(Instant::now() + limit));
        let (is_push, mut draining) = (self.is_push(), self.nats.draining.clone());
        let ready = async {
            match (wait, &mut self.source, &self.flow) {
                (Wait::Messages, Some(source), _) => return source.wait().await,
                (Wait::Pin, Some(Source::Stored(puller)), _) => return puller.wait_for_pin().await,
                (Wait::Demand, ..) if self.pulls.iter().any(|pull| pull.pin == self.pin) => {
                    let served = self.pulls.iter().filter(|pull| pull.pin == self.pin);
                    select_all(served.map(|pull| Box::pin(pull.publisher.drained()))).await;
                }
                (Wait::Demand, ..) if self.publisher.is_congested() => self.publisher.drained().await,
                (Wait::Demand, _, Some(flow)) if flow.is_stalled() => flow.answered().await,
                (Wait::Demand, ..) if is_push => {
                    self.nats
                        .bus
                        .wait_for_literal_interest(
                            &self.key.namespace,
                            &self.config.deliver_subject,
                            &self.config.deliver_group,
                        )
                        .await
                }
                _ => std::future::pending().await,
            }
            Ok(())
        };
        tokio::select! {
            result = ready => result?,
            Some(command) = self.commands.recv() => self.accept(command),
            () = sleep_until(deadline) => self.source.iter_mut().for_each(Source::drop_read_ahead),
            () = self.handle.stop.cancelled() => {}
            () = drained(&mut draining), if !self.pulls.is_empty() => {}
        }
        Ok(())
    }
}
