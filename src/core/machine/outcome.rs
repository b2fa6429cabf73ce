//! Results of applying shard commands. The leader turns the results into acks and errors, and followers discard them.

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::model::limits::TRIM_BATCHES_MAX;
use crate::model::subject::SubjectError;
use crate::model::{Sequence, Term, TimeUs};
use crate::wire::internal::v1 as pb;

/// The outcome of one batch in a publish command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ItemOutcome {
    /// At least one record was stored.
    Stored(StoredItem),
    /// Every record had a duplicate message ID, so nothing was stored.
    AllDuplicates(DuplicateItem),
    /// The batch was rejected and nothing was stored.
    Rejected(PublishRejection),
}

impl ItemOutcome {
    /// Returns whether the outcome is an ack with mirrored durability.
    pub fn is_mirrored(&self) -> bool {
        match self {
            Self::Stored(item) => item.mirrored,
            Self::AllDuplicates(item) => item.mirrored,
            Self::Rejected(_) => false,
        }
    }
}

/// The position at which a published batch was stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredItem {
    /// Sequence of the first stored record. The other stored records follow without gaps.
    pub first: Sequence,
    /// Sequence of the last stored record.
    pub last: Sequence,
    /// The next sequence that the shard will assign. For a retried batch, this is the value at the time of the retry,
    /// not at the time of the first attempt.
    pub tail: Sequence,
    pub append_time: TimeUs,
    /// Raft term of the log entry that stored the batch.
    pub term: Term,
    /// Records that were skipped as duplicates, ordered by position. Empty for a retried batch that is no longer
    /// retained.
    pub duplicates: Vec<Duplicate>,
    /// Whether the producer had already sent this batch. If so, this outcome repeats the original response, and nothing
    /// new was stored.
    pub whole_duplicate: bool,
    /// For a counter stream, the total of each record's subject after that record. A duplicate record gets the current
    /// total. Empty for a retried batch.
    pub totals: Vec<i64>,
    /// Whether the ack must wait until the standby has confirmed the messages below `tail`.
    pub mirrored: bool,
}

/// The outcome of a published batch in which every message ID was a duplicate, so that nothing was stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateItem {
    /// Next sequence of the shard.
    pub tail: Sequence,
    /// Time at which the duplicates were detected.
    pub append_time: TimeUs,
    /// Raft term of the log entry that detected the duplicates.
    pub term: Term,
    /// All records of the batch, ordered by position.
    pub duplicates: Vec<Duplicate>,
    /// Whether the producer had already sent this batch.
    pub whole_duplicate: bool,
    /// For a counter stream, the current total of each record's subject. Empty for a retried batch.
    pub totals: Vec<i64>,
    /// Whether the ack must wait until the standby has confirmed the messages below `tail`.
    pub mirrored: bool,
}

/// A record that was not stored because its message ID is a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Duplicate {
    /// Zero-based position in the batch.
    pub position: u32,
    /// Sequence of the first message with this ID, or `None` if that message was trimmed or is no longer tracked.
    pub original: Option<Sequence>,
}

