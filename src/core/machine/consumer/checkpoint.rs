//! Exports and imports the portable state of a consumer, for mirrors and backups.
//!
//! A checkpoint is split into parts that cover consecutive ranges of sequences. An import applies the parts in order,
//! and moves `next` no further than the parts that it has applied. An interrupted import therefore leaves a state that
//! may redeliver messages but skips none. The settings arrive with the last part, because the origin takes their revision
//! as proof that its replays of dead letters have arrived.

use xxhash_rust::xxh3::Xxh3;

use super::runs::{CHUNK, Run, RunState};
use super::settle::requeued;
use super::{ConsumerState, Deferred, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::model::limits::{DEAD_REASON_BYTES_MAX, DEAD_REASONS_MAX};
use crate::model::{Filter, Sequence, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::ConsumerSharing;

/// Maximum number of runs in one part of a checkpoint.
const PART_RUNS_MAX: usize = 4_096;
/// Number of integers that encode one run in a checkpoint.
const FIELDS_PER_RUN: usize = 5;
/// The highest key of a keyed consumer.
const KEY_MAX: u64 = 4_096;
/// Limit for imported sequences and counters, which leaves enough headroom to rule out overflows.
const NUMBER_MAX: u64 = 1 << 62;

/// A malformed checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a consumer checkpoint has invalid {0}")]
pub struct BadCheckpoint(&'static str);

/// How far the import of a checkpoint has progressed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ImportProgress {
    pub digest: u64,
    /// The sequence at which the next part must start, or `u64::MAX` if the import has ended.
    pub upto: u64,
}

/// One part of a checkpoint, decoded and validated.
#[derive(Debug)]
pub struct CheckpointPart<'a> {
    pub consumer: &'a pb::ConsumerRecord,
    pub encoded: &'a pb::ConsumerCheckpoint,
    runs: Vec<(u64, Run)>,
}

fn require(is_valid: bool, what: &'static str) -> Result<(), BadCheckpoint> {
    if is_valid { Ok(()) } else { Err(BadCheckpoint(what)) }
}

impl<'a> CheckpointPart<'a> {
    /// Validates a part, which may come from another cluster or from a file.
    pub fn parse(part: &'a pb::ConsumerCheckpoint) -> Result<Self, BadCheckpoint> {
        let consumer = part.consumer.as_ref().ok_or(BadCheckpoint("settings"))?;
        let spec = spec_of(consumer);
        require(consumer.id != 0 && !spec.name.is_empty(), "settings")?;
        require(spec.filters.iter().all(|text| Filter::parse(text).is_ok()), "filters")?;
        let numbers = [
            part.next,
            part.delivered,
            part.acknowledged,
            part.skipped,
            consumer.revision,
        ];
        require(numbers.iter().all(|number| *number <= NUMBER_MAX), "counters")?;
        let end = if part.upto == 0 { part.next } else { part.upto };
        require(part.from < end && end <= part.next, "positions")?;
        let is_short = |reason: &String| reason.len() <= DEAD_REASON_BYTES_MAX;
        let has_valid_reasons = part.reasons.len() <= DEAD_REASONS_MAX && part.reasons.values().all(is_short);
        require(has_valid_reasons, "dead letter reasons")?;
        let key_max = if spec.sharing() == ConsumerSharing::Keyed {
            KEY_MAX
        } else {
            0
        };
        let is_span = |span: &[u64]| {
            matches!(span, &[key, _, last, count]
                if (1..=key_max).contains(&key) && last < part.next && count <= NUMBER_MAX / KEY_MAX)
        };
        let spans = part.deferred.chunks(4);
        require(
            spans.len() as u64 <= key_max && spans.clone().all(is_span),
            "deferred keys",
        )?;
        require(part.runs.len() <= PART_RUNS_MAX * FIELDS_PER_RUN, "runs")?;
        let (mut at, mut runs) = (part.from, Vec::new());
        for numbers in part.runs.chunks(FIELDS_PER_RUN) {
            let &[gap, count, attempt, bits, time] = numbers else {
                return Err(BadCheckpoint("runs"));
            };
            let first = at.saturating_add(gap);
            at = first.saturating_add(count);
            require(count > 0 && at <= end && first / CHUNK == (at - 1) / CHUNK, "runs")?;
            require(bits >> 4 <= key_max && attempt <= u64::from(u32::MAX / 2), "runs")?;
            let from = TimeUs::new(time);
            let run = Run {
                count,
                attempt: attempt as u32,
                state: if bits & 1 == 1 {
                    RunState::Dead
                } else {
                    RunState::Waiting { from }
                },
                key: (bits >> 4) as u16,
                unconfirmed: (bits >> 3) & 1 == 1,
                losses: ((bits >> 1) & 3) as u8,
                call: None,
            };
            runs.push((first, run));
        }
        Ok(Self {
            consumer,
            encoded: part,
            runs,
        })
    }

    /// Returns the number of runs, which determines the work of importing the part.
    pub fn run_count(&self) -> usize {
        self.runs.len()
    }
}

/// Returns the attempts, state bits and delivery time of a run that no session holds.
fn fields_of(run: &Run) -> [u64; 3] {
    let (is_dead, time) = match run.state {
        RunState::Dead => (true, 0),
        RunState::Waiting { from } => (false, from.get()),
        RunState::Held { .. } => (false, 0),
    };
    let flags = u64::from(is_dead) | (u64::from(run.losses) << 1) | (u64::from(run.unconfirmed) << 3);
    [u64::from(run.attempt), flags | (u64::from(run.key) << 4), time]
}

impl ConsumerState {
    /// Returns the runs as another cluster would store them. Messages that a session holds are requeued as if the
    /// session had been lost.
    fn portable_runs(&self) -> Vec<(u64, Run)> {
        let mut runs: Vec<(u64, Run)> = Vec::with_capacity(self.runs.len());
        for (first, mut run) in self.runs.from(0) {
            if matches!(run.state, RunState::Held { .. }) {
                run = requeued(run, TimeUs::new(0), self.spec().max_deliver);
            }
            match runs.last_mut() {
                Some((at, last))
                    if *at + last.count == first
                        && *at / CHUNK == first / CHUNK
                        && fields_of(last) == fields_of(&run) =>
                {
                    last.count += run.count;
                }
                Some(_) | None => runs.push((first, run)),
            }
        }
        runs
    }

    /// Returns a digest of the portable state. It is equal in a consumer and in its complete import.
    ///
    /// Clusters of different releases compare this digest, so its input never changes. The settings are represented by
    /// their revision, because an older release drops the fields that it does not know.
    pub fn portable_digest(&self) -> u64 {
        self.digest_with(&self.portable_runs())
    }

    fn digest_with(&self, runs: &[(u64, Run)]) -> u64 {
        let mut hash = Xxh3::new();
        let mut add = |numbers: &[u64]| numbers.iter().for_each(|number| hash.update(&number.to_le_bytes()));
        add(&[self.consumer.id, self.consumer.revision, self.next]);
        add(&[self.delivered, self.acknowledged, self.skipped, runs.len() as u64]);
        for (first, run) in runs {
            add(&[*first, run.count]);
            add(&fields_of(run));
        }
        add(&self.deferred.to_numbers());
        if let Some(committed) = &self.committed {
            add(&[committed.next]);
            hash.update(committed.metadata.as_bytes());
        }
        for (sequence, reason) in self.reasons.by_sequence().iter() {
            hash.update(&sequence.to_le_bytes());
            hash.update(reason.as_bytes());
        }
        hash.digest()
    }

    /// Returns the parts of the consumer's checkpoint, in order. There is at least one.
    pub fn checkpoint(&self) -> Vec<pb::ConsumerCheckpoint> {
        let runs = self.portable_runs();
        let mut part = pb::ConsumerCheckpoint {
            consumer: Some(self.consumer.clone()),
            digest: self.digest_with(&runs),
            committed: self.committed.clone(),
            next: self.next,
            delivered: self.delivered,
            acknowledged: self.acknowledged,
            skipped: self.skipped,
            time_us: self.time.get(),
            deferred: self.deferred.to_numbers(),
            retained_from: self.deferred.retained_from().unwrap_or(0),
            ..pb::ConsumerCheckpoint::default()
        };
        let (mut parts, mut at) = (Vec::new(), 0);
        for (first, run) in runs {
            if part.runs.len() == PART_RUNS_MAX * FIELDS_PER_RUN {
                let runs = std::mem::take(&mut part.runs);
                parts.push(pb::ConsumerCheckpoint {
                    upto: first,
                    runs,
                    ..part.clone()
                });
                (part.from, at) = (first, first);
            }
            part.runs.extend([first - at, run.count]);
            part.runs.extend(fields_of(&run));
            at = first + run.count;
        }
        let reasons = self.reasons.by_sequence().iter();
        part.reasons = reasons
            .map(|(sequence, reason)| (*sequence, reason.to_string()))
            .collect();
        parts.push(part);
        parts
    }

    /// Returns whether `part` can be imported: it is the first part of a checkpoint, or its predecessors were imported.
    pub fn expects(&self, part: &CheckpointPart<'_>) -> bool {
        let part = part.encoded;
        part.from == 0 || (part.digest == self.imported.digest && part.from <= self.imported.upto)
    }

    /// Imports a part that the consumer [`expects`](Self::expects), and makes the consumer a standby consumer. Returns
    /// whether the position was capped at `tail`, the shard's next sequence.
    pub fn import(&mut self, part: &CheckpointPart<'_>, tail: Sequence, level: u32) -> bool {
        let (source, tail) = (part.encoded, tail.get());
        if source.from != 0 && source.from < self.imported.upto {
            // The part is repeated, or the import has ended at the shard's tail.
            return self.imported.upto == u64::MAX && self.next < source.next;
        }
        // The import ends at the tail. If later parts were applied after the tail had advanced, they would move `next`
        // past the messages whose runs this part drops.
        let is_last = source.upto == 0 || source.upto > tail;
        let (end, upto) = if is_last {
            (source.next.min(tail), u64::MAX)
        } else {
            (source.upto, source.upto)
        };
        let stored = part.runs.iter().filter(|(first, _)| *first < end);
        let capped = stored.map(|(first, run)| {
            let count = run.count.min(end - first);
            (*first, Run { count, ..*run })
        });
        self.runs.replace(source.from..upto, capped.collect());
        let mut deferred = Deferred::load(&source.deferred, source.retained_from);
        if is_last {
            self.next = end;
            self.reasons.replace(&source.reasons);
        } else {
            self.next = self.next.max(end);
            deferred.merge(&self.deferred);
        }
        deferred.cap(self.next);
        self.deferred = deferred;
        self.committed = super::offsets::imported(source, self.next);
        self.forget_settled_dead_letters();
        if is_last || !FrozenRule::CompleteCopies.is_active(level) {
            self.consumer = part.consumer.clone();
        }
        (self.delivered, self.acknowledged, self.skipped) = (source.delivered, source.acknowledged, source.skipped);
        self.time = TimeUs::new(source.time_us);
        self.has_imported_time = true;
        self.level = self.level.max(FrozenRule::ConsumerLevel.version());
        self.sessions.clear();
        self.holder = 0;
        self.standby = true;
        self.shadowed = None;
        self.imported = ImportProgress {
            digest: source.digest,
            upto,
        };
        is_last && end < source.next
    }

    /// Imports a part without its position, and makes the consumer a standby consumer. `floor` is the shard's first
    /// retained sequence.
    pub fn import_settings(&mut self, part: &CheckpointPart<'_>, floor: Sequence) {
        if part.encoded.upto == 0 {
            self.update(part.consumer.clone());
        }
        self.set_standby(true);
        for (first, run) in part.runs.iter().filter(|(_, run)| run.state != RunState::Dead) {
            let replay = |_, own: Run| {
                // The message may have become a dead letter at the origin after this state was imported.
                let was_replayed = own.state == RunState::Dead || own.attempt > run.attempt;
                Some(if was_replayed { own.revived() } else { own })
            };
            self.runs.change(*first..first + run.count, replay);
        }
        self.forget_settled_dead_letters();
        // Kafka clients skip the backlog of a partition without an offset, by default.
        if self.committed.is_none()
            && let Some(offset) = super::offsets::imported(part.encoded, floor.get())
        {
            self.next = part.encoded.next.min(floor.get());
            self.committed = Some(offset);
        }
    }

    fn forget_settled_dead_letters(&mut self) {
        if self.runs.take_dead_changed() {
            self.refresh_dead_letters();
        }
        self.reasons.retain(|sequence| self.runs.is_dead(sequence));
    }

    /// Returns whether the consumer only follows a consumer in another cluster, and serves no clients.
    pub fn is_standby(&self) -> bool {
        self.standby
    }

    /// Stops or resumes serving clients. Sessions keep their messages until the ack wait expires, because a session that
    /// outlives an aborted promotion may still send them.
    pub fn set_standby(&mut self, standby: bool) {
        if self.standby && !standby {
            self.cap_edit_positions();
        }
        self.standby = standby;
        self.shadowed = None;
        self.imported = ImportProgress::default();
    }

    /// Records that the writer epoch `mark` has begun, and so follows the consumer's start positions.
    pub fn begin_epoch(&mut self, mark: u64) {
        let record = &mut self.consumer;
        if record.starts_before_epoch == 0 {
            record.starts_before_epoch = mark;
        }
        if record.created_before_epoch == 0 && !record.created_starts.is_empty() {
            record.created_before_epoch = mark;
        }
    }
}
