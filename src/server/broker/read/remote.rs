//! Reads a shard from a replica on another node. While the shard has readers, this node long-polls its *positions*: the
//! tail, the first retained sequence and related counters. Batches are fetched on demand.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::lookup::ensure_open;
use super::reader::Prefetched;
use crate::error::ReadError;
use crate::machine::Epochs;
use crate::model::batch::BatchHeader;
use crate::model::subject::FilterSet;
use crate::model::{GroupId, NodeId, ProducerNumber, Sequence, ShardId, StoredBatch, Term, TimeUs, micros};
use crate::raft::transport::PeerMethod;
use crate::raft::{Freshness, Positions};
use crate::relay::codec::{positions_from_pb, positions_to_pb};
use crate::router::{READ_RETRY_DELAY, READ_TIMEOUT, Reply, Router, Target};
use crate::wire::internal as pb;

/// Wait time of the first long poll. Each further poll waits four times as long.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Maximum wait time of a long poll.
pub(crate) const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Time after which a poll without a response is aborted.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that a read with local consistency spends looking for a reachable replica.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after a failed poll.
const POLL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Batches fetched from another node.
pub(crate) struct Fetched {
    /// The batches. A range without a match is represented by one batch without records.
    pub(super) batches: Vec<Prefetched>,
    /// The ranges without a match may include deleted messages.
    pub skipped_deleted: bool,
    pub as_of: DeletionVersion,
    /// The shard's writer epochs, which record the cluster that wrote each range of sequences. The second value is the
    /// sequence up to which the epochs are known (exclusive).
    pub epochs: (Epochs, Sequence),
}

/// The number of messages that had been removed from the shard when batches were fetched. If the number has grown
/// since, the batches may contain deleted messages. `None` before the first fetch.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeletionVersion(Option<u64>);

/// A shard that is read from another node.
pub struct RemoteShard {
    pub shard: ShardId,
    /// The group to use if the shard is not in this node's view of the catalog.
    fallback_group: GroupId,
    router: Arc<Router>,
    positions: watch::Sender<Positions>,
    /// Raft group and read index of the last read barrier. A replica must apply this index before it responds.
    applied: Mutex<(GroupId, u64)>,
    /// The freshness (how up to date it is) that the last responding replica reported, and the time of the report.
    fresh: Mutex<Option<(pb::RelayFreshness, Instant)>>,
    /// The shard's writer epochs, and the sequence up to which they are known (exclusive).
    epochs: Mutex<(Epochs, u64)>,
    /// This stream's position in each of its source streams at the last fetch, and an exclusive upper bound on the
    /// sequences of the messages copied by then.
    source_progress: Mutex<(Arc<[pb::SourceStamp]>, Sequence)>,
    /// Time of the last long-poll response. The polled replica responds as soon as messages are deleted.
    deletions_reported: Mutex<Option<Instant>>,
    /// Highest sequence of an expired delete marker reported by any fetch.
    expired_marker: AtomicU64,
}

/// Returns `true` if the shard state `at` is newer than `known`. A lagging replica may report an older state.
pub(crate) fn has_advanced(at: &Positions, known: &Positions) -> bool {
    // 0 means that the value is unknown.
    let is_more_complete = (1..at.standby.complete_tail.get()).contains(&known.standby.complete_tail.get());
    at.tail > known.tail
        || at.floor > known.floor
        || at.standby.confirmed > known.standby.confirmed
        || is_more_complete
        || at.revision > known.revision
        || at.standby.origin_revision > known.standby.origin_revision
        || at.watch_version > known.watch_version
        || at.last_deletion > known.last_deletion
        || (at.removed && !known.removed)
}

impl RemoteShard {
    pub(crate) fn new(shard: ShardId, group: GroupId, router: Arc<Router>) -> Arc<Self> {
        Arc::new(Self {
            shard,
            fallback_group: group,
            router,
            positions: watch::Sender::new(Positions::initial()),
            applied: Mutex::new((group, 0)),
            fresh: Mutex::new(None),
            epochs: Mutex::default(),
            source_progress: Mutex::new((Arc::default(), Sequence::FIRST)),
            deletions_reported: Mutex::new(None),
            expired_marker: AtomicU64::new(0),
        })
    }

