//! Errors of the data plane, one enum per operation. Each error has its reason and its retry class; `api/status.rs`
//! turns it into a gRPC status.

use std::time::Duration;

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::machine::shard::WILDCARD_SUBJECTS_MAX;
use crate::machine::{PurgeRefusal, Refusal};
use crate::model::{GroupId, Sequence};
use crate::raft::ProposeError;

/// How many of a group's nodes can be reached from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reach {
    pub live: usize,
    pub needed: usize,
    pub replicas: usize,
}

impl Reach {
    pub fn is_quorum(self) -> bool {
        self.live >= self.needed
    }
}

/// Why a stream cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StreamError {
    #[error("there is no stream {name:?} in namespace {namespace:?}")]
    NotFound { namespace: String, name: String },
    #[error(
        "no stream in namespace {namespace:?} takes the subject {subject:?}; `mainstem stream ls` shows what each takes"
    )]
    NoStreamForSubject { namespace: String, subject: String },
    #[error("stream {name:?} is being created; try again")]
    Creating { name: String },
    #[error("stream {name:?} has {shards} shard(s), numbered from 0; there is no shard {shard}")]
    NoSuchShard { name: String, shard: u32, shards: u32 },
    #[error("shard {shard} of stream {name:?} is not led by this node now{}", leader.as_ref().map(|l| format!("; ask {l}")).unwrap_or_default())]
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

    /// The node to use instead, if one is known.
    pub fn leader(&self) -> Option<String> {
        let StreamError::NotLeader { leader, .. } = self else {
            return None;
        };
        leader.clone()
    }
}

/// Why a publish was not acknowledged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PublishError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the batch cannot be read: {0}")]
    BadBatch(String),
    #[error("{0}")]
    BadMessage(String),
    #[error("subject {subject:?} does not belong to stream {stream:?}, which takes {subjects}")]
    SubjectNotInStream {
        subject: String,
        stream: String,
        subjects: String,
    },
    #[error(
        "stream {stream:?} does not allow messages with the header {header}: `mainstem stream edit {stream} {setting}` does"
    )]
    NotAllowed {
        header: &'static str,
        stream: String,
        setting: &'static str,
    },
    #[error("a message of {size} bytes is larger than the {max} bytes that are allowed")]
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
    #[error("the batch was split by shard map epoch {got}; the stream's is {current}")]
    MapChanged { got: u64, current: u64 },
    #[error("{0}")]
    BadExpectation(String),
    #[error("the server has as much in hand as it takes ({what}); nothing was stored, slow down and retry")]
    Overloaded { what: &'static str },
    #[error(
        "the disk of the node that leads the shard is nearly full ({free} bytes are free, {needed} must be); nothing was stored, free some space or set tighter limits"
    )]
    DiskLow { free: u64, needed: u64 },
    /// The shard's state machine refused it.
    #[error("{0}")]
    Refused(Refusal),
    /// The same, but an earlier attempt may still be stored: a call to another node with it was never answered.
    #[error("{0}; an earlier attempt of this batch may still be stored: send it again under its number")]
    Undecided(Refusal),
    #[error("{0}")]
    PurgeRefused(PurgeRefusal),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The group has no leader, or none that answers, and the wait for one has timed out.
    #[error("{group} has had no leader that answers for {}.{} s; nothing was stored, try again", waited.as_secs(), waited.subsec_millis() / 100)]
    NoLeader { group: GroupId, waited: Duration },
    /// Too few of the group's nodes can be reached for a quorum.
    #[error(
        "{group} has no quorum: {} of its {} nodes are reached, {} are needed; nothing was stored, try again",
        reach.live,
        reach.replicas,
        reach.needed
    )]
    NoQuorum { group: GroupId, reach: Reach },
    /// The leader appended it to its log, and too few replicas answer to decide its outcome.
    #[error(
        "{group} has no quorum: {} of its {} nodes are reached, {} are needed; the message was sent before that was known, and is stored if enough of them return with it",
        reach.live,
        reach.replicas,
        reach.needed
    )]
    Unconfirmed { group: GroupId, reach: Reach },
    /// Its producer has to send an earlier one again first, so that no ack overtakes another.
    #[error(
        "how an earlier batch of this producer ended is not known; nothing of this one was stored: send that one again, then this one"
    )]
    EarlierUnknown,
    /// The shard was just moved to another group.
    #[error("the shard has just been moved to {to}; nothing was stored, try again")]
    Moved { to: GroupId },
    #[error("the node is stopping; nothing was stored")]
    Stopping,
    #[error("the stream was removed while the call was under way; nothing was changed")]
    Removed,
    #[error("data of this node is damaged: {0}")]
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
            PublishError::Stopping => reason::STOPPING,
            PublishError::Removed => reason::STREAM_REMOVED,
            PublishError::Damaged(_) => reason::DAMAGED,
        }
    }

    pub fn retry_class(&self) -> RetryClass {
        if let PublishError::Refused(refusal) = self {
            return refusal.retry();
        }
        match matches!(self, PublishError::Undecided(_)) {
            true => RetryClass::MayHaveHappened,
            false => self.reason().retry,
        }
    }

    /// The record to which it applies, if it is about a single one.
    pub fn record(&self) -> Option<u32> {
        let PublishError::Refused(refusal) = self else {
            return None;
        };
        refusal.record()
    }

    /// The actual value, where another was expected.
    pub fn actual(&self) -> Option<u64> {
        if let PublishError::MapChanged { current, .. } = self {
            return Some(*current);
        }
        let (PublishError::Refused(refusal) | PublishError::Undecided(refusal)) = self else {
            return None;
        };
        if let Refusal::OutOfOrder { expected } = refusal {
            return Some(expected.saturating_sub(1));
        }
        match (self, refusal) {
            (PublishError::Refused(_), Refusal::Fenced { epoch }) => Some(*epoch),
            (_, refusal) => refusal.actual().map(Sequence::get),
        }
    }
}

