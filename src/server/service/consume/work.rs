//! Serves `Work` by acting as the client library of a program that has only generated stubs.
//!
//! The worker is a client of decoded consumer sessions, which may be in another region. It reopens a session after
//! `go_away`, so an edit of the consumer interrupts no job.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::DeliveryHandler;
use super::claimer::ack_wait;
use super::session::UNRESPONSIVE;
use super::tokens::TokenIssuer;
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::model::limits::DEAD_REASON_BYTES_MAX;
use crate::wire::v1::consume_session_request::Frame;
use crate::wire::v1::{self, AckKind, AckPolicy, ConsumerSharing};
use crate::{OPEN_TIMEOUT, ServiceError};

const CONCURRENCY_MAX: u32 = 256;
/// The redelivery delay after a failed job, if the consumer has no backoff.
const RETRY_DELAY_US: u64 = 1_000_000;
const CANCEL_DELAY: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// No further jobs are requested while this many results are unconfirmed.
const UNCONFIRMED_MAX: usize = 1_024;
const QUEUED_FRAMES_MAX: usize = 1_024;
/// A session ID that makes an ack non-cumulative.
const NO_SESSION: u64 = u64::MAX;

type Items<T, E> = BoxStream<'static, Result<T, E>>;
/// Starts a decoded consumer session with the caller's credentials.
type Connect<E> = Box<dyn Fn(Items<v1::ConsumeSessionRequest, E>) -> Items<v1::DecodedConsumeResponse, E> + Send>;

impl DeliveryHandler {
    /// Turns the messages of the sessions that `connect` opens into jobs.
    pub fn work<E: From<ServiceError> + Send + 'static>(
        &self,
        input: Items<v1::WorkRequest, E>,
        connect: Connect<E>,
    ) -> Items<v1::Job, E> {
        let ((output, jobs), (end, ended)) = (mpsc::channel(1), oneshot::channel());
        self.admission.tasks.spawn("worker", async move {
            tokio::select! {
                result = run(input, connect, &output) => drop(end.send(result)),
                () = output.closed() => {}
            }
        });
        let result = async { ended.await.unwrap_or_else(|_| Err(ServiceError::stopping().into())) };
        let error = stream::once(result).filter_map(|result| std::future::ready(result.err().map(Err)));
        ReceiverStream::new(jobs).map(Ok).chain(error).boxed()
    }
}

fn bad_request(message: String) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, message)
}

async fn run<E: From<ServiceError> + 'static>(
    mut input: Items<v1::WorkRequest, E>,
    connect: Connect<E>,
    output: &mpsc::Sender<v1::Job>,
) -> Result<(), E> {
    let first = timeout(OPEN_TIMEOUT, input.try_next()).await.unwrap_or(Ok(None))?;
    let Some(open) = first.and_then(|first| first.open) else {
        let message = format!("the first request must set `open`, and must arrive within {OPEN_TIMEOUT:?}");
        return Err(ServiceError::new(reason::NO_OPEN, message).into());
    };
    if open.concurrency > CONCURRENCY_MAX {
        return Err(bad_request(format!("concurrency must be at most {CONCURRENCY_MAX}")).into());
    }
    let mut worker = Worker::default();
    while !(worker.is_closed && worker.unconfirmed.is_empty()) {
        let (frames, receiver) = mpsc::channel(QUEUED_FRAMES_MAX);
        let requests = ReceiverStream::new(receiver).map(|frame| v1::ConsumeSessionRequest { frame: Some(frame) });
        let mut responses = connect(requests.map(Ok).boxed());
        worker.frames = Some(frames);
        let request = v1::ConsumeOpen {
            namespace: open.namespace.clone(),
            stream: open.stream.clone(),
            consumer: open.consumer.clone(),
            client: open.client.clone(),
            credit: Some(v1::ReadCredit::default()),
            resume_token: worker.session.resume_token.clone(),
            ..Default::default()
        };
        worker.send(Frame::Open(request)).await;
        let opened = responses.try_next().await?.and_then(|first| first.opened);
        let opened = opened.ok_or_else(ServiceError::stopping)?;
        let spec = opened.consumer.as_ref().and_then(|consumer| consumer.spec.as_ref());
        // `Settle` would make an ack cumulative under the policy `all`, and could release a key whose job runs elsewhere.
        let has_tokens = spec.is_some_and(|spec| {
            !matches!(spec.ack(), AckPolicy::All | AckPolicy::None)
                && !matches!(spec.sharing(), ConsumerSharing::Keyed | ConsumerSharing::Exclusive)
        });
        let names = (&*open.namespace, &*open.stream, &*open.consumer);
        worker.tokens = has_tokens.then_some(TokenIssuer::new(names, &opened.resume_token, 0)?);
        worker.resume(opened).await;
        worker
            .serve(open.concurrency.max(1) as usize, &mut input, responses, output)
            .await?;
    }
    Ok(())
}

