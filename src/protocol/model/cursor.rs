//! The opaque cursor: a reader's position in each shard of one stream.

use bytes::Bytes;

use super::{Epoch, Sequence, StreamId};

const VERSION_PLAIN: u8 = 1;
/// The cursor format that also stores [`Cursor::marks`].
const VERSION_WITH_MARKS: u8 = 2;
/// Marks an entry of [`Cursor::next`] that is not a position. Earlier releases keep it, and ignore it like an unknown shard.
const KNOWN_MARKER: u32 = 1 << 31;

/// A reader's position: the next sequence to read in each shard of one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    pub stream: StreamId,
    pub epoch: Epoch,
    /// Each shard's index and the next sequence to read there. `Fetch` reads shards round-robin, so its cursors list
    /// the shard to read next first.
    pub next: Vec<(u32, Sequence)>,
    /// For each shard in `next`, a token for the writer epoch in which the last message read was stored. A new writer
    /// epoch starts whenever a mirror is promoted, and the token lets the server detect messages that were lost in that
    /// failover. Empty if no shard was read past a promotion.
    pub marks: Vec<u64>,
}

impl Cursor {
    /// Records that the expiry of a shard's delete markers up to `sequence` does not concern the reader.
    pub fn push_known_marker(&mut self, shard: u32, sequence: Sequence) {
        self.next.push((shard | KNOWN_MARKER, sequence));
        self.marks.resize(self.next.len(), 0);
    }

    /// Returns what [`push_known_marker`](Self::push_known_marker) has recorded for a shard.
    pub fn known_marker(&self, shard: u32) -> Option<Sequence> {
        let entry = self.next.iter().find(|(index, _)| *index == shard | KNOWN_MARKER);
        entry.map(|(_, sequence)| *sequence)
    }

    /// Returns the cursor with only the entries that are positions.
    pub fn without_known_markers(mut self) -> Self {
        self.next.retain(|(index, _)| index & KNOWN_MARKER == 0);
        self.marks.truncate(self.next.len());
        self
    }

    /// Encodes the cursor in little-endian order: format version, stream ID, stream epoch, shard count, the (shard,
    /// sequence) pairs, `marks` (version 2 only) and a CRC.
    pub fn encode(&self) -> Bytes {
        let with_marks = self.marks.iter().any(|mark| *mark != 0);
        let mut out = Vec::with_capacity(31 + self.next.len() * 12);
        out.push(if with_marks { VERSION_WITH_MARKS } else { VERSION_PLAIN });
        out.extend_from_slice(&self.stream.get().to_le_bytes());
        out.extend_from_slice(&self.epoch.get().to_le_bytes());
        out.extend_from_slice(&u16::try_from(self.next.len()).unwrap_or(u16::MAX).to_le_bytes());
        for (shard, sequence) in &self.next {
            out.extend_from_slice(&shard.to_le_bytes());
            out.extend_from_slice(&sequence.get().to_le_bytes());
        }
        if with_marks {
            for mark in &self.marks {
                out.extend_from_slice(&mark.to_le_bytes());
            }
        }
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out.into()
    }

    /// Decodes the output of [`Cursor::encode`]. The error describes why the bytes are invalid.
    pub fn decode(raw: &[u8]) -> Result<Self, &'static str> {
        let Some((body, crc)) = raw.split_last_chunk::<4>() else {
            return Err("it is too short");
        };
        if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return Err("its checksum does not match");
        }
        let mut rest = body;
        let [version] = take(&mut rest)?;
        if ![VERSION_PLAIN, VERSION_WITH_MARKS].contains(&version) {
            return Err("its format version is not supported by this server");
        }
        let stream = StreamId::new(u128::from_le_bytes(take(&mut rest)?));
        let epoch = Epoch::new(u64::from_le_bytes(take(&mut rest)?));
        let count = u16::from_le_bytes(take(&mut rest)?);
        let mut next = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            let shard = u32::from_le_bytes(take(&mut rest)?);
            next.push((shard, Sequence::new(u64::from_le_bytes(take(&mut rest)?))));
        }
        let mut marks = Vec::new();
        if version == VERSION_WITH_MARKS {
            for _ in 0..count {
                marks.push(u64::from_le_bytes(take(&mut rest)?));
            }
        }
        if !rest.is_empty() {
            return Err("it has trailing bytes");
        }
        Ok(Self {
            stream,
            epoch,
            next,
            marks,
        })
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], &'static str> {
    let (head, tail) = rest.split_first_chunk::<N>().ok_or("it is too short")?;
    *rest = tail;
    Ok(*head)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cursor_round_trips_and_detects_corruption() {
        let plain = Cursor {
            stream: StreamId::new(7 << 70),
            epoch: Epoch::new(3),
            next: vec![(0, Sequence::new(9)), (5, Sequence::new(1 << 40))],
            marks: vec![],
        };
        assert_eq!(Cursor::decode(&plain.encode()).unwrap(), plain);
        let cursor = Cursor {
            marks: vec![0, 77],
            ..plain
        };
        let raw = cursor.encode();
        assert_eq!(Cursor::decode(&raw).unwrap(), cursor);
        for bit in 0..raw.len() * 8 {
            let mut bad = raw.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Cursor::decode(&bad).is_err(), "bit {bit}");
        }
        for len in 0..raw.len() {
            assert!(Cursor::decode(&raw[..len]).is_err(), "length {len}");
        }
    }
}
