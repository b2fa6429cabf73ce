//! Offline recovery of a group that has permanently lost its quorum.
//!
//! A rescue makes one replica, on a stopped node, the group's only voter. Entries that only the other replicas had are
//! lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::impls::EmptyNode;
use prost::Message;

use super::codec::{self, AppliedMarker};
use super::log::GroupLog;
use super::types::{Entry, LeaderId, LogId, Membership, Proposal, Vote};
use crate::model::{GroupId, LogIndex, ReplicaId, Term};
use crate::storage::{Done, StorageError, Store};
use crate::wire::internal as pb;

/// The Raft state of a replica on a stopped node.
pub struct OfflineReplica {
    group: GroupId,
    owner: Option<ReplicaId>,
    last: LogId,
    /// Whether the applied state is ahead of the log, which can happen after a power failure.
    is_log_behind: bool,
    vote_term: u64,
    members: Membership,
    /// Highest cluster version found in the log.
    version: u32,
}

fn failed(e: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(e)
}

/// Returns the cluster version that was in effect when the command was written, or that the command sets.
fn version_of(command: &Proposal) -> io::Result<u32> {
    let command = pb::GroupCommand::decode(command.0.clone()).map_err(failed)?;
    if let Some(pb::group_command::Op::Meta(meta)) = &command.op
        && let Some(pb::meta_command::Op::SetClusterVersion(set)) = &meta.op
    {
        return Ok(set.version);
    }
    Ok(command.feature_level)
}

impl OfflineReplica {
    /// Reads the replica's state. Returns `None` if the group has no log on this node.
    pub fn read(store: &Store, group: GroupId) -> io::Result<Option<Self>> {
        let log = GroupLog::open(store.log().clone(), group)?;
        let Some(last) = log.last() else { return Ok(None) };
        let marker = store.state().applied(group).map_err(failed)?;
        let marker = marker.map(|(_, raw)| AppliedMarker::decode(&raw)).transpose()?;
        let applied = marker.as_ref().and_then(|marker| marker.applied);
        let ahead = applied.filter(|applied| applied.index > last.index);
        let mut members = marker
            .map(|marker| marker.membership.membership().clone())
            .unwrap_or_default();
        let mut version = 1;
        // As usual in Raft, the last membership in the log applies, whether or not it is committed.
        for entry in log.read_range(0, last.index + 1, usize::MAX)? {
            // Ignore applied membership entries: a snapshot with a later membership may have been installed over them.
            let is_applied = applied.is_some_and(|applied| entry.log_id.index <= applied.index);
            match entry.payload {
                EntryPayload::Membership(later) if !is_applied => members = later,
                EntryPayload::Normal(command) => version = version.max(version_of(&command)?),
                EntryPayload::Membership(_) | EntryPayload::Blank => {}
            }
        }
        let meta = store.log().meta(group).map_err(failed)?;
        let vote = meta.vote.map(|raw| codec::decode_vote(&raw)).transpose()?;
        Ok(Some(Self {
            group,
            owner: meta.owner,
            last: ahead.unwrap_or(last),
            is_log_behind: ahead.is_some(),
            vote_term: vote.map_or(0, |vote| vote.leader_id.term),
            members,
            version,
        }))
    }

    /// Returns the replica that owns the log, or `None` if the log was created by a version that did not record the
    /// owner.
    pub fn owner(&self) -> Option<ReplicaId> {
        self.owner
    }

    /// Returns the term, leader and index of the last log entry. The replica with the greatest tuple has the most
    /// up-to-date log. The leader ID is included because openraft allows more than one leader per term.
    pub fn last_log_id(&self) -> (Term, u64, LogIndex) {
        let leader = self.last.leader_id;
        (Term::new(leader.term), leader.node_id, LogIndex::new(self.last.index))
    }

    /// Returns the voter sets. There are two during joint consensus, and each needs a majority.
    pub fn voter_sets(&self) -> Vec<BTreeSet<ReplicaId>> {
        let sets = self.members.get_joint_config().iter();
        sets.map(|set| set.iter().map(|id| ReplicaId::new(*id)).collect())
            .collect()
    }

    /// Returns the highest cluster version found in the log. Purged entries may have set a higher one.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Makes `replica`, which must own this log, the only voter. The command `first`, if given, is appended right after
    /// the membership change. The change is durable when this method returns.
    pub fn make_only_voter(
        &self,
        store: &Store,
        replica: ReplicaId,
        first: Option<pb::GroupCommand>,
    ) -> io::Result<()> {
        // Use a new term so that the log IDs differ from those of every other replica.
        let term = self.vote_term.max(self.last.leader_id.term) + 1;
        let leader_id = LeaderId {
            term,
            node_id: replica.get(),
        };
        let mut nodes: BTreeMap<u64, EmptyNode> = self.members.nodes().map(|(id, _)| (*id, EmptyNode::new())).collect();
        nodes.insert(replica.get(), EmptyNode::new());
        let alone = Membership::new(vec![BTreeSet::from([replica.get()])], nodes).map_err(failed)?;
        let first = first.map(|command| EntryPayload::Normal(Proposal(command.encode_to_vec().into())));
        let payloads = [EntryPayload::Membership(alone)].into_iter().chain(first);
        let entries = payloads.zip(self.last.index + 1..).map(|(payload, index)| {
            let log_id = LogId::new(leader_id, index);
            (LogIndex::new(index), codec::encode_entry(&Entry { log_id, payload }))
        });
        let (log, group) = (store.log(), self.group);
        if self.is_log_behind {
            // Move the start of the log up to the applied state, so that the new entry follows it.
            let upto = LogIndex::new(self.last.index);
            wait(|done| log.purge(group, upto, codec::encode_log_id(&self.last), done))?;
        }
        let vote: Bytes = codec::encode_vote(&Vote::new(term, replica.get()));
        wait(|done| log.save_vote(group, vote, done))?;
        wait(|done| log.append(group, entries.collect(), done))
    }
}

/// Submits a log write and blocks until it completes.
fn wait(write: impl FnOnce(Done)) -> io::Result<()> {
    let (sender, receiver) = mpsc::sync_channel::<Result<(), StorageError>>(1);
    write(Box::new(move |result| {
        // Cannot fail, because the caller is blocked on the receiver.
        let _ = sender.send(result);
    }));
    receiver.recv().map_err(failed)?.map_err(failed)
}
