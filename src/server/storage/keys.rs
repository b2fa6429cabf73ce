//! Key layout of both databases. Numbers are big endian, so keys sort numerically.
//!
//! | area  | family  | tag  | key after the tag              | value (inside a `record` frame) |
//! |-------|---------|------|--------------------------------|------------------------------------------|
//! | state | index   | 0x01 | group                          | applied marker: log index, marker bytes |
//! | state | index   | 0x02 | shard                          | shard record: group, record bytes |
//! | state | index   | 0x03 | shard, producer                | producer record |
//! | state | index   | 0x04 | shard, sequence                | ID block |
//! | state | index   | 0x05 | shard, base                    | holes: ascending offsets |
//! | state | index   | 0x06 | shard, subject, 0x00, base     | posting: ascending offsets, optionally with the location of the last |
//! | state | index   | 0x07 | shard                          | batch floor: base of the first batch kept |
//! | state | index   | 0x08 | shard                          | ID floor: sequence of the first ID block kept |
//! | state | index   | 0x09 | kind (1 byte), key             | catalog record |
//! | state | index   | 0x0A |                                | flush generation |
//! | state | index   | 0x0B | shard, consumer, part          | consumer: part 0 is its state, other parts are runs of messages |
//! | state | index   | 0x0C | shard, time, sequence          | messages whose TTL expires at that time, keyed by the first sequence |
//! | state | index   | 0x0D | shard, time, sequence          | messages scheduled for that time, keyed by the first sequence |
//! | state | index   | 0x0E | payload file, offset           | payload reference: shard, base and size of the batch stored there |
//! | state | batches | 0x10 | shard, base                    | batch envelope (see `envelope`) |
//! | log   | default | 0x21 | group, log index               | entry, or a pointer to its body followed by its head |
//! | log   | default | 0x22 | group                          | vote |
//! | log   | default | 0x23 | group                          | committed log ID, a hint |
//! | log   | default | 0x24 | group                          | purge marker: log index, log ID |
//! | log   | default | 0x25 | group                          | index of the first entry, used until the first purge |
//! | log   | default | 0x26 | group                          | quarantine marker |
//! | log   | default | 0x27 | group                          | ID of the replica that owns the log |
//! | log   | default | 0x28 | group                          | retired replica ID: this and lower IDs may never run on this node again |
//! | log   | default | 0x2F |                                | batch record: number and digest of the committer's last write |
//!
//! `index` is the default column family of `state/`. This table is part of the on-disk format: never reuse a tag.

use crate::machine::port::{KEY_INDEX_MARK, TimerKind};
use crate::model::{GroupId, LogIndex, Sequence, ShardId, TimeUs};

const APPLIED: u8 = 0x01;
const SHARD: u8 = 0x02;
const PRODUCER: u8 = 0x03;
const IDS: u8 = 0x04;
const HOLES: u8 = 0x05;
const POSTING: u8 = 0x06;
const BATCH_FLOOR: u8 = 0x07;
const ID_FLOOR: u8 = 0x08;
const META: u8 = 0x09;
const FLUSH: u8 = 0x0A;
const CONSUMER: u8 = 0x0B;
const DUE: u8 = 0x0C;
const WAITING: u8 = 0x0D;
const PAYLOAD_REFERENCE: u8 = 0x0E;
const BATCH: u8 = 0x10;
const ENTRY: u8 = 0x21;
const VOTE: u8 = 0x22;
const COMMITTED: u8 = 0x23;
const PURGED: u8 = 0x24;
const FIRST: u8 = 0x25;
const QUARANTINE: u8 = 0x26;
const OWNER: u8 = 0x27;
const RETIRED: u8 = 0x28;
const BATCH_RECORD: u8 = 0x2F;

