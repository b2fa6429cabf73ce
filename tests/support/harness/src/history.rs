//! Records what clients published and read, and checks the stored messages against that history.
//!
//! Each record's payload carries its batch number and its position in the batch, so every message can be traced to its
//! publish. After any sequence of faults, the stored messages of a stream must satisfy these invariants:
//!
//! * Sequences start at 1 and have no gaps.
//! * An acknowledged batch is stored exactly once, complete and unchanged, at the acknowledged sequences.
//! * A batch with an unknown outcome is either stored once and complete, or absent. Once a check has observed which,
//!   that never changes.
//! * A batch that was rejected as `did_not_happen` or `cannot_work` is absent.
//! * A producer's batches in a shard are stored in the order in which they were sent.
//! * A message that a reader saw at a sequence is still at that sequence.
//! * A batch with an expectation is stored only if the expectation held.
//! * Nothing else is stored.
//! * All replicas agree.
//!
//! Reads must be linearizable: a read that starts after a message was acknowledged or read returns that message and all
//! earlier ones.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use super::api::Read;
use super::batch::Record;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Sent, or about to be sent again.
    Open,
    /// The producer stopped retrying without a response.
    Unknown,
    /// Stored at these sequences, according to an ack or an earlier check.
    Stored {
        first: u64,
    },
    Rejected,
    /// A check did not find the batch after its producer had stopped retrying.
    Absent,
}

/// The expectation attached to a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    Last(u64),
    OfSubject { subject: String, last: u64 },
}

struct Attempt {
    stream: String,
    shard: u32,
    /// The producer whose batches must stay in order, or 0 if there is no ordering requirement.
    producer: u64,
    digests: Vec<u64>,
    state: State,
    expect: Option<Expect>,
    /// Whether an earlier check found the batch.
    found: bool,
}

#[derive(Default)]
struct Inner {
    /// Batches by number. A producer's numbers increase in the order of sending.
    attempts: BTreeMap<u64, Attempt>,
    producers: u64,
    /// Digest of each message that a reader has seen, by stream, shard and sequence.
    seen: BTreeMap<(String, u32, u64), u64>,
    /// For each stream and shard, the minimum tail that any new read must reach.
    tails: BTreeMap<(String, u32), u64>,
    violations: Vec<String>,
}

impl Inner {
    fn raise_tail(&mut self, stream: &str, shard: u32, tail: u64) {
        let known = self.tails.entry((stream.into(), shard)).or_insert(1);
        *known = tail.max(*known);
    }
}

pub struct History {
    inner: Mutex<Inner>,
    /// Number of acknowledged batches.
    acked: watch::Sender<u64>,
}

/// Statistics from a check.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub messages: u64,
    pub acked_batches: u64,
    /// Number of batches with an unknown outcome that turned out to be stored.
    pub unknown_there: u64,
    pub unknown_absent: u64,
    /// Number of stored batches whose expectation was verified.
    pub expectations: u64,
}

impl Tally {
    pub fn add(&mut self, other: &Tally) {
        self.messages += other.messages;
        self.acked_batches += other.acked_batches;
        self.unknown_there += other.unknown_there;
        self.unknown_absent += other.unknown_absent;
        self.expectations += other.expectations;
    }
}

/// A batch as seen by its producer.
pub(super) struct Sent {
    pub number: u64,
    pub shard: u32,
    pub digests: Vec<u64>,
    /// Its first sequence, if it was acknowledged.
    pub first: Option<u64>,
    pub is_refused: bool,
}

const MARK: &[u8; 4] = b"mst1";

pub(super) fn digest(record: &Record) -> u64 {
    xxh3_64(&record.content())
}

impl Default for History {
    fn default() -> Self {
        Self {
            inner: Mutex::default(),
            acked: watch::Sender::new(0),
        }
    }
}

impl History {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    /// Registers a new producer, whose batches must stay in order.
    pub fn producer(&self) -> u64 {
        let mut h = self.inner();
        h.producers += 1;
        h.producers
    }

    /// Records a batch before its first send, and tags its payloads. Returns the batch number.
    pub fn sending(&self, stream: &str, shard: u32, producer: u64, records: &mut [Record]) -> u64 {
        let mut h = self.inner();
        let number = h.attempts.last_key_value().map_or(1, |(n, _)| n + 1);
        for (i, record) in records.iter_mut().enumerate() {
            let mut payload = MARK.to_vec();
            payload.extend(number.to_le_bytes());
            payload.extend((i as u32).to_le_bytes());
            payload.append(&mut record.payload);
            record.payload = payload;
        }
        let attempt = Attempt {
            stream: stream.into(),
            shard,
            producer,
            digests: records.iter().map(digest).collect(),
            state: State::Open,
            expect: None,
            found: false,
        };
        h.attempts.insert(number, attempt);
        number
    }

