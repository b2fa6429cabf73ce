//! The background task of a publisher. It sends batches, handles responses, reconnects and resends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::Code;

use super::flight::{Completed, Flight, NextStep};
use super::leaders::Leaders;
use super::moment::Moment;
use super::open::{Transport, connection_lost, go_away_error, open};
use super::queue::Queue;
use super::stall::StallState;
use super::ticket::BatchReceipt;
use super::{BatchReport, PublisherConfig};
use crate::connection::liveness::BUSY_PROBE_DELAY;
use crate::connection::redirect::Redirects;
use crate::connection::{Connection, Idempotency, retry_backoff, should_retry};
use crate::error::{ClientError, RetryClass, reason};
use crate::message;
use crate::model::Codec;
use crate::wire::v1::{self, publish_session_request as request, publish_session_response as response};

/// How long to wait for outstanding responses after the server has asked the client to reconnect.
const GO_AWAY_TIMEOUT: Duration = Duration::from_secs(10);

/// If the connected node has not reached a shard's leader for this long, it may be partitioned, so another node is
/// tried.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Identifies a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Producer {
    pub(super) id: u64,
    pub(super) epoch: u64,
}

/// The stream and producer identity, which must stay the same across reconnects.
#[derive(Debug, Clone)]
pub(super) struct Identity {
    pub(super) stream_id: Arc<str>,
    pub(super) stream_epoch: u64,
    pub(super) producer: Producer,
}

pub(super) struct Session {
    /// The connection to the cluster that writes the stream. If that is a linked cluster, the client's own cluster
    /// forwards the calls.
    pub(super) connection: Arc<Connection>,
    pub(super) redirects: Redirects,
    /// The copy of the stream that the last session wrote to.
    pub(super) copy_id: String,
    /// Until this time, an earlier failed request to open the session may still reach the server and replace the
    /// current session. `SESSION_REPLACED` then causes a reconnect instead of an error.
    pub(super) late_open_deadline: Option<Instant>,
    pub(super) config: PublisherConfig,
    pub(super) queue: Arc<Queue>,
    pub(super) flight: Flight,
    pub(super) identity: Identity,
    pub(super) map_epoch: u64,
    /// When messages started waiting for a session.
    pub(super) waiting_since: Option<Instant>,
    /// The most informative error since the last ack.
    pub(super) last_error: Option<ClientError>,
    pub(super) waiting: StallState,
    /// With `stop_at_failure`, the failure after which no message may be stored.
    pub(super) stop: Option<ClientError>,
    pub(super) leaders: Leaders,
}

/// The reason why a session ended.
enum SessionEnd {
    /// The publisher is closed and all batches have completed.
    Done,
    /// The connection broke or the server asked the client to reconnect.
    Reconnect(ClientError),
    /// The server's producer state is behind the client's. Reopen the session to fetch its current sequences.
    Reopen,
    /// The node at this address index leads most shards, so the next session goes there.
    Move(usize),
    /// A permanent error.
    Fatal(ClientError),
}

impl Session {
    /// Runs until the publisher is closed and all batches have completed, or until a permanent error.
    pub(super) async fn run(mut self, transport: Transport) {
        let mut transport = Some(transport);
        let mut backoff = retry_backoff();
        loop {
            let end = match transport.take() {
                Some(transport) => {
                    let (end, progress) = self.serve(transport).await;
                    if progress {
                        backoff.reset();
                    }
                    end
                }
                None => match self.reopen().await {
                    Ok(reopened) => {
                        transport = Some(reopened);
                        continue;
                    }
                    Err(end) => end,
                },
            };
            self.flight.disconnected();
            if let Some(error) = self.stop.take() {
                return self.fail(error);
            }
            let error = match end {
                SessionEnd::Done => return,
                SessionEnd::Move(index) => {
                    self.connection.prefer(&self.config.stream, index);
                    continue;
                }
                SessionEnd::Fatal(e) => return self.fail(e),
                SessionEnd::Reopen => {
                    tokio::time::sleep(backoff.next_delay()).await;
                    continue;
                }
                SessionEnd::Reconnect(e) => e,
            };
            if let Err(e) = self.wait_before_reconnect(error, backoff.next_delay()).await {
                return self.fail(e);
            }
            if self.is_done() {
                return;
            }
        }
    }

