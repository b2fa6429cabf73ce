//! Which message ids are remembered, for copies of a shard in other clusters. A purge makes ids new again, any other removal does not.
//! A copy cannot tell the two apart by what is gone, so it is sent what is still known.

use std::ops::Range;

use bytes::Bytes;
use prost::{DecodeError, Message as _};

use super::ShardMachine;
use super::ids::IdWindow;
use crate::machine::port::ShardSink;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// The messages below `upto` whose ids are remembered, by the `IdBlock`s of the shard. `purged`: what the shard has counted before they
/// were read.
pub fn known_ids(blocks: &[(Sequence, Bytes)], upto: Sequence, purged: u64) -> Result<pb::KnownIds, DecodeError> {
    let (mut runs, mut end) = (Vec::new(), 0);
    for (_, block) in blocks {
        let ids = pb::IdBlock::decode(block.as_ref())?.ids;
        for sequence in ids.into_iter().map(|id| id.sequence).filter(|at| *at < upto.get()) {
            match runs.last_mut() {
                Some(count) if sequence == end => *count += 1,
                Some(_) | None => runs.extend([sequence.saturating_sub(end), 1]),
            }
            end = sequence + 1;
        }
    }
    Ok(pb::KnownIds {
        upto: upto.get(),
        runs,
        purged,
    })
}

/// What another cluster's copy has heard of purged ids.
#[derive(Debug, Default)]
pub struct PurgesSent {
    /// How many had been purged when ids were last sent to it.
    purged: u64,
    /// They were of messages below this. When it gets these, the ids have to be sent again.
    below: u64,
}

impl PurgesSent {
    /// Whether the other copy has to be sent the ids that are remembered, when the shard has purged so many, and with what begins with
    /// this batch.
    pub fn lacks(&self, purged: u64, first: Option<&pb::MirroredBatch>) -> bool {
        purged > self.purged || first.is_some_and(|first| first.base < self.below)
    }

    /// Records that these ids were sent to it.
    pub fn note_sent(&mut self, ids: &pb::KnownIds) {
        if ids.purged > self.purged {
            (self.purged, self.below) = (ids.purged, ids.upto);
        }
    }
}

/// The ids that the other copy remembers.
#[derive(Debug, Default)]
pub(super) struct Known {
    upto: u64,
    runs: Vec<Range<u64>>,
}

impl Known {
    fn of(ids: &pb::KnownIds) -> Self {
        let mut end = 0u64;
        let runs = ids.runs.chunks_exact(2).map(|run| {
            let start = end.saturating_add(run[0]);
            end = start.saturating_add(run[1]);
            start..end
        });
        Self {
            runs: runs.collect(),
            upto: ids.upto,
        }
    }

    /// Whether the other copy has forgotten the id of a message, if it had any.
    pub fn lacks(&self, sequence: Sequence) -> bool {
        let at = self.runs.partition_point(|run| run.end <= sequence.get());
        let is_known = self.runs.get(at).is_some_and(|run| run.start <= sequence.get());
        sequence.get() < self.upto && !is_known
    }
}

impl ShardMachine {
    /// How many message ids purges have made new again.
    pub fn ids_purged(&self) -> u64 {
        self.ids_purged
    }

    /// Forgets the ids of purged messages. `forget` passes each changed block to its second argument.
    pub(super) fn purge_ids(
        &mut self,
        sink: &mut dyn ShardSink,
        forget: impl FnOnce(&mut IdWindow, &mut dyn FnMut(Sequence, &[u8])),
    ) {
        let (shard, before) = (self.shard, self.ids.len());
        forget(&mut self.ids, &mut |at, block| sink.put_ids(shard, at, block));
        self.ids_purged += (before - self.ids.len()) as u64;
    }

    /// Forgets the ids that the other copy has forgotten. Returns which ones it remembers.
    pub(super) fn follow_ids(&mut self, sink: &mut dyn ShardSink, ids: Option<&pb::KnownIds>) -> Known {
        let Some(ids) = ids else { return Known::default() };
        let known = Known::of(ids);
        let upto = Sequence::new(known.upto);
        self.purge_ids(sink, |window, rewrite| {
            window.purge_where(0, |sequence| known.lacks(sequence), |block| block.at < upto, rewrite);
        });
        // Copies that follow this one later have to be told.
        self.ids_purged = self.ids_purged.max(ids.purged);
        known
    }
}
