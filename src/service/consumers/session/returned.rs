//! What the tasks that deliver a shard's messages and pass its acks on have in common.

use std::sync::atomic::AtomicBool;

use tokio::sync::Mutex;

use crate::service::consumers::sent::Sent;

#[derive(Default)]
pub(super) struct Returned {
    /// Held by claims, and while unused messages are given back: the leader may be told twice, and the second time must not take back
    /// what was claimed again meanwhile.
    pub unused: Mutex<()>,
    /// Of a keyed consumer: its client has returned a message since something was last sent. What was claimed with it must not be sent
    /// before it comes again.
    pub is_new: AtomicBool,
    /// Held while something is sent. What the client gets before it hears that the server has the message back, it returns as well.
    pub sending: Mutex<()>,
    /// Of a consumer whose acks stand for earlier messages, too.
    pub sent: parking_lot::Mutex<Sent>,
}
