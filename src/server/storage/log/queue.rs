//! The committer's request queue. Each group has its own FIFO. Votes and catalog requests are served first, and the
//! remaining groups are served round-robin.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::bodies::EntryBytes;
use crate::error::StorageError;
use crate::model::{GroupId, LogIndex, ReplicaId};

/// Completion callback. Called once, normally on the committer thread, or immediately on the caller's thread if the
/// store is closed. It must return quickly, because it delays every group.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A write operation on a group's log.
#[derive(Debug)]
pub(crate) enum Op {
    Append(Vec<(LogIndex, EntryBytes)>),
    /// Rewrites these entries as inline records, provided that their bodies are still in this closed payload file.
    StoreInline(u64, Vec<(LogIndex, Bytes)>),
    Vote(Bytes),
    /// Removes all entries after this index, or all entries if `None`.
    Truncate(Option<LogIndex>),
    /// Removes all entries up to and including this index. Also carries the encoded log ID.
    Purge(LogIndex, Bytes),
    Quarantine,
    /// Deletes the log, and records that the given replica may never run on this node again.
    Clear(Option<ReplicaId>),
    SetOwner(ReplicaId),
    /// Writes nothing itself, but causes a group commit, which includes the pending committed log IDs.
    Sync,
}

impl Op {
    pub fn bytes(&self) -> usize {
        const OVERHEAD: usize = 64;
        match self {
            Op::Append(entries) => entries.iter().map(|(_, e)| e.bytes() + OVERHEAD).sum(),
            Op::StoreInline(_, entries) => entries.iter().map(|(_, e)| e.len() + OVERHEAD).sum(),
            Op::Vote(b) | Op::Purge(_, b) => b.len() + OVERHEAD,
            Op::Truncate(_) | Op::Quarantine | Op::Clear(_) | Op::SetOwner(_) | Op::Sync => OVERHEAD,
        }
    }
}

pub(crate) struct Request {
    pub group: GroupId,
    pub op: Op,
    pub done: Done,
    pub queued_at: Instant,
}

#[derive(Default)]
struct GroupQueue {
    requests: VecDeque<Request>,
    /// Number of votes in `requests`.
    votes: usize,
    /// Whether the group is in `QueueState::turn`, the round-robin order. A group with no requests can stay there until
    /// it is next served.
    in_turn: bool,
}

#[derive(Default)]
struct QueueState {
    groups: HashMap<GroupId, GroupQueue>,
    /// Round-robin order of the groups with requests. Each group appears at most once.
    turn: VecDeque<GroupId>,
    /// Groups with a pending vote. These are served first.
    urgent: VecDeque<GroupId>,
    /// The latest committed log ID of each group. These are written with the next group commit.
    committed: BTreeMap<GroupId, Bytes>,
    bytes: usize,
    closing: bool,
}

/// The requests that make up one group commit.
#[derive(Default)]
pub(crate) struct CommitBatch {
    pub requests: Vec<Request>,
    pub committed: BTreeMap<GroupId, Bytes>,
    /// Size of the requests that remain in the queue.
    pub queued_bytes: usize,
}

#[derive(Default)]
pub(crate) struct Queue {
    waiting: Mutex<QueueState>,
    ready: Condvar,
}

impl Queue {
    /// Enqueues a request, or fails it if the store is closing.
    pub fn push(&self, group: GroupId, op: Op, done: Done) {
        let request = Request {
            group,
            op,
            done,
            queued_at: Instant::now(),
        };
        let mut waiting = self.waiting.lock();
        if waiting.closing {
            drop(waiting);
            (request.done)(Err(StorageError::Closed));
            return;
        }
        waiting.add(request);
        drop(waiting);
        self.ready.notify_one();
    }

