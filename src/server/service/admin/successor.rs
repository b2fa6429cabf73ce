//! Moves subjects between an unfinished successor and its predecessor.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use mainstem_protocol::wire::successor::predecessor_id;
use mainstem_protocol::wire::topics::is_retired;

use super::stream_access::{redact, require_subjects};
use super::streams::StreamHandler;
use crate::base::reason;
use crate::control::operations::StandbyNeed;
use crate::control::successor::SubjectOwner;
use crate::control::view::StreamView;
use crate::control::{AdminError, Origin};
use crate::machine::MetaRejection;
use crate::model::StreamId;
use crate::wire::v1;
use crate::{RequestContext, ServiceError};

impl StreamHandler {
    /// Gives the subjects to `owner`, and returns the successor, which `wanted` and `stream_id` identify.
    pub(super) async fn exchange_subjects(
        &self,
        context: &RequestContext,
        wanted: &v1::StreamSpec,
        (stream_id, expected_revision): (&str, Option<u64>),
        owner: SubjectOwner,
    ) -> Result<Arc<StreamView>, ServiceError> {
        self.resolver
            .require(Feature::Successors, "moving subjects to a successor")?;
        self.control.catch_up().await?;
        let successor = self.resolver.stream(&wanted.namespace, &wanted.name).await?;
        let (namespace, name) = (&successor.spec.namespace, &successor.spec.name);
        if !stream_id.is_empty() && stream_id != successor.id.to_string() {
            let message = format!("the name {name:?} now belongs to another stream");
            return Err(ServiceError::new(reason::STREAM_NOT_FOUND, message));
        }
        if expected_revision.is_some_and(|expected| expected != successor.revision.get()) {
            let (name, actual) = (name.clone(), successor.revision);
            return Err(AdminError::Refused(MetaRejection::RevisionMismatch { name, actual }).into());
        }
        let predecessor = predecessor_id(&successor.spec)
            .and_then(StreamId::parse)
            .and_then(|id| self.broker.view().stream_by_id(id))
            .filter(|found| found.state == v1::StreamState::Active && found.spec.namespace == *namespace)
            .ok_or_else(|| {
                let why = format!("stream {name:?} is not the unfinished successor of an existing stream");
                ServiceError::new(reason::BAD_SPEC, why)
            })?;
        let recipient = match owner {
            SubjectOwner::Successor => &successor,
            SubjectOwner::Predecessor => &predecessor,
        };
        for stream in [&predecessor, &successor] {
            context.require_manage(stream, &[])?;
            self.resolver.check_writes(stream)?;
            if !is_retired(&stream.spec) {
                let moved = v1::StreamSpec {
                    subjects: stream.spec.subjects.clone(),
                    ..recipient.spec.clone()
                };
                require_subjects(context, &moved)?;
            }
        }
        let origin = Origin::step_of(context.actor());
        let exchanged = self
            .control
            .streams()
            .exchange_subjects(&successor, &predecessor, owner, origin);
        exchanged.await.map_err(|error| redact(context, namespace, error))?;
        for name in [&predecessor.spec.name, name] {
            let stream = self.resolver.stream(namespace, name).await?;
            self.resolver.await_standby(&stream, StandbyNeed::Settings).await?;
        }
        self.resolver.stream(namespace, name).await
    }
}
