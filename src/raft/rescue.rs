//! Recovery of a group that has lost most of its voters for good: one replica, on a node that is not running, becomes
//! the only voter. Entries that only the other replicas had are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::impls::EmptyNode;
use prost::Message;

use super::codec::{self, Marker};
use super::log_store::GroupLog;
use super::types::{Entry, LeaderId, LogId, Membership, Proposal, Vote};
use crate::model::{GroupId, LogIndex, ReplicaId, Term};
use crate::storage::{Done, StorageError, Store};
use crate::wire::internal as pb;

/// The state of a group's replica on a node that is not running.
pub struct Left {
    group: GroupId,
    owner: Option<ReplicaId>,
    last: LogId,
    /// After a power failure, the log may lack the end of what is applied.
    is_log_behind: bool,
    voted: u64,
    members: Membership,
    /// The highest cluster version that the log shows.
    version: u32,
}

fn failed(e: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(e)
}

/// The cluster version that all nodes knew when a command was written.
fn version_of(command: &Proposal) -> io::Result<u32> {
    let command = pb::GroupCommand::decode(command.0.clone()).map_err(failed)?;
    if let Some(pb::group_command::Op::Meta(meta)) = &command.op
        && let Some(pb::meta_command::Op::SetClusterVersion(set)) = &meta.op
    {
        return Ok(set.version);
    }
    Ok(command.feature_level)
}

impl Left {
    /// Reads the replica's state; `None`: the group has no data here.
    pub fn read(store: &Store, group: GroupId) -> io::Result<Option<Self>> {
        let log = GroupLog::open(store.log().clone(), group)?;
        let Some(last) = log.last() else { return Ok(None) };
        let marker = store.state().applied(group).map_err(failed)?;
        let marker = marker.map(|(_, raw)| Marker::decode(&raw)).transpose()?;
        let applied = marker.as_ref().and_then(|marker| marker.applied);
        let ahead = applied.filter(|applied| applied.index > last.index);
        let mut members = marker
            .map(|marker| marker.membership.membership().clone())
            .unwrap_or_default();
        let mut version = 1;
        // As in every replica, the last membership in the log counts, committed or not.
        for entry in log.read_range(0, last.index + 1, usize::MAX)? {
            // A snapshot may have been installed over the log, with later members.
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
            voted: vote.map_or(0, |vote| vote.leader_id.term),
            members,
            version,
        }))
    }

    /// The replica that the log belongs to; `None`: a version made it that did not record this.
    pub fn owner(&self) -> Option<ReplicaId> {
        self.owner
    }

    /// The end of its log. Of two replicas, Raft would elect the one with the later end; terms are
    /// compared first, then leaders, since a term can have two.
    pub fn end(&self) -> (Term, u64, LogIndex) {
        let leader = self.last.leader_id;
        (Term::new(leader.term), leader.node_id, LogIndex::new(self.last.index))
    }

    /// The voters: one set, or two of which each needs a majority.
    pub fn voter_sets(&self) -> Vec<BTreeSet<ReplicaId>> {
        let sets = self.members.get_joint_config().iter();
        sets.map(|set| set.iter().map(|id| ReplicaId::new(*id)).collect())
            .collect()
    }

    /// The highest cluster version that the log shows. It may have been raised in entries that are purged.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Makes a replica, the owner of this log, the only voter; `first` is then applied before anything else. Durable on return.
    pub fn make_only_voter(
        &self,
        store: &Store,
        replica: ReplicaId,
        first: Option<pb::GroupCommand>,
    ) -> io::Result<()> {
        // A new term, so that no other replica has an entry with this id.
        let term = self.voted.max(self.last.leader_id.term) + 1;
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
            // The new entry follows what is applied, and the log goes on from there.
            let upto = LogIndex::new(self.last.index);
            wait(|done| log.purge(group, upto, codec::encode_log_id(&self.last), done))?;
        }
        let vote: Bytes = codec::encode_vote(&Vote::new(term, replica.get()));
        wait(|done| log.save_vote(group, vote, done))?;
        wait(|done| log.append(group, entries.collect(), done))
    }
}

/// Waits for a write of the committer.
fn wait(write: impl FnOnce(Done)) -> io::Result<()> {
    let (sender, receiver) = mpsc::sync_channel::<Result<(), StorageError>>(1);
    write(Box::new(move |result| {
        // The caller waits for the result.
        let _ = sender.send(result);
    }));
    receiver.recv().map_err(failed)?.map_err(failed)
}
