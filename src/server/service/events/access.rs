//! Decides which streams store advisories, and who may create such a stream.
//!
//! A closed cluster rejects every publish of an advisory, even from a link, so advisories are not forwarded to another
//! region. A user who manages an advisory stream can still add arbitrary messages through a source, a subject transform
//! or a restore.

use std::sync::Arc;

use super::EVENT_PREFIX;
use crate::base::reason;
use crate::broker::error::PublishError;
use crate::model::subject::{Filter, texts_overlap};
use crate::wire::v1::{self, Action};
use crate::{Permission, RequestContext, Service, ServiceError, StreamView, Subjects};

/// A filter that starts with a wildcard, such as `>`, does not select advisories.
fn selects_advisories(filter: &str) -> bool {
    filter.starts_with("$JS.") && texts_overlap(filter, "$JS.EVENT.>")
}

/// Returns the subjects with which a stream selects advisories.
pub(crate) fn advisory_filters(stream: &StreamView) -> impl Iterator<Item = &Filter> {
    let filters = stream.subjects.filters().iter();
    filters.filter(|filter| selects_advisories(filter.as_str()))
}

pub(crate) fn forged_advisory() -> PublishError {
    PublishError::Denied {
        reason: Box::new(reason::PERMISSION_DENIED),
        message: format!("only the cluster itself can store messages on the subjects {EVENT_PREFIX}>"),
    }
}

impl Service {
    /// Returns the stream that stores the advisories on a subject.
    pub fn advisory_stream(&self, namespace: &str, subject: &str) -> Option<Arc<StreamView>> {
        self.stream_for_subject(namespace, subject)
            .filter(|stream| advisory_filters(stream).any(|filter| filter.matches(subject)))
    }
}

impl RequestContext {
    /// Requires a subscriber's rights for the advisories that `spec` adds to a stream, because they describe other
    /// streams.
    pub(crate) fn require_advisories(
        &self,
        spec: &v1::StreamSpec,
        current: Option<&StreamView>,
    ) -> Result<(), ServiceError> {
        let is_new = |filter: &String| current.is_none_or(|current| !current.spec.subjects.contains(filter));
        for filter in &spec.subjects {
            if selects_advisories(filter) && is_new(filter) {
                self.require(Permission::core(Action::Read, &spec.namespace, filter))?;
                // A link can hide streams from a user who has rights on core subjects.
                let on_all_streams = Permission::on(Action::Read, &spec.namespace, "*", Subjects::One(filter));
                if !self.allows(on_all_streams) {
                    self.require(on_all_streams)?;
                }
            }
        }
        Ok(())
    }
}
