//! The writer's side of a planned promotion: the handling of one request.

use super::PromotionDecision;
use super::change::{Candidate, Change};
use super::io::{Action, Context, Operation, Outcome, Position};
use super::machine::{Flow, Next};
use crate::wire::internal::hand_over_response::Result as HandOverResult;
use crate::wire::internal::{HandOverRequest, Preparing, SealedEnds};
use crate::wire::spec::is_echo;

/// The operation that a request waits for.
#[derive(Debug, Clone, Copy)]
enum Stage {
    Received,
    Probing,
    Sealing,
    ReadingPosition,
    Granting,
}

#[derive(Debug)]
pub(super) struct InboundRequest {
    candidate: Candidate,
    request: HandOverRequest,
    stage: Stage,
}

fn respond(result: HandOverResult) -> Next {
    Next::Finish(Action::Respond(Box::new(result)))
}

impl InboundRequest {
    pub(super) fn start(context: &Context<'_>, cluster: String, request: HandOverRequest) -> Next {
        let (mark, epoch) = (request.mark, request.epoch);
        let received = Self {
            candidate: Candidate { cluster, mark, epoch },
            request,
            stage: Stage::Received,
        };
        received.resume(context, Outcome::Done)
    }

    /// Decides again after every operation, because a timeout or a concurrent request may have changed the catalog.
    pub(super) fn resume(self, context: &Context<'_>, outcome: Outcome) -> Next {
        let own = context.cluster;
        match (self.candidate.decide(context.copy), self.stage, outcome) {
            (PromotionDecision::Granted(epoch), ..) => respond(HandOverResult::Granted(epoch)),
            (PromotionDecision::Rejected(why), ..) => respond(HandOverResult::Refused(why)),
            (PromotionDecision::Seal(_), ..) if context.is_rescued => respond(HandOverResult::Refused(format!(
                "the rescue of cluster {own} may have rolled back the stream's settings: check its limits there and \
                 confirm them with `mainstem stream edit`"
            ))),
            (PromotionDecision::Seal(_), Stage::Received, _) => {
                let cluster = self.candidate.cluster.clone();
                self.wait(Stage::Probing, Operation::CheckCandidate { cluster })
            }
            (PromotionDecision::Seal(_), Stage::Probing, Outcome::Refused(why)) => {
                respond(HandOverResult::Refused(why))
            }
            (PromotionDecision::Seal(_), Stage::Probing, Outcome::Done) => {
                let seal = Change::Seal(self.candidate.clone());
                self.wait(Stage::Sealing, Operation::Commit(seal))
            }
            (PromotionDecision::Sealed, Stage::Received | Stage::Probing | Stage::Sealing, _) => {
                let read = Operation::ReadSealed {
                    revision: context.copy_revision,
                    with_consumers: context.copy.consumers_follow,
                };
                self.wait(Stage::ReadingPosition, read)
            }
            (PromotionDecision::Sealed, Stage::ReadingPosition, Outcome::Position(sealed)) => {
                self.grant_if_equal(context, sealed)
            }
            _ => respond(HandOverResult::Preparing(Preparing {})),
        }
    }

    /// Grants the request if the candidate has the writer's messages, consumers and settings.
    fn grant_if_equal(self, context: &Context<'_>, sealed: Position) -> Next {
        let Position { ends, consumer_digests } = sealed;
        let theirs = &self.request;
        if theirs.ends == ends
            && theirs.consumer_digests == consumer_digests
            && theirs
                .spec
                .as_ref()
                .is_some_and(|spec| is_echo(spec, theirs.feature_level, context.spec))
        {
            let grant = Change::Grant(self.candidate.clone());
            return self.wait(Stage::Granting, Operation::Commit(grant));
        }
        respond(HandOverResult::Sealed(SealedEnds {
            ends,
            spec: Some(context.spec.clone()),
            consumer_digests,
            revision: context.copy_revision,
            // The driver sets these.
            feature_level: 0,
            inheritance: None,
        }))
    }

    fn wait(self, stage: Stage, operation: Operation) -> Next {
        Next::Wait(Flow::Request(Box::new(Self { stage, ..self })), operation)
    }
}
