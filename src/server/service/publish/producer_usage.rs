//! Tracks which shards may have stored batches from a session's producer, to interpret their "unknown producer" errors.
//!
//! That error normally means that the shard has forgotten the producer and its stored batches. The exception is a
//! producer whose ID this session assigned, and whose earlier batches to the shard were all rejected without being
//! processed. The shard then never knew the producer, and the error only means that there is a gap in the producer
//! sequences.

use std::collections::HashSet;

use crate::base::RetryClass;
use crate::broker::publish::ingest::Outcome;
use crate::machine::{ItemOutcome, PublishRejection};

#[derive(Debug)]
pub(crate) struct ProducerUsage {
    /// This session assigned the producer ID.
    is_new: bool,
    /// Shards that may have processed a batch of this producer, and so may know the producer.
    shards: HashSet<u32>,
}

impl ProducerUsage {
    pub fn new(is_new: bool) -> Self {
        let shards = HashSet::new();
        Self { is_new, shards }
    }

    /// Records an outcome, and maps "unknown producer" to "out of order" if the shard cannot have stored anything from
    /// the producer. `is_first` means that all earlier batches to the shard have an outcome.
    pub fn map_unknown_producer(&mut self, shard: u32, outcome: Outcome, is_first: bool) -> Outcome {
        let retry = match &outcome {
            Ok(ItemOutcome::Rejected(PublishRejection::UnknownProducer))
                if self.is_new && is_first && !self.shards.contains(&shard) =>
            {
                return Ok(ItemOutcome::Rejected(PublishRejection::OutOfOrder { expected: 1 }));
            }
            Ok(ItemOutcome::Rejected(error)) => Some(error.retry()),
            Ok(ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_)) => None,
            Err(error) => Some(error.retry_class()),
        };
        if retry != Some(RetryClass::DidNotHappen) {
            self.shards.insert(shard);
        }
        outcome
    }
}

/// Returns `true` if a batch with this outcome has used up its producer sequence, so that the shard now expects the
/// next one.
pub(crate) fn consumes_sequence(outcome: &Outcome) -> bool {
    match outcome {
        Ok(ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_)) => true,
        Ok(ItemOutcome::Rejected(error)) => error.is_permanent(),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reason::{self, Reason};
    use crate::broker::error::PublishError;
    use crate::model::GroupId;
    use crate::raft::ProposeError;

    /// Returns the error for an unknown producer after an earlier batch had the outcome `before`.
    fn error_after(is_new: bool, before: Outcome) -> (Reason, RetryClass) {
        let mut usage = ProducerUsage::new(is_new);
        let _ = usage.map_unknown_producer(3, before, true);
        match usage.map_unknown_producer(3, Ok(ItemOutcome::Rejected(PublishRejection::UnknownProducer)), true) {
            Ok(ItemOutcome::Rejected(error)) => (error.reason(), error.retry()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_batches_that_were_never_stored_count_as_a_gap() {
        const GAP: (Reason, RetryClass) = (reason::OUT_OF_ORDER, RetryClass::DidNotHappen);
        const FORGOTTEN: (Reason, RetryClass) = (reason::UNKNOWN_PRODUCER, RetryClass::MayHaveHappened);
        let full = || Ok(ItemOutcome::Rejected(PublishRejection::TooManyProducers { max: 1 }));
        let group = GroupId::new(1);
        assert_eq!(error_after(true, full()), GAP);
        assert_eq!(error_after(true, Err(PublishError::Stopping)), GAP);
        assert_eq!(
            error_after(false, full()),
            FORGOTTEN,
            "an earlier session may have stored it"
        );
        assert_eq!(
            error_after(true, Err(ProposeError::Unknown { group }.into())),
            FORGOTTEN
        );
        assert_eq!(
            error_after(true, Ok(ItemOutcome::Rejected(PublishRejection::BadBatch))),
            FORGOTTEN
        );
        let mut usage = ProducerUsage::new(true);
        let unknown = || Ok(ItemOutcome::Rejected(PublishRejection::UnknownProducer));
        let is_kept = |outcome| matches!(outcome, Ok(ItemOutcome::Rejected(PublishRejection::UnknownProducer)));
        assert!(
            is_kept(usage.map_unknown_producer(0, unknown(), false)),
            "an earlier batch is still in flight"
        );
        assert!(is_kept(usage.map_unknown_producer(0, unknown(), true)));
        assert!(
            !is_kept(usage.map_unknown_producer(1, unknown(), true)),
            "shards are tracked separately"
        );
    }
}
