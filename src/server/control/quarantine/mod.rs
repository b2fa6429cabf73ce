//! Lists, reads and drops quarantined shards: data that a node stores but that the catalog does not list.
//!
//! Listing and reading ask the nodes directly, so they need no quorum. Dropping writes a tombstone to the catalog, and
//! each node's reconciler then deletes its copy.

mod local;
pub mod offloaded;
pub mod read;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use tokio::runtime::Handle;

use self::offloaded::Offloaded;
use self::read::{PageError, read_page};
use super::local::LocalNode;
use super::reconcile::create::first_sequence;
use super::view::{ShardPlace, StreamView};
use super::{AdminError, Control, Origin, StreamAdmin};
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::base::reason::{self, Reason};
use crate::machine::{MetaOutcome, MetaRejection};
use crate::model::NodeId;
use crate::raft::transport::PeerMethod;
use crate::wire::{internal as pb, v1};

/// Timeout for a node to list its quarantined shards.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node to read a page of messages.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time that a drop waits for the nodes to delete their copies.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);
const DROP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of copies in a listing, which must fit in one response.
const LISTED_MAX: usize = 10_000;

/// A quarantined shard cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum QuarantineError {
    #[error("node {node} has no quarantined shard {shard}; `mainstem quarantine ls` lists the shards")]
    NotFound { node: String, shard: u64 },
    #[error("node {0} is not a member of the cluster")]
    UnknownNode(String),
    #[error("node {0} did not respond")]
    Unresponsive(String),
    #[error("node {node} cannot read its quarantined shards: {detail}")]
    Storage { node: String, detail: String },
}

impl QuarantineError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::NotFound { .. } => reason::BAD_REQUEST,
            Self::UnknownNode(_) => reason::NODE_NOT_FOUND,
            Self::Unresponsive(_) => reason::NOT_READY,
            Self::Storage { .. } => reason::STORAGE_FAILED,
        }
    }
}

/// The quarantined shards of all nodes.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Ordered by shard ID and node ID.
    pub shards: Vec<v1::QuarantinedShard>,
    /// Names of the nodes that did not respond, or could not read their storage.
    pub unresponsive: Vec<String>,
}

impl LocalNode {
    /// Responds to a call from this or another node.
    pub(super) async fn handle_quarantine_call(self: &Arc<Self>, call: &pb::QuarantineCall) -> pb::QuarantineReply {
        let (local, read) = (self.clone(), call.read);
        let runtime = Handle::current();
        let reply = run_blocking(move || local.quarantine_reply(read, runtime)).await;
        let error = match reply {
            Ok(Ok(reply)) => return reply,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        pb::QuarantineReply {
            error,
            ..pb::QuarantineReply::default()
        }
    }

    fn quarantine_reply(
        &self,
        read: Option<v1::ReadQuarantinedRequest>,
        runtime: Handle,
    ) -> Result<pb::QuarantineReply, PageError> {
        let shards = self.quarantined_shards()?;
        let mut reply = pb::QuarantineReply::default();
        let Some(read) = read else {
            reply.shards = shards;
            return Ok(reply);
        };
        if let Some(copy) = shards.iter().find(|copy| copy.shard_id == read.shard_id) {
            let offloaded = Offloaded::new(self.view.cluster(), runtime);
            reply.page = Some(read_page(self.groups.state(), &offloaded, copy, read.from_sequence)?);
        }
        Ok(reply)
    }

    async fn call_quarantine(
        self: &Arc<Self>,
        node: NodeId,
        call: pb::QuarantineCall,
        timeout: Duration,
    ) -> Result<pb::QuarantineReply, QuarantineError> {
        let reply = if let Some(peers) = self.peers_for(node) {
            let ping = pb::NodePing {
                quarantine: Some(call),
                ..pb::NodePing::default()
            };
            let pong = peers
                .call(node, PeerMethod::NodePing, ping.encode_to_vec().into(), timeout)
                .await;
            let pong = pong.ok().and_then(|pong| pb::NodePong::decode(pong).ok());
            pong.and_then(|pong| pong.quarantine)
                .ok_or_else(|| QuarantineError::Unresponsive(self.view.node_name(node)))?
        } else {
            self.handle_quarantine_call(&call).await
        };
        if reply.error.is_empty() {
            Ok(reply)
        } else {
            let (node, detail) = (self.view.node_name(node), reply.error);
            Err(QuarantineError::Storage { node, detail })
        }
    }

    /// Asks every node that has not been removed for its quarantined shards.
    pub(super) async fn survey_quarantine(self: &Arc<Self>) -> Survey {
        let mut nodes = self.view.nodes();
        nodes.retain(|node| node.state() != pb::NodeState::Removed);
        let ids: Vec<NodeId> = nodes.iter().map(|node| NodeId::new(node.node_id)).collect();
        let calls = ids
            .into_iter()
            .map(|node| self.call_quarantine(node, pb::QuarantineCall::default(), LIST_TIMEOUT));
        let replies = join_all(calls).await;
        let mut survey = Survey::default();
        for (node, reply) in nodes.into_iter().zip(replies) {
            match reply {
                Ok(reply) => survey.shards.extend(reply.shards),
                Err(_) => survey.unresponsive.push(node.name),
            }
        }
        survey.shards.sort_by_key(|copy| (copy.shard_id, copy.node_id));
        survey
    }
}

impl Control {
    /// Lists the quarantined copies of `shard`, or of all shards.
    #[boxed]
    pub async fn list_quarantined(&self, shard: Option<u64>) -> v1::ListQuarantinedResponse {
        let mut survey = self.local.survey_quarantine().await;
        survey
            .shards
            .retain(|copy| shard.is_none_or(|shard| copy.shard_id == shard));
        let omitted = survey.shards.len().saturating_sub(LISTED_MAX) as u64;
        survey.shards.truncate(LISTED_MAX);
        v1::ListQuarantinedResponse {
            shards: survey.shards,
            unresponsive_nodes: survey.unresponsive,
            omitted,
        }
    }