    /// Enqueues a request that the caller will write on its own thread, so the committer thread is not woken. The
    /// caller must hold the committer's lock and dequeue the request immediately. Returns the request if the queue is
    /// not empty or is closing.
    pub fn push_inline(&self, group: GroupId, op: Op, done: Done) -> Result<(), (Op, Done)> {
        let mut waiting = self.waiting.lock();
        if waiting.closing || !waiting.turn.is_empty() {
            return Err((op, done));
        }
        waiting.add(Request {
            group,
            op,
            done,
            queued_at: Instant::now(),
        });
        Ok(())
    }

    /// Records a group's committed log ID, to be written with the next group commit. Never triggers a write itself.
    pub fn set_committed(&self, group: GroupId, hint: Bytes) {
        self.waiting.lock().committed.insert(group, hint);
    }

    /// Waits until there is work, or the queue is closing.
    pub fn wait(&self) {
        let mut waiting = self.waiting.lock();
        while waiting.turn.is_empty() && !waiting.closing {
            self.ready.wait(&mut waiting);
        }
    }

    /// Returns whether any request is queued.
    pub fn has_work(&self) -> bool {
        !self.waiting.lock().turn.is_empty()
    }

    /// Dequeues the requests for one group commit, which may be none. Returns `None` if the queue is closing and empty.
    /// The caller must hold the committer's lock, and must write these requests before it takes more.
    pub fn take(&self, bytes_max: usize) -> Option<CommitBatch> {
        let mut waiting = self.waiting.lock();
        if waiting.turn.is_empty() {
            if !waiting.closing {
                return Some(CommitBatch::default());
            }
            let committed = std::mem::take(&mut waiting.committed);
            // Write the remaining committed log IDs before closing.
            return (!committed.is_empty()).then(|| CommitBatch {
                committed,
                ..CommitBatch::default()
            });
        }
        let mut taken = CommitBatch::default();
        let mut bytes = 0;
        waiting.take_urgent(&mut taken.requests, &mut bytes, bytes_max);
        waiting.take_in_turn(&mut taken.requests, &mut bytes, bytes_max);
        taken.committed = std::mem::take(&mut waiting.committed);
        taken.queued_bytes = waiting.bytes;
        Some(taken)
    }

    /// Stops accepting requests. Queued requests are still written.
    pub fn close(&self) {
        self.waiting.lock().closing = true;
        self.ready.notify_all();
    }

    /// Closes the queue and returns all queued requests, so that the caller can fail them.
    pub fn drain(&self) -> Vec<Request> {
        let mut waiting = self.waiting.lock();
        waiting.closing = true;
        waiting.turn.clear();
        waiting.urgent.clear();
        waiting.committed.clear();
        waiting.bytes = 0;
        waiting.groups.drain().flat_map(|(_, q)| q.requests).collect()
    }
}

impl QueueState {
    fn add(&mut self, request: Request) {
        let group = request.group;
        self.bytes += request.op.bytes();
        let queue = self.groups.entry(group).or_default();
        if !queue.in_turn {
            queue.in_turn = true;
            self.turn.push_back(group);
        }
        if matches!(request.op, Op::Vote(_)) {
            queue.votes += 1;
            self.urgent.push_back(group);
        }
        queue.requests.push_back(request);
    }

    fn pop(&mut self, group: GroupId, out: &mut Vec<Request>, bytes: &mut usize) -> bool {
        let Some(queue) = self.groups.get_mut(&group) else {
            return false;
        };
        let Some(request) = queue.requests.pop_front() else {
            return false;
        };
        if matches!(request.op, Op::Vote(_)) {
            queue.votes -= 1;
        }
        let size = request.op.bytes();
        self.bytes -= size;
        *bytes += size;
        out.push(request);
        true
    }

    /// Dequeues votes and catalog requests. Requests queued before a vote in the same group are included, to preserve
    /// the group's order.
    fn take_urgent(&mut self, out: &mut Vec<Request>, bytes: &mut usize, bytes_max: usize) {
        while let Some(group) = self.urgent.pop_front() {
            while self.groups.get(&group).is_some_and(|q| q.votes > 0) {
                self.pop(group, out, bytes);
            }
        }
        while *bytes < bytes_max && self.pop(GroupId::META, out, bytes) {}
    }

