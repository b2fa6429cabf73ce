//! The answers of an apply. The leader turns them into acks and errors; followers drop them.

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::model::limits::TRIM_BATCHES_MAX;
use crate::model::subject::SubjectError;
use crate::model::{Sequence, Term, TimeUs};
use crate::wire::internal::v1 as pb;

/// The answer to one item of a publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ItemOutcome {
    /// At least one record was stored.
    Stored(StoredItem),
    /// Every record was a duplicate by message id: nothing was stored.
    AllDuplicates(DuplicateItem),
    /// Nothing was stored, for this reason.
    Refused(Refusal),
}

/// The position of an item's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredItem {
    /// Sequence of the first record stored, inclusive. Records that are not duplicates follow densely.
    pub first: Sequence,
    /// Sequence of the last one, inclusive.
    pub last: Sequence,
    /// Next sequence of the shard after this item; for a whole duplicate: the current one.
    pub tail: Sequence,
    /// When it was appended.
    pub append_time: TimeUs,
    /// The term of the entry that stored it.
    pub term: Term,
    /// Records that were not stored, ascending by position. Empty for a whole duplicate that is no longer retained.
    pub duplicates: Vec<Duplicate>,
    /// The producer had sent this number before: this repeats the first answer, and nothing was stored now.
    pub whole_duplicate: bool,
    /// On a stream of counters: the total of each record's subject with it; of a duplicate, the present one. Empty for a whole
    /// duplicate.
    pub totals: Vec<i64>,
}

/// An item that stored nothing because each of its message ids was known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateItem {
    /// Next sequence of the shard.
    pub tail: Sequence,
    /// When the duplicates were detected.
    pub append_time: TimeUs,
    /// The term of the entry that detected them.
    pub term: Term,
    /// Every record, ascending by position.
    pub duplicates: Vec<Duplicate>,
    /// The producer had sent this number before.
    pub whole_duplicate: bool,
    /// On a stream of counters: the present total of each record's subject. Empty for a whole duplicate.
    pub totals: Vec<i64>,
}

/// A record that was not stored because its message id was known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Duplicate {
    /// In its batch, from 0.
    pub position: u32,
    /// Where the first message with this id was stored; `None` if it has been trimmed since, or is no longer known.
    pub original: Option<Sequence>,
}

