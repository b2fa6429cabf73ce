//! Errors of the data plane, one enum per operation. Each error has a reason and a retry class, which the frontend
//! reports to the client.

use std::time::Duration;

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::machine::shard::WILDCARD_SUBJECTS_MAX;
use crate::machine::{PublishRejection, PurgeRejection};
use crate::model::{GroupId, Sequence};
use crate::raft::ProposeError;

/// The number of a group's voters that are reachable from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reachability {
    pub live: usize,
    pub needed: usize,
    pub replicas: usize,
    /// The names of the voters that are known to be unreachable.
    pub unreachable: Vec<String>,
}

impl std::fmt::Display for Reachability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of its {} nodes are reachable", self.live, self.replicas)?;
        if !self.unreachable.is_empty() {
            write!(f, " (unreachable: {})", self.unreachable.join(", "))?;
        }
        write!(f, ", {} are needed", self.needed)
    }
}

impl Reachability {
    pub fn has_quorum(&self) -> bool {
        self.live >= self.needed
    }
}

/// An error from looking up a stream or shard.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StreamError {
    #[error("there is no stream {name:?} in namespace {namespace:?}")]
    NotFound { namespace: String, name: String },
    #[error(
        "no stream in namespace {namespace:?} accepts the subject {subject:?}; `mainstem stream ls` shows the \
         subjects of each stream"
    )]
    NoStreamForSubject { namespace: String, subject: String },
    #[error("stream {name:?} is being created; try again")]
    Creating { name: String },
    #[error("stream {name:?} has {shards} shard(s), numbered from 0; there is no shard {shard}")]
    NoSuchShard { name: String, shard: u32, shards: u32 },
    #[error("shard {shard} of stream {name:?} is not led by this node{}", leader.as_ref().map(|l| format!("; ask {l}")).unwrap_or_default())]
    NotLeader {
        name: String,
        shard: u32,
        leader: Option<String>,
    },
}

impl StreamError {
    pub fn reason(&self) -> Reason {
        match self {
            StreamError::NotFound { .. } => reason::STREAM_NOT_FOUND,
            StreamError::NoStreamForSubject { .. } => reason::NO_STREAM_FOR_SUBJECT,
            StreamError::Creating { .. } => reason::STREAM_CREATING,
            StreamError::NoSuchShard { .. } => reason::NO_SUCH_SHARD,
            StreamError::NotLeader { .. } => reason::NOT_LEADER,
        }
    }

    pub fn retry_class(&self) -> RetryClass {
        self.reason().retry
    }

    /// Returns the address of the leader, if known.
    pub fn leader(&self) -> Option<String> {
        let StreamError::NotLeader { leader, .. } = self else {
            return None;
        };
        leader.clone()
    }
}

/// An error from a publish.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PublishError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("invalid batch: {0}")]
    BadBatch(String),
    #[error("{0}")]
    BadMessage(String),
    #[error("subject {subject:?} does not belong to stream {stream:?}, which accepts {subjects}")]
    SubjectNotInStream {
        subject: String,
        stream: String,
        subjects: String,
    },
    #[error(
        "stream {stream:?} does not allow messages with the header {header}; enable it with `mainstem stream edit \
         {stream} {setting}`"
    )]
    NotAllowed {
        header: &'static str,
        stream: String,
        setting: &'static str,
    },
    /// The publisher's grants do not cover a message.
    #[error("{message}")]
    Denied { reason: Box<Reason>, message: String },
    #[error("a message of {size} bytes exceeds the limit of {max} bytes")]
    MessageTooLarge { size: u64, max: u64 },
    #[error(
        "record {position} ({subject:?}) belongs to shard {expected}, the batch is for shard {shard}; split by the stream's shard map of epoch {epoch}"
    )]
    WrongShard {
        position: u32,
        subject: String,
        expected: u32,
        shard: u32,
        epoch: u64,
    },
    #[error("the batch was split by shard map epoch {got}, but the current epoch is {current}")]
    MapChanged { got: u64, current: u64 },
    #[error("{0}")]
    BadExpectation(String),
    #[error("the server is overloaded ({what}); nothing was stored, slow down and retry")]
    Overloaded { what: &'static str },
    #[error(
        "a disk that the shard needs is nearly full ({free} bytes free, {needed} required); nothing was stored, \
         free some space or set tighter limits"
    )]
    DiskLow { free: u64, needed: u64 },
    /// The shard's state machine rejected the batch.
    #[error("{0}")]
    Refused(PublishRejection),
    /// The state machine rejected this attempt to store the batch. The outcome is still unknown, because an earlier
    /// attempt was forwarded to another node, got no response, and may yet be stored.
    #[error("{0}; an earlier attempt of this batch may still be stored: resend it with the same producer sequence")]
    Undecided(PublishRejection),
    #[error("{0}")]
    PurgeRefused(PurgeRejection),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// Timed out waiting for a reachable leader.
    #[error("{group} has had no reachable leader for {}.{} s; nothing was stored, try again", waited.as_secs(), waited.subsec_millis() / 100)]
    NoLeader { group: GroupId, waited: Duration },
    /// Too few of the group's voters are reachable to form a quorum. The batch was not proposed.
    #[error("{group} has no quorum: {reach}; nothing was stored, try again")]
    NoQuorum { group: GroupId, reach: Reachability },
    /// The leader appended the batch to its log and then lost its quorum, so the outcome is unknown.
    #[error(
        "{group} has no quorum: {reach}; the message was already proposed and may be stored when the quorum is restored"
    )]
    Unconfirmed { group: GroupId, reach: Reachability },
    /// An earlier batch of the same producer has an unknown outcome. The producer must resend that batch first, so that
    /// acks stay in order.
    #[error(
        "the outcome of an earlier batch of this producer is unknown; this batch was not stored: resend the earlier \
         batch first"
    )]
    EarlierUnknown,
    /// The standby of a stream with mirrored durability does not confirm messages.
    #[error("{why}; {}", if *may_be_stored { "the message may be stored when the standby returns" } else { "this attempt stored nothing" })]
    Standby { why: String, may_be_stored: bool },
    /// The shard was moved to another group.
    #[error("the shard has just been moved to {to}; nothing was stored, try again")]
    Moved { to: GroupId },
    #[error("the node is stopping; nothing was stored")]
    Stopping,
    #[error("the stream was removed while the request was in progress; nothing was changed")]
    Removed,
    #[error("data on this node is damaged: {0}")]
    Damaged(String),
}

