//! State shared by the two futures that deliver a shard's messages and forward its acks.

use std::sync::atomic::AtomicBool;

use tokio::sync::Mutex;

use crate::service::consume::cumulative_acks::SentMessages;

#[derive(Default)]
pub(super) struct ShardState {
    /// Held during a claim, and while unused messages are returned. A return may be retried, and the retry must not
    /// undo a new claim of the same messages.
    pub unused: Mutex<()>,
    /// For a keyed consumer: the client has sent a nak since the last send. The rest of the current claim must not be
    /// sent before the redelivery.
    pub has_new_nak: AtomicBool,
    /// Held during a send. The client also returns any message that it receives before its nak is confirmed.
    pub sending: Mutex<()>,
    /// Sent messages, for a consumer with cumulative acks.
    pub sent: parking_lot::Mutex<SentMessages>,
}
