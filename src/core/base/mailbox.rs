//! Bounded channels with depth metrics. Tasks communicate through these, so that a full queue causes backpressure
//! instead of unbounded growth.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::{TryRecvError, TrySendError};

use crate::base::metric_names as names;

/// Creates a mailbox that holds `capacity` items, or one item if `capacity` is zero. Its metrics are labelled with
/// `name`, and are summed over mailboxes with the same name.
pub fn mailbox<T>(name: &'static str, capacity: usize) -> (Sender<T>, Receiver<T>) {
    let (tx, rx) = mpsc::channel(capacity.max(1));
    let shared = Arc::new(Shared {
        name,
        depth: AtomicUsize::new(0),
        depth_gauge: metrics::gauge!(names::BASE_MAILBOX_DEPTH_ITEMS, "mailbox" => name),
        rejected_counter: metrics::counter!(names::BASE_MAILBOX_REFUSALS_TOTAL, "mailbox" => name),
    });
    (
        Sender {
            tx,
            shared: Arc::clone(&shared),
        },
        Receiver { rx, shared },
    )
}

/// Error returned when an item cannot be sent. It contains the item.
#[derive(Debug, PartialEq, Eq)]
pub enum SendError<T> {
    /// The mailbox is full.
    Full(T),
    /// The receiver was closed or dropped.
    Closed(T),
}

impl<T> fmt::Display for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SendError::Full(_) => f.write_str("the mailbox is full"),
            SendError::Closed(_) => f.write_str("the mailbox is closed"),
        }
    }
}

impl<T: fmt::Debug> std::error::Error for SendError<T> {}

/// Error returned when the other side of the mailbox has been closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the mailbox is closed")]
pub struct Closed;

struct Shared {
    name: &'static str,
    depth: AtomicUsize,
    depth_gauge: metrics::Gauge,
    rejected_counter: metrics::Counter,
}

/// An item that counts towards the depth until it is received or dropped.
struct Counted<T> {
    item: T,
    _guard: Guard,
}

struct Guard(Arc<Shared>);

impl Guard {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.depth.fetch_add(1, Ordering::Relaxed);
        shared.depth_gauge.increment(1.0);
        Guard(Arc::clone(shared))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.depth.fetch_sub(1, Ordering::Relaxed);
        self.0.depth_gauge.decrement(1.0);
    }
}

/// The sending side. Clones send into the same mailbox.
pub struct Sender<T> {
    tx: mpsc::Sender<Counted<T>>,
    shared: Arc<Shared>,
}

impl<T> Sender<T> {
    /// Sends an item without waiting.
    pub fn try_send(&self, item: T) -> Result<(), SendError<T>> {
        match self.tx.try_send(Counted {
            item,
            _guard: Guard::new(&self.shared),
        }) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(counted)) => {
                self.shared.rejected_counter.increment(1);
                Err(SendError::Full(counted.item))
            }
            Err(TrySendError::Closed(counted)) => Err(SendError::Closed(counted.item)),
        }
    }

    /// Reserves capacity for one item without waiting. Sending through the returned slot cannot fail.
    pub fn try_reserve(&self) -> Result<Slot<'_, T>, SendError<()>> {
        match self.tx.try_reserve() {
            Ok(slot) => Ok(Slot {
                slot,
                shared: &self.shared,
            }),
            Err(TrySendError::Full(())) => {
                self.shared.rejected_counter.increment(1);
                Err(SendError::Full(()))
            }
            Err(TrySendError::Closed(())) => Err(SendError::Closed(())),
        }
    }

    /// Returns the number of queued items.
    pub fn depth(&self) -> usize {
        self.shared.depth.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of queued items.
    pub fn capacity(&self) -> usize {
        self.tx.max_capacity()
    }

    /// Returns whether the receiver has been closed or dropped.
    pub fn is_closed(&self) -> bool {
        self.tx.is_closed()
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self {
            tx: self.tx.clone(),
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "mailbox::Sender({:?}, {} of {})",
            self.shared.name,
            self.depth(),
            self.capacity()
        )
    }
}

/// Reserved capacity for one item. Dropping the slot releases the capacity.
pub struct Slot<'a, T> {
    slot: mpsc::Permit<'a, Counted<T>>,
    shared: &'a Arc<Shared>,
}

impl<T> Slot<'_, T> {
    /// Sends an item using the reserved capacity.
    pub fn send(self, item: T) {
        self.slot.send(Counted {
            item,
            _guard: Guard::new(self.shared),
        });
    }
}

/// The receiving side.
pub struct Receiver<T> {
    rx: mpsc::Receiver<Counted<T>>,
    shared: Arc<Shared>,
}

impl<T> Receiver<T> {
    /// Receives the next item. Returns `None` once the mailbox is empty and either closed or without senders.
    pub async fn recv(&mut self) -> Option<T> {
        self.rx.recv().await.map(|counted| counted.item)
    }

    /// Receives an item without waiting. Returns `Ok(None)` if the mailbox is empty.
    pub fn try_recv(&mut self) -> Result<Option<T>, Closed> {
        match self.rx.try_recv() {
            Ok(counted) => Ok(Some(counted.item)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => Err(Closed),
        }
    }

    /// Stops accepting new items. Queued items can still be received.
    pub fn close(&mut self) {
        self.rx.close();
    }

    /// Returns the number of queued items.
    pub fn depth(&self) -> usize {
        self.shared.depth.load(Ordering::Relaxed)
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mailbox::Receiver({:?}, {})", self.shared.name, self.depth())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn full_mailbox_returns_the_item() {
        let (tx, mut rx) = mailbox("test", 2);
        tx.try_send(1).unwrap();
        let slot = tx.try_reserve().unwrap();
        assert_eq!(tx.try_send(3), Err(SendError::Full(3)), "a reserved slot uses capacity");
        slot.send(2);
        assert_eq!(tx.try_send(3), Err(SendError::Full(3)));
        assert!(matches!(tx.try_reserve(), Err(SendError::Full(()))));
        assert_eq!((tx.depth(), tx.capacity()), (2, 2));
        assert_eq!(rx.recv().await, Some(1));
        assert_eq!(tx.depth(), 1);
        tx.try_send(3).unwrap();
        assert_eq!((rx.recv().await, rx.recv().await, tx.depth()), (Some(2), Some(3), 0));
        assert_eq!(rx.try_recv(), Ok(None));
        drop(tx);
        assert_eq!(rx.try_recv(), Err(Closed));
        assert_eq!(rx.recv().await, None);
    }

    #[tokio::test]
    async fn dropping_receiver_resets_depth() {
        let (tx, mut rx) = mailbox("test", 4);
        tx.try_send(1).unwrap();
        tx.try_send(2).unwrap();
        rx.close();
        assert_eq!(tx.try_send(3), Err(SendError::Closed(3)));
        assert_eq!(rx.recv().await, Some(1), "queued items can still be received");
        drop(rx);
        assert_eq!(tx.depth(), 0);
        assert_eq!(tx.try_send(4), Err(SendError::Closed(4)));
        assert!(matches!(tx.try_reserve(), Err(SendError::Closed(()))));
        assert!(tx.is_closed());
    }

    #[tokio::test]
    async fn unused_slot_releases_capacity() {
        let (tx, _rx) = mailbox("test", 1);
        drop(tx.try_reserve().unwrap());
        tx.try_send(1).unwrap();
    }
}
