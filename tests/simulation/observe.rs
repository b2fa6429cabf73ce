//! Observes the nodes from outside and checks the invariants.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt as _;
use mainstem::model::{GroupId, LogIndex, ReplicaId, Sequence, ShardId};
use mainstem::raft::Group;
use mainstem::storage::Store;
use mainstem_core::wire::internal as pb;
use openraft::{EntryPayload, RaftLogReader as _};
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use super::invariants::log_matching::{Entry, Leader};
use super::invariants::one_leader::Members;
use super::invariants::{Invariants, Verdict, violation};
use super::node::ObservedStatus;
use super::world::{Planted, World};
use crate::env::net::NodeNo;
use crate::invariants::durability::PURGED;
use crate::workload::clients::token_of;

impl World {
    /// Checks every replica of a node.
    pub fn observe(&mut self, no: NodeNo) -> Verdict {
        let node = &mut self.nodes[no - 1];
        let boot = node.boot;
        let Some(run) = node.run.as_mut() else {
            return Ok(());
        };
        let mut notes = Vec::new();
        let groups = run.groups.all();
        let is_unexpected = |fault: &(_, _, _)| !self.cluster.failed.contains(&fault.1);
        if groups.iter().any(|group| group.fault().is_some())
            && let Some(fault) = run.groups.faults().into_iter().find(is_unexpected)
        {
            return Err(violation(
                "no replica fails unexpectedly",
                format!("node {no}: {fault:?}"),
            ));
        }
        let store_id = run.store.identity().store_id;
        for group in &groups {
            self.invariants.one_owner.runs(group.replica, store_id)?;
            let status = group.status();
            let now = ObservedStatus {
                term: status.term,
                leader: status.leader,
                is_leader: status.is_leader,
                applied: status.last_applied.map_or(0, |i| i.get()),
                last: status.last_log,
            };
            let before = run.seen.get(&group.id).cloned().unwrap_or_default();
            if now == before {
                continue;
            }
            if (before.term, before.leader, before.is_leader) != (now.term, now.leader, now.is_leader) {
                let leads = if now.is_leader { " leads" } else { "" };
                let leader = now.leader.map_or(0, |l| l.get());
                notes.push(format!(
                    "n{no} {} {} {}: {leader}{leads}",
                    group.id, group.replica, now.term
                ));
            }
            let term_of = |index: u64| match group.log().id_at(index) {
                Ok(id) => Some((id.leader_id.term, id.leader_id.node_id)),
                Err(_) if group.log().purged().is_some_and(|p| p.index >= index) => Some(PURGED),
                Err(_) => None,
            };
            if now.is_leader && (before.term, before.is_leader) != (now.term, true) {
                let id = (now.term.get(), group.replica.get());
                let at = group.members().index;
                let members = match between(group, at, at).remove(&at.get()) {
                    Some(LogItem::Members(members)) => Some(members),
                    _ => None,
                };
                let elected = &mut self.invariants.one_leader;
                elected.check_leader(group.id, id, boot, at.get(), members.as_ref())?;
                // A leader that was deposed before it was observed may be missing later acknowledgements.
                if elected.is_latest(group.id, id) {
                    let stays = &self.invariants.durability;
                    stays.check_leader(group.id, group.replica, id, term_of)?;
                }
            }
            if now.applied > before.applied {
                notes.push(format!("n{no} {} {} applied #{}", group.id, group.replica, now.applied));
                for index in before.applied + 1..=now.applied {
                    if let Some(term) = term_of(index).filter(|t| *t != PURGED) {
                        self.invariants
                            .log_matching
                            .applied(group.id, index, term, group.replica)?;
                    }
                }
            }
            run.seen.insert(group.id, now);
        }
        let state = run.store.state();
        let mut changed = false;
        for group in &groups {
            // Read the index from the state, which is ahead of the replica's metrics.
            let applied = state.applied_index(group.id).unwrap_or_default();
            let known = run.applied.insert(group.id, applied);
            let before = known.unwrap_or_default();
            // A log starts at #0 with the initial membership.
            let from = if before.get() == 0 { before } else { before.next() };
            // Read entries before they are applied, because they may be purged right afterwards.
            let ahead = run.ahead.entry(group.id).or_default();
            if let Some(last) = group.log().last().filter(|last| last.index >= from.get()) {
                // The entries are the same as long as the last one is. `compare_logs` checks this property.
                let range = LogRange {
                    replica: group.replica,
                    from,
                    last: last.index,
                    last_term: (last.leader_id.term, last.leader_id.node_id),
                };
                if run.read_ahead.insert(group.id, range) != Some(range) {
                    ahead.extend(between(group, from, LogIndex::new(last.index)));
                }
            }
            if applied <= before {
                continue;
            }
            if known.is_some() && !ahead.contains_key(&from.get()) {
                notes.push(format!("n{no} {} {} has a snapshot", group.id, group.replica));
                self.snapshots += 1;
            }
            changed = true;
            let own = |id| state.applied_index(id).map_or(0, LogIndex::get);
            let later = ahead.split_off(&applied.next().get());
            for (index, entry) in std::mem::replace(ahead, later) {
                let held = &mut self.invariants.seal_before_adopt;
                match entry {
                    LogItem::Members(members) => self.invariants.one_leader.committed(group.id, members),
                    LogItem::Command(command) => {
                        self.bundles += u64::from(matches!(command.op, Some(pb::group_command::Op::Bundle(_))));
                        held.applied(group.id, index, &command, group.replica, own)?;
                    }
                    LogItem::Nothing => {}
                }
            }
        }
        if changed {
            let shards = state
                .shards()
                .map_err(|e| violation("state can be read", format!("node {no}: {e}")))?;
            for (shard, group, record) in shards {
                let record = pb::ShardRecord::decode(record).expect("a record can be read");
                let applied = state.applied_index(group).map_or(0, LogIndex::get);
                let (held, by) = (&mut self.invariants, format!("node {no}"));
                held.seal_before_adopt
                    .check_record(shard, group, &record, &by, applied)?;
                held.determinism.check_record(shard, group, applied, &record, &by)?;
            }
        }
        let mut shared = run.groups.directory().all();
        shared.sort_by_key(|s| s.shard);
        for shard in shared {
            let positions = shard.positions();
            let next = run.next.entry(shard.shard).or_insert(Sequence::FIRST);
            if positions.tail <= *next {
                continue;
            }
            let Some(group) = run.groups.get(shard.group()) else {
                continue;
            };
            let found = run
                .store
                .state()
                .read_batches(shard.shard, *next, usize::MAX)
                .map_err(|e| violation("state can be read", format!("node {no}: {e}")))?;
            if *next < positions.floor {
                // Skip messages that were removed before they were observed.
                let first = found.first().map_or(positions.floor, |batch| batch.base);
                *next = first.min(positions.floor);
            }
            for batch in found {
                self.invariants
                    .dense
                    .check_batch(shard.shard, *next, &batch, group.replica)?;
                *next = batch.end();
            }
            if *next < positions.tail {
                return Err(violation(
                    "sequences are dense",
                    format!(
                        "node {no} has the tail {} of {}, but batches up to {next}",
                        positions.tail, shard.shard
                    ),
                ));
            }
        }
        for note in notes {
            self.note(format_args!("{note}"));
        }
        Ok(())
    }