    /// Reads a page of messages from one node's copy of a quarantined shard.
    #[boxed]
    pub async fn read_quarantined(
        &self,
        read: v1::ReadQuarantinedRequest,
    ) -> Result<v1::ReadQuarantinedResponse, QuarantineError> {
        let (node, shard) = (NodeId::new(read.node_id), read.shard_id);
        let record = self.local.view.node(node);
        if record.is_none_or(|record| record.state() == pb::NodeState::Removed) {
            return Err(QuarantineError::UnknownNode(self.local.view.node_name(node)));
        }
        let call = pb::QuarantineCall { read: Some(read) };
        let reply = self.local.call_quarantine(node, call, READ_TIMEOUT).await?;
        let node = self.local.view.node_name(node);
        reply.page.ok_or(QuarantineError::NotFound { node, shard })
    }

    /// Writes a tombstone for a quarantined shard, and waits until every node has deleted its copy.
    #[boxed]
    pub async fn drop_quarantined(&self, tombstone: pb::ShardTombstone, origin: Origin) -> Result<(), AdminError> {
        let op = pb::meta_command::Op::DropQuarantined(tombstone);
        if let MetaOutcome::Rejected(rejection) = self.catalog.propose_as(origin, op).await? {
            return Err(AdminError::Refused(rejection));
        }
        let begun = tokio::time::Instant::now();
        loop {
            let survey = self.local.survey_quarantine().await;
            let copies = survey.shards.into_iter();
            let copies =
                copies.filter(|copy| (copy.shard_id, copy.group_id) == (tombstone.shard_id, tombstone.group_id));
            let pending: Vec<String> = copies.map(|copy| copy.node_name).chain(survey.unresponsive).collect();
            if pending.is_empty() {
                return Ok(());
            }
            if begun.elapsed() >= DROP_TIMEOUT {
                return Err(AdminError::Timeout(format!(
                    "shard {} is dropped, but these nodes have not confirmed that they deleted it: {}; a node deletes \
                     its copy once it is online and the shard's Raft group has a leader or is no longer listed",
                    tombstone.shard_id,
                    pending.join(", ")
                )));
            }
            tokio::time::sleep(DROP_POLL_INTERVAL).await;
        }
    }
}

impl StreamAdmin {
    /// Fails if a shard of the removed stream is missing and may not be created again.
    async fn check_not_deleted(&self, stream: &StreamView) -> Result<(), AdminError> {
        let cluster = self.local.view.cluster().unwrap_or_default();
        let mut needed = stream.shards.to_vec();
        needed.retain(|place| first_sequence(&cluster, stream, place.shard).is_none());
        let Some(place) = self.find_missing(&needed).await else {
            return Ok(());
        };
        Err(AdminError::Refused(MetaRejection::BadChange {
            why: format!(
                "stream {:?} was not restored, because its shard {} no longer exists and an empty one would reuse its \
                 sequences. Create a new stream, or restore a backup",
                stream.spec.name, place.index
            ),
        }))
    }

