//! Makes a request that activates a source fail unless the source keeps acknowledged messages until they are copied.

use super::streams::StreamHandler;
use crate::ServiceError;
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::wire::v1;

/// Fails if the holds of a stream are not known to be in force.
pub(super) fn check_holds(has_holds: bool) -> Result<(), ServiceError> {
    if has_holds {
        return Ok(());
    }
    let message = "the settings are stored, but a source has not confirmed in time that it keeps acknowledged messages until \
        they are copied; repeat the request, or run `mainstem gateway pause` for its cluster to continue without that \
        guarantee";
    Err(ServiceError::new(reason::NOT_SETTLED, message))
}

impl StreamHandler {
    /// Fails if an earlier attempt may have undeleted the stream, and its holds are still unconfirmed.
    pub(super) async fn check_undeleted(&self, request: &v1::UndeleteStreamRequest) -> Result<(), ServiceError> {
        let namespace = namespace_or_default(&request.namespace);
        let Some(stream) = self.broker.view().stream(namespace, &request.name) else {
            return Ok(());
        };
        check_holds(stream.unconfirmed_sources.is_empty() || self.operations.place_holds(&stream, true).await)
    }
}