    /// Records the votes that a node has on disk.
    pub fn observe_votes(&mut self, no: NodeNo) {
        let node = &self.nodes[no - 1];
        let Some(run) = &node.run else { return };
        let log = run.store.log();
        for group in log.groups() {
            let meta = log.meta(group).unwrap_or_default();
            // A log's owner is written before anything else.
            if let (Some(voter), Some(vote)) = (meta.owner, meta.vote) {
                let vote = pb::Vote::decode(vote).expect("a vote can be read");
                self.invariants.one_leader.stored(group, voter, &vote, node.boot);
            }
        }
    }

    /// Records which replicas' logs a node has on disk.
    pub fn observe_disk(&mut self, no: NodeNo) -> Verdict {
        let Some(run) = self.nodes[no - 1].run.as_ref().filter(|run| run.plane.is_some()) else {
            return Ok(());
        };
        let log = run.store.log();
        let of = |group: GroupId| {
            let meta = log.meta(group).ok()?;
            Some((group, (meta.owner?, meta.last.map_or(0, LogIndex::get))))
        };
        let logs = log.groups().into_iter().filter_map(of).collect();
        let Invariants {
            catalog,
            log_matching,
            one_leader,
            one_owner,
            ..
        } = &mut self.invariants;
        let (upto, members) = (|group| log_matching.upto(group), |group| one_leader.members(group));
        let gone = catalog.check_disk(no, logs, upto, members)?;
        gone.into_iter().for_each(|replica| one_owner.record_deleted(replica));
        Ok(())
    }

    /// Returns a group's log on a node's disk, by index.
    fn log_of(&self, no: NodeNo, group: GroupId) -> Option<BTreeMap<u64, Entry>> {
        let store = &self.nodes[no - 1].run.as_ref()?.store;
        let meta = store.log().meta(group).ok()?;
        let (first, last) = (meta.first?, meta.last?);
        let entries = store.log().read(group, first, last.next(), usize::MAX).ok()?;
        let parsed = entries.into_iter().map(|(index, raw)| {
            let entry = pb::LogEntry::decode(raw.clone()).expect("a log entry can be decoded");
            let term = entry.id.map_or((0, 0), |id| (id.term, id.leader));
            (index.get(), (term, xxh3_64(&raw)))
        });
        Some(parsed.collect())
    }

