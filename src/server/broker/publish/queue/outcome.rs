//! Decides whether the outcome of a batch is final or the batch is retried.

use std::time::Duration;

use super::{Item, LEADER_TIMEOUT, NO_QUORUM_TIMEOUT, RELAY_TIMEOUT, ShardQueue};
use crate::base::RetryClass;
use crate::error::{PublishError, Reachability};
use crate::machine::{ItemOutcome, PublishRejection};
use crate::publish::item::Outcome;
use crate::raft::ProposeError;

impl ShardQueue {
    /// Reports an outcome to the caller, or queues the batch for a retry.
    pub(super) fn handle_outcome(&mut self, mut waiting: Item, outcome: Outcome) {
        // The caller has already been told that the outcome is unknown.
        if waiting.reply.is_none() {
            return;
        }
        if let Err(PublishError::Moved { to }) = &outcome {
            self.target = Some(*to);
        }
        if outcome.is_ok() && self.failed.is_empty() {
            self.backoff.reset();
        }
        if self.rounds.router.peers.is_none() || waiting.relayed {
            return self.complete(waiting, outcome);
        }
        if self.is_blocked(&waiting) {
            waiting.uncertain |= may_be_stored(&outcome);
            return self.reject_blocked(waiting);
        }
        // If an earlier batch of this producer is being retried, retry this batch too, whatever its outcome, to keep
        // responses in order. That is safe, because the shard repeats its original result for a producer sequence that
        // was already used.
        let producer = waiting.producer();
        if producer.is_some() && self.failed.iter().any(|f| f.producer() == producer) {
            waiting.uncertain |= may_be_stored(&outcome);
            self.failed.push_back(waiting);
            return;
        }
        let is_retryable = match &outcome {
            Ok(_) | Err(PublishError::Propose(ProposeError::Damaged(_))) => false,
            Err(e) if e.retry_class() == RetryClass::MayHaveHappened => {
                // A retry is safe only with a producer sequence.
                waiting.uncertain = true;
                producer.is_some()
            }
            Err(
                PublishError::Propose(_)
                | PublishError::NoLeader { .. }
                | PublishError::NoQuorum { .. }
                | PublishError::Moved { .. }
                | PublishError::Stopping
                | PublishError::Overloaded { .. },
            ) => true,
            Err(_) => false,
        };
        if is_retryable && !waiting.is_abandoned() && waiting.submitted.elapsed() < self.timeout(&waiting, &outcome) {
            self.failed.push_back(waiting);
        } else {
            self.complete(waiting, outcome);
        }
    }

    /// Returns how long a batch with this outcome is retried. A batch with a producer sequence is retried for longer
    /// than a typical failover, because its producer would resend it anyway.
    fn timeout(&self, waiting: &Item, outcome: &Outcome) -> Duration {
        if reported_reach(outcome).is_some() || self.rounds.router.without_quorum(self.group()).is_some() {
            NO_QUORUM_TIMEOUT
        } else if waiting.producer().is_some() {
            RELAY_TIMEOUT
        } else {
            LEADER_TIMEOUT
        }
    }

    /// Fails a batch that no leader accepted. The outcome is unknown if an earlier attempt may have stored it.
    pub(super) fn reject(&mut self, waiting: Item) {
        self.complete(waiting, Err(self.no_leader()));
    }

    /// Rejects a batch because an earlier batch of the same producer has an unknown outcome and must be resent first.
    pub(super) fn reject_blocked(&mut self, waiting: Item) {
        let group = self.group();
        let why = match self.rounds.router.without_quorum(group) {
            Some(reach) => PublishError::NoQuorum { group, reach },
            None => PublishError::EarlierUnknown,
        };
        self.complete(waiting, Err(why));
    }

    /// Sends the final outcome of a batch to its caller.
    pub(super) fn respond(&mut self, mut waiting: Item, outcome: Outcome) {
        let group = self.group();
        let stamp = waiting.stamp().copied();
        // An earlier attempt with an unknown outcome makes the batch uncertain, even if the batch is blocked and was
        // not resent. A producer query changes no state, so it is never uncertain.
        waiting.uncertain |= stamp.is_some_and(|stamp| self.unknown_outcomes.was_unknown(&stamp));
        waiting.uncertain &= !waiting.is_query;
        let reported = reported_reach(&outcome);
        let unknown = || match reported.clone().or_else(|| self.rounds.router.without_quorum(group)) {
            Some(reach) => Err(PublishError::Unconfirmed { group, reach }),
            None => Err(ProposeError::Unknown { group }.into()),
        };
        let outcome = match outcome {
            // A rejection of the last attempt may say nothing about earlier attempts.
            Ok(ItemOutcome::Rejected(refusal)) if waiting.uncertain => {
                match finality(refusal, waiting.may_be_in_transit) {
                    Finality::Final => Ok(ItemOutcome::Rejected(refusal)),
                    Finality::Provisional => Err(PublishError::Undecided(refusal)),
                    Finality::Inconclusive => unknown(),
                }
            }
            Err(PublishError::Standby { why, .. }) => Err(PublishError::Standby {
                why,
                may_be_stored: waiting.uncertain,
            }),
            Err(_) if waiting.uncertain => unknown(),
            // If this node knows that the quorum is lost, report that instead of `NotLeader`. A forwarding node cannot
            // see this node's quorum state, and would keep retrying.
            Err(PublishError::Propose(ProposeError::NotLeader { leader: None, .. })) => {
                let waited = waiting.submitted.elapsed();
                Err(match self.rounds.router.without_quorum(group) {
                    Some(reach) => PublishError::NoQuorum { group, reach },
                    None if self.rounds.router.peers.is_some() && !waiting.relayed => {
                        PublishError::NoLeader { group, waited }
                    }
                    None => ProposeError::NotLeader { group, leader: None }.into(),
                })
            }
            outcome @ (Ok(_) | Err(_)) => outcome,
        };
        if waiting.is_query
            && outcome.is_ok()
            && let Some(producer) = waiting.producer()
        {
            // The query was ordered after all of the producer's in-flight batches, so their outcomes are no longer
            // unknown.
            self.unknown_outcomes.on_resume(producer);
        }
        let (is_unknown, is_stored) = (outcome.is_err() && waiting.uncertain, outcome.is_ok());
        if waiting.reply.is_some() {
            waiting.respond(&self.rounds.metrics, outcome);
            match stamp {
                Some(stamp) if is_stored => self.unknown_outcomes.on_outcome(&stamp),
                Some(stamp) if is_unknown && self.unknown_outcomes.add(&stamp) => self.fail_later_batches(&stamp),
                Some(_) | None => {}
            }
        }
    }
}

