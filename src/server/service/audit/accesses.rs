//! Counts sign-ins and other allowed accesses that must not wait for the catalog, and writes them once a minute.

use std::collections::BTreeMap;

use prost::Message as _;

use super::counts::{POLL_INTERVAL, WRITE_INTERVAL, remainder};
use super::event::{Event, Kind};
use super::{AuditLog, Retries, store};
use crate::RequestContext;
use crate::machine::meta::bounded_event;
use crate::wire::internal as pb;

/// Maximum number of distinct accesses between two writes. One further event has the total of the rest.
const ROWS_MAX: usize = 10_000;
/// Maximum number of events in one append.
const BATCH_EVENTS_MAX: usize = 256;
/// Maximum number of shards whose range an event lists.
const SHARDS_LISTED_MAX: usize = 100;

/// The first and the last sequence that was read in each shard.
#[derive(Default)]
struct Ranges {
    by_shard: BTreeMap<u32, (u64, u64)>,
    has_other_shards: bool,
}

impl Ranges {
    fn add(&mut self, shard: u32, sequence: u64) {
        if self.by_shard.len() >= SHARDS_LISTED_MAX && !self.by_shard.contains_key(&shard) {
            self.has_other_shards = true;
            return;
        }
        let (first, last) = self.by_shard.entry(shard).or_insert((sequence, sequence));
        (*first, *last) = (sequence.min(*first), sequence.max(*last));
    }

    fn describe(&self) -> String {
        if self.by_shard.is_empty() {
            return String::new();
        }
        let ranges = self.by_shard.iter();
        let ranges = Vec::from_iter(ranges.map(|(shard, (first, last))| format!("{shard}:{first}-{last}")));
        let rest = if self.has_other_shards {
            ", and other shards"
        } else {
            ""
        };
        format!("messages within {}{rest}", ranges.join(", "))
    }
}

/// The accesses since the last write.
#[derive(Default)]
pub(super) struct Accesses {
    /// Each access with its count, its latest time and the messages that it has read, by its encoding.
    rows: BTreeMap<Vec<u8>, (pb::AuditEvent, u64, u64, Ranges)>,
    unlisted: u64,
}

impl Accesses {
    fn add(&mut self, access: pb::AuditEvent, read: &[(u32, u64)], now_us: u64) {
        let key = access.encode_to_vec();
        if self.rows.len() >= ROWS_MAX && !self.rows.contains_key(&key) {
            self.unlisted += 1;
            return;
        }
        let (_, count, last_us, ranges) = self.rows.entry(key).or_insert((access, 0, 0, Ranges::default()));
        for (shard, sequence) in read {
            ranges.add(*shard, *sequence);
        }
        *count += 1;
        *last_us = now_us;
    }

    fn into_events(self, now_us: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for (access, count, last_us, ranges) in self.rows.into_values() {
            let mut event = Event::new(Kind::Access, last_us, &access.action, "ok");
            event.set_actor(access.actor.unwrap_or_default());
            event.target = access.target;
            event.detail = ranges.describe();
            event.count = Some(count);
            events.push(event);
        }
        events.extend(remainder(
            Event::new(Kind::Access, now_us, "other", "ok"),
            self.unlisted,
        ));
        events
    }
}

impl AuditLog {
    /// Counts an access that was allowed. Does nothing in a cluster that has always been open.
    pub fn count(&self, context: &RequestContext, action: &'static str, target: &str) {
        self.count_read(context, action, target, &[]);
    }

    /// Like [`count`](Self::count), for the messages at these shards and sequences. Repeated reads widen one event's range.
    pub fn count_read(&self, context: &RequestContext, action: &'static str, target: &str, read: &[(u32, u64)]) {
        if !self.control.view().access().is_audited() {
            return;
        }
        let access = bounded_event(&pb::AuditEvent {
            actor: context.actor(),
            action: action.to_owned(),
            target: target.to_owned(),
            ..pb::AuditEvent::default()
        });
        self.accesses.lock().add(access, read, self.broker.clock().now_us());
    }

    /// Counts a connection that has authenticated. A client without a credential has not signed in.
    pub fn count_sign_in(&self, context: &RequestContext, action: &'static str) {
        if !context.is_anonymous() {
            self.count(context, action, "");
        }
    }

    /// Writes the counts whenever there are any, but at most once per `WRITE_INTERVAL`.
    pub(super) async fn write_accesses(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let accesses = std::mem::take(&mut *self.accesses.lock());
            let events = self.identify(accesses.into_events(self.broker.clock().now_us()));
            if events.is_empty() {
                continue;
            }
            let mut retries = Retries::new("cannot write sign-ins to the audit stream");
            for batch in events.chunks(BATCH_EVENTS_MAX) {
                while let Err(error) = store::append(&self.broker, batch, None).await {
                    retries.wait_after(&error).await;
                }
            }
            tokio::time::sleep(WRITE_INTERVAL - POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_reads_share_one_event_with_a_bounded_detail() {
        let event_of = |pages: &[&[(u32, u64)]]| {
            let mut accesses = Accesses::default();
            for page in pages {
                accesses.add(pb::AuditEvent::default(), page, 1);
            }
            accesses.into_events(2).remove(0)
        };
        let event = event_of(&[&[(0, 9), (0, 8), (2, 5)], &[], &[(0, 3)]]);
        assert_eq!(event.count, Some(3));
        assert_eq!(event.detail, "messages within 0:3-9, 2:5-5");
        let everywhere = Vec::from_iter((0..1_000).map(|shard| (shard, 1)));
        assert!(event_of(&[&everywhere]).detail.ends_with(", 99:1-1, and other shards"));
    }

    #[test]
    fn accesses_are_bounded_and_keep_the_total() {
        let mut accesses = Accesses::default();
        for n in (0..ROWS_MAX + 3).chain([0]) {
            let actor = pb::Actor {
                user: format!("user-{n}"),
                ..pb::Actor::default()
            };
            let access = pb::AuditEvent {
                actor: Some(actor),
                ..pb::AuditEvent::default()
            };
            accesses.add(access, &[], 1);
        }
        let events = accesses.into_events(2);
        let count_of = |user: &str| events.iter().find(|event| event.user == user)?.count;
        assert_eq!(events.len(), ROWS_MAX + 1);
        assert_eq!(["user-0", "user-1", ""].map(count_of), [Some(2), Some(1), Some(3)]);
    }
}
