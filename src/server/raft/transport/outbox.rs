//! The send queue of a session.
//!
//! Urgent messages (votes, heartbeats and their responses) are sent before bulk messages (appends). Messages are
//! batched into a frame when the connection is ready for one, so frames grow under load and an idle connection adds no
//! delay.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::Stream;
use parking_lot::Mutex;

use super::session_metrics::sent_bytes;
use crate::wire::internal as pb;

/// Maximum number of queued messages of each priority. A full queue means that the peer has stopped reading.
const LANE_MAX: usize = 65_536;
/// Maximum number of messages in a frame.
const FRAME_MESSAGES_MAX: usize = 4_096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Urgent,
    Bulk,
}

/// Error returned when the send queue is full or the session has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rejected;

#[derive(Default)]
struct Queue {
    /// Sent before everything else, each in its own frame.
    handshake: VecDeque<pb::Handshake>,
    urgent: VecDeque<(pb::PeerMessage, usize)>,
    bulk: VecDeque<(pb::PeerMessage, usize)>,
    closed: bool,
    reader: Option<Waker>,
}

/// The sending half of the queue. Clones share the queue.
#[derive(Clone)]
pub(super) struct Outbox {
    queue: Arc<Mutex<Queue>>,
}

impl Outbox {
    /// Creates a queue and the stream of its frames.
    pub fn new(frame_bytes_max: usize) -> (Self, Frames) {
        let queue = Arc::new(Mutex::new(Queue::default()));
        let frames = Frames {
            queue: queue.clone(),
            frame_bytes_max,
            sent: sent_bytes(),
        };
        (Self { queue }, frames)
    }

    fn change(&self, change: impl FnOnce(&mut Queue) -> Result<(), Rejected>) -> Result<(), Rejected> {
        let waker = {
            let mut queue = self.queue.lock();
            if queue.closed {
                return Err(Rejected);
            }
            change(&mut queue)?;
            queue.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Queues a step of the handshake.
    pub fn handshake(&self, step: pb::Handshake) -> Result<(), Rejected> {
        self.change(|q| {
            q.handshake.push_back(step);
            Ok(())
        })
    }

    /// Queues a message. `bytes` is its approximate size.
    pub fn push(&self, lane: Lane, kind: pb::peer_message::Kind, bytes: usize) -> Result<(), Rejected> {
        let message = pb::PeerMessage { kind: Some(kind) };
        self.change(|q| {
            let lane = match lane {
                Lane::Urgent => &mut q.urgent,
                Lane::Bulk => &mut q.bulk,
            };
            if lane.len() >= LANE_MAX {
                return Err(Rejected);
            }
            lane.push_back((message, bytes));
            Ok(())
        })
    }

    /// Removes the queued requests of an aborted append stream. They no longer count against the limit on in-flight
    /// bytes, so they must not be sent.
    pub fn remove_stream(&self, stream: u64) {
        self.queue.lock().bulk.retain(|(message, _)| match &message.kind {
            Some(pb::peer_message::Kind::Append(append)) => append.stream != stream,
            Some(_) | None => true,
        });
    }

    /// Closes the queue. Messages that are already queued are sent before the stream ends.
    pub fn close(&self) {
        let waker = {
            let mut queue = self.queue.lock();
            queue.closed = true;
            queue.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Like [`close`](Self::close), but drops the queued messages.
    pub fn abandon(&self) {
        {
            let mut queue = self.queue.lock();
            queue.urgent.clear();
            queue.bulk.clear();
        }
        self.close();
    }

    /// Returns the number of queued messages.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        let queue = self.queue.lock();
        queue.urgent.len() + queue.bulk.len()
    }
}

/// The receiving half of the queue, which yields frames to the connection.
pub(super) struct Frames {
    queue: Arc<Mutex<Queue>>,
    frame_bytes_max: usize,
    sent: metrics::Counter,
}

impl Frames {
    fn take(&self, cx: &Context<'_>) -> Poll<Option<pb::PeerFrame>> {
        let mut queue = self.queue.lock();
        if let Some(step) = queue.handshake.pop_front() {
            return Poll::Ready(Some(pb::PeerFrame {
                handshake: Some(step),
                messages: Vec::new(),
            }));
        }
        let mut messages = Vec::new();
        let mut bytes = 0;
        loop {
            let lane = if queue.urgent.is_empty() {
                &mut queue.bulk
            } else {
                &mut queue.urgent
            };
            let fits = lane
                .front()
                .is_some_and(|(_, size)| messages.is_empty() || bytes + size <= self.frame_bytes_max);
            if !fits || messages.len() >= FRAME_MESSAGES_MAX {
                break;
            }
            if let Some((message, size)) = lane.pop_front() {
                bytes += size;
                messages.push(message);
            }
        }
        if !messages.is_empty() {
            self.sent.increment(bytes as u64);
            return Poll::Ready(Some(pb::PeerFrame {
                handshake: None,
                messages,
            }));
        }
        if queue.closed {
            return Poll::Ready(None);
        }
        queue.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Stream for Frames {
    type Item = pb::PeerFrame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.take(cx)
    }
}

impl Drop for Frames {
    /// Drops the queued messages, because the connection has closed.
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.urgent = VecDeque::new();
        queue.bulk = VecDeque::new();
        queue.handshake = VecDeque::new();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures_util::StreamExt;

    fn end(stream: u64) -> pb::peer_message::Kind {
        pb::peer_message::Kind::AppendEnd(pb::AppendEnd { stream })
    }

    fn streams(frame: &pb::PeerFrame) -> Vec<u64> {
        frame
            .messages
            .iter()
            .filter_map(|m| match &m.kind {
                Some(pb::peer_message::Kind::AppendEnd(e)) => Some(e.stream),
                Some(_) | None => None,
            })
            .collect()
    }

    #[tokio::test]
    async fn messages_are_batched_with_urgent_ones_first() {
        let (outbox, mut frames) = Outbox::new(100);
        for n in 1..=4 {
            outbox.push(Lane::Bulk, end(n), 40).unwrap();
        }
        outbox.push(Lane::Urgent, end(9), 10).unwrap();
        outbox.push(Lane::Bulk, end(5), 400).unwrap();
        outbox.push(Lane::Bulk, end(6), 400).unwrap();
        outbox.close();
        assert_eq!(outbox.push(Lane::Bulk, end(7), 1), Err(Rejected));
        let mut all = Vec::new();
        while let Some(frame) = frames.next().await {
            all.push(streams(&frame));
        }
        assert_eq!(all, [vec![9, 1, 2], vec![3, 4], vec![5], vec![6]]);
    }

    #[tokio::test]
    async fn closed_connection_drops_queued_messages() {
        let (outbox, frames) = Outbox::new(100);
        outbox.push(Lane::Bulk, end(1), 40).unwrap();
        drop(frames);
        assert_eq!(outbox.push(Lane::Urgent, end(2), 1), Err(Rejected));
        assert_eq!(outbox.waiting(), 0);
    }
}
