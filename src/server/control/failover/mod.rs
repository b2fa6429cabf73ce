//! The region failover state machine, which decides which cluster writes a mirrored stream.
//!
//! Each cluster keeps a *failover state* (`StreamCopy`) for the stream: its role, such as writer or mirror, and the
//! latest writer epoch that it knows. A *writer epoch* is the period during which one cluster writes the stream. Epochs
//! are ordered by number, then by whether the previous writer granted them, then by `mark`, a random token that
//! identifies the promotion. A writer that learns of a later epoch is *fenced*: it stops accepting publishes.
//!
//! This file has the rules for changing a failover state. [`Machine`] decides when to apply them, and which messages to
//! send. Both are pure: the gateway performs the I/O and runs the timers. Safety depends on no clock or lease.
//! `docs/internals/design.md` explains why.
//!
//! # Planned promotion
//!
//! 1. The mirror sends the writer a request with a random token and the mirror's current epoch.
//! 2. If that is the writer's epoch, the writer *seals* its shards, which stops publishes. It returns their tails, a
//!    digest of each shard's consumers, and the stream's settings.
//! 3. The mirror applies the settings, and waits until it has the same tails and digests and its feeds have passed the
//!    seal. It checks that it would retain the messages of the writer's consumers, and repeats the request.
//! 4. The writer compares the tails, digests and settings, commits the grant, and becomes a mirror. The requester
//!    commits the new epoch, and becomes the writer.
//!
//! Publishes pause for three one-way trips between the regions, three catalog commits, and one log entry in each copy
//! of a shard. Once the mirror has repeated its request, only the writer can refuse the promotion. A new catalog leader
//! therefore assumes that its predecessor has repeated the request.
//!
//! # Rejoining
//!
//! A fenced copy that has not diverged becomes a mirror. A diverged copy is quarantined under a new name, and a new
//! mirror is created. The copy is not truncated, because readers, snapshots and caches rely on a shard's tail never
//! decreasing. An operator must request the rejoin, because it needs disk space for two copies, and because the
//! quarantined messages have to be reviewed.

mod announcement;
mod change;
mod io;
mod machine;
mod promotion;
mod request;

pub use self::change::{Announcement, Candidate, Change};
pub use self::io::{Action, Context, Event, Operation, OperationId, Outcome, Position};
pub use self::machine::{FAILOVER_TIMEOUT, Machine};

use crate::machine::meta::accepts_publishes;
use crate::wire::internal::{CopyRole, CopyState, StreamCopy, WriterEpoch};

/// Maximum number of aborted promotion requests that a writer remembers, so that it never grants them later.
const MAX_ABORTED_FAILOVERS: usize = 16;

/// The writer epoch of a stream that has never failed over.
const FIRST_EPOCH: WriterEpoch = WriterEpoch {
    number: 1,
    granted: false,
    mark: 0,
    last_forced: 0,
    fenced_from_us: 0,
    repeats: 0,
    gap_count: 0,
};

/// The reason why this cluster's role for a stream, such as writer or mirror, does not allow an operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FailoverError {
    #[error("a promotion request to cluster {cluster:?} is pending")]
    PromotionPending { cluster: String },
    #[error("it is not a mirror")]
    NotAMirror,
    #[error("this cluster is already the writer")]
    AlreadyWriter,
    #[error("a failover to another cluster is in progress and should finish within seconds")]
    InProgress,
    #[error("it was set aside, and is read-only")]
    Quarantined,
    #[error("it is fenced and does not follow the writer, cluster {writer:?}: rejoin it first")]
    Fenced { writer: String },
    #[error("no other cluster is known to have become the writer")]
    NoOtherWriter,
}

/// A copy's part in a planned promotion. The variants hold the promotion's token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// No planned promotion is in progress.
    Steady,
    /// This mirror has asked to become the writer.
    Promoting(u64),
    /// This writer has stopped publishes for another cluster's promotion.
    Sealed(u64),
}

