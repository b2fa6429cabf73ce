//! Tells a client when no shard has a message for it, so that it does not mistake an unavailable shard for an empty one.

use std::collections::BTreeSet;

use tokio::sync::{Notify, watch};

pub(super) struct Idleness {
    /// The shards that may have a message for the session.
    unanswered: watch::Sender<BTreeSet<usize>>,
    pub requested: Notify,
}

impl Idleness {
    pub fn new(shards: usize) -> Self {
        Self {
            unanswered: watch::Sender::new((0..shards).collect()),
            requested: Notify::new(),
        }
    }

    /// Records whether a shard is known to have no message for the session now.
    pub fn set(&self, shard: usize, is_idle: bool) {
        self.unanswered.send_if_modified(|unanswered| {
            if is_idle {
                unanswered.remove(&shard)
            } else {
                unanswered.insert(shard)
            }
        });
    }

    /// Waits for the client's request, and then until all shards are idle.
    pub async fn wait(&self) {
        self.requested.notified().await;
        drop(self.unanswered.subscribe().wait_for(BTreeSet::is_empty).await);
    }
}
