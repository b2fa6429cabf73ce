//! The checks that depend on a stream's settings or on a consumer's filters.
//!
//! A single granted filter must cover each requested filter. `observe` and `operate` do not depend on subjects.
//!
//! | Operation | Subjects that the grant must cover |
//! |---|---|
//! | Publish | The subject as published, before the stream's transform, and a schedule's target |
//! | Publish with the rollup `all` | All subjects of the stream, with `manage` |
//! | Publish with a condition on a subject | That subject, with `publish` or `read` |
//! | Fetch, read session, subject list | Each filter. Without filters, `>`: a stream can hold messages on subjects that it no longer accepts. |
//! | Get by subject | The subject or filter |
//! | Get by sequence | The subject of the message found. The denial does not name it. |
//! | Get by time | `>` |
//! | Create, use or view a consumer with `consume` | The consumer's filters, for every session and unary request |
//! | List dead letters | The consumer's filters, and the subject of each letter, because a client can reject any assigned sequence |
//! | Create, edit, delete or restore a stream | All subjects of the stream, before and after the change |
//! | Purge | The filter, or all subjects of the stream. For one subject, `publish` is enough if the stream allows rollups and has no transform. |
//! | Edit, reset or delete a consumer, or drop dead letters | The consumer's filters, or all subjects of the stream |
//! | Add a local source | The source's filter, with `read` on the source stream |
//!
//! A cursor contains only positions, so it grants nothing. A session is bound to the consumer's ID instead of its name. An
//! edit of the filters ends the session, so the grants are checked again. Mirrors and remote sources read with the
//! authority of the link, so creating them also needs `operate`.

use super::rights::{granted_filters, intersection};
use super::{Permission, RequestContext, Subjects, explain};
use crate::ServiceError;
use crate::base::reason;
use crate::control::view::StreamView;
use crate::model::subject::{Filter, validate_subject};
use crate::wire::v1::{AccessMode, Action, RemoteRight};

impl RequestContext {
    /// Returns the permission to require before a consumer is looked up. The handler must then require `consume` on
    /// the consumer's filters. A watched cluster counts only that second check, so that it reports the narrower grant.
    pub fn consumer_lookup<'a>(&self, namespace: &'a str, stream: &'a str) -> Permission<'a> {
        if self.mode() == AccessMode::Watched {
            Permission::Connect
        } else {
            Permission::stream(Action::Consume, namespace, stream)
        }
    }

    /// Like [`require`](Self::require), for a request that has already required the same action on the stream as a
    /// whole. A watched cluster then does not count the request twice.
    pub(crate) fn require_subjects(&self, permission: Permission<'_>) -> Result<(), ServiceError> {
        let is_counted =
            self.mode() == AccessMode::Watched && !self.is_granted(permission.with_subjects(Subjects::Any));
        if is_counted { Ok(()) } else { self.require(permission) }
    }

    /// Requires `manage` on all subjects that a stream accepts, or else on each of `filters`, if there are any.
    pub(crate) fn require_manage(&self, stream: &StreamView, filters: &[String]) -> Result<(), ServiceError> {
        let spec = &stream.spec;
        let whole = Permission::on(
            Action::Manage,
            &spec.namespace,
            &spec.name,
            Subjects::Filters(&spec.subjects),
        );
        if filters.is_empty() || self.is_granted(whole) {
            self.require_subjects(whole)
        } else {
            self.require_subjects(whole.with_subjects(Subjects::Filters(filters)))
        }
    }

    /// Checks that a carried user deletes a stream only if its cluster could do so over the link.
    pub(crate) fn require_link_may_delete(&self) -> Result<(), ServiceError> {
        if self.mode() != AccessMode::Closed {
            return Ok(());
        }
        let user = self.rights()?.user;
        let limited = user
            .as_ref()
            .and_then(|user| user.limits().find(|link| !link.has(RemoteRight::Admin)));
        let Some(link) = limited else {
            return Ok(());
        };
        let message = format!(
            "user {:?} may not delete a stream here, because the link to cluster {:?} does not have the right `admin`",
            self.user(),
            link.cluster
        );
        Err(ServiceError::new(reason::PERMISSION_DENIED, message))
    }

