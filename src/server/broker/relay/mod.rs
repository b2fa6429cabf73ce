//! Serves requests that other nodes forward to this node: publishes to the shards that it leads, and reads of the
//! shards that it has a replica of.
//!
//! A request is forwarded at most once. If this node cannot serve it, the response names a node that can.

mod batches;
pub(super) mod codec;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::error::{PublishError, ReadError};
use super::publish::forward::BUNDLE_CALLS_MAX;
use super::publish::ingest::{Item, Outcome, ReplyTo};

use super::admin::purge;
use super::read::remote::{POLL_INTERVAL_MAX, has_advanced};
use super::{Broker, consume};
use crate::base::RetryClass;
use crate::model::limits::ENTRY_ITEMS_MAX;
use crate::model::{GroupId, LogIndex, NodeId, Sequence, ShardId, TimeUs, micros};
use crate::raft::transport::{CallFailure, PeerMethod, PeerService};
use crate::raft::{BarrierError, Group, Groups, ProposeError, ShardHandle};
use crate::wire::internal as pb;
use codec::{outcome_to_pb, positions_from_pb, positions_to_pb};

/// Maximum number of fetches that this node serves to other nodes concurrently. Each holds about `FILL_BYTES` until
/// its response is sent.
const FETCHES_MAX: usize = 32;
/// Time to wait for a lagging replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The peer service for forwarded requests. It holds only a weak reference to the broker.
pub(super) struct Relay {
    broker: Weak<Broker>,
    fetches: Arc<Semaphore>,
}

/// An encoded fetch response. It counts towards the limit on concurrent fetches until it has been sent.
struct FetchResponse {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for FetchResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A shard with a local replica.
struct LocalShard {
    group: Group,
    shared: Arc<ShardHandle>,
}

#[derive(Debug, thiserror::Error)]
#[error("the replica of {0} was removed from this node")]
struct ReplicaRemoved(GroupId);

impl LocalShard {
    /// Fails if the replica has been removed from this node, in which case the data just read may be incomplete. Call
    /// this after reading.
    fn ensure_still_local(&self, groups: &Groups) -> Result<(), ReplicaRemoved> {
        if groups.is_serving(self.shared.group()) {
            Ok(())
        } else {
            Err(ReplicaRemoved(self.group.id))
        }
    }
}

pub(super) type CallResult = Result<Bytes, CallFailure>;

pub(super) fn rejected(message: impl Into<String>) -> CallFailure {
    CallFailure {
        message: message.into(),
        retry: RetryClass::DidNotHappen,
    }
}

pub(super) fn malformed(e: impl std::fmt::Display) -> CallFailure {
    CallFailure {
        message: format!("malformed peer request: {e}"),
        retry: RetryClass::CannotWork,
    }
}

/// Converts a read error for the caller. Corruption is permanent on this node; other errors can be retried.
fn read_failure(e: &ReadError) -> CallFailure {
    let is_damaged = matches!(e, ReadError::Damaged(_));
    CallFailure {
        message: e.to_string(),
        retry: if is_damaged {
            RetryClass::CannotWork
        } else {
            RetryClass::DidNotHappen
        },
    }
}

pub(super) fn encoded(message: &impl Message) -> CallResult {
    Ok(message.encode_to_vec().into())
}

impl Relay {
    pub const METHODS: [PeerMethod; 8] = [
        PeerMethod::Restore,
        PeerMethod::Publish,
        PeerMethod::Positions,
        PeerMethod::Fetch,
        PeerMethod::Barrier,
        PeerMethod::Lookup,
        PeerMethod::Purge,
        PeerMethod::Consumer,
    ];

