//! Expands cumulative acks (ack policy `all`) to the messages that they cover.
//!
//! Only the session can do this, because the leader does not know what was sent. Messages that the leader has assigned
//! to the session may not have been sent yet, and redeliveries are sent out of order.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::model::Sequence;
use crate::model::limits::ACK_PENDING_MAX;
use crate::wire::v1::{Ack, AckKind};

#[derive(Default)]
pub(super) struct SentMessages {
    /// The sequences that were sent but not acknowledged. Each maps to the index of the frame in which it was first
    /// sent.
    open: BTreeMap<u64, u64>,
    frames: u64,
}

impl SentMessages {
    /// Records ranges that were sent after all earlier ones.
    pub(super) fn add(&mut self, ranges: &[(Sequence, Sequence)]) {
        self.frames += 1;
        for sequence in ranges.iter().flat_map(|(from, to)| from.get()..to.get()) {
            self.open.entry(sequence).or_insert(self.frames);
        }
        // Limit memory use by forgetting messages. Those that this client never acknowledges are redelivered to other
        // clients.
        while self.open.len() as u64 > ACK_PENDING_MAX {
            self.open.pop_first();
        }
    }

    /// Records an ack, and returns acks for the messages that this session sent before the acknowledged message.
    /// Returns no acks if the acknowledged message was sent by another session.
    pub(super) fn earlier(&mut self, ack: &Ack, session: u64) -> Vec<Ack> {
        if ack.kind() == AckKind::InProgress {
            return Vec::new();
        }
        let own = ack.sequence..ack.sequence.saturating_add(ack.count.max(1));
        let frame = self.take(own, u64::MAX).into_iter().map(|(_, frame)| frame).max();
        let is_done = matches!(ack.kind(), AckKind::Unspecified | AckKind::Done);
        if !is_done || ![0, session].contains(&ack.session) {
            return Vec::new();
        }
        let Some(frame) = frame else {
            return Vec::new();
        };
        let earlier = self.take(0..ack.sequence, frame).into_iter();
        let ack_of = |(sequence, _)| Ack {
            sequence,
            count: 1,
            ..ack.clone()
        };
        earlier.map(ack_of).collect()
    }

    /// Removes and returns the sequences in `range` that were sent in frame `upto` or earlier.
    fn take(&mut self, range: Range<u64>, upto: u64) -> Vec<(u64, u64)> {
        self.open.extract_if(range, |_, frame| *frame <= upto).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: u64 = 7;

    fn sent(frames: &[(u64, u64)]) -> SentMessages {
        let mut sent = SentMessages::default();
        for (from, to) in frames {
            sent.add(&[(Sequence::new(*from), Sequence::new(*to))]);
        }
        sent
    }

    fn apply_ack(sent: &mut SentMessages, kind: AckKind, sequence: u64, session: u64) -> Vec<u64> {
        let ack = Ack {
            sequence,
            session,
            kind: kind.into(),
            ..Ack::default()
        };
        sent.earlier(&ack, SESSION).iter().map(|ack| ack.sequence).collect()
    }

    #[test]
    fn ack_covers_earlier_messages_except_returned_ones() {
        let mut sent = sent(&[(1, 4), (11, 15)]);
        assert!(apply_ack(&mut sent, AckKind::InProgress, 1, SESSION).is_empty());
        assert!(apply_ack(&mut sent, AckKind::Return, 2, SESSION).is_empty());
        assert_eq!(apply_ack(&mut sent, AckKind::Done, 12, 0), [1, 3, 11]);
        assert_eq!(apply_ack(&mut sent, AckKind::Done, 14, SESSION), [13]);
    }

    #[test]
    fn ack_does_not_cover_messages_sent_later() {
        let mut sent = sent(&[(5, 7), (2, 3), (8, 10)]);
        assert!(
            apply_ack(&mut sent, AckKind::Done, 5, SESSION).is_empty(),
            "2 came later"
        );
        assert!(
            apply_ack(&mut sent, AckKind::Done, 7, SESSION).is_empty(),
            "it was not sent"
        );
        assert!(
            apply_ack(&mut sent, AckKind::Done, 9, 6).is_empty(),
            "the ack belongs to another session"
        );
    }
}
