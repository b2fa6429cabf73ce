//! Cluster administration: status, events, node management and settings.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::streams::check_request_id;
use crate::admission::Admission;
use crate::base::reason;
use crate::broker::Broker;
use crate::broker::namespace_or_default;
use crate::control::operations::Operations;
use crate::control::operations::{DEFAULT_TIMEOUT, ReportQuery, TIMEOUT_MAX, Target};
use crate::control::reports::Watcher;
use crate::machine::placement::Settings;
use crate::model::GroupId;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::wire::{internal as pb, v1};
use crate::{AuditLog, Permission, RequestContext, ServiceError, SessionKind, SessionStream, drained};

const DEFAULT_PAGE_SIZE: u32 = PAGE_SIZE_MAX;
/// Largest page size that a client may request. Sizes above `PAGE_SIZE_MAX` are accepted for compatibility, but the
/// page is still capped at `PAGE_SIZE_MAX`.
const REQUESTED_PAGE_SIZE_MAX: u32 = 10_000;
/// Maximum number of events buffered for one client.
const EVENTS_MAX: usize = 256;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Delay between a change in the cluster and the check for new events, so that a leader election is reported as one
/// event.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(30);

fn bad(message: impl Into<String>) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, message)
}

fn values_of(settings: Settings) -> v1::SettingValues {
    v1::SettingValues {
        meta_voters_max: Some(settings.meta_voters_max),
        replace_after_us: Some(settings.replace_after_us),
        moves_per_node_max: Some(settings.moves_per_node_max),
        default_replicas: Some(settings.default_replicas),
    }
}

fn timeout(requested: Option<u64>) -> Result<Duration, ServiceError> {
    match requested.map(Duration::from_micros) {
        None => Ok(DEFAULT_TIMEOUT),
        Some(requested) if requested <= TIMEOUT_MAX => Ok(requested),
        Some(requested) => Err(bad(format!(
            "patience_us must be at most {} s, not {} s",
            TIMEOUT_MAX.as_secs(),
            requested.as_secs()
        ))),
    }
}

fn require_node(node: &str) -> Result<(), ServiceError> {
    if node.is_empty() {
        return Err(bad("specify a node by name or ID; `mainstem cluster nodes` lists them"));
    }
    Ok(())
}

fn no_target() -> ServiceError {
    bad("specify a shard (stream and index) or a group")
}

/// Periodically compares the cluster state with the previous state and sends the differences as events, until the
/// client disconnects or the node stops.
async fn watch(
    handler: Arc<ClusterHandler>,
    context: RequestContext,
    interval: Duration,
    output: mpsc::Sender<Result<v1::ClusterEvent, ServiceError>>,
) {
    tracing::debug!(user = context.user(), "opened an event stream");
    let mut draining = handler.admission.draining.clone();
    let mut changes = handler.broker.view().watch();
    let mut local = handler.operations.groups().events();
    let mut watcher = Watcher::default();
    let poll = async {
        handler
            .operations
            .events(&mut watcher, interval.min(DEFAULT_TIMEOUT))
            .await;
        let first = v1::ClusterEvent {
            time_us: handler.broker.clock().now_us(),
            text: "watching".to_owned(),
            kind: Some(v1::cluster_event::Kind::Watching(v1::Watching {
                revision: handler.broker.view().cluster().map_or(0, |c| c.revision),
            })),
        };
        if output.send(Ok(first)).await.is_err() {
            return;
        }
        loop {
            tokio::select! {
                () = output.closed() => return,
                () = tokio::time::sleep(interval) => {}
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    tokio::time::sleep(DEBOUNCE_DELAY).await;
                }
                event = local.recv() => {
                    if matches!(event, Err(broadcast::error::RecvError::Closed)) {
                        return;
                    }
                    tokio::time::sleep(DEBOUNCE_DELAY).await;
                }
            }
            changes.borrow_and_update();
            local = local.resubscribe();
            for event in handler
                .operations
                .events(&mut watcher, interval.min(DEFAULT_TIMEOUT))
                .await
            {
                if output.send(Ok(event)).await.is_err() {
                    return;
                }
            }
        }
    };
    tokio::select! {
        () = poll => {}
        () = drained(&mut draining) => {
            // The client may have disconnected or stopped reading.
            let _ = output.try_send(Err(ServiceError::stopping()));
        }
    }
}