/// The meaning of a rejection for a batch that an earlier attempt may have stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finality {
    /// No attempt to publish the batch has been stored, and none ever will be.
    Final,
    /// No attempt to publish the batch has been stored yet, but one may be stored later.
    Provisional,
    /// The rejection says nothing about earlier attempts.
    Inconclusive,
}

/// Classifies a rejection. `may_be_in_transit` means that an attempt may still be queued on another node.
fn finality(refusal: PublishRejection, may_be_in_transit: bool) -> Finality {
    match refusal {
        // The producer sequence is now used up, possibly by this very rejection, so any later attempt is rejected too.
        PublishRejection::TooManyIds { .. }
        | PublishRejection::LastSequence { .. }
        | PublishRejection::SubjectLastSequence { .. }
        | PublishRejection::MessageTooLarge { .. }
        | PublishRejection::LargerThanStream
        | PublishRejection::SubjectExpectationUnsupported
        | PublishRejection::BadBatch
        | PublishRejection::ProducerSequenceReused
        | PublishRejection::Sealed
        | PublishRejection::PartlyDuplicate { .. }
        | PublishRejection::CounterFull { divisible: false, .. }
        | PublishRejection::OneOfSubjects { .. }
        | PublishRejection::SubjectFull { divisible: false, .. }
        | PublishRejection::RollupTooLarge { divisible: false, .. }
        // These rejections already tell the client that the outcome is unknown.
        | PublishRejection::UncertainId
        | PublishRejection::ResponseEvicted { .. } => Finality::Final,
        // A shard that is closed or written by another cluster does not check for duplicates, so this rejection is not
        // final.
        PublishRejection::StreamChanged { .. } => Finality::Provisional,
        // No earlier attempt is in the log, because the shard would otherwise have reported a duplicate. But the
        // producer sequence is still free, so an attempt in transit may yet be stored. The client must then not receive
        // "did not happen", because it could reuse the producer sequence for another batch.
        PublishRejection::OutOfOrder { .. }
        | PublishRejection::StreamFull
        | PublishRejection::SubjectFull { divisible: true, .. }
        | PublishRejection::RollupTooLarge { divisible: true, .. }
        | PublishRejection::CounterFull { divisible: true, .. }
        | PublishRejection::IdsFull { .. } => {
            if may_be_in_transit { Finality::Provisional } else { Finality::Final }
        }
        // A client that receives this error resends the batch under another producer sequence, so the error is safe to
        // report only if no attempt is in transit.
        PublishRejection::UnknownProducer => {
            if may_be_in_transit { Finality::Inconclusive } else { Finality::Final }
        }
        // The shard also returns these rejections for a retry of a batch that it has stored.
        PublishRejection::SourceAt { .. }
        | PublishRejection::Fenced { .. }
        | PublishRejection::TooManyProducers { .. }
        | PublishRejection::ProducerSequenceZero => Finality::Inconclusive,
    }
}

/// If the batch failed because the leader had no quorum, returns how many voters the leader could reach.
fn reported_reach(outcome: &Outcome) -> Option<Reachability> {
    match outcome {
        Err(PublishError::NoQuorum { reach, .. } | PublishError::Unconfirmed { reach, .. }) => Some(reach.clone()),
        Ok(_) | Err(_) => None,
    }
}

/// Returns `true` if a batch with this outcome may be in the log.
pub(super) fn may_be_stored(outcome: &Outcome) -> bool {
    match outcome {
        Ok(ItemOutcome::Rejected(PublishRejection::OutOfOrder { .. } | PublishRejection::UnknownProducer)) => false,
        Ok(_) => true,
        Err(e) => e.retry_class() == RetryClass::MayHaveHappened,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A producer sequence must not be reported as unused while a delayed attempt could still store a batch under it.
    #[test]
    fn sequence_is_free_only_without_attempts_in_transit() {
        let free = [
            PublishRejection::StreamFull,
            PublishRejection::IdsFull { max: 1 },
            PublishRejection::OutOfOrder { expected: 1 },
        ];
        for refusal in free {
            assert_eq!(refusal.retry(), RetryClass::DidNotHappen);
            assert_eq!(finality(refusal, false), Finality::Final);
            assert_eq!(finality(refusal, true), Finality::Provisional);
            let undecided = PublishError::Undecided(refusal);
            assert_eq!(
                (undecided.retry_class(), undecided.reason()),
                (RetryClass::MayHaveHappened, refusal.reason())
            );
        }
        assert_eq!(
            finality(PublishRejection::StreamChanged { revision: 1 }, false),
            Finality::Provisional
        );
        assert_eq!(
            finality(PublishRejection::UnknownProducer, true),
            Finality::Inconclusive
        );
        for used_up in [PublishRejection::BadBatch, PublishRejection::ProducerSequenceReused] {
            assert_eq!(finality(used_up, true), Finality::Final);
        }
    }
}