impl Phase {
    /// Decodes the stored form, in which the token 0 means that there is no promotion.
    pub fn of(copy: &StreamCopy) -> Self {
        match (copy.role(), copy.hand_over) {
            (CopyRole::HandingOver, mark) => Self::Sealed(mark),
            (CopyRole::Mirror, 0) | (CopyRole::Writer | CopyRole::Fenced | CopyRole::Aside, _) => Self::Steady,
            (CopyRole::Mirror, mark) => Self::Promoting(mark),
        }
    }
}

/// Returns true if a promotion started the epoch. Otherwise it is the first epoch, or only an epoch number that a mirror
/// has kept; see [`follow`].
fn is_from_promotion(epoch: Option<WriterEpoch>) -> bool {
    epoch_of(epoch).mark != FIRST_EPOCH.mark
}

/// Returns the writer according to the state that `cluster` has announced.
fn announced_writer<'a>(cluster: &'a str, theirs: &'a CopyState) -> &'a str {
    match theirs.role() {
        // During a failover, `theirs.cluster` names the requesting cluster, which is not the writer yet.
        CopyRole::Writer | CopyRole::HandingOver => cluster,
        CopyRole::Mirror | CopyRole::Fenced | CopyRole::Aside => &theirs.cluster,
    }
}

/// Returns the given writer epoch or, for `None`, the epoch of a stream that has never failed over.
pub fn epoch_of(epoch: Option<WriterEpoch>) -> WriterEpoch {
    epoch.unwrap_or(FIRST_EPOCH)
}

fn order(epoch: Option<WriterEpoch>) -> (u64, bool, u64) {
    let epoch = epoch_of(epoch);
    (epoch.number, epoch.granted, epoch.mark)
}

/// Returns true if the writer epoch `one` is later than `other`.
pub fn is_later(one: Option<WriterEpoch>, other: Option<WriterEpoch>) -> bool {
    order(one) > order(other)
}

/// Returns `epoch` with fencing tokens that continue at least from `from_us`.
pub fn with_tokens_from(epoch: Option<WriterEpoch>, from_us: u64) -> Option<WriterEpoch> {
    if from_us <= epoch_of(epoch).fenced_from_us {
        return epoch;
    }
    Some(WriterEpoch {
        fenced_from_us: from_us,
        ..epoch_of(epoch)
    })
}