#[derive(Default)]
struct Worker {
    session: v1::ConsumeOpened,
    tokens: Option<TokenIssuer>,
    /// The input of the session, until the worker closes it.
    frames: Option<mpsc::Sender<Frame>>,
    /// The jobs without a result, by ID, each with its progress report. That is `None` if the delivery was voided.
    open: BTreeMap<u64, Option<v1::Ack>>,
    unsent: VecDeque<v1::Job>,
    /// The acks that are not durable yet, by the number of their frame.
    unconfirmed: BTreeMap<u64, v1::Ack>,
    last_job: u64,
    last_frame: u64,
    /// The number of the last frame that is durable.
    confirmed: u64,
    /// Whether the client only finishes its running jobs.
    is_stopping: bool,
    /// Whether the client has closed its side.
    is_closed: bool,
}

impl Worker {
    async fn send(&self, frame: Frame) {
        // If the session has ended, its responses have the reason.
        if let Some(frames) = &self.frames {
            let _ = frames.send(frame).await;
        }
    }

    async fn send_acks(&self, acks: Vec<v1::Ack>, number: u64) {
        let stop = self.is_closed;
        self.send(Frame::Acks(v1::ConsumeAcks { acks, number, stop })).await;
    }

    /// Continues in a new session. After a reset or a region failover, an earlier ack could apply to another delivery.
    async fn resume(&mut self, opened: v1::ConsumeOpened) {
        let identity = |opened: &v1::ConsumeOpened| opened.consumer.as_ref().map(|one| (one.id, one.reset_revision));
        if opened.failover.is_some() || identity(&opened) != identity(&self.session) {
            self.open.values_mut().for_each(|progress| *progress = None);
            self.unconfirmed.clear();
        }
        self.session = opened;
        self.send_acks(self.unconfirmed.values().cloned().collect(), self.last_frame)
            .await;
    }

