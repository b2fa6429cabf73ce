//! Reports the gaps of a compacted stream that can leave a client with a wrong state.
//!
//! A replaced message is no loss, because the reader later receives its replacement. An expired delete marker is one, if
//! the client may have read the deleted key.

use std::ops::Range;

use super::{ShardReader, Source, Step};
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::model::Sequence;

/// The known marker of a reader that has read nothing. It is replaced with the shard's last expired marker.
pub const ALL_MARKERS: Sequence = Sequence::new(u64::MAX);

#[derive(Clone, Copy)]
pub(super) struct Compacted {
    /// The markers up to this sequence had expired before the client began.
    known_marker: Sequence,
    /// Whether only compaction and recorded purges move the first retained sequence.
    has_known_trims: bool,
}

impl ShardReader {
    /// Makes the reader of a compacted stream report missed deletions, instead of replaced messages.
    pub async fn report_missed_deletions(
        &mut self,
        stream: &StreamView,
        mut known_marker: Sequence,
    ) -> Result<(), ReadError> {
        if self.watch.is_some() {
            return Ok(());
        }
        if known_marker == ALL_MARKERS {
            if let Source::Remote(remote) = &self.source {
                // Only a fetch returns the last expired marker.
                Box::pin(remote.fetch(self.next, 1)).await?;
            }
            known_marker = Sequence::new(self.last_expired_marker()?);
        }
        let limits = stream.spec.limits.unwrap_or_default();
        let has_limits = limits.max_age_us.or(limits.max_bytes).or(limits.max_messages).is_some();
        // An earlier revision may have had limits.
        let is_original = stream.revision.get() == 1 && stream.copy.is_none();
        self.compacted = Some(Compacted {
            known_marker,
            has_known_trims: !has_limits && is_original,
        });
        Ok(())
    }

    /// Returns the known marker if a cursor needs it.
    pub fn known_marker(&self) -> Option<Sequence> {
        Some(self.compacted?.known_marker).filter(|marker| *marker >= self.next)
    }

    /// Reports the gap of the last expired marker, which a reader that has missed any marker reaches. An earlier gap would
    /// not do, because clients ignore a report about messages that they have read.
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
        if self.skipped_deleted && self.next > from.plus(delivered) {
            let marker = Sequence::new(self.last_expired_marker()?);
            if marker > state.known_marker && (from..self.next).contains(&marker) {
                return self.stop_at_gap(from..marker, step, bytes).await;
            }
        }
        let is_replaced = matches!(step, Step::Truncated { .. })
            && state.has_known_trims
            && from >= self.positions().standby.purged_below;
        Ok(if is_replaced { Step::Skipped } else { step })
    }

    /// Reduces a step to its messages in `before`, or else to the gap that includes the end of that range.
    async fn stop_at_gap(&mut self, before: Range<Sequence>, step: Step, bytes: u64) -> Result<Step, ReadError> {
        let (from, mut sequences) = (before.start, Vec::new());
        if let Step::Deliver(delivery) = step {
            delivery.visit(|sequence, _| sequences.push(sequence))?;
        }
        let count = sequences.partition_point(|sequence| *sequence < before.end);
        if count == 0 {
            // The step may have delivered the marker just before it expired.
            let to = sequences
                .into_iter()
                .find(|sequence| *sequence > before.end)
                .unwrap_or(self.next);
            self.seek(to);
            return Ok(Step::Truncated { from, to });
        }
        let until = std::mem::replace(&mut self.until, before.end);
        self.seek(from);
        let step = self.step_stored(count as u64, bytes).await;
        self.until = until;
        Ok(match step? {
            Step::AtTail(_) => Step::Skipped,
            step @ (Step::Deliver(_) | Step::Skipped | Step::Truncated { .. }) => step,
        })
    }
}