    /// Records that a batch was acknowledged at these sequences.
    pub fn acked(&self, number: u64, shard: u32, first: u64, last: u64) {
        let mut h = self.inner();
        let a = h.attempts.get_mut(&number).expect("was sent");
        let count = a.digests.len() as u64;
        let mut wrong = Vec::new();
        if last + 1 - first != count || first == 0 {
            wrong.push(format!(
                "batch {number} of {count} records was acknowledged at {first}..={last}"
            ));
        }
        if shard != a.shard {
            wrong.push(format!(
                "batch {number} for shard {} was acknowledged in shard {shard}",
                a.shard
            ));
        }
        match a.state {
            State::Stored { first: before } if before != first => {
                wrong.push(format!(
                    "batch {number} was at {before}, and is now acknowledged at {first}"
                ));
            }
            State::Rejected | State::Absent => {
                wrong.push(format!(
                    "batch {number} was {:?}, and is now acknowledged at {first}",
                    a.state
                ));
            }
            State::Open | State::Unknown | State::Stored { .. } => {}
        }
        a.state = State::Stored { first };
        let stream = a.stream.clone();
        h.violations.extend(wrong);
        h.raise_tail(&stream, shard, last + 1);
        drop(h);
        self.acked.send_modify(|n| *n += 1);
    }

    /// Records that a batch was definitely rejected.
    pub fn refused(&self, number: u64) {
        let mut h = self.inner();
        let a = h.attempts.get_mut(&number).expect("was sent");
        match a.state {
            State::Stored { first } => {
                let text = format!("batch {number} is at {first}, and was refused as not stored");
                h.violations.push(text);
            }
            State::Open | State::Unknown | State::Rejected | State::Absent => a.state = State::Rejected,
        }
    }

    /// Records that the producer stopped retrying, so the batch's outcome is unknown.
    pub fn gave_up(&self, number: u64) {
        let mut h = self.inner();
        let a = h.attempts.get_mut(&number).expect("was sent");
        if a.state == State::Open {
            a.state = State::Unknown;
        }
    }

    /// Records messages that a reader received.
    pub fn saw(&self, stream: &str, messages: &[Read]) {
        let mut h = self.inner();
        for m in messages {
            let now = digest(&m.record);
            let before = h.seen.insert((stream.into(), m.shard, m.sequence), now);
            if before.is_some_and(|b| b != now) {
                let text = format!(
                    "{stream} shard {}: sequence {} was read twice and differs",
                    m.shard, m.sequence
                );
                h.violations.push(text);
            }
            h.raise_tail(stream, m.shard, m.sequence + 1);
        }
    }

    /// Records the expectation of a batch that is about to be sent.
    pub fn expects(&self, number: u64, expect: Expect) {
        let mut h = self.inner();
        h.attempts.get_mut(&number).expect("was sent").expect = Some(expect);
    }

    /// Records that an expectation failed and the server reported `actual`. `before` is the known tail, of the shard or
    /// of the subject, at the time the batch was sent.
    pub fn expectation_failed(&self, number: u64, actual: u64, before: u64) {
        self.refused(number);
        let mut h = self.inner();
        let a = &h.attempts[&number];
        let wrong = match &a.expect {
            Some(Expect::Last(last)) if *last == actual => Some("what it expected was found, and refused".to_string()),
            Some(Expect::Last(_) | Expect::OfSubject { .. }) if actual + 1 < before => Some(format!(
                "refused because of sequence {actual}, when {} was acknowledged",
                before - 1
            )),
            Some(Expect::OfSubject { last, .. }) if *last == actual => {
                Some("what it expected of the subject was found, and refused".to_string())
            }
            Some(Expect::Last(_) | Expect::OfSubject { .. }) => None,
            None => Some("refused for an expectation that it did not have".into()),
        };
        let wrong = wrong.map(|w| format!("{} shard {}, batch {number}: {w}", a.stream, a.shard));
        h.violations.extend(wrong);
    }

    /// Returns the minimum tail that a read of this shard must reach if it starts now.
    pub fn tail(&self, stream: &str, shard: u32) -> u64 {
        let h = self.inner();
        h.tails.get(&(stream.to_string(), shard)).copied().unwrap_or(1)
    }

    /// Records that a linearizable read reached `tail`. `before` is the value of `tail()` when the read started.
    pub fn read_to(&self, who: &str, stream: &str, shard: u32, before: u64, tail: u64) {
        let mut h = self.inner();
        if tail < before {
            h.violations.push(format!(
                "{stream} shard {shard}: a read at {who} came to tail {tail}, after {before} was known: stale"
            ));
        }
        h.raise_tail(stream, shard, tail);
    }

