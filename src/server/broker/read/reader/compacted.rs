//! Reports the gaps of a compacted stream that can leave a client with a wrong state.
//!
//! A replaced message is no loss, because the reader later receives its replacement. An expired delete marker is one, if
//! the client may have read the deleted key.

use mainstem_protocol::feature::Feature;

use super::{ShardReader, Source, Step};
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::model::Sequence;

/// The known marker of a reader that has read nothing. Its first step replaces it with the shard's last expired marker.
pub const ALL_MARKERS: Sequence = Sequence::new(u64::MAX);

#[derive(Clone, Copy)]
pub(super) struct Compacted {
    /// The markers up to this sequence had expired before the client began, or it has been told about them.
    known_marker: Sequence,
    /// Whether only compaction and recorded purges move the first retained sequence.
    has_known_trims: bool,
}

impl ShardReader {
    /// Makes the reader of a compacted stream report missed deletions, instead of replaced messages.
    pub fn report_missed_deletions(&mut self, stream: &StreamView, level: u32, known_marker: Sequence) {
        let limits = stream.spec.limits.unwrap_or_default();
        let has_limits = limits.max_age_us.or(limits.max_bytes).or(limits.max_messages).is_some();
        self.compacted = stream.spec.compact_after_us.map(|_| Compacted {
            // A remote replica reports its last expired marker only with messages.
            known_marker: match self.source {
                Source::Local { .. } if known_marker == ALL_MARKERS => {
                    self.last_expired_marker().map_or(ALL_MARKERS, Sequence::new)
                }
                Source::Local { .. } | Source::Remote(_) => known_marker,
            },
            has_known_trims: !has_limits && stream.copy.is_none() && Feature::CompleteCopies.is_active(level),
        });
    }

    /// Returns the known marker if a cursor needs it.
    pub fn known_marker(&self) -> Option<Sequence> {
        Some(self.compacted?.known_marker).filter(|marker| *marker >= self.next)
    }

    pub(super) async fn step_compacted(
        &mut self,
        state: Compacted,
        messages: u64,
        bytes: u64,
    ) -> Result<Step, ReadError> {
        let from = self.next;
        let step = self.step_stored(messages, bytes).await?;
        let delivered = if let Step::Deliver(delivery) = &step {
            delivery.messages
        } else {
            0
        };
        let has_gap = self.skipped_deleted && self.next > from.plus(delivered);
        if state.known_marker == ALL_MARKERS {
            if self.next > from {
                self.know(state, Sequence::new(self.last_expired_marker()?));
            }
        } else if has_gap {
            let marker = Sequence::new(self.last_expired_marker()?);
            if marker > state.known_marker && marker >= from {
                let step = self.stop_at_gap(from, step, bytes).await?;
                if let Step::Truncated { .. } = step {
                    self.know(state, marker);
                }
                return Ok(step);
            }
        }
        let is_replaced = matches!(step, Step::Truncated { .. })
            && state.has_known_trims
            && from >= self.positions().standby.purged_below;
        Ok(if is_replaced { Step::Skipped } else { step })
    }

    fn know(&mut self, state: Compacted, known_marker: Sequence) {
        self.compacted = Some(Compacted { known_marker, ..state });
    }

    /// Reduces a step that began at `from` to its first gap, or to the messages before that.
    async fn stop_at_gap(&mut self, from: Sequence, step: Step, bytes: u64) -> Result<Step, ReadError> {
        let Step::Deliver(delivery) = step else {
            return Ok(Step::Truncated { from, to: self.next });
        };
        let mut sequences = Vec::new();
        delivery.visit(|sequence, _| sequences.push(sequence))?;
        if let Some(&to) = sequences.first().filter(|first| **first > from) {
            self.seek(to);
            return Ok(Step::Truncated { from, to });
        }
        let consecutive = (0..)
            .zip(&sequences)
            .take_while(|(index, sequence)| from.plus(*index) == **sequence);
        let count = consecutive.count() as u64;
        self.seek(from);
        let step = self.step_stored(count, bytes).await?;
        if let Step::Deliver(delivery) = &step {
            // The step may have passed the gap after its last message.
            let mut next = from;
            delivery.visit(|sequence, _| next = sequence.plus(1))?;
            self.seek(next);
        }
        Ok(step)
    }
}
