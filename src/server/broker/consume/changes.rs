//! Long polls for changes to a consumer, so that its sessions learn of a pause, reset or deletion immediately.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::raft::{Group, ShardHandle};
use crate::wire::internal as pb;

/// Wakes the requests that wait for a consumer to change. Holds one channel per consumer ID; dropping its sender wakes
/// the requests.
#[derive(Default)]
pub(super) struct Changes(Mutex<HashMap<u64, watch::Sender<()>>>);

impl Changes {
    fn subscribe(&self, consumer: u64) -> watch::Receiver<()> {
        let mut senders = self.0.lock();
        senders
            .entry(consumer)
            .or_insert_with(|| watch::Sender::new(()))
            .subscribe()
    }

    pub fn notify(&self, consumer: u64) {
        self.0.lock().remove(&consumer);
    }

    /// Removes the channels that no request is waiting on.
    pub fn prune(&self) {
        self.0.lock().retain(|_, sender| !sender.is_closed());
    }

    /// Waits until the consumer of a long poll changes, the leader changes, or the poll times out. Returns `true` if it
    /// timed out.
    pub async fn wait(
        &self,
        group: &Group,
        shared: &ShardHandle,
        look: &pb::RelayConsumerLook,
        stop: CancellationToken,
    ) -> bool {
        let (&[id], &[revision], 1..) = (&look.ids[..], &look.revisions[..], look.wait_us) else {
            return false;
        };
        tokio::select! {
            biased;
            () = self.changed(group, shared, id, revision) => false,
            () = stop.cancelled() => false,
            () = tokio::time::sleep(Duration::from_micros(look.wait_us)) => true,
        }
    }

    /// Waits until the consumer may have reached `revision`, been deleted or been put on standby, or the leader changes.
    pub async fn changed(&self, group: &Group, shared: &ShardHandle, id: u64, revision: u64) {
        let (mut changed, mut leader) = (self.subscribe(id), group.watch_leader());
        let mut standby = shared.watch_standby();
        if !group.is_leader()
            || shared
                .consumer(id)
                .is_none_or(|status| status.standby || status.consumer.revision >= revision)
        {
            return;
        }
        tokio::select! {
            _ = changed.changed() => {}
            _ = leader.changed() => {}
            _ = standby.changed() => {}
        }
    }
}