/// The reason why a published batch was rejected. None of its records were stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PublishRejection {
    /// The batch is malformed. The leader validates batches, so it should not have proposed this one.
    #[error("the batch is damaged or malformed")]
    BadBatch,
    /// A message exceeds the stream's message size limit, or is larger than `max_bytes`.
    #[error("a message is larger than the stream allows ({max} bytes)")]
    MessageTooLarge { max: u64 },
    /// The stream rejects new messages when full, and the batch would not fit even if the stream were empty.
    #[error("the batch exceeds the limits of the entire stream")]
    LargerThanStream,
    /// The batch has more new message IDs than the shard's deduplication window can hold.
    #[error("the batch has more message ids than the stream's deduplication window can hold ({max})")]
    TooManyIds { max: u32 },
    /// The publish condition on a subject's last sequence cannot be checked. Either the stream is partitioned by key,
    /// or the condition's wildcard filters would examine too many subjects.
    #[error(
        "an expected last subject sequence is not supported on a stream partitioned by key, or if more than 1000 \
         subjects share the prefixes before the first wildcards of the expected filters"
    )]
    SubjectExpectationUnsupported,
    /// The shard's last sequence is not the expected one.
    #[error("the shard's last sequence is {actual}")]
    LastSequence { actual: Sequence },
    /// The subject's last sequence is not the expected one. `actual` is 0 if the subject has no retained message.
    #[error("the subject's last sequence is {actual}")]
    SubjectLastSequence { actual: Sequence },
    /// The batch has producer sequence 0, but producer sequences start at 1.
    #[error("producer sequences start at 1")]
    ProducerSequenceZero,
    /// A newer session of the same producer, with the higher epoch `epoch`, has fenced this session.
    #[error("the producer has epoch {epoch} now: a newer session has taken over")]
    Fenced { epoch: u64 },
    /// The producer skipped a sequence number.
    #[error("the producer's next sequence is {expected}")]
    OutOfOrder { expected: u64 },
    /// The producer is unknown or has expired, and this is not its first batch. An earlier attempt of this batch may
    /// have been applied before the producer expired.
    #[error("the producer is unknown to the shard or has expired: open a new session")]
    UnknownProducer,
    /// The batch is a retry, but is so old that the shard no longer stores its response.
    #[error(
        "the producer sequence was already used and its response is no longer stored (the oldest stored response is \
         for {oldest})"
    )]
    ResponseEvicted { oldest: u64 },
    /// A message ID belongs to a message that an incomplete mirror may have lost.
    #[error(
        "it is unknown whether an earlier publish with one of these message IDs has survived a forced failover or a \
         restore; nothing was stored now, so check the current value and use a new ID"
    )]
    UncertainId,
    /// The producer sequence was already used for a different batch. Either an earlier session of the producer still
    /// had batches in flight, or the client encoded the batch differently when it retried.
    #[error(
        "the producer sequence was already used for a different batch, so nothing was stored: retry a batch byte for \
         byte, and use a new sequence for a new batch"
    )]
    ProducerSequenceReused,
    /// The shard already tracks the maximum number of producers.
    #[error("the shard has reached its limit of {max} producers")]
    TooManyProducers { max: u32 },
    /// The stream is full and is configured to reject new messages.
    #[error("the stream is full")]
    StreamFull,
    /// The shard's deduplication window holds the maximum number of message IDs.
    #[error("the shard has reached its limit of {max} message ids in the deduplication window")]
    IdsFull { max: u32 },
    /// The batch comes from a source stream and does not start at the shard's position in that source.
    #[error("the batch from the source stream is a duplicate or leaves a gap: the next source sequence is {next}")]
    SourceAt { next: u64 },
    /// The stream is sealed, which makes it permanently read-only.
    #[error("the stream is sealed and does not accept new messages")]
    Sealed,
    /// A subject has reached the per-subject message limit, and the stream rejects new messages at that limit. A
    /// subject that names a schedule also takes no further message.
    #[error(
        "message {position}: its subject either has reached the stream's limit of messages per subject, or names a \
         schedule that the message would cancel"
    )]
    SubjectFull {
        position: u32,
        /// Whether the client may split the batch and retry. If so, the producer sequence was not consumed.
        divisible: bool,
    },
    /// The batch is atomic, and only some of its message IDs are duplicates.
    #[error(
        "message {position}: its id is a duplicate, but the rest of the atomic batch was not stored with it; nothing \
         was stored"
    )]
    PartlyDuplicate { position: u32 },
    /// A counter total would overflow 64 bits.
    #[error("message {position}: its counter total would overflow 64 bits")]
    CounterFull {
        position: u32,
        /// Whether the client may split the batch and retry. If so, the producer sequence was not consumed.
        divisible: bool,
    },
    /// A rollup message would replace too many earlier messages. The number is limited because one log entry must
    /// delete them all.
    #[error(
        "message {position}: a rollup can replace at most {TRIM_BATCHES_MAX} messages; publish the message without \
         the header, then purge the earlier messages of its subject: `mainstem stream purge --filter SUBJECT \
         --before SEQ`"
    )]
    RollupTooLarge {
        position: u32,
        /// Whether the client may split the batch and retry. If so, the producer sequence was not consumed.
        divisible: bool,
    },
    /// The publish had conditions on the last sequences of several subjects, and the condition at `index` failed.
    #[error("the last sequence of expected subject {index} (counting from 0) is {actual}")]
    OneOfSubjects { index: u32, actual: Sequence },
    /// The batch was validated against an older revision of the stream. Since then, the stream was removed or some of
    /// its subjects were dropped.
    #[error("the stream was removed or its subjects were changed (revision {revision}); nothing was stored, try again")]
    StreamChanged { revision: u64 },
}

