//! The failover state machine of one stream on one node.
//!
//! The machine runs several independent *flows*, such as a promotion or the handling of one request. Each flow waits
//! for exactly one operation, so an event yields at most one action, and a slow operation delays only its own flow.
//! The state is volatile: after a restart, [`Event::Elected`] resumes the flows from the catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Phase;
use super::announcement::{self, AnnouncementFlow};
use super::change::Change;
use super::io::{Action, Context, Event, Operation, OperationId, Outcome};
use super::promotion::Promotion;
use super::request::InboundRequest;

/// Time after which a writer aborts an incomplete planned failover and resumes writing.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a failed catalog commit is retried.
pub(super) const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The state of a flow while its operation runs.
#[derive(Debug)]
pub(super) enum Flow {
    Promotion(Box<Promotion>),
    Request(Box<InboundRequest>),
    Announcement(AnnouncementFlow),
    /// The writer waits until it may abort the failover with this token.
    SealTimer(u64),
    /// The writer commits the abort of the failover with this token.
    Aborting(u64),
}

/// The result of advancing a flow.
pub(super) enum Next {
    Wait(Flow, Operation),
    Finish(Action),
    Stop,
}

#[derive(Debug, Default)]
pub struct Machine {
    flows: BTreeMap<OperationId, Flow>,
    last_operation: OperationId,
    /// The token of the pending promotion, once this node has worked on it.
    started_promotion: Option<u64>,
}

impl Machine {
    /// Handles an event, and returns the action that the driver must perform.
    pub fn step(&mut self, context: &Context<'_>, event: Event) -> Option<Action> {
        let phase = Phase::of(context.copy);
        self.started_promotion.take_if(|mark| phase != Phase::Promoting(*mark));
        let next = match event {
            Event::Elected => self.start_leader_flow(context, true),
            Event::CatalogChanged => self.start_leader_flow(context, false),
            Event::Requested { cluster, request } => InboundRequest::start(context, cluster, *request),
            Event::Announced(announced) => announcement::start(context, announced),
            Event::AnnouncedAtStartup(announced) => announcement::fence(context, announced),
            Event::Completed(id, outcome) => resume(context, self.flows.remove(&id)?, outcome),
            Event::Abandoned(id) => {
                self.flows.remove(&id);
                Next::Stop
            }
        };
        match next {
            Next::Wait(..) if context.is_removed => None,
            Next::Wait(flow, operation) => {
                self.last_operation.0 += 1;
                self.flows.insert(self.last_operation, flow);
                Some(Action::Run(self.last_operation, operation))
            }
            Next::Finish(action) => Some(action),
            Next::Stop => None,
        }
    }

    /// Returns true if the machine holds no state, so that the driver can drop it.
    pub fn is_idle(&self) -> bool {
        self.flows.is_empty() && self.started_promotion.is_none()
    }

    /// Returns the stream's new writer if this node detected a failover at startup that is not in the catalog yet.
    pub fn uncommitted_writer(&self, context: &Context<'_>) -> Option<String> {
        self.flows.values().find_map(|flow| {
            let Flow::Announcement(flow) = flow else { return None };
            flow.uncommitted_writer(context)
        })
    }

    /// Starts the promotion or the seal timer that the catalog calls for, unless it is already running.
    fn start_leader_flow(&mut self, context: &Context<'_>, is_new_leader: bool) -> Next {
        if !context.is_leader {
            return Next::Stop;
        }
        match Phase::of(context.copy) {
            Phase::Steady => Next::Stop,
            Phase::Sealed(mark) => {
                let is_timer = |flow: &Flow| matches!(flow, Flow::SealTimer(own) | Flow::Aborting(own) if *own == mark);
                if self.flows.values().any(is_timer) {
                    return Next::Stop;
                }
                Next::Wait(Flow::SealTimer(mark), Operation::Sleep(FAILOVER_TIMEOUT))
            }
            Phase::Promoting(mark) => {
                for flow in self.flows.values_mut() {
                    if let Flow::Promotion(promotion) = flow
                        && promotion.mark == mark
                    {
                        promotion.may_be_granted |= is_new_leader;
                        return Next::Stop;
                    }
                }
                // A previous leader, or an interrupted flow on this node, may already have asked for the grant.
                let is_resumed = self.started_promotion.replace(mark).is_some();
                Promotion::start(mark, is_new_leader || is_resumed)
            }
        }
    }
}

fn resume(context: &Context<'_>, flow: Flow, outcome: Outcome) -> Next {
    let is_sealed = |mark| context.is_leader && Phase::of(context.copy) == Phase::Sealed(mark);
    match flow {
        Flow::Promotion(promotion) => promotion.resume(context, outcome),
        Flow::Request(request) => request.resume(context, outcome),
        Flow::Announcement(flow) => flow.resume(context, &outcome),
        Flow::SealTimer(mark) if is_sealed(mark) => {
            Next::Wait(Flow::Aborting(mark), Operation::Commit(Change::Abort { mark }))
        }
        Flow::Aborting(mark) if is_sealed(mark) => {
            Next::Wait(Flow::SealTimer(mark), Operation::Sleep(COMMIT_RETRY_DELAY))
        }
        Flow::SealTimer(_) | Flow::Aborting(_) => Next::Stop,
    }
}