    /// Returns the group that currently owns the shard.
    fn group(&self) -> GroupId {
        self.router.view.owner_of(self.shard).unwrap_or(self.fallback_group)
    }

    /// Returns the log index that a replica of `group` must have applied, or 0 if the last barrier was in another
    /// group.
    fn applied(&self, group: GroupId) -> u64 {
        let (of, index) = *self.applied.lock();
        if of == group { index } else { 0 }
    }

    /// Returns the newest tail, first retained sequence and counters that any replica has reported.
    pub fn positions(&self) -> Positions {
        *self.positions.borrow()
    }

    /// Subscribes to changes of the shard's tail, first retained sequence and counters.
    pub fn watch(&self) -> watch::Receiver<Positions> {
        self.positions.subscribe()
    }

    /// Handles the response to a long poll for changes to the shard.
    fn on_watch_response(&self, at: &pb::RelayPositions, fresh: Option<pb::RelayFreshness>) {
        if let Some(fresh) = fresh {
            *self.fresh.lock() = Some((fresh, Instant::now()));
        }
        *self.deletions_reported.lock() = Some(Instant::now());
        self.update_positions(&positions_from_pb(at));
    }

    /// Returns `true` if the polled replica notifies this node as soon as messages are deleted.
    pub(crate) fn reports_deletions(&self) -> bool {
        self.deletions_reported
            .lock()
            .is_some_and(|at| at.elapsed() < POLL_TIMEOUT)
    }

    /// Returns `true` if no message has been deleted since batches were fetched at `as_of`. Returns `false` if that is
    /// unknown, so that the batches are fetched again.
    pub(crate) fn is_current(&self, as_of: DeletionVersion) -> bool {
        let last = self.positions().last_deletion;
        as_of.0.is_some_and(|gone| gone >= last) && self.reports_deletions()
    }

    /// Returns the highest sequence of an expired delete marker as of the last fetch, or 0 if there is none.
    pub(crate) fn expired_marker(&self) -> u64 {
        self.expired_marker.load(Ordering::Acquire)
    }

    /// Returns the shard's writer epochs as of the last fetch.
    pub(crate) fn epochs(&self) -> Epochs {
        self.epochs.lock().0.clone()
    }

    pub(crate) fn source_progress(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        self.source_progress.lock().clone()
    }

    /// Returns the node and freshness of the last replica that responded.
    pub fn freshness(&self) -> Option<(NodeId, Freshness)> {
        let reported = *self.fresh.lock();
        let (fresh, at) = reported?;
        let freshness = Freshness {
            last_contact: fresh.heard_ago_us.map(|us| Duration::from_micros(us) + at.elapsed()),
            unapplied: fresh.unapplied_entries,
            lag_bytes: fresh.lacks_bytes,
        };
        Some((NodeId::new(fresh.node_id), freshness))
    }

    /// Fetches the shard's current tail, first retained sequence and counters from any replica.
    pub(crate) async fn refresh(&self) -> Result<(), ReadError> {
        let (group, router) = (self.group(), &self.router);
        let call = pb::RelayWatch {
            group_id: group.get(),
            shard_id: self.shard.get(),
            known: None,
            wait_us: 0,
        };
        let answer = router.call(
            (group, self.shard),
            Target::AnyReplica,
            PeerMethod::Positions,
            call.encode_to_vec().into(),
            REFRESH_TIMEOUT,
            parse_watched,
        );
        let (at, fresh) = answer.await?;
        self.on_watch_response(&at, fresh);
        Ok(())
    }