/// A decoded key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Key<'a> {
    Applied(GroupId),
    Shard(ShardId),
    Producer(ShardId, u64),
    Ids(ShardId, Sequence),
    Holes(ShardId, Sequence),
    Posting(ShardId, &'a [u8], Sequence),
    BatchFloor(ShardId),
    IdFloor(ShardId),
    Meta(u8, &'a [u8]),
    Flush,
    Consumer(ShardId, u64, u64),
    Due(ShardId, TimeUs, Sequence),
    Waiting(ShardId, TimeUs, Sequence),
    PayloadReference(u64, u64),
    Batch(ShardId, Sequence),
    Entry(GroupId, LogIndex),
    Vote(GroupId),
    Committed(GroupId),
    Purged(GroupId),
    First(GroupId),
    Quarantine(GroupId),
    Owner(GroupId),
    Retired(GroupId),
    BatchRecord,
}

impl<'a> Key<'a> {
    /// Returns the key of a TTL deadline or a scheduled delivery.
    pub fn awaited(what: TimerKind, shard: ShardId, at: TimeUs, first: Sequence) -> Self {
        match what {
            TimerKind::Expiry => Key::Due(shard, at, first),
            TimerKind::Delivery => Key::Waiting(shard, at, first),
        }
    }

    /// Encodes the key.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(18);
        self.encode_into(&mut out);
        out
    }

    /// Appends the encoded key.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        match *self {
            Key::Applied(g) => one(out, APPLIED, g.get()),
            Key::Shard(s) => one(out, SHARD, s.get()),
            Key::Producer(s, p) => two(out, PRODUCER, s.get(), p),
            Key::Ids(s, q) => two(out, IDS, s.get(), q.get()),
            Key::Holes(s, q) => two(out, HOLES, s.get(), q.get()),
            Key::Posting(s, subject, base) => {
                one(out, POSTING, s.get());
                out.extend_from_slice(subject);
                out.push(0);
                out.extend_from_slice(&base.get().to_be_bytes());
            }
            Key::BatchFloor(s) => one(out, BATCH_FLOOR, s.get()),
            Key::IdFloor(s) => one(out, ID_FLOOR, s.get()),
            Key::Meta(kind, key) => {
                out.extend_from_slice(&[META, kind]);
                out.extend_from_slice(key);
            }
            Key::Flush => out.push(FLUSH),
            Key::Consumer(s, consumer, part) => {
                two(out, CONSUMER, s.get(), consumer);
                out.extend_from_slice(&part.to_be_bytes());
            }
            Key::Due(s, at, first) => {
                two(out, DUE, s.get(), at.get());
                out.extend_from_slice(&first.get().to_be_bytes());
            }
            Key::Waiting(s, at, first) => {
                two(out, WAITING, s.get(), at.get());
                out.extend_from_slice(&first.get().to_be_bytes());
            }
            Key::PayloadReference(file, offset) => two(out, PAYLOAD_REFERENCE, file, offset),
            Key::Batch(s, q) => two(out, BATCH, s.get(), q.get()),
            Key::Entry(g, i) => two(out, ENTRY, g.get(), i.get()),
            Key::Vote(g) => one(out, VOTE, g.get()),
            Key::Committed(g) => one(out, COMMITTED, g.get()),
            Key::Purged(g) => one(out, PURGED, g.get()),
            Key::First(g) => one(out, FIRST, g.get()),
            Key::Quarantine(g) => one(out, QUARANTINE, g.get()),
            Key::Owner(g) => one(out, OWNER, g.get()),
            Key::Retired(g) => one(out, RETIRED, g.get()),
            Key::BatchRecord => out.push(BATCH_RECORD),
        }
    }

    /// Decodes a key. Returns `None` if the bytes are not a valid key.
    pub fn decode(bytes: &'a [u8]) -> Option<Key<'a>> {
        let (&tag, rest) = bytes.split_first()?;
        Some(match tag {
            APPLIED => Key::Applied(GroupId::new(last(rest)?)),
            SHARD => Key::Shard(ShardId::new(last(rest)?)),
            PRODUCER => {
                let (s, p) = pair(rest)?;
                Key::Producer(ShardId::new(s), p)
            }
            IDS => {
                let (s, q) = pair(rest)?;
                Key::Ids(ShardId::new(s), Sequence::new(q))
            }
            HOLES => {
                let (s, q) = pair(rest)?;
                Key::Holes(ShardId::new(s), Sequence::new(q))
            }
            POSTING => {
                let (s, rest) = number(rest)?;
                let cut = rest.len().checked_sub(9)?;
                let (subject, tail) = rest.split_at(cut);
                let (&zero, base) = tail.split_first()?;
                if zero != 0 {
                    return None;
                }
                Key::Posting(ShardId::new(s), subject, Sequence::new(last(base)?))
            }
            BATCH_FLOOR => Key::BatchFloor(ShardId::new(last(rest)?)),
            ID_FLOOR => Key::IdFloor(ShardId::new(last(rest)?)),
            META => {
                let (&kind, key) = rest.split_first()?;
                Key::Meta(kind, key)
            }
            FLUSH if rest.is_empty() => Key::Flush,
            CONSUMER => {
                let (s, rest) = number(rest)?;
                let (consumer, part) = pair(rest)?;
                Key::Consumer(ShardId::new(s), consumer, part)
            }
            DUE => {
                let (s, rest) = number(rest)?;
                let (at, first) = pair(rest)?;
                Key::Due(ShardId::new(s), TimeUs::new(at), Sequence::new(first))
            }
            WAITING => {
                let (s, rest) = number(rest)?;
                let (at, first) = pair(rest)?;
                Key::Waiting(ShardId::new(s), TimeUs::new(at), Sequence::new(first))
            }
            PAYLOAD_REFERENCE => {
                let (file, offset) = pair(rest)?;
                Key::PayloadReference(file, offset)
            }
            BATCH => {
                let (s, q) = pair(rest)?;
                Key::Batch(ShardId::new(s), Sequence::new(q))
            }
            ENTRY => {
                let (g, i) = pair(rest)?;
                Key::Entry(GroupId::new(g), LogIndex::new(i))
            }
            VOTE => Key::Vote(GroupId::new(last(rest)?)),
            COMMITTED => Key::Committed(GroupId::new(last(rest)?)),
            PURGED => Key::Purged(GroupId::new(last(rest)?)),
            FIRST => Key::First(GroupId::new(last(rest)?)),
            QUARANTINE => Key::Quarantine(GroupId::new(last(rest)?)),
            OWNER => Key::Owner(GroupId::new(last(rest)?)),
            RETIRED => Key::Retired(GroupId::new(last(rest)?)),
            BATCH_RECORD if rest.is_empty() => Key::BatchRecord,
            _ => return None,
        })
    }

    /// Returns the shard that a `state/` record belongs to.
    pub fn shard(&self) -> Option<ShardId> {
        match *self {
            Key::Shard(shard)
            | Key::Producer(shard, _)
            | Key::Ids(shard, _)
            | Key::Holes(shard, _)
            | Key::Posting(shard, ..)
            | Key::BatchFloor(shard)
            | Key::IdFloor(shard)
            | Key::Consumer(shard, ..)
            | Key::Due(shard, ..)
            | Key::Waiting(shard, ..)
            | Key::Batch(shard, _) => Some(shard),
            Key::Applied(_)
            | Key::Meta(..)
            | Key::Flush
            | Key::PayloadReference(..)
            | Key::Entry(..)
            | Key::Vote(_)
            | Key::Committed(_)
            | Key::Purged(_)
            | Key::First(_)
            | Key::Quarantine(_)
            | Key::Owner(_)
            | Key::Retired(_)
            | Key::BatchRecord => None,
        }
    }

    /// Returns the name of the key's kind, for error messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Key::Applied(_) => "applied marker",
            Key::Shard(_) => "shard record",
            Key::Producer(..) => "producer record",
            Key::Ids(..) => "id block",
            Key::Holes(..) => "holes",
            Key::Posting(..) => "posting",
            Key::BatchFloor(_) => "batch floor",
            Key::IdFloor(_) => "id floor",
            Key::Meta(..) => "meta record",
            Key::Flush => "flush generation",
            Key::Consumer(..) => "consumer record",
            Key::Due(..) => "TTL deadline record",
            Key::Waiting(..) => "scheduled delivery record",
            Key::PayloadReference(..) => "payload reference",
            Key::Batch(..) => "batch",
            Key::Entry(..) => "entry",
            Key::Vote(_) => "vote",
            Key::Committed(_) => "committed hint",
            Key::Purged(_) => "purge marker",
            Key::First(_) => "first index",
            Key::Quarantine(_) => "quarantine mark",
            Key::Owner(_) => "owner",
            Key::Retired(_) => "retired mark",
            Key::BatchRecord => "batch record",
        }
    }
}

