//! Opens sessions in the cluster that writes the stream, and carries acks over a region failover.

use std::time::{Duration, Instant};

use super::Session;
use crate::connection::redirect::{CLUSTER_UNREACHABLE, PROMPT_REDIRECTS_MAX, STREAM_IS_MIRROR};
use crate::connection::{OpenRetries, retry_backoff};
use crate::consumer::failover::trim;
use crate::consumer::outbox::Outbox;
use crate::consumer::transport::SentAcks;
use crate::error::ClientError;
use crate::wire::v1;

/// Default time for which opening a session is retried.
const DEFAULT_RETRY_LIMIT: Duration = Duration::from_secs(60);

impl Session {
    /// Opens a session, following redirects to the stream's writer and retrying after retryable errors.
    pub(in crate::consumer) async fn open(&mut self, outbox: &Outbox) -> Result<(), ClientError> {
        let is_reconnect = self.consumer_id != 0;
        let mut started = Instant::now();
        let mut backoff = retry_backoff();
        let (mut tried, mut redirects) = (0, 0);
        let mut retries = OpenRetries::new(is_reconnect);
        let mut has_warned = false;
        let mut best = None;
        loop {
            let Err(error) = self.open_once(outbox).await else {
                self.redirects.reset();
                return Ok(());
            };
            tried += 1;
            // `STREAM_NOT_FOUND` can name a cluster too, but its stream may be unrelated, and acks can delete messages.
            let is_redirect = error.reason == STREAM_IS_MIRROR && error.cluster().is_some();
            let is_writer_lost = error.reason == CLUSTER_UNREACHABLE;
            if (is_redirect || is_writer_lost)
                && let Some(other) = self.redirects.next(&self.connection, &error)
            {
                self.connection = other;
            }
            if is_redirect {
                redirects += 1;
                if redirects <= PROMPT_REDIRECTS_MAX {
                    continue;
                }
            } else if !retries.should_retry(&error) {
                return Err(error);
            }
            if is_writer_lost && redirects > 0 && self.retry_for.is_none() {
                // A surviving region has the consumer. Only an operator can promote it, which may take any time.
                started = Instant::now();
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "waiting for the stream's writer to return, or for a promotion");
                    if let Some(hook) = &self.on_wait {
                        (hook.0)(&error);
                    }
                }
            }
            let error = error.merge_earlier(best.take());
            if started.elapsed() >= self.retry_for.unwrap_or(DEFAULT_RETRY_LIMIT) {
                return Err(error);
            }
            best = Some(error);
            if is_redirect || tried >= self.connection.address_count() {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Continues in another copy of the stream. Keeps only the acks of messages that both copies have.
    pub(super) fn follow_failover(&mut self, failover: &v1::ConsumeFailover, outbox: &Outbox) {
        // The new writer redelivers the prefetched messages, possibly to other clients.
        self.return_prefetched(outbox);
        self.failovers = outbox.follow_failover(failover);
        // The new writer may not have the latest deliveries, so it can deliver a message again after its ack.
        self.generation = outbox.next_generation();
        for sent in &mut self.sent {
            for ack in &mut sent.acks {
                if !trim(failover, ack) {
                    sent.waiting.retain(|(shard, _)| *shard != ack.shard);
                    if ack.kind() == v1::AckKind::Return {
                        outbox.end_return(ack.shard);
                    }
                }
            }
            sent.acks.retain(|ack| ack.count > 0);
        }
        self.abandoned_acks.retain_mut(|ack| {
            trim(failover, ack);
            ack.count > 0
        });
        outbox.note_late(self.sent.iter().flat_map(SentAcks::settled));
    }
}