    /// Checks that a read of `from..tail` returned every sequence in that range.
    pub fn read_whole(&self, who: &str, stream: &str, shard: u32, (from, tail): (u64, u64), given: &[Read]) {
        if !given.iter().map(|m| m.sequence).eq(from..tail) {
            let given: Vec<u64> = given.iter().map(|m| m.sequence).collect();
            self.violated(format!(
                "{stream} shard {shard}: a read at {who} from {from} to tail {tail} has given {given:?}"
            ));
        }
    }

    /// Returns every batch that was sent to a stream.
    pub(super) fn sent(&self, stream: &str) -> Vec<Sent> {
        let h = self.inner();
        let attempts = h.attempts.iter().filter(|(_, a)| a.stream == stream);
        let sent = attempts.map(|(&number, a)| Sent {
            number,
            shard: a.shard,
            digests: a.digests.clone(),
            first: match a.state {
                State::Stored { first } => Some(first),
                State::Open | State::Unknown | State::Rejected | State::Absent => None,
            },
            is_refused: a.state == State::Rejected,
        });
        sent.collect()
    }

    /// Returns the violations recorded so far.
    pub fn violations(&self) -> Vec<String> {
        self.inner().violations.clone()
    }

    /// Records a violation.
    pub fn violated(&self, what: String) {
        self.inner().violations.push(what);
    }

    pub fn acked_batches(&self) -> u64 {
        *self.acked.borrow()
    }

    /// Waits until a total of `n` batches have been acknowledged.
    pub async fn wait_acked(&self, n: u64) {
        let mut rx = self.acked.subscribe();
        // The sender lives as long as `self`.
        let _ = tokio::time::timeout(super::TIMEOUT, rx.wait_for(|acked| *acked >= n))
            .await
            .unwrap_or_else(|_| panic!("only {} of {n} batches were acknowledged", self.acked_batches()));
    }

    /// Checks all stored messages of a stream against the history.
    pub fn check(&self, stream: &str, stored: &[Read]) -> Result<Tally, Vec<String>> {
        let mut h = self.inner();
        let mut wrong = std::mem::take(&mut h.violations);
        let mut tally = Tally {
            messages: stored.len() as u64,
            ..Tally::default()
        };
        let mut next: BTreeMap<u32, u64> = BTreeMap::new();
        // For each batch, the position and sequence of every record found.
        let mut found: BTreeMap<u64, Vec<(u32, u64)>> = BTreeMap::new();
        let mut times: BTreeMap<u32, u64> = BTreeMap::new();
        for m in stored {
            let at = format!("{stream} shard {} sequence {}", m.shard, m.sequence);
            let expected = next.entry(m.shard).or_insert(1);
            if m.sequence != *expected {
                wrong.push(format!("{at}: expected {expected}"));
            }
            *expected = m.sequence + 1;
            let time = times.entry(m.shard).or_default();
            if m.append_time_us < *time {
                wrong.push(format!("{at}: appended before the message before it"));
            }
            *time = m.append_time_us;
            let p = &m.record.payload;
            let (Some(MARK), Some(number), Some(place)) = (p.first_chunk::<4>(), p.get(4..12), p.get(12..16)) else {
                wrong.push(format!("{at}: not one of ours"));
                continue;
            };
            let number = u64::from_le_bytes(number.try_into().unwrap());
            let place = u32::from_le_bytes(place.try_into().unwrap());
            match h.attempts.get(&number) {
                Some(a) if a.stream == stream && a.shard == m.shard => {
                    if a.digests.get(place as usize) != Some(&digest(&m.record)) {
                        wrong.push(format!("{at}: record {place} of batch {number} was changed"));
                    }
                    found.entry(number).or_default().push((place, m.sequence));
                }
                Some(a) => wrong.push(format!("{at}: batch {number} was for {} shard {}", a.stream, a.shard)),
                None => wrong.push(format!("{at}: batch {number} was never sent")),
            }
            if let Some(seen) = h.seen.get(&(stream.to_string(), m.shard, m.sequence))
                && *seen != digest(&m.record)
            {
                wrong.push(format!("{at}: a reader saw something else there"));
            }
        }
        for (_, shard, sequence) in h.seen.keys().filter(|(s, _, _)| s == stream) {
            if sequence >= next.get(shard).unwrap_or(&1) {
                wrong.push(format!(
                    "{stream} shard {shard} sequence {sequence}: a reader saw it, and it is gone"
                ));
            }
        }
        let mut last_of: BTreeMap<(u64, u32), (u64, u64)> = BTreeMap::new();
        for (&number, a) in h.attempts.iter_mut().filter(|(_, a)| a.stream == stream) {
            let records = found.get(&number).map(Vec::as_slice).unwrap_or_default();
            let first = records.first().map(|r| r.1);
            let whole = records.len() == a.digests.len()
                && records
                    .iter()
                    .zip(0..)
                    .all(|(r, i)| r.0 == i && r.1 == first.unwrap_or(0) + u64::from(i));
            let at = format!(
                "{stream} shard {}, batch {number} of {} records",
                a.shard,
                a.digests.len()
            );
            match (a.state, first) {
                (State::Stored { first: reported }, _) => {
                    if !whole || first != Some(reported) {
                        let by = if a.found { "found before" } else { "acknowledged" };
                        wrong.push(format!("{at}: {by} at {reported}, now {}", brief(records)));
                    }
                    tally.acked_batches += 1;
                }
                (State::Rejected | State::Absent, Some(_)) => {
                    wrong.push(format!("{at}: {:?} before, now {}", a.state, brief(records)));
                }
                (State::Open | State::Unknown, Some(first)) => {
                    if !whole {
                        wrong.push(format!(
                            "{at}: unknown outcome, found in part or twice: {}",
                            brief(records)
                        ));
                    }
                    a.state = State::Stored { first };
                    tally.unknown_there += 1;
                }
                (State::Unknown, None) => {
                    a.state = State::Absent;
                    tally.unknown_absent += 1;
                }
                (State::Open | State::Rejected | State::Absent, None) => {}
            }
            a.found |= first.is_some();
            if let (Some(first), true) = (first, a.producer > 0)
                && let Some((before, at_before)) = last_of.insert((a.producer, a.shard), (number, first))
                && at_before > first
            {
                wrong.push(format!(
                    "{at}: at {first}, but batch {before}, sent earlier, is at {at_before}"
                ));
            }
        }
        tally.expectations = check_expectations(stream, &h, stored, &found, &mut wrong);
        if wrong.is_empty() {
            return Ok(tally);
        }
        let count = wrong.len();
        wrong.truncate(20);
        wrong.push(format!("… {count} in all"));
        Err(wrong)
    }
}

