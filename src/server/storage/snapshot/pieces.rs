//! Splits a snapshot into content-defined chunks. A `Piece` describes a chunk, and a `Chunk` also holds its data.
//!
//! A chunk boundary depends only on the records next to it, so two replicas with the same records in a range produce
//! the same chunks there, even if they differ elsewhere. Chunks are identified by digest. A chunk that the receiver
//! already has, from an earlier attempt or in its own state, is not transferred.
//!
//! Record format: column family (1 byte: 0 index, 1 batches), key length and value length (LEB128), key, value.

use bytes::{Buf as _, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::format::record::{put_varint, take_varint};

/// Target size of a snapshot chunk.
pub const PIECE_BYTES: usize = 512 << 10;
/// Maximum size of a snapshot chunk, unless it consists of a single larger record.
pub const PIECE_BYTES_MAX: usize = 2 << 20;

/// A column family of `state/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Family {
    Index = 0,
    Batches = 1,
}

impl Family {
    pub const ALL: [Family; 2] = [Family::Index, Family::Batches];

    pub fn name(self) -> &'static str {
        match self {
            Family::Index => "index",
            Family::Batches => "batches",
        }
    }

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|family| *family as u8 == byte)
    }
}

/// A position in a snapshot's stream of records: a column family and a key. Positions sort in the order in which
/// records are exported.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExportPosition {
    pub(crate) family: Family,
    pub(crate) key: Bytes,
}

impl ExportPosition {
    pub(crate) fn new(family: Family, key: impl Into<Bytes>) -> Self {
        Self {
            family,
            key: key.into(),
        }
    }

    /// The position before all records.
    pub fn start() -> Self {
        Self::new(Family::Index, Bytes::new())
    }

    /// Returns the smallest position that is greater than this one.
    pub(crate) fn after(&self) -> Self {
        let mut key = self.key.to_vec();
        key.push(0);
        Self::new(self.family, key)
    }

    /// Encodes the position for the transfer.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![self.family as u8];
        out.extend_from_slice(&self.key);
        out.into()
    }

    /// Decodes a position; `None` for bytes that [`encode`](Self::encode) did not produce.
    pub fn decode(raw: &Bytes) -> Option<Self> {
        let family = Family::from_byte(*raw.first()?)?;
        Some(Self::new(family, raw.slice(1..)))
    }
}

/// A half-open range of a snapshot's records. If `to` is `None`, the range extends to the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportRange {
    pub from: ExportPosition,
    pub to: Option<ExportPosition>,
}

impl ExportRange {
    /// Returns the range that covers the whole snapshot.
    pub fn everything() -> Self {
        Self {
            from: ExportPosition::start(),
            to: None,
        }
    }

    fn ends_before(&self, place: &ExportPosition) -> bool {
        self.to.as_ref().is_some_and(|to| to < place)
    }
}

/// Sorts ranges and merges those that overlap or touch.
pub fn merge_ranges(mut ranges: Vec<ExportRange>) -> Vec<ExportRange> {
    ranges.sort_by(|a, b| a.from.cmp(&b.from));
    let mut out: Vec<ExportRange> = Vec::new();
    for next in ranges {
        match out.last_mut() {
            Some(last) if !last.ends_before(&next.from) => {
                if let (Some(to), further) = (&last.to, &next.to)
                    && further.as_ref().is_none_or(|further| further > to)
                {
                    last.to = next.to;
                }
            }
            _ => out.push(next),
        }
    }
    out
}

/// Intersects two lists of ranges. Both must be sorted and merged.
pub fn intersect_ranges(a: &[ExportRange], b: &[ExportRange]) -> Vec<ExportRange> {
    let earlier = |a: &Option<ExportPosition>, b: &Option<ExportPosition>| match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b).clone()),
        (one, None) | (None, one) => one.clone(),
    };
    let mut out = Vec::new();
    for a in a {
        for b in b {
            let from = (&a.from).max(&b.from).clone();
            let to = earlier(&a.to, &b.to);
            if to.as_ref().is_none_or(|to| from < *to) {
                out.push(ExportRange { from, to });
            }
        }
    }
    out
}

/// The digest that identifies a snapshot chunk. It is not cryptographic, because only trusted cluster members send
/// snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(u128);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        Self(xxh3_128(bytes))
    }

    pub fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    pub fn from_bytes(raw: &[u8]) -> Option<Self> {
        Some(Self(u128::from_be_bytes(raw.try_into().ok()?)))
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl std::str::FromStr for Digest {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(text, 16).map(Self)
    }
}

/// The position, size and digest of one snapshot chunk, without its data. A chunk extends to the start of the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// The position of the chunk's first record.
    pub from: ExportPosition,
    pub bytes: u64,
    pub digest: Digest,
}

/// Appends a record in transfer format.
pub(crate) fn put_record(out: &mut Vec<u8>, family: Family, key: &[u8], value: &[u8]) {
    out.push(family as u8);
    put_varint(out, key.len() as u64);
    put_varint(out, value.len() as u64);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
}

/// Consumes one record from the front of `chunk`.
pub(crate) fn take_record(chunk: &mut Bytes) -> Option<(Family, Bytes, Bytes)> {
    let mut rest = &chunk[..];
    let (&family, after) = rest.split_first()?;
    rest = after;
    let family = Family::from_byte(family)?;
    let key = usize::try_from(take_varint(&mut rest)?).ok()?;
    let value = usize::try_from(take_varint(&mut rest)?).ok()?;
    if rest.len() < key.checked_add(value)? {
        return None;
    }
    chunk.advance(chunk.len() - rest.len());
    Some((family, chunk.split_to(key), chunk.split_to(value)))
}

