//! The checks of an import's dry run.

use super::super::restore::key_digest;
use super::{BackupHandler, Imported, bad_request, push};
use crate::base::reason;
use crate::machine::placement::NodeShape;
use crate::model::batch::{BatchBuilder, BatchView, Codec};
use crate::model::subject::texts_overlap;
use crate::wire::options::CONSUMER;
use crate::wire::spec::check_active;
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, ServiceError};

impl BackupHandler {
    /// Checks that this cluster can store a message.
    pub fn check_imported_message(&self, stored: &v1::StoredMessage) -> Result<(), ServiceError> {
        let reject = |why: String| bad_request(format!("message {}: {why}", stored.sequence));
        let mut builder = BatchBuilder::new();
        push(&mut builder, stored)?;
        BatchView::parse(builder.build(Codec::None).unwrap_or_default()).map_err(|error| reject(error.to_string()))?;
        Ok(())
    }

    /// Checks that the caller can create a stream with these consumers, or resume its import.
    pub async fn check_import(
        &self,
        context: &RequestContext,
        spec: &v1::StreamSpec,
        restore_key: &str,
        imported: &Imported,
    ) -> Result<(), ServiceError> {
        self.admit_restore(context, &spec.namespace, &spec.name)?;
        self.streams.require_create(context, spec)?;
        self.control.catch_up().await?;
        let view = self.broker.view();
        let level = view.feature_level();
        if let Imported::Consumers(consumers) = imported {
            for consumer in consumers {
                check_active(CONSUMER, &consumer.spec, level)
                    .map_err(|error| bad_request(format!("consumer {:?}: {error}", consumer.spec.name)))?;
            }
        }
        if let Some(existing) = view.stream(&spec.namespace, &spec.name) {
            if existing.id.get() as u64 == key_digest(restore_key) {
                return Ok(());
            }
            return Err(ServiceError::new(reason::NAME_TAKEN, "a stream with this name exists"));
        }
        let mut others = view.all_streams();
        others.retain(|other| {
            other.spec.namespace == spec.namespace
                && other.state != v1::StreamState::Removed
                && other.written_elsewhere().is_none()
        });
        for subject in &spec.subjects {
            if others
                .iter()
                .flat_map(|other| &other.spec.subjects)
                .any(|other| texts_overlap(other, subject))
            {
                let why = format!("the subject {subject:?} overlaps with an existing stream");
                return Err(ServiceError::new(reason::SUBJECTS_OVERLAP, why));
            }
        }
        let mut nodes = view.nodes();
        nodes.retain(|node| {
            (node.state() == pb::NodeState::Active || node.leaders_only)
                && NodeShape::of(node).allowed_by(spec.placement.as_ref()).is_ok()
        });
        let (replicas, usable) = (spec.replicas.max(1), nodes.len());
        if usable < replicas as usize {
            let why = format!("too few nodes match the stream's placement (replicas: {replicas}, nodes: {usable})");
            return Err(ServiceError::new(reason::NOT_ENOUGH_NODES, why));
        }
        Ok(())
    }
}
