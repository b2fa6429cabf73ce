//! Verifies that other nodes can read a group's state, before a damaged node discards its own copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{Integrity, Op};
use crate::model::{GroupId, NodeId};
use crate::wire::internal as pb;

/// A result is kept for this long after the last request for it. Callers retry more often.
const RESULT_LIFETIME: Duration = Duration::from_secs(120);
/// Time that a request waits for results. Small groups are verified within it.
const RESULT_TIMEOUT: Duration = Duration::from_secs(1);
/// A failed verification is repeated after this many times as long as it took.
const RETRY_FACTOR: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Pending,
    Readable,
    Unreadable { retry_at: Instant },
}

/// The verdict on each local replica that a node has asked about, and the time of the last request.
pub(super) type Verdicts = BTreeMap<GroupId, (Verdict, Instant)>;

fn first_pending(verdicts: &Verdicts) -> Option<GroupId> {
    let pending = verdicts.iter().find(|(_, (verdict, _))| *verdict == Verdict::Pending);
    pending.map(|(group, _)| *group)
}

impl Integrity {
    /// Returns those of `groups` that no node except `damaged` has verified yet, and starts their verification.
    pub(crate) async fn unverified_elsewhere(&self, damaged: NodeId, mut groups: BTreeSet<u64>) -> BTreeSet<u64> {
        let mut others = self.local.view.nodes();
        others.retain(|node| node.node_id != damaged.get() && node.state() != pb::NodeState::Removed);
        let calls = others.iter().map(|node| {
            let is_there = |group: &u64| {
                let record = self.local.view.group_record(GroupId::new(*group));
                *group == GroupId::META.get()
                    || record.is_some_and(|record| record.replicas.iter().any(|one| one.node_id == node.node_id))
            };
            let asked = pb::GroupList {
                group_ids: groups.iter().copied().filter(is_there).collect(),
            };
            async move {
                let reply = self.call(NodeId::new(node.node_id), Op::VerifyCopies(asked));
                reply
                    .await
                    .ok()
                    .and_then(|reply| reply.verified_copies)
                    .unwrap_or_default()
                    .group_ids
            }
        });
        for verified in join_all(calls).await.concat() {
            groups.remove(&verified);
        }
        groups
    }

    pub(super) async fn serve_copies(&self, asked: &pb::GroupList) -> pb::GroupList {
        // A learner of a data group may not have received the state yet.
        let is_complete = |id: &GroupId| {
            self.local.groups.check(*id, |group| {
                group.fault().is_none() && (*id == GroupId::META || group.members().voters.contains(&group.replica))
            })
        };
        let mut groups = Vec::from_iter(asked.group_ids.iter().copied().map(GroupId::new).filter(is_complete));
        let now = Instant::now();
        self.verdicts.send_modify(|verdicts| {
            verdicts.retain(|_, (verdict, asked_at)| match verdict {
                Verdict::Unreadable { retry_at } => now < *retry_at,
                Verdict::Pending | Verdict::Readable => now < *asked_at + RESULT_LIFETIME,
            });
            for group in &groups {
                verdicts.entry(*group).or_insert((Verdict::Pending, now)).1 = now;
            }
        });
        let mut verdicts = self.verdicts.subscribe();
        drop(timeout(RESULT_TIMEOUT, verdicts.wait_for(|all| first_pending(all).is_none())).await);
        groups.retain(|group| matches!(verdicts.borrow().get(group), Some((Verdict::Readable, _))));
        pb::GroupList {
            group_ids: groups.into_iter().map(GroupId::get).collect(),
        }
    }

    /// Reads each requested replica as a snapshot would, one at a time.
    pub(super) async fn verify_copies(&self, token: &CancellationToken) {
        let mut verdicts = self.verdicts.subscribe();
        loop {
            let next = first_pending(&verdicts.borrow_and_update());
            let Some(group) = next else {
                // This cannot fail, because `self` has the sender.
                let _ = verdicts.changed().await;
                continue;
            };
            let (started, token) = (Instant::now(), token.clone());
            let read = self.with_state(move |state| {
                state.view_group(group, |view| {
                    Ok(view.applied().is_some() && view.pieces(|_| !token.is_cancelled())?)
                })
            });
            let verdict = match read.await {
                Ok(true) => Verdict::Readable,
                Ok(false) | Err(_) => Verdict::Unreadable {
                    retry_at: Instant::now() + RESULT_TIMEOUT.max(started.elapsed() * RETRY_FACTOR),
                },
            };
            self.verdicts.send_modify(|verdicts| {
                verdicts.entry(group).and_modify(|known| known.0 = verdict);
            });
        }
    }
}
