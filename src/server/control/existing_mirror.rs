//! Makes the creation of a stream idempotent in a cluster that does not write the stream, so that a program which creates
//! its streams at startup can run in either region.

use std::sync::Arc;

use super::AdminError;
use super::mirrors::localize_sources;
use super::streams::StreamAdmin;
use super::view::StreamView;
use crate::machine::MetaRejection;
use crate::wire::{internal as pb, spec, v1};

impl StreamAdmin {
    /// Returns the mirror that has the name of the normalised spec `requested`, if there is one. Fails if its settings
    /// differ, except for those that each cluster chooses itself.
    pub(super) fn existing_mirror(&self, requested: &v1::StreamSpec) -> Result<Option<Arc<StreamView>>, AdminError> {
        let Some(stream) = self.local.view.stream(&requested.namespace, &requested.name) else {
            return Ok(None);
        };
        let is_mirror = |copy: &&pb::StreamCopy| copy.role() == pb::CopyRole::Mirror && !copy.cluster.is_empty();
        let Some(copy) = stream.copy.as_ref().filter(is_mirror) else {
            return Ok(None);
        };
        self.check_settings(requested, &stream.spec, &copy.cluster)?;
        Ok(Some(stream))
    }

    /// Compares the settings in the same way for a stream that exists only in the cluster `writer`.
    pub fn check_remote(
        &self,
        requested: &v1::StreamSpec,
        theirs: &v1::StreamSpec,
        writer: &str,
    ) -> Result<(), AdminError> {
        let view = &self.local.view;
        let requested = spec::with_queue_default(requested, Some(theirs), view.feature_level());
        let requested = spec::normalise(&requested).and_then(|spec| spec::supported_at(spec, view.feature_level()));
        let requested = requested.map_err(|e| AdminError::Invalid(e.to_string()))?;
        let own = view.cluster().unwrap_or_default().cluster_name;
        let current = v1::StreamSpec {
            sources: localize_sources(theirs, (writer, &own)),
            ..theirs.clone()
        };
        self.check_settings(&requested, &current, writer)
    }

    fn check_settings(
        &self,
        requested: &v1::StreamSpec,
        current: &v1::StreamSpec,
        writer: &str,
    ) -> Result<(), AdminError> {
        let mut comparable = spec::as_declared(requested, current).with_options_of(current, |option| option.is_local());
        if comparable.sources != current.sources {
            // The program may name its sources as seen from the writer.
            let own = self.local.view.cluster().unwrap_or_default().cluster_name;
            comparable.sources = localize_sources(requested, (writer, &own));
        }
        match spec::difference(current, &comparable) {
            None => Ok(()),
            Some(difference) => Err(AdminError::Refused(MetaRejection::Differs {
                name: requested.name.clone(),
                difference,
            })),
        }
    }
}
