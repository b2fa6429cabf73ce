//! Gives a restored stream the state that its settings do not contain: its owners, its declaration and its holds.
//!
//! The streams that copied a queue may be restored later, or with their sources disabled. Each of their sources therefore gets
//! a hold by the stream's name, until it is added again.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::streams::StreamHandler;
use crate::control::Origin;
use crate::control::view::StreamView;
use crate::wire::{holds, internal as pb, v1};
use crate::{RequestContext, ServiceError};

impl StreamHandler {
    /// Takes over the state of `original`. `sources` includes those that the restore has disabled.
    pub(super) async fn restore_state(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        (original, sources): (&v1::Stream, &[v1::StreamSource]),
    ) -> Result<(), ServiceError> {
        let expected = [&original.copied_by[..], &original.awaited_copies].concat();
        let holds = holds::restored(&stream.holds, expected);
        if !holds.is_empty() {
            self.resolver
                .require(Feature::SourceRetention, "restoring a queue that other streams copy")?;
        }
        let view = self.broker.view();
        if !stream.is_restoring() || !Feature::Owners.is_active(view.feature_level()) {
            return Ok(());
        }
        let origin = Origin::step_of(context.actor());
        // Other callers could name an owner who has more rights than they do.
        let former = if context.is_admin() { &original.owners[..] } else { &[] };
        let declaration = pb::Declaration {
            options: original.declared_settings.clone(),
            is_restored: true,
            ..pb::Declaration::default()
        };
        let update = pb::UpdateStream {
            holds: stream.spec.is_queue().then_some(pb::SourceHolds { holds }),
            owners: view.restored_owners(&stream.spec, sources, former, origin.actor.as_ref()),
            declaration: (!declaration.options.is_empty()).then_some(declaration),
            ..pb::UpdateStream::default()
        };
        Ok(self.control.streams().amend(stream, update, origin).await?)
    }

    /// Ends the awaited holds.
    pub(super) async fn release(
        &self,
        context: &RequestContext,
        wanted: &v1::StreamSpec,
    ) -> Result<Arc<StreamView>, ServiceError> {
        self.control.catch_up().await?;
        let stream = self.resolver.stream(&wanted.namespace, &wanted.name).await?;
        self.resolver.check_writes(&stream)?;
        self.require_spec(context, &stream.spec, &stream.spec.sources)?;
        let (awaited, holds): (Vec<_>, _) = stream.holds.iter().cloned().partition(pb::SourceHold::is_awaited);
        if !awaited.is_empty() {
            let update = pb::UpdateStream {
                holds: Some(pb::SourceHolds { holds }),
                ..pb::UpdateStream::default()
            };
            let origin = Origin::step_of(context.actor());
            self.control.streams().amend(&stream, update, origin).await?;
        }
        self.resolver.stream(&wanted.namespace, &wanted.name).await
    }
}