    /// Runs until the session has ended.
    async fn serve<E: From<ServiceError>>(
        &mut self,
        concurrency: usize,
        input: &mut Items<v1::WorkRequest, E>,
        mut responses: Items<v1::DecodedConsumeResponse, E>,
        output: &mpsc::Sender<v1::Job>,
    ) -> Result<(), E> {
        let spec = self
            .session
            .consumer
            .clone()
            .and_then(|one| one.spec)
            .unwrap_or_default();
        let (open_max, credit_max) = match spec.sharing() {
            ConsumerSharing::Exclusive => (1, 1),
            // A claim gets only keys without a held message, so single claims never open two jobs of one key.
            ConsumerSharing::Keyed => (concurrency, 1),
            ConsumerSharing::Shared | ConsumerSharing::Unspecified => (concurrency, concurrency),
        };
        let mut progress = interval((ack_wait(&spec) / 3).min(PROGRESS_INTERVAL_MAX));
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut credit, mut is_sent_away) = (0, false);
        loop {
            if self.is_closed && !self.open.is_empty() {
                self.close().await;
            }
            // No message follows the confirmation of `stop`.
            if (self.is_closed && self.confirmed == self.last_frame) || (is_sent_away && self.open.is_empty()) {
                self.frames = None;
            }
            let more = open_max
                .saturating_sub(self.open.len())
                .min(credit_max)
                .saturating_sub(credit);
            // A voided job no longer holds its key.
            let holds_all_keys = self.open.values().all(Option::is_some);
            if more > 0 && holds_all_keys && !self.is_stopping && self.unconfirmed.len() < UNCONFIRMED_MAX {
                credit += more;
                let messages = more as u64;
                self.send(Frame::Credit(v1::ReadCredit { messages, bytes: 0 })).await;
            }
            tokio::select! {
                Ok(slot) = output.reserve(), if !self.unsent.is_empty() => slot.send(self.unsent.pop_front().unwrap_or_default()),
                // Unread responses stay within the session's memory budget.
                response = responses.try_next(), if self.unsent.is_empty() => {
                    let Some(response) = response? else { return Ok(()) };
                    if response.go_away.as_ref().is_some_and(|away| away.reason == UNRESPONSIVE) {
                        return Err(ServiceError::from(ReadError::NotReading { seconds: 10 }).into());
                    }
                    is_sent_away |= response.go_away.is_some();
                    credit = credit.saturating_sub(response.deliveries.len());
                    self.receive(response);
                }
                request = input.try_next(), if !self.is_closed => match request? {
                    Some(request) => self.settle(request.result.unwrap_or_default()).await?,
                    None => {
                        // A cancelled call also ends the input. It closes the output next, and must count as an attempt.
                        tokio::time::sleep(CANCEL_DELAY).await;
                        self.close().await;
                    }
                },
                _ = progress.tick(), if !self.open.is_empty() => self.send_acks(self.open.values().flatten().cloned().collect(), 0).await,
            }
        }
    }

    fn receive(&mut self, response: v1::DecodedConsumeResponse) {
        if let Some(acked) = response.acked {
            self.confirmed = acked.through;
            self.unconfirmed = self.unconfirmed.split_off(&(acked.through + 1));
        }
        for delivery in response.deliveries {
            let message = delivery.message.unwrap_or_default();
            let progress = v1::Ack {
                shard: message.shard,
                sequence: message.sequence,
                kind: AckKind::InProgress.into(),
                delay_us: delivery
                    .retry_delay_us
                    .filter(|delay| *delay > 0)
                    .unwrap_or(RETRY_DELAY_US),
                session: self.session.session,
                attempt: delivery.attempt,
                ..Default::default()
            };
            let is_same = |known: &&mut v1::Ack| (known.shard, known.sequence) == (message.shard, message.sequence);
            // The ack wait of an open job can expire during an outage. The job then takes the new delivery.
            if let Some(known) = self.open.values_mut().flatten().find(is_same) {
                *known = progress;
            } else {
                let ack_token = self
                    .tokens
                    .as_mut()
                    .map(|tokens| tokens.issue(&message, delivery.attempt));
                let ack_token = ack_token.unwrap_or_default();
                self.last_job += 1;
                self.open.insert(self.last_job, Some(progress));
                self.unsent.push_back(v1::Job {
                    id: self.last_job,
                    message: Some(message),
                    attempt: delivery.attempt,
                    ack_token,
                });
            }
        }
    }

    async fn settle(&mut self, result: v1::JobResult) -> Result<(), ServiceError> {
        let unknown = || {
            bad_request(format!(
                "job {} is not open; set `result.id` to the ID of a job, once",
                result.id
            ))
        };
        if (result.retry_after_us.is_some() || result.stopping) && result.error.is_none() {
            let why = "a result with `retry_after_us` or `stopping` needs an `error`";
            return Err(bad_request(why.to_owned()));
        }
        self.is_stopping |= result.stopping;
        let Some(mut ack) = self.open.remove(&result.id).ok_or_else(unknown)? else {
            return Ok(());
        };
        ack.reason = result.error().chars().take(DEAD_REASON_BYTES_MAX).collect();
        if result.dead {
            ack.set_kind(AckKind::Dead);
        } else if result.stopping {
            ack.set_kind(AckKind::Unused);
        } else if result.error.is_none() {
            (ack.kind, ack.session) = (AckKind::Done.into(), NO_SESSION);
        } else {
            ack.set_kind(AckKind::Return);
            ack.delay_us = result.retry_after_us.unwrap_or(ack.delay_us);
        }
        self.last_frame += 1;
        self.unconfirmed.insert(self.last_frame, ack.clone());
        self.send_acks(vec![ack], self.last_frame).await;
        Ok(())
    }

    /// Stops the deliveries. An orderly exit does not count as an attempt of the open jobs.
    async fn close(&mut self) {
        self.is_closed = true;
        self.unsent.clear();
        let mut acks = Vec::from_iter(std::mem::take(&mut self.open).into_values().flatten());
        acks.iter_mut().for_each(|ack| ack.set_kind(AckKind::Unused));
        self.last_frame += 1;
        self.send_acks(acks, self.last_frame).await;
    }
}
