//! Planted bugs, which verify that the invariants detect real errors.

use mainstem::model::{GroupId, LogIndex, ReplicaId};
use mainstem_core::wire::internal as pb;
use prost::Message as _;

use super::invariants::Verdict;
use super::node::replica;
use super::world::{Requester, World};
use crate::env::net::{MS, NodeNo};
use crate::requests::Request;

/// A bug that the simulation must catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    SkippedSync,
    /// Like `SkippedSync`, but must be caught by checking each new leader's votes on disk.
    UnsyncedVotes,
    /// Data from a failed fsync is not rewritten.
    TrustedSync,
    LearnersCount,
    EarlyAck,
    /// The messages that an entry removes depend on the replica's cache.
    CachedHeads,
    /// Nodes delete replicas without the catalog's approval.
    UnapprovedDeletions,
    /// Nodes are removed without checking the voters in the log.
    UncheckedRemovals,
    /// Memberships are changed without checking which replicas respond.
    UncheckedChanges,
    /// A re-elected leader uses consumer state from its previous term.
    StaleConsumerState,
    /// An ack advances a consumer past messages that were never recorded as delivered.
    AckMovesNext,
}

/// The node that counts learners as voters.
const FAULTY_NODE: NodeNo = 1;

impl World {
    /// Returns the group's voters, according to the replica that reports the fewest.
    pub fn voters_of(&self, group: GroupId) -> Vec<ReplicaId> {
        let all = self.nodes.iter().filter_map(|node| Some(node.group(group)?.members()));
        let least = all.filter(|m| !m.voters.is_empty()).min_by_key(|m| m.voters.len());
        least.map(|m| m.voters.into_iter().collect()).unwrap_or_default()
    }

    /// Adds a learner on each node without a voter, then rewrites one voter's log so that it counts the learners as
    /// voters.
    pub fn plant_voters(&mut self) -> Verdict {
        let groups: Vec<GroupId> = self.scenario.groups.iter().map(|(group, _)| *group).collect();
        for group in groups {
            let (voters, leader) = (self.voters_of(group), self.leader(group));
            for no in 1..=self.scenario.nodes {
                let new = replica(group, no);
                if let Some(leader) = leader
                    && !voters.contains(&new)
                {
                    self.request(
                        leader,
                        group,
                        Request::AddLearner(new),
                        Requester::Change(format!("add learner {new}")),
                    )?;
                    self.run_until(self.now + 200 * MS)?;
                }
            }
            self.crash(FAULTY_NODE, false)?;
            self.rewrite(group);
            self.note(format_args!("n{FAULTY_NODE} counts the learners of {group} as voters"));
            self.start(FAULTY_NODE)?;
        }
        Ok(())
    }

    fn rewrite(&mut self, group: GroupId) {
        let store = self.node(FAULTY_NODE).open().expect("the store is intact");
        let log = store.log();
        let meta = log.meta(group).expect("the log can be read");
        let first = meta.first.expect("the log has entries");
        let end = meta.last.map_or(first, LogIndex::next);
        let entries = log.read(group, first, end, usize::MAX).expect("the log can be read");
        let entries = entries.into_iter().map(|(index, raw)| {
            let mut entry = pb::LogEntry::decode(raw).expect("a log entry can be decoded");
            if let Some(pb::log_entry::Payload::Membership(members)) = &mut entry.payload {
                for config in &mut members.configs {
                    config.replicas = members.replicas.clone();
                }
            }
            (index, entry.encode_to_vec().into())
        });
        let entries: Vec<(_, bytes::Bytes)> = entries.collect();
        log.truncate_after(group, None, Box::new(|result| result.expect("the log can be written")));
        store.commit_waiting();
        log.append(
            group,
            entries,
            Box::new(|result| result.expect("the log can be written")),
        );
        store.commit_waiting();
    }
}