    pub fn new(broker: &Arc<Broker>) -> Arc<Self> {
        Arc::new(Self {
            broker: Arc::downgrade(broker),
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
        })
    }
}

impl PeerService for Relay {
    fn call(&self, from: NodeId, method: PeerMethod, payload: Bytes) -> BoxFuture<'static, CallResult> {
        let Some(broker) = self.broker.upgrade() else {
            return std::future::ready(Err(rejected("the node is stopping"))).boxed();
        };
        if method == PeerMethod::Publish {
            publish(&broker, payload)
        } else if method == PeerMethod::Fetch {
            match self.fetches.clone().try_acquire_owned() {
                Ok(place) => fetch(broker, payload, place).boxed(),
                Err(_) => {
                    std::future::ready(Err(rejected("the node has reached its limit of concurrent fetches"))).boxed()
                }
            }
        } else if method == PeerMethod::Positions {
            positions(broker, payload).boxed()
        } else if method == PeerMethod::Barrier {
            barrier(broker, payload).boxed()
        } else if method == PeerMethod::Lookup {
            look_up(broker, payload).boxed()
        } else if method == PeerMethod::Restore {
            super::restore::serve(broker, payload).boxed()
        } else if method == PeerMethod::Purge {
            purge::serve(broker.purger.clone(), payload).boxed()
        } else if method == PeerMethod::Consumer {
            consume::serve(broker.consumers.clone(), from, payload).boxed()
        } else {
            std::future::ready(Err(malformed("the method belongs to another service"))).boxed()
        }
    }
}

/// Serves a publish that another node forwarded. The batches are queued before this function returns, so they keep the
/// order in which the requests arrived.
fn publish(broker: &Arc<Broker>, payload: Bytes) -> BoxFuture<'static, CallResult> {
    queue_publishes(broker, payload).unwrap_or_else(|failure| std::future::ready(Err(failure)).boxed())
}

/// Queues nothing if it fails.
fn queue_publishes(broker: &Broker, payload: Bytes) -> Result<BoxFuture<'static, CallResult>, CallFailure> {
    let decode = |raw: Bytes| match pb::RelayPublish::decode(raw) {
        Ok(call) if call.items.len() <= ENTRY_ITEMS_MAX && call.bundle.len() <= BUNDLE_CALLS_MAX => Ok(call),
        Ok(_) => Err(malformed("too many items")),
        Err(e) => Err(malformed(e)),
    };
    let (call, submitted) = (decode(payload)?, Instant::now());
    if broker.clock().has_just_resumed() {
        return Err(rejected("the node has just resumed from a pause"));
    }
    if call.bundle.is_empty() {
        return Ok(publish_to_shard(broker, call, submitted));
    }
    let calls = call.bundle.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?;
    let queued: Vec<_> = calls
        .into_iter()
        .map(|call| publish_to_shard(broker, call, submitted))
        .collect();
    let respond = async move {
        let mut responses = Vec::with_capacity(queued.len());
        for response in queued {
            // The caller treats an empty response as an unknown outcome.
            responses.push(response.await.unwrap_or_default());
        }
        encoded(&pb::RelayPublishedBundle { responses })
    };
    Ok(respond.boxed())
}

fn publish_to_shard(broker: &Broker, call: pb::RelayPublish, submitted: Instant) -> BoxFuture<'static, CallResult> {
    let (shard, group) = (ShardId::new(call.shard_id), GroupId::new(call.group_id));
    if !broker.groups().get(group).is_some_and(|g| g.is_leader()) {
        let elsewhere = pb::relay_published::Result::Elsewhere(broker.router.redirect(group));
        let answer = pb::RelayPublished {
            result: Some(elsewhere),
        };
        return std::future::ready(encoded(&answer)).boxed();
    }
    broker.view().learn_level(call.feature_level);
    let count = call.items.len();
    let bytes = call.items.iter().map(|item| item.batch.len()).sum();
    let permit = broker.publishes.admit(group).and_then(|()| {
        let permit = broker.publish_memory().try_acquire(bytes);
        permit.ok_or(PublishError::Overloaded {
            what: "memory for publishes",
        })
    });
    let mut permit = match permit {
        Ok(permit) => permit,
        Err(e) => {
            let outcome = outcome_to_pb(&Err(e));
            return std::future::ready(published(vec![outcome; count])).boxed();
        }
    };
    let (tx, mut replies) = mpsc::channel::<(u64, Outcome)>(count.max(1));
    let ingest = broker.publishes.ingest_of(shard, group);
    let mut within = call.within_us.into_iter();
    for (mut content, tag) in call.items.into_iter().zip(0..) {
        let within = within.next().filter(|us| *us > 0).map(Duration::from_micros);
        let Some(part) = permit.split(content.batch.len()) else {
            break;
        };
        ingest.mark_closed(std::mem::take(&mut content.closed));
        content.waited = None;
        let mut item = Item::new(content, part, ReplyTo::new(tag, submitted, &tx));
        (item.relayed, item.deadline) = (true, within.and_then(|within| submitted.checked_add(within)));
        ingest.submit(item);
    }
    async move {
        drop(tx);
        let unknown = outcome_to_pb(&Err(ProposeError::Unknown { group }.into()));
        let mut outcomes = vec![unknown; count];
        while let Some((tag, outcome)) = replies.recv().await {
            let slot = usize::try_from(tag).ok().and_then(|tag| outcomes.get_mut(tag));
            if let Some(slot) = slot {
                *slot = outcome_to_pb(&outcome);
            }
        }
        published(outcomes)
    }
    .boxed()
}