impl PublishError {
    pub fn reason(&self) -> Reason {
        match self {
            PublishError::Stream(e) => e.reason(),
            PublishError::BadBatch(_) => reason::BAD_BATCH,
            PublishError::BadMessage(_) => reason::BAD_MESSAGE,
            PublishError::SubjectNotInStream { .. } => reason::SUBJECT_NOT_IN_STREAM,
            PublishError::NotAllowed { .. } => reason::HEADER_NOT_ALLOWED,
            PublishError::Denied { reason, .. } => **reason,
            PublishError::MessageTooLarge { .. } => reason::MESSAGE_TOO_LARGE,
            PublishError::WrongShard { .. } => reason::WRONG_SHARD,
            PublishError::MapChanged { .. } => reason::MAP_CHANGED,
            PublishError::BadExpectation(_) => reason::BAD_EXPECTATION,
            PublishError::Overloaded { .. } => reason::OVERLOADED,
            PublishError::DiskLow { .. } => reason::DISK_LOW,
            PublishError::Refused(refusal) | PublishError::Undecided(refusal) => refusal.reason(),
            PublishError::PurgeRefused(refusal) => refusal.reason(),
            PublishError::Propose(e) => e.reason(),
            PublishError::Unconfirmed { .. } => reason::OUTCOME_UNKNOWN,
            PublishError::NoLeader { .. } | PublishError::Moved { .. } => reason::NOT_LEADER,
            PublishError::NoQuorum { .. } => reason::NO_QUORUM,
            PublishError::EarlierUnknown => reason::EARLIER_UNKNOWN,
            PublishError::Standby { .. } => reason::STANDBY_UNAVAILABLE,
            PublishError::Stopping => reason::STOPPING,
            PublishError::Removed => reason::STREAM_REMOVED,
            PublishError::Damaged(_) => reason::DAMAGED,
        }
    }

    pub fn retry_class(&self) -> RetryClass {
        if let PublishError::Refused(refusal) = self {
            return refusal.retry();
        }
        if matches!(
            self,
            PublishError::Undecided(_)
                | PublishError::Standby {
                    may_be_stored: true,
                    ..
                }
        ) {
            RetryClass::MayHaveHappened
        } else {
            self.reason().retry
        }
    }

    /// Returns the position of the offending record, if the error concerns a single record.
    pub fn record(&self) -> Option<u32> {
        let PublishError::Refused(refusal) = self else {
            return None;
        };
        refusal.record()
    }

    /// If a publish condition failed, such as the expected last sequence, returns the value that the shard actually
    /// has.
    pub fn actual(&self) -> Option<u64> {
        if let PublishError::MapChanged { current, .. } = self {
            return Some(*current);
        }
        let (PublishError::Refused(refusal) | PublishError::Undecided(refusal)) = self else {
            return None;
        };
        if let PublishRejection::OutOfOrder { expected } = refusal {
            return Some(expected.saturating_sub(1));
        }
        match (self, refusal) {
            (PublishError::Refused(_), PublishRejection::Fenced { epoch }) => Some(*epoch),
            (_, refusal) => refusal.actual().map(Sequence::get),
        }
    }
}

