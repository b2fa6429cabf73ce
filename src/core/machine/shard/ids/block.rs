//! A *block* holds the message IDs of one log entry. It is kept in memory and stored as an `IdBlock` record.
//!
//! From feature level 7, a fingerprint has 120 bits of a hash. At 50,000 IDs per second with a window of two minutes,
//! the probability of any collision is below 10⁻¹⁷ per year. A shorter hash would have to be verified against the full
//! ID, at the cost of one disk read per retried message.
//!
//! The ID of a NATS client is hashed without its subject, and is looked up in both forms. A mirror or a restored
//! shard recognises such an ID by the producer epoch of its batch. IDs from below feature level 7 have no subject
//! either, and match messages of every subject until they expire.

use std::ops::Range;

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;

const FINGERPRINT_BYTES: usize = 16;
/// First bytes of a fingerprint that are neither a length nor have the high bit.
const SUBJECT_SCOPE: u8 = 0x10;
const SHARD_SCOPE: u8 = 0x11;

/// A 16-byte representation of a message ID. It is part of the storage format.
///
/// An ID of up to 15 bytes is stored verbatim after its length. A longer ID is represented by the first 16 bytes of its
/// SHA-256, with the high bit of the first byte set. The hash must be a cryptographic one: a collision would drop a
/// message, and clients choose the IDs.
///
/// From feature level 7, the first byte names the ID's scope instead, and the others are 15 bytes of a SHA-256.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Fingerprint(u128);

impl Fingerprint {
    /// The tombstone that replaces a purged message ID. No real ID has this fingerprint.
    pub const PURGED: Self = Self(0x7f);

    pub fn of(id: &str) -> Self {
        let mut bytes = [0; FINGERPRINT_BYTES];
        if id.len() < FINGERPRINT_BYTES {
            bytes[0] = id.len() as u8;
            bytes[1..=id.len()].copy_from_slice(id.as_bytes());
        } else {
            bytes.copy_from_slice(&Sha256::digest(id)[..FINGERPRINT_BYTES]);
            bytes[0] |= 0x80;
        }
        Self(u128::from_le_bytes(bytes))
    }

    /// Identifies an ID among those of one subject.
    pub fn in_subject(subject: &[u8], id: &str) -> Self {
        // A subject contains no space.
        Self::scoped(
            SUBJECT_SCOPE,
            Sha256::new_with_prefix(subject).chain_update(b" ").chain_update(id),
        )
    }

    /// Identifies an ID among those that NATS clients have published to the shard.
    pub fn in_shard(id: &str) -> Self {
        Self::scoped(SHARD_SCOPE, Sha256::new_with_prefix(id))
    }

    fn scoped(scope: u8, hash: Sha256) -> Self {
        let mut bytes = [scope; FINGERPRINT_BYTES];
        bytes[1..].copy_from_slice(&hash.finalize()[..FINGERPRINT_BYTES - 1]);
        Self(u128::from_le_bytes(bytes))
    }

    fn is_scoped(self) -> bool {
        [SUBJECT_SCOPE, SHARD_SCOPE].contains(&self.to_bytes()[0])
    }

    pub fn to_bytes(self) -> [u8; FINGERPRINT_BYTES] {
        self.0.to_le_bytes()
    }
}

/// The error for a stored block of message IDs that decodes but is inconsistent.
#[derive(Debug, thiserror::Error)]
#[error("its ids and their sequences do not match")]
pub(super) struct InconsistentBlock;

/// Returns the sequences of the messages whose IDs are in a stored block, as ascending ranges.
pub(in crate::machine::shard) fn sequences_of(record: &pb::IdBlock) -> impl Iterator<Item = Range<u64>> {
    let singles = record.ids.iter().map(|id| id.sequence..id.sequence.saturating_add(1));
    singles.chain(decode_runs(&record.runs))
}

/// Returns the IDs of a block that was stored at feature level 3 or later, with their sequences.
pub(super) fn fingerprints_of(record: &pb::IdBlock) -> impl Iterator<Item = (Sequence, Fingerprint)> {
    let ids = record.fingerprints.as_chunks::<FINGERPRINT_BYTES>().0.iter();
    let sequences = decode_runs(&record.runs).flatten().map(Sequence::new);
    sequences.zip(ids.map(|id| Fingerprint(u128::from_le_bytes(*id))))
}

/// Decodes sequence ranges from pairs of numbers. Each pair holds the distance from the end of the previous range, and
/// the length of the range.
pub(in crate::machine::shard) fn decode_runs(runs: &[u64]) -> impl Iterator<Item = Range<u64>> {
    runs.as_chunks().0.iter().scan(0u64, |end, &[gap, length]| {
        let start = end.saturating_add(gap);
        *end = start.saturating_add(length);
        Some(start..*end)
    })
}

