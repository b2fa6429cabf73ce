//! Producers that number their records, as in Kafka's protocol.
//!
//! Their `sequence` is that of the next expected stamp, and they have only responses of stored batches. A retry is
//! matched by its first sequence and its count, because a client may encode it differently.

use super::{BatchResponse, Check, Digest, Producer, ProducerLimits, Producers};
use crate::machine::outcome::PublishRejection;
use crate::model::TimeUs;
use crate::wire::internal::v1 as pb;
use crate::wire::kafka::sequence_after;

/// Kafka's clients have at most five batches in flight.
const RESPONSES_MAX: usize = 8;

impl Producer {
    /// Returns the sequence of the stamp of each response, newest first.
    pub(super) fn record_sequences(&self) -> impl Iterator<Item = u64> {
        self.responses.iter().scan(self.sequence, |next, (response, _)| {
            *next = sequence_after(*next, response.count().wrapping_neg());
            Some(*next)
        })
    }
}

impl BatchResponse {
    fn count(&self) -> u64 {
        match self {
            Self::Stored { count, .. } => *count,
            Self::Rejected(_) => 0,
        }
    }
}

impl Producers {
    /// Checks a batch of `count` records.
    ///
    /// A producer that has expired continues at any sequence. That requires `is_oldest`: the batch must not have been
    /// pipelined behind another, which may have failed.
    pub fn check_records(
        &mut self,
        stamp: &pb::ProducerStamp,
        (count, is_oldest): (u64, bool),
        time: TimeUs,
        limits: ProducerLimits,
    ) -> Check {
        let Some(producer) = self.known.get(&stamp.producer_id) else {
            return if stamp.sequence != 1 && !is_oldest {
                Check::Rejected(PublishRejection::UnknownProducer)
            } else if self.known.len() >= limits.max as usize && !self.evict_one(time, limits) {
                Check::Rejected(PublishRejection::TooManyProducers { max: limits.max })
            } else {
                Check::Next
            };
        };
        if stamp.epoch < producer.epoch {
            return Check::Rejected(PublishRejection::Fenced { epoch: producer.epoch });
        }
        let expected = if stamp.epoch == producer.epoch {
            producer.sequence
        } else {
            1
        };
        if stamp.sequence == expected {
            return Check::Next;
        }
        for (sequence, (response, _)) in producer.record_sequences().zip(&producer.responses) {
            if (producer.epoch, sequence, response.count()) == (stamp.epoch, stamp.sequence, count) {
                return Check::Retry(*response);
            }
        }
        Check::Rejected(PublishRejection::OutOfOrder { expected })
    }

    /// Records a stored batch of a known producer.
    pub(super) fn add_records(&mut self, stamp: &pb::ProducerStamp, time: TimeUs, response: BatchResponse) {
        let Some(producer) = self.known.get_mut(&stamp.producer_id) else {
            return;
        };
        if (producer.epoch, producer.sequence) != (stamp.epoch, stamp.sequence) {
            producer.responses.clear();
        }
        (producer.epoch, producer.sequence) = (stamp.epoch, sequence_after(stamp.sequence, response.count()));
        producer.responses.push_front((response, Digest::UNKNOWN));
        producer.responses.truncate(RESPONSES_MAX);
        self.touch(stamp.producer_id, time);
    }
}
