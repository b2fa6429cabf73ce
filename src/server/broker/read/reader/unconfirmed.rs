//! Keeps the messages that a standby region has not confirmed from clients.
//!
//! A reader normally stops before such messages. If they can replace earlier ones, it would then miss both versions. It
//! reads them instead, and the caller delays its response until they are confirmed.

use futures_util::future::BoxFuture;

use super::ShardReader;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::model::Sequence;
use crate::raft::Positions;

impl ShardReader {
    /// Makes the reader stop before unconfirmed messages, if the stream permits that.
    pub fn hide_unconfirmed(&mut self, stream: &StreamView) {
        self.hides_unconfirmed = !stream.spec.replaces_messages() && self.watch.is_none();
    }

    /// Returns a future that must succeed before the deliveries so far are sent to a client.
    pub fn confirmation(&self) -> Option<BoxFuture<'static, Result<Positions, ReadError>>> {
        self.confirmation_of(self.delivered_to)
    }

    pub(crate) fn confirmation_of(&self, end: Sequence) -> Option<BoxFuture<'static, Result<Positions, ReadError>>> {
        let at = self.positions();
        at.standby.required_from?;
        match self.replicas.upgrade() {
            Some(replicas) => replicas.confirmation(self.shard(), &at, end),
            None => Some(Box::pin(std::future::ready(Err(ReadError::Stopping)))),
        }
    }
}
