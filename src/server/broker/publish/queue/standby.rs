//! Holds the outcomes of batches until the standby region has confirmed them.
//!
//! Only the node that received a batch waits. The leader's pipeline, and the peer calls that streams share, do not.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::outcome::may_be_stored;
use super::{Item, ShardQueue};
use crate::error::PublishError;
use crate::machine::{DuplicateItem, ItemOutcome, StoredItem};
use crate::model::Sequence;
use crate::publish::item::Outcome;
use crate::raft::Positions;
use crate::read::confirmed::STANDBY_TIMEOUT;

/// The wait of a batch that has used up its time before it was stored, for example during an election.
const WAIT_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Condition {
    /// An ack needs the messages below this sequence in the standby, even if the level is lowered in the meantime.
    Confirmed(Sequence),
    /// A rejection depends on the messages below this sequence.
    Visible(Sequence),
    /// A rejection depends on messages that it does not name. This becomes `Visible` once the shard's tail is known.
    UnknownTail,
}

impl Condition {
    fn is_met(self, at: &Positions) -> bool {
        match self {
            Self::Confirmed(tail) => at.standby.confirmed >= tail,
            Self::Visible(tail) => at.visible_tail() >= tail,
            Self::UnknownTail => false,
        }
    }
}

/// The held outcomes in order. Those without a condition only wait for their turn.
#[derive(Default)]
pub(super) struct Unconfirmed {
    queue: VecDeque<(Item, Outcome, Option<Condition>)>,
    /// Whether a task waits for the condition of the first outcome.
    is_awaited: bool,
}

impl Unconfirmed {
    pub fn is_attended(&self) -> bool {
        self.is_empty() || self.is_awaited
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

impl ShardQueue {
    /// Reports the final outcome of a batch, as soon as the stream's durability allows it.
    pub(super) fn complete(&mut self, mut waiting: Item, outcome: Outcome) {
        let condition = self.condition_of(&outcome);
        if waiting.relayed || (condition.is_none() && self.unconfirmed.is_empty()) {
            return self.respond(waiting, outcome);
        }
        // An unavailable standby must not use up the memory that other streams need.
        waiting.content.batch = Bytes::new();
        if let Some((reply, permit)) = &mut waiting.reply {
            reply.released_bytes = permit.bytes();
            permit.shrink_to(0);
        }
        self.unconfirmed.queue.push_back((waiting, outcome, condition));
        if !self.unconfirmed.is_awaited {
            self.await_first();
        }
    }

    fn condition_of(&self, outcome: &Outcome) -> Option<Condition> {
        match outcome.as_ref().ok()? {
            ItemOutcome::Stored(StoredItem { mirrored, tail, .. })
            | ItemOutcome::AllDuplicates(DuplicateItem { mirrored, tail, .. }) => {
                mirrored.then_some(Condition::Confirmed(*tail))
            }
            ItemOutcome::Rejected(rejection) => {
                if !rejection.reveals_messages() || !self.rounds.router.view.stream_of(self.shard)?.awaits_standby() {
                    return None;
                }
                let named = rejection.actual().filter(|actual| *actual >= Sequence::FIRST);
                Some(named.map_or(Condition::UnknownTail, |actual| Condition::Visible(actual.plus(1))))
            }
        }
    }

    fn await_first(&mut self) {
        self.unconfirmed.is_awaited = !self.unconfirmed.is_empty();
        let Some((first, _, condition)) = self.unconfirmed.queue.front() else {
            return;
        };
        let condition = *condition;
        if matches!(condition, Some(Condition::UnknownTail)) {
            return self.find_tail();
        }
        let wait = STANDBY_TIMEOUT.saturating_sub(first.submitted.elapsed());
        let is_met = move |at: &Positions| condition.is_none_or(|condition| condition.is_met(at));
        let state = self
            .rounds
            .replicas
            .state_when(self.shard, Instant::now() + wait.max(WAIT_MIN), is_met);
        self.after(state, |this, at| this.release(at.ok()));
    }

    /// Reads the shard's tail for the rejections that are held now.
    fn find_tail(&mut self) {
        let held = self.unconfirmed.queue.len();
        let tail = self.rounds.replicas.committed_tail(self.shard);
        self.after(async move { (held, tail.await) }, |this, (held, tail)| {
            let Ok(tail) = tail else { return this.release(None) };
            for (_, _, condition) in this.unconfirmed.queue.iter_mut().take(held) {
                if matches!(condition, Some(Condition::UnknownTail)) {
                    *condition = Some(Condition::Visible(tail));
                }
            }
            this.await_first();
        });
    }

    /// Sends the outcomes that the state `at` allows. Without a state, fails all that have a condition.
    pub(super) fn release(&mut self, at: Option<Positions>) {
        while let Some((mut waiting, mut outcome, condition)) = self.unconfirmed.queue.pop_front() {
            let is_unmet = condition.is_some_and(|condition| !at.is_some_and(|at| condition.is_met(&at)));
            if is_unmet && at.is_some() {
                self.unconfirmed.queue.push_front((waiting, outcome, condition));
                break;
            }
            // A producer's acks stay in order, so none may follow an unknown outcome.
            if is_unmet || (outcome.is_ok() && self.is_blocked(&waiting)) {
                waiting.uncertain |= may_be_stored(&outcome);
                outcome = Err(self.standby_error("it has not confirmed the message in time"));
            }
            self.respond(waiting, outcome);
        }
        self.await_first();
    }

    /// Returns an error if the leader must not store further batches, because nothing would confirm them.
    pub(super) fn standby_outage(&self, shard: &crate::raft::ShardHandle) -> Option<PublishError> {
        let cause = shard.standby.outage()?;
        shard
            .positions()
            .standby
            .required_from
            .map(|_| self.standby_error(&cause))
    }

    fn standby_error(&self, cause: &str) -> PublishError {
        let stream = self.rounds.router.view.stream_of(self.shard);
        let standby = stream.as_ref().map_or("", |stream| &stream.spec.standby);
        PublishError::Standby {
            why: format!("the stream has mirrored durability, and its standby {standby:?} is unavailable: {cause}"),
            may_be_stored: false,
        }
    }
}
