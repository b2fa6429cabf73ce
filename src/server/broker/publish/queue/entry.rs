//! Combines queued batches into a log entry, within the limits on size and work.

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::{InFlight, Item, ShardQueue};
use crate::base::RetryClass;
use crate::error::PublishError;
use crate::model::batch::BatchHeader;
use crate::model::limits::{ENTRY_ITEMS_MAX, ENTRY_WORK_MAX, IN_FLIGHT_WORK_MAX};
use crate::model::{GroupId, ShardId};
use crate::publish::forward::EntryOutcome;
use crate::publish::ingest::work;
use crate::raft::{InFlightGuard, ShardHandle};
use crate::router::Route;
use crate::wire::internal as pb;

/// Batches are added to a log entry until it reaches this size. A single batch may be larger.
const ENTRY_BYTES: usize = 1 << 20;
/// Maximum total size of a log entry's batches after decompression. Applying the entry decompresses every batch.
const ENTRY_BODY_BYTES: usize = 16 << 20;
/// A batch with rollups counts as at least this many decompressed bytes, because applying it must look up the messages
/// that it replaces.
const ROLLUP_BODY_BYTES: usize = ENTRY_BODY_BYTES / 16;
/// Maximum number of entries per shard that are proposed or forwarded but not yet applied.
const ENTRIES_IN_FLIGHT: usize = 3;
/// The limit on the work of an entry, and on the work in flight, while a shard has active neighbours. One batch may exceed it.
const SHARED_WORK_MAX: u32 = 5_000;

/// The batches that a shard contributes to a round.
pub(in crate::publish) struct Entry {
    pub shard: ShardId,
    pub items: Vec<pb::PublishItem>,
    /// See [`pb::RelayPublish::within_us`]. Empty if no batch has a deadline.
    pub within_us: Vec<u64>,
    pub work: u64,
    /// The shard, if this node leads it.
    pub local: Option<Arc<ShardHandle>>,
    pub ticket: Ticket,
}

/// Reports the progress of an entry to its queue, which releases no further entry until it is sent or has failed.
pub(in crate::publish) struct Ticket {
    queue: Arc<Mutex<ShardQueue>>,
    number: u64,
}

impl Ticket {
    pub fn sent(&self, guard: Option<InFlightGuard>) {
        self.update(true, |entry| entry.guard = guard);
    }

    pub fn failed_to_send(self, error: PublishError) {
        self.update(true, |entry| entry.fail(error));
    }

    pub fn complete(self, outcome: EntryOutcome) {
        self.update(false, |entry| entry.outcome = Some(outcome));
    }

    fn update(&self, ends_turn: bool, change: impl FnOnce(&mut InFlight)) {
        let mut queue = self.queue.lock();
        queue.scheduled_in.take_if(|_| ends_turn);
        // An entry that has timed out is no longer listed.
        if let Some(entry) = queue.in_flight.iter_mut().find(|entry| entry.number == self.number) {
            change(entry);
        }
        queue.advance();
    }
}

impl InFlight {
    fn fail(&mut self, error: PublishError) {
        self.was_sent = error.retry_class() == RetryClass::MayHaveHappened;
        self.outcome = Some(EntryOutcome::All(error));
    }
}

impl ShardQueue {
    /// Takes the next entry for a round of `group`, if there is one that can be sent along `route`.
    pub fn take_entry(&mut self, group: GroupId, route: &Route, has_neighbours: bool) -> Option<Entry> {
        self.has_neighbours = has_neighbours;
        // An earlier entry may have failed since the queue joined the round.
        let entry = if self.resume.is_none() {
            self.begin_entry(group, route)
        } else {
            None
        };
        if entry.is_none() {
            self.scheduled_in = None;
            self.advance();
        }
        entry
    }