    /// Returns a shard that the leader of its group does not have.
    async fn find_missing(&self, places: &[ShardPlace]) -> Option<ShardPlace> {
        let mut candidates = places.iter().copied();
        let Some(peers) = &self.local.peers else {
            return candidates.find(|place| self.local.groups.directory().get(place.shard).is_none());
        };
        let shards = places.iter().map(|place| pb::ShardPlacement {
            shard_id: place.shard.get(),
            group_id: place.group.get(),
            ..pb::ShardPlacement::default()
        });
        let ping = pb::NodePing {
            shards: shards.collect(),
            ..pb::NodePing::default()
        };
        let groups = places.iter().filter_map(|place| self.local.view.group(place.group));
        let mut nodes = BTreeSet::new();
        groups.for_each(|group| nodes.extend(group.replicas.iter().map(|(_, node)| *node)));
        let calls = nodes
            .into_iter()
            .map(|node| peers.call(node, PeerMethod::NodePing, ping.encode_to_vec().into(), LIST_TIMEOUT));
        let responses = join_all(calls).await.into_iter().flatten();
        let pongs: Vec<_> = responses.filter_map(|pong| pb::NodePong::decode(pong).ok()).collect();
        candidates.find(|place| {
            let mut groups = pongs.iter().flat_map(|pong| &pong.groups);
            groups.any(|group| group.leads && group.group_id == place.group.get())
                && !pongs.iter().any(|pong| pong.shards_here.contains(&place.shard.get()))
        })
    }

    /// Rejects the restore of a stream that has a shard which was deleted or exists only in quarantine.
    ///
    /// This check only gives the caller a clear error. The reconciler never replaces such a shard, so a restore that
    /// the check misses stays in the state `creating`.
    pub(super) async fn check_not_quarantined(
        &self,
        namespace: &str,
        name: &str,
        stream_id: Option<&str>,
    ) -> Result<(), AdminError> {
        if self
            .local
            .view
            .cluster()
            .is_none_or(|cluster| cluster.skipped.is_empty())
        {
            return Ok(());
        }
        let is_meant = |stream: &Arc<StreamView>| {
            let is_restorable = stream.state == v1::StreamState::Removed && !stream.doomed;
            let has_id = stream_id.is_none_or(|id| id.eq_ignore_ascii_case(&stream.id.to_string()));
            is_restorable && has_id && stream.spec.namespace == namespace && stream.spec.name == name
        };
        let candidates = self.local.view.transitional_streams().into_iter().filter(is_meant);
        let removed_us = |stream: &Arc<StreamView>| stream.removed_until.get().saturating_sub(stream.grace_us);
        let Some(stream) = candidates.max_by_key(removed_us) else {
            return Ok(());
        };
        let survey = self.local.survey_quarantine().await;
        let found = survey.shards.iter().find(|copy| {
            copy.cause() == v1::QuarantineCause::UnknownGroup
                && stream.shards.iter().any(|place| place.shard.get() == copy.shard_id)
        });
        let Some(copy) = found else {
            return self.check_not_deleted(&stream).await;
        };
        let (shard, node) = (copy.shard_id, &copy.node_name);
        Err(AdminError::Refused(MetaRejection::BadChange {
            why: format!(
                "stream {name:?} was not restored, because that could replace its shard {shard}, which is quarantined \
                 on node {node}. Export the messages with `mainstem quarantine read {shard}`, run `mainstem \
                 quarantine drop {shard}`, and try again"
            ),
        }))
    }
}
