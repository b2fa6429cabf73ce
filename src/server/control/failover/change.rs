//! The catalog changes that the failover state machine commits.

use super::{
    Phase, PromotionDecision, abort_failover, accept_grant, cancel_promotion, grant, on_promotion_request,
    on_remote_state, with_tokens_from,
};
use crate::wire::internal::{CopyState, StreamCopy, WriterEpoch};

/// The role and writer epoch that another cluster has announced for a stream.
#[derive(Debug, Clone, PartialEq)]
pub struct Announcement {
    pub cluster: String,
    pub state: CopyState,
}

/// Identifies another cluster's request for a planned promotion.
#[derive(Debug, Clone, PartialEq)]
pub struct Candidate {
    pub cluster: String,
    /// The random token of the promotion.
    pub mark: u64,
    /// The writer epoch that the cluster knew when it sent the request.
    pub epoch: Option<WriterEpoch>,
}

impl Candidate {
    pub(super) fn decide(&self, own: &StreamCopy) -> PromotionDecision {
        on_promotion_request(own, &self.cluster, self.mark, self.epoch)
    }
}

/// A conditional change of a stream's failover state. The condition is evaluated against the state that the change
/// replaces, so a delayed or repeated change is harmless.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// The writer stops accepting publishes.
    Seal(Candidate),
    /// The sealed writer becomes the candidate's mirror.
    Grant(Candidate),
    /// The sealed writer resumes writing.
    Abort { mark: u64 },
    /// The mirror becomes the writer.
    Accept(WriterEpoch),
    /// The mirror withdraws its promotion request.
    Cancel { mark: u64, reason: String },
    /// The copy adopts a later epoch, which fences a writer. A mirror switches to the new writer if `may_follow` is set.
    Adopt {
        announcement: Box<Announcement>,
        may_follow: bool,
    },
    /// The bucket's fencing tokens continue at least from this time, as they do in another cluster.
    RaiseTokens { from_us: u64 },
}

impl Change {
    /// Returns the state that replaces `own`, or `None` if the change no longer applies.
    pub fn apply(&self, own: &StreamCopy) -> Option<StreamCopy> {
        match self {
            Self::Seal(candidate) => {
                let PromotionDecision::Seal(sealed) = candidate.decide(own) else {
                    return None;
                };
                Some(StreamCopy {
                    consumers_follow: true,
                    ..*sealed
                })
            }
            // No message was written since the shards were compared, because resuming writes discards the token.
            Self::Grant(candidate) => (candidate.decide(own) == PromotionDecision::Sealed).then(|| grant(own).0),
            Self::Abort { mark } if Phase::of(own) == Phase::Sealed(*mark) => abort_failover(own),
            Self::Accept(epoch) => accept_grant(own, *epoch),
            Self::Cancel { mark, reason } if Phase::of(own) == Phase::Promoting(*mark) => {
                Some(cancel_promotion(own, reason.clone()))
            }
            Self::Adopt {
                announcement,
                may_follow,
            } => on_remote_state(own, &announcement.cluster, &announcement.state, |_| *may_follow),
            Self::RaiseTokens { from_us } => {
                let epoch = with_tokens_from(own.epoch, *from_us);
                (epoch != own.epoch).then(|| StreamCopy { epoch, ..own.clone() })
            }
            Self::Abort { .. } | Self::Cancel { .. } => None,
        }
    }
}
