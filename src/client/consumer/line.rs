//! The connection of one session, and the acks that were sent on it.

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use super::outbox::settled_by;
use crate::connection::Inbox;
use crate::connection::silence::STUCK;
use crate::wire::v1::{self, consume_session_request::Frame as Out};

#[derive(Debug)]
pub(super) struct Line {
    pub requests: mpsc::Sender<v1::ConsumeSessionRequest>,
    pub frames: Inbox<v1::ConsumeSessionResponse>,
    pub address: usize,
}

impl Line {
    /// False: the connection is broken, or stuck. Nothing is read meanwhile, and the server may wait for that.
    pub async fn send(&self, frame: Out) -> bool {
        self.requests.send_timeout(request(frame), STUCK).await.is_ok()
    }
}

pub(super) fn request(frame: Out) -> v1::ConsumeSessionRequest {
    v1::ConsumeSessionRequest { frame: Some(frame) }
}

/// A message whose ack takes longer to be stored may be delivered again before that.
pub(super) const SLOW: Duration = Duration::from_secs(1);

/// Acks are given up when so many further sessions have not confirmed them, and they are this old. Their shard is away, and they would keep
/// all later ones from being confirmed.
pub(super) const GIVE_UP: (u32, Duration) = (3, Duration::from_secs(30));

/// Acks that were sent and are not confirmed.
pub(super) struct Sent {
    pub number: u64,
    pub acks: Vec<v1::Ack>,
    /// The callers that wait for a confirmation, each with the shard of its message.
    pub waiting: Vec<(u32, oneshot::Sender<()>)>,
    pub since: Instant,
    /// In how many further sessions they were sent.
    pub repeats: u32,
    pub has_unused: bool,
}

impl Sent {
    pub fn new(number: u64, acks: Vec<v1::Ack>, waiting: Vec<(u32, oneshot::Sender<()>)>) -> Self {
        Self {
            number,
            has_unused: acks.iter().any(|ack| ack.kind() == v1::AckKind::Unused),
            acks,
            waiting,
            since: Instant::now(),
            repeats: 0,
        }
    }

    /// Removes and returns the part that belongs to one shard.
    pub fn split_off(&mut self, shard: u32) -> Self {
        Self {
            acks: self.acks.extract_if(.., |ack| ack.shard == shard).collect(),
            waiting: self.waiting.extract_if(.., |(of, _)| *of == shard).collect(),
            ..*self
        }
    }

    /// Whether a message comes again that should not, if these acks are lost. Others only come later.
    pub fn is_final(&self) -> bool {
        let is_final = |ack: &v1::Ack| matches!(ack.kind(), v1::AckKind::Done | v1::AckKind::Dead);
        self.acks.iter().any(is_final)
    }

    /// The messages that are done with.
    pub fn settled(&self) -> impl Iterator<Item = (u32, u64)> {
        self.acks.iter().flat_map(settled_by)
    }
}