/// Checks that the expectation of every stored batch held. Returns the number of batches with an expectation.
fn check_expectations(
    stream: &str,
    h: &Inner,
    stored: &[Read],
    found: &BTreeMap<u64, Vec<(u32, u64)>>,
    wrong: &mut Vec<String>,
) -> u64 {
    let mut checked = 0;
    let mut of: BTreeMap<(u32, &str), Vec<u64>> = BTreeMap::new();
    for m in stored {
        of.entry((m.shard, &m.record.subject)).or_default().push(m.sequence);
    }
    for (number, records) in found {
        let a = &h.attempts[number];
        let (Some(expect), Some((_, first))) = (&a.expect, records.first()) else {
            continue;
        };
        checked += 1;
        let (expected, actual) = match expect {
            Expect::Last(last) => (*last, first - 1),
            Expect::OfSubject { subject, last } => {
                let all = of
                    .get(&(a.shard, subject.as_str()))
                    .map(Vec::as_slice)
                    .unwrap_or_default();
                (
                    *last,
                    all[..all.partition_point(|s| s < first)].last().copied().unwrap_or(0),
                )
            }
        };
        if expected != actual {
            wrong.push(format!(
                "{stream} shard {}, batch {number}: stored at {first} though it expected {expect:?}: {actual} was there",
                a.shard
            ));
        }
    }
    checked
}

/// Checks that two copies of a stream are identical.
pub fn same(stream: &str, (one, a): (&str, &[Read]), (other, b): (&str, &[Read])) -> Result<(), String> {
    if a.len() != b.len() {
        return Err(format!(
            "{stream}: {} messages at {one}, {} at {other}",
            a.len(),
            b.len()
        ));
    }
    match a.iter().zip(b).find(|(x, y)| x != y) {
        None => Ok(()),
        Some((x, y)) => Err(format!(
            "{stream}: {one} has shard {} sequence {} ({:016x}, {} µs), {other} has shard {} sequence {} ({:016x}, {} µs)",
            x.shard,
            x.sequence,
            digest(&x.record),
            x.append_time_us,
            y.shard,
            y.sequence,
            digest(&y.record),
            y.append_time_us,
        )),
    }
}

fn brief(records: &[(u32, u64)]) -> String {
    match (records.first(), records.last()) {
        (Some(f), Some(l)) => format!("{} records at {}..={}", records.len(), f.1, l.1),
        _ => "nothing".into(),
    }
}