    fn is_done(&self) -> bool {
        self.queue.is_closed() && self.flight.is_empty() && self.queue.is_empty()
    }

    /// Waits before reconnecting, and then until there is something to send. Fails if there has been no progress for
    /// too long.
    async fn wait_before_reconnect(&mut self, error: ClientError, pause: Duration) -> Result<(), ClientError> {
        tokio::time::sleep(pause).await;
        let mut idle = false;
        while self.flight.is_empty() && self.queue.is_empty() {
            idle = true;
            self.waiting_since = None;
            if self.queue.is_closed() {
                return Ok(());
            }
            self.queue.work.notified().await;
        }
        let now = Instant::now();
        self.waiting_since.get_or_insert(now);
        if idle {
            // Skip the timeout check, because the messages that arrived during the wait have not been tried yet.
            return Ok(());
        }
        self.check_timeout(now, error)
    }

    /// Returns whether the connected node may be partitioned from the shard's leader, so that another node should be
    /// tried.
    fn may_be_partitioned(&self, now: Instant, error: &ClientError) -> bool {
        let lacks_leader =
            ["NO_QUORUM", "LEADERLESS", "NOT_LEADER", "OUTCOME_UNKNOWN"].contains(&error.reason.as_str());
        let stuck = self.flight.idle_since();
        lacks_leader
            && self.connection.address_count() > 1
            && stuck.is_some_and(|since| now.saturating_duration_since(since) >= NO_LEADER_TIMEOUT)
    }

    /// Opens a new session as the same producer.
    async fn reopen(&mut self) -> Result<Transport, SessionEnd> {
        let opened = open(
            &self.connection,
            &self.config.stream,
            Some(self.identity.producer),
            !self.flight.needs_all_shards(),
        )
        .await;
        let (transport, opened) = match opened {
            Ok(opened) => opened,
            Err(e) if self.follow_redirect(&e) => return Err(SessionEnd::Reconnect(e)),
            Err(e) if should_retry(&e, Idempotency::Safe) => return Err(SessionEnd::Reconnect(e)),
            Err(e) => return Err(SessionEnd::Fatal(e)),
        };
        if *opened.stream_id != *self.identity.stream_id || opened.epoch != self.identity.stream_epoch {
            return Err(SessionEnd::Fatal(ClientError::local(
                Code::FailedPrecondition,
                "STREAM_REPLACED",
                format!(
                    "the stream was replaced while publishing: it was {} (epoch {}) and is now {} (epoch {})",
                    self.identity.stream_id, self.identity.stream_epoch, opened.stream_id, opened.epoch
                ),
            )));
        }
        self.redirects.reset();
        // The addresses may include nodes of several regions, so the cluster can change without a redirect.
        if opened.copy_id != self.copy_id {
            self.flight.cluster_changed();
        }
        self.copy_id.clone_from(&opened.copy_id);
        self.leaders.opened(&opened);
        self.apply_map(opened.map.as_ref())?;
        let last: &BTreeMap<u32, u64> = &opened.last_producer_sequence;
        let is_unreported = |shard| opened.unanswered_shards.contains(&shard);
        self.flight
            .resume(|shard| (!is_unreported(shard)).then(|| last.get(&shard).copied().unwrap_or(0)))
            .map_err(SessionEnd::Fatal)?;
        self.flight
            .opened(self.queue.splitter().shards(), opened.window.unwrap_or_default());
        Ok(transport)
    }

