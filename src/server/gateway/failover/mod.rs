//! Drives the failover state machine (`control::failover`) of each stream: passes events to it, and performs the
//! operations that it returns. The driver makes no protocol decisions.
//!
//! The task that delivers an event also runs the flow that the event starts. Each promotion and each seal timer has its
//! own task, so no stream waits for another.

mod exchange;
mod inheritance;
mod operations;
mod startup_check;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use super::Gateway;
use crate::base::Tasks;
use crate::control::failover::{Action, Context, Event, Machine, OperationId};
use crate::control::view::StreamView;
use crate::model::StreamId;
use crate::service::ServiceError;
use crate::wire::v1::RemoteRight;
use crate::wire::{internal as pb, v1};
use pb::hand_over_response::Result as HandOverResult;

/// Interval at which a node checks whether it leads the catalog, in addition to reacting to changes.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The failover state machines of this node.
#[derive(Default)]
pub(super) struct Failovers {
    /// Holds only the machines that are not idle.
    machines: RwLock<HashMap<StreamId, Machine>>,
    /// The actions that the startup check has left for [`Gateway::commit_detected_failovers`].
    deferred: Mutex<Vec<(StreamId, Action)>>,
}

/// Reports an operation as abandoned if its future is dropped.
struct RunningOperation<'a> {
    gateway: &'a Gateway,
    stream: StreamId,
    id: Option<OperationId>,
}

impl Drop for RunningOperation<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.gateway.step(self.stream, Event::Abandoned(id));
        }
    }
}

impl Gateway {
    /// Calls `f` with the machine's view of a stream. `stream` is `None` if the stream is not in the catalog.
    fn with_context<T>(&self, stream: Option<&StreamView>, f: impl FnOnce(&Context<'_>) -> T) -> T {
        let no_copy = pb::StreamCopy::default();
        let spec = stream.map(StreamView::spec_for_mirrors).unwrap_or_default();
        f(&Context {
            cluster: &self.local.cluster_name,
            copy: stream.and_then(|stream| stream.copy.as_ref()).unwrap_or(&no_copy),
            copy_revision: stream.map_or(0, |stream| stream.copy_revision.get()),
            spec: &spec,
            is_removed: stream.is_none_or(|stream| stream.state == v1::StreamState::Removed),
            is_rescued: stream.is_some_and(|stream| stream.rescued_revision != 0),
            is_leader: self.local.control.leads_meta(),
            may_take_over: &|cluster| self.access.allows(cluster, RemoteRight::TakeOver),
        })
    }

    fn step(&self, id: StreamId, event: Event) -> Option<Action> {
        let mut machines = self.failovers.machines.write();
        // Read the catalog under the lock, so that a machine never sees an older record after a newer one.
        let stream = self.local.control.view().stream_by_id(id);
        let machine = machines.entry(id).or_default();
        let action = self.with_context(stream.as_deref(), |context| machine.step(context, event));
        if machine.is_idle() {
            machines.remove(&id);
        }
        action
    }

    /// Runs a flow to its end, and returns its response if it has one.
    async fn drive(&self, stream: StreamId, mut action: Action) -> Option<HandOverResult> {
        loop {
            match action {
                Action::Run(id, operation) => {
                    let mut running = RunningOperation {
                        gateway: self,
                        stream,
                        id: Some(id),
                    };
                    let outcome = self.perform(stream, operation).await;
                    let id = running.id.take()?;
                    action = self.step(stream, Event::Completed(id, outcome))?;
                }
                Action::Respond(result) => return Some(*result),
                Action::ReportUnauthorized { cluster } => {
                    let stream = self.local.control.view().stream_by_id(stream)?;
                    tracing::warn!(
                        cluster,
                        stream = %stream.spec.name,
                        "ignoring a failover by a cluster that does not have the take-over right; see `mainstem \
                         gateway add --allow`"
                    );
                    return None;
                }
            }
        }
    }

    async fn handle(&self, stream: StreamId, event: Event) -> Option<HandOverResult> {
        let action = self.step(stream, event)?;
        self.drive(stream, action).await
    }

    /// Notifies the machines of streams with a planned failover about catalog changes and elections, until cancelled.
    pub(super) async fn run_failovers(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let control = &self.local.control;
        let (mut changes, mut group_events) = (control.view().watch(), self.local.broker.groups().events());
        let work = async {
            let mut was_leader = false;
            loop {
                changes.borrow_and_update();
                let is_leader = control.leads_meta() && (was_leader || control.catch_up().await.is_ok());
                if is_leader {
                    let event = if was_leader {
                        Event::CatalogChanged
                    } else {
                        Event::Elected
                    };
                    for stream in control.view().failing_over() {
                        if let Some(action) = self.step(stream, event.clone()) {
                            let (gateway, token) = (self.clone(), token.clone());
                            tasks.spawn(format!("failover {stream}"), async move {
                                token.run_until_cancelled(gateway.drive(stream, action)).await;
                            });
                        }
                    }
                }
                was_leader = is_leader;
                tokio::select! {
                    _ = changes.changed() => {}
                    _ = group_events.recv() => {}
                    () = tokio::time::sleep(LEADERSHIP_POLL_INTERVAL) => {}
                }
            }
        };
        token.run_until_cancelled(work).await.unwrap_or(())
    }

    /// Handles `HandOver`, another cluster's request to become a stream's writer.
    pub(super) async fn handle_promotion_request(
        &self,
        caller: &str,
        request: pb::HandOverRequest,
    ) -> Result<pb::HandOverResponse, ServiceError> {
        self.local.control.catch_up().await?;
        let stream = self.local.active_stream(&request.stream_id).await?;
        let (cluster, request) = (caller.to_owned(), Box::new(request));
        let mut result = self.handle(stream.id, Event::Requested { cluster, request }).await;
        if let Some(HandOverResult::Sealed(sealed)) = &mut result {
            let view = self.local.control.view();
            sealed.feature_level = view.feature_level();
            sealed.inheritance = view.stream_by_id(stream.id).map(|sealed| self.inheritance(&sealed));
        }
        Ok(pb::HandOverResponse {
            result: Some(result.unwrap_or(HandOverResult::Preparing(pb::Preparing {}))),
        })
    }

    /// Returns the stream's new writer if this node detected a failover that is not in the catalog yet.
    pub(super) fn uncommitted_writer(&self, stream: &StreamView) -> Option<String> {
        let machines = self.failovers.machines.read();
        let machine = machines.get(&stream.id)?;
        self.with_context(Some(stream), |context| machine.uncommitted_writer(context))
    }
}
