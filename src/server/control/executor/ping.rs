//! Handles `NodePing` requests: reports this node's state to the catalog leader and executes the requests that a ping
//! carries.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::GroupTasks;
use crate::catalog::{Catalog, QUORUM_TIMEOUT};
use crate::integrity::Integrity;
use crate::local::LocalNode;
use crate::machine::placement::voters_of;
use crate::model::{GroupId, ReplicaId, ShardId, Term};
use crate::reports::GroupBytes;
use crate::wire::{internal as pb, v1};

/// Time after a requested leadership transfer during which the placement planner does not move that leadership back to
/// balance the leaders.
const REQUESTED_TRANSFER_HOLD_TIME: Duration = Duration::from_secs(600);
/// Maximum time a ping response waits for a shard to be deleted.
const SHARD_DELETE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of shards deleted per ping.
const MAX_DELETES_PER_PING: usize = 1_024;
/// A node may receive leadership only if it has had contact with the catalog leader within this time.
const RECENT_CONTACT_LIMIT: Duration = Duration::from_secs(3);

/// Responds to pings from other nodes.
pub(crate) struct PingHandler {
    pub integrity: Arc<Integrity>,
    local: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    tasks: Arc<GroupTasks>,
    group_bytes: GroupBytes,
    /// Shards of removed streams that this node has confirmed it does not store and will not create, with the Raft term
    /// in which that was confirmed. The confirmation expires with the term, because another leader may have started to
    /// create the shard.
    absent_shards: Mutex<HashMap<ShardId, Term>>,
}

impl PingHandler {
    pub fn new(local: Arc<LocalNode>, catalog: Arc<Catalog>, tasks: Arc<GroupTasks>) -> Self {
        Self {
            integrity: Integrity::new(local.clone()),
            local,
            catalog,
            tasks,
            group_bytes: GroupBytes::default(),
            absent_shards: Mutex::default(),
        }
    }

    /// Responds to a ping and starts the leadership transfers that it requests.
    pub async fn handle(&self, ping: &pb::NodePing) -> pb::NodePong {
        if let Some(order) = &ping.flush {
            return pb::NodePong {
                flushed: self.tasks.mover.flush(order).await,
                ..pb::NodePong::default()
            };
        }
        if let Some(call) = &ping.quarantine {
            return pb::NodePong {
                quarantine: Some(self.local.handle_quarantine_call(call).await),
                ..pb::NodePong::default()
            };
        }
        if let Some(call) = &ping.integrity {
            return pb::NodePong {
                integrity: Some(self.integrity.handle(call).await),
                ..pb::NodePong::default()
            };
        }
        if ping.catalog {
            return self.catalog_pong();
        }
        if ping.clock {
            return pb::NodePong {
                clock: Some(self.local.clock_report()),
                ..pb::NodePong::default()
            };
        }
        if let Some(call) = &ping.compare {
            return pb::NodePong {
                compared: self.tasks.consistency.handle_compare_step(call).await,
                ..pb::NodePong::default()
            };
        }
        if ping.meta_replica_id != 0 {
            self.catalog
                .liveness
                .set_own_meta(ping.meta_replica_id, &ping.meta_voters);
        }
        for order in &ping.orders {
            self.accept_transfer_request(order);
        }
        if !ping.orders.is_empty() {
            return pb::NodePong::default();
        }
        let mut pong = pb::NodePong {
            damaged: self
                .local
                .permanently_failed_replicas()
                .into_iter()
                .map(ReplicaId::get)
                .collect(),
            unrecoverable: self.local.unrecoverable().into_iter().map(ReplicaId::get).collect(),
            stopping: self.local.is_stopping()
                || self.local.groups.has_stalled_replica()
                || self.local.peers.as_ref().is_some_and(|peers| peers.is_isolated()),
            ..pb::NodePong::default()
        };
        pong.available_bytes = self.local.groups.state().available_bytes().ok();
        let room = || pong.available_bytes.unwrap_or(u64::MAX);
        pong.full = self.local.groups.state().space().low;
        if let Some(peers) = &self.local.peers {
            let groups = peers.groups_without_space(room);
            pong.without_room = groups.into_iter().map(GroupId::get).collect();
        }
        let directory = self.local.groups.directory();
        pong.bytes = directory.bytes();
        // Counting scans all shards, so it is done only while a group waits for its second replica.
        let sizes = LazyCell::new(|| self.group_bytes.count(directory, false));
        for group in self.local.groups.all() {
            if group.was_transfer_requested(REQUESTED_TRANSFER_HOLD_TIME) {
                pong.handed_over.push(group.id.get());
            }
            let report = group.report();
            let leads = group.has_quorum(QUORUM_TIMEOUT);
            let is_growing = |record: Arc<pb::GroupRecord>| record.replica_count > 1 && voters_of(&record).count() == 1;
            let is_sole_copy = leads && self.local.view.group_record(group.id).is_some_and(is_growing);
            pong.groups.push(pb::GroupPong {
                bytes: if is_sole_copy {
                    sizes.get(&group.id.get()).copied().unwrap_or(0)
                } else {
                    0
                },
                group_id: group.id.get(),
                replica_id: group.replica.get(),
                is_busy: group.load.is_busy(),
                dominant_shard: group.load.dominant_shard().map(|shard| shard.get()),
                purged: report.purged.map(|index| index.get()),
                current: if leads {
                    group.in_sync_replicas().into_iter().map(ReplicaId::get).collect()
                } else {
                    Vec::new()
                },
                leads,
                voters: if leads {
                    group.members().voters.into_iter().map(ReplicaId::get).collect()
                } else {
                    Vec::new()
                },
            });
        }
        // Use a read barrier, because a new leader may not have applied all committed entries yet.
        let groups: BTreeSet<GroupId> = ping.shards.iter().map(|place| GroupId::new(place.group_id)).collect();
        let led = groups.into_iter().filter_map(|id| self.local.groups.get(id));
        let led = led.filter(|group| group.has_quorum(QUORUM_TIMEOUT));
        // Run the barriers concurrently. In sequence they could exceed the ping timeout.
        let sure = join_all(led.map(async |group| group.read_barrier().await.is_ok().then_some(group.id)));
        let sure: BTreeSet<GroupId> = sure.await.into_iter().flatten().collect();
        let mut missing = Vec::new();
        for place in &ping.shards {
            if !sure.contains(&GroupId::new(place.group_id)) {
                continue;
            }
            let shard = directory.get(ShardId::new(place.shard_id));
            match shard.filter(|shard| shard.group().get() == place.group_id) {
                Some(shard) if !shard.positions().removed => pong.shards_here.push(place.shard_id),
                Some(_) => pong.shards_gone.push(place.shard_id),
                None => missing.push(place),
            }
        }
        // The next ping handles any further shards.
        missing.truncate(MAX_DELETES_PER_PING);
        let gone = join_all(missing.into_iter().map(|place| self.confirm_absent(place))).await;
        pong.shards_gone.extend(gone.into_iter().flatten());
        pong
    }