/// Why nothing of an item was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The leader validates batches, so it should have refused this one.
    #[error("the batch is damaged or malformed")]
    BadBatch,
    /// A message is over the stream's limit (or over `max_bytes` all by itself).
    #[error("a message is larger than the stream allows ({max} bytes)")]
    MessageTooLarge { max: u64 },
    /// The stream refuses what does not fit, and the batch is too large even for an empty stream.
    #[error("the batch is larger than the whole stream may be")]
    LargerThanStream,
    /// The batch has more new message ids than the shard may remember in total.
    #[error("the batch carries more message ids than the stream remembers ({max})")]
    TooManyIds { max: u32 },
    /// The stream is partitioned by key, or wildcard filters exceed their work limit.
    #[error(
        "the last sequence of a subject cannot be expected on a stream partitioned by key, or if more than 1000 subjects begin like \
         the expected filters before their first wildcards"
    )]
    SubjectExpectationUnsupported,
    /// The shard's last sequence is not the expected one.
    #[error("the shard's last sequence is {actual}")]
    LastSequence { actual: Sequence },
    /// The subject's last sequence is not the expected one (0: no message of the subject is retained).
    #[error("the subject's last sequence is {actual}")]
    SubjectLastSequence { actual: Sequence },
    /// Producer sequences start at 1.
    #[error("producer sequences start at 1")]
    ProducerSequenceZero,
    /// A session with a higher epoch has taken over.
    #[error("the producer has epoch {epoch} now: a newer session has taken over")]
    Fenced { epoch: u64 },
    /// A gap in the producer's numbers.
    #[error("the producer's next sequence is {expected}")]
    OutOfOrder { expected: u64 },
    /// The shard does not know the producer, or no longer does, and this is not its first batch. An earlier attempt of
    /// this batch may have been applied before the producer was forgotten.
    #[error("the shard does not know this producer (any more): open a new session")]
    UnknownProducer,
    /// The number was used, so long ago that its answer is no longer remembered.
    #[error(
        "the producer's sequence was used up before, and its answer is no longer remembered (the oldest is {oldest})"
    )]
    AnswerForgotten { oldest: u64 },
    /// The number was used for a batch with other bytes: by an earlier session of the producer, whose end was not
    /// awaited, or by a client that encodes a batch differently when it resends it.
    #[error(
        "the producer's sequence was used for another batch, and nothing of this one was stored: a batch must be sent again byte for byte, and a new one under a new sequence"
    )]
    ProducerSequenceReused,
    /// The shard remembers the maximum number of producers.
    #[error("the shard remembers {max} producers, which is the most it may")]
    TooManyProducers { max: u32 },
    /// The stream refuses new messages when full, and it is.
    #[error("the stream is full")]
    StreamFull,
    /// The shard remembers the maximum number of message ids.
    #[error("the shard remembers {max} message ids, which is the most it may in its window")]
    IdsFull { max: u32 },
    /// The batch was gathered from another stream, and does not continue where the shard stands there.
    #[error("this part of the other stream was gathered already, or an earlier one is missing: it goes on at {next}")]
    SourceAt { next: u64 },
    /// Nothing is added to the stream any more.
    #[error("the stream is sealed: its messages stay as they are, and none is added")]
    Sealed,
    /// The stream refuses what exceeds its limit of messages per subject.
    #[error(
        "message {position}: its subject has as many messages as the stream keeps of each, and the stream discards new ones"
    )]
    SubjectFull {
        position: u32,
        /// The client can divide the batch: its number is not used up.
        divisible: bool,
    },
    /// The batch is to be stored as a whole, and a part of it is here.
    #[error(
        "message {position}: there is a message with its id already, and the others are not there with it; nothing was stored"
    )]
    PartlyKnown { position: u32 },
    /// A total has 64 bits.
    #[error("message {position}: the total of its counter would be out of the range of 64 bits")]
    CounterFull {
        position: u32,
        /// As for `SubjectFull`.
        divisible: bool,
    },
    /// Apply removes what a message replaces in the same step, so that is bounded.
    #[error(
        "message {position}: it would replace more than {TRIM_BATCHES_MAX} messages, which is the most at a time; publish it without the \
         header, and then remove the messages of its subject before its sequence: `mainstem stream purge --filter SUBJECT --before SEQ`"
    )]
    RollupTooLarge {
        position: u32,
        /// The client can divide the batch: its number is not used up.
        divisible: bool,
    },
    /// The last sequence of one of several subjects is not the expected one.
    #[error("the last sequence of subject {index} of the expected ones, counted from 0, is {actual}")]
    OneOfSubjects { index: u32, actual: Sequence },
    /// The batch was checked against an older revision of the stream, which has since been removed or has lost
    /// subjects.
    #[error("the stream was removed or its subjects were changed (revision {revision}); nothing was stored, try again")]
    StreamChanged { revision: u64 },
}

/// All codes from here on are of one refusal, and tell its index.
const ONE_OF_SUBJECTS: u64 = 1_000;

impl Refusal {
    /// Whether a retry can help.
    pub fn retry(self) -> RetryClass {
        match matches!(
            self,
            Refusal::SubjectFull { divisible: true, .. }
                | Refusal::RollupTooLarge { divisible: true, .. }
                | Refusal::CounterFull { divisible: true, .. }
        ) {
            true => RetryClass::DidNotHappen,
            false => self.reason().retry,
        }
    }

    /// The record to which it applies, if it is about a single one.
    pub fn record(self) -> Option<u32> {
        let (Refusal::SubjectFull { position, .. }
        | Refusal::RollupTooLarge { position, .. }
        | Refusal::PartlyKnown { position }
        | Refusal::CounterFull { position, .. }) = self
        else {
            return None;
        };
        Some(position)
    }

