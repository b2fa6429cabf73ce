//! The replicated delivery state of one consumer in one shard.
//!
//! The consumer has read every sequence below `next`. Messages that are still unacknowledged or are dead letters are
//! tracked as *runs*: ranges of consecutive messages in the same state. All other messages below `next` are *finished*,
//! which means that the consumer no longer needs them. The lowest unacknowledged sequence is derived from the runs
//! rather than stored, so it cannot disagree with them.

mod ack_times;
mod advisories;
mod calls;
mod checkpoint;
mod claim;
mod dead_letters;
mod deferred;
mod edit;
mod hidden;
mod keys;
mod lost;
mod offsets;
mod oldest;
mod order;
mod reasons;
mod runs;
mod settle;
mod skipped;
mod status;
mod undo;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub use dead_letters::DeadLetterPage;

use prost::Message;
use xxhash_rust::xxh3::Xxh3;

use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::model::limits::{ACK_PENDING_DEFAULT, ACK_PENDING_MAX};
use crate::model::{Filter, Sequence, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{ConsumerSharing, ConsumerSpec};

use checkpoint::ImportProgress;
use deferred::Deferred;
use oldest::LastErrors;
use reasons::Reasons;
use runs::{Run, RunState, Runs};

pub use ack_times::AckTimes;
pub use checkpoint::{BadCheckpoint, CheckpointPart};
pub(crate) use hidden::hidden_from;
pub use status::ConsumerStatus;
pub(crate) use undo::set_own_positions;

/// The number of a consumer's main storage record. A consumer is stored as several numbered records, and the main
/// record holds everything except per-message state and dead letter reasons.
const STATE_PART: u64 = 0;
/// Maximum number of message ranges that a consumer tracks in memory. At this limit, the consumer reads no new
/// messages.
const RUNS_MAX: usize = 1 << 20;
/// How far a log entry's timestamp may be behind the consumer's latest timestamp. A larger gap means that an earlier
/// leader's clock was ahead, so the ack deadlines are moved back.
const CLOCK_REGRESSION_LIMIT_US: u64 = 30_000_000;
/// Number of undelivered messages that a keyed consumer normally reads ahead. It reads further only if all keys are
/// blocked; see [`deferred`].
const READ_AHEAD_MAX: u64 = 65_536;
/// Maximum number of ranges in [`ConsumerStatus::returned_unused`].
const RETURNED_UNUSED_MAX: usize = 64;
/// Maximum number of dead letter ranges in one listing.
pub const DEAD_LETTERS_SHOWN: usize = 1_000;

/// A range of messages assigned to a client session. It can include messages that do not match the consumer's filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claimed {
    pub first: Sequence,
    pub count: u64,
    /// Delivery count, including this delivery.
    pub attempt: u32,
}

impl Claimed {
    /// Encodes ranges for storage and RPCs, as triples of first sequence, count and delivery attempt.
    pub fn to_numbers<'a>(claimed: impl IntoIterator<Item = &'a Self>) -> Vec<u64> {
        let numbers = |claimed: &Self| [claimed.first.get(), claimed.count, u64::from(claimed.attempt)];
        claimed.into_iter().flat_map(numbers).collect()
    }

    pub fn from_numbers(numbers: &[u64]) -> Vec<Self> {
        let claimed = |&[first, count, attempt]: &[u64; 3]| Self {
            first: Sequence::new(first),
            count,
            attempt: u32::try_from(attempt).unwrap_or(u32::MAX),
        };
        numbers.as_chunks().0.iter().map(claimed).collect()
    }
}

#[derive(Debug, Default)]
struct Session {
    number: u64,
    claimed: Vec<Claimed>,
    time: TimeUs,
}