/// Splits the sorted records of one column family into snapshot chunks.
#[derive(Debug, Default)]
pub(crate) struct Chunker {
    data: Vec<u8>,
    from: Option<ExportPosition>,
    records: u64,
}

/// A snapshot chunk with its data.
#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    pub from: ExportPosition,
    pub data: Bytes,
    pub records: u64,
}

impl Chunker {
    /// Adds a record. Returns up to two completed chunks: one that ends before the record, and one that ends with it.
    pub fn push(&mut self, family: Family, key: &[u8], value: &[u8]) -> [Option<Chunk>; 2] {
        let bytes = key.len() + value.len() + 8;
        let before = (self.data.len() + bytes > PIECE_BYTES_MAX)
            .then(|| self.take())
            .flatten();
        if self.from.is_none() {
            self.from = Some(ExportPosition::new(family, key.to_vec()));
        }
        put_record(&mut self.data, family, key, value);
        self.records += 1;
        let after = ends_piece(key, bytes).then(|| self.take()).flatten();
        [before, after]
    }

    /// Ends the current chunk and returns it.
    pub fn take(&mut self) -> Option<Chunk> {
        let from = self.from.take()?;
        let data = std::mem::replace(&mut self.data, Vec::with_capacity(PIECE_BYTES + (PIECE_BYTES >> 1)));
        Some(Chunk {
            from,
            data: data.into(),
            records: std::mem::take(&mut self.records),
        })
    }
}

/// Decides from a hash of the key whether a record ends a chunk. The probability is proportional to the record's size.
fn ends_piece(key: &[u8], bytes: usize) -> bool {
    let chance = (bytes as u64).saturating_mul(u64::MAX / PIECE_BYTES as u64);
    xxh3_64(key) <= chance
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn cut(records: &[(Vec<u8>, Vec<u8>)]) -> Vec<Chunk> {
        let mut cutter = Chunker::default();
        let mut out = Vec::new();
        for (key, value) in records {
            out.extend(cutter.push(Family::Batches, key, value).into_iter().flatten());
        }
        out.extend(cutter.take());
        out
    }

    fn records(count: u64, bytes: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
        let record = |n: u64| (n.to_be_bytes().to_vec(), vec![n as u8; bytes]);
        (0..count).map(record).collect()
    }

    #[test]
    fn pieces_have_about_the_target_size() {
        for (count, bytes) in [(200_000, 100), (3_000, 10_000), (400, 100_000), (20, 3 << 20)] {
            let all = records(count, bytes);
            let pieces = cut(&all);
            let total: usize = pieces.iter().map(|p| p.data.len()).sum();
            let mean = total / pieces.len();
            assert!(
                (PIECE_BYTES / 3..=PIECE_BYTES.max(bytes) * 2).contains(&mean),
                "{bytes}: {mean}"
            );
            assert!(pieces.iter().all(|p| p.data.len() <= PIECE_BYTES_MAX.max(bytes + 16)));
            assert_eq!(pieces.iter().map(|p| p.records).sum::<u64>(), count);
            let mut back = Vec::new();
            for mut piece in pieces {
                let from = piece.from.clone();
                let before = back.len();
                while let Some((_, key, value)) = take_record(&mut piece.data) {
                    back.push((key.to_vec(), value.to_vec()));
                }
                assert_eq!(from.key, back[before].0);
            }
            assert!(back == all);
        }
    }

    #[test]
    fn change_affects_only_neighboring_pieces() {
        let all = records(50_000, 1_000);
        let digests = |records: &[(Vec<u8>, Vec<u8>)]| -> std::collections::BTreeSet<Digest> {
            cut(records).iter().map(|p| Digest::of(&p.data)).collect()
        };
        let before = digests(&all);
        let mut changed = all.clone();
        changed.remove(20_000);
        changed[30_000].1[7] ^= 1;
        changed.push((99_999u64.to_be_bytes().to_vec(), vec![1; 50]));
        let after = digests(&changed[5_000..]);
        let new = after.difference(&before).count();
        assert!(new <= 8, "{new} of {} pieces changed", after.len());
    }

    #[test]
    fn ranges_merge_and_intersect() {
        let place = |n: u8| ExportPosition::new(Family::Index, vec![n]);
        let range = |from: u8, to: u8| ExportRange {
            from: place(from),
            to: (to > 0).then(|| place(to)),
        };
        let many = vec![
            range(5, 7),
            range(1, 2),
            range(2, 3),
            range(6, 6),
            range(9, 0),
            range(10, 12),
        ];
        let one = merge_ranges(many);
        assert_eq!(one, [range(1, 3), range(5, 7), range(9, 0)]);
        assert_eq!(intersect_ranges(&one, &[range(2, 6)]), [range(2, 3), range(5, 6)]);
        assert_eq!(intersect_ranges(&one, &[ExportRange::everything()]), one);
        assert_eq!(intersect_ranges(&one, &[range(3, 5)]), []);
    }

    #[test]
    fn positions_and_digests_round_trip() {
        for place in [
            ExportPosition::start(),
            ExportPosition::new(Family::Batches, vec![1, 2]).after(),
        ] {
            assert_eq!(ExportPosition::decode(&place.encode()), Some(place));
        }
        assert_eq!(ExportPosition::decode(&Bytes::from_static(&[2, 1])), None);
        assert_eq!(ExportPosition::decode(&Bytes::new()), None);
        let digest = Digest::of(b"some");
        assert_eq!(Digest::from_bytes(&digest.to_bytes()), Some(digest));
        assert_eq!(digest.to_string().parse(), Ok(digest));
    }
}