/// Returns this cluster's new failover state for a stream, or `None` if nothing changes. `theirs` is the failover state
/// that `cluster` has announced. A mirror switches to a different origin cluster only if `may_follow` allows that
/// cluster.
pub fn on_remote_state(
    own: &StreamCopy,
    cluster: &str,
    theirs: &CopyState,
    may_follow: impl Fn(&str) -> bool,
) -> Option<StreamCopy> {
    // True if the mirror already knows the announced epoch, but could not switch to that epoch's writer when it first
    // learned of it.
    let missed_switch = own.role() == CopyRole::Mirror
        && theirs.role() == CopyRole::Writer
        && own.cluster != cluster
        && is_from_promotion(own.epoch)
        && order(own.epoch) == order(theirs.epoch);
    if own.detached || !theirs.exists || !(missed_switch || is_later(theirs.epoch, own.epoch)) {
        return None;
    }
    let (writer, phase) = (announced_writer(cluster, theirs), Phase::of(own));
    // This cluster may have been recovered after the other one's promotion. The new writer then learns of its tokens from it.
    let mut epoch = with_tokens_from(theirs.epoch, epoch_of(own.epoch).fenced_from_us);
    if let Some(epoch) = &mut epoch {
        epoch.gap_count = epoch.gap_count.max(epoch_of(own.epoch).gap_count);
    }
    let following = |cluster: &str| {
        let next = StreamCopy {
            cluster: cluster.to_owned(),
            epoch,
            ..own.clone()
        };
        if phase != Phase::Steady && cluster != own.cluster {
            cancel_promotion(
                &next,
                format!("cluster {cluster:?} is now the writer: promote the stream again"),
            )
        } else {
            next
        }
    };
    match own.role() {
        // Ignore an epoch that has no writer.
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Fenced if !is_from_promotion(theirs.epoch) => None,
        // Another cluster was promoted, so stop writing. The announcement may come from the new writer or from any of
        // its mirrors.
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Fenced => Some(StreamCopy {
            role: CopyRole::Fenced.into(),
            cluster: writer.to_owned(),
            epoch,
            hand_over: 0,
            // Consumers follow only on the announcement of the new writer itself, whose feeds carry them.
            consumers_follow: theirs.role() == CopyRole::Writer,
            ..own.clone()
        }),
        // Mirror the writer directly, because the current origin or the link to it may fail permanently.
        CopyRole::Mirror if own.cluster == cluster && may_follow(writer) => Some(following(writer)),
        // Keep the current origin but record the epoch, so that a later promotion picks a higher number.
        CopyRole::Mirror if own.cluster == cluster => Some(following(cluster)),
        // The announcement comes from a cluster other than the mirror's origin. Switch to that cluster if it is the new
        // writer, unless the origin may still grant this cluster's own promotion request.
        CopyRole::Mirror => {
            let next = epoch_of(theirs.epoch);
            let went_elsewhere = next.granted && phase != Phase::Promoting(next.mark);
            let may_go = phase == Phase::Steady || went_elsewhere || next.number > epoch_of(own.epoch).number + 1;
            (theirs.role() == CopyRole::Writer && may_go && may_follow(cluster)).then(|| following(cluster))
        }
        CopyRole::Aside => None,
    }
}

/// Fails if this mirror has asked to become the writer and has no response yet. The old writer may already have granted
/// the request and stopped writing, so changing the mirror's state could leave the stream without a writer.
fn check_no_pending_promotion(own: &StreamCopy) -> Result<(), FailoverError> {
    if matches!(Phase::of(own), Phase::Promoting(_)) {
        Err(FailoverError::PromotionPending {
            cluster: own.cluster.clone(),
        })
    } else {
        Ok(())
    }
}

/// Makes `cluster` the origin of a mirror. Returns `None` if it already is.
///
/// The mirror keeps only the number of its writer epoch, and forgets the promotion token and whether the epoch was
/// granted. The full epoch that `cluster` announces next therefore counts as later. If `cluster` is itself only a
/// mirror, that announcement redirects this mirror to the actual writer.
pub fn follow(own: &StreamCopy, cluster: &str) -> Result<Option<StreamCopy>, FailoverError> {
    match own.role() {
        CopyRole::Mirror if own.cluster == cluster => Ok(None),
        CopyRole::Mirror => {
            check_no_pending_promotion(own)?;
            Ok(Some(StreamCopy {
                cluster: cluster.to_owned(),
                epoch: Some(WriterEpoch {
                    granted: FIRST_EPOCH.granted,
                    mark: FIRST_EPOCH.mark,
                    ..epoch_of(own.epoch)
                }),
                ..own.clone()
            }))
        }
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Fenced | CopyRole::Aside => Err(FailoverError::NotAMirror),
    }
}

/// Makes this cluster the writer without the consent of the current writer.
pub fn force_promotion(own: &StreamCopy, mark: u64) -> Result<StreamCopy, FailoverError> {
    match own.role() {
        CopyRole::Mirror | CopyRole::Fenced => Ok(StreamCopy {
            role: CopyRole::Writer.into(),
            cluster: String::new(),
            epoch: Some(WriterEpoch {
                // Skip one number, because the next epoch may already have been granted to another cluster that has not
                // received the grant yet.
                number: epoch_of(own.epoch).number + 2,
                last_forced: epoch_of(own.epoch).number + 2,
                repeats: 0,
                granted: false,
                mark,
                ..epoch_of(own.epoch)
            }),
            hand_over: 0,
            ..own.clone()
        }),
        CopyRole::Writer => Err(FailoverError::AlreadyWriter),
        CopyRole::HandingOver => Err(FailoverError::InProgress),
        CopyRole::Aside => Err(FailoverError::Quarantined),
    }
}

