//! Delayed compaction: two scans follow the tail of the shard.
//!
//! The first deletes the predecessors of each message that it passes, so a subject or a key has at most one message behind it.
//! The second deletes delete markers. It never overtakes the first, because the value before a marker would reappear.
//! It also spares the shard's last message, because Kafka clients wait for the last offset.
//! If the first scan is late, for example because compaction was enabled later, the markers get their whole TTL from then on.
//! A mirror runs neither, and starts at its oldest message after a promotion.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Retention;
use super::keys::KeyIndex;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::budget::SubjectQuota;
use crate::machine::shard::lookup::cache::MessageLocation;
use crate::machine::shard::store::{MessageStore, single};
use crate::model::instruction::is_removal;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::kafka::identity;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Predecessors,
    Markers,
}

const TARGETS: [Target; 2] = [Target::Predecessors, Target::Markers];
/// A scan is late if it trails by this time, and by a tenth of the markers' TTL.
const LATE_MIN_US: u64 = 5_000_000;

/// A scan that has not reached its `end`.
struct Scan {
    cursor: pb::CompactionCursor,
    end: u64,
    delay_us: u64,
    /// Earlier messages count as appended at this time.
    held_us: u64,
}

impl Scan {
    fn next_time(&self) -> TimeUs {
        TimeUs::new(self.cursor.time_us.max(self.held_us))
    }

    fn is_due(&self, now: TimeUs) -> bool {
        self.cursor.next < self.end && self.next_time().get().saturating_add(self.delay_us) <= now.get()
    }
}

impl Retention {
    fn scan(&self, store: &MessageStore, target: Target, level: u32) -> Option<Scan> {
        let delay_us = self.bounds.compact_after_us?;
        let spared = u64::from(FrozenRule::LastMarker.is_active(level));
        let markers_end = store.tail().get().saturating_sub(spared);
        let (end, delay_us, held_us) = match target {
            Target::Predecessors => (store.tail().get(), delay_us, 0),
            Target::Markers => {
                let first = self.cursors[Target::Predecessors as usize]?;
                let marker_delay_us = delay_us.saturating_add(self.bounds.tombstone_ttl_us?);
                (
                    first.next.min(markers_end),
                    marker_delay_us,
                    first.late_us.saturating_sub(delay_us),
                )
            }
        };
        let mut cursor = self.cursors[target as usize].unwrap_or_default();
        cursor.next = cursor.next.max(store.floor().get());
        (cursor.next < end && store.messages() > 0).then_some(Scan {
            cursor,
            end,
            delay_us,
            held_us,
        })
    }

    /// Returns the earliest append time and the delay of each scan that has messages left.
    pub fn pending_compactions(&self, store: &MessageStore) -> impl Iterator<Item = (TimeUs, u64)> {
        // The level is known only while an entry is applied. At an earlier one, the last marker needs no deadline either.
        let level = FrozenRule::LastMarker.version();
        let scans = TARGETS
            .into_iter()
            .filter_map(move |target| self.scan(store, target, level));
        scans.map(|scan| (scan.next_time(), scan.delay_us))
    }

    /// Makes the scan for delete markers visit the messages from `first` on again.
    pub fn rescan_markers(&mut self, first: Sequence) {
        if let Some(cursor) = &mut self.cursors[Target::Markers as usize]
            && first.get() < cursor.next
        {
            (cursor.next, cursor.time_us) = (first.get(), 0);
        }
    }

    /// Returns whether a scan's next message has long been due.
    fn is_late(&self, view: &dyn ShardView, store: &MessageStore, scan: &Scan, now: TimeUs) -> Result<bool, ViewError> {
        let slack_us = LATE_MIN_US.max(self.bounds.tombstone_ttl_us.unwrap_or(0) / 10);
        let latest_us = now.get().saturating_sub(scan.delay_us).saturating_sub(slack_us);
        if !FrozenRule::LastMarker.is_active(store.level()) || scan.cursor.time_us >= latest_us {
            return Ok(false);
        }
        let next = store.batch_at(view, Sequence::new(scan.cursor.next))?;
        Ok(next.append_time.get() < latest_us)
    }

