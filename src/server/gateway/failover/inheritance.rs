//! Gives a mirror the owners, the declaration and the awaited holds of its origin. A promotion then neither resumes a paused
//! source, nor hides a changed declaration, nor deletes messages that a copy has yet to read.

use crate::Gateway;
use crate::control::view::StreamView;
use crate::control::{AdminError, Origin};
use crate::model::StreamId;
use crate::wire::{holds, internal as pb};

impl Gateway {
    /// Returns the state that the mirrors of a stream take over.
    pub(super) fn inheritance(&self, stream: &StreamView) -> pb::Inheritance {
        pb::Inheritance {
            owners: self.local.control.view().owners_for_mirrors(stream),
            declared_settings: stream.declaration.clone().unwrap_or_default().options,
            expected_sources: holds::expected(&stream.holds),
        }
    }

    /// Stores the holds that `cluster` has announced, and returns the settings revision that the mirror may adopt. The writer
    /// takes its own revision as proof that the standby has the holds.
    pub(super) async fn inherit_holds(&self, stream: StreamId, cluster: &str, theirs: &pb::CopyState) -> u64 {
        let view = self.local.control.view();
        let mirror = view
            .stream_by_id(stream)
            .filter(|stream| view.inherits_state(stream, cluster));
        let (Some(mirror), Some(inheritance)) = (mirror, &theirs.inheritance) else {
            return theirs.settings_revision;
        };
        let holds = holds::awaiting(&mirror.holds, inheritance.expected_sources.clone());
        if !holds::expects_more(&mirror.holds, &holds) {
            return theirs.settings_revision;
        }
        let update = pb::UpdateStream {
            holds: Some(pb::SourceHolds { holds }),
            ..pb::UpdateStream::default()
        };
        let streams = self.local.control.streams();
        if let Err(error) = streams.amend(&mirror, update, Origin::default()).await {
            tracing::debug!(%stream, %error, "cannot store the origin's holds; retrying");
            return mirror.settings_revision;
        }
        theirs.settings_revision
    }

    /// Stores the state that `cluster` has sent, if the stream is a mirror of that cluster.
    pub(super) async fn inherit(
        &self,
        stream: StreamId,
        cluster: &str,
        theirs: Option<&pb::Inheritance>,
    ) -> Result<(), AdminError> {
        let view = self.local.control.view();
        let mirror = view
            .stream_by_id(stream)
            .filter(|stream| view.inherits_state(stream, cluster));
        let (Some(mirror), Some(theirs)) = (mirror, theirs) else {
            return Ok(());
        };
        let declaration = pb::Declaration {
            options: theirs.declared_settings.clone(),
            ..pb::Declaration::default()
        };
        let is_changed = !declaration.options.is_empty() && mirror.declaration.as_ref() != Some(&declaration);
        let owners = theirs.owners.as_ref();
        let holds = holds::awaiting(&mirror.holds, theirs.expected_sources.clone());
        let update = pb::UpdateStream {
            holds: (holds != mirror.holds).then_some(pb::SourceHolds { holds }),
            owners: owners.and_then(|owners| view.inherited_owners(&mirror, cluster, owners)),
            declaration: is_changed.then_some(declaration),
            ..pb::UpdateStream::default()
        };
        if update == pb::UpdateStream::default() {
            return Ok(());
        }
        let streams = self.local.control.streams();
        streams.amend(&mirror, update, Origin::default()).await
    }
}