    /// Merges the tail, first retained sequence and counters from a response into the known values. The values never
    /// move backwards, even if the response is from a lagging replica.
    fn update_positions(&self, at: &Positions) {
        self.positions.send_if_modified(|known| {
            let changed = has_advanced(at, known);
            let floor = known.floor.max(at.floor);
            let last_deletion = known.last_deletion.max(at.last_deletion);
            let ids_purged = known.ids_purged.max(at.ids_purged);
            let (newest, removed) = if at.tail >= known.tail {
                (*at, at.removed)
            } else {
                (*known, known.removed || at.removed)
            };
            let configured = if at.revision >= known.revision { *at } else { *known };
            // A purge raises this without a new revision.
            let replaced_below = if at.revision == known.revision {
                at.standby.replaced_below.max(known.standby.replaced_below)
            } else {
                configured.standby.replaced_below
            };
            *known = Positions {
                revision: configured.revision,
                duplicate_window_us: configured.duplicate_window_us,
                standby: crate::machine::Confirmations {
                    confirmed: known.standby.confirmed.max(at.standby.confirmed),
                    required_from: configured.standby.required_from,
                    complete_tail: known.standby.complete_tail.max(at.standby.complete_tail),
                    replaced_below,
                    ..newest.standby
                },
                floor,
                last_deletion,
                ids_purged,
                watch_version: known.watch_version.max(at.watch_version),
                removed,
                ..newest
            };
            changed
        });
    }

    /// Advances the known tail past `sequence`, which some replica has stored.
    pub(crate) fn advance_tail_past(&self, sequence: Sequence) {
        self.positions.send_if_modified(|known| {
            let more = (sequence.get() + 1).saturating_sub(known.tail.get());
            known.tail = known.tail.plus(more);
            known.messages += more;
            more > 0
        });
    }

