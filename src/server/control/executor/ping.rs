//! Handles `NodePing` requests: reports this node's state to the catalog leader and executes the requests that a ping
//! carries.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::control::Control;
use crate::control::catalog::QUORUM_TIMEOUT;
use crate::machine::placement::{may_have_changed, voters_after};
use crate::model::{GroupId, NodeId, ReplicaId, ShardId, Term};
use crate::wire::{internal as pb, v1};

/// Time during which leader balancing does not revert a requested leadership transfer.
const REQUESTED_TRANSFER_HOLD_TIME: Duration = Duration::from_secs(600);
/// Maximum time a ping response waits for a shard to be deleted.
const SHARD_DELETE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of shards deleted per ping.
const MAX_DELETES_PER_PING: usize = 1_024;

/// Shards of removed streams that are confirmed to be permanently absent from this node, with the Raft term of the
/// confirmation. A confirmation is valid only in its term, because another leader may have started to create the shard.
#[derive(Default)]
pub struct AbsentShards(Mutex<HashMap<ShardId, Term>>);

impl Control {
    /// Responds to a ping and starts the leadership transfers that it requests.
    pub(in crate::control) async fn handle_ping(&self, ping: &pb::NodePing) -> pb::NodePong {
        if let Some(order) = &ping.flush {
            return pb::NodePong {
                flushed: self.flush(order).await,
                ..pb::NodePong::default()
            };
        }
        if ping.catalog {
            return self.catalog_pong();
        }
        if ping.clock {
            return pb::NodePong {
                clock: Some(self.clock_report()),
                ..pb::NodePong::default()
            };
        }
        if let Some(call) = &ping.compare {
            return pb::NodePong {
                compared: self.handle_compare_step(call).await,
                ..pb::NodePong::default()
            };
        }
        if ping.meta_replica_id != 0 {
            self.liveness.set_own_meta(ping.meta_replica_id, &ping.meta_voters);
        }
        for order in &ping.orders {
            self.accept_transfer_request(order);
        }
        if !ping.orders.is_empty() {
            return pb::NodePong::default();
        }
        let mut pong = pb::NodePong {
            damaged: self
                .permanently_failed_replicas()
                .into_iter()
                .map(ReplicaId::get)
                .collect(),
            unrecoverable: self.unrecoverable().into_iter().map(ReplicaId::get).collect(),
            stopping: self.is_stopping() || self.peers.as_ref().is_some_and(|peers| peers.is_isolated()),
            ..pb::NodePong::default()
        };
        let room = || self.groups.state().room().unwrap_or(u64::MAX);
        pong.full = self.groups.state().space().low;
        if let Some(peers) = &self.peers {
            let groups = peers.without_room(room);
            pong.without_room = groups.into_iter().map(GroupId::get).collect();
        }
        let directory = self.groups.directory();
        pong.bytes = directory.all().iter().map(|shard| shard.positions().bytes).sum();
        for group in self.groups.all() {
            if group.was_ordered(REQUESTED_TRANSFER_HOLD_TIME) {
                pong.handed_over.push(group.id.get());
            }
            let report = group.report();
            let leads = group.leads_quorum(QUORUM_TIMEOUT);
            pong.groups.push(pb::GroupPong {
                group_id: group.id.get(),
                replica_id: group.replica.get(),
                purged: report.purged.map(|index| index.get()),
                current: match leads {
                    true => group.current().into_iter().map(ReplicaId::get).collect(),
                    false => Vec::new(),
                },
                leads,
                voters: match leads {
                    true => group.members().voters.into_iter().map(ReplicaId::get).collect(),
                    false => Vec::new(),
                },
            });
        }
        // Use a read barrier, because a new leader may not have applied all committed entries yet.
        let groups: BTreeSet<GroupId> = ping.shards.iter().map(|place| GroupId::new(place.group_id)).collect();
        let led = groups.into_iter().filter_map(|id| self.groups.get(id));
        let led = led.filter(|group| group.leads_quorum(QUORUM_TIMEOUT));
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
        // The next ping handles the rest.
        missing.truncate(MAX_DELETES_PER_PING);
        let gone = join_all(missing.into_iter().map(|place| self.confirm_absent(place))).await;
        pong.shards_gone.extend(gone.into_iter().flatten());
        pong
    }

