//! Passes queued messages on when their subjects move between a stream and its successor. Their senders may have
//! requested no ack, so they would not repeat a rejected message.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::wire::successor::predecessor_id;
use mainstem_protocol::wire::topics::is_retired;

use super::{Appender, Entry, Receipt};
use crate::broker::publish::transform::slot_of;
use crate::control::view::StreamView;
use crate::model::StreamId;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<R: Receipt> Appender<R> {
    /// Keeps the messages for an unfinished successor behind those that were queued for its predecessor.
    pub(super) async fn await_predecessor(&self, stream: &StreamView) {
        let id = predecessor_id(&stream.spec).and_then(StreamId::parse);
        let predecessor = || self.handler.broker.view().stream_by_id(id?);
        while predecessor().is_some_and(|old| is_retired(&old.spec) && self.is_busy(&old)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Queues an entry of the `retired` stream for the stream that now has its subject. Returns an entry that cannot move.
    pub(super) fn pass_on(self: &Arc<Self>, retired: &StreamView, entry: Entry<R>) -> Option<Entry<R>> {
        let (view, subject) = (self.handler.broker.view(), &entry.append.message.subject);
        let owner = view.stream_by_subject(&retired.spec.namespace, subject);
        // The messages of a batch could belong to different shards there.
        let Some(owner) = owner.filter(|owner| owner.id != retired.id && entry.append.count() == 1) else {
            return Some(entry);
        };
        let Ok(slot) = slot_of(&owner, subject, None) else {
            return Some(entry);
        };
        let (shard, bytes) = (owner.map.shard(slot), entry.append.bytes());
        let group = owner.shards[shard as usize].group;
        self.enqueue(&self.queue(&owner, shard), group, std::iter::once(entry), bytes);
        None
    }
}
