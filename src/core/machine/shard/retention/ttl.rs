//! Expires messages by TTL and by age.
//!
//! A timer index orders messages by TTL deadline, and expiry commands delete the messages that are due. When the last
//! message of a subject expires, the shard can store a delete marker in its place.
//!
//! The entry that deletes the value also stores its marker, so readers see both changes together. Expiry by each
//! replica's own clock would make the replicas diverge. If readers merely skipped expired messages, those would still
//! occupy their space, their key and their subject's last sequence.

use prost::Message as _;

use super::Retention;
use super::markers::ExpiredSubjects;
use crate::machine::port::{ShardSink, ShardView, TimerKind, ViewError};
use crate::machine::shard::budget::{SubjectQuota, WorkBudget};
use crate::machine::shard::schedules::Renewals;
use crate::machine::shard::store::MessageStore;
use crate::machine::shard::store::index::Postings;
use crate::machine::shard::store::trim::{Rule, Trimmed};
use crate::machine::shard::timers::{add_runs, runs_of, split, stamp_correction};
use crate::model::{Sequence, ShardId, StoredBatch, TimeUs};
use crate::wire::internal::v1 as pb;

impl Retention {
    /// Collects the messages with a TTL from a batch that has just been stored.
    pub fn collect_ttls(&mut self, ttls: &[pb::TimeToLive], batch: &StoredBatch) {
        for ttl in ttls {
            let key = (batch.append_time, ttl.ttl_us);
            add_runs(self.pending_ttls.entry(key).or_default(), batch, &ttl.runs);
        }
    }

    /// Writes timers for the collected messages. `posting` is the first sequence of the current log entry, and is used
    /// later to find the messages' subject index entries.
    pub fn flush_ttls(&mut self, sink: &mut dyn ShardSink, shard: ShardId, posting: Sequence) {
        for ((stamped, ttl_us), ranges) in std::mem::take(&mut self.pending_ttls) {
            let Some(first) = ranges.first().map(|range| Sequence::new(range.start)) else {
                continue;
            };
            let record = pb::DueRecord {
                stamped_us: stamped.get(),
                ttl_us,
                posting: posting.get(),
                runs: runs_of(ranges),
            };
            let at = stamped.plus_us(ttl_us);
            sink.put_due(shard, TimerKind::Expiry, at, first, Some(&record.encode_to_vec()));
            self.next_ttl = Some(self.next_ttl.map_or(at, |next| next.min(at)));
        }
    }

    /// Discards collected messages that were not flushed.
    pub fn discard_pending(&mut self) {
        self.pending_ttls.clear();
    }

    pub fn has_ttl_timers(&self) -> bool {
        self.next_ttl.is_some()
    }

    /// Returns the next TTL deadline. Returns `None` if there is none, or if the stream is sealed or does not allow
    /// TTLs.
    pub fn due_by_ttl(&self) -> Option<TimeUs> {
        if self.bounds.expires_by_ttl {
            self.next_ttl
        } else {
            None
        }
    }

    /// Deletes messages whose TTL has expired, and adds their subjects to `emptied`. Returns true if more are due than
    /// one log entry may delete.
    pub fn expire_ttls(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        expire: &pb::Expire,
        work: &mut WorkBudget,
        emptied: &mut ExpiredSubjects,
    ) -> Result<bool, ViewError> {
        let now = TimeUs::new(expire.due_us);
        let Some(mut at) = self.due_by_ttl().filter(|next| *next <= now) else {
            return Ok(false);
        };
        let shard = store.shard();
        let (mut first, mut next) = (Sequence::new(0), None);
        let (mut gone, mut postings) = (Vec::new(), Postings::new());
        let mut delayed: Option<TimeUs> = None;
        while let Some((due, from, raw)) = view.due_from(shard, TimerKind::Expiry, at, first)? {
            if due > now || work.is_spent() {
                next = Some(due);
                break;
            }
            (at, first) = (due, from.plus(1));
            work.add_lookup();
            let record = pb::DueRecord::decode(&raw[..])
                .map_err(|error| ViewError(format!("shard {shard}: invalid TTL record at {due}: {error}")))?;
            sink.put_due(shard, TimerKind::Expiry, due, from, None);
            let stamped = TimeUs::new(record.stamped_us).plus_us(stamp_correction(&expire.early, record.stamped_us));
            let due = stamped.plus_us(record.ttl_us);
            if due > now {
                sink.put_due(shard, TimerKind::Expiry, due, from, Some(&raw));
                delayed = Some(delayed.map_or(due, |other| other.min(due)));
                continue;
            }
            let ranges = store.retained_of(from, &record.runs);
            let posting = Sequence::new(record.posting);
            let mut quota = SubjectQuota::new(work);
            store.each_record(view, &ranges, work, |sequence, record| {
                if quota.admits(sequence, record.subject) {
                    let of_subject = postings.entry((record.subject.to_owned(), posting)).or_default();
                    of_subject.push(sequence.get());
                    emptied.note(sequence, record);
                }
            })?;
            let Some(cut) = quota.finish(work) else {
                gone.extend(ranges);
                continue;
            };
            // The timer's remaining messages stay due, and the next log entry expires them.
            let (expired, rest) = split(&ranges, cut.get());
            gone.extend(expired);
            let rest = pb::DueRecord {
                runs: runs_of(rest),
                ..record
            };
            sink.put_due(shard, TimerKind::Expiry, at, cut, Some(&rest.encode_to_vec()));
            next = Some(at);
            break;
        }
        self.next_ttl = next.into_iter().chain(delayed).min();
        store.delete_ranges(view, sink, gone)?;
        store.drop_postings(view, sink, postings)?;
        Ok(next.is_some_and(|next| next <= now))
    }

    /// Deletes messages that exceed the age limit. If the stream uses delete markers, adds their subjects to `emptied`.
    /// Repeating schedules are added to `renewals` instead, if that is given.
    pub fn expire_aged(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        now: TimeUs,
        work: &mut WorkBudget,
        (emptied, mut renewals): (&mut ExpiredSubjects, Option<&mut Renewals>),
    ) -> Result<Trimmed, ViewError> {
        let rule = Rule::Age {
            now,
            max_age_us: self.bounds.max_age_us,
        };
        if !self.bounds.has_delete_markers && renewals.is_none() {
            return store.trim(view, sink, rule, work);
        }
        let before = store.messages();
        // Deleting messages and reading their subjects have separate work budgets, so that every log entry makes
        // progress.
        let mut removal = store.budget(work.level());
        while store.messages() > 0 && rule.wants(store) && !work.is_spent() && !removal.is_spent() {
            let mut below = store.floor();
            if !store.is_unsettled() {
                let oldest = store.batch_at(view, store.floor())?;
                below = oldest.end();
                let batch = store.floor().get()..below.get();
                let mut quota = SubjectQuota::new(work);
                store.each_record(view, std::slice::from_ref(&batch), work, |sequence, record| {
                    if !quota.admits(sequence, record.subject) {
                        return;
                    }
                    let is_renewed =
                        (renewals.as_mut()).is_some_and(|all| all.note(sequence, record, oldest.append_time));
                    if self.bounds.has_delete_markers && !is_renewed {
                        emptied.note(sequence, record);
                    }
                })?;
                below = quota.finish(work).unwrap_or(below);
            }
            store.trim(view, sink, Rule::Below(below), &mut removal)?;
        }
        Ok(Trimmed {
            messages: before - store.messages(),
            more: store.messages() > 0 && rule.wants(store),
        })
    }
}
