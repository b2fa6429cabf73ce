//! State shared by the two futures that deliver a shard's messages and forward its acks.

use std::sync::atomic::AtomicBool;

use tokio::sync::Mutex;

use super::delivered::DeliveredRanges;
use crate::consume::cumulative_acks::SentMessages;

#[derive(Default)]
pub(super) struct ShardState {
    /// Held while the session requests messages from the leader, and while it gives unused messages back. A request to
    /// give messages back may be retried, and the retry must not undo a new assignment of the same messages.
    pub unused: Mutex<()>,
    /// Withdraws a waiting claim, which holds `unused`.
    pub withdraw: tokio::sync::Notify,
    /// For a keyed or exclusive consumer: the client has sent a nak since messages were last sent. The remaining assigned messages
    /// must not be sent before the redelivery, to keep the order.
    pub has_new_nak: AtomicBool,
    /// Held while messages are sent, so that a nak is not confirmed during a send. The client of an ordered consumer
    /// relies on this: it also gives back the messages that arrive before its nak is confirmed.
    pub sending: Mutex<()>,
    /// Sent messages, for a consumer with cumulative acks.
    pub sent: parking_lot::Mutex<SentMessages>,
    pub delivered: parking_lot::Mutex<DeliveredRanges>,
}