impl std::fmt::Display for Key<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Key::Applied(g)
            | Key::Vote(g)
            | Key::Committed(g)
            | Key::Purged(g)
            | Key::First(g)
            | Key::Quarantine(g)
            | Key::Owner(g)
            | Key::Retired(g) => write!(f, "{g}"),
            Key::Shard(s) | Key::BatchFloor(s) | Key::IdFloor(s) => write!(f, "{s}"),
            Key::Producer(s, p) => write!(f, "{s}/{p}"),
            Key::Consumer(s, consumer, part) => write!(f, "{s}/{consumer:016x}/{part}"),
            Key::Due(s, at, first) | Key::Waiting(s, at, first) => write!(f, "{s}/{at}/{first}"),
            Key::Ids(s, q) | Key::Holes(s, q) | Key::Batch(s, q) => write!(f, "{s}/{q}"),
            Key::Posting(s, subject, q) => write!(f, "{s}/{}/{q}", String::from_utf8_lossy(subject)),
            Key::Meta(kind, key) => write!(f, "{kind}/{}", key.escape_ascii()),
            Key::PayloadReference(file, offset) => write!(f, "{file:016x}/{offset}"),
            Key::Flush | Key::BatchRecord => Ok(()),
            Key::Entry(g, i) => write!(f, "{g}/{i}"),
        }
    }
}

