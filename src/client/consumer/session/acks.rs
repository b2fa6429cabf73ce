//! Ack confirmation, and the handling of acks and prefetched messages when a session ends.

use std::time::Duration;

use futures_util::FutureExt as _;

use super::{ACKS_MAX, In, Session};
use crate::consumer::outbox::{Command, Outbox};
use crate::consumer::transport::{ACK_RESEND_LIMIT, SLOW_ACK_LIMIT, SentAcks, Transport};
use crate::error::ClientError;
use crate::wire::v1;

/// How long the server gets to store the last acks after `go_away`.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

impl Session {
    pub(super) fn confirm(&mut self, acked: v1::ConsumeAcked, outbox: &Outbox) {
        let whole = self.sent.partition_point(|sent| sent.number <= acked.through);
        let mut confirmed: Vec<SentAcks> = self.sent.drain(..whole).collect();
        let partial = self
            .sent
            .iter_mut()
            .take_while(|sent| sent.number <= acked.shard_through);
        confirmed.extend(partial.map(|sent| sent.split_off(acked.shard)));
        for sent in confirmed {
            if sent.since.elapsed() > SLOW_ACK_LIMIT {
                outbox.note_late(sent.settled());
            }
            self.finish_naks(&sent, outbox);
            self.buffer.extend_deadlines(&sent.acks, sent.since, self.ack_wait);
            if !sent.waiting.is_empty() {
                // The application is about to learn that these messages will not be redelivered.
                self.confirmed.record(sent.settled());
                for duplicate in self.buffer.remove(|message| self.confirmed.covers(message)) {
                    outbox.push(Command::Taken(duplicate.size));
                }
            }
            for (_, waiting) in sent.waiting {
                let _ = waiting.send(());
            }
        }
    }

    /// Stops resending acks that several sessions have failed to confirm.
    pub(super) fn abandon_old_acks(&mut self, outbox: &Outbox) {
        let is_hopeless =
            |sent: &SentAcks| sent.resends >= ACK_RESEND_LIMIT.0 && sent.since.elapsed() >= ACK_RESEND_LIMIT.1;
        while self.sent.front().is_some_and(is_hopeless)
            && let Some(sent) = self.sent.pop_front()
        {
            self.has_abandoned_acks |= sent.is_final();
            self.finish_naks(&sent, outbox);
            if self.spec.ack() == v1::AckPolicy::All {
                self.abandoned_acks.extend(sent.acks.into_iter().filter(is_done));
            }
        }
        // A later cumulative ack is confirmed as covering the earlier messages of its shard, so resend the abandoned
        // acks of that shard together with it.
        for sent in &mut self.sent {
            let is_covered =
                |earlier: &mut v1::Ack| sent.acks.iter().any(|ack| is_done(ack) && ack.shard == earlier.shard);
            let covered: Vec<_> = self.abandoned_acks.extract_if(.., is_covered).collect();
            sent.acks.extend(covered);
        }
    }

    /// Returns the prefetched messages to the server. Under ack policy `None` they are kept, because the server would
    /// not redeliver them.
    pub(super) fn return_prefetched(&self, outbox: &Outbox) {
        if self.spec.ack() == v1::AckPolicy::None {
            return;
        }
        for message in self.buffer.remove(|_| true) {
            outbox.push(Command::Taken(message.size));
            outbox.push(Command::Ack(message.unused_ack(), None));
        }
    }

    /// Drops the prefetched messages if the consumer or its stream no longer exists.
    pub(super) fn discard_if_deleted(&self, error: &ClientError, outbox: &Outbox) {
        if error.code == tonic::Code::NotFound {
            // Release their credit, because the session reopens if a rejoin has only replaced the stream's local copy.
            for message in self.buffer.remove(|_| true) {
                outbox.push(Command::Taken(message.size));
            }
        }
    }

    /// Drops the prefetched messages if the client has lost access, because it could not acknowledge them. Under ack
    /// policy `None` they are kept, because the server would not redeliver them.
    pub(super) fn discard_if_denied(&self, error: &ClientError) {
        if error.is_access_denied() && self.spec.ack() != v1::AckPolicy::None {
            self.buffer.remove(|_| true);
        }
    }

    /// Closes the session after `go_away`. Acks that remain unconfirmed are resent in the next session.
    pub(super) async fn leave(&mut self, outbox: &Outbox) {
        if let Some(commands) = outbox.take(usize::MAX, None).now_or_never() {
            let mut commands = commands.into_iter().peekable();
            while commands.peek().is_some() {
                self.handle_commands(commands.by_ref().take(ACKS_MAX).collect()).await;
            }
        }
        let Some(Transport {
            requests, mut frames, ..
        }) = self.transport.take()
        else {
            return;
        };
        drop(requests);
        let confirmations = async {
            while let Ok(Some(response)) = frames.message(None).await {
                if let Some(In::Acked(acked)) = response.frame {
                    self.confirm(acked, outbox);
                }
            }
        };
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, confirmations).await;
    }
}

fn is_done(ack: &v1::Ack) -> bool {
    ack.kind() == v1::AckKind::Done
}
