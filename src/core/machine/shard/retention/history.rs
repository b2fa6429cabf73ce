//! Deletes the messages that exceed a lowered `max_per_subject`. In a large shard, this takes several log entries.
//!
//! Until then, a subject can have any number of *excess* messages before its newest `max_per_subject`.
//!
//! TTLs do not expire during the scan, because that could reveal an older value. A mirror postpones the scan until its
//! promotion. A restored shard always scans, because the backup may have been taken during a scan.

use std::collections::HashMap;

use super::Retention;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::store::MessageStore;
use crate::machine::shard::timers::push_sequence;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::spec::is_history_lowered;

/// Reading this many messages of one subject from the index is charged like the lookup of another subject.
const MESSAGES_PER_LOOKUP: usize = 4;

impl Retention {
    /// Records which messages new settings may turn into excess messages.
    pub fn configure_history(
        &self,
        store: &mut MessageStore,
        old: &pb::ShardConfig,
        new: &pb::ShardConfig,
        level: u32,
    ) {
        // The origin of a mirror, or of a backup, may not have finished its own scan. A restore has no writer epoch.
        let is_unfinished = new.epoch_mark == 0;
        // A forced promotion can precede the deletion of replaced values, which would reappear when the current ones
        // expire. With a longer history, the shard cannot tell which messages the origin has deleted.
        let is_forced = new.awaits_consumers;
        let has_replaced = FrozenRule::CompleteCopies.is_active(level) && is_forced && new.max_per_subject == 1;
        // Messages can overtake an edit that raises the limit. If a full subject rejects new messages, none has replaced another.
        let rejects = FrozenRule::CompleteCopies.is_active(level) && new.discard_new_per_subject;
        let may_have_excess = store.has_excess() || ((is_unfinished || has_replaced) && !rejects);
        let inherits_scan = old.follows && !new.follows && may_have_excess;
        if self.bounds.max_per_subject == 0 {
            store.excess = 0..0;
        } else if inherits_scan || is_history_lowered(old.max_per_subject, new.max_per_subject) {
            store.excess = store.floor().get()..store.tail().get();
        }
    }

    /// Returns whether the shard is deleting excess messages.
    pub fn is_trimming_history(&self, store: &MessageStore) -> bool {
        self.bounds.may_delete && store.has_excess()
    }

    /// Deletes the oldest excess messages. This has its own work budget, so that a long scan does not delay size limits.
    /// Schedules wait only for the scan that follows a promotion.
    pub fn trim_history(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        level: u32,
    ) -> Result<(), ViewError> {
        if !self.is_trimming_history(store) {
            return Ok(());
        }
        let (max, mut work) = (self.bounds.max_per_subject, store.budget(level));
        let mut at = Sequence::new(store.excess.start).max(store.floor());
        let end = Sequence::new(store.excess.end);
        let mut oldest_kept: HashMap<String, Sequence> = HashMap::new();
        let mut gone = Vec::new();
        while at < end && store.messages() > 0 && !work.is_spent() {
            let batch = store.batch_at(view, at)?;
            work.add(&batch);
            let mut messages = Vec::new();
            store.retained(view, &batch, at, end, |sequence, _, subject| {
                messages.push((sequence, subject.to_owned()));
            })?;
            at = batch.end();
            for (sequence, subject) in messages {
                let oldest = match oldest_kept.get(&subject).copied() {
                    Some(oldest) => oldest,
                    None if work.subjects_left() == 0 => {
                        at = sequence;
                        break;
                    }
                    None => {
                        let newest = store.newest_of_subject(view, &subject, max)?;
                        work.add_subjects(1 + newest.len() / MESSAGES_PER_LOOKUP);
                        let oldest = newest.get(max - 1).map_or(Sequence::FIRST, |kept| kept.sequence);
                        oldest_kept.insert(subject, oldest);
                        oldest
                    }
                };
                if sequence < oldest {
                    push_sequence(&mut gone, sequence.get());
                }
            }
        }
        let is_done = at >= end || store.messages() == 0;
        store.excess = if is_done { 0..0 } else { at.get()..end.get() };
        store.delete_ranges(view, sink, gone)
    }
}
