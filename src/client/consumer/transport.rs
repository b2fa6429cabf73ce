//! The gRPC stream of a consumer session, and the unconfirmed acks sent on it.

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use super::outbox::settled_by;
use crate::connection::Inbox;
use crate::connection::liveness::SESSION_STALL_TIMEOUT;
use crate::message;
use crate::wire::v1::{self, consume_session_request::Frame as Out};

#[derive(Debug)]
pub(super) struct Transport {
    pub requests: mpsc::Sender<v1::ConsumeSessionRequest>,
    pub frames: Inbox<v1::ConsumeSessionResponse>,
    pub address: usize,
}

impl Transport {
    /// Sends a frame. Returns `false` if the connection is broken or stalled.
    ///
    /// The timeout prevents a deadlock: nothing is read during a send, and the server may be waiting for the client to
    /// read.
    pub async fn send(&self, frame: Out) -> bool {
        self.requests
            .send_timeout(request(frame), SESSION_STALL_TIMEOUT)
            .await
            .is_ok()
    }
}

pub(super) fn request(frame: Out) -> v1::ConsumeSessionRequest {
    message!(v1::ConsumeSessionRequest { frame: Some(frame) })
}

/// If an ack takes longer than this to be confirmed, its message may already have been redelivered.
pub(super) const SLOW_ACK_LIMIT: Duration = Duration::from_secs(1);

/// The client stops resending an ack once it has been resent in this many sessions and has reached this age. The ack's
/// shard is then assumed to be unavailable, and resending would block the confirmation of all later acks.
pub(super) const ACK_RESEND_LIMIT: (u32, Duration) = (3, Duration::from_secs(30));

/// A frame of acks that was sent but is not confirmed yet.
pub(super) struct SentAcks {
    pub number: u64,
    pub acks: Vec<v1::Ack>,
    /// The callers that wait for a confirmation, each with the shard of its message.
    pub waiting: Vec<(u32, oneshot::Sender<()>)>,
    pub since: Instant,
    /// The number of later sessions in which the acks were resent.
    pub resends: u32,
    pub has_unused: bool,
}

impl SentAcks {
    pub fn new(number: u64, acks: Vec<v1::Ack>, waiting: Vec<(u32, oneshot::Sender<()>)>) -> Self {
        Self {
            number,
            has_unused: acks.iter().any(|ack| ack.kind() == v1::AckKind::Unused),
            acks,
            waiting,
            since: Instant::now(),
            resends: 0,
        }
    }

    /// Removes the acks and waiting callers of one shard, and returns them.
    pub fn split_off(&mut self, shard: u32) -> Self {
        Self {
            acks: self.acks.extract_if(.., |ack| ack.shard == shard).collect(),
            waiting: self.waiting.extract_if(.., |(of, _)| *of == shard).collect(),
            ..*self
        }
    }

    /// Returns whether the frame acknowledges a message or makes one a dead letter. Losing such a frame causes an
    /// unwanted redelivery, whereas losing a nak only delays a redelivery.
    pub fn is_final(&self) -> bool {
        let is_final = |ack: &v1::Ack| matches!(ack.kind(), v1::AckKind::Done | v1::AckKind::Dead);
        self.acks.iter().any(is_final)
    }

    /// Returns the positions of the acknowledged messages.
    pub fn settled(&self) -> impl Iterator<Item = (u32, u64)> {
        self.acks.iter().flat_map(settled_by)
    }
}
