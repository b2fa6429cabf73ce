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
//! A grant that names consumers counts only where a check names one of them. A handler that has not looked up its consumer
//! yet requires [`RequestContext::before_lookup`], because only the stored consumer has the ID of its Kafka group.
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
use crate::wire::access::{Consumers, name_in_grants};
use crate::wire::v1::{self, AccessMode, Action, RemoteRight};

/// The properties of a consumer that a grant must cover.
#[derive(Debug, Clone, Copy)]
pub struct ConsumerTarget<'a> {
    /// See [`name_in_grants`].
    pub name: &'a str,
    pub filters: &'a [String],
}

impl<'a> ConsumerTarget<'a> {
    pub fn of(spec: &'a v1::ConsumerSpec) -> Self {
        Self {
            name: name_in_grants(&spec.name, &spec.kafka_group),
            filters: &spec.filters,
        }
    }

    /// A Kafka group reads all subjects.
    pub fn kafka_group(id: &'a str) -> Self {
        Self { name: id, filters: &[] }
    }

    /// Returns the permission to receive and acknowledge the consumer's messages.
    pub(crate) fn consume_permission(self, namespace: &'a str, stream: &'a str) -> Permission<'a> {
        Permission::on(Action::Consume, namespace, stream, Subjects::Filters(self.filters)).for_consumer(self.name)
    }
}

impl RequestContext {
    /// Returns the form of `permission` to require before the consumer `name` is looked up. A grant for any consumer
    /// satisfies it, so the handler must then check the consumer that it has found.
    pub(crate) fn before_lookup<'a>(&self, permission: Permission<'a>, name: &'a str) -> Permission<'a> {
        self.either(permission.for_any_consumer(), permission.for_consumer(name))
    }

