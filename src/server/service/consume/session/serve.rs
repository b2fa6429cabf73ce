//! Runs a session's tasks, and ends the session.

use std::time::Duration;

use futures_util::future::{join_all, select_all};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, timeout};

use super::isolation::Isolation;
use super::{CHANGED, ConsumerResponse, End, Out, QUEUED_ACKS_MAX, Session, UNRESPONSIVE, What, response};
use crate::broker::error::ReadError;
use crate::consume::claimer::{ClaimError, Claimer};
use crate::model::micros;
use crate::read::decode::Format;
use crate::wire::internal::{self as pb, SettledKind};
use crate::wire::v1::{self, ConsumerSharing};
use crate::{ClientConnection, Input, drained};

/// Time limit for each request to the shard leaders after the client was sent `go_away`. The session must end even if
/// the leaders are unreachable.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which acks are accepted after `go_away`. Some gRPC libraries drop unread frames if a write fails because
/// the call has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Duration of one long poll for changes to the consumer.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between polls for changes to the consumer. Prevents a busy loop after errors.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

impl Session {
    pub(super) async fn run(&self, input: &mut Input<v1::ConsumeSessionRequest>, claimers: &[Mutex<Claimer>]) {
        let end = tokio::select! {
            biased;
            error = self.context.revoked() => {
                self.output.revoke(Err(error));
                // No message caused this disconnect, so none may be suspected.
                self.go_away.send_replace(Some("the client's access was revoked"));
                End::Disconnected
            }
            end = self.serve(input, claimers) => match end {
                Some(end) => end,
                None => return,
            },
        };
        let release = self.release(&end, claimers);
        let was_sent_away = self.go_away.borrow().is_some();
        if was_sent_away {
            let _ = timeout(RELEASE_TIMEOUT, release).await;
        } else {
            release.await;
        }
        if let End::Rejected(error) = end {
            self.output.send_last(Err(error));
        }
    }

    /// Serves the client. Returns `None` if the client disconnected before the session contacted the shard leaders.
    async fn serve(&self, input: &mut Input<v1::ConsumeSessionRequest>, claimers: &[Mutex<Claimer>]) -> Option<End> {
        let (resume_token, failover) =
            super::resume::exchange(&self.handler, &self.consumer, &self.previous_token).await;
        let opened = v1::ConsumeOpened {
            resume_token,
            failover,
            stream_id: self.consumer.stream.id.to_string(),
            consumer: Some(self.handler.directory.report_consumer(&self.consumer, false).await),
            session: self.id,
            reports_idle: matches!(self.format, Format::Batches(_)),
        };
        self.output.send(Ok(response(Out::Opened(opened))), None).await.ok()?;
        let mut acks = Box::pin(self.serve_acks(input));
        let end = tokio::select! {
            end = &mut acks => end,
            end = self.serve_messages(claimers) => end,
        };
        Some(match end {
            End::GoAway(reason) => self.send_away(reason, acks, claimers).await,
            End::Closed | End::Disconnected | End::Rejected(_) => end,
        })
    }