/// Handles requests that inspect or manage the cluster.
pub struct ClusterHandler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) audit: Arc<AuditLog>,
}

impl ClusterHandler {
    /// Streams the cluster's events from now on.
    pub fn watch_events(
        self: &Arc<Self>,
        context: RequestContext,
        request: &v1::WatchEventsRequest,
    ) -> Result<SessionStream<ReceiverStream<Result<v1::ClusterEvent, ServiceError>>>, ServiceError> {
        context.hold(Permission::OBSERVE_CLUSTER)?;
        let interval = request.interval_us.map_or(DEFAULT_INTERVAL, Duration::from_micros);
        if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) {
            return Err(bad(format!(
                "interval_us must be {} ms to {} s, not {} ms",
                INTERVAL_MIN.as_millis(),
                INTERVAL_MAX.as_secs(),
                interval.as_millis()
            )));
        }
        let run = |context, output| watch(self.clone(), context, interval, output);
        let limits = (EVENTS_MAX, Duration::ZERO);
        self.admission.spawn_session(context, SessionKind::Watch, limits, run)
    }

    pub async fn get_cluster(
        &self,
        context: &RequestContext,
        _: v1::GetClusterRequest,
    ) -> Result<v1::GetClusterResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        Ok(self.operations.cluster().await)
    }

    pub async fn list_nodes(
        &self,
        context: &RequestContext,
        request: v1::ListNodesRequest,
    ) -> Result<v1::ListNodesResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        let timeout = timeout(request.patience_us)?;
        let nodes = self.operations.nodes(request.include_removed, timeout).await;
        Ok(v1::ListNodesResponse { nodes })
    }

    pub async fn get_report(
        &self,
        context: &RequestContext,
        request: v1::GetReportRequest,
    ) -> Result<v1::GetReportResponse, ServiceError> {
        let permission = if request.stream.is_empty() {
            Permission::OBSERVE_CLUSTER
        } else {
            Permission::stream(v1::Action::Observe, &request.namespace, &request.stream)
        };
        self.admission.ensure_member(context, permission)?;
        if request.stream.is_empty() && !request.shards.is_empty() {
            return Err(bad("shard indexes require a stream name"));
        }
        let query = ReportQuery {
            stream: (!request.stream.is_empty())
                .then(|| (namespace_or_default(&request.namespace).to_owned(), request.stream)),
            shards: request.shards,
            page_size: match request.page_size {
                0 => DEFAULT_PAGE_SIZE,
                n if n <= REQUESTED_PAGE_SIZE_MAX => n.min(PAGE_SIZE_MAX),
                n => {
                    return Err(bad(format!(
                        "page_size is 1 to {PAGE_SIZE_MAX} (0 means {DEFAULT_PAGE_SIZE}), not {n}"
                    )));
                }
            } as usize,
            after: request.page_token,
            page_only: request.page_only,
            timeout: timeout(request.patience_us)?,
        };
        let mut report = self.operations.report(&query).await.map_err(ServiceError::from)?;
        if !context.allows(Permission::OBSERVE_CLUSTER) {
            // The alarms of a node can name any of its streams.
            let is_node_alarm =
                |problem: &v1::Problem| problem.kind() == v1::ProblemKind::Alarm && problem.node_id.is_some();
            report.problems.retain(|problem| !is_node_alarm(problem));
        }
        Ok(report)
    }

    pub async fn step_down(
        &self,
        context: &RequestContext,
        request: v1::StepDownRequest,
    ) -> Result<v1::StepDownResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let target = match request.target.ok_or_else(no_target)? {
            v1::step_down_request::Target::Shard(shard) => Target::Shard(shard),
            v1::step_down_request::Target::GroupId(group) => Target::Group(GroupId::new(group)),
        };
        let name = match &target {
            Target::Shard(shard) => format!("{}/{}", namespace_or_default(&shard.namespace), shard.stream),
            Target::Group(group) => group.to_string(),
        };
        let detail = match request.to_node.as_str() {
            "" => String::new(),
            node => format!("to node {node}"),
        };
        self.audit.record(context, "leader.step_down", name, detail).await?;
        let done = self.operations.step_down(&target, &request.to_node).await;
        done.map_err(ServiceError::from)
    }

    pub async fn move_replica(
        &self,
        context: &RequestContext,
        request: v1::MoveReplicaRequest,
    ) -> Result<v1::MoveReplicaResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let target = match request.target.ok_or_else(no_target)? {
            v1::move_replica_request::Target::Shard(shard) => Target::Shard(shard),
            v1::move_replica_request::Target::GroupId(group) => Target::Group(GroupId::new(group)),
        };
        require_node(&request.from_node)?;
        require_node(&request.to_node)?;
        let done = self
            .operations
            .move_replica(
                &target,
                &request.from_node,
                &request.to_node,
                request.whole_group,
                context.origin(check_request_id(request.request_id)?),
            )
            .await;
        done.map_err(ServiceError::from)
    }

    pub async fn drain_node(
        &self,
        context: &RequestContext,
        request: v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        require_node(&request.node)?;
        let origin = context.origin(check_request_id(request.request_id)?);
        let operations = &self.operations;
        let node = operations.drain_node(&request.node, request.leaders_only, origin).await;
        Ok(v1::DrainNodeResponse {
            node: Some(node.map_err(ServiceError::from)?),
        })
    }

    pub async fn undrain_node(
        &self,
        context: &RequestContext,
        request: v1::UndrainNodeRequest,
    ) -> Result<v1::UndrainNodeResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        require_node(&request.node)?;
        let origin = context.origin(check_request_id(request.request_id)?);
        let node = self.operations.undrain_node(&request.node, origin).await;
        Ok(v1::UndrainNodeResponse {
            node: Some(node.map_err(ServiceError::from)?),
        })
    }

    pub async fn remove_node(
        &self,
        context: &RequestContext,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        require_node(&request.node)?;
        let origin = context.origin(check_request_id(request.request_id)?);
        let node = self
            .operations
            .remove_node(&request.node, request.force, request.accept_loss, origin)
            .await;
        Ok(v1::RemoveNodeResponse {
            node: Some(node.map_err(ServiceError::from)?),
        })
    }

    pub async fn get_settings(
        &self,
        context: &RequestContext,
        _: v1::GetSettingsRequest,
    ) -> Result<v1::GetSettingsResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        let cluster = self.broker.view().cluster().unwrap_or_default();
        Ok(v1::GetSettingsResponse {
            settings: Some(values_of(Settings::of(&cluster))),
            defaults: Some(values_of(Settings::default())),
        })
    }

    pub async fn set_settings(
        &self,
        context: &RequestContext,
        request: v1::SetSettingsRequest,
    ) -> Result<v1::SetSettingsResponse, ServiceError> {
        let values = request.settings.unwrap_or_default();
        let update = pb::UpdateSettings {
            meta_voters_max: values.meta_voters_max,
            replace_after_us: values.replace_after_us,
            moves_per_node_max: values.moves_per_node_max,
            default_replicas: values.default_replicas,
        };
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        if update == pb::UpdateSettings::default() {
            return Err(bad("specify at least one setting to change"));
        }
        let origin = context.origin(check_request_id(request.request_id)?);
        let settings = self.operations.update_settings(update, origin).await?;
        Ok(v1::SetSettingsResponse {
            settings: Some(values_of(settings)),
        })
    }

    pub async fn plan(&self, context: &RequestContext, _: v1::PlanRequest) -> Result<v1::PlanResponse, ServiceError> {
        context.require(Permission::OBSERVE_CLUSTER)?;
        Ok(self.operations.plan().await)
    }
}
