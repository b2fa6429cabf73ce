//! Checks for streams that copy messages from other streams:
//!
//! * At all times, each shard of a mirror is a prefix of its origin, with the same sequences, times, headers and bytes.
//! * A stream with sources has each source message exactly once.
//! * After a forced promotion, every acknowledged message is in either the stream or its quarantined copy.
//!
//! The checks assume that no messages are removed, or that both copies removed the same messages.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::History;
use super::api::Read;
use super::batch::Record;
use super::history::digest;

const VIA: &str = "mainstem-via";
const MESSAGE_ID: &str = "mainstem-message-id";

fn verdict<T>(mut wrong: Vec<String>, counted: T) -> Result<T, Vec<String>> {
    if wrong.is_empty() {
        return Ok(counted);
    }
    let count = wrong.len();
    wrong.truncate(20);
    wrong.push(format!("… {count} in all"));
    Err(wrong)
}

fn by_shard(messages: &[Read]) -> BTreeMap<u32, Vec<&Read>> {
    let mut shards: BTreeMap<u32, Vec<&Read>> = BTreeMap::new();
    for m in messages {
        shards.entry(m.shard).or_default().push(m);
    }
    shards
}

/// Checks that each shard of a mirror is a prefix of the origin's. The origin must have been read after the mirror.
pub fn is_prefix(mirror: &[Read], origin: &[Read]) -> Result<(), Vec<String>> {
    let brief = |m: &Read| {
        let (sequence, digest, time) = (m.sequence, digest(&m.record), m.append_time_us);
        format!("sequence {sequence} ({digest:016x}, {time} µs)")
    };
    let origin = by_shard(origin);
    let mut wrong = Vec::new();
    for (shard, own) in by_shard(mirror) {
        let theirs = origin.get(&shard).map(Vec::as_slice).unwrap_or_default();
        if let Some((own, theirs)) = own.iter().zip(theirs).find(|(own, theirs)| own != theirs) {
            let (own, theirs) = (brief(own), brief(theirs));
            wrong.push(format!("shard {shard} has {own} where the origin has {theirs}"));
        } else if let Some(more) = own.get(theirs.len()) {
            let sequence = more.sequence;
            wrong.push(format!("shard {shard} has sequence {sequence}, which the origin lacks"));
        }
    }
    verdict(wrong, ())
}

/// Successive full reads of a mirror. Each read must extend the previous one, so only the last is kept.
#[derive(Default)]
pub struct MirrorHistory {
    last: Vec<Read>,
    reads: u64,
    wrong: Vec<String>,
}

impl MirrorHistory {
    pub fn saw(&mut self, mirror: Vec<Read>) {
        self.reads += 1;
        if let Err(wrong) = is_prefix(&self.last, &mirror) {
            let (read, first) = (self.reads, &wrong[0]);
            let text = format!("read {read} lacks or changes what the one before had, whose {first}");
            self.wrong.push(text);
        }
        self.last = mirror;
    }

    /// Checks the last mirror read against a later read of the origin.
    pub fn saw_origin(&mut self, origin: &[Read]) {
        self.wrong
            .extend(is_prefix(&self.last, origin).err().unwrap_or_default());
    }

    /// Checks that every read of the mirror was a prefix of `origin`. Returns the number of reads.
    pub fn check(&self, origin: &[Read]) -> Result<u64, Vec<String>> {
        let mut wrong = self.wrong.clone();
        wrong.extend(is_prefix(&self.last, origin).err().unwrap_or_default());
        verdict(wrong, self.reads)
    }
}

/// A source stream and its messages.
pub struct Source {
    pub stream_id: String,
    pub messages: Vec<Read>,
    /// Maps a source subject to the destination subject, or to `None` if the filter excludes it.
    pub subject: fn(&str) -> Option<String>,
}

impl Source {
    /// Returns the record as the destination should store it, according to `docs/develop/streams.md`.
    fn expected_copy(&self, record: &Record) -> Option<Record> {
        let (before, mut headers): (Vec<_>, Vec<_>) = record.headers.iter().cloned().partition(|(name, _)| name == VIA);
        let mut via: Vec<Vec<u8>> = before.into_iter().map(|(_, streams)| streams).collect();
        via.push(self.stream_id.clone().into_bytes());
        headers.push((VIA.into(), via.join(&b' ')));
        headers.extend(record.message_id.clone().map(|id| (MESSAGE_ID.into(), id.into_bytes())));
        Some(Record {
            subject: (self.subject)(&record.subject)?,
            message_id: None,
            headers,
            ..record.clone()
        })
    }
}

