//! A shard without a local replica, as readers on this node see it. Its positions are followed by long polling while it
//! has readers; its batches are fetched from a node that has them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::error::ReadError;
use super::lookup::still_open;
use super::relay_codec::{positions_from_pb, positions_to_pb};
use super::route::{Ask, READ_PAUSE, READ_TIMEOUT, Reply, Router};
use crate::machine::Epochs;
use crate::model::{GroupId, NodeId, ProducerNumber, Sequence, ShardId, StoredBatch, Term, TimeUs};
use crate::raft::transport::PeerMethod;
use crate::raft::{Freshness, Positions};
use crate::wire::internal as pb;

/// The first poll for positions is answered after at most this time, …
const POLL_SHORTEST: Duration = Duration::from_millis(50);
/// … the next ones after four times as long each, up to this, …
pub(super) const POLL: Duration = Duration::from_secs(10);
/// … or aborted if the other node is silent.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a local read searches for a replica that answers.
const LOOK: Duration = Duration::from_secs(3);
/// The pause after a failed poll.
const POLL_PAUSE: Duration = Duration::from_millis(250);

/// Batches from another node.
pub(super) struct Fetched {
    /// Each with the offsets of its deleted records.
    pub batches: Vec<(StoredBatch, Vec<u32>)>,
    pub as_of: AsOf,
    /// The epochs of all messages below this sequence.
    pub epochs: (Epochs, Sequence),
}

/// Which deletions fetched batches take into account: those made until this many messages were gone. `None`: the node
/// did not report it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct AsOf(Option<u64>);

/// A shard without a replica on this node.
pub struct RemoteShard {
    pub shard: ShardId,
    /// The group that has the shard, if the catalog does not know.
    first_group: GroupId,
    router: Arc<Router>,
    positions: watch::Sender<Positions>,
    /// Log index that a replica of this group must have applied to answer requests after the last barrier.
    applied: Mutex<(GroupId, u64)>,
    /// The freshness that the last replica to answer has reported, and when.
    fresh: Mutex<Option<(pb::RelayFreshness, Instant)>>,
    /// The latest that were fetched, and below which sequence they hold.
    epochs: Mutex<(Epochs, u64)>,
    /// How far its sources were gathered into the shard when something was last fetched, below which tail.
    gathered: Mutex<(Arc<[pb::SourceStamp]>, Sequence)>,
    /// When a replica last answered that reports deletions immediately.
    deletions_reported: Mutex<Option<Instant>>,
    /// The highest sequence of an expired removal marker that a fetch has reported.
    expired_marker: AtomicU64,
}

/// Whether `at` has anything new compared with `known`. A replica that is behind has nothing new.
pub(super) fn news(at: &Positions, known: &Positions) -> bool {
    at.tail > known.tail
        || at.floor > known.floor
        || at.last_deletion > known.last_deletion
        || (at.removed && !known.removed)
}

impl RemoteShard {
    pub(super) fn new(shard: ShardId, group: GroupId, router: Arc<Router>) -> Arc<Self> {
        Arc::new(Self {
            shard,
            first_group: group,
            router,
            positions: watch::Sender::new(Positions::initial()),
            applied: Mutex::new((group, 0)),
            fresh: Mutex::new(None),
            epochs: Mutex::default(),
            gathered: Mutex::new((Arc::default(), Sequence::FIRST)),
            deletions_reported: Mutex::new(None),
            expired_marker: AtomicU64::new(0),
        })
    }

    /// The group that has the shard now.
    fn group(&self) -> GroupId {
        self.router.view.owner_of(self.shard).unwrap_or(self.first_group)
    }

    /// What a replica of the group must have applied. Nothing is known yet about another group's log.
    fn applied(&self, group: GroupId) -> u64 {
        let (of, index) = *self.applied.lock();
        if of == group { index } else { 0 }
    }

    /// As far as replicas have reported.
    pub fn positions(&self) -> Positions {
        *self.positions.borrow()
    }

    /// Wakes when there are new positions.
    pub fn watch(&self) -> watch::Receiver<Positions> {
        self.positions.subscribe()
    }

    /// Handles an answer to `RelayWatch`.
    fn watched(&self, at: &pb::RelayPositions, fresh: Option<pb::RelayFreshness>) {
        if let Some(fresh) = fresh {
            *self.fresh.lock() = Some((fresh, Instant::now()));
        }
        *self.deletions_reported.lock() = at.last_deletion.map(|_| Instant::now());
        self.update_positions(&positions_from_pb(at));
    }

    /// Whether deletions are reported immediately.
    pub(super) fn reports_deletions(&self) -> bool {
        self.deletions_reported
            .lock()
            .is_some_and(|at| at.elapsed() < POLL_TIMEOUT)
    }

    /// Whether nothing more was deleted since these batches were fetched. If that is not known, they are fetched again.
    pub(super) fn is_current(&self, as_of: AsOf) -> bool {
        let last = self.positions().last_deletion;
        as_of.0.is_some_and(|gone| gone >= last) && self.reports_deletions()
    }

