//! Decides which messages to delete because of a size limit, their age or their TTL, or because no consumer needs them.
//!
//! In this module, `epoch_start` is the first sequence of the current writer epoch. The shard inherited all earlier
//! messages from another writer.

mod cleanup;
mod compaction;
mod history;
mod keys;
pub(super) mod markers;
mod ttl;

use std::collections::BTreeMap;

use std::ops::Range;

use super::budget::WorkBudget;
use super::store::MessageStore;
use super::store::limits::{SizeLimits, Surplus};
use super::store::trim::{Rule, Trimmed};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::limits::MESSAGE_BYTES_MAX;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{DiscardPolicy, Limits, RetentionPolicy};

/// The effective limits and retention settings, derived from the shard's config.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub max_age_us: Option<u64>,
    pub max_bytes: Option<u64>,
    pub max_messages: Option<u64>,
    pub message_bytes_max: u64,
    pub discard_new: bool,
    policy: RetentionPolicy,
    max_per_subject: usize,
    discard_new_per_subject: bool,
    may_delete: bool,
    awaits_consumers: bool,
    expires_by_ttl: bool,
    has_delete_markers: bool,
    compact_after_us: Option<u64>,
    tombstone_ttl_us: Option<u64>,
}

impl Bounds {
    fn of(config: &pb::ShardConfig) -> Self {
        // A mirror deletes only what its origin has deleted, and a sealed stream deletes nothing.
        let may_delete = !config.follows && !config.sealed;
        let limits = if may_delete {
            config.limits.unwrap_or_default()
        } else {
            Limits::default()
        };
        let max_bytes = limits.max_bytes.unwrap_or(u64::MAX);
        let message_bytes = limits.max_message_bytes.map_or(u64::MAX, u64::from);
        Self {
            max_age_us: limits.max_age_us,
            max_bytes: limits.max_bytes,
            max_messages: limits.max_messages,
            // A message larger than `max_bytes` is rejected too. It would otherwise be acknowledged and then
            // immediately deleted.
            message_bytes_max: (MESSAGE_BYTES_MAX as u64).min(message_bytes).min(max_bytes),
            discard_new: limits.discard == DiscardPolicy::New as i32,
            policy: config.retention(),
            max_per_subject: config.max_per_subject as usize,
            discard_new_per_subject: config.discard_new_per_subject,
            may_delete,
            awaits_consumers: config.awaits_consumers,
            expires_by_ttl: config.allow_ttl && !config.sealed,
            has_delete_markers: config.delete_marker_ttl_us != 0,
            compact_after_us: if may_delete { config.compact_after_us } else { None },
            tombstone_ttl_us: config.tombstone_ttl_us,
        }
    }
}

/// The retention state of a shard. The TTL timers themselves are in storage.
#[derive(Debug)]
pub(super) struct Retention {
    bounds: Bounds,
    /// Sequences that remain to be scanned for messages that no consumer needs.
    unchecked: Range<u64>,
    /// See [`Self::suspend_limits`].
    limits_suspended: bool,
    /// How far the shard may exceed its size limits after a promotion.
    surplus: Surplus,
    /// The highest sequence of an expired delete marker, or 0 if there is none.
    expired_marker: u64,
    /// The earliest TTL deadline. Its messages may already have been deleted for another reason.
    next_ttl: Option<TimeUs>,
    /// The cursors of the [`compaction`] scans.
    cursors: [Option<pb::CompactionCursor>; 2],
    /// The messages with a TTL that the current log entry has stored, as ascending sequence ranges. They are grouped by
    /// append time and TTL.
    pending_ttls: BTreeMap<(TimeUs, u64), Vec<Range<u64>>>,
}