    /// The same about a message at another position.
    #[must_use]
    pub fn about(mut self, message: u32) -> Self {
        if let Refusal::SubjectFull { position, .. }
        | Refusal::RollupTooLarge { position, .. }
        | Refusal::PartlyKnown { position }
        | Refusal::CounterFull { position, .. } = &mut self
        {
            *position = message;
        }
        self
    }

    /// The reason code for programs.
    pub fn reason(self) -> Reason {
        match self {
            Refusal::BadBatch => reason::BAD_BATCH,
            Refusal::MessageTooLarge { .. } => reason::MESSAGE_TOO_LARGE,
            Refusal::LargerThanStream => reason::BATCH_LARGER_THAN_STREAM,
            Refusal::TooManyIds { .. } => reason::TOO_MANY_MESSAGE_IDS,
            Refusal::SubjectExpectationUnsupported => reason::SUBJECT_EXPECTATION_UNSUPPORTED,
            Refusal::LastSequence { .. } | Refusal::SubjectLastSequence { .. } | Refusal::OneOfSubjects { .. } => {
                reason::EXPECTATION_FAILED
            }
            Refusal::ProducerSequenceZero => reason::BAD_PRODUCER_SEQUENCE,
            Refusal::Fenced { .. } => reason::PRODUCER_FENCED,
            Refusal::OutOfOrder { .. } | Refusal::SourceAt { .. } => reason::OUT_OF_ORDER,
            Refusal::UnknownProducer => reason::UNKNOWN_PRODUCER,
            Refusal::AnswerForgotten { .. } => reason::ANSWER_FORGOTTEN,
            Refusal::ProducerSequenceReused => reason::PRODUCER_SEQUENCE_REUSED,
            Refusal::TooManyProducers { .. } => reason::TOO_MANY_PRODUCERS,
            Refusal::StreamFull => reason::STREAM_FULL,
            Refusal::IdsFull { .. } => reason::MESSAGE_IDS_FULL,
            Refusal::StreamChanged { .. } => reason::STREAM_CHANGED,
            Refusal::Sealed => reason::STREAM_SEALED,
            Refusal::SubjectFull { .. } => reason::SUBJECT_FULL,
            Refusal::RollupTooLarge { .. } => reason::ROLLUP_TOO_LARGE,
            Refusal::PartlyKnown { .. } => reason::PARTLY_DUPLICATE,
            Refusal::CounterFull { .. } => reason::COUNTER_FULL,
        }
    }

    /// The actual value of a failed expectation.
    pub fn actual(self) -> Option<Sequence> {
        let (Refusal::LastSequence { actual }
        | Refusal::SubjectLastSequence { actual }
        | Refusal::OneOfSubjects { actual, .. }) = self
        else {
            return None;
        };
        Some(actual)
    }

    /// The code and figure that a producer's record stores for this refusal; `None` if the refusal uses up no number.
    /// Disk format: a code is never reused for another refusal.
    pub(super) fn to_stored(self) -> Option<(u64, u64)> {
        match self {
            Refusal::BadBatch => Some((1, 0)),
            Refusal::MessageTooLarge { max } => Some((2, max)),
            Refusal::LargerThanStream => Some((3, 0)),
            Refusal::TooManyIds { max } => Some((4, u64::from(max))),
            Refusal::SubjectExpectationUnsupported => Some((5, 0)),
            Refusal::LastSequence { actual } => Some((6, actual.get())),
            Refusal::SubjectLastSequence { actual } => Some((7, actual.get())),
            Refusal::Sealed => Some((20, 0)),
            Refusal::SubjectFull {
                position,
                divisible: false,
            } => Some((21, u64::from(position))),
            Refusal::PartlyKnown { position } => Some((22, u64::from(position))),
            Refusal::CounterFull {
                position,
                divisible: false,
            } => Some((23, u64::from(position))),
            Refusal::RollupTooLarge {
                position,
                divisible: false,
            } => Some((40, u64::from(position))),
            Refusal::OneOfSubjects { index, actual } => Some((ONE_OF_SUBJECTS + u64::from(index), actual.get())),
            Refusal::SubjectFull { divisible: true, .. }
            | Refusal::RollupTooLarge { divisible: true, .. }
            | Refusal::CounterFull { divisible: true, .. }
            | Refusal::ProducerSequenceZero
            | Refusal::Fenced { .. }
            | Refusal::OutOfOrder { .. }
            | Refusal::UnknownProducer
            | Refusal::AnswerForgotten { .. }
            | Refusal::ProducerSequenceReused
            | Refusal::TooManyProducers { .. }
            | Refusal::StreamFull
            | Refusal::IdsFull { .. }
            | Refusal::SourceAt { .. }
            | Refusal::StreamChanged { .. } => None,
        }
    }

