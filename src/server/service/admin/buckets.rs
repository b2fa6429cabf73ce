//! Server-side defaults of key-value buckets.

use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::broker::publish::buckets::{needs_marker_policy, set_marker_policy};
use crate::service::{Service, ServiceError};
use crate::wire::v1;

impl Service {
    /// Completes the spec of a bucket that is about to be created. Other specs are returned unchanged.
    pub(crate) async fn with_bucket_defaults(&self, mut spec: v1::StreamSpec) -> Result<v1::StreamSpec, ServiceError> {
        if !needs_marker_policy(&spec) {
            return Ok(spec);
        }
        let found = self.control.find(namespace_or_default(&spec.namespace), &spec.name);
        match found.await.map_err(ServiceError::from) {
            Ok(stream) => set_marker_policy(&mut spec, Some(&stream)),
            Err(refusal) if refusal.reason != reason::STREAM_NOT_FOUND => return Err(refusal),
            Err(_) if self.broker.view().feature_level() >= 3 => set_marker_policy(&mut spec, None),
            Err(_) => {}
        }
        Ok(spec)
    }
}