    /// Handles the client's frames. Never returns [`End::GoAway`].
    async fn serve_acks(&self, input: &mut Input<v1::ConsumeSessionRequest>) -> End {
        let shards = self.consumer.shards.len();
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..shards).map(|_| mpsc::channel(QUEUED_ACKS_MAX)).unzip();
        let receivers = receivers.into_iter().enumerate();
        let acknowledging = receivers.map(|(shard, acks)| Box::pin(self.forward_acks(shard, acks)));
        tokio::select! {
            end = self.handle_input(input, senders) => end,
            (end, ..) = select_all(acknowledging) => end,
            end = self.confirm_by_shard() => end,
            () = self.output.closed() => End::Disconnected,
        }
    }

    async fn serve_messages(&self, claimers: &[Mutex<Claimer>]) -> End {
        let delivering = claimers.iter().enumerate();
        let delivering = delivering.map(|(shard, claimer)| Box::pin(self.deliver(shard, claimer)));
        let (mut draining, mut go_away) = (self.handler.admission.draining.clone(), self.go_away.subscribe());
        let sent_away = async { go_away.wait_for(Option::is_some).await.ok().and_then(|reason| *reason) };
        tokio::select! {
            (end, ..) = select_all(delivering) => end,
            end = self.send_heartbeats() => end,
            end = self.report_idleness() => end,
            end = self.watch_consumer() => end,
            Some(reason) = sent_away => End::GoAway(reason),
            () = ClientConnection::frozen(self.context.connection()) => End::GoAway(UNRESPONSIVE),
            () = drained(&mut draining) => End::GoAway("the node is stopping"),
            () = self.context.token_expired() => End::GoAway("the client's token has expired"),
            () = self.consumer.stream.removal.cancelled() => End::Rejected(ReadError::Removed.into()),
            () = self.consumer.stream.reshaping.cancelled() => End::GoAway(CHANGED),
            error = self.handler.resolver.taken_over(&self.consumer.stream) => End::Rejected(error),
        }
    }

    /// Returns when the consumer is changed, deleted or put on standby. Watches only the stream's first shard, which is authoritative.
    async fn watch_consumer(&self) -> End {
        let look = pb::RelayConsumerLook {
            ids: vec![self.consumer.record.id],
            revisions: vec![self.consumer.record.revision + 1],
            wait_us: micros(WATCH_TIMEOUT),
            ..pb::RelayConsumerLook::default()
        };
        loop {
            let next_poll = Instant::now() + WATCH_INTERVAL;
            match self
                .handler
                .broker
                .consumers()
                .consumer_request(&self.consumer.shards[0], What::Look(look.clone()))
                .await
            {
                Ok(ConsumerResponse::Consumers(found)) if found.missing.is_empty() => return End::GoAway(CHANGED),
                Ok(ConsumerResponse::NoConsumer(_)) => return self.consumer.claim_error(ClaimError::NoConsumer).into(),
                Err(error) if error.is_standby() => return End::Rejected(error.into()),
                Ok(_) | Err(_) => tokio::time::sleep_until(next_poll).await,
            }
        }
    }

    /// Sends `go_away`, and keeps running the `acks` future until the client closes its side. This lets the client give
    /// back its prefetched messages.
    async fn send_away(
        &self,
        reason: &'static str,
        acks: impl Future<Output = End>,
        claimers: &[Mutex<Claimer>],
    ) -> End {
        self.go_away.send_replace(Some(reason));
        let frame = || {
            Ok(response(Out::GoAway(v1::ConsumeGoAway {
                reason: reason.to_owned(),
                addresses: self.other_addresses(),
            })))
        };
        let announce = async {
            let returns = claimers
                .iter()
                .map(async |claimer| drop(claimer.lock().await.return_unsent().await));
            let _ = timeout(RELEASE_TIMEOUT, join_all(returns)).await;
            match timeout(CLOSE_TIMEOUT, self.output.send(frame(), None)).await {
                Ok(_) => tokio::time::sleep(CLOSE_TIMEOUT).await,
                // The client is not reading. It receives the frame when it resumes.
                Err(_) => self.output.send_last(frame()),
            }
        };
        tokio::select! {
            end = acks => end,
            () = announce => End::GoAway(reason),
        }
    }

    /// Tells the shard leaders that the session has ended.
    ///
    /// If the client sent `stop` and closed its side, it has given back its prefetched messages, and any other
    /// unacknowledged messages are redelivered immediately. Otherwise the client may still acknowledge its messages in
    /// its next session, so they are not redelivered until the ack wait expires. An exclusive consumer without strict
    /// order passes them to the next client without that delay.
    async fn release(&self, end: &End, claimers: &[Mutex<Claimer>]) {
        let kinds: &[SettledKind] = if matches!(end, End::Closed) && self.credit.is_stopped() {
            &[SettledKind::Ended]
        } else if self.spec.sharing() == ConsumerSharing::Exclusive && !self.spec.strict_order {
            &[SettledKind::Left, SettledKind::Ended]
        } else {
            &[SettledKind::Left]
        };
        // If the server sent `go_away`, no message caused the disconnect, so no message is suspected.
        let was_sent_away = self.go_away.borrow().is_some();
        let suspect = if was_sent_away {
            None
        } else {
            self.isolation.as_ref().and_then(Isolation::sole_message)
        };
        let ended = claimers.iter().map(async |claimer| {
            let mut claimer = claimer.lock().await;
            let suspect = suspect.filter(|(shard, _)| *shard == claimer.access.place.index);
            drop(claimer.end(kinds, suspect.map(|(_, sequence)| sequence)).await);
        });
        join_all(ended).await;
    }
}