    /// Applies a new shard map. Pending batches were partitioned by the old map, so if there are any, the new map must
    /// assign every slot to the same shard as the old one.
    fn apply_map(&mut self, map: Option<&v1::ShardMap>) -> Result<(), SessionEnd> {
        let Some(map) = map else { return Ok(()) };
        if map.epoch == self.map_epoch {
            return Ok(());
        }
        let old = self.queue.splitter();
        let new = old.with_map(map).map_err(SessionEnd::Fatal)?;
        let busy = !self.flight.is_empty() || !self.queue.is_empty();
        if busy && !new.has_same_slots(&old) {
            return Err(SessionEnd::Fatal(ClientError::local(
                Code::Aborted,
                reason::MAP_CHANGED,
                "the stream's shard map changed while messages were in flight: open a new publisher",
            )));
        }
        self.map_epoch = new.epoch();
        self.queue.set_splitter(new);
        Ok(())
    }

    /// Runs one session until it ends. Also returns whether any frame was received.
    async fn serve(&mut self, mut transport: Transport) -> (SessionEnd, bool) {
        let mut progress = false;
        let mut draining: Option<(Instant, SessionEnd)> = None;
        let mut probe: Option<BoxFuture<'static, Option<usize>>> = None;
        self.waiting_since = None;
        loop {
            let now = Instant::now();
            self.flight.rewind_due(now);
            if self.is_done() {
                transport.end().await;
                return (SessionEnd::Done, progress);
            }
            if draining.is_none()
                && let Some(error) = self.stop.clone()
            {
                // Wait for the in-flight batches of other shards first.
                draining = Some((now + GO_AWAY_TIMEOUT, SessionEnd::Fatal(error)));
            }
            if draining.is_none()
                && probe.is_none()
                && let Some(address) = self.leaders.better_node(now)
            {
                let (connection, address) = (Arc::clone(&self.connection), address.to_owned());
                probe = Some(async move { connection.probe(&address).await }.boxed());
            }
            let mut wake_at = self.flight.resend_at();
            let mut can_send = false;
            match draining.take() {
                Some((until, end)) => {
                    if self.flight.is_quiet() || now >= until {
                        return (end, progress);
                    }
                    wake_at = Some(until);
                    draining = Some((until, end));
                }
                None => {
                    can_send = self.flight.can_send();
                    if !can_send && self.flight.wants_more() {
                        let flight = &self.flight;
                        let (ready, later) =
                            self.queue
                                .ready(now, |s| flight.shard_is_open(s), |s| flight.shard_is_idle(s));
                        can_send = ready;
                        wake_at = wake_at.into_iter().chain(later).min();
                    }
                }
            }
            if let Some(since) = self.flight.stuck_since() {
                let no_response = ClientError::local(
                    Code::DeadlineExceeded,
                    reason::TIMED_OUT,
                    "the server is not responding",
                );
                // With retries disabled, the single attempt gets the call timeout.
                let timeout = match self.config.retry_for {
                    Duration::ZERO => self.connection.config.call_timeout,
                    _ => self.timeout(self.last_error.as_ref()),
                };
                let stuck = now.saturating_duration_since(since);
                if stuck >= timeout {
                    if let Err(e) = self.check_timeout(now, no_response) {
                        return (SessionEnd::Fatal(e), progress);
                    }
                } else if let Some(after) = self.report_no_response(stuck, timeout, no_response) {
                    wake_at = wake_at.into_iter().chain([since + after]).min();
                }
                wake_at = wake_at.into_iter().chain([since + timeout]).min();
            }
            let timer = async {
                match wake_at {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            let probed = async {
                match &mut probe {
                    Some(probe) => probe.await,
                    None => std::future::pending().await,
                }
            };
            let timeout = (!self.flight.is_quiet()).then_some(BUSY_PROBE_DELAY);
            tokio::select! {
                biased;
                response = transport.inbox.message(timeout) => {
                    let frame = match response {
                        Ok(Some(response)) => response.frame,
                        Ok(None) => return (SessionEnd::Reconnect(connection_lost("the server closed the session")), progress),
                        Err(status) => return (self.handle_stream_error(status, transport.address), progress),
                    };
                    let now = Instant::now();
                    match self.handle_frame(frame, now) {
                        Ok(None) => progress = true,
                        Ok(Some(requested_end)) => {
                            progress = true;
                            if let SessionEnd::Reconnect(error) = &requested_end {
                                self.connection.fail_over(transport.address, error);
                            }
                            // Wait for outstanding batches first.
                            draining.get_or_insert((now + GO_AWAY_TIMEOUT, requested_end));
                        }
                        Err(end) => return (end, progress),
                    }
                }
                permit = transport.outbox.reserve(), if can_send => {
                    // A closed outbox means that the connection is gone; the inbox has the reason.
                    let Ok(permit) = permit else {
                        let end = match transport.inbox.message(None).await {
                            Err(status) => self.handle_stream_error(status, transport.address),
                            Ok(_) => SessionEnd::Reconnect(connection_lost("the connection was closed")),
                        };
                        return (end, progress);
                    };
                    match self.next_batch(Instant::now()) {
                        Ok(Some(batch)) => {
                            permit.send(message!(v1::PublishSessionRequest { frame: Some(request::Frame::Batch(batch)) }));
                        }
                        Ok(None) => {}
                        Err(e) => return (SessionEnd::Fatal(e), progress),
                    }
                }
                () = self.queue.work.notified() => {}
                () = timer => {}
                found = probed => {
                    probe = None;
                    if let Some(index) = found.filter(|index| *index != transport.address) {
                        // Wait for outstanding batches first, to preserve order and avoid unknown outcomes.
                        draining.get_or_insert((Instant::now() + GO_AWAY_TIMEOUT, SessionEnd::Move(index)));
                    }
                }
            }
        }
    }

    /// Switches to another cluster if the error indicates that the stream has failed over, and returns whether it
    /// switched. Resending is safe, because the new cluster deduplicates mirrored batches by their producer sequences.
    fn follow_redirect(&mut self, error: &ClientError) -> bool {
        let Some(other) = self.redirects.next(&self.connection, error) else {
            return false;
        };
        self.connection = other;
        self.flight.cluster_changed();
        true
    }

    fn handle_stream_error(&mut self, status: tonic::Status, address: usize) -> SessionEnd {
        let error = ClientError::from(status);
        if self.follow_redirect(&error) {
            return SessionEnd::Reconnect(error);
        }
        self.connection.fail_over(address, &error);
        // The server deduplicates batches by producer sequence, so a new session is safe. Reconnect unless the error is
        // permanent.
        if error.retry != RetryClass::CannotWork {
            SessionEnd::Reconnect(error)
        } else {
            SessionEnd::Fatal(error)
        }
    }

    fn next_batch(&mut self, now: Instant) -> Result<Option<v1::PublishBatch>, ClientError> {
        if let Some(batch) = self.flight.next_to_send(self.map_epoch, Moment::now())? {
            return Ok(Some(batch));
        }
        let flight = &self.flight;
        let batch = self.queue.take(
            now,
            self.config.codec,
            |s| flight.shard_is_open(s),
            |s| flight.shard_is_idle(s),
        );
        let Some(batch) = batch else {
            return Ok(None);
        };
        self.flight.admit(batch, now);
        self.flight.next_to_send(self.map_epoch, Moment::now())
    }

    /// Handles a frame. Returns `Some` if the session must end once all sent batches have responses.
    fn handle_frame(&mut self, frame: Option<response::Frame>, now: Instant) -> Result<Option<SessionEnd>, SessionEnd> {
        let (completed, need) = match frame {
            Some(response::Frame::Ack(ack)) => {
                self.last_error = None;
                self.late_open_deadline.take_if(|until| *until <= now);
                let sequence = ack.producer_sequence;
                let receipt = BatchReceipt::from_ack(ack, &self.identity.stream_id, self.identity.stream_epoch);
                self.flight.acked(receipt, sequence, now).map_err(SessionEnd::Fatal)?
            }
            Some(response::Frame::Error(error)) => {
                let (completed, need) = self.flight.rejected(&error, now).map_err(SessionEnd::Fatal)?;
                self.report(completed);
                let error = ClientError::from_batch_error(&error);
                if error.reason == reason::SESSION_REPLACED && self.late_open_deadline.is_some() {
                    self.late_open_deadline.take_if(|until| *until <= now);
                    return Ok(Some(SessionEnd::Reopen));
                }
                if error.retry != RetryClass::CannotWork {
                    tracing::debug!(reason = %error.reason, "batch rejected: {}", error.message);
                    let may_be_partitioned = self.may_be_partitioned(now, &error);
                    self.check_timeout(now, error.clone()).map_err(SessionEnd::Fatal)?;
                    if may_be_partitioned && need == NextStep::Nothing {
                        return Ok(Some(SessionEnd::Reconnect(error)));
                    }
                }
                (Vec::new(), need)
            }
            Some(response::Frame::GoAway(away)) => return Ok(Some(SessionEnd::Reconnect(go_away_error(&away)))),
            Some(response::Frame::Window(window)) => {
                self.flight.set_window(window);
                return Ok(None);
            }
            Some(response::Frame::Map(map)) => {
                self.apply_map(Some(&map))?;
                return Ok(None);
            }
            Some(response::Frame::Leaders(leaders)) => {
                self.leaders.update(leaders.leaders);
                return Ok(None);
            }
            Some(response::Frame::Nodes(nodes)) => {
                self.connection.set_nodes(&nodes.nodes);
                return Ok(None);
            }
            Some(response::Frame::Opened(_)) => {
                return Err(SessionEnd::Fatal(ClientError::bad_response(
                    "the server opened the session twice",
                )));
            }
            // A frame of a newer protocol version.
            _ => return Ok(None),
        };
        self.report(completed);
        match need {
            NextStep::Nothing => Ok(None),
            NextStep::Reopen => Ok(Some(SessionEnd::Reopen)),
        }
    }

    /// Reports the outcomes of batches, in order.
    fn report(&mut self, completed: Vec<Completed>) {
        for Completed { mut batch, outcome } in completed {
            let outcome = outcome.map(Arc::new).map_err(Arc::new);
            if let Some(hook) = &self.config.on_batch {
                hook(&BatchReport {
                    messages: batch.messages,
                    bytes: batch.bytes.len(),
                    ordinals: &batch.ordinals,
                    since: batch.since,
                    outcome: outcome.as_deref().map_err(|e| &**e),
                });
            }
            if let Err(failure) = &outcome {
                self.queue.failed(failure, &batch.ordinals);
                if self.config.stop_at_failure {
                    self.stop.get_or_insert_with(|| ClientError::clone(failure));
                }
            }
            batch.resolve(outcome);
            self.queue.release(batch.memory);
        }
    }

    /// Closes the publisher permanently and fails all pending messages with `error`.
    fn fail(&mut self, error: ClientError) {
        tracing::debug!(reason = %error.reason, "publisher stopped: {}", error.message);
        let unsent_error = error.for_unsent();
        // Report later calls as permanent failures, because this publisher cannot recover.
        let ended = format!("the publisher has stopped; open a new one: {}", error.message);
        let ended = if error.is_access_denied() {
            // Keep the reason, because a new publisher with the same credential would be denied too.
            error.clone()
        } else {
            ClientError::local(Code::Cancelled, reason::CLOSED, ended)
        };
        self.queue.close(ended.with_retry(RetryClass::CannotWork));
        let mut completed = self.flight.fail_all(&error);
        completed.extend(self.queue.drain().into_iter().map(|open| Completed {
            batch: open.encode(Codec::None),
            outcome: Err(unsent_error.clone()),
        }));
        self.report(completed);
    }
}