/// The result of a [`Consume`](pb::Consume) command, which contains acks and requests for messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consumed {
    /// The messages assigned to each of the command's requests for messages.
    pub claims: Vec<Vec<Claimed>>,
    /// For each element of `claims`, whether its first message must be delivered alone because it may have crashed a
    /// client.
    pub isolate: Vec<bool>,
    /// The number of messages affected by each ack, nak or other settlement in the command.
    pub settled: Vec<u64>,
    /// Ack latencies of the messages that this command acknowledged.
    pub times: AckTimes,
    /// The consumer's revision when the command was applied.
    pub revision: u64,
}

/// The messages that a consumer stopped needing while one log entry was applied. The shard may delete them, depending
/// on its retention policy.
#[derive(Debug, Default)]
pub struct Finished {
    pub acknowledged: Vec<Range<u64>>,
    /// Messages that do not match the consumer's filters.
    pub passed: Vec<Range<u64>>,
    /// Messages that were terminated or have reached `max_deliver`.
    pub advisories: Vec<pb::DeliveryAdvisory>,
    /// The number of messages that the consumer skipped without delivering them, because they were deleted or did not
    /// match its filters.
    undeliverable: u64,
    times: AckTimes,
}

impl Finished {
    fn pass(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.passed.push(range);
        }
    }
}

/// The state of a consumer in a shard.
#[derive(Debug)]
pub struct ConsumerState {
    consumer: pb::ConsumerRecord,
    next: u64,
    runs: Runs,
    sessions: BTreeMap<u64, Session>,
    holder: u64,
    generation: u64,
    delivered: u64,
    acknowledged: u64,
    /// Number of messages that were deleted before their delivery.
    skipped: u64,
    time: TimeUs,
    /// Whether `time` and the times of the runs come from another cluster's clock.
    has_imported_time: bool,
    /// Time at which `next` last increased.
    advanced: TimeUs,
    /// Cached list of the first dead letters.
    dead_letters: Arc<Vec<Claimed>>,
    reasons: Reasons,
    last_errors: LastErrors,
    /// The parsed filters of the consumer's settings. Empty if all messages match.
    filters: Vec<Filter>,
    /// The highest feature level among the log entries applied to this consumer, or 0 if all were below 3. The value
    /// never decreases, because state that was written at feature level 3 must continue to be processed at that level.
    level: u32,
    /// Whether new messages are currently served before redeliveries. See [`pass_turn`](Self::pass_turn).
    new_first: bool,
    /// Whether claims wait for the client to return its prefetched messages. See [`order`].
    is_withdrawing: bool,
    deferred: Deferred,
    standby: bool,
    imported: ImportProgress,
    shadowed: Option<Box<pb::ShadowedConsumer>>,
    committed: Option<pb::CommittedOffset>,
}

/// Parses a consumer's filters. An empty list matches all messages.
pub fn filters_of(consumer: &pb::ConsumerRecord) -> Vec<Filter> {
    let texts = consumer.spec.iter().flat_map(|spec| &spec.filters);
    texts.filter_map(|text| Filter::parse(text).ok()).collect()
}

impl ConsumerState {
    pub fn new(consumer: pb::ConsumerRecord, next: Sequence) -> Self {
        Self {
            filters: filters_of(&consumer),
            committed: offsets::initial(&consumer, next),
            consumer,
            next: next.get(),
            runs: Runs::default(),
            sessions: BTreeMap::new(),
            holder: 0,
            generation: 0,
            delivered: 0,
            acknowledged: 0,
            skipped: 0,
            time: TimeUs::new(0),
            has_imported_time: false,
            advanced: TimeUs::new(0),
            dead_letters: Arc::default(),
            reasons: Reasons::default(),
            last_errors: LastErrors::default(),
            level: 0,
            new_first: false,
            is_withdrawing: false,
            deferred: Deferred::default(),
            standby: false,
            imported: ImportProgress::default(),
            shadowed: None,
        }
    }