/// Why a read failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("{0}")]
    BadRequest(String),
    #[error("the cursor cannot be used, so open a new reader without it: {0}")]
    BadCursor(String),
    #[error("sequence {sequence} is not there: the shard retains {floor} up to {}", tail.get() - 1)]
    NotRetained {
        sequence: Sequence,
        floor: Sequence,
        tail: Sequence,
    },
    #[error(
        "the watch fell behind and may have missed a removal whose marker has expired; read the current values again"
    )]
    WatchExpired,
    #[error(
        "more than {WILDCARD_SUBJECTS_MAX} subjects begin like the filter before its first wildcard; use a more specific filter"
    )]
    FilterTooBroad,
    #[error("sequence {0} was deleted")]
    Deleted(Sequence),
    #[error("no message found {0}")]
    NoMessage(String),
    /// The leader cannot confirm that it leads; with the reason as text.
    #[error("{0}; nothing was read, try again, or read what one replica has (consistency local)")]
    Barrier(String),
    /// No node that could serve the read answers.
    #[error("the shard cannot be read from this node now: {0}; try again")]
    Unreachable(String),
    /// A change of a consumer was sent, and no answer came.
    #[error("the change may have been made, or not: {0}; look, or repeat it")]
    Unknown(String),
    /// The local replica no longer serves the read: messages that it lacks may still exist.
    #[error("the shard cannot be read from this node now: its replica has left this node, or is behind; try again")]
    Left,
    #[error("the stream was removed while it was being read")]
    Removed,
    #[error("the node is stopping")]
    Stopping,
    #[error("the server serves as many readers as it takes ({max}); try again later")]
    Overloaded { max: usize },
    #[error(
        "the server has as much read as it takes and its clients have not yet fetched; nothing was read, try again"
    )]
    NoMemory,
    #[error(
        "the client has taken nothing for {seconds} s while others waited for the memory that its messages hold; begin again after the last message that came"
    )]
    NotReading { seconds: u64 },
    #[error("stored data is damaged and is not served: {0}")]
    Damaged(String),
    #[error("no node that has it can read it, and it is not served: {0}")]
    DamagedEverywhere(String),
    #[error("the storage failed: {0}")]
    Storage(String),
}

impl ReadError {
    pub fn reason(&self) -> Reason {
        match self {
            ReadError::Stream(e) => e.reason(),
            ReadError::BadRequest(_) | ReadError::FilterTooBroad => reason::BAD_REQUEST,
            ReadError::WatchExpired => reason::WATCH_EXPIRED,
            ReadError::BadCursor(_) => reason::BAD_CURSOR,
            ReadError::NotRetained { .. } => reason::NOT_RETAINED,
            ReadError::Deleted(_) => reason::DELETED,
            ReadError::NoMessage(_) => reason::NO_MESSAGE,
            ReadError::Barrier(_) => reason::NO_QUORUM,
            ReadError::Unreachable(_) | ReadError::Left => reason::NOT_LEADER,
            ReadError::Unknown(_) => reason::OUTCOME_UNKNOWN,
            ReadError::Removed => reason::STREAM_REMOVED,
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