    /// Runs a read barrier: later requests see every message acknowledged before the call.
    pub(crate) async fn barrier(&self) -> Result<(), ReadError> {
        let started = Instant::now();
        loop {
            let group = self.group();
            match self.barrier_in(group).await {
                Ok(()) => return Ok(()),
                // The shard may be moving. Retry until the catalog shows its new group.
                Err(ReadError::Unreachable(_)) if started.elapsed() < READ_TIMEOUT => {
                    tokio::time::sleep(READ_RETRY_DELAY).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    async fn barrier_in(&self, group: GroupId) -> Result<(), ReadError> {
        let read = self.router.read_index(group, self.shard).await?;
        {
            let mut applied = self.applied.lock();
            let before = if applied.0 == group { applied.1 } else { 0 };
            *applied = (group, before.max(read.applied));
        }
        match &read.positions {
            Some(at) => {
                let at = positions_from_pb(at);
                self.update_positions(&at);
                ensure_open(&at)?;
            }
            None => {
                return Err(ReadError::Unreachable(format!("{} is not in {group} now", self.shard)));
            }
        }
        Ok(())
    }

    /// Fetches batches, starting with the one that contains `from`. The result is empty if nothing is stored between
    /// `from` and the known tail.
    pub(crate) async fn fetch(&self, from: Sequence, bytes_max: usize) -> Result<Fetched, ReadError> {
        self.fetch_matching(from..Sequence::new(u64::MAX), None, bytes_max)
            .await
    }

    /// Like [`fetch`](Self::fetch), but lets the replica omit the records that are beyond `range` or do not match.
    pub(crate) async fn fetch_matching(
        &self,
        range: Range<Sequence>,
        filters: Option<&FilterSet>,
        bytes_max: usize,
    ) -> Result<Fetched, ReadError> {
        let filters = filters
            .filter(|set| !set.is_all())
            .map(FilterSet::filters)
            .unwrap_or_default();
        let (group, known) = (self.group(), self.positions());
        let call = pb::RelayFetch {
            group_id: group.get(),
            shard_id: self.shard.get(),
            from: range.start.get(),
            until: Some(range.end.get()),
            filters: filters.iter().map(|filter| filter.as_str().to_owned()).collect(),
            bytes_max: bytes_max as u64,
            applied: self.applied(group),
            tail: known.tail.get(),
            gone: known.last_deletion,
        };
        let parse = |answer: Bytes| match pb::RelayFetched::decode(answer).ok().and_then(|a| a.result) {
            Some(pb::relay_fetched::Result::Batches(batches)) => Reply::Served(batches),
            Some(pb::relay_fetched::Result::Elsewhere(elsewhere)) => Reply::Redirect(elsewhere),
            None => Reply::Malformed,
        };
        let payload = call.encode_to_vec().into();
        let answer = self
            .router
            .call(
                (group, self.shard),
                Target::AnyReplica,
                PeerMethod::Fetch,
                payload,
                READ_TIMEOUT,
                parse,
            )
            .await?;
        self.expired_marker.fetch_max(answer.expired_marker, Ordering::AcqRel);
        let epochs = Epochs::of(answer.epochs);
        {
            // Keep the newer epochs, because a response to another reader may have overtaken this response.
            let mut known = self.epochs.lock();
            if answer.epochs_below >= known.1 {
                *known = (epochs.clone(), answer.epochs_below);
            }
        }
        if answer.has_schedules {
            self.positions
                .send_if_modified(|known| !std::mem::replace(&mut known.has_schedules, true));
        }
        // Advance the known tail to the replica's tail, which covers the replacements of the deleted messages.
        // Otherwise a reader could report the end of the shard before it has seen a replacement.
        self.advance_tail_past(Sequence::new(answer.epochs_below.saturating_sub(1)));
        *self.source_progress.lock() = (answer.gathered.into(), Sequence::new(answer.gathered_at));
        let (mut batches, mut next) = (Vec::with_capacity(answer.batches.len()), range.start);
        for batch in answer.batches {
            let fetched = batch_from_pb(batch)?;
            if answer.searched_to.is_some() {
                batches.extend(unmatched(next, fetched.batch.base));
            }
            next = fetched.batch.end();
            batches.push(fetched);
        }
        batches.extend(answer.searched_to.and_then(|end| unmatched(next, Sequence::new(end))));
        Ok(Fetched {
            batches,
            skipped_deleted: answer.skipped_deleted,
            as_of: DeletionVersion(answer.gone),
            epochs: (epochs, Sequence::new(answer.epochs_below)),
        })
    }

    /// Sends a query to any replica, and returns its numeric result, such as a sequence. Returns `None` if nothing
    /// matches.
    pub(crate) async fn look_up(&self, what: pb::relay_lookup::What) -> Result<Option<u64>, ReadError> {
        let found = self.find(what).await?;
        if found.filter_too_broad {
            return Err(ReadError::FilterTooBroad);
        }
        Ok(found.number)
    }

    /// Sends a query to any replica, and returns the whole response.
    pub(crate) async fn find(&self, what: pb::relay_lookup::What) -> Result<pb::RelayFound, ReadError> {
        let (group, known) = (self.group(), self.positions());
        let call = pb::RelayLookup {
            group_id: group.get(),
            shard_id: self.shard.get(),
            applied: self.applied(group),
            tail: known.tail.get(),
            gone: known.last_deletion,
            what: Some(what),
        };
        let parse = |answer: Bytes| match pb::RelayLookedUp::decode(answer).ok().and_then(|a| a.result) {
            Some(pb::relay_looked_up::Result::Found(found)) => Reply::Served(found),
            Some(pb::relay_looked_up::Result::Elsewhere(elsewhere)) => Reply::Redirect(elsewhere),
            None => Reply::Malformed,
        };
        let payload = call.encode_to_vec().into();
        self.router
            .call(
                (group, self.shard),
                Target::AnyReplica,
                PeerMethod::Lookup,
                payload,
                READ_TIMEOUT,
                parse,
            )
            .await
    }
}

impl Router {
    /// Fetches the read index from the group's leader.
    pub async fn read_index(&self, group: GroupId, shard: ShardId) -> Result<pb::RelayReadIndex, ReadError> {
        let call = pb::RelayBarrier {
            group_id: group.get(),
            shard_id: shard.get(),
        };
        let parse = |answer: Bytes| match pb::RelayBarred::decode(answer).ok().and_then(|a| a.result) {
            Some(pb::relay_barred::Result::Read(read)) => Reply::Served(read),
            Some(pb::relay_barred::Result::Elsewhere(elsewhere)) => Reply::Redirect(elsewhere),
            None => Reply::Malformed,
        };
        let payload = call.encode_to_vec().into();
        self.call(
            (group, shard),
            Target::Leader,
            PeerMethod::Barrier,
            payload,
            READ_TIMEOUT,
            parse,
        )
        .await
    }
}

fn parse_watched(answer: Bytes) -> Reply<(pb::RelayPositions, Option<pb::RelayFreshness>)> {
    let Ok(answer) = pb::RelayWatched::decode(answer) else {
        return Reply::Malformed;
    };
    match answer.result {
        Some(pb::relay_watched::Result::Positions(at)) => Reply::Served((at, answer.freshness)),
        Some(pb::relay_watched::Result::Elsewhere(elsewhere)) => Reply::Redirect(elsewhere),
        None => Reply::Malformed,
    }
}

/// Returns a batch without records that spans `from..to`, or `None` if that range is empty.
fn unmatched(from: Sequence, to: Sequence) -> Option<Prefetched> {
    (from < to).then(|| Prefetched {
        batch: StoredBatch {
            base: from,
            append_time: TimeUs::new(0),
            term: Term::new(0),
            record_count: u32::try_from(to.since(from)).unwrap_or(u32::MAX),
            rejected: Vec::new(),
            batch: Bytes::new(),
            producer: None,
        },
        offsets: Some(Vec::new()),
        holes: Some(Vec::new()),
    })
}

/// Verifies the checksum of a fetched batch and converts it.
fn batch_from_pb(batch: pb::RelayBatch) -> Result<Prefetched, ReadError> {
    let has_all_offsets = batch.offsets.is_empty()
        || BatchHeader::peek(&batch.batch).is_ok_and(|header| header.count as usize == batch.offsets.len());
    if !has_all_offsets
        || crc32fast::hash(&batch.batch) != batch.crc
        || batch.rejected.len() > batch.record_count as usize
    {
        let base = batch.base;
        return Err(ReadError::Unreachable(format!(
            "the batch at {base} from another node is corrupt"
        )));
    }
    let stored = StoredBatch {
        base: Sequence::new(batch.base),
        append_time: TimeUs::new(batch.append_time_us),
        term: Term::new(batch.term),
        record_count: batch.record_count,
        rejected: batch.rejected,
        batch: batch.batch,
        producer: batch.producer.map(|stamp| ProducerNumber {
            producer: stamp.producer_id,
            epoch: stamp.epoch,
            sequence: stamp.sequence,
        }),
    };
    Ok(Prefetched {
        batch: stored,
        offsets: (!batch.offsets.is_empty()).then_some(batch.offsets),
        holes: Some(batch.holes),
    })
}

/// Long-polls another node for changes to a shard's tail and first retained sequence, until the shard's last reader is
/// dropped.
pub(crate) async fn follow(remote: Weak<RemoteShard>, router: Arc<Router>, token: CancellationToken) {
    // The first poll returns immediately and shows whether the replica reports deletions.
    let mut is_first = true;
    // A waiting poll counts towards the limit on concurrent calls to the other node. Most reads are short, so polls
    // start short and grow only for long-lived readers.
    let mut wait = POLL_INTERVAL_MIN;
    loop {
        let Some((group, call)) = remote.upgrade().map(|remote| {
            let group = remote.group();
            let call = pb::RelayWatch {
                group_id: group.get(),
                shard_id: remote.shard.get(),
                known: (!is_first).then(|| positions_to_pb(&remote.positions())),
                wait_us: micros(wait),
            };
            (group, call)
        }) else {
            return;
        };
        let payload = call.encode_to_vec().into();
        let request = router.call(
            (group, ShardId::new(call.shard_id)),
            Target::AnyReplica,
            PeerMethod::Positions,
            payload,
            POLL_TIMEOUT,
            parse_watched,
        );
        let Some(answer) = token.run_until_cancelled(request).await else {
            return;
        };
        if !is_first {
            wait = (wait * 4).min(POLL_INTERVAL_MAX);
        }
        is_first = answer.is_err();
        match answer {
            Ok((at, fresh)) => {
                if let Some(remote) = remote.upgrade() {
                    remote.on_watch_response(&at, fresh);
                }
            }
            Err(e) => {
                tracing::debug!(%group, error = %e, "failed to poll the positions of a shard");
                if token
                    .run_until_cancelled(tokio::time::sleep(POLL_RETRY_DELAY))
                    .await
                    .is_none()
                {
                    return;
                }
            }
        }
    }
}