    /// Returns the permission to require before the stream of a purge is looked up. The handler must then call
    /// [`require_purge`](Self::require_purge).
    pub(crate) fn purge_lookup<'a>(&self, namespace: &'a str, stream: &'a str, filter: &'a str) -> Permission<'a> {
        let manage = Permission::stream(Action::Manage, namespace, stream);
        let on_filter = |action| Permission::on(action, namespace, stream, Subjects::One(filter));
        if filter.is_empty() || self.is_granted(manage) {
            manage
        } else if self.allows(on_filter(Action::Publish)) {
            Permission::Connect
        } else {
            on_filter(Action::Manage)
        }
    }

    /// Checks a purge. If a rollup could delete the same messages, the purge needs no more than that rollup.
    pub(crate) fn require_purge(&self, stream: &StreamView, filters: &[String]) -> Result<(), ServiceError> {
        let spec = &stream.spec;
        let on = |action, filters| Permission::on(action, &spec.namespace, &spec.name, Subjects::Filters(filters));
        let [filter] = filters else {
            return self.require_manage(stream, filters);
        };
        if self.is_granted(on(Action::Manage, &spec.subjects[..])) || self.is_granted(on(Action::Manage, filters)) {
            return Ok(());
        }
        let is_like_rollup = spec.allow_rollup
            && stream.transform.is_none()
            && validate_subject(filter).is_ok()
            && stream.subjects.matches(filter);
        self.require(on(
            if is_like_rollup {
                Action::Publish
            } else {
                Action::Manage
            },
            filters,
        ))
    }

    /// Requires `consume` or `manage` for a consumer with these filters.
    pub(crate) fn require_consume_or_manage(
        &self,
        stream: &StreamView,
        filters: &[String],
    ) -> Result<(), ServiceError> {
        let (namespace, name) = (&stream.spec.namespace, &stream.spec.name);
        let consume = Permission::on(Action::Consume, namespace, name, Subjects::Filters(filters));
        if !self.is_granted(consume) && self.is_granted(Permission::stream(Action::Manage, namespace, name)) {
            self.require_manage(stream, filters)
        } else {
            self.require_subjects(consume)
        }
    }

    /// Returns the permission with which the caller is most likely to see a consumer that has these filters.
    fn consumer_permission<'a>(&self, namespace: &'a str, stream: &'a str, filters: &'a [String]) -> Permission<'a> {
        let all_consumers = Permission::any_of(&[Action::Observe, Action::Manage], namespace, stream);
        if self.is_granted(all_consumers) {
            all_consumers
        } else {
            Permission::on(Action::Consume, namespace, stream, Subjects::Filters(filters))
        }
    }

    /// Returns `true` if the caller may see the settings and the state of a consumer with these filters.
    pub fn may_see_consumer(&self, namespace: &str, stream: &str, filters: &[String]) -> bool {
        self.allows(self.consumer_permission(namespace, stream, filters))
    }

    /// Requires that the caller [may see](Self::may_see_consumer) a consumer with these filters.
    pub(crate) fn require_consumer(
        &self,
        namespace: &str,
        stream: &str,
        filters: &[String],
    ) -> Result<(), ServiceError> {
        self.require_subjects(self.consumer_permission(namespace, stream, filters))
    }

    /// Requires `consume` or `read` for a message that a consumer sends to a NATS subscription.
    pub fn require_delivery(&self, namespace: &str, stream: &str, subject: &str) -> Result<(), ServiceError> {
        let on = |action| Permission::on(action, namespace, stream, Subjects::One(subject));
        if self.is_granted(on(Action::Consume)) || self.is_granted(on(Action::Read)) {
            return Ok(());
        }
        // A watch has already been counted as a read, and needs no second grant.
        let is_read = self
            .gate()
            .is_some_and(|gate| gate.denials.lists(self.user(), on(Action::Read)));
        self.require(on(if is_read { Action::Read } else { Action::Consume }))
    }

    /// Returns `true` if no stream of the namespace is hidden from the caller.
    pub(crate) fn sees_all_streams(&self, namespace: &str) -> bool {
        // Only the pattern `*` matches the empty name.
        self.allows(Permission::visible(namespace, ""))
    }

    /// Checks a publish that names no stream. `stream` is the stream that accepts `subject`, if there is one. A hidden
    /// stream and a missing stream give the same error.
    pub(crate) fn require_route(
        &self,
        namespace: &str,
        stream: Option<&str>,
        subject: &str,
    ) -> Result<(), ServiceError> {
        match stream {
            Some(stream) => {
                let result = self.require(Permission::stream(Action::Publish, namespace, stream));
                if result.is_ok() || self.allows(Permission::visible(namespace, stream)) {
                    return result;
                }
            }
            None if self.sees_all_streams(namespace) => return Ok(()),
            None => {}
        }
        self.rights()?;
        Err(explain::no_route(self, namespace, subject))
    }

    /// Returns a number that changes whenever the mode, a user or a role changes.
    pub(crate) fn access_revision(&self) -> u64 {
        self.gate().map_or(0, |gate| gate.control.view().access().revision())
    }

    /// Returns the filters for the subjects that the stream accepts and the caller may publish to. Returns `None` if
    /// the subjects of messages need no check.
    pub(crate) fn publishable_subjects(&self, stream: &StreamView) -> Result<Option<Vec<Filter>>, ServiceError> {
        if self.is_system() {
            return Ok(None);
        }
        let (rights, spec) = (self.rights()?, &stream.spec);
        let some = Permission::stream(Action::Publish, &spec.namespace, &spec.name);
        let all = some.with_subjects(Subjects::Filters(&spec.subjects));
        // In a watched cluster, a publisher without any grant is counted per batch instead of per message.
        let is_counted = || rights.mode == AccessMode::Watched && !self.has(&rights, some);
        if rights.mode == AccessMode::Open || self.has(&rights, all) || is_counted() {
            return Ok(None);
        }
        let mut allowed = Vec::new();
        if let Some(user) = &rights.user {
            for granted in granted_filters(&rights.access, user, Action::Publish, (&spec.namespace, &spec.name)) {
                let accepted = stream.subjects.filters().iter();
                allowed.extend(accepted.filter_map(|accepted| intersection(granted, accepted)));
            }
        }
        Ok(Some(allowed))
    }
}