    fn begin_entry(&mut self, group: GroupId, route: &Route) -> Option<Entry> {
        let (queue, mut batches) = (self.this.upgrade()?, self.build_entry());
        if !matches!(route, Route::Local(_)) && batches.iter().any(|batch| batch.relayed) {
            batches = self.reject_forwarded(batches);
        }
        let (first, router) = (batches.first_mut()?, &self.rounds.router);
        let (to, local, error) = match route {
            Route::Remote(node) => (Some(*node), None, None),
            // Do not propose without a quorum. A batch that was never proposed is certainly not stored, and can be
            // retried if the quorum recovers.
            Route::Local(_) if router.without_quorum(group).is_none() => {
                let local = router.groups.directory().get(self.shard);
                let outage = local.as_ref().and_then(|shard| self.standby_outage(shard));
                (None, local, outage)
            }
            Route::Local(_) | Route::NoLeader => (None, None, Some(self.no_leader())),
        };
        if error.is_none() {
            first.content.closed.append(&mut self.closed);
        }
        self.entries += 1;
        let number = self.entries;
        self.in_flight.push_back(InFlight {
            number,
            group,
            to,
            outcome: None,
            was_sent: true,
            since: Instant::now(),
            batches,
            guard: None,
        });
        let entry = self.in_flight.back_mut()?;
        if let Some(error) = error {
            entry.fail(error);
            return None;
        }
        let has_deadline = entry.batches.iter().any(|batch| batch.deadline.is_some());
        // A standalone node never resends a batch, so it does not keep the bytes.
        let item_of = |batch: &mut Item| {
            if router.is_standalone() {
                std::mem::take(&mut batch.content)
            } else {
                batch.content.clone()
            }
        };
        Some(Entry {
            shard: self.shard,
            within_us: entry
                .batches
                .iter()
                .filter(|_| has_deadline)
                .map(Item::within_us)
                .collect(),
            work: entry.batches.iter().map(bundle_work).sum(),
            items: entry.batches.iter_mut().map(item_of).collect(),
            local,
            ticket: Ticket { queue, number },
        })
    }

    /// Returns `true` if no further log entry may be sent until an in-flight entry completes.
    pub(super) fn is_pipeline_full(&self) -> bool {
        let batches = self.in_flight.iter().flat_map(|entry| &entry.batches);
        let work: u64 = batches.map(|waiting| u64::from(waiting.work)).sum();
        self.in_flight.len() >= ENTRIES_IN_FLIGHT || work >= u64::from(self.work_max(IN_FLIGHT_WORK_MAX))
    }

    /// Lowers a limit on work while other shards of the group would wait for that work.
    fn work_max(&self, usual: u32) -> u32 {
        if self.has_neighbours { SHARED_WORK_MAX } else { usual }
    }

    /// Collects the batches for the next entry.
    fn build_entry(&mut self) -> Vec<Item> {
        let (mut bytes, mut body_bytes, mut entry_work) = (0, 0, 0u32);
        let stream = self.rounds.router.view.stream_of(self.shard);
        let mut batches = Vec::with_capacity(self.waiting.len());
        let resumed = self.rounds.clock.last_pause();
        let mut next = self.waiting.pop_front();
        while let Some(mut waiting) = next {
            if waiting.is_abandoned() {
                drop(waiting);
            } else if resumed.is_some_and(|at| at > waiting.submitted)
                || waiting.deadline.is_some_and(|until| until <= std::time::Instant::now())
            {
                // The process was paused, or the deadline has passed. The client may have resent the batch to another
                // node, and its message IDs may have left the deduplication window.
                let (group, waited) = (self.group(), waiting.submitted.elapsed());
                self.complete(waiting, Err(PublishError::NoLeader { group, waited }));
            } else if self.is_blocked(&waiting) {
                self.reject_blocked(waiting);
            } else {
                bytes += waiting.content.encoded_len();
                body_bytes += body_of(&waiting.content);
                let item_work = stream
                    .as_ref()
                    .map(|stream| work::of_item(&stream.spec, &waiting.content));
                waiting.work = item_work.unwrap_or(waiting.content.work);
                entry_work = entry_work.saturating_add(waiting.work);
                batches.push(self.begin_attempt(waiting));
            }
            let has_room = bytes < ENTRY_BYTES
                && body_bytes < ENTRY_BODY_BYTES
                && entry_work < self.work_max(ENTRY_WORK_MAX)
                && batches.len() < ENTRY_ITEMS_MAX;
            next = if has_room { self.waiting.pop_front() } else { None };
        }
        batches
    }
}

/// Returns the size that a batch counts towards `ENTRY_BODY_BYTES`.
fn body_of(item: &pb::PublishItem) -> usize {
    // An empty batch only consumes a producer sequence. All other batches have been validated.
    let body = BatchHeader::peek(&item.batch).map_or(0, |header| header.body_bytes as usize);
    let replaces = |asked: &pb::Instructions| !asked.replace_subject.is_empty() || !asked.replace_all.is_empty();
    if item.instructions.as_ref().is_some_and(replaces) {
        body.max(ROLLUP_BODY_BYTES)
    } else {
        body
    }
}

/// Returns the work that a batch adds to an entry that several shards share. The decompressed size is included, so that
/// such an entry also stays within `ENTRY_BODY_BYTES`.
fn bundle_work(waiting: &Item) -> u64 {
    u64::from(waiting.work) + body_of(&waiting.content) as u64 * u64::from(ENTRY_WORK_MAX) / ENTRY_BODY_BYTES as u64
}
