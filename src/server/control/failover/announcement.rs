//! The handling of another cluster's announced state, which may fence a writer, redirect a mirror, or update a mirror's
//! settings. A failed step is not retried, except at startup, because the announcement is repeated every second.

use super::change::{Announcement, Change};
use super::io::{Action, Context, Operation, Outcome};
use super::machine::{COMMIT_RETRY_DELAY, Flow, Next};
use super::{Phase, announced_writer, epoch_of, on_remote_state};
use crate::wire::internal::CopyRole;
use crate::wire::v1::StreamSpec;

/// The operation that the handling of an announcement waits for.
#[derive(Debug)]
pub(super) enum AnnouncementFlow {
    /// The mirror checks that the new writer allows mirroring.
    Probing(Box<Announcement>),
    ApplyingSettings(Box<Announcement>),
    /// The flow ends after this operation.
    Finishing,
    /// A failover that was detected at startup is being committed. The node already treats the stream as fenced.
    Fencing(Box<Announcement>),
    RetryingFence(Box<Announcement>),
}

fn wait(flow: AnnouncementFlow, operation: Operation) -> Next {
    Next::Wait(Flow::Announcement(flow), operation)
}

pub(super) fn start(context: &Context<'_>, announced: Box<Announcement>) -> Next {
    if context.is_removed {
        return Next::Stop;
    }
    let (own, cluster) = (context.copy, announced.cluster.clone());
    let is_mirror = own.role() == CopyRole::Mirror;
    match on_remote_state(own, &cluster, &announced.state, context.may_take_over) {
        Some(next) if is_mirror && next.cluster != own.cluster => {
            let probe = Operation::Probe { cluster: next.cluster };
            wait(AnnouncementFlow::Probing(announced), probe)
        }
        // The announcing cluster needs the right even if it names a third cluster as the writer, because it may have
        // granted the stream to that cluster.
        Some(_) if !is_mirror && !(context.may_take_over)(&cluster) => {
            Next::Finish(Action::ReportUnauthorized { cluster })
        }
        Some(_) => wait(AnnouncementFlow::Finishing, adopt(context, announced, true)),
        None if has_higher_tokens(context, &announced) => {
            let from_us = epoch_of(announced.state.epoch).fenced_from_us;
            wait(
                AnnouncementFlow::Finishing,
                Operation::Commit(Change::RaiseTokens { from_us }),
            )
        }
        None => {
            // During a promotion, the mirror takes its settings from the writer's response instead.
            let follows = is_mirror && Phase::of(own) == Phase::Steady && own.cluster == cluster;
            match &announced.state.spec {
                Some(spec) if follows && announced.state.exists => {
                    let spec = Box::new(spec.clone());
                    let revision = Some(announced.state.settings_revision);
                    let level = announced.state.feature_level;
                    let apply = Operation::ApplySettings {
                        cluster,
                        spec,
                        revision,
                        level,
                    };
                    wait(AnnouncementFlow::ApplyingSettings(announced), apply)
                }
                Some(_) | None => Next::Stop,
            }
        }
    }
}

/// Returns whether the announcing cluster may have issued higher fencing tokens, and is trusted with this stream.
fn has_higher_tokens(context: &Context<'_>, announced: &Announcement) -> bool {
    let (own, theirs) = (context.copy, &announced.state);
    let is_origin = own.role() == CopyRole::Mirror && own.cluster == announced.cluster;
    epoch_of(theirs.epoch).fenced_from_us > epoch_of(own.epoch).fenced_from_us
        && theirs.exists
        && !own.detached
        && (is_origin || (context.may_take_over)(&announced.cluster))
}

/// Commits an announcement that fences this cluster, and retries until the catalog shows the failover.
pub(super) fn fence(context: &Context<'_>, announced: Box<Announcement>) -> Next {
    if fenced_by(context, &announced).is_none() {
        return Next::Stop;
    }
    let commit = adopt(context, announced.clone(), false);
    wait(AnnouncementFlow::Fencing(announced), commit)
}

/// Returns the new writer if the announcement shows that this cluster must stop writing.
fn fenced_by(context: &Context<'_>, announced: &Announcement) -> Option<String> {
    if !matches!(context.copy.role(), CopyRole::Writer | CopyRole::HandingOver) {
        return None;
    }
    let next = on_remote_state(context.copy, &announced.cluster, &announced.state, |_| false)?;
    (context.may_take_over)(&announced.cluster).then_some(next.cluster)
}

fn adopt(context: &Context<'_>, announcement: Box<Announcement>, is_reachable: bool) -> Operation {
    let writer = announced_writer(&announcement.cluster, &announcement.state);
    let may_follow = is_reachable && (context.may_take_over)(writer);
    Operation::Commit(Change::Adopt {
        announcement,
        may_follow,
    })
}

impl AnnouncementFlow {
    pub(super) fn resume(self, context: &Context<'_>, outcome: &Outcome) -> Next {
        match self {
            Self::Probing(announced) => {
                let is_reachable = matches!(outcome, Outcome::Done);
                wait(Self::Finishing, adopt(context, announced, is_reachable))
            }
            // Another local stream may own one of the new subjects. Apply the other settings anyway, because the mirror
            // would otherwise enforce outdated limits after a forced promotion.
            Self::ApplyingSettings(announced) if matches!(outcome, Outcome::Refused(_)) => {
                let Announcement { cluster, state } = *announced;
                let spec = Box::new(StreamSpec {
                    subjects: context.spec.subjects.clone(),
                    ..state.spec.unwrap_or_default()
                });
                let revision = Some(state.settings_revision);
                let level = state.feature_level;
                wait(
                    Self::Finishing,
                    Operation::ApplySettings {
                        cluster,
                        spec,
                        revision,
                        level,
                    },
                )
            }
            Self::Fencing(announced) if fenced_by(context, &announced).is_some() => {
                wait(Self::RetryingFence(announced), Operation::Sleep(COMMIT_RETRY_DELAY))
            }
            Self::RetryingFence(announced) => fence(context, announced),
            Self::ApplyingSettings(_) | Self::Fencing(_) | Self::Finishing => Next::Stop,
        }
    }

    pub(super) fn uncommitted_writer(&self, context: &Context<'_>) -> Option<String> {
        match self {
            Self::Fencing(announced) | Self::RetryingFence(announced) => fenced_by(context, announced),
            Self::Probing(_) | Self::ApplyingSettings(_) | Self::Finishing => None,
        }
    }
}