    /// The highest sequence of an expired removal marker, as of the last fetch; 0 if there is none.
    pub(super) fn expired_marker(&self) -> u64 {
        self.expired_marker.load(Ordering::Acquire)
    }

    /// The epochs of what was fetched.
    pub(super) fn epochs(&self) -> Epochs {
        self.epochs.lock().0.clone()
    }

    pub(super) fn gathered(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        self.gathered.lock().clone()
    }

    /// How recent the replica is that answered last: its node and its reported freshness.
    pub fn freshness(&self) -> Option<(NodeId, Freshness)> {
        let reported = *self.fresh.lock();
        let (fresh, at) = reported?;
        let freshness = Freshness {
            heard: fresh.heard_ago_us.map(|us| Duration::from_micros(us) + at.elapsed()),
            unapplied: fresh.unapplied_entries,
            lacks_bytes: fresh.lacks_bytes,
        };
        Some((NodeId::new(fresh.node_id), freshness))
    }

    /// Queries the positions of any replica.
    pub(super) async fn look(&self) -> Result<(), ReadError> {
        let (group, router) = (self.group(), &self.router);
        let call = pb::RelayWatch {
            group_id: group.get(),
            shard_id: self.shard.get(),
            known: None,
            wait_us: 0,
        };
        let answer = router.ask(
            group,
            Ask::AnyReplica,
            PeerMethod::Positions,
            call.encode_to_vec().into(),
            LOOK,
            parse_watched,
        );
        let (at, fresh) = answer.await?;
        self.watched(&at, fresh);
        Ok(())
    }

    /// Updates the positions from an answer. Replicas differ in their progress, so positions only ever grow.
    fn update_positions(&self, at: &Positions) {
        self.positions.send_if_modified(|known| {
            let changed = news(at, known);
            let floor = known.floor.max(at.floor);
            let last_deletion = known.last_deletion.max(at.last_deletion);
            let ids_purged = known.ids_purged.max(at.ids_purged);
            let (newest, removed) = match at.tail >= known.tail {
                true => (*at, at.removed),
                false => (*known, known.removed || at.removed),
            };
            *known = Positions {
                floor,
                last_deletion,
                ids_purged,
                removed,
                ..newest
            };
            changed
        });
    }

    /// Records that a replica has this message.
    pub(super) fn reaches(&self, sequence: Sequence) {
        self.positions.send_if_modified(|known| {
            let more = (sequence.get() + 1).saturating_sub(known.tail.get());
            known.tail = known.tail.plus(more);
            known.messages += more;
            more > 0
        });
    }

    /// Requests after this call see everything that was acknowledged before it.
    pub(super) async fn barrier(&self) -> Result<(), ReadError> {
        let begun = Instant::now();
        loop {
            let group = self.group();
            match self.barrier_in(group).await {
                Ok(()) => return Ok(()),
                // The shard is moving to another group; the catalog will name it.
                Err(ReadError::Unreachable(_)) if begun.elapsed() < READ_TIMEOUT => {
                    tokio::time::sleep(READ_PAUSE).await;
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
                still_open(&at)?;
            }
            None => {
                return Err(ReadError::Unreachable(format!("{} is not in {group} now", self.shard)));
            }
        }
        Ok(())
    }

    /// Batches, starting with the one that holds `from`. None if nothing is stored from there up to the known tail.
    pub(super) async fn fetch(&self, from: Sequence, bytes_max: usize) -> Result<Fetched, ReadError> {
        let (group, known) = (self.group(), self.positions());
        let call = pb::RelayFetch {
            group_id: group.get(),
            shard_id: self.shard.get(),
            from: from.get(),
            bytes_max: bytes_max as u64,
            applied: self.applied(group),
            tail: known.tail.get(),
            gone: known.last_deletion,
        };
        let parse = |answer: Bytes| match pb::RelayFetched::decode(answer).ok().and_then(|a| a.result) {
            Some(pb::relay_fetched::Result::Batches(batches)) => Reply::Answer(batches),
            Some(pb::relay_fetched::Result::Elsewhere(elsewhere)) => Reply::Elsewhere(elsewhere),
            None => Reply::Nonsense,
        };
        let payload = call.encode_to_vec().into();
        let answer = self
            .router
            .ask(group, Ask::AnyReplica, PeerMethod::Fetch, payload, READ_TIMEOUT, parse)
            .await?;
        self.expired_marker.fetch_max(answer.expired_marker, Ordering::AcqRel);
        let epochs = Epochs::of(answer.epochs);
        {
            // The answer to another reader may have overtaken this one.
            let mut known = self.epochs.lock();
            if answer.epochs_below >= known.1 {
                *known = (epochs.clone(), answer.epochs_below);
            }
        }
        if answer.has_schedules {
            self.positions
                .send_if_modified(|known| !std::mem::replace(&mut known.has_schedules, true));
        }
        // What has replaced deleted messages is below this tail: nobody is at the end before it.
        self.reaches(Sequence::new(answer.epochs_below.saturating_sub(1)));
        *self.gathered.lock() = (answer.gathered.into(), Sequence::new(answer.gathered_at));
        let batches = answer.batches.into_iter().map(batch_from_pb);
        Ok(Fetched {
            batches: batches.collect::<Result<_, _>>()?,
            as_of: AsOf(answer.gone),
            epochs: (epochs, Sequence::new(answer.epochs_below)),
        })
    }

    /// Runs a lookup for a number; `None` if it finds nothing.
    pub(super) async fn look_up(&self, what: pb::relay_lookup::What) -> Result<Option<u64>, ReadError> {
        let found = self.find(what).await?;
        if found.filter_too_broad {
            return Err(ReadError::FilterTooBroad);
        }
        Ok(found.number)
    }

    /// Runs a lookup.
    pub(super) async fn find(&self, what: pb::relay_lookup::What) -> Result<pb::RelayFound, ReadError> {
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
            Some(pb::relay_looked_up::Result::Found(found)) => Reply::Answer(found),
            Some(pb::relay_looked_up::Result::Elsewhere(elsewhere)) => Reply::Elsewhere(elsewhere),
            None => Reply::Nonsense,
        };
        let payload = call.encode_to_vec().into();
        self.router
            .ask(group, Ask::AnyReplica, PeerMethod::Lookup, payload, READ_TIMEOUT, parse)
            .await
    }
}