fn published(outcomes: Vec<pb::RelayOutcome>) -> CallResult {
    let outcomes = pb::relay_published::Result::Outcomes(pb::RelayOutcomes { outcomes });
    encoded(&pb::RelayPublished { result: Some(outcomes) })
}

/// Returns the local replica of a shard, or `None` if its group has no replica here. Fails if the group is here but
/// does not have the shard.
fn local_shard(broker: &Broker, group: u64, shard: u64) -> Result<Option<LocalShard>, CallFailure> {
    let (group, shard) = (GroupId::new(group), ShardId::new(shard));
    let Some(group) = broker.groups().get(group) else {
        return Ok(None);
    };
    match broker.groups().directory().get(shard) {
        // Also serve requests addressed to the group that owned the shard before a move.
        Some(shared) if shared.group() == group.id || shared.came_from(group.id) => {
            Ok(Some(LocalShard { group, shared }))
        }
        Some(_) | None => Err(rejected(format!("{shard} is not in the local replica of {}", group.id))),
    }
}

async fn positions(broker: Arc<Broker>, payload: Bytes) -> CallResult {
    let call = pb::RelayWatch::decode(payload).map_err(malformed)?;
    let answer = |result, freshness| {
        encoded(&pb::RelayWatched {
            result: Some(result),
            freshness,
        })
    };
    let Some(here) = local_shard(&broker, call.group_id, call.shard_id)? else {
        let elsewhere = broker.router.redirect(GroupId::new(call.group_id));
        return answer(pb::relay_watched::Result::Elsewhere(elsewhere), None);
    };
    let (node, groups) = (broker.node(), broker.groups().clone());
    // Do not keep the broker alive during the long poll.
    drop(broker);
    let mut watch = here.shared.watch();
    let at = match call.known.as_ref().map(positions_from_pb) {
        None => *watch.borrow(),
        Some(known) => {
            let wait = Duration::from_micros(call.wait_us);
            // `here` keeps the channel's sender alive. On timeout, respond with the shard's current state.
            let _ = tokio::time::timeout(
                if wait.is_zero() {
                    POLL_INTERVAL_MAX
                } else {
                    wait.min(POLL_INTERVAL_MAX)
                },
                watch.wait_for(|at| has_advanced(at, &known) || here.ensure_still_local(&groups).is_err()),
            )
            .await;
            here.shared.positions()
        }
    };
    here.ensure_still_local(&groups)
        .map_err(|error| rejected(error.to_string()))?;
    let fresh = here.group.freshness();
    let fresh = pb::RelayFreshness {
        node_id: node.get(),
        heard_ago_us: fresh.last_contact.map(micros),
        unapplied_entries: fresh.unapplied,
        lacks_bytes: fresh.lag_bytes,
    };
    answer(pb::relay_watched::Result::Positions(positions_to_pb(&at)), Some(fresh))
}