    /// Returns the permission to require before a consumer is looked up. The handler must then require `consume` on
    /// the consumer and its filters. A watched cluster counts only that second check, so that it reports the narrower grant.
    pub fn consumer_lookup<'a>(&self, namespace: &'a str, stream: &'a str, name: &'a str) -> Permission<'a> {
        if self.mode() == AccessMode::Closed {
            self.before_lookup(Permission::stream(Action::Consume, namespace, stream), name)
        } else {
            Permission::Connect
        }
    }

    /// Returns `preferred` if the caller has it, and else `other`, which a denial then suggests.
    pub(crate) fn either<'a>(&self, preferred: Permission<'a>, other: Permission<'a>) -> Permission<'a> {
        if self.is_granted(preferred) { preferred } else { other }
    }

    /// Like [`require`](Self::require), for a request that has already required the same action on the stream as a
    /// whole. A watched cluster then does not count the request twice.
    pub(crate) fn require_subjects(&self, permission: Permission<'_>) -> Result<(), ServiceError> {
        let earlier = match permission.consumers() {
            Consumers::All => permission,
            Consumers::Any | Consumers::One(_) => permission.for_any_consumer(),
        };
        let is_counted = self.mode() == AccessMode::Watched && !self.is_granted(earlier.with_subjects(Subjects::Any));
        if is_counted { Ok(()) } else { self.require(permission) }
    }

    /// Requires `manage` on all subjects that a stream accepts, or else on each of `filters`, if there are any.
    pub(crate) fn require_manage(&self, stream: &StreamView, filters: &[String]) -> Result<(), ServiceError> {
        self.require_manage_of(stream, Consumers::All, filters)
    }

    /// Like [`require_manage`](Self::require_manage), for one consumer and its filters.
    pub(crate) fn require_manage_consumer(
        &self,
        stream: &StreamView,
        consumer: ConsumerTarget<'_>,
    ) -> Result<(), ServiceError> {
        self.require_manage_of(stream, Consumers::One(consumer.name), consumer.filters)
    }

    fn require_manage_of(
        &self,
        stream: &StreamView,
        consumers: Consumers<&str>,
        filters: &[String],
    ) -> Result<(), ServiceError> {
        let (spec, subjects) = (&stream.spec, Subjects::Filters(&stream.spec.subjects));
        let whole = Permission::on(Action::Manage, &spec.namespace, &spec.name, subjects).with_consumers(consumers);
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

    /// Requires `consume` or `manage` for a consumer.
    pub(crate) fn require_consume_or_manage(
        &self,
        stream: &StreamView,
        consumer: ConsumerTarget<'_>,
    ) -> Result<(), ServiceError> {
        let (namespace, name) = (&stream.spec.namespace, &stream.spec.name);
        let consume = consumer.consume_permission(namespace, name);
        let manage = Permission::stream(Action::Manage, namespace, name);
        // Without any `consume`, the first check has passed through `manage`, so that is the action to report.
        let is_manager = self.is_granted(manage.for_consumer(consumer.name))
            || (self.is_granted(manage.for_any_consumer())
                && !self.is_granted(consume.for_any_consumer().with_subjects(Subjects::Any)));
        if !self.is_granted(consume) && is_manager {
            self.require_manage_consumer(stream, consumer)
        } else {
            self.require_subjects(consume)
        }
    }

    /// Returns the permission with which the caller is most likely to see a consumer.
    fn consumer_permission<'a>(
        &self,
        namespace: &'a str,
        stream: &'a str,
        consumer: ConsumerTarget<'a>,
    ) -> Permission<'a> {
        let any_subject = Permission::any_of(&[Action::Observe, Action::Manage], namespace, stream);
        let consume = consumer.consume_permission(namespace, stream);
        // An observer of other consumers does not need their messages, so its denial must not suggest `consume`.
        let is_observer = self.is_granted(any_subject.for_any_consumer()) && !self.is_granted(consume);
        if is_observer {
            any_subject.for_consumer(consumer.name)
        } else {
            consume
        }
    }

    /// Returns `true` if the caller may see the settings and the state of a consumer.
    pub fn may_see_consumer(&self, namespace: &str, stream: &str, consumer: ConsumerTarget<'_>) -> bool {
        self.allows(self.consumer_permission(namespace, stream, consumer))
    }

    /// Requires that the caller [may see](Self::may_see_consumer) a consumer.
    pub(crate) fn require_consumer(
        &self,
        namespace: &str,
        stream: &str,
        consumer: ConsumerTarget<'_>,
    ) -> Result<(), ServiceError> {
        self.require_subjects(self.consumer_permission(namespace, stream, consumer))
    }

    /// Returns `true` if the caller may see every possible consumer of a stream.
    pub(crate) fn may_see_all_consumers(&self, namespace: &str, stream: &str) -> bool {
        self.allows(Permission::any_of(
            &[Action::Observe, Action::Manage],
            namespace,
            stream,
        )) || self.allows(Permission::on(Action::Consume, namespace, stream, Subjects::All))
    }

    /// Returns `true` if the caller may see at least one possible Kafka group of a stream.
    pub fn may_see_groups(&self, namespace: &str, stream: &str) -> bool {
        let any_subject = Permission::any_of(&[Action::Observe, Action::Manage], namespace, stream);
        let consume = Permission::on(Action::Consume, namespace, stream, Subjects::All);
        self.allows(any_subject.for_any_consumer()) || self.allows(consume.for_any_consumer())
    }

    /// Checks a message that is sent to a NATS subscription. `consumer` is empty unless a stored consumer sends it.
    ///
    /// A stored consumer's delivery uses up an attempt, so it needs `consume`. For other messages, `read` is enough.
    pub fn require_delivery(
        &self,
        namespace: &str,
        stream: &str,
        consumer: &str,
        subject: &str,
    ) -> Result<(), ServiceError> {
        let on = |action| Permission::on(action, namespace, stream, Subjects::One(subject));
        let consume = on(Action::Consume);
        if !consumer.is_empty() {
            return self.require(consume.for_consumer(consumer));
        }
        if self.is_granted(consume) || self.is_granted(on(Action::Read)) {
            return Ok(());
        }
        // A watch has already been counted as a read, and needs no second grant.
        let is_read = self
            .gate()
            .is_some_and(|gate| gate.denials.lists(self.user(), on(Action::Read)));
        self.require(if is_read { on(Action::Read) } else { consume })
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