impl Router {
    /// Gets the read index from the leader's node.
    pub async fn read_index(&self, group: GroupId, shard: ShardId) -> Result<pb::RelayReadIndex, ReadError> {
        let call = pb::RelayBarrier {
            group_id: group.get(),
            shard_id: shard.get(),
        };
        let parse = |answer: Bytes| match pb::RelayBarred::decode(answer).ok().and_then(|a| a.result) {
            Some(pb::relay_barred::Result::Read(read)) => Reply::Answer(read),
            Some(pb::relay_barred::Result::Elsewhere(elsewhere)) => Reply::Elsewhere(elsewhere),
            None => Reply::Nonsense,
        };
        let payload = call.encode_to_vec().into();
        self.ask(group, Ask::Leader, PeerMethod::Barrier, payload, READ_TIMEOUT, parse)
            .await
    }
}

fn parse_watched(answer: Bytes) -> Reply<(pb::RelayPositions, Option<pb::RelayFreshness>)> {
    let Ok(answer) = pb::RelayWatched::decode(answer) else {
        return Reply::Nonsense;
    };
    match answer.result {
        Some(pb::relay_watched::Result::Positions(at)) => Reply::Answer((at, answer.freshness)),
        Some(pb::relay_watched::Result::Elsewhere(elsewhere)) => Reply::Elsewhere(elsewhere),
        None => Reply::Nonsense,
    }
}

/// Checks and converts a received batch.
fn batch_from_pb(batch: pb::RelayBatch) -> Result<(StoredBatch, Vec<u32>), ReadError> {
    if crc32fast::hash(&batch.batch) != batch.crc || batch.rejected.len() > batch.record_count as usize {
        let base = batch.base;
        return Err(ReadError::Unreachable(format!(
            "the batch at {base} came damaged from another node"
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
    Ok((stored, batch.holes))
}

/// Follows a shard's positions while it has readers.
pub(super) async fn follow(remote: Weak<RemoteShard>, router: Arc<Router>, token: CancellationToken) {
    // The first answer of a replica comes immediately, and shows what it reports.
    let mut is_first = true;
    // A poll occupies one of the calls to the other node while it waits. Most reads are short: only readers that
    // continue wait for long.
    let mut wait = POLL_SHORTEST;
    loop {
        let Some((group, call)) = remote.upgrade().map(|remote| {
            let group = remote.group();
            let call = pb::RelayWatch {
                group_id: group.get(),
                shard_id: remote.shard.get(),
                known: (!is_first).then(|| positions_to_pb(&remote.positions())),
                wait_us: u64::try_from(wait.as_micros()).unwrap_or(0),
            };
            (group, call)
        }) else {
            return;
        };
        let payload = call.encode_to_vec().into();
        let request = router.ask(
            group,
            Ask::AnyReplica,
            PeerMethod::Positions,
            payload,
            POLL_TIMEOUT,
            parse_watched,
        );
        let Some(answer) = token.run_until_cancelled(request).await else {
            return;
        };
        if !is_first {
            wait = (wait * 4).min(POLL);
        }
        is_first = answer.is_err();
        match answer {
            Ok((at, fresh)) => {
                if let Some(remote) = remote.upgrade() {
                    remote.watched(&at, fresh);
                }
            }
            Err(e) => {
                tracing::debug!(%group, error = %e, "nobody tells the positions of a shard");
                if token
                    .run_until_cancelled(tokio::time::sleep(POLL_PAUSE))
                    .await
                    .is_none()
                {
                    return;
                }
            }
        }
    }
}