    /// Checks log matching between all running replicas of each group.
    pub fn compare_logs(&self) -> Verdict {
        // This planted bug starts with a log mismatch. The test must catch its consequences instead.
        if self.scenario.planted == Some(Planted::LearnersCount) {
            return Ok(());
        }
        for group in self.groups() {
            let logs: Vec<(ReplicaId, BTreeMap<u64, Entry>)> = (1..=self.nodes.len())
                .filter_map(|no| Some((self.nodes[no - 1].group(group)?.replica, self.log_of(no, group)?)))
                .collect();
            for (at, a) in logs.iter().enumerate() {
                for b in &logs[at + 1..] {
                    self.invariants.log_matching.compare(group, (a.0, &a.1), (b.0, &b.1))?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether every member of each group has applied the leader's whole log.
    pub fn is_settled(&self) -> bool {
        if !self.catalog.moving.is_empty() || !self.former.is_empty() {
            return false;
        }
        self.groups().into_iter().all(|group| {
            let Some(leader) = self.leader(group).and_then(|no| self.nodes[no - 1].group(group)) else {
                return false;
            };
            let (goal, members) = (leader.status(), leader.members());
            goal.last_applied == goal.last_log
                && !members.joint
                && members.voters.iter().chain(&members.learners).all(|replica| {
                    let found = self.places.get(replica).and_then(|no| self.nodes[no - 1].group(group));
                    found.is_some_and(|found| {
                        let status = found.status();
                        found.replica == *replica
                            && status.last_applied == goal.last_applied
                            && status.term == goal.term
                    })
                })
        })
    }

    /// Checks the final state of every member.
    pub fn compare_states(&self) -> Verdict {
        let mut held = BTreeSet::new();
        for group in self.groups() {
            let Some(leader) = self.leader(group).and_then(|no| self.nodes[no - 1].group(group)) else {
                return Err(violation("every group eventually has a leader", group.to_string()));
            };
            let members = leader.members();
            let mut first: Option<(ReplicaId, Vec<u8>)> = None;
            for replica in members.voters.iter().chain(&members.learners) {
                let Some(run) = self.places.get(replica).and_then(|no| self.nodes[no - 1].run.as_ref()) else {
                    continue;
                };
                let export = export(&run.store, group);
                match &first {
                    None => first = Some((*replica, export)),
                    Some((other, bytes)) if *bytes != export => {
                        let what = format!(
                            "{other} and {replica} of {group}: {} and {} bytes",
                            bytes.len(),
                            export.len()
                        );
                        return Err(violation("replicas hold the same bytes", what));
                    }
                    Some(_) => {}
                }
                for shared in run.groups.directory().all().into_iter().filter(|s| s.group() == group) {
                    let found = tokens(&run.store, shared.shard);
                    self.invariants
                        .durability
                        .check_stored(shared.shard, *replica, &found)?;
                    held.insert(shared.shard);
                }
            }
        }
        // A shard that is missing everywhere would otherwise pass unnoticed.
        match self.shards.difference(&held).next() {
            None => Ok(()),
            Some(shard) => Err(violation("no shard is lost", shard.to_string())),
        }
    }
}

/// Identifies the entries at the end of a replica's log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LogRange {
    replica: ReplicaId,
    from: LogIndex,
    last: u64,
    last_term: Leader,
}

/// A decoded log entry.
pub enum LogItem {
    Command(Box<pb::GroupCommand>),
    Members(Members),
    Nothing,
}

/// Returns the replica's log entries in `from..=to`, including unsynced ones.
fn between(group: &Group, from: LogIndex, to: LogIndex) -> BTreeMap<u64, LogItem> {
    let mut log = group.log().clone();
    let entries = log.try_get_log_entries(from.get()..to.get() + 1).now_or_never();
    let entries = entries.expect("the read does not block").expect("the log can be read");
    let entered = entries.into_iter().map(|entry| {
        let (index, by) = (entry.log_id.index, entry.log_id.leader_id);
        let entered = match entry.payload {
            EntryPayload::Normal(proposal) => {
                let command = pb::GroupCommand::decode(proposal.0).expect("a command can be read");
                LogItem::Command(Box::new(command))
            }
            EntryPayload::Membership(members) => {
                let sets = members.get_joint_config().iter();
                let voters = sets.map(|set| set.iter().copied().map(ReplicaId::new).collect());
                LogItem::Members(Members {
                    index,
                    term: (by.term, by.node_id),
                    voters: voters.collect(),
                })
            }
            EntryPayload::Blank => LogItem::Nothing,
        };
        (index, entered)
    });
    entered.collect()
}

/// Exports a group's complete state.
fn export(store: &Store, group: GroupId) -> Vec<u8> {
    let mut out = Vec::new();
    let sink = |chunk: bytes::Bytes| {
        out.extend_from_slice(&chunk);
        true
    };
    store.state().export_group(group, sink).expect("state can be read");
    out
}

/// Returns the sequences at which each token is stored.
fn tokens(store: &Store, shard: ShardId) -> BTreeMap<u64, Vec<Sequence>> {
    let mut found: BTreeMap<u64, Vec<Sequence>> = BTreeMap::new();
    for batch in store.state().batches(shard, Sequence::FIRST) {
        let batch = batch.expect("state can be read");
        if let Some(token) = token_of(&batch.batch) {
            found.entry(token).or_default().push(batch.base);
        }
    }
    found
}
