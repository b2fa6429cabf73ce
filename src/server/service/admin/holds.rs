//! Makes a request that activates a source fail unless the source keeps acknowledged messages until they are copied.

use super::streams::StreamHandler;
use crate::ServiceError;
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::control::view::StreamView;
use crate::wire::v1;

/// Fails if the holds of a stream are not known to be in force.
pub(super) fn check_holds(has_holds: bool) -> Result<(), ServiceError> {
    if has_holds {
        return Ok(());
    }
    let message = "the settings are stored, but a source has not confirmed in time that it keeps acknowledged messages until \
        they are copied; repeat the request";
    Err(ServiceError::new(reason::NOT_SETTLED, message))
}

/// Returns the sources of `spec` that need a hold which `old` does not have.
pub(super) fn added_sources(spec: &v1::StreamSpec, old: Option<&StreamView>) -> Vec<v1::StreamSource> {
    let mut added = spec.sources.clone();
    for known in old.iter().flat_map(|old| &old.spec.sources) {
        let key = (&known.cluster, &known.stream, &known.filter, &known.subject);
        added.retain(|source| (&source.cluster, &source.stream, &source.filter, &source.subject) != key);
    }
    added
}

impl StreamHandler {
    /// Fails if an earlier attempt may have undeleted the stream, and its holds are still unconfirmed.
    pub(super) async fn check_undeleted(&self, request: &v1::UndeleteStreamRequest) -> Result<(), ServiceError> {
        let namespace = namespace_or_default(&request.namespace);
        let Some(stream) = self.broker.view().stream(namespace, &request.name) else {
            return Ok(());
        };
        let sources = &stream.spec.sources;
        check_holds(sources.is_empty() || self.operations.place_holds(&stream, sources).await)
    }

    /// Fails if `spec` adds a source whose cluster is unreachable. This precedes the change, because a repeated request would
    /// treat a stored source as an existing one, and succeed without its hold.
    pub(super) async fn require_source_links(&self, spec: &v1::StreamSpec) -> Result<(), ServiceError> {
        let namespace = namespace_or_default(&spec.namespace);
        let old = self.broker.view().stream(namespace, &spec.name);
        let added = added_sources(spec, old.as_deref());
        if added.is_empty() || old.is_some_and(|old| old.written_elsewhere().is_some()) {
            return Ok(());
        }
        let Some(cluster) = self.operations.unreachable_source(namespace, &added).await else {
            return Ok(());
        };
        let message = format!(
            "the link to cluster {cluster:?} is down, so the new source cannot confirm that it keeps acknowledged messages \
             until they are copied; try again, or run `mainstem gateway pause {cluster}` to add it without that guarantee"
        );
        Err(ServiceError::new(reason::CLUSTER_UNREACHABLE, message))
    }
}