fn one(out: &mut Vec<u8>, tag: u8, a: u64) {
    out.push(tag);
    out.extend_from_slice(&a.to_be_bytes());
}

fn two(out: &mut Vec<u8>, tag: u8, a: u64, b: u64) {
    one(out, tag, a);
    out.extend_from_slice(&b.to_be_bytes());
}

fn number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (head, rest) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*head), rest))
}

fn last(bytes: &[u8]) -> Option<u64> {
    let (n, rest) = number(bytes)?;
    rest.is_empty().then_some(n)
}

fn pair(bytes: &[u8]) -> Option<(u64, u64)> {
    let (a, rest) = number(bytes)?;
    Some((a, last(rest)?))
}

/// A half-open range of keys.
pub type KeyRange = (Vec<u8>, Vec<u8>);

/// The range of every key that begins with `prefix`.
pub fn prefix_range(prefix: Vec<u8>) -> KeyRange {
    let mut end = prefix.clone();
    while let Some(byte) = end.pop() {
        if byte < u8::MAX {
            end.push(byte + 1);
            return (prefix, end);
        }
    }
    // Only a prefix of 0xFF bytes has no successor, and no tag is 0xFF.
    (prefix, vec![u8::MAX; 32])
}

fn shard_prefix(tag: u8, shard: ShardId) -> KeyRange {
    let mut prefix = Vec::with_capacity(9);
    one(&mut prefix, tag, shard.get());
    prefix_range(prefix)
}

/// The key ranges that cover all index records of a shard, in key order. Used to drop, export, compare and verify
/// shards.
pub const INDEX_OF_SHARD: [fn(ShardId) -> KeyRange; 10] = [
    |shard| exactly(&Key::Shard(shard)),
    producers_of,
    ids_of,
    holes_of,
    |shard| postings_of(shard, b""),
    |shard| exactly(&Key::BatchFloor(shard)),
    |shard| exactly(&Key::IdFloor(shard)),
    consumers_of,
    due_of,
    waiting_of,
];

fn exactly(key: &Key<'_>) -> KeyRange {
    let from = key.encode();
    let mut to = from.clone();
    to.push(0);
    (from, to)
}

/// The key range of a shard's batches.
pub fn batches_of(shard: ShardId) -> KeyRange {
    shard_prefix(BATCH, shard)
}

/// The key range of a shard's stored message IDs, which are used for deduplication.
pub fn ids_of(shard: ShardId) -> KeyRange {
    shard_prefix(IDS, shard)
}

/// The key range of a shard's producers.
pub fn producers_of(shard: ShardId) -> KeyRange {
    shard_prefix(PRODUCER, shard)
}

