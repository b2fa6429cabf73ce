//! Flow control for push consumers.

use std::sync::Arc;

use tokio::sync::watch;

use super::Key;
use crate::bus::{Bus, Interest, Message, Publisher, Subscriber, Subscription};

/// A request is sent after this many bytes. Delivery stalls if it is still unanswered when the next one is due.
const WINDOW_BYTES: u64 = 1 << 20;

/// Whether a request is unanswered.
struct Outstanding(watch::Sender<bool>);

impl Subscriber for Outstanding {
    fn deliver(&self, _: &Message<'_>, _: &mut Publisher) -> bool {
        self.0.send_replace(false);
        true
    }
}

pub(super) struct FlowControl {
    subscription: Subscription,
    outstanding: Arc<Outstanding>,
    /// The bytes sent since the last request.
    bytes: u64,
}

impl FlowControl {
    pub fn new(bus: &Arc<Bus>, key: &Key) -> Self {
        let filter = format!("$JS.FC.{}.{}.{:x}", key.stream, key.name, rand::random::<u64>());
        let interest = Interest {
            namespace: key.namespace.clone(),
            filter,
            queue: String::new(),
        };
        let outstanding = Arc::new(Outstanding(watch::Sender::new(false)));
        Self {
            subscription: bus.subscribe(interest, outstanding.clone()),
            outstanding,
            bytes: 0,
        }
    }

    pub fn reply_subject(&self) -> &str {
        &self.subscription.interest.filter
    }

    /// Counts a delivery. Returns `true` if a request must follow it.
    pub fn record(&mut self, bytes: u64) -> bool {
        self.bytes += bytes;
        let is_due = self.bytes >= WINDOW_BYTES && !self.outstanding.0.send_replace(true);
        if is_due {
            self.bytes = 0;
        }
        is_due
    }

    pub fn is_stalled(&self) -> bool {
        self.bytes >= WINDOW_BYTES && *self.outstanding.0.borrow()
    }

    /// Forgets the request of a subscriber that has left.
    pub fn reset(&self) {
        self.outstanding.0.send_replace(false);
    }

    pub async fn answered(&self) {
        // The sender is alive, so this cannot fail.
        let _ = self
            .outstanding
            .0
            .subscribe()
            .wait_for(|is_outstanding| !is_outstanding)
            .await;
    }
}
