//! Inspection and control of cluster upgrades.

use std::cmp::Reverse;
use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::stream_access::is_visible;
use crate::admission::Admission;
use crate::base::reason;
use crate::control::upgrade::{UpgradeError, Upgrades};
use crate::control::view::StreamView;
use crate::machine::meta::gains_replicas;
use crate::wire::{jetstream, spec, v1};
use crate::{Permission, RequestContext, ServiceError, StreamHandler};

/// Maximum number of streams that a change lists.
const LISTED_STREAMS_MAX: usize = 1_000;

type Selector = fn(&StreamView) -> bool;

/// The changes that the activation of a feature makes to existing streams.
const CHANGES: &[(Feature, Selector, &str)] = &[
    (
        Feature::AutomaticReplicas,
        |stream| gains_replicas(&stream.spec),
        "Streams with one replica grow to three, or to one per node, as long as a fifth of each disk stays free. Each \
         further replica needs the size below. To exempt a stream, hold the upgrade, and finish it with `mainstem cluster \
         upgrade --finish --one-replica STREAM`.",
    ),
    (
        Feature::RejectingQueues,
        |stream| stream.written_elsewhere().is_none() && spec::converted_queue(&stream.spec).is_some(),
        "Work queues and interest streams reject new messages at a limit, instead of deleting unfinished ones. To keep \
         deleting, run `mainstem stream edit STREAM --discard old` after the upgrade.",
    ),
    (
        Feature::Owners,
        |stream| stream.written_elsewhere().is_none() && copies_messages(&stream.spec),
        "Sources and `republish` pause when their owner loses a right, but existing ones have no owner. In a closed cluster, \
         run `mainstem stream adopt STREAM` as the responsible user after the upgrade.",
    ),
];

fn copies_messages(spec: &v1::StreamSpec) -> bool {
    !spec.sources.is_empty() || matches!(jetstream::republish(spec), Ok(Some(_)))
}

/// Handles requests that show, hold, release or finish an upgrade.
pub struct UpgradeHandler {
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) streams: Arc<StreamHandler>,
}

impl UpgradeHandler {
    pub async fn get_upgrade(
        &self,
        context: &RequestContext,
        _: v1::GetUpgradeRequest,
    ) -> Result<v1::GetUpgradeResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        let upgrade = Some(self.status(context).await);
        Ok(v1::GetUpgradeResponse { upgrade })
    }

    pub async fn update_upgrade(
        &self,
        context: &RequestContext,
        request: v1::UpdateUpgradeRequest,
    ) -> Result<v1::UpdateUpgradeResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let origin = context.origin(String::new());
        if !request.one_replica.is_empty() && request.action() != v1::UpgradeAction::Finish {
            let message = "one_replica applies only to the action that finishes the upgrade";
            return Err(ServiceError::new(reason::BAD_REQUEST, message));
        }
        match request.action() {
            v1::UpgradeAction::Hold => self.upgrades.hold(origin).await?,
            v1::UpgradeAction::Release => self.upgrades.release(origin).await?,
            v1::UpgradeAction::Finish => self.upgrades.finish(origin, &request.one_replica).await?,
            v1::UpgradeAction::Unspecified => {
                let message = "specify the action: hold, release or finish";
                return Err(ServiceError::new(reason::BAD_REQUEST, message));
            }
        }
        let upgrade = Some(self.status(context).await);
        Ok(v1::UpdateUpgradeResponse { upgrade })
    }

    async fn status(&self, context: &RequestContext) -> v1::Upgrade {
        let mut upgrade = self.upgrades.status().await;
        for (feature, applies_to, description) in CHANGES {
            if !feature.is_active(upgrade.cluster_version) {
                upgrade
                    .changes
                    .extend(self.change(context, *applies_to, description).await);
            }
        }
        upgrade
    }

    /// Lists the visible streams to which a change applies, if there are any.
    async fn change(
        &self,
        context: &RequestContext,
        applies_to: Selector,
        description: &str,
    ) -> Option<v1::UpgradeChange> {
        let mut affected = self.streams.broker.view().all_streams();
        affected.retain(|stream| {
            stream.state != v1::StreamState::Removed && applies_to(stream) && is_visible(context, stream)
        });
        let mut streams = Vec::new();
        for page in affected.chunks(LISTED_STREAMS_MAX) {
            let described = self
                .streams
                .describe_all(&Vec::from_iter(page.iter().map(Arc::as_ref)))
                .await;
            streams.extend(page.iter().zip(described).map(|(stream, described)| v1::UpgradeStream {
                namespace: stream.spec.namespace.clone(),
                name: stream.spec.name.clone(),
                bytes: described.shards.iter().map(|shard| shard.bytes).sum(),
            }));
        }
        let (stream_count, bytes) = (streams.len() as u32, streams.iter().map(|stream| stream.bytes).sum());
        streams.sort_by_key(|stream| Reverse(stream.bytes));
        streams.truncate(LISTED_STREAMS_MAX);
        (stream_count > 0).then(|| v1::UpgradeChange {
            description: description.to_owned(),
            streams,
            stream_count,
            bytes,
        })
    }
}

impl From<UpgradeError> for ServiceError {
    fn from(error: UpgradeError) -> Self {
        if let UpgradeError::Catalog(error) = error {
            return error.into();
        }
        Self::new(error.reason(), error.to_string())
    }
}