/// The first on-disk code for `OneOfSubjects`. The stored code is this value plus the index of the publish condition
/// that failed.
const ONE_OF_SUBJECTS: u64 = 1_000;

impl PublishRejection {
    /// Returns whether a client can infer from the rejection that some message is stored.
    pub fn reveals_messages(self) -> bool {
        match self {
            Self::LastSequence { .. }
            | Self::SubjectLastSequence { .. }
            | Self::OneOfSubjects { .. }
            | Self::ResponseEvicted { .. }
            | Self::ProducerSequenceReused
            | Self::StreamFull
            | Self::SubjectFull { .. }
            | Self::PartlyDuplicate { .. }
            | Self::CounterFull { .. }
            | Self::RollupTooLarge { .. } => true,
            Self::BadBatch
            | Self::MessageTooLarge { .. }
            | Self::LargerThanStream
            | Self::TooManyIds { .. }
            | Self::SubjectExpectationUnsupported
            | Self::ProducerSequenceZero
            | Self::Fenced { .. }
            | Self::OutOfOrder { .. }
            | Self::UnknownProducer
            | Self::TooManyProducers { .. }
            | Self::IdsFull { .. }
            | Self::SourceAt { .. }
            | Self::Sealed
            | Self::UncertainId
            | Self::StreamChanged { .. } => false,
        }
    }

    /// Returns the retry class, which tells the client whether a retry can succeed.
    pub fn retry(self) -> RetryClass {
        if matches!(
            self,
            PublishRejection::SubjectFull { divisible: true, .. }
                | PublishRejection::RollupTooLarge { divisible: true, .. }
                | PublishRejection::CounterFull { divisible: true, .. }
        ) {
            RetryClass::DidNotHappen
        } else {
            self.reason().retry
        }
    }

    /// Returns whether a retry of the batch would get the same rejection.
    pub fn is_permanent(self) -> bool {
        self.retry() == RetryClass::CannotWork || self == Self::UncertainId
    }

    /// Returns the position of the offending record, if the rejection concerns a single record.
    pub fn record(self) -> Option<u32> {
        let (PublishRejection::SubjectFull { position, .. }
        | PublishRejection::RollupTooLarge { position, .. }
        | PublishRejection::PartlyDuplicate { position }
        | PublishRejection::CounterFull { position, .. }) = self
        else {
            return None;
        };
        Some(position)
    }

    /// Returns the same rejection with its record position set to `message`.
    #[must_use]
    pub fn at_position(mut self, message: u32) -> Self {
        if let PublishRejection::SubjectFull { position, .. }
        | PublishRejection::RollupTooLarge { position, .. }
        | PublishRejection::PartlyDuplicate { position }
        | PublishRejection::CounterFull { position, .. } = &mut self
        {
            *position = message;
        }
        self
    }

