//! Keeps the grants on a stream from reaching the core NATS subjects of other applications.

use std::collections::BTreeMap;

use super::{Permission, RequestContext};
use crate::ServiceError;
use crate::wire::v1::{self, Action};

/// The metadata key under which a stream or consumer stores the settings that only the NATS frontend knows.
pub const NATS_CONFIG_KEY: &str = "nats.config";

/// Returns `true` for a filter that matches only one client's randomly named inbox.
pub fn is_inbox(filter: &str) -> bool {
    let name = filter.strip_prefix("_INBOX.").and_then(|rest| rest.split('.').next());
    name.is_some_and(|name| name != "*" && name != ">")
}

fn deliver_subject(spec: &v1::ConsumerSpec) -> Option<String> {
    let fields: BTreeMap<String, (serde_json::Value, u32)> =
        serde_json::from_str(spec.metadata.get(NATS_CONFIG_KEY)?).ok()?;
    Some(fields.get("deliver_subject")?.0.as_str()?.to_owned())
}

impl RequestContext {
    /// Requires that the caller may publish to the subject to which a consumer pushes, unless the consumer's `previous`
    /// settings have the same subject.
    pub(crate) fn require_deliver_subject(
        &self,
        namespace: &str,
        spec: &v1::ConsumerSpec,
        previous: Option<&v1::ConsumerSpec>,
    ) -> Result<(), ServiceError> {
        let Some(subject) = deliver_subject(spec) else {
            return Ok(());
        };
        if subject.is_empty() || is_inbox(&subject) || previous.and_then(deliver_subject).as_ref() == Some(&subject) {
            return Ok(());
        }
        self.require(Permission::core(Action::Publish, namespace, &subject))
    }
}
