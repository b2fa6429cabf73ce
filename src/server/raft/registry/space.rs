//! Keeps replication from filling a follower's disk, so that the follower can still apply a purge or a removal.
//!
//! Followers report a shortage in their heartbeat responses.
//!
//! | Free space of a follower | Effect |
//! |---|---|
//! | Below `storage.min_free` | The leader rejects publishes if the other responsive voters are not a quorum. |
//! | Below half of it | The follower rejects entries that store messages, and the leader retains no log for it. |
//!
//! A full follower still votes, and accepts other entries and the catalog's log. Once it has rejected an entry, it
//! receives later purges in a snapshot, which omits the purged messages.
//!
//! Publishes may be in flight when a quorum of disks fills up, and no purge can commit before them. A full follower
//! therefore accepts a retried entry that is still uncommitted, down to an eighth of `storage.min_free`.

use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use crate::Groups;
use crate::model::GroupId;
use crate::types::{Entry, Mainstem};
use crate::wire::internal::{self as pb, group_command::Op};

/// Time for which a new leader assumes that all its followers are responsive.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Groups {
    /// Returns this node's shortage of disk space, if it has one.
    pub(super) fn own_low_space(&self) -> Option<pb::LowSpace> {
        let space = self.state().space();
        space.low.then(|| pb::LowSpace {
            free_bytes: space.free,
            needed_bytes: space.needed,
            is_full: space.free < self.state().reserve(),
        })
    }

    /// Returns whether the local replica may accept `request`, given the free disk space.
    pub(super) fn append_fits(
        &self,
        group: GroupId,
        request: &AppendEntriesRequest<Mainstem>,
        opens_stream: bool,
    ) -> bool {
        let Some(space) = self.own_low_space().filter(|space| space.is_full) else {
            return true;
        };
        let last = self.get(group).and_then(|group| group.log().last()).map(|id| id.index);
        let mut missing = request.entries.iter().filter(|entry| Some(entry.log_id.index) > last);
        let Some(entry) = missing.find(|entry| stores_messages(entry)) else {
            return true;
        };
        // A new leader searches for the end of this log. The request writes nothing, and must get its conflict.
        let is_probe = request.prev_log_id.map(|id| id.index) > last;
        // The leader opens a new stream after a rejection. If the entry is still uncommitted then, the quorum needs
        // this replica, and another rejection would block every later purge.
        let is_needed = Some(entry.log_id.index) > request.leader_commit.map(|id| id.index);
        // An entry may be written to both the log and the state.
        let bytes: u64 = request
            .entries
            .iter()
            .filter_map(command)
            .map(|raw| 2 * raw.len() as u64)
            .sum();
        opens_stream && (is_probe || (is_needed && space.free_bytes >= bytes + self.state().reserve() / 4))
    }

    /// If this node leads `group` and has no quorum without the followers that are low on disk space, returns the
    /// shortage of one of them.
    pub fn quorum_low_space(&self, group: GroupId) -> Option<pb::LowSpace> {
        let low = self.groups.read().get(&group)?.hold.low_space();
        if low.is_empty() {
            return None;
        }
        let group = self.get(group).filter(|group| group.is_leader())?;
        let mut voters = group.report().replicas;
        voters.retain(|replica| replica.voter);
        let quorum = voters.len() / 2 + 1;
        let is_new_leader = group.leader.borrow().at.elapsed() < FIRST_RESPONSE_TIMEOUT;
        voters.retain(|voter| is_new_leader || voter.replica == group.replica || voter.is_responsive());
        if voters.iter().filter(|voter| !low.contains_key(&voter.replica)).count() >= quorum {
            return None;
        }
        voters.iter().find_map(|voter| low.get(&voter.replica).copied())
    }
}

fn command(entry: &Entry) -> Option<&Bytes> {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return None;
    };
    Some(&proposal.0)
}

fn stores_messages(entry: &Entry) -> bool {
    let commands = command(entry).and_then(|raw| crate::bundle::unpack(raw.clone()).ok());
    commands.into_iter().flatten().any(|command| match command.op {
        Some(Op::Publish(_)) => true,
        Some(Op::Mirror(mirror)) => !mirror.batches.is_empty(),
        Some(_) | None => false,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::types::{LeaderId, LogId, Proposal};

    fn encode(op: Op) -> Bytes {
        let command = pb::GroupCommand {
            feature_level: crate::machine::migrate::BUNDLE_LEVEL,
            op: Some(op),
        };
        command.encode_to_vec().into()
    }

    #[test]
    fn bundle_stores_messages_only_if_it_has_a_publish() {
        for (last, expected) in [
            (Op::Expire(pb::Expire::default()), false),
            (Op::Publish(pb::Publish::default()), true),
        ] {
            let commands = vec![encode(Op::Consume(pb::Consume::default())), encode(last)];
            let entry = Entry {
                log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, 1),
                payload: EntryPayload::Normal(Proposal(encode(Op::Bundle(pb::Bundle { commands })))),
            };
            assert_eq!(stores_messages(&entry), expected);
        }
    }
}
