//! The message IDs of the deduplication window. The IDs of one log entry form a *block*, and are stored and expired
//! together.
//!
//! Memory always holds exactly the stored IDs that have not expired (`time + window > clock`), so a reloaded machine
//! behaves like one that kept running. Expired IDs stay on disk until an expiry command or a change of the window's
//! length drops them, because dropping them on every publish would cost a range delete each time.
//!
//! From feature level 3 on, an ID takes about 24 bytes of memory whatever its length. The cost of expiring IDs is
//! proportional to the number of blocks, not the number of IDs.

mod block;
pub(crate) mod deleted;
mod index;
pub(crate) mod mirrored;
pub(crate) mod uncertain;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Range;

use foldhash::quality::RandomState;
use mainstem_protocol::feature::Feature;
use prost::Message;
use xxhash_rust::xxh3::Xxh3;

use self::block::{Block, Fingerprint, Texts};
pub(super) use self::block::{decode_runs, encode_runs, sequences_of};
use self::index::Index;
use super::timers::push_sequence;
use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;

/// The message IDs of the log entry that is being applied. They enter the index only at the end of the log entry,
/// because the IDs of a rejected batch are rolled back.
#[derive(Debug, Default)]
struct Fresh {
    ids: Vec<(Fingerprint, Sequence)>,
    sequences: HashMap<Fingerprint, Sequence, RandomState>,
    /// The full text of the IDs. Stored only below feature level 3.
    texts: Option<Box<Texts>>,
}

/// A message ID, with what determines its scope.
#[derive(Clone, Copy)]
pub(crate) struct MessageId<'a> {
    pub id: &'a str,
    pub subject: &'a [u8],
    pub scope: IdScope,
}

/// The messages among which an ID is unique, from feature level 7. At earlier levels, these are all messages of the shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdScope {
    /// Publishers with rights to different subjects cannot discard each other's messages.
    Subject,
    /// JetStream's rule.
    Shard,
}

#[derive(Debug, Default)]
pub(crate) struct IdWindow {
    index: Index,
    /// The IDs in the window, in one block per log entry, oldest first.
    blocks: VecDeque<Block>,
    /// The number of IDs in `blocks`.
    stored: usize,
    /// The number of `blocks` that may have IDs from below feature level 7.
    unscoped_blocks: usize,
    fresh: Fresh,
    /// The positions of the blocks in which the current log entry has superseded an ID.
    superseded: BTreeSet<usize>,
    /// Describes the expired blocks of message IDs that are still on disk: the sequence below which they all start, and
    /// the timestamp of the oldest block.
    undropped: Option<(Sequence, TimeUs)>,
}

impl IdWindow {
    /// Loads the deduplication window from its stored blocks of message IDs, which must be in ascending order of their
    /// first sequence.
    pub fn load<'a>(
        blocks: impl IntoIterator<Item = (Sequence, &'a [u8])>,
        clock: TimeUs,
        window_us: u64,
    ) -> Result<Self, LoadError> {
        let mut window = Self::default();
        for (at, bytes) in blocks {
            let fail = |why: String| LoadError::new(format!("message ids at {at}"), why);
            let record = pb::IdBlock::decode(bytes).map_err(|error| fail(error.to_string()))?;
            let before = window.blocks.back().map(|last| last.at.plus(1));
            if before
                .max(window.undropped.map(|(below, _)| below))
                .is_some_and(|least| at < least)
            {
                return Err(fail("not in ascending order".into()));
            }
            let time = TimeUs::new(record.time_us);
            if time.plus_us(window_us) <= clock {
                window.mark_undropped(at, time);
                continue;
            }
            let block = Block::load(at, window.index.next_ordinal(), &record, bytes);
            window.add(block.map_err(|error| fail(error.to_string()))?);
        }
        Ok(window)
    }

    fn mark_undropped(&mut self, at: Sequence, time: TimeUs) {
        let first = self.undropped.map_or(time, |(_, first)| first);
        self.undropped = Some((at.plus(1), first));
    }

    /// Returns the number of IDs in the window.
    pub fn len(&self) -> usize {
        self.stored + self.fresh()
    }

    /// Returns the memory used by the window, in bytes.
    pub fn bytes(&self) -> usize {
        self.index.bytes() + self.blocks.iter().map(Block::bytes).sum::<usize>()
    }

    /// Adds each message ID in the window to the shard's state digest.
    pub fn digest(&self, hash: &mut Xxh3) {
        self.blocks.iter().for_each(|block| block.digest(hash));
    }

    fn find_stored(&self, id: Fingerprint) -> Option<Sequence> {
        self.index.find(id, |ordinal| {
            let after = self.blocks.partition_point(|block| block.first_ordinal <= ordinal);
            self.blocks[after.checked_sub(1)?].sequence_of(ordinal, id)
        })
    }

