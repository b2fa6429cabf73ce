//! Splits a frame into Raft log entries of bounded size.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::broker::publish::instructions::for_accepted_batch;
use crate::control::view::StreamView;
use crate::raft::Positions;
use crate::wire::internal as pb;

/// The part of a frame that remains to be stored.
pub struct Entries {
    /// The frame without its batches.
    pub(super) frame: pb::FollowFrame,
    batches: VecDeque<pb::MirroredBatch>,
    stream: Option<Arc<StreamView>>,
    entry_bytes: usize,
    has_started: bool,
}

impl Entries {
    /// An entry holds at most `entry_bytes`, unless a single batch is larger.
    pub fn new(mut frame: pb::FollowFrame, stream: Option<Arc<StreamView>>, entry_bytes: usize) -> Self {
        Self {
            batches: std::mem::take(&mut frame.batches).into(),
            frame,
            stream,
            entry_bytes,
            has_started: false,
        }
    }

    /// Returns whether a further entry would only continue the deletions of the previous one.
    pub fn is_drained(&self) -> bool {
        self.batches.is_empty()
    }

    /// Takes as many batches as fit in one entry. Attaches to each batch the storage instructions, such as TTLs, that its
    /// message headers specify.
    pub(super) fn take_batches(&mut self) -> Vec<pb::MirroredBatch> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(mut batch) = self.batches.pop_front() {
            bytes += batch.batch.len();
            if bytes > self.entry_bytes && !taken.is_empty() {
                self.batches.push_front(batch);
                break;
            }
            batch.instructions = self.instructions_of(&batch);
            taken.push(batch);
        }
        taken
    }

    fn instructions_of(&self, batch: &pb::MirroredBatch) -> Option<pb::Instructions> {
        let stream = self.stream.as_ref()?;
        for_accepted_batch(stream, &batch.batch, self.frame.has_schedules)
    }

    /// Returns the next entry for a shard with the state `at` and the source positions `sources`, or `None` if it would
    /// change nothing. The caller sets the entry's shard and revision.
    pub fn next(&mut self, at: &Positions, sources: &[pb::SourceStamp]) -> Option<pb::Mirror> {
        let tail = at.tail.get();
        self.batches
            .retain(|batch| batch.base + u64::from(batch.record_count) > tail);
        let batches = self.take_batches();
        if batches.is_empty() && !self.changes_state(at, sources) {
            return None;
        }
        self.has_started = true;
        let frame = &mut self.frame;
        let mut entry = pb::Mirror {
            epochs: frame.epochs.clone(),
            clock_us: frame.last_time_us,
            complete_at: frame.complete_at,
            floor: frame.floor,
            batches,
            gathered: frame.gathered.clone(),
            gathered_at: frame.gathered_at,
            ids: frame.ids.clone(),
            dedup: frame.dedup.clone(),
            expired_marker: frame.expired_marker,
            ..pb::Mirror::default()
        };
        // Deletions wait for the last entry, whose messages may supersede the deleted ones. An earlier entry needs the
        // origin's floor only to skip a gap.
        if self.batches.is_empty() {
            entry.deleted = std::mem::take(&mut frame.deleted);
            entry.is_empty = frame.floor == frame.tail;
            entry.deletions_sent = frame.deletions_sent;
        } else if frame.floor <= tail {
            entry.floor = at.floor.get();
        }
        Some(entry)
    }

    /// Returns whether the frame changes the shard even without batches.
    fn changes_state(&self, at: &Positions, sources: &[pb::SourceStamp]) -> bool {
        let frame = &self.frame;
        let has_reports = !self.has_started && (frame.ids.is_some() || frame.deletions_sent.is_some());
        let trims = frame.floor > at.floor.get() && at.floor < at.tail;
        let skips = frame.floor == frame.tail && frame.floor > at.tail.get();
        let is_ahead = |stamp: &pb::SourceStamp| {
            let own = sources.iter().find(|own| own.source == stamp.source);
            own.is_none_or(|own| own.upto < stamp.upto)
        };
        let advances_sources = at.tail.get() >= frame.gathered_at && frame.gathered.iter().any(is_ahead);
        !frame.deleted.is_empty() || has_reports || trims || skips || advances_sources
    }
}
