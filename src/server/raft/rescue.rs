//! Makes one stopped replica the only voter of a group that has permanently lost its quorum. Entries that only the other
//! replicas had are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc;

use openraft::EntryPayload;
use openraft::impls::EmptyNode;
use prost::Message;

use super::codec::{self, AppliedMarker};
use super::log::GroupLog;
use super::types::{Entry, LeaderId, LogId, Membership, Proposal, StoredMembership, Vote};
use crate::model::{GroupId, LogIndex, ReplicaId, Term};
use crate::storage::{Done, LogDb, StateDb, StorageError, Store};
use crate::wire::internal as pb;

/// The log is read in parts of this size.
const READ_BYTES: usize = 4 << 20;

/// The stored Raft state of a replica.
pub struct OfflineReplica {
    group: GroupId,
    log: GroupLog,
    owner: Option<ReplicaId>,
    last: LogId,
    committed: Option<LogId>,
    /// Whether the applied state is ahead of the log, which can happen after a power failure.
    is_log_behind: bool,
    vote_term: u64,
    members: StoredMembership,
    /// The last unapplied index of each leader.
    leader_ends: BTreeMap<LeaderId, u64>,
    /// The shards whose settings an unapplied entry changes.
    updated_shards: Vec<u64>,
}

/// The entries that make a replica the only voter.
#[derive(Debug, Clone)]
pub struct SoleVoter {
    /// The replica that owns the log, and the lowest term of the entries.
    pub recovery: pb::GroupRecovery,
    pub learners: Vec<u64>,
    /// Applied before any entry that the new leader accepts.
    pub commands: Vec<pb::GroupCommand>,
}

/// Submits a write to the log.
pub(super) type LogWrite = Box<dyn FnOnce(&LogDb, Done) + Send>;

fn failed(e: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(e)
}

fn decode(command: &Proposal) -> io::Result<pb::GroupCommand> {
    pb::GroupCommand::decode(command.0.clone()).map_err(failed)
}

/// Returns the cluster version that was in effect when the command was written, or that the command sets.
fn version_of(command: &pb::GroupCommand) -> u32 {
    if let Some(pb::group_command::Op::Meta(meta)) = &command.op
        && let Some(pb::meta_command::Op::SetClusterVersion(set)) = &meta.op
    {
        return set.version;
    }
    command.feature_level
}

/// Calls `each` with the entries from the index `from` on.
fn visit(log: &GroupLog, mut from: u64, mut each: impl FnMut(Entry) -> io::Result<()>) -> io::Result<()> {
    loop {
        let entries = log.read_range(from, u64::MAX, READ_BYTES)?;
        let Some(last) = entries.last() else { return Ok(()) };
        from = last.log_id.index + 1;
        entries.into_iter().try_for_each(&mut each)?;
    }
}

impl OfflineReplica {
    /// Reads the replica's state. Returns `None` if the group has no log on this node.
    pub fn read(store: &Store, group: GroupId) -> io::Result<Option<Self>> {
        Self::read_from(store.log(), store.state(), group)
    }

    pub(super) fn read_from(db: &LogDb, state: &StateDb, group: GroupId) -> io::Result<Option<Self>> {
        let log = GroupLog::open(db.clone(), group)?;
        let Some(last) = log.last() else { return Ok(None) };
        let marker = state.applied(group).map_err(failed)?;
        let marker = marker.map(|(_, raw)| AppliedMarker::decode(&raw)).transpose()?;
        let applied = marker.as_ref().and_then(|marker| marker.applied);
        let ahead = applied.filter(|applied| applied.index > last.index);
        let meta = db.meta(group).map_err(failed)?;
        let vote = meta.vote.map(|raw| codec::decode_vote(&raw)).transpose()?;
        let mut replica = Self {
            group,
            log: log.clone(),
            owner: meta.owner,
            last: ahead.unwrap_or(last),
            committed: applied.max(log.committed()),
            is_log_behind: ahead.is_some(),
            vote_term: vote.map_or(0, |vote| vote.leader_id.term),
            members: marker.map(|marker| marker.membership).unwrap_or_default(),
            leader_ends: BTreeMap::new(),
            updated_shards: Vec::new(),
        };
        visit(&log, applied.map_or(0, |applied| applied.index + 1), |entry| {
            replica.add_unapplied(entry)
        })?;
        Ok(Some(replica))
    }