/// An error from a read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Tier(#[from] crate::tier::TierError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("{0}")]
    BadRequest(String),
    #[error("the cursor is invalid; open a new reader without it: {0}")]
    BadCursor(String),
    #[error("sequence {sequence} is not retained: the shard retains {floor} up to {}", tail.get() - 1)]
    NotRetained {
        sequence: Sequence,
        floor: Sequence,
        tail: Sequence,
    },
    #[error(
        "the watch may have missed a deletion, because of a purge or an expired delete marker; read the current values again"
    )]
    WatchExpired,
    #[error(
        "more than {WILDCARD_SUBJECTS_MAX} subjects share the prefix before the filter's first wildcard; use a more \
         specific filter"
    )]
    FilterTooBroad,
    #[error("sequence {0} was deleted")]
    Deleted(Sequence),
    #[error("no message found {0}")]
    NoMessage(String),
    /// The group has no quorum, or its leader could not confirm its leadership. Contains the cause.
    #[error("{0}; nothing was read: try again, or read from a single replica (consistency local)")]
    Barrier(String),
    /// No node that can serve the read responded.
    #[error("the shard cannot be read from this node now: {0}; try again")]
    Unreachable(String),
    /// A change to a consumer was forwarded, but no response arrived, so its outcome is unknown.
    #[error("the outcome of the change is unknown: {0}; check whether it was applied, or repeat it")]
    Unknown(String),
    /// The local replica was removed or is lagging. Other replicas may have the messages that it is missing.
    #[error(
        "the shard cannot be read from this node now: its replica was removed from this node or is lagging; try again"
    )]
    ReplicaUnavailable,
    #[error("the result depends on a message that the stream's standby region has not confirmed; try again")]
    Unconfirmed,
    /// The consumer is on standby. `writer` is the cluster in which it is active.
    #[error("the consumer is on standby, because {}", describe_writer(stream, writer.as_deref()))]
    Standby { stream: String, writer: Option<String> },
    /// The consumer is on standby until a promotion has finished.
    #[error("stream {stream:?} is failing over, and its consumers are on standby; try again")]
    HandingOver { stream: String },
    #[error("the stream was removed while it was being read")]
    Removed,
    #[error("the node is stopping")]
    Stopping,
    #[error("the server has reached its limit of readers ({max}); try again later")]
    Overloaded { max: usize },
    #[error(
        "the server's read memory is used up by messages that clients have not fetched yet; nothing was read, try \
         again"
    )]
    NoMemory,
    #[error(
        "the client has not read for {seconds} s while other readers waited for memory; resume after the last \
         message received"
    )]
    NotReading { seconds: u64 },
    #[error("stored data is damaged and is not served: {0}")]
    Damaged(String),
    #[error("stored data is damaged on every replica and is not served: {0}")]
    DamagedEverywhere(String),
    #[error("storage failed: {0}")]
    Storage(String),
}

fn describe_writer(stream: &str, writer: Option<&str>) -> String {
    match writer {
        Some(writer) => format!("cluster {writer:?} writes stream {stream:?}; use the consumer there"),
        None => format!("stream {stream:?} accepts no publishes in this cluster"),
    }
}

impl ReadError {
    /// Returns whether the request was rejected because its consumer is on standby.
    pub fn is_standby(&self) -> bool {
        matches!(self, ReadError::Standby { .. } | ReadError::HandingOver { .. })
    }

    pub fn reason(&self) -> Reason {
        match self {
            ReadError::Stream(e) => e.reason(),
            ReadError::BadRequest(_) | ReadError::FilterTooBroad => reason::BAD_REQUEST,
            ReadError::Tier(e) => e.reason(),
            ReadError::WatchExpired => reason::WATCH_EXPIRED,
            ReadError::BadCursor(_) => reason::BAD_CURSOR,
            ReadError::NotRetained { .. } => reason::NOT_RETAINED,
            ReadError::Deleted(_) => reason::DELETED,
            ReadError::NoMessage(_) => reason::NO_MESSAGE,
            ReadError::Barrier(_) => reason::NO_QUORUM,
            ReadError::Unconfirmed => reason::STANDBY_UNAVAILABLE,
            ReadError::Unreachable(_) | ReadError::ReplicaUnavailable => reason::NOT_LEADER,
            ReadError::Unknown(_) => reason::OUTCOME_UNKNOWN,
            ReadError::Removed => reason::STREAM_REMOVED,
            ReadError::Standby { .. } => reason::STREAM_IS_MIRROR,
            ReadError::HandingOver { .. } => reason::HANDING_OVER,
            ReadError::Stopping => reason::STOPPING,
            ReadError::Overloaded { .. } | ReadError::NoMemory | ReadError::NotReading { .. } => reason::OVERLOADED,
            ReadError::Damaged(_) | ReadError::DamagedEverywhere(_) => reason::DAMAGED,
            ReadError::Storage(_) => reason::STORAGE_FAILED,
        }
    }

    pub fn retry_class(&self) -> RetryClass {
        self.reason().retry
    }
}