/// The inverse of [`decode_runs`]. Adjacent ranges are joined.
pub(in crate::machine::shard) fn encode_runs(ranges: impl IntoIterator<Item = Range<u64>>) -> Vec<u64> {
    let (mut runs, mut end) = (Vec::new(), 0);
    for range in ranges {
        match runs.last_mut() {
            Some(length) if range.start == end => *length += range.end - range.start,
            Some(_) | None => runs.extend([range.start.saturating_sub(end), range.end - range.start]),
        }
        end = range.end;
    }
    runs
}

/// The full text of a block's message IDs, concatenated. Feature levels 1 and 2 store the text instead of a
/// fingerprint, and include it in the shard's digest.
#[derive(Debug, Default)]
pub(super) struct Texts {
    text: String,
    ends: Vec<u32>,
}

impl Texts {
    pub fn push(&mut self, id: &str) {
        self.text.push_str(id);
        self.ends.push(self.text.len() as u32);
    }

    pub fn truncate(&mut self, count: usize) {
        self.ends.truncate(count);
        self.text.truncate(self.ends.last().map_or(0, |end| *end as usize));
    }

    fn get(&self, position: usize) -> &str {
        let start = position.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.text[start as usize..self.ends[position] as usize]
    }
}

#[derive(Debug)]
pub(super) struct Block {
    /// The sequence under which the block is stored. The block's IDs belong to messages from this sequence up to the
    /// start of the next block.
    pub at: Sequence,
    pub time: TimeUs,
    /// It is unknown whether the messages have taken effect in this copy.
    pub is_uncertain: bool,
    /// The block may have IDs from below feature level 7.
    pub has_unscoped_ids: bool,
    /// The insertion number of the block's first message ID. The hash index refers to IDs by their insertion numbers. A
    /// purged ID keeps its slot, so that the numbers of later IDs stay valid.
    pub first_ordinal: u64,
    ids: Box<[Fingerprint]>,
    /// The offset of each ID's message from `at`. Empty if the offsets are 0, 1, 2 and so on, as when every message has
    /// an ID.
    offsets: Box<[u32]>,
    /// The number of IDs that are not purged.
    live: usize,
    /// The full text of the IDs, or `None` if the block was written at feature level 3 or later.
    texts: Option<Box<Texts>>,
    /// The hash of the block's stored record, so that computing the shard's digest need not read millions of
    /// fingerprints.
    checksum: u64,
}

impl Block {
    /// Creates a block from IDs and their sequences, which must ascend from `at`.
    pub fn new(
        at: Sequence,
        time: TimeUs,
        first_ordinal: u64,
        ids: &[(Fingerprint, Sequence)],
        mut texts: Option<Box<Texts>>,
    ) -> Self {
        let offsets = ids.iter().map(|(_, sequence)| sequence.since(at) as u32);
        let is_dense = offsets.clone().eq(0..ids.len() as u32);
        if let Some(texts) = &mut texts {
            texts.text.shrink_to_fit();
            texts.ends.shrink_to_fit();
        }
        Self {
            at,
            time,
            is_uncertain: false,
            has_unscoped_ids: !ids.iter().all(|(id, _)| id.is_scoped()),
            first_ordinal,
            ids: ids.iter().map(|(id, _)| *id).collect(),
            offsets: if is_dense { Box::default() } else { offsets.collect() },
            live: ids.len(),
            texts,
            checksum: 0,
        }
    }

    /// Loads a block from a decoded `record` and its stored bytes, `encoded`.
    pub fn load(
        at: Sequence,
        first_ordinal: u64,
        record: &pb::IdBlock,
        encoded: &[u8],
    ) -> Result<Self, InconsistentBlock> {
        let (fingerprints, rest) = record.fingerprints.as_chunks::<FINGERPRINT_BYTES>();
        let fingerprints = fingerprints.iter().map(|id| Fingerprint(u128::from_le_bytes(*id)));
        let of_texts = record.ids.iter().map(|entry| Fingerprint::of(&entry.id));
        let count = record.ids.len() + fingerprints.len();
        let mut sequences = sequences_of(record).flatten().map(Sequence::new);
        let ids: Vec<_> = of_texts.chain(fingerprints).zip(&mut sequences).collect();
        let is_mixed = !record.ids.is_empty() && count > record.ids.len();
        let starts_early = ids.first().is_some_and(|(_, sequence)| *sequence < at);
        if ids.len() != count || sequences.next().is_some() || !rest.is_empty() || is_mixed || starts_early {
            return Err(InconsistentBlock);
        }
        let texts = (!record.ids.is_empty()).then(|| {
            let mut texts = Box::<Texts>::default();
            record.ids.iter().for_each(|entry| texts.push(&entry.id));
            texts
        });
        Ok(Self {
            checksum: xxh3_64(encoded),
            is_uncertain: record.uncertain,
            ..Self::new(at, TimeUs::new(record.time_us), first_ordinal, &ids, texts)
        })
    }

