//! Combines the proposals of several tasks into one append.
//!
//! openraft combines the proposals that are queued when its task runs, but the first proposal wakes that task. A consumer's
//! claim for a publish would then usually miss the publish's round.

use openraft::alias::WriteResponderOf;
use parking_lot::Mutex;

use super::Group;
use crate::types::{Mainstem, Proposal};

type Staged = (Proposal, WriteResponderOf<Mainstem>);

/// The proposals that are held back, or `None` if proposals go directly to openraft. Each proposer limits its own
/// proposals in flight, which bounds the list.
#[derive(Default)]
pub(super) struct Staging(Mutex<Option<Vec<Staged>>>);

impl Staging {
    /// Holds a proposal back if a [`ProposalBatch`] exists, and otherwise returns it.
    pub fn hold(&self, proposal: Staged) -> Option<Staged> {
        let mut staged = self.0.lock();
        let Some(staged) = &mut *staged else {
            return Some(proposal);
        };
        staged.push(proposal);
        None
    }

    /// Takes the held proposals. If there are none, stops holding proposals back.
    fn take(&self) -> Option<Vec<Staged>> {
        let mut staged = self.0.lock();
        staged.take_if(|staged| staged.is_empty());
        staged.as_mut().map(std::mem::take)
    }
}

/// Holds back all proposals to a group. If it is dropped without being submitted, they fail.
pub struct ProposalBatch<'a> {
    group: &'a Group,
    is_submitted: bool,
}

impl Group {
    /// Starts holding back proposals. Returns `None` if another task already does so, and will submit them.
    pub fn batch_proposals(&self) -> Option<ProposalBatch<'_>> {
        let mut staged = self.staging.0.lock();
        staged.is_none().then(|| {
            *staged = Some(Vec::new());
            ProposalBatch {
                group: self,
                is_submitted: false,
            }
        })
    }
}

impl ProposalBatch<'_> {
    /// Lets the tasks that are ready add their proposals, and then submits all proposals in order.
    pub async fn submit(mut self) {
        tokio::task::yield_now().await;
        while let Some(staged) = self.group.staging.take() {
            for (proposal, responder) in staged {
                // If the replica has stopped, the dropped responder fails the proposal.
                let _ = self.group.raft.client_write_ff(proposal, Some(responder)).await;
            }
        }
        self.is_submitted = true;
    }
}

impl Drop for ProposalBatch<'_> {
    fn drop(&mut self) {
        if !self.is_submitted {
            *self.group.staging.0.lock() = None;
        }
    }
}
