//! Splits a frame into Raft log entries of bounded size.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::broker::mirror::stored_count;
use crate::broker::publish::instructions::for_stored_batch;
use crate::control::view::StreamView;
use crate::machine::shard::KEPT_GAP_MAX;
use crate::model::Sequence;
use crate::model::batch::erased_batch;
use crate::raft::Positions;
use crate::wire::internal as pb;

pub(super) fn origin_tail(frame: &pb::FollowFrame) -> u64 {
    frame.tail.max(frame.whole_tail)
}

/// Returns a frame that applies only the floor of `frame` to a mirror with this `tail`. It keeps the messages whose
/// replacements the mirror may not have, unless they were purged, because a purge is how an operator frees the disk.
pub fn trim_of(frame: pb::FollowFrame, tail: Sequence, stream: Option<&StreamView>) -> Option<pb::FollowFrame> {
    let floor = if frame.floor == frame.tail {
        frame.floor
    } else if stream.is_none_or(|stream| stream.spec.replaces_messages()) {
        return None;
    } else if tail.get() < frame.replaced_below.max(frame.complete_at) || stream.is_some_and(is_standby_with_size_limit)
    {
        frame.floor.min(frame.purged_below)
    } else {
        frame.floor
    };
    Some(pb::FollowFrame {
        floor: floor.min(tail.get()),
        tail: frame.tail,
        epochs: frame.epochs,
        ids: frame.ids,
        last_time_us: frame.last_time_us,
        repeated_until_us: frame.repeated_until_us,
        expired_marker: frame.expired_marker,
        ..pb::FollowFrame::default()
    })
}

/// Returns whether the origin displaces messages that were acknowledged as mirrored. Its frames do not report that while
/// the level is lowered.
fn is_standby_with_size_limit(stream: &StreamView) -> bool {
    let limits = stream.spec.limits.unwrap_or_default();
    stream.spec.is_mirrored() && limits.max_bytes.or(limits.max_messages).is_some()
}

/// Makes a batch without messages start at the mirror's tail. An origin that was a mirror has placeholders for its gaps,
/// whose boundaries differ from those of the original batches.
fn cut_placeholder(batch: &mut pb::MirroredBatch, tail: u64) {
    if batch.base >= tail || batch.deleted.len() as u64 != stored_count(batch) {
        return;
    }
    let count = (batch.base + stored_count(batch) - tail) as u32;
    let Some(erased) = erased_batch(count) else { return };
    *batch = pb::MirroredBatch {
        base: tail,
        append_time_us: batch.append_time_us,
        record_count: count,
        deleted: (0..count).collect(),
        batch: erased,
        ..Default::default()
    };
}

#[derive(PartialEq, Eq)]
enum Progress {
    Storing,
    /// The last entry has been returned.
    Drained,
}

/// The part of a frame that remains to be stored.
pub struct Entries {
    /// The frame without its batches.
    pub(super) frame: pb::FollowFrame,
    batches: VecDeque<pb::MirroredBatch>,
    stream: Option<Arc<StreamView>>,
    entry_bytes: usize,
    progress: Progress,
}

impl Entries {
    /// An entry holds at most `entry_bytes`, unless a single batch is larger.
    pub fn new(mut frame: pb::FollowFrame, stream: Option<Arc<StreamView>>, entry_bytes: usize) -> Self {
        Self {
            batches: std::mem::take(&mut frame.batches).into(),
            frame,
            stream,
            entry_bytes,
            progress: Progress::Storing,
        }
    }

    /// Returns whether a further entry would only continue the deletions of the previous one.
    pub fn is_drained(&self) -> bool {
        self.progress == Progress::Drained
    }

    pub(super) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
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
        let has_ttls = self.frame.has_ttls || stream.spec.allow_ttl;
        for_stored_batch(stream, &batch.batch, (has_ttls, self.frame.has_schedules))
    }

    /// Returns an entry that stores `batches`, without the frame's deletions.
    pub(super) fn entry(&self, batches: Vec<pb::MirroredBatch>) -> pb::Mirror {
        let frame = &self.frame;
        pb::Mirror {
            epochs: frame.epochs.clone(),
            clock_us: frame.last_time_us,
            repeated_until_us: frame.repeated_until_us,
            complete_at: frame.complete_at,
            replaced_below: frame.replaced_below,
            lost_backlog: frame.lost_backlog,
            has_schedules: frame.has_schedules,
            origin_tail: origin_tail(frame),
            floor: frame.floor,
            batches,
            gathered: frame.gathered.clone(),
            gathered_at: frame.gathered_at,
            ids: frame.ids.clone(),
            dedup: frame.dedup.clone(),
            duplicate_window_us: frame.duplicate_window_us,
            expired_marker: frame.expired_marker,
            ..pb::Mirror::default()
        }
    }

    /// Returns the next entry for a shard with the state `at` and the source positions `sources`, or `None` if it would
    /// change nothing. The caller sets the entry's shard and revision.
    pub fn next(&mut self, at: &Positions, sources: &[pb::SourceStamp]) -> Option<pb::Mirror> {
        let tail = at.tail.get();
        self.batches
            .retain(|batch| batch.base + u64::from(batch.record_count) > tail + batch.rejected.len() as u64);
        if let Some(first) = self.batches.front_mut() {
            cut_placeholder(first, tail);
        }
        let batches = self.take_batches();
        if batches.is_empty() && !self.changes_state(at, sources) {
            return None;
        }
        let mut entry = self.entry(batches);
        let frame = &mut self.frame;
        let start = entry
            .batches
            .first()
            .map_or(frame.floor, |first| first.base.min(frame.floor));
        let end = entry
            .batches
            .last()
            .map_or(start, |last| last.base + stored_count(last));
        let keeps_messages = end < frame.complete_at && at.messages > 0;
        if keeps_messages && start.saturating_sub(tail) > KEPT_GAP_MAX {
            // The shard keeps its messages only across a gap of limited size, so cross this one in steps.
            for batch in entry.batches.drain(..).rev() {
                self.batches.push_front(batch);
            }
            entry.floor = tail + KEPT_GAP_MAX;
            entry.is_empty = true;
        } else if self.batches.is_empty() {
            entry.deleted = std::mem::take(&mut frame.deleted);
            entry.is_empty = frame.floor == frame.tail;
            entry.deletions_sent = frame.deletions_sent;
            entry.origin_revision = frame.revision;
            self.progress = Progress::Drained;
        } else if frame.floor <= tail && !keeps_messages {
            // Deletions wait for the last entry, whose messages may supersede the deleted ones.
            entry.floor = at.floor.get();
        }
        Some(entry)
    }

    /// Returns whether the frame changes the shard even without batches.
    fn changes_state(&self, at: &Positions, sources: &[pb::SourceStamp]) -> bool {
        let frame = &self.frame;
        let awaits_less = (1..at.standby.complete_at.get()).contains(&frame.complete_at)
            || (1..at.standby.initial_tail.get()).contains(&origin_tail(frame));
        let has_reports = frame.ids.is_some() || frame.deletions_sent.is_some() || frame.revision > 0 || awaits_less;
        let has_reports = has_reports && self.progress != Progress::Drained;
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