/// Checks that a stream has each source message exactly once and nothing else. Returns the number of messages.
pub fn check_sourced_once(sources: &[Source], stored: &[Read]) -> Result<usize, Vec<String>> {
    // A source may contain identical messages, and each of them is expected.
    let mut due: BTreeMap<u64, VecDeque<String>> = BTreeMap::new();
    for source in sources {
        for m in &source.messages {
            if let Some(record) = source.expected_copy(&m.record) {
                let from = format!("source {} shard {} sequence {}", source.stream_id, m.shard, m.sequence);
                due.entry(digest(&record)).or_default().push_back(from);
            }
        }
    }
    let mut wrong = Vec::new();
    for m in stored {
        let at = format!("shard {} sequence {}", m.shard, m.sequence);
        match due.get_mut(&digest(&m.record)).map(VecDeque::pop_front) {
            Some(Some(_)) => {}
            Some(None) => wrong.push(format!("{at} was gathered once too often")),
            None => wrong.push(format!("{at} is from no source")),
        }
    }
    wrong.extend(due.values().flatten().map(|from| format!("{from} was not gathered")));
    verdict(wrong, stored.len())
}

/// The least number of sequences that a forced promotion leaves unused.
pub const PROMOTION_GAP_MIN: u64 = 100_000;

/// Returns whether a message has the expected sequence, or is the first one after a forced promotion.
pub fn follows(sequence: u64, expected: u64) -> bool {
    sequence == expected || sequence >= expected + PROMOTION_GAP_MIN
}

/// Counts of acknowledged messages after a promotion, by where they were found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    pub in_stream: usize,
    pub only_aside: usize,
}

/// Checks that every acknowledged batch is complete and unchanged at its acknowledged sequences, in either the stream
/// or its quarantined copy `aside`. Neither may contain a duplicate, a rejected message or an unknown message, and the
/// stream must have no gaps but those of forced promotions.
pub fn kept_after_promotion(
    history: &History,
    stream: &str,
    stored: &[Read],
    aside: &[Read],
) -> Result<Kept, Vec<String>> {
    let mut wrong = history.violations();
    let sent = history.sent(stream);
    let is_refused: HashMap<u64, bool> = sent
        .iter()
        .flat_map(|batch| batch.digests.iter().map(|digest| (*digest, batch.is_refused)))
        .collect();
    let [in_stream, in_aside] = [("the stream", stored), ("set aside", aside)].map(|(name, messages)| {
        let (mut places, mut found) = (HashMap::new(), HashSet::new());
        for m in messages {
            let at = format!("{name}: shard {} sequence {}", m.shard, m.sequence);
            let digest = digest(&m.record);
            match is_refused.get(&digest) {
                None => wrong.push(format!("{at} was never sent")),
                Some(true) => wrong.push(format!("{at} was refused")),
                Some(false) if !found.insert(digest) => wrong.push(format!("{at} is there twice")),
                Some(false) => {}
            }
            places.insert((m.shard, m.sequence), digest);
        }
        places
    });
    for (shard, messages) in by_shard(stored) {
        let expected = std::iter::once(1).chain(messages.iter().map(|m| m.sequence + 1));
        let mut pairs = messages.iter().map(|m| m.sequence).zip(expected);
        if let Some((sequence, expected)) = pairs.find(|(sequence, expected)| !follows(*sequence, *expected)) {
            wrong.push(format!(
                "the stream: shard {shard} sequence {sequence}: expected {expected}"
            ));
        }
    }
    let mut kept = Kept::default();
    for batch in &sent {
        let Some(first) = batch.first else { continue };
        let is_in = |places: &HashMap<(u32, u64), u64>| {
            let mut records = batch.digests.iter().zip(first..);
            records.all(|(digest, sequence)| places.get(&(batch.shard, sequence)) == Some(digest))
        };
        if is_in(&in_stream) {
            kept.in_stream += batch.digests.len();
        } else if is_in(&in_aside) {
            kept.only_aside += batch.digests.len();
        } else {
            wrong.push(format!(
                "shard {}: batch {}, acknowledged at {first}, is neither in the stream nor set aside",
                batch.shard, batch.number
            ));
        }
    }
    verdict(wrong, kept)
}