async fn barrier(broker: Arc<Broker>, payload: Bytes) -> CallResult {
    let call = pb::RelayBarrier::decode(payload).map_err(malformed)?;
    let id = GroupId::new(call.group_id);
    let elsewhere = || {
        let result = pb::relay_barred::Result::Elsewhere(broker.router.redirect(id));
        encoded(&pb::RelayBarred { result: Some(result) })
    };
    let Some(group) = broker.groups().serving(id) else {
        return elsewhere();
    };
    match group.read_index().await {
        Ok(applied) => {
            let shared = broker.groups().directory().get(ShardId::new(call.shard_id));
            // Omit the tail and counters of a moving shard, because only its new group knows their current values.
            let shared = shared.filter(|shared| shared.target().is_none() && shared.group() == id);
            let result = pb::relay_barred::Result::Read(pb::RelayReadIndex {
                applied: applied.get(),
                positions: shared.map(|shared| positions_to_pb(&shared.positions())),
            });
            encoded(&pb::RelayBarred { result: Some(result) })
        }
        Err(BarrierError::NotLeader { .. }) => elsewhere(),
        Err(e @ (BarrierError::NoQuorum { .. } | BarrierError::Stopped { .. })) => {
            Err(rejected(broker.router.describe_barrier_error(id, &e)))
        }
    }
}

/// Waits until the local replica has caught up with the log index, tail and deletions that the caller has seen.
async fn wait_caught_up(
    here: &LocalShard,
    applied: u64,
    tail: Sequence,
    (gone, purged): (u64, u64),
) -> Result<(), CallFailure> {
    let behind = || rejected(format!("the local replica of {} is lagging", here.group.id));
    if applied > 0 && !here.group.wait_applied(LogIndex::new(applied), CATCH_UP_TIMEOUT).await {
        return Err(behind());
    }
    let mut watch = here.shared.watch();
    let reached = watch
        .wait_for(|at| (at.tail >= tail && at.removed_messages() >= gone && at.ids_purged >= purged) || at.removed);
    match tokio::time::timeout(CATCH_UP_TIMEOUT, reached).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(behind()),
    }
}

async fn fetch(broker: Arc<Broker>, payload: Bytes, permit: OwnedSemaphorePermit) -> CallResult {
    let call = pb::RelayFetch::decode(payload).map_err(malformed)?;
    let Some(here) = local_shard(&broker, call.group_id, call.shard_id)? else {
        let elsewhere = broker.router.redirect(GroupId::new(call.group_id));
        let result = pb::relay_fetched::Result::Elsewhere(elsewhere);
        return encoded(&pb::RelayFetched { result: Some(result) });
    };
    wait_caught_up(&here, call.applied, Sequence::new(call.tail), (call.gone, 0)).await?;
    let groups = broker.groups().clone();
    drop(broker);
    let registry = groups.clone();
    let read = registry.read_disk(GroupId::new(call.group_id), move || {
        let before = here.shared.positions();
        let (gone, had_schedules) = (before.removed_messages(), before.has_schedules);
        let found = batches::read(&here.shared, &groups, &call)?;
        here.ensure_still_local(&groups)
            .map_err(|error| ReadError::Unreachable(error.to_string()))?;
        if here.shared.positions().removed {
            return Err(ReadError::Removed);
        }
        // Wait for a log entry that is being applied, so that the reported tail covers the replacement of every message
        // that is reported as deleted.
        groups.directory().wait_for_apply(here.shared.shard);
        let (epochs, below) = here.shared.epochs();
        let (gathered, gathered_at) = here.shared.source_positions_and_tail();
        let result = pb::relay_fetched::Result::Batches(pb::RelayBatches {
            gone: Some(gone),
            epochs: epochs.stored().to_vec(),
            epochs_below: below.get(),
            gathered: gathered.to_vec(),
            gathered_at: gathered_at.get(),
            has_schedules: had_schedules || here.shared.positions().has_schedules,
            expired_marker: super::read::reader::expired_marker(groups.state(), here.shared.shard)?,
            ..found
        });
        Ok(pb::RelayFetched { result: Some(result) }.encode_to_vec())
    });
    let bytes = read
        .await
        .map_err(|e| rejected(e.to_string()))?
        .map_err(|e| read_failure(&e))?;
    Ok(Bytes::from_owner(FetchResponse { bytes, _permit: permit }))
}