    /// Returns the machine-readable reason code.
    pub fn reason(self) -> Reason {
        match self {
            PublishRejection::BadBatch => reason::BAD_BATCH,
            PublishRejection::MessageTooLarge { .. } => reason::MESSAGE_TOO_LARGE,
            PublishRejection::LargerThanStream => reason::BATCH_LARGER_THAN_STREAM,
            PublishRejection::TooManyIds { .. } => reason::TOO_MANY_MESSAGE_IDS,
            PublishRejection::SubjectExpectationUnsupported => reason::SUBJECT_EXPECTATION_UNSUPPORTED,
            PublishRejection::LastSequence { .. }
            | PublishRejection::SubjectLastSequence { .. }
            | PublishRejection::OneOfSubjects { .. } => reason::EXPECTATION_FAILED,
            PublishRejection::ProducerSequenceZero => reason::BAD_PRODUCER_SEQUENCE,
            PublishRejection::Fenced { .. } => reason::PRODUCER_FENCED,
            PublishRejection::OutOfOrder { .. } | PublishRejection::SourceAt { .. } => reason::OUT_OF_ORDER,
            PublishRejection::UnknownProducer => reason::UNKNOWN_PRODUCER,
            PublishRejection::ResponseEvicted { .. } | PublishRejection::UncertainId => reason::ANSWER_FORGOTTEN,
            PublishRejection::ProducerSequenceReused => reason::PRODUCER_SEQUENCE_REUSED,
            PublishRejection::TooManyProducers { .. } => reason::TOO_MANY_PRODUCERS,
            PublishRejection::StreamFull => reason::STREAM_FULL,
            PublishRejection::IdsFull { .. } => reason::MESSAGE_IDS_FULL,
            PublishRejection::StreamChanged { .. } => reason::STREAM_CHANGED,
            PublishRejection::Sealed => reason::STREAM_SEALED,
            PublishRejection::SubjectFull { .. } => reason::SUBJECT_FULL,
            PublishRejection::RollupTooLarge { .. } => reason::ROLLUP_TOO_LARGE,
            PublishRejection::PartlyDuplicate { .. } => reason::PARTLY_DUPLICATE,
            PublishRejection::CounterFull { .. } => reason::COUNTER_FULL,
        }
    }

    /// For a conditional publish that failed, returns the actual last sequence.
    pub fn actual(self) -> Option<Sequence> {
        let (PublishRejection::LastSequence { actual }
        | PublishRejection::SubjectLastSequence { actual }
        | PublishRejection::OneOfSubjects { actual, .. }) = self
        else {
            return None;
        };
        Some(actual)
    }

    /// Returns the code and value that represent this rejection in a producer record, or `None` if the rejection does
    /// not consume a producer sequence.
    ///
    /// The codes are part of the disk format and must never be reused.
    pub(super) fn to_stored(self) -> Option<(u64, u64)> {
        match self {
            PublishRejection::BadBatch => Some((1, 0)),
            PublishRejection::MessageTooLarge { max } => Some((2, max)),
            PublishRejection::LargerThanStream => Some((3, 0)),
            PublishRejection::TooManyIds { max } => Some((4, u64::from(max))),
            PublishRejection::SubjectExpectationUnsupported => Some((5, 0)),
            PublishRejection::LastSequence { actual } => Some((6, actual.get())),
            PublishRejection::SubjectLastSequence { actual } => Some((7, actual.get())),
            PublishRejection::Sealed => Some((20, 0)),
            PublishRejection::SubjectFull {
                position,
                divisible: false,
            } => Some((21, u64::from(position))),
            PublishRejection::PartlyDuplicate { position } => Some((22, u64::from(position))),
            PublishRejection::CounterFull {
                position,
                divisible: false,
            } => Some((23, u64::from(position))),
            PublishRejection::RollupTooLarge {
                position,
                divisible: false,
            } => Some((40, u64::from(position))),
            PublishRejection::UncertainId => Some((41, 0)),
            PublishRejection::OneOfSubjects { index, actual } => {
                Some((ONE_OF_SUBJECTS + u64::from(index), actual.get()))
            }
            PublishRejection::SubjectFull { divisible: true, .. }
            | PublishRejection::RollupTooLarge { divisible: true, .. }
            | PublishRejection::CounterFull { divisible: true, .. }
            | PublishRejection::ProducerSequenceZero
            | PublishRejection::Fenced { .. }
            | PublishRejection::OutOfOrder { .. }
            | PublishRejection::UnknownProducer
            | PublishRejection::ResponseEvicted { .. }
            | PublishRejection::ProducerSequenceReused
            | PublishRejection::TooManyProducers { .. }
            | PublishRejection::StreamFull
            | PublishRejection::IdsFull { .. }
            | PublishRejection::SourceAt { .. }
            | PublishRejection::StreamChanged { .. } => None,
        }
    }