    /// Tells another node whether this node is in contact with the catalog leader.
    fn catalog_pong(&self) -> pb::NodePong {
        pb::NodePong {
            hears_catalog: self.local.has_catalog_contact(RECENT_CONTACT_LIMIT) == Some(true),
            ..pb::NodePong::default()
        }
    }

    /// Returns the shard id if this node can confirm that a removed stream's shard does not exist and will never be
    /// created.
    ///
    /// The stream may have been removed while the shard was being created, so the Raft log may still hold an
    /// uncommitted entry that creates the shard. Committing a later entry that removes the shard makes its absence
    /// certain.
    async fn confirm_absent(&self, place: &pb::ShardPlacement) -> Option<u64> {
        let shard = ShardId::new(place.shard_id);
        let stream = self.local.view.stream_of(shard);
        // A doomed stream is one whose grace period has ended. It cannot be restored, and this node no longer creates
        // its shards.
        let is_removed = stream.is_some_and(|stream| stream.state == v1::StreamState::Removed && stream.doomed);
        if !is_removed {
            return None;
        }
        let group = self.local.groups.get(GroupId::new(place.group_id))?;
        let term = group.status().term;
        if self.absent_shards.lock().get(&shard) == Some(&term) {
            return Some(place.shard_id);
        }
        let remove = pb::RemoveShard {
            shard_id: place.shard_id,
        };
        let removed = self
            .local
            .propose_shard(&group, pb::group_command::Op::RemoveShard(remove));
        let removed = tokio::time::timeout(SHARD_DELETE_TIMEOUT, removed).await.ok()?;
        removed.ok()?;
        let mut gone = self.absent_shards.lock();
        gone.retain(|shard, _| self.local.view.stream_of(*shard).is_some());
        gone.insert(shard, term);
        Some(place.shard_id)
    }

    /// Queues a requested leadership transfer if this node leads the group. If the transfer fails, the placement
    /// planner requests it again.
    fn accept_transfer_request(&self, order: &pb::LeaderOrder) {
        let Some(group) = self.local.groups.get(GroupId::new(order.group_id)) else {
            return;
        };
        if !group.status().is_leader {
            return;
        }
        self.tasks.queue_transfer(group.id, ReplicaId::new(order.transfer_to));
    }
}