    /// Returns the number of message IDs that are not purged.
    pub fn len(&self) -> usize {
        self.live
    }

    /// Returns the fingerprints in insertion order, including the tombstones of purged IDs.
    pub fn fingerprints(&self) -> &[Fingerprint] {
        &self.ids
    }

    fn sequence(&self, position: usize) -> Sequence {
        let offset = self.offsets.get(position).map(|offset| u64::from(*offset));
        self.at.plus(offset.unwrap_or(position as u64))
    }

    /// Returns the position in the block of the first ID whose message is at or after `sequence`.
    fn position(&self, sequence: u64) -> usize {
        let offset = sequence.saturating_sub(self.at.get());
        if self.offsets.is_empty() {
            offset.min(self.ids.len() as u64) as usize
        } else {
            self.offsets.partition_point(|at| u64::from(*at) < offset)
        }
    }

    fn live_positions(&self) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.ids.len()).filter(move |position| self.ids[*position] != Fingerprint::PURGED)
    }

    /// Returns the sequence of the last message whose ID is not purged.
    pub fn last_sequence(&self) -> Option<Sequence> {
        self.live_positions().next_back().map(|last| self.sequence(last))
    }

    /// Returns the sequence of the message with `id`, if the block holds that ID under the insertion number `ordinal`.
    pub fn sequence_of(&self, ordinal: u64, id: Fingerprint) -> Option<Sequence> {
        let position = usize::try_from(ordinal.checked_sub(self.first_ordinal)?).ok()?;
        (self.ids.get(position) == Some(&id)).then(|| self.sequence(position))
    }

    /// Purges the IDs of the messages in these ascending ranges. Returns the number of IDs purged.
    pub fn purge(&mut self, ranges: &[Range<u64>]) -> usize {
        let before = self.live;
        for range in ranges {
            let positions = self.position(range.start)..self.position(range.end);
            if positions.start == self.ids.len() {
                break;
            }
            for id in &mut self.ids[positions] {
                self.live -= usize::from(*id != Fingerprint::PURGED);
                *id = Fingerprint::PURGED;
            }
        }
        if self.live == 0 {
            (self.ids, self.offsets, self.texts) = Default::default();
        }
        before - self.live
    }

    /// Encodes the block for storage and updates its checksum. This must be called after every change to the block.
    pub fn encode(&mut self) -> Vec<u8> {
        let mut record = pb::IdBlock {
            time_us: self.time.get(),
            uncertain: self.is_uncertain,
            ..pb::IdBlock::default()
        };
        if let Some(texts) = &self.texts {
            let entry = |position| pb::IdEntry {
                id: texts.get(position).to_owned(),
                sequence: self.sequence(position).get(),
            };
            record.ids = self.live_positions().map(entry).collect();
        } else {
            let mut fingerprints = Vec::with_capacity(self.live * FINGERPRINT_BYTES);
            for position in self.live_positions() {
                fingerprints.extend_from_slice(&self.ids[position].to_bytes());
            }
            record.fingerprints = fingerprints.into();
            let sequences = self.live_positions().map(|position| self.sequence(position).get());
            record.runs = encode_runs(sequences.map(|sequence| sequence..sequence + 1));
        }
        let encoded = record.encode_to_vec();
        self.checksum = xxh3_64(&encoded);
        encoded
    }

    /// Adds the block to the shard's digest.
    ///
    /// Blocks from feature levels 1 and 2, and empty blocks, must hash exactly as they did at feature level 2, because
    /// replicas of different releases compare their digests.
    pub fn digest(&self, hash: &mut Xxh3) {
        hash.update(&self.at.get().to_le_bytes());
        hash.update(&self.time.get().to_le_bytes());
        if let Some(texts) = &self.texts {
            for position in self.live_positions() {
                hash.update(texts.get(position).as_bytes());
            }
            for position in self.live_positions() {
                hash.update(&self.sequence(position).get().to_le_bytes());
            }
        } else if self.live > 0 {
            hash.update(&self.checksum.to_le_bytes());
        }
    }

    /// Returns the memory used by the block, in bytes.
    pub fn bytes(&self) -> usize {
        let texts = self.texts.as_ref();
        let texts = texts.map_or(0, |texts| texts.text.len() + size_of_val(texts.ends.as_slice()));
        size_of::<Self>() + size_of_val(&*self.ids) + size_of_val(&*self.offsets) + texts
    }
}
