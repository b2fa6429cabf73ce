//! Keeps the grants on a stream from reaching the core NATS subjects of other applications.

use std::collections::BTreeMap;

use mainstem_protocol::kv::BucketName;

use super::rights::granted_filters;
use super::{Permission, RequestContext};
use crate::broker::namespace_or_default;
use crate::control::view::AccessView;
use crate::model::limits::STREAM_SUBJECTS_MAX;
use crate::model::subject::Filter;
use crate::wire::v1::{self, AccessMode, Action};
use crate::{Service, ServiceError};

/// Takes a namespace and a filter. Returns whether a NATS client subscribes to some of the filter's subjects, or `None`
/// if no node has a NATS listener.
pub(super) type IsSubscribed = Box<dyn Fn(&str, &str) -> Option<bool> + Send + Sync>;

/// The metadata key under which a stream or consumer stores the settings that only the NATS frontend knows.
pub const NATS_CONFIG_KEY: &str = crate::wire::jetstream::CONFIG_KEY;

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

/// Returns `true` if a filter lies below the name of a stream, a bucket or an object store.
fn is_named_after(filter: &Filter, stream: &str) -> bool {
    if let Some((bucket, _)) = BucketName::of_subject(filter.as_str()) {
        return BucketName::of_stream(stream) == Some(bucket);
    }
    let mut tokens = filter.tokens();
    match (tokens.next(), tokens.next()) {
        (Some("$O"), Some(name)) => stream.strip_prefix("OBJ_") == Some(name),
        (first, _) => first.is_some_and(|first| first.eq_ignore_ascii_case(stream)),
    }
}

/// Returns the core subjects that grants name for `action`. A filter that starts with a wildcard names none.
fn granted_core_subjects<'a>(access: &'a AccessView, action: Action, namespace: &str) -> Vec<&'a Filter> {
    let of_users = access.users_after("").flat_map(|user| &user.grants);
    of_users
        .chain(access.roles_after("").flat_map(|role| &role.grants))
        .filter(|grant| grant.allows(action, namespace, "*"))
        .flat_map(|grant| &grant.subjects)
        .filter(|filter| !filter.as_str().starts_with(['*', '>']))
        .collect()
}

impl Service {
    /// Lets access control see the subscriptions of the NATS frontend. The function takes a namespace and a filter,
    /// and returns `None` if no node has a NATS listener.
    pub fn watch_subscriptions(&self, is_subscribed: impl Fn(&str, &str) -> Option<bool> + Send + Sync + 'static) {
        self.gate.is_subscribed.get_or_init(|| Box::new(is_subscribed));
    }
}

impl RequestContext {
    /// Checks the subjects that `spec` adds to a stream. The stream's users can read and publish the core messages on
    /// those subjects, so a grant for any subject of the stream does not cover those that core NATS uses.
    pub(crate) fn require_claim(&self, spec: &v1::StreamSpec) -> Result<(), ServiceError> {
        let Some(gate) = self.gate() else { return Ok(()) };
        let (rights, namespace) = (self.rights()?, namespace_or_default(&spec.namespace));
        let current = gate.control.view().stream(namespace, &spec.name);
        self.require_advisories(spec, current.as_deref())?;
        self.require_republish(spec, current.as_deref())?;
        if rights.mode == AccessMode::Open || self.has(&rights, Permission::core(Action::Manage, namespace, ">")) {
            return Ok(());
        }
        let mut own: Vec<&Filter> = current.iter().flat_map(|stream| stream.subjects.filters()).collect();
        if let Some(user) = &rights.user {
            let managed = granted_filters(&rights.access, user, Action::Manage, (namespace, &spec.name));
            own.extend(managed.filter(|filter| !filter.is_all()));
        }
        // Grants on `*` also apply to streams. They describe core traffic only if it has a sender and a receiver.
        let ends =
            [Action::Publish, Action::Read].map(|action| granted_core_subjects(&rights.access, action, namespace));
        let has_both_ends = |filter: &Filter| ends.iter().all(|end| end.iter().any(|core| core.overlaps(filter)));
        let is_in_use = |filter: &Filter| {
            gate.is_subscribed
                .get()
                .and_then(|is_subscribed| is_subscribed(namespace, filter.as_str()))
                .is_some_and(|is_subscribed| is_subscribed || has_both_ends(filter))
        };
        for (index, filter) in spec
            .subjects
            .iter()
            .filter_map(|text| Filter::parse(text).ok())
            .enumerate()
        {
            let on = |action| Permission::core(action, namespace, filter.as_str());
            let gains_nothing = self.has(&rights, on(Action::Read)) && self.has(&rights, on(Action::Publish));
            if gains_nothing || is_named_after(&filter, &spec.name) || own.iter().any(|own| own.covers(&filter)) {
                continue;
            }
            // The spec has not been validated yet, so the number of searches needs its own bound.
            if index > STREAM_SUBJECTS_MAX || is_in_use(&filter) {
                self.require(on(Action::Manage))?;
            }
        }
        Ok(())
    }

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
