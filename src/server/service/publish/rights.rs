//! Applies a publisher's subject grants to its batches.
//!
//! A session compiles its grants once, and again when the access rules or the stream change. If the grants cover the
//! stream's subjects, only rollups are checked. Otherwise validation uses the intersection of the granted filters and the
//! stream's filters in place of the latter. It tries the filter that matched last first, so an allowed message usually
//! costs one match, however many grants there are.
//!
//! A batch with a forbidden subject is rejected like any invalid batch, and uses up its producer sequence. That requires a
//! log entry, so a user who loses all `publish` grants on the stream loses the session instead.

use crate::base::clock::Clock;
use crate::broker::error::PublishError;
use crate::broker::publish::restriction::{PrefixFilter, Restriction};
use crate::broker::publish::validate::{BatchFault, Unvalidated, validate_batch};
use crate::control::view::StreamView;
use crate::events::{EVENT_PREFIX, advisory_filters, forged_advisory};
use crate::model::Revision;
use crate::model::rollup::ROLLUP;
use crate::wire::v1::Action;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError, Subjects};

/// The subjects of one stream to which a caller may publish.
pub(super) struct PublishRights {
    /// The revisions of the access state and of the stream from which `allowed` was computed.
    revisions: (u64, Revision),
    /// `None` if messages need no check.
    allowed: Option<Vec<PrefixFilter>>,
    /// The caller may publish to all subjects of the stream, so at most rollups need a check.
    has_all_subjects: bool,
}

fn permission<'a>(action: Action, stream: &'a StreamView, subjects: Subjects<'a>) -> Permission<'a> {
    Permission::on(action, &stream.spec.namespace, &stream.spec.name, subjects)
}

/// Returns `true` if the stream stores advisories that the caller must not imitate.
fn guards_advisories(context: &RequestContext, stream: &StreamView) -> bool {
    advisory_filters(stream).next().is_some() && context.mode() == v1::AccessMode::Closed
}

impl PublishRights {
    pub fn compile(context: &RequestContext, stream: &StreamView) -> Result<Self, ServiceError> {
        // Read the revision first, so that a concurrent change causes another compilation.
        let revisions = (context.access_revision(), stream.revision);
        let mut allowed = context.publishable_subjects(stream)?;
        if guards_advisories(context, stream) {
            // Without an allowed filter, each subject is decided individually.
            allowed = Some(Vec::new());
        }
        let has_all_subjects = allowed.is_none();
        let manage = permission(Action::Manage, stream, Subjects::Filters(&stream.spec.subjects));
        if has_all_subjects
            && stream.spec.allow_rollup
            && context.mode() != v1::AccessMode::Open
            && !context.is_granted(manage)
        {
            allowed = Some(stream.subjects.filters().to_vec());
        }
        let allowed = allowed.map(|filters| filters.into_iter().map(PrefixFilter::from).collect());
        Ok(Self {
            revisions,
            allowed,
            has_all_subjects,
        })
    }

    /// Returns `true` if the caller's grants might not allow the message.
    pub fn must_check(&self, message: &v1::Message) -> bool {
        let is_rollup = |header: &v1::Header| header.name.eq_ignore_ascii_case(ROLLUP);
        self.allowed.is_some() && (!self.has_all_subjects || message.headers.iter().any(is_rollup))
    }

    /// Compiles the rights again if the grants or the stream have changed.
    pub fn refresh(&mut self, context: &RequestContext, stream: &StreamView) -> Result<(), ServiceError> {
        if self.revisions != (context.access_revision(), stream.revision) {
            *self = Self::compile(context, stream)?;
        }
        Ok(())
    }

    /// Validates a batch, and checks that the caller may publish each of its messages.
    pub fn validate(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        (shard, map_epoch): (u32, u64),
        batch: Unvalidated<'_>,
        clock: &Clock,
    ) -> Result<Option<pb::Instructions>, BatchFault> {
        let decide = |subject: Option<&str>| {
            if subject.is_some_and(|subject| subject.starts_with(EVENT_PREFIX)) && guards_advisories(context, stream) {
                return Err(forged_advisory());
            }
            let subjects = subject.map_or(Subjects::Filters(&stream.spec.subjects), Subjects::One);
            // A message that affects every subject purges the stream.
            let action = if subject.is_some() {
                Action::Publish
            } else {
                Action::Manage
            };
            let decision = context.require(permission(action, stream, subjects));
            decision.map_err(|error| PublishError::Denied {
                reason: Box::new(error.reason),
                message: error.message,
            })
        };
        let restriction = self
            .allowed
            .as_deref()
            .map(|allowed| Restriction::new(allowed, &decide));
        validate_batch(stream, shard, map_epoch, batch, clock, restriction)
    }

    /// Checks that the caller may publish to or read each subject in a publish condition. A failed condition reveals
    /// the subject's last sequence.
    pub fn check_expectation(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        expect: Option<&v1::Expectation>,
    ) -> Result<(), ServiceError> {
        let (Some(allowed), Some(expect), false) = (&self.allowed, expect, self.has_all_subjects) else {
            return Ok(());
        };
        for expected in expect.subject.iter().chain(&expect.subjects) {
            if !allowed.iter().any(|filter| filter.matches(&expected.subject)) {
                context.require(permission(Action::Read, stream, Subjects::One(&expected.subject)))?;
            }
        }
        Ok(())
    }
}