async fn look_up(broker: Arc<Broker>, payload: Bytes) -> CallResult {
    let call = pb::RelayLookup::decode(payload).map_err(malformed)?;
    let answer = |result| encoded(&pb::RelayLookedUp { result: Some(result) });
    let Some(here) = local_shard(&broker, call.group_id, call.shard_id)? else {
        let elsewhere = broker.router.redirect(GroupId::new(call.group_id));
        return answer(pb::relay_looked_up::Result::Elsewhere(elsewhere));
    };
    let what = call.what.ok_or_else(|| malformed("the lookup is empty"))?;
    let purged = if let pb::relay_lookup::What::KnownIds(purged) = what {
        purged
    } else {
        0
    };
    wait_caught_up(&here, call.applied, Sequence::new(call.tail), (call.gone, purged)).await?;
    let shared = &here.shared;
    if let pb::relay_lookup::What::DeletedFrom(from) = what {
        let deleted = broker.mirroring.deleted_local(shared, Sequence::new(from)).await;
        let deleted = deleted.map_err(|e| read_failure(&e))?;
        return answer(pb::relay_looked_up::Result::Found(pb::RelayFound {
            deleted,
            ..pb::RelayFound::default()
        }));
    }
    if let pb::relay_lookup::What::RecentDeletions(range) = what {
        let recent = broker.mirroring.recent_deletions_local(shared, range).await;
        return answer(pb::relay_looked_up::Result::Found(pb::RelayFound {
            recent_deletions: Some(recent.map_err(|e| read_failure(&e))?),
            ..pb::RelayFound::default()
        }));
    }
    if let pb::relay_lookup::What::KnownIds(_) = what {
        let ids = broker
            .mirroring
            .known_ids_local(shared)
            .await
            .map_err(|e| read_failure(&e))?;
        return answer(pb::relay_looked_up::Result::Found(pb::RelayFound {
            ids: Some(ids),
            ..pb::RelayFound::default()
        }));
    }
    if let pb::relay_lookup::What::Dedup(range) = what {
        let page = broker.mirroring.dedup_page_local(shared, range).await;
        return answer(pb::relay_looked_up::Result::Found(pb::RelayFound {
            dedup: Some(page.map_err(|e| read_failure(&e))?),
            ..pb::RelayFound::default()
        }));
    }
    if let pb::relay_lookup::What::Subjects(asked) = what {
        let page = broker.lookups.subjects_local(shared, asked).await;
        let page = page.map_err(|e| read_failure(&e))?;
        return answer(pb::relay_looked_up::Result::Found(pb::RelayFound {
            subjects: page.subjects,
            subjects_upto: page.upto,
            ..pb::RelayFound::default()
        }));
    }
    let number = match what {
        pb::relay_lookup::What::FirstAtUs(time) => broker
            .lookups
            .first_at_local(shared, TimeUs::new(time))
            .await
            .map(|found| found.map(Sequence::get)),
        pb::relay_lookup::What::Timestamp(search) => broker
            .lookups
            .next_by_timestamp_local(shared, search)
            .await
            .map(|found| found.map(Sequence::get)),
        pb::relay_lookup::What::LastBySubject(subject) => broker
            .lookups
            .last_by_subject_local(shared, &subject)
            .await
            .map(|found| found.map(Sequence::get)),
        pb::relay_lookup::What::Last(n) => broker
            .lookups
            .last_local(shared, n)
            .await
            .map(|found| Some(found.get())),
        pb::relay_lookup::What::DeletedFrom(_)
        | pb::relay_lookup::What::RecentDeletions(_)
        | pb::relay_lookup::What::Dedup(_)
        | pb::relay_lookup::What::Subjects(_)
        | pb::relay_lookup::What::KnownIds(_) => Ok(None),
    };
    let filter_too_broad = matches!(number, Err(ReadError::FilterTooBroad));
    let number = if filter_too_broad { Ok(None) } else { number };
    answer(pb::relay_looked_up::Result::Found(pb::RelayFound {
        number: number.map_err(|e| read_failure(&e))?,
        filter_too_broad,
        ..pb::RelayFound::default()
    }))
}