    fn take_in_turn(&mut self, out: &mut Vec<Request>, bytes: &mut usize, bytes_max: usize) {
        while *bytes < bytes_max {
            let Some(group) = self.turn.pop_front() else {
                return;
            };
            self.pop(group, out, bytes);
            if self.groups.get(&group).is_some_and(|q| !q.requests.is_empty()) {
                self.turn.push_back(group);
            } else {
                self.groups.remove(&group);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &Queue, group: u64, op: Op) {
        queue.push(GroupId::new(group), op, Box::new(|_| {}));
    }

    fn entry(index: u64, bytes: usize) -> Op {
        Op::Append(vec![(LogIndex::new(index), Bytes::from(vec![0; bytes]).into())])
    }

    fn taken(queue: &Queue, bytes_max: usize) -> Vec<(u64, &'static str)> {
        let taken = queue.take(bytes_max).expect("a request is queued");
        let name = |op: &Op| match op {
            Op::Append(_) => "append",
            Op::StoreInline(..) => "inline",
            Op::Vote(_) => "vote",
            Op::Truncate(_) => "truncate",
            Op::Purge(..) => "purge",
            Op::Quarantine => "quarantine",
            Op::Clear(_) => "clear",
            Op::SetOwner(_) => "own",
            Op::Sync => "sync",
        };
        taken.requests.iter().map(|r| (r.group.get(), name(&r.op))).collect()
    }

    #[test]
    fn votes_and_catalog_go_first_in_group_order() {
        let queue = Queue::default();
        push(&queue, 5, entry(0, 10));
        push(&queue, 6, entry(0, 10));
        push(&queue, 6, Op::Vote(Bytes::new()));
        push(&queue, 6, entry(1, 10));
        push(&queue, 1, entry(0, 10));
        assert_eq!(
            taken(&queue, 1 << 20),
            [(6, "append"), (6, "vote"), (1, "append"), (5, "append"), (6, "append")]
        );
    }

    #[test]
    fn groups_are_served_round_robin() {
        let queue = Queue::default();
        for index in 0..4 {
            push(&queue, 7, entry(index, 1000));
        }
        push(&queue, 8, entry(0, 1000));
        push(&queue, 9, entry(0, 1000));
        let three: Vec<_> = taken(&queue, 3 * 1064).into_iter().map(|(g, _)| g).collect();
        assert_eq!(three, [7, 8, 9], "a busy group must not starve the others");
        // A request larger than the limit is written alone.
        push(&queue, 9, entry(1, 5000));
        let mut rest = Vec::new();
        while rest.len() < 4 {
            let batch = taken(&queue, 100);
            assert!(batch.len() <= 1);
            rest.extend(batch.into_iter().map(|(g, _)| g));
        }
        rest.sort_unstable();
        assert_eq!(rest, [7, 7, 7, 9]);
        push(&queue, 9, entry(2, 10));
        let mut next = taken(&queue, 1 << 20);
        if next.is_empty() {
            next = taken(&queue, 1 << 20);
        }
        assert_eq!(next, [(9, "append")]);
    }

    #[test]
    fn hints_are_piggybacked_and_written_on_close() {
        let queue = Queue::default();
        queue.set_committed(GroupId::new(3), Bytes::from_static(b"a"));
        queue.set_committed(GroupId::new(3), Bytes::from_static(b"b"));
        push(&queue, 4, entry(0, 1));
        let first = queue.take(100).expect("a request");
        assert_eq!(first.committed[&GroupId::new(3)], Bytes::from_static(b"b"));
        queue.set_committed(GroupId::new(3), Bytes::from_static(b"c"));
        queue.close();
        let last = queue.take(100).expect("a hint");
        assert!(last.requests.is_empty());
        assert_eq!(last.committed.len(), 1);
        assert!(queue.take(100).is_none());
    }
}