    /// Adds an ID of the log entry being applied at feature level `level`. If the ID is a duplicate, returns `Err` with
    /// the sequence of the earlier message.
    pub fn insert(&mut self, level: u32, message: MessageId<'_>, sequence: Sequence) -> Result<(), Sequence> {
        if Feature::SubjectIds.is_active(level) {
            return self.insert_scoped(message, sequence);
        }
        self.insert_fingerprint(Fingerprint::of(message.id), sequence)?;
        if !FrozenRule::IdFingerprints.is_active(level) {
            self.fresh.texts.get_or_insert_default().push(message.id);
        }
        Ok(())
    }

    fn insert_scoped(&mut self, message: MessageId<'_>, sequence: Sequence) -> Result<(), Sequence> {
        // An ID from an earlier level has no subject, and keeps its scope until it expires.
        if self.unscoped_blocks > 0
            && let Some(original) = self.find_stored(Fingerprint::of(message.id))
        {
            return Err(original);
        }
        let in_subject = Fingerprint::in_subject(message.subject, message.id);
        match message.scope {
            IdScope::Subject => self.insert_fingerprint(in_subject, sequence),
            // An import, or a copy of the batches of release 0.4.0, has the IDs of NATS clients by subject.
            IdScope::Shard => match self.find_stored(in_subject) {
                Some(original) => Err(original),
                None => self.insert_fingerprint(Fingerprint::in_shard(message.id), sequence),
            },
        }
    }

    fn insert_fingerprint(&mut self, fingerprint: Fingerprint, sequence: Sequence) -> Result<(), Sequence> {
        if let Some(original) = self.find_stored(fingerprint) {
            return Err(original);
        }
        match self.fresh.sequences.entry(fingerprint) {
            Entry::Occupied(original) => return Err(*original.get()),
            Entry::Vacant(vacant) => vacant.insert(sequence),
        };
        self.fresh.ids.push((fingerprint, sequence));
        Ok(())
    }

    /// Adds the ID of a mirrored message. A duplicate means that the origin had forgotten the ID, for example after a
    /// purge. From feature level 4, the ID then moves to the new message, and the caller must call
    /// [`write_superseded`](Self::write_superseded) before any block expires.
    pub fn insert_mirrored(&mut self, level: u32, message: MessageId<'_>, sequence: Sequence) {
        if Feature::SubjectIds.is_active(level) {
            let fingerprint = match message.scope {
                IdScope::Subject => Fingerprint::in_subject(message.subject, message.id),
                IdScope::Shard => Fingerprint::in_shard(message.id),
            };
            self.supersede(fingerprint, sequence);
        } else if FrozenRule::ReusedIds.is_active(level) {
            self.supersede(Fingerprint::of(message.id), sequence);
        } else {
            let _ = self.insert(level, message, sequence);
        }
    }

    fn supersede(&mut self, id: Fingerprint, sequence: Sequence) {
        if let Err(original) = self.insert_fingerprint(id, sequence)
            && let Some(position) = self.blocks.partition_point(|block| block.at <= original).checked_sub(1)
            && self.blocks[position].purge(std::slice::from_ref(&(original.get()..original.get() + 1))) > 0
        {
            self.stored -= 1;
            self.superseded.insert(position);
            let _ = self.insert_fingerprint(id, sequence);
        }
    }

    /// Passes each block that has lost an ID to a newer message to `rewrite`.
    pub fn write_superseded(&mut self, mut rewrite: impl FnMut(Sequence, &[u8])) {
        for position in std::mem::take(&mut self.superseded) {
            let block = &mut self.blocks[position];
            rewrite(block.at, &block.encode());
        }
    }

    /// Returns the number of IDs that the current log entry has added so far.
    pub fn fresh(&self) -> usize {
        self.fresh.ids.len()
    }

    /// Keeps only the first `fresh` IDs of the current log entry. The others belong to a rejected batch.
    pub fn roll_back(&mut self, fresh: usize) {
        for (id, _) in self.fresh.ids.drain(fresh..) {
            self.fresh.sequences.remove(&id);
        }
        if let Some(texts) = &mut self.fresh.texts {
            texts.truncate(fresh);
        }
    }

    /// Moves the IDs of the current log entry into a new block and returns its encoding. Returns `None` if there are no
    /// such IDs.
    pub fn close_block(&mut self, at: Sequence, time: TimeUs) -> Option<Vec<u8>> {
        let Fresh { ids, texts, .. } = std::mem::take(&mut self.fresh);
        if ids.is_empty() {
            return None;
        }
        let mut block = Block::new(at, time, self.index.next_ordinal(), &ids, texts);
        let encoded = block.encode();
        self.add(block);
        Some(encoded)
    }