/// Starts a planned promotion by recording a request to the current writer.
pub fn request_promotion(own: &StreamCopy, mark: u64) -> Result<StreamCopy, FailoverError> {
    match own.role() {
        // A repeated call keeps the token of the pending request.
        CopyRole::Mirror => Ok(StreamCopy {
            hand_over: if let Phase::Promoting(pending) = Phase::of(own) {
                pending
            } else {
                mark
            },
            refused: String::new(),
            ..own.clone()
        }),
        CopyRole::Fenced => Err(FailoverError::Fenced {
            writer: own.cluster.clone(),
        }),
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside => force_promotion(own, mark),
    }
}

/// Cancels a pending promotion and records the reason.
pub fn cancel_promotion(own: &StreamCopy, refused: String) -> StreamCopy {
    StreamCopy {
        hand_over: 0,
        refused,
        ..own.clone()
    }
}

/// Makes this cluster the writer in the epoch that the previous writer has granted to it. Returns `None` if the grant
/// is for another promotion request or has been superseded.
pub fn accept_grant(own: &StreamCopy, granted: WriterEpoch) -> Option<StreamCopy> {
    let is_meant = Phase::of(own) == Phase::Promoting(granted.mark) && !is_later(own.epoch, Some(granted));
    is_meant.then(|| StreamCopy {
        role: CopyRole::Writer.into(),
        cluster: String::new(),
        epoch: with_tokens_from(Some(granted), epoch_of(own.epoch).fenced_from_us),
        hand_over: 0,
        ..own.clone()
    })
}

/// The writer's decision on a promotion request.
#[derive(Debug, Clone, PartialEq)]
pub enum PromotionDecision {
    /// Before the request can be granted, the writer must commit this failover state to its catalog, which stops
    /// publishes to the stream.
    Seal(Box<StreamCopy>),
    /// Publishes have stopped. The request can be granted once the requesting cluster has copied every message.
    Sealed,
    /// The requesting cluster and the writer know different writer epochs. Either the request is stale, or the
    /// requesting cluster will learn the current epoch shortly.
    EpochMismatch,
    /// The request was already granted.
    Granted(WriterEpoch),
    Rejected(String),
}

/// Decides whether `cluster` may become the stream's writer. `mark` is the random token that identifies the request,
/// and `epoch` is the writer epoch that `cluster` knew when it asked.
///
/// Only the epoch that directly follows `epoch` is granted. A delayed or duplicate request is therefore never granted
/// twice, and a forced promotion always outranks the grant.
pub fn on_promotion_request(
    own: &StreamCopy,
    cluster: &str,
    mark: u64,
    epoch: Option<WriterEpoch>,
) -> PromotionDecision {
    if let Some(granted) = own.granted.filter(|granted| granted.mark == mark) {
        return if is_later(own.epoch, Some(granted)) {
            PromotionDecision::Rejected(
                "the promotion was granted but not completed in time, and another cluster has \
                    become the writer since"
                    .into(),
            )
        } else {
            PromotionDecision::Granted(granted)
        };
    }
    if own.given_up.contains(&mark) {
        return PromotionDecision::Rejected(
            "the failover timed out, and the previous writer has resumed writing".into(),
        );
    }
    let is_other_epoch = order(epoch) != order(own.epoch);
    match own.role() {
        CopyRole::Writer if own.detached => {
            PromotionDecision::Rejected("the stream was detached in that cluster".into())
        }
        CopyRole::Writer if is_other_epoch => PromotionDecision::EpochMismatch,
        CopyRole::HandingOver if own.hand_over == mark && is_other_epoch => PromotionDecision::EpochMismatch,
        CopyRole::Writer => PromotionDecision::Seal(Box::new(StreamCopy {
            role: CopyRole::HandingOver.into(),
            cluster: cluster.to_owned(),
            hand_over: mark,
            ..own.clone()
        })),
        CopyRole::HandingOver if own.hand_over == mark => PromotionDecision::Sealed,
        CopyRole::HandingOver => {
            PromotionDecision::Rejected(format!("a failover to cluster {:?} is in progress", own.cluster))
        }
        CopyRole::Mirror | CopyRole::Fenced => {
            PromotionDecision::Rejected(format!("cluster {:?} is the writer", own.cluster))
        }
        CopyRole::Aside => PromotionDecision::Rejected("it was set aside, and is read-only".into()),
    }
}

