//! Flow control of a consumer session. Tracks how many messages the client accepts (its credit), and which of the
//! client's acks are committed and can be confirmed to it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::wire::v1::{ConsumeAcked, ReadCredit};

/// The number of messages and bytes that the client is willing to receive, shared by all shards.
#[derive(Default)]
pub(super) struct Credit {
    left: Mutex<ReadCredit>,
    /// The client has asked for no more messages.
    is_stopped: AtomicBool,
    more: Notify,
    /// Makes the shards take credit in FIFO order, so that no shard is starved.
    queue: tokio::sync::Mutex<()>,
}

impl Credit {
    /// Stops delivery permanently.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Returns the number of messages that the client accepts now.
    pub fn messages(&self) -> u64 {
        let left = self.left.lock();
        if left.bytes == 0 || self.is_stopped() {
            0
        } else {
            left.messages
        }
    }

    pub fn grant(&self, credit: ReadCredit) {
        let mut left = self.left.lock();
        left.messages = left.messages.saturating_add(credit.messages);
        left.bytes = left.bytes.saturating_add(credit.bytes);
        drop(left);
        self.more.notify_waiters();
    }

    /// Waits for credit, and takes one shard's share of the message credit. The byte credit is returned but not
    /// deducted.
    pub async fn take(&self, shards: u64) -> ReadCredit {
        let _first = self.queue.lock().await;
        loop {
            let more = self.more.notified();
            {
                let mut left = self.left.lock();
                if left.messages > 0 && left.bytes > 0 && !self.is_stopped() {
                    let messages = left.messages.div_ceil(shards);
                    left.messages -= messages;
                    let bytes = left.bytes;
                    return ReadCredit { messages, bytes };
                }
            }
            more.await;
        }
    }

    pub fn spend_bytes(&self, bytes: u64) {
        let mut left = self.left.lock();
        left.bytes = left.bytes.saturating_sub(bytes);
    }
}

#[derive(Default)]
struct Frames {
    /// The client's ack frames that are not fully committed, oldest first. Each has the frame number that the client
    /// chose, and the count of shards that have yet to commit its acks.
    open: VecDeque<(u64, usize)>,
    /// The ticket of the first frame in `open`. Tickets are consecutive IDs that the server gives to ack frames.
    first: u64,
    /// The highest client-chosen frame number up to which all ack frames are committed.
    through: u64,
    /// For each shard that has committed more acks than the others, the client's frame number up to which it has
    /// committed them. An entry is removed once it has been reported to the client.
    by_shard: BTreeMap<u32, u64>,
}

/// Tracks the client's ack frames until every shard has committed them.
#[derive(Default)]
pub(super) struct Confirmations {
    frames: Mutex<Frames>,
    changed: Notify,
    shard_ahead: Notify,
}

impl Confirmations {
    /// Starts tracking the client's ack frame `number`, whose acks must be committed by `shards` shards. Returns a
    /// ticket that identifies the frame in [`confirm`](Self::confirm).
    pub fn add(&self, number: u64, shards: usize) -> u64 {
        let mut frames = self.frames.lock();
        frames.open.push_back((number, shards));
        frames.first + frames.open.len() as u64 - 1
    }

    /// Records that one shard has committed its acks from the frames with these tickets. If that completes the oldest
    /// frames, returns the client's frame number up to which all acks are now committed.
    pub fn confirm(&self, tickets: &[u64]) -> Option<u64> {
        let mut frames = self.frames.lock();
        for ticket in tickets {
            let place = ticket
                .checked_sub(frames.first)
                .and_then(|place| usize::try_from(place).ok());
            if let Some((_, shards)) = place.and_then(|place| frames.open.get_mut(place)) {
                *shards = shards.saturating_sub(1);
            }
        }
        let mut through = None;
        let done = frames.open.iter().take_while(|(_, shards)| *shards == 0).count();
        frames.first += done as u64;
        for (number, _) in frames.open.drain(..done) {
            // Frames without a number need no confirmation.
            through = Some(number).filter(|number| *number > 0).or(through);
        }
        frames.through = through.unwrap_or(frames.through);
        drop(frames);
        self.changed.notify_waiters();
        through
    }

    /// Records that a shard's acks are durable through the client's frame `number`.
    pub fn confirm_shard(&self, shard: u32, number: u64) {
        let mut frames = self.frames.lock();
        if number > frames.through {
            frames.by_shard.insert(shard, number);
            self.shard_ahead.notify_one();
        }
    }

    /// Returns the separate confirmation of a shard's acks through the client's frame `number`, unless all shards have
    /// committed that frame.
    pub fn if_ahead(&self, shard: u32, number: u64) -> Option<ConsumeAcked> {
        let through = self.frames.lock().through;
        (number > through).then_some(ConsumeAcked {
            through,
            shard,
            shard_through: number,
        })
    }

    /// Waits until some shard has committed more acks than the others, and then waits for `delay`. Returns a separate
    /// confirmation for each shard that is still ahead.
    pub async fn held_back(&self, delay: Duration) -> Vec<ConsumeAcked> {
        self.shard_ahead.notified().await;
        let ahead = std::mem::take(&mut self.frames.lock().by_shard);
        tokio::time::sleep(delay).await;
        let through = self.frames.lock().through;
        let ahead = ahead.into_iter().filter(|(_, number)| *number > through);
        let acked = |(shard, shard_through)| ConsumeAcked {
            through,
            shard,
            shard_through,
        };
        ahead.map(acked).collect()
    }

    /// Waits until all of the client's acks are committed.
    pub async fn all(&self) {
        loop {
            let changed = self.changed.notified();
            if self.frames.lock().open.is_empty() {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn frames_are_confirmed_in_order() {
        let frames = Confirmations::default();
        let (a, b, c, d) = (frames.add(5, 2), frames.add(0, 1), frames.add(7, 1), frames.add(9, 0));
        assert_eq!(frames.confirm(&[b, c]), None);
        assert_eq!(frames.confirm(&[a]), None);
        assert!(frames.all().now_or_never().is_none());
        assert_eq!(frames.confirm(&[a]), Some(9));
        assert!(frames.all().now_or_never().is_some());
        assert_eq!(frames.confirm(&[a, b, c, d]), None, "again");
        assert_eq!(frames.add(10, 1), 4);
    }

    #[test]
    fn shards_queue_for_credit() {
        let credit = Credit::default();
        let mut first = Box::pin(credit.take(2));
        let mut second = Box::pin(credit.take(2));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let one = ReadCredit {
            messages: 1,
            bytes: 100,
        };
        credit.grant(one);
        assert!((&mut second).now_or_never().is_none(), "the first one is served first");
        assert_eq!(first.now_or_never().map(|credit| credit.messages), Some(1));
        credit.grant(one);
        assert_eq!(second.now_or_never().map(|credit| credit.messages), Some(1));
    }
}