    /// Decodes a rejection that was encoded by `to_stored`.
    pub(super) fn from_stored(code: u64, value: u64) -> Option<Self> {
        let actual = Sequence::new(value);
        match code {
            1 => Some(PublishRejection::BadBatch),
            2 => Some(PublishRejection::MessageTooLarge { max: value }),
            3 => Some(PublishRejection::LargerThanStream),
            4 => Some(PublishRejection::TooManyIds {
                max: u32::try_from(value).ok()?,
            }),
            5 => Some(PublishRejection::SubjectExpectationUnsupported),
            6 => Some(PublishRejection::LastSequence { actual }),
            7 => Some(PublishRejection::SubjectLastSequence { actual }),
            20 => Some(PublishRejection::Sealed),
            41 => Some(PublishRejection::UncertainId),
            21 => Some(PublishRejection::SubjectFull {
                position: u32::try_from(value).ok()?,
                divisible: false,
            }),
            22 => Some(PublishRejection::PartlyDuplicate {
                position: u32::try_from(value).ok()?,
            }),
            23 => Some(PublishRejection::CounterFull {
                position: u32::try_from(value).ok()?,
                divisible: false,
            }),
            40 => Some(PublishRejection::RollupTooLarge {
                position: u32::try_from(value).ok()?,
                divisible: false,
            }),
            ONE_OF_SUBJECTS.. => Some(PublishRejection::OneOfSubjects {
                index: u32::try_from(code - ONE_OF_SUBJECTS).ok()?,
                actual,
            }),
            _ => None,
        }
    }
}

/// The result of an expiry command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExpireOutcome {
    /// Number of messages deleted.
    pub messages: u64,
    /// Number of producers expired.
    pub producers: u64,
    /// Whether more work is due than one log entry may do. If so, the leader should propose another expiry immediately.
    pub more: bool,
}

/// The result of a purge command.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct PurgeOutcome {
    /// Number of messages deleted by this log entry.
    pub messages: u64,
    /// The command that continues the purge, if the log entry reached its work limit. The continuation does not affect
    /// messages published after the purge began.
    pub next: Option<pb::Purge>,
}

/// The reason why a purge was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PurgeRejection {
    #[error("{0}")]
    Filter(#[from] SubjectError),
    #[error("the stream is sealed: its messages cannot be deleted")]
    Sealed,
    #[error("the stream does not allow purges (deny_purge)")]
    PurgeDenied,
    #[error("the stream does not allow the removal of single messages (deny_delete)")]
    DeleteDenied,
}

impl PurgeRejection {
    /// Returns the machine-readable reason code.
    pub fn reason(&self) -> Reason {
        match self {
            PurgeRejection::Filter(_) => reason::BAD_FILTER,
            PurgeRejection::Sealed => reason::STREAM_SEALED,
            PurgeRejection::PurgeDenied | PurgeRejection::DeleteDenied => reason::REMOVAL_DENIED,
        }
    }
}

/// The result of applying data mirrored from another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorOutcome {
    /// The data was stored. `more` is true if the origin's deletions exceed the work limit of one log entry, so that
    /// the command must be repeated.
    Stored { tail: Sequence, more: bool },
    /// Nothing was changed.
    Rejected(MirrorRejection),
}

/// The reason why data from a mirror's origin was rejected. The error texts are sentence fragments that follow "a
/// mirrored entry".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MirrorRejection {
    #[error("was fetched for different shard settings")]
    OtherSettings,
    #[error("does not continue at {tail}")]
    Gap { tail: Sequence },
    #[error("contains an invalid batch at {at}")]
    Damaged { at: Sequence },
    /// The mirror has messages that the origin does not have. The two copies are equal below sequence `common`. If they
    /// have nothing in common, `common` is `None`.
    #[error("comes from a copy that is missing messages stored here")]
    OtherHistory { common: Option<Sequence> },
}

/// The result of updating a shard's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateOutcome {
    /// The new settings are in effect.
    Applied,
    /// The same or a newer revision was applied before.
    Stale,
}
