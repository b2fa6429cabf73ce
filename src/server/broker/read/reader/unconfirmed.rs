//! Keeps the messages that a standby region has not confirmed from clients.
//!
//! A reader normally stops before such messages. If they can replace earlier ones, it would then miss both versions. It
//! reads them instead, and the caller delays its response until they are confirmed.
//!
//! The same applies to a position after a deleted message. A failover would restore that message if it lost the
//! replacement, and a client that resumed at the position would never receive it.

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
        let at = self.stored_positions();
        // A start at the floor or at a time can follow unconfirmed messages.
        self.depend_on(self.next.min(at.tail));
        if at.floor > Sequence::new(stream.spec.first_sequence).max(Sequence::FIRST) && self.next <= at.floor {
            self.note_omissions();
        }
    }

    /// Like [`positions`](Self::positions), but includes the unconfirmed messages.
    fn stored_positions(&self) -> Positions {
        *self.positions.borrow()
    }

    /// Limits a position to the messages that the reader may pass.
    pub(super) fn without_unconfirmed(&self, position: Sequence) -> Sequence {
        let at = self.stored_positions();
        if self.hides_unconfirmed && at.standby.required_from.is_some() {
            position.min(at.visible_tail()).max(self.next)
        } else {
            position
        }
    }

    /// Records that the reader's start may have passed messages in favour of later ones.
    pub fn note_omissions(&mut self) {
        self.skipped_deleted |= self.positions().standby.required_from.is_some();
    }

    /// Returns whether the reader's position may depend on a message that is not confirmed.
    pub fn may_depend_on_unconfirmed(&self) -> bool {
        let at = self.stored_positions();
        let visible = at.visible_tail();
        visible < at.tail && (self.may_have_passed_replaced() || self.required_tail > visible)
    }

    /// Returns a future that must succeed before the deliveries so far, or the position, are sent to a client.
    pub async fn confirmation(&mut self) -> Option<BoxFuture<'static, Result<Positions, ReadError>>> {
        if self.may_have_passed_replaced() {
            Box::pin(self.depend_on_replacements()).await;
        }
        self.confirmation_of(self.required_tail)
    }

    pub(crate) fn confirmation_of(&self, end: Sequence) -> Option<BoxFuture<'static, Result<Positions, ReadError>>> {
        let at = self.positions();
        at.standby.required_from?;
        match self.replicas.upgrade() {
            Some(replicas) => replicas.confirmation(self.shard(), &at, end),
            None => Some(Box::pin(std::future::ready(Err(ReadError::Stopping)))),
        }
    }

    pub(super) fn may_have_passed_replaced(&self) -> bool {
        if !self.skipped_deleted {
            return false;
        }
        // The shard decides, because its settings can change while the reader is open.
        let at = self.stored_positions();
        at.standby.required_from.is_some() && (!self.hides_unconfirmed || at.standby.replaced_below > at.visible_tail())
    }

    /// Requires the confirmation of every stored message. The filters cannot narrow that down, because a limit deletes
    /// messages of other subjects, and a replacement can expire.
    pub(super) async fn depend_on_replacements(&mut self) {
        self.wait_for_apply().await;
        self.depend_on(self.stored_positions().tail);
    }

    /// Requires the confirmation of the messages below `tail`.
    pub(super) fn depend_on(&mut self, tail: Sequence) {
        self.required_tail = self.required_tail.max(tail);
    }
}