    fn add_unapplied(&mut self, Entry { log_id, payload }: Entry) -> io::Result<()> {
        self.leader_ends.insert(log_id.leader_id, log_id.index);
        match payload {
            // As usual in Raft, the last membership in the log applies, whether or not it is committed.
            EntryPayload::Membership(members) => self.members = StoredMembership::new(Some(log_id), members),
            EntryPayload::Normal(command) => {
                if let Some(pb::group_command::Op::UpdateShard(update)) = decode(&command)?.op {
                    self.updated_shards.push(update.shard_id);
                }
            }
            EntryPayload::Blank => {}
        }
        Ok(())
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
        let sets = self.members.membership().get_joint_config().iter();
        sets.map(|set| set.iter().map(|id| ReplicaId::new(*id)).collect())
            .collect()
    }

    /// Returns the voters and learners.
    pub fn members(&self) -> Vec<u64> {
        self.members.nodes().map(|(id, _)| *id).collect()
    }

    /// Returns the highest cluster version found in the log. Purged entries may have set a higher one.
    pub fn version(&self) -> io::Result<u32> {
        let mut version = 1;
        visit(&self.log, 0, |entry| {
            if let EntryPayload::Normal(command) = entry.payload {
                version = version.max(version_of(&decode(&command)?));
            }
            Ok(())
        })?;
        Ok(version)
    }

    /// Describes the replica, so that it can be compared with those of other nodes.
    pub(super) fn describe(&self, replica: ReplicaId) -> pb::SurvivingReplica {
        let ends = self.leader_ends.iter();
        let sets = self.members.membership().get_joint_config().iter();
        pb::SurvivingReplica {
            group_id: self.group.get(),
            replica_id: replica.get(),
            last: Some(codec::log_id_to_pb(&self.last)),
            committed: self.committed.as_ref().map(codec::log_id_to_pb),
            leader_ends: ends
                .map(|(leader, index)| codec::log_id_to_pb(&LogId::new(*leader, *index)))
                .collect(),
            term: self.term(),
            voter_sets: sets
                .map(|set| pb::VoterSet {
                    replicas: set.iter().copied().collect(),
                })
                .collect(),
            updated_shards: self.updated_shards.clone(),
            contact_us: 0,
        }
    }

    fn term(&self) -> u64 {
        self.vote_term.max(self.last.leader_id.term)
    }

    /// Returns whether the log already has this recovery. The group may have gained other voters since.
    pub(super) fn has_recovered(&self, recovery: &pb::GroupRecovery) -> bool {
        self.members
            .log_id()
            .is_some_and(|id| id.leader_id.term >= recovery.term)
    }

    /// Makes the replica the only voter. The change is durable when this method returns.
    pub fn make_only_voter(&self, store: &Store, voter: SoleVoter) -> io::Result<()> {
        for write in self.writes(voter)? {
            wait(|done| write(store.log(), done))?;
        }
        Ok(())
    }

    /// Returns the writes that make the replica the only voter. The membership comes last, so an interruption leaves the
    /// group without a quorum.
    pub(super) fn writes(&self, voter: SoleVoter) -> io::Result<Vec<LogWrite>> {
        let (group, node_id) = (self.group, voter.recovery.replica_id);
        // Use a new term so that the log IDs differ from those of every other replica.
        let term = voter.recovery.term.max(self.term() + 1);
        let members = voter.learners.into_iter().chain([node_id]);
        let members = BTreeMap::from_iter(members.map(|id| (id, EmptyNode::new())));
        let alone = Membership::new(vec![BTreeSet::from([node_id])], members).map_err(failed)?;
        let commands = voter.commands.iter();
        let commands = commands.map(|command| EntryPayload::Normal(Proposal(command.encode_to_vec().into())));
        let payloads = commands.chain([EntryPayload::Membership(alone)]);
        let entries = Vec::from_iter(payloads.zip(self.last.index + 1..).map(|(payload, index)| {
            let log_id = LogId::new(LeaderId { term, node_id }, index);
            (LogIndex::new(index), codec::encode_entry(&Entry { log_id, payload }))
        }));
        let mut writes: Vec<LogWrite> = Vec::new();
        if self.is_log_behind {
            // Move the start of the log up to the applied state, so that the new entries follow it.
            let (upto, last) = (LogIndex::new(self.last.index), codec::encode_log_id(&self.last));
            writes.push(Box::new(move |log, done| log.purge(group, upto, last, done)));
        }
        let vote = codec::encode_vote(&Vote::new(term, node_id));
        writes.push(Box::new(move |log, done| log.save_vote(group, vote, done)));
        writes.push(Box::new(move |log, done| log.append(group, entries, done)));
        Ok(writes)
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