    /// The inverse of `to_stored`.
    pub(super) fn from_stored(code: u64, figure: u64) -> Option<Self> {
        let actual = Sequence::new(figure);
        match code {
            1 => Some(Refusal::BadBatch),
            2 => Some(Refusal::MessageTooLarge { max: figure }),
            3 => Some(Refusal::LargerThanStream),
            4 => Some(Refusal::TooManyIds {
                max: u32::try_from(figure).ok()?,
            }),
            5 => Some(Refusal::SubjectExpectationUnsupported),
            6 => Some(Refusal::LastSequence { actual }),
            7 => Some(Refusal::SubjectLastSequence { actual }),
            20 => Some(Refusal::Sealed),
            21 => Some(Refusal::SubjectFull {
                position: u32::try_from(figure).ok()?,
                divisible: false,
            }),
            22 => Some(Refusal::PartlyKnown {
                position: u32::try_from(figure).ok()?,
            }),
            23 => Some(Refusal::CounterFull {
                position: u32::try_from(figure).ok()?,
                divisible: false,
            }),
            40 => Some(Refusal::RollupTooLarge {
                position: u32::try_from(figure).ok()?,
                divisible: false,
            }),
            ONE_OF_SUBJECTS.. => Some(Refusal::OneOfSubjects {
                index: u32::try_from(code - ONE_OF_SUBJECTS).ok()?,
                actual,
            }),
            _ => None,
        }
    }
}

/// What an expiry did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExpireOutcome {
    /// Messages removed.
    pub messages: u64,
    /// Producers forgotten.
    pub producers: u64,
    /// More is left than one entry may remove: propose the next expiry at once.
    pub more: bool,
}

/// What a purge did.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct PurgeOutcome {
    /// Messages removed by this entry.
    pub messages: u64,
    /// More is left than one entry may remove: propose this purge to continue. Messages published in the meantime are
    /// not affected.
    pub next: Option<pb::Purge>,
}

/// Why a purge removed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PurgeRefusal {
    #[error("{0}")]
    Filter(#[from] SubjectError),
    #[error("the stream is sealed: its messages stay as they are")]
    Sealed,
    #[error("the stream does not allow purges (deny_purge)")]
    PurgeDenied,
    #[error("the stream does not allow the removal of single messages (deny_delete)")]
    DeleteDenied,
}

impl PurgeRefusal {
    /// The reason code for programs.
    pub fn reason(&self) -> Reason {
        match self {
            PurgeRefusal::Filter(_) => reason::BAD_FILTER,
            PurgeRefusal::Sealed => reason::STREAM_SEALED,
            PurgeRefusal::PurgeDenied | PurgeRefusal::DeleteDenied => reason::REMOVAL_DENIED,
        }
    }
}

/// The answer to what another cluster's copy of a shard has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorOutcome {
    /// Stored. `more`: the other copy has removed more than one entry may remove here.
    Stored { tail: Sequence, more: bool },
    /// Nothing was done.
    Refused(MirrorRefusal),
}

/// Why nothing was stored of what another cluster's copy has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MirrorRefusal {
    #[error("was read for other settings of the shard")]
    OtherSettings,
    #[error("does not continue at {tail}")]
    Gap { tail: Sequence },
    #[error("holds bytes at {at} that are no batch")]
    Damaged { at: Sequence },
    /// Up to `common` the copies are equal; `None`: they have nothing in common.
    #[error("comes from a copy without everything that is here")]
    OtherHistory { common: Option<Sequence> },
}

/// What an update of a shard's settings did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateOutcome {
    /// The settings are in force.
    Applied,
    /// The same or a newer revision was applied before.
    Stale,
}
