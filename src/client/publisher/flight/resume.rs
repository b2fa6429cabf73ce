//! Resumption of producer sequences in a new session.

use super::{Entry, Flight, Lane, State, producer_expired};
use crate::error::ClientError;

impl Flight {
    /// Records that the next session goes to another cluster.
    pub(in crate::publisher) fn cluster_changed(&mut self) {
        for lane in &mut self.lanes {
            lane.has_moved = true;
        }
    }

    /// Returns whether the new session must wait for every shard to report this producer's last sequence. This is the
    /// case after a second region failover, when the sequences may have to be renumbered.
    pub(in crate::publisher) fn needs_all_shards(&self) -> bool {
        self.lanes
            .iter()
            .any(|l| l.has_moved && !l.previous_cluster_sequences.is_empty())
    }

    /// Continues the sequences of an earlier publisher with the same producer ID. Must be called before the first
    /// batch.
    pub(in crate::publisher) fn start_after(&mut self, last_applied: impl Fn(u32) -> u64) {
        for (lane, shard) in self.lanes.iter_mut().zip(0..) {
            debug_assert!(
                lane.entries.is_empty(),
                "the first session is opened before the first batch"
            );
            lane.last_sequence = last_applied(shard);
        }
    }

    /// Reconciles the producer sequences with the last one that the server has applied in each shard.
    ///
    /// If the server is behind, pending batches are renumbered to follow its last sequence, provided that none of them
    /// may have been stored. Shards that did not report (`None`) keep their sequences.
    pub(in crate::publisher) fn resume(
        &mut self,
        last_applied: impl Fn(u32) -> Option<u64>,
    ) -> Result<(), ClientError> {
        for (lane, shard) in self.lanes.iter_mut().zip(0..) {
            let completed_up_to = lane.last_sequence - lane.entries.len() as u64;
            let Some(applied) = last_applied(shard) else { continue };
            let has_moved = std::mem::take(&mut lane.has_moved);
            if applied < completed_up_to {
                if has_moved {
                    lane.previous_cluster_sequences = completed_up_to..lane.last_sequence + 1;
                }
                lane.renumber_after(applied, has_moved && applied > 0)?;
            } else if has_moved && applied > completed_up_to && lane.previous_cluster_sequences.contains(&applied) {
                lane.renumber_after(applied, false)?;
            }
            if applied > lane.last_sequence {
                return Err(ClientError::local(
                    tonic::Code::FailedPrecondition,
                    "PRODUCER_IN_USE",
                    format!(
                        "another publisher is using this producer ID: shard {shard} has already applied its \
                        batch {applied}"
                    ),
                ));
            }
        }
        Ok(())
    }
}

impl Lane {
    /// Renumbers the pending batches to follow `applied`, the last producer sequence that the server has applied. Fails
    /// if any of them may have been stored. The caller sets `none_stored` if it knows that no batch with an unknown
    /// outcome was stored.
    fn renumber_after(&mut self, applied: u64, none_stored: bool) -> Result<(), ClientError> {
        let is_open = |e: &Entry| (e.uncertain && !none_stored) || matches!(e.state, State::Done(_));
        if self.entries.iter().any(is_open) {
            return Err(producer_expired());
        }
        self.last_sequence = applied;
        for entry in &mut self.entries {
            self.last_sequence += 1;
            entry.sequence = self.last_sequence;
        }
        Ok(())
    }
}