/// Completes a planned promotion on the old writer: makes the requesting cluster the writer, and the local stream its
/// mirror. The caller must have verified that publishes have stopped and that the requester has every message.
pub fn grant(own: &StreamCopy) -> (StreamCopy, WriterEpoch) {
    let granted = WriterEpoch {
        number: epoch_of(own.epoch).number + 1,
        granted: true,
        mark: own.hand_over,
        ..epoch_of(own.epoch)
    };
    let copy = StreamCopy {
        role: CopyRole::Mirror.into(),
        epoch: Some(granted),
        hand_over: 0,
        granted: Some(granted),
        ..own.clone()
    };
    (copy, granted)
}

/// Aborts an incomplete planned failover on the writer, which then accepts publishes again. The aborted promotion
/// request is never granted afterwards.
pub fn abort_failover(own: &StreamCopy) -> Option<StreamCopy> {
    (own.role() == CopyRole::HandingOver).then(|| {
        let mut given_up = own.given_up.clone();
        given_up.push(own.hand_over);
        let excess = given_up.len().saturating_sub(MAX_ABORTED_FAILOVERS);
        given_up.drain(..excess);
        StreamCopy {
            role: CopyRole::Writer.into(),
            cluster: String::new(),
            hand_over: 0,
            given_up,
            ..own.clone()
        }
    })
}

/// Turns a former writer, whose stream has failed over to another cluster, into a mirror of the new writer. Also
/// accepts a mirror, because a mirror may hold messages that the new writer is missing and that must be quarantined.
pub fn rejoin(own: &StreamCopy) -> Result<StreamCopy, FailoverError> {
    check_no_pending_promotion(own)?;
    match own.role() {
        CopyRole::Fenced | CopyRole::Mirror => Ok(StreamCopy {
            role: CopyRole::Mirror.into(),
            hand_over: 0,
            ..own.clone()
        }),
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside => Err(FailoverError::NoOtherWriter),
    }
}

/// Turns a mirror into an independent stream.
pub fn detach(own: &StreamCopy, mark: u64) -> Result<StreamCopy, FailoverError> {
    check_no_pending_promotion(own)?;
    match own.role() {
        CopyRole::Mirror | CopyRole::Fenced => {
            let forced = force_promotion(own, mark)?;
            Ok(StreamCopy {
                detached: true,
                ..forced
            })
        }
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside => Err(FailoverError::NotAMirror),
    }
}

/// Builds the summary of this cluster's role and writer epoch for a stream, which is announced to other clusters.
pub fn copy_state(stream_id: &str, copy: Option<&StreamCopy>) -> CopyState {
    let copy = copy.cloned().unwrap_or_default();
    CopyState {
        stream_id: stream_id.to_owned(),
        exists: !copy.detached && copy.role() != CopyRole::Aside,
        role: if accepts_publishes(Some(&copy)) {
            CopyRole::Writer.into()
        } else {
            copy.role
        },
        epoch: copy.epoch,
        cluster: copy.cluster,
        ..CopyState::default()
    }
}