    /// Advances the scans, each with its own work budget. Returns whether more messages may be due.
    pub fn compact(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        config: &pb::ShardConfig,
        now: TimeUs,
    ) -> Result<bool, ViewError> {
        let mut more = false;
        for target in TARGETS {
            let Some(mut scan) = self.scan(store, target, store.level()) else {
                continue;
            };
            let start = scan.cursor.next;
            if target == Target::Predecessors && self.is_late(view, store, &scan, now)? {
                scan.cursor.late_us = now.get();
            }
            let key_prefix = config.key_prefix.as_deref();
            let passed = advance(view, store, &mut scan, (target, key_prefix), now)?;
            if target == Target::Markers {
                let markers = passed.values().flatten();
                markers.for_each(|marker| self.follow_expired_marker(marker.sequence.get()));
            }
            let mut gone = Gone::default();
            for (identity, messages) in &passed {
                match key_prefix {
                    Some(prefix) => {
                        KeyIndex::new(store, prefix, identity).pass(view, sink, target, messages, &mut gone)?
                    }
                    None => pass_subject(view, sink, store, (identity, messages), (target, start), &mut gone)?,
                }
            }
            store.delete_replaced(view, sink, gone.ranges, gone.located)?;
            self.cursors[target as usize] = Some(scan.cursor);
            more |= scan.is_due(now);
        }
        Ok(more)
    }
}

/// The messages that one step of a scan deletes.
#[derive(Default)]
pub(super) struct Gone {
    ranges: Vec<Range<u64>>,
    located: Vec<MessageLocation>,
}

impl Gone {
    pub fn push(&mut self, sequence: Sequence, location: Option<MessageLocation>) {
        self.ranges.push(single(sequence));
        self.located.extend(location);
    }
}

/// Selects the messages of a subject that the passed `messages` make obsolete. The step began at the sequence `start`.
fn pass_subject(
    view: &dyn ShardView,
    sink: &mut dyn ShardSink,
    store: &MessageStore,
    (subject, messages): (&str, &[MessageLocation]),
    (target, start): (Target, u64),
    gone: &mut Gone,
) -> Result<(), ViewError> {
    let Some(newest) = messages.last() else { return Ok(()) };
    let end = match target {
        Target::Predecessors => newest.sequence,
        Target::Markers => newest.sequence.plus(1),
    };
    store.walk_before(view, subject, end, |message| {
        gone.push(message.sequence, message.located);
        if message.is_last {
            sink.drop_posting(store.shard(), subject, message.posting);
        }
        target == Target::Predecessors && message.sequence.get() >= start
    })
}

/// Moves a scan past the messages that are due, and returns the relevant ones of each subject in ascending order. With a
/// `key_prefix`, it groups them by their [`identity`] instead.
fn advance(
    view: &dyn ShardView,
    store: &MessageStore,
    scan: &mut Scan,
    (target, key_prefix): (Target, Option<&str>),
    now: TimeUs,
) -> Result<BTreeMap<String, Vec<MessageLocation>>, ViewError> {
    let mut passed = BTreeMap::<String, Vec<_>>::new();
    let mut work = store.budget(store.level());
    while scan.is_due(now) && !work.is_spent() {
        let batch = store.batch_at(view, Sequence::new(scan.cursor.next))?;
        scan.cursor.time_us = batch.append_time.get();
        if !scan.is_due(now) {
            break;
        }
        let range = scan.cursor.next..batch.end().get().min(scan.end);
        let mut quota = SubjectQuota::new(&work);
        store.each_record(view, std::slice::from_ref(&range), &mut work, |sequence, record| {
            let is_marker = || match key_prefix {
                Some(_) => record.is_tombstone(),
                None => is_removal(record.headers),
            };
            let name = match key_prefix {
                _ if target == Target::Markers && !is_marker() => None,
                Some(prefix) => identity(prefix, record),
                None => Some(record.subject.to_owned()),
            };
            if let Some(name) = name.filter(|name| quota.admits(sequence, name)) {
                passed.entry(name).or_default().push(MessageLocation {
                    sequence,
                    size: record.size,
                    stored: batch.stored_count() as u32,
                    batch: batch.base,
                    posting: batch.base,
                });
            }
        })?;
        scan.cursor.next = quota.finish(&mut work).map_or(range.end, Sequence::get);
    }
    Ok(passed)
}