    fn add(&mut self, block: Block) {
        self.stored += block.len();
        self.unscoped_blocks += usize::from(block.has_unscoped_ids);
        for id in block.fingerprints() {
            self.index.push(*id, self.stored);
        }
        self.blocks.push_back(block);
    }

    /// Removes the expired message IDs from memory.
    pub fn forget(&mut self, clock: TimeUs, window_us: u64) {
        let is_expired = |block: &Block| block.time.plus_us(window_us) <= clock;
        while self.blocks.front().is_some_and(is_expired) {
            self.forget_front();
        }
        // Release the memory after a burst.
        if self.blocks.capacity() > 1_024 && self.blocks.len() < self.blocks.capacity() / 8 {
            self.blocks.shrink_to(self.blocks.len() * 2);
        }
    }

    /// Removes the oldest blocks of IDs from memory, as long as at least `count` IDs remain.
    pub fn forget_beyond(&mut self, count: usize) {
        while self
            .blocks
            .front()
            .is_some_and(|oldest| self.stored - oldest.len() >= count)
        {
            self.forget_front();
        }
    }

    /// Corrects the timestamps that a fast clock gave to message IDs, by moving those later than `time` back to `time`.
    /// Calls `rewrite` to store each changed block of IDs.
    pub fn backdate(&mut self, time: TimeUs, mut rewrite: impl FnMut(Sequence, &[u8])) {
        let from = self.blocks.partition_point(|block| block.time <= time);
        for block in self.blocks.range_mut(from..) {
            block.time = time;
            rewrite(block.at, &block.encode());
        }
    }

    /// Removes the oldest block of IDs from memory. The block stays on disk until the caller acts on
    /// [`take_undropped`](Self::take_undropped).
    fn forget_front(&mut self) {
        let Some(block) = self.blocks.pop_front() else { return };
        self.stored -= block.len();
        self.unscoped_blocks -= usize::from(block.has_unscoped_ids);
        self.mark_undropped(block.at, block.time);
        let oldest = self.blocks.front().map(|oldest| oldest.first_ordinal);
        self.index.drop_below(oldest.unwrap_or(u64::MAX));
    }

    /// Forgets the IDs of purged messages below the sequence `below`. If a block has IDs on both sides of that
    /// boundary, it is passed to `rewrite`. The caller must delete the earlier blocks from disk; see
    /// [`IdWindow::take_undropped`].
    pub fn purge_below(&mut self, below: Sequence, rewrite: impl FnMut(Sequence, &[u8])) {
        // A block has no last sequence if earlier purges have removed all of its IDs.
        let is_below = |block: &Block| block.at < below && block.last_sequence().is_none_or(|last| last < below);
        while self.blocks.front().is_some_and(is_below) {
            self.forget_front();
        }
        self.purge_ranges(std::slice::from_ref(&(0..below.get())), rewrite);
    }

    /// Forgets the IDs of the purged messages in `gone`, which must be in ascending order. Passes each changed block of
    /// IDs to `rewrite`.
    pub fn purge(&mut self, gone: &[Sequence], rewrite: impl FnMut(Sequence, &[u8])) {
        let mut ranges = Vec::new();
        gone.iter()
            .for_each(|sequence| push_sequence(&mut ranges, sequence.get()));
        self.purge_ranges(&ranges, rewrite);
    }

    /// Forgets the IDs of the messages in these ascending ranges. Passes each changed block of IDs to `rewrite`.
    pub fn purge_ranges(&mut self, mut ranges: &[Range<u64>], mut rewrite: impl FnMut(Sequence, &[u8])) {
        let Some(first) = ranges.first() else { return };
        let after = self.blocks.partition_point(|block| block.at.get() <= first.start);
        for block in self.blocks.range_mut(after.saturating_sub(1)..) {
            ranges = &ranges[ranges.partition_point(|range| range.end <= block.at.get())..];
            if ranges.is_empty() {
                return;
            }
            let purged = block.purge(ranges);
            if purged > 0 {
                self.stored -= purged;
                rewrite(block.at, &block.encode());
            }
        }
    }

    /// Returns the sequence below which the caller must now delete expired blocks of IDs from disk.
    pub fn take_undropped(&mut self) -> Option<Sequence> {
        self.undropped.take().map(|(below, _)| below)
    }

    /// Returns the timestamp of the oldest block of message IDs on disk, even if that block has expired.
    pub fn oldest(&self) -> Option<TimeUs> {
        match (self.undropped, self.blocks.front()) {
            (Some((_, time)), _) => Some(time),
            (None, Some(block)) => Some(block.time),
            (None, None) => None,
        }
    }
}