impl Retention {
    pub fn load(config: &pb::ShardConfig, record: &pb::ShardRecord) -> Self {
        Self {
            bounds: Bounds::of(config),
            unchecked: record.unchecked_from..record.unchecked_upto,
            limits_suspended: record.limits_suspended,
            surplus: Surplus {
                messages: record.surplus_messages,
                bytes: record.surplus_bytes,
            },
            expired_marker: record.expired_marker,
            next_ttl: record.next_due_us.map(TimeUs::new),
            cursors: [record.compaction, record.tombstones],
            pending_ttls: BTreeMap::new(),
        }
    }

    pub fn save(&self, record: &mut pb::ShardRecord) {
        record.unchecked_from = self.unchecked.start;
        record.unchecked_upto = self.unchecked.end;
        record.limits_suspended = self.limits_suspended;
        record.surplus_messages = self.surplus.messages;
        record.surplus_bytes = self.surplus.bytes;
        record.expired_marker = self.expired_marker;
        [record.compaction, record.tombstones] = self.cursors;
        record.next_due_us = self.next_ttl.map(TimeUs::get);
    }

    /// Applies new settings. A lowered size limit applies in full, without its surplus.
    pub fn configure(&mut self, old: &pb::ShardConfig, new: &pb::ShardConfig, level: u32) {
        self.update_bounds(new);
        if old.key_prefix.is_none() && new.key_prefix.is_some() {
            // The index of keys must cover the messages that compaction has already passed.
            self.cursors = [None; 2];
        }
        if !FrozenRule::CompleteCopies.is_active(level) && new.limits != old.limits {
            self.surplus = Surplus::default();
        }
        let (old, new) = (old.limits.unwrap_or_default(), new.limits.unwrap_or_default());
        let is_lowered = |old: Option<u64>, new: Option<u64>| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
        if is_lowered(old.max_messages, new.max_messages) {
            self.surplus.messages = 0;
        }
        if is_lowered(old.max_bytes, new.max_bytes) {
            self.surplus.bytes = 0;
        }
    }

    pub fn update_bounds(&mut self, config: &pb::ShardConfig) {
        self.bounds = Bounds::of(config);
    }

    pub fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    fn size_limits(&self, epoch_start: Sequence) -> SizeLimits {
        let enforced = |max: Option<u64>| {
            if self.bounds.discard_new {
                u64::MAX
            } else {
                max.unwrap_or(u64::MAX)
            }
        };
        SizeLimits {
            max_messages: enforced(self.bounds.max_messages),
            max_bytes: enforced(self.bounds.max_bytes),
            surplus: self.surplus,
            epoch_start,
        }
    }

    /// Deletes the oldest messages until the shard meets its size limits, as far as the budget allows.
    pub fn enforce_limits(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        epoch_start: Sequence,
        work: &mut WorkBudget,
    ) -> Result<Trimmed, ViewError> {
        if self.limits_suspended || self.is_scanning_inherited(epoch_start, work.level()) {
            return Ok(Trimmed::default());
        }
        store.trim(view, sink, Rule::Limits(self.size_limits(epoch_start)), work)
    }

    /// Lets a promoted shard keep the amount by which it currently exceeds its size limits.
    pub fn inherit_surplus(&mut self, store: &MessageStore, epoch_start: Sequence) {
        self.surplus = self.size_limits(epoch_start).over_limits(store);
    }

    /// Reduces the surplus to the part that the shard still holds.
    pub fn shrink_surplus(&mut self, store: &MessageStore, epoch_start: Sequence) {
        self.surplus = self.size_limits(epoch_start).remaining_surplus(store);
    }

    /// Returns whether an expiry command has work to do regardless of the time: enforcing size limits, trimming fully
    /// deleted batches, or continuing a scan for unneeded or excess messages.
    pub fn has_pending_work(&self, store: &MessageStore, epoch_start: Sequence) -> bool {
        let can_make_space = if self.is_cleaning_up() {
            !self.postpones_scan()
        } else {
            !self.limits_suspended && Rule::Limits(self.size_limits(epoch_start)).wants(store)
        };
        can_make_space || store.is_unsettled() || self.is_trimming_history(store)
    }
}
