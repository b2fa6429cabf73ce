//! The mirror's side of a planned promotion.

use std::time::Duration;

use super::Phase;
use super::change::Change;
use super::io::{Context, Operation, Outcome};
use super::machine::{COMMIT_RETRY_DELAY, Flow, Next};
use crate::wire::internal::hand_over_response::Result as HandOverResult;
use crate::wire::internal::{HandOverRequest, SealedEnds, ShardEnd};

/// Delay before the first retry. It doubles with each further retry.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);

/// The operation that a promotion waits for.
#[derive(Debug)]
enum Stage {
    ReadingPosition,
    /// The request asks the writer to seal the stream.
    RequestingSeal,
    ApplyingSettings(Box<SealedEnds>),
    CatchingUp(Box<SealedEnds>),
    CheckingRetention(Box<SealedEnds>, Vec<ShardEnd>),
    /// The request shows that the mirror has caught up, so the writer may grant it.
    RequestingGrant,
    BackingOff,
    /// A failed commit is retried without another request, because it may still take effect.
    Committing(Change),
    RetryingCommit(Change),
}

#[derive(Debug)]
pub(super) struct Promotion {
    pub mark: u64,
    /// The writer may have granted the promotion. From then on only the writer can refuse it, because cancelling it
    /// here could leave the stream without a writer.
    pub may_be_granted: bool,
    retry_delay: Duration,
    stage: Stage,
}

impl Promotion {
    pub(super) fn start(mark: u64, may_be_granted: bool) -> Next {
        let promotion = Self {
            mark,
            may_be_granted,
            retry_delay: RETRY_DELAY_MIN,
            stage: Stage::ReadingPosition,
        };
        Next::Wait(Flow::Promotion(Box::new(promotion)), Operation::ReadPosition)
    }

    pub(super) fn resume(mut self, context: &Context<'_>, outcome: Outcome) -> Next {
        if !context.is_leader || Phase::of(context.copy) != Phase::Promoting(self.mark) {
            return Next::Stop;
        }
        let writer = &context.copy.cluster;
        match (std::mem::replace(&mut self.stage, Stage::BackingOff), outcome) {
            (Stage::BackingOff, _) => self.wait(Stage::ReadingPosition, Operation::ReadPosition),
            // The grant did not apply, because a later epoch has superseded it. The writer refuses the next request.
            (Stage::Committing(Change::Accept(_)), Outcome::Done) => self.back_off(),
            (Stage::Committing(change), _) => {
                self.wait(Stage::RetryingCommit(change), Operation::Sleep(COMMIT_RETRY_DELAY))
            }
            (Stage::RetryingCommit(change), _) => self.commit(change),
            (Stage::ReadingPosition, Outcome::Position(own)) => {
                self.send(context, Stage::RequestingSeal, own.ends, SealedEnds::default())
            }
            (stage @ (Stage::RequestingSeal | Stage::RequestingGrant), Outcome::Response(response)) => {
                match *response {
                    HandOverResult::Granted(epoch) => self.commit(Change::Accept(epoch)),
                    HandOverResult::Refused(reason) => self.cancel(reason),
                    HandOverResult::Sealed(sealed) if matches!(stage, Stage::RequestingSeal) => {
                        let apply = Operation::ApplySettings {
                            cluster: writer.clone(),
                            spec: Box::new(sealed.spec.clone().unwrap_or_default()),
                            revision: None,
                            level: sealed.feature_level,
                        };
                        self.wait(Stage::ApplyingSettings(Box::new(sealed)), apply)
                    }
                    HandOverResult::Sealed(_) | HandOverResult::Preparing(_) => self.back_off(),
                }
            }
            (Stage::ApplyingSettings(sealed), Outcome::Done) => {
                self.wait(Stage::CatchingUp(sealed.clone()), Operation::CatchUp(sealed))
            }
            (Stage::ApplyingSettings(_), Outcome::Refused(why)) if !self.may_be_granted => self.cancel(format!(
                "this cluster cannot apply the settings that the stream has in {writer}: {why}"
            )),
            (Stage::CatchingUp(sealed), Outcome::Position(own)) if self.may_be_granted => {
                self.request_grant(context, own.ends, *sealed)
            }
            // Consumers may have changed since the operator started the promotion.
            (Stage::CatchingUp(sealed), Outcome::Position(own)) => {
                let check = Operation::CheckRetention {
                    cluster: writer.clone(),
                    consumers_follow: !sealed.consumer_digests.is_empty(),
                };
                self.wait(Stage::CheckingRetention(sealed, own.ends), check)
            }
            (Stage::CheckingRetention(sealed, ends), Outcome::Done) => self.request_grant(context, ends, *sealed),
            (_, Outcome::Refused(reason)) if !self.may_be_granted => self.cancel(reason),
            _ => self.back_off(),
        }
    }

    fn request_grant(mut self, context: &Context<'_>, ends: Vec<ShardEnd>, sealed: SealedEnds) -> Next {
        self.may_be_granted = true;
        self.send(context, Stage::RequestingGrant, ends, sealed)
    }

    /// Sends a request that reports the settings and consumers in `reached`. The writer grants only a request that
    /// includes its settings.
    fn send(self, context: &Context<'_>, stage: Stage, ends: Vec<ShardEnd>, reached: SealedEnds) -> Next {
        let request = Box::new(HandOverRequest {
            // The driver sets the id and the level.
            stream_id: String::new(),
            feature_level: 0,
            mark: self.mark,
            epoch: context.copy.epoch,
            mirrors_consumers: true,
            ends,
            spec: reached.spec,
            consumer_digests: reached.consumer_digests,
        });
        let cluster = context.copy.cluster.clone();
        self.wait(stage, Operation::Send { cluster, request })
    }

    fn back_off(mut self) -> Next {
        let delay = self.retry_delay;
        self.retry_delay = (delay * 2).min(RETRY_DELAY_MAX);
        self.wait(Stage::BackingOff, Operation::Sleep(delay))
    }

    fn cancel(self, reason: String) -> Next {
        let mark = self.mark;
        self.commit(Change::Cancel { mark, reason })
    }

    fn commit(self, change: Change) -> Next {
        self.wait(Stage::Committing(change.clone()), Operation::Commit(change))
    }

    fn wait(self, stage: Stage, operation: Operation) -> Next {
        Next::Wait(Flow::Promotion(Box::new(Self { stage, ..self })), operation)
    }
}