/// The key range of a shard's consumers.
pub fn consumers_of(shard: ShardId) -> KeyRange {
    shard_prefix(CONSUMER, shard)
}

/// The key range of a shard's TTL deadlines.
pub fn due_of(shard: ShardId) -> KeyRange {
    shard_prefix(DUE, shard)
}

/// The key range of a shard's scheduled deliveries.
pub fn waiting_of(shard: ShardId) -> KeyRange {
    shard_prefix(WAITING, shard)
}

/// The key range of all records of one consumer, whose state is stored in several parts.
pub fn parts_of_consumer(shard: ShardId, consumer: u64) -> KeyRange {
    let from = Key::Consumer(shard, consumer, 0).encode();
    let mut to = Key::Consumer(shard, consumer, u64::MAX).encode();
    to.push(0);
    (from, to)
}

/// The key range of a shard's lists of deleted messages ("holes"). There is one list per batch with deletions.
pub fn holes_of(shard: ShardId) -> KeyRange {
    shard_prefix(HOLES, shard)
}

/// The key range of a shard's subject index entries ("postings") for subjects that start with `subject_prefix`.
pub fn postings_of(shard: ShardId, subject_prefix: &[u8]) -> KeyRange {
    let mut prefix = Vec::with_capacity(9 + subject_prefix.len());
    one(&mut prefix, POSTING, shard.get());
    prefix.extend_from_slice(subject_prefix);
    prefix_range(prefix)
}

/// Like [`postings_of`], but an empty prefix omits the entries that index keys and timestamps.
pub fn subjects_of(shard: ShardId, subject_prefix: &[u8]) -> KeyRange {
    let (from, to) = postings_of(shard, subject_prefix);
    if !subject_prefix.is_empty() {
        return (from, to);
    }
    let (_, after_indexes) = postings_of(shard, &[KEY_INDEX_MARK as u8]);
    (after_indexes, to)
}

/// The key range of a shard's subject index entries for exactly this subject. Relies on subjects having no zero bytes.
pub fn postings_of_subject(shard: ShardId, subject: &[u8]) -> KeyRange {
    let mut prefix = Vec::with_capacity(10 + subject.len());
    one(&mut prefix, POSTING, shard.get());
    prefix.extend_from_slice(subject);
    prefix.push(0);
    prefix_range(prefix)
}

/// The key range of the records that hold each Raft group's last applied log index.
pub fn all_applied() -> KeyRange {
    prefix_range(vec![APPLIED])
}

/// The key range of all shard records.
pub fn all_shards() -> KeyRange {
    prefix_range(vec![SHARD])
}

/// The key range of the records that hold each shard's first retained batch.
pub fn all_batch_floors() -> KeyRange {
    prefix_range(vec![BATCH_FLOOR])
}

/// The key range of the records that hold each shard's first retained block of message IDs.
pub fn all_id_floors() -> KeyRange {
    prefix_range(vec![ID_FLOOR])
}

/// The key range of the references to one payload file.
pub fn references_of(file: u64) -> KeyRange {
    let mut prefix = Vec::with_capacity(9);
    one(&mut prefix, PAYLOAD_REFERENCE, file);
    prefix_range(prefix)
}

/// The key range of the references to all payload files.
pub fn all_references() -> KeyRange {
    prefix_range(vec![PAYLOAD_REFERENCE])
}

/// The key range of all catalog records.
pub fn all_meta() -> KeyRange {
    prefix_range(vec![META])
}

/// The key range of the catalog records of one kind.
pub fn meta_of(kind: u8) -> KeyRange {
    prefix_range(vec![META, kind])
}

/// The key range of a group's Raft log entries with an index in `[from, to_exclusive)`.
pub fn entries_of(group: GroupId, from: LogIndex, to_exclusive: Option<LogIndex>) -> KeyRange {
    let end = match to_exclusive {
        Some(to) => Key::Entry(group, to).encode(),
        None => {
            let mut prefix = Vec::with_capacity(9);
            one(&mut prefix, ENTRY, group.get());
            prefix_range(prefix).1
        }
    };
    (Key::Entry(group, from).encode(), end)
}

/// The key range of the Raft log entries of all groups.
pub fn all_entries() -> KeyRange {
    prefix_range(vec![ENTRY])
}