    /// Returns the shard id if the shard is permanently absent.
    ///
    /// The stream may have been removed while the shard was being created, so an uncommitted create entry may still be
    /// in the log. Committing a remove entry after it resolves that.
    async fn confirm_absent(&self, place: &pb::ShardPlacement) -> Option<u64> {
        let shard = ShardId::new(place.shard_id);
        let stream = self.view.stream_of(shard);
        // Once the stream is doomed, it cannot be restored and this node no longer creates its shards.
        let is_removed = stream.is_some_and(|stream| stream.state == v1::StreamState::Removed && stream.doomed);
        let group = self.groups.get(GroupId::new(place.group_id)).filter(|_| is_removed)?;
        let term = group.status().term;
        if self.gone.0.lock().get(&shard) == Some(&term) {
            return Some(place.shard_id);
        }
        let remove = pb::RemoveShard {
            shard_id: place.shard_id,
        };
        let removed = self.propose_shard(&group, pb::group_command::Op::RemoveShard(remove));
        let removed = tokio::time::timeout(SHARD_DELETE_TIMEOUT, removed).await.ok()?;
        removed.ok()?;
        let mut gone = self.gone.0.lock();
        gone.retain(|shard, _| self.view.stream_of(*shard).is_some());
        gone.insert(shard, term);
        Some(place.shard_id)
    }

    /// Returns the replicas that the catalog assigns to this node but that can never run here.
    pub(in crate::control) fn permanently_failed_replicas(&self) -> Vec<ReplicaId> {
        let own = self.facts.node;
        let mut found = self.local_replicas_where(|group, replica| self.groups.never_runs(group, replica));
        // A replaced catalog replica keeps running until it is notified.
        let meta = self.view.node(own).map(|node| ReplicaId::new(node.meta_replica_id));
        let is_over =
            |meta: &ReplicaId| !self.groups.holds(GroupId::META) && self.groups.never_runs(GroupId::META, *meta);
        found.extend(meta.filter(is_over));
        found
    }

    /// Returns the local replicas that can never contribute to a quorum again, because a restart cannot repair them or
    /// they are stranded.
    fn unrecoverable(&self) -> Vec<ReplicaId> {
        self.local_replicas_where(|group, replica| {
            self.groups.is_unrecoverable(group, replica) || self.is_stranded(group)
        })
    }

    /// Returns true if the local replica's log contains a voter change whose new voters were removed with their nodes.
    /// Only this replica knows that the change started. The catalog still lists the previous voters.
    fn is_stranded(&self, group: GroupId) -> bool {
        let record = self.view.group_record(group).filter(|record| may_have_changed(record));
        let (Some(record), Some(replica)) = (record, self.groups.get(group)) else {
            return false;
        };
        let after: BTreeSet<ReplicaId> = voters_after(&record)
            .map(|voter| ReplicaId::new(voter.replica_id))
            .collect();
        let gone = voters_after(&record).filter(|voter| {
            let node = self.view.node(NodeId::new(voter.node_id));
            node.is_some_and(|node| node.state() == pb::NodeState::Removed)
        });
        gone.count() * 2 >= after.len() && replica.voter_sets().contains(&after)
    }

    fn local_replicas_where(&self, is: impl Fn(GroupId, ReplicaId) -> bool) -> Vec<ReplicaId> {
        let own = self.facts.node;
        let mut found = Vec::new();
        for place in self.view.groups() {
            let here = place.replicas.iter().filter(|(_, node)| *node == own);
            let ids = here.map(|(replica, _)| *replica);
            found.extend(ids.filter(|replica| is(place.group, *replica)));
        }
        found
    }

    /// Queues a requested leadership transfer if this node leads the group. The planner repeats the request if it
    /// fails.
    fn accept_transfer_request(&self, order: &pb::LeaderOrder) {
        let Some(group) = self.groups.get(GroupId::new(order.group_id)) else {
            return;
        };
        if !group.status().is_leader {
            return;
        }
        self.orders.queue_transfer(group.id, ReplicaId::new(order.transfer_to));
    }
}