    /// Loads a consumer from its stored records, each paired with its record number.
    pub fn load<'a>(id: u64, records: impl IntoIterator<Item = (u64, &'a [u8])>) -> Result<Self, LoadError> {
        let fail = |why: String| LoadError::new(format!("consumer {id:016x}"), why);
        let mut loaded = None;
        let (mut runs, mut reasons) = (Runs::default(), Reasons::default());
        for (part, record) in records {
            if reasons.load(part, record) {
                continue;
            }
            if part != STATE_PART {
                runs.load(part - 1, record)?;
                continue;
            }
            let state = pb::ConsumerState::decode(record).map_err(|error| fail(error.to_string()))?;
            let consumer = state
                .consumer
                .ok_or_else(|| fail("the record names no consumer".into()))?;
            let session = |session: pb::ConsumerSession| {
                let known = Session {
                    number: session.number,
                    claimed: Claimed::from_numbers(&session.claimed),
                    time: TimeUs::new(session.time_us),
                };
                (session.session, known)
            };
            loaded = Some(Self {
                filters: filters_of(&consumer),
                consumer,
                next: state.next,
                runs: Runs::default(),
                sessions: state.sessions.into_iter().map(session).collect(),
                holder: state.holder,
                generation: state.generation,
                delivered: state.delivered,
                acknowledged: state.acknowledged,
                skipped: state.skipped,
                time: TimeUs::new(state.time_us),
                has_imported_time: state.has_imported_time,
                advanced: TimeUs::new(state.advanced_us),
                dead_letters: Arc::default(),
                reasons: Reasons::default(),
                last_errors: LastErrors::default(),
                level: state.level,
                new_first: state.new_first,
                is_withdrawing: state.is_withdrawing,
                deferred: Deferred::load(&state.deferred, state.retained_from),
                standby: state.standby,
                imported: ImportProgress {
                    digest: state.import_digest,
                    upto: state.import_upto,
                },
                shadowed: state.shadowed.map(Box::new),
                committed: state.committed,
            });
        }
        let loaded = loaded.ok_or_else(|| fail("its state is missing".into()))?;
        let mut loaded = Self {
            runs,
            reasons,
            ..loaded
        };
        loaded.refresh_dead_letters();
        Ok(loaded)
    }

    /// Calls `write` with the number and contents of each stored record that has changed. `None` means that the record
    /// must be deleted.
    pub fn write(&mut self, mut write: impl FnMut(u64, Option<Vec<u8>>)) {
        write(STATE_PART, Some(self.state().encode_to_vec()));
        self.runs.write(|chunk, record| write(chunk + 1, record));
        self.reasons.write(write);
    }

    fn state(&self) -> pb::ConsumerState {
        let session = |(id, session): (&u64, &Session)| pb::ConsumerSession {
            session: *id,
            number: session.number,
            claimed: Claimed::to_numbers(&session.claimed),
            time_us: session.time.get(),
        };
        pb::ConsumerState {
            consumer: Some(self.consumer.clone()),
            next: self.next,
            delivered: self.delivered,
            acknowledged: self.acknowledged,
            skipped: self.skipped,
            sessions: self.sessions.iter().map(session).collect(),
            holder: self.holder,
            generation: self.generation,
            time_us: self.time.get(),
            has_imported_time: self.has_imported_time,
            advanced_us: self.advanced.get(),
            level: self.level,
            new_first: self.new_first,
            is_withdrawing: self.is_withdrawing,
            deferred: self.deferred.to_numbers(),
            retained_from: self.deferred.retained_from().unwrap_or(0),
            standby: self.standby,
            import_digest: self.imported.digest,
            import_upto: self.imported.upto,
            committed: self.committed.clone(),
            shadowed: self.shadowed().cloned(),
        }
    }

    pub fn digest(&self, hash: &mut Xxh3) {
        hash.update(&self.state().encode_to_vec());
        for (first, run) in self.runs.from(0) {
            hash.update(&first.to_le_bytes());
            hash.update(&run.count.to_le_bytes());
            hash.update(&run.attempt.to_le_bytes());
            hash.update(&run.key.to_le_bytes());
            if run.flags() != 0 {
                hash.update(&run.flags().to_le_bytes());
            }
        }
        for (sequence, reason) in self.reasons.by_sequence().iter() {
            hash.update(&sequence.to_le_bytes());
            hash.update(reason.as_bytes());
        }
    }

    pub fn consumer(&self) -> &pb::ConsumerRecord {
        &self.consumer
    }

    fn spec(&self) -> &ConsumerSpec {
        spec_of(&self.consumer)
    }

    /// Returns the first sequence that the consumer has not examined.
    pub fn next(&self) -> u64 {
        self.next
    }

    pub fn has_filters(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Returns whether `subject` matches the consumer's filters.
    pub fn wants(&self, subject: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| filter.matches(subject))
    }

    /// Replaces the consumer's settings.
    pub fn update(&mut self, consumer: pb::ConsumerRecord) {
        self.consumer = consumer;
    }

    pub fn status(&self) -> ConsumerStatus {
        let (deferred, refill) = (self.deferred.messages(), self.refill_from());
        let first_pending = self.runs.first_pending().unwrap_or(self.next);
        let next_time = if refill.is_some() || self.deferred.has_unreleased() {
            Some(TimeUs::new(0))
        } else if let Some((_, run)) = self.blocking_run()
            && let RunState::Held { due: time, .. } | RunState::Waiting { from: time } = run.state
        {
            Some(time)
        } else {
            self.runs.next_time(self.delivery_capacity() > 0)
        };
        ConsumerStatus {
            consumer: self.consumer.clone(),
            next: self.next,
            ack_floor: first_pending.min(self.deferred.first().unwrap_or(u64::MAX)),
            pending: self.runs.pending() + deferred,
            new_messages: self.runs.new_messages() + deferred,
            returned_unused: self.runs.returned_unused().take(RETURNED_UNUSED_MAX).collect(),
            oldest_pending: self.oldest_pending(first_pending),
            dead: self.runs.dead(),
            redelivered: self.runs.redelivered(),
            pending_max: self.pending_max(),
            delivered: self.delivered,
            acknowledged: self.acknowledged,
            skipped: self.skipped,
            sessions: self
                .sessions
                .iter()
                .map(|(id, session)| (*id, session.number))
                .collect(),
            holder: (self.holder, self.generation),
            dead_letters: self.dead_letters.clone(),
            reasons: self.reasons.by_sequence().clone(),
            next_time,
            last_deadline: self.runs.last_deadline(),
            refill_from: refill,
            time: self.time,
            has_imported_time: self.has_imported_time,
            advanced: self.advanced,
            has_capacity: self.can_read_more(),
            committed: self.committed.clone(),
            standby: self.standby,
            shadowed: self.shadowed.clone(),
        }
    }

    fn is_keyed(&self) -> bool {
        self.spec().sharing() == ConsumerSharing::Keyed
    }

    /// Returns whether the consumer has capacity for messages that it has not read yet.
    fn can_read_more(&self) -> bool {
        let has_room = if self.is_keyed() {
            self.runs.new_messages() < READ_AHEAD_MAX || self.is_blocked_by_keys()
        } else {
            self.delivery_capacity() > 0
        };
        has_room && self.runs.len() < RUNS_MAX && self.blocking_run().is_none()
    }

    /// Returns how many more messages may be delivered for the first time before `max_ack_pending` is reached.
    fn delivery_capacity(&self) -> u64 {
        let delivered = self.runs.pending() - self.runs.new_messages();
        self.pending_max().saturating_sub(delivered)
    }

    fn pending_max(&self) -> u64 {
        match self.spec().max_ack_pending {
            0 => ACK_PENDING_DEFAULT,
            max => u64::from(max).min(ACK_PENDING_MAX),
        }
    }

    fn refresh_dead_letters(&mut self) {
        self.dead_letters = Arc::new(dead_letters::of(&self.runs).take(DEAD_LETTERS_SHOWN).collect());
    }

    /// Returns the parts of `range` that this consumer no longer needs, because they were acknowledged or skipped.
    pub fn finished_in(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let end = range.end.min(self.deferred.retained_from().unwrap_or(self.next));
        let mut done = Vec::new();
        let mut at = range.start;
        let before = self.runs.before(range.start);
        for (first, run) in before.into_iter().chain(self.runs.from(range.start)) {
            if first >= end {
                break;
            }
            if first > at {
                done.push(at..first);
            }
            at = at.max(first + run.count);
        }
        if at < end {
            done.push(at..end);
        }
        done
    }

    /// Returns the number of deliveries after which a message becomes a dead letter, or 0 for no limit.
    ///
    /// Returns 0 for a filtered consumer that is not keyed. The shard assigns such messages before they are filtered,
    /// so the node that serves the client enforces the limit.
    fn deliveries_max(&self) -> u32 {
        if self.spec().filters.is_empty() || self.is_keyed() {
            self.spec().max_deliver
        } else {
            0
        }
    }

    /// Resets the consumer to start at `next`. Keeps `generation`, the counter that fences former clients of an
    /// exclusive consumer, because it must stay comparable across shards.
    pub fn reset(&mut self, consumer: pb::ConsumerRecord, next: Sequence) {
        *self = Self {
            generation: self.generation,
            shadowed: self.shadowed.clone(),
            ..Self::new(consumer, next)
        };
    }

    /// Returns an empty state into which a reset of this consumer is imported. Keeps `generation`, as a reset does.
    pub fn successor(&self, consumer: pb::ConsumerRecord) -> Self {
        Self {
            generation: self.generation,
            ..Self::new(consumer, Sequence::FIRST)
        }
    }

    /// Queues the messages listed in `set.earlier`, which precede the consumer's start position, for delivery.
    pub fn add_earlier(&mut self, set: &pb::SetConsumer, floor: Sequence) {
        let mut keys = set.earlier_keys.iter().filter_map(|key| u16::try_from(*key).ok());
        for &[first, count] in set.earlier.as_chunks().0 {
            let range = first.max(floor.get())..first.saturating_add(count).min(self.next);
            let key = keys.next().unwrap_or_default();
            self.runs.change(range.clone(), |_, _| None);
            self.runs.add(range, Run { key, ..Run::NEW });
        }
    }

    /// Starts tracking new messages of a keyed consumer, using the keys that the shard's leader has read.
    fn track_keys(&mut self, keys: &pb::Keys, tail: Sequence, done: &mut Finished) {
        // `self.next` may be past `keys.from`, because the shard may have deleted messages since the leader read the
        // keys.
        let is_next = keys.from <= self.next && (self.next..=tail.get()).contains(&keys.upto);
        if !self.is_keyed() || !is_next {
            return;
        }
        let (mut at, has_space) = (self.next, self.runs.new_messages() < READ_AHEAD_MAX);
        for (offset, key) in keys.offsets.iter().zip(&keys.keys) {
            let sequence = keys.from + u64::from(*offset);
            let (true, Ok(key)) = ((at..keys.upto).contains(&sequence), u16::try_from(*key)) else {
                continue;
            };
            done.undeliverable += sequence - at;
            done.pass(at..sequence);
            at = sequence + 1;
            if FrozenRule::DeferredKeys.is_active(self.level)
                && (self.deferred.contains(key) || !(has_space || self.may_track(key)))
            {
                self.deferred.add(key, sequence);
            } else {
                self.runs.add(sequence..at, Run { key, ..Run::NEW });
            }
        }
        done.undeliverable += keys.upto - at;
        done.pass(at..keys.upto);
        self.next = keys.upto;
    }

    fn wait_us(&self, attempt: u32) -> u64 {
        ack_wait_us(self.spec(), attempt)
    }

    fn advance(&mut self, time: TimeUs) {
        let is_imported = std::mem::take(&mut self.has_imported_time);
        if !was_ahead(self.time, is_imported, time) {
            self.time = self.time.max(time);
            return;
        }
        let back = self.time.get() - time.get();
        let earlier = |time: TimeUs| TimeUs::new(time.get().saturating_sub(back));
        self.time = time;
        self.runs.change(0..u64::MAX, |_, run| {
            let state = match run.state {
                RunState::Held { session, due } => RunState::Held {
                    session,
                    due: earlier(due),
                },
                RunState::Waiting { from } => RunState::Waiting { from: earlier(from) },
                RunState::Dead => RunState::Dead,
            };
            Some(Run { state, ..run })
        });
    }

    /// Applies a command's acks and then assigns messages to the sessions that request them. The shard currently
    /// retains the sequences `floor..tail`.
    pub fn consume(
        &mut self,
        level: u32,
        consume: &pb::Consume,
        floor: Sequence,
        tail: Sequence,
    ) -> (Consumed, Finished) {
        if FrozenRule::ConsumerLevel.is_active(level) {
            self.level = self.level.max(level);
        }
        self.advance(TimeUs::new(consume.time_us));
        let mut done = Finished {
            undeliverable: self.undelivered_below(floor),
            ..Finished::default()
        };
        self.next = self.next.max(floor.get());
        if let Some(unmatched) = consume
            .unmatched
            .filter(|range| FrozenRule::SkipUnmatched.is_active(level) && range.from <= self.next)
        {
            self.next = self.next.max(unmatched.upto.min(tail.get()));
        }
        if self.runs.first().is_some_and(|first| first < floor.get()) {
            // Messages that the shard has deleted can no longer be delivered.
            self.runs.change(0..floor.get(), |_, _| None);
        }
        let next = self.next;
        self.deferred.trim(floor.get());
        self.return_overdue(&consume.silent_sessions);
        self.end_withdrawal();
        let settled = consume
            .settled
            .iter()
            .map(|settled| self.settle(settled, &mut done))
            .collect();
        if let Some(keys) = &consume.deferred_keys {
            self.refill(keys);
        }
        if let Some(keys) = &consume.keys {
            self.track_keys(keys, tail, &mut done);
        }
        done.pass(self.deferred.release(self.next));
        let tail = match consume.until {
            0 => tail,
            until => tail.min(Sequence::new(until)),
        };
        let claims: Vec<_> = consume.claims.iter().map(|claim| self.claim(claim, tail)).collect();
        let isolate = claims.iter().map(|claimed| self.is_isolated(claimed)).collect();
        if self.next > next {
            self.advanced = self.time;
        }
        self.advise_dead(None, &mut done);
        if self.runs.take_dead_changed() {
            self.reasons.retain(|sequence| self.runs.is_dead(sequence));
            self.refresh_dead_letters();
        }
        let times = std::mem::take(&mut done.times);
        let revision = self.consumer.revision;
        (
            Consumed {
                claims,
                isolate,
                settled,
                times,
                revision,
            },
            done,
        )
    }
}

/// Returns whether a consumer's latest timestamp came from a clock that was ahead of `now`, so that its deadlines must be
/// moved back. Small differences are tolerated only within a cluster, whose leaders have similar clocks.
fn was_ahead(latest: TimeUs, is_imported: bool, now: TimeUs) -> bool {
    let tolerance_us = if is_imported { 0 } else { CLOCK_REGRESSION_LIMIT_US };
    now.plus_us(tolerance_us) < latest
}

fn spec_of(consumer: &pb::ConsumerRecord) -> &ConsumerSpec {
    static NONE: std::sync::LazyLock<ConsumerSpec> = std::sync::LazyLock::new(ConsumerSpec::default);
    consumer.spec.as_ref().unwrap_or(&NONE)
}

/// Maximum ack wait. It is effectively infinite, but small enough to add to a timestamp without overflow.
const WAIT_MAX_US: u64 = u64::MAX / 4;

/// Returns the ack wait for delivery number `attempt`.
pub fn ack_wait_us(spec: &ConsumerSpec, attempt: u32) -> u64 {
    spec.ack_wait_us_of(attempt).clamp(1, WAIT_MAX_US)
}
