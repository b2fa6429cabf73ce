//! Authorization of stream administration: the checks that depend on a stream's settings, and the removal of hidden
//! streams from lists and errors.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::streams::StreamHandler;
use crate::broker::namespace_or_default;
use crate::control::view::StreamView;
use crate::control::{AdminError, Origin};
use crate::machine::MetaRejection;
use crate::wire::v1::{AccessMode, Action};
use crate::wire::{internal as pb, spec, v1};
use crate::{Permission, RequestContext, ServiceError, Subjects};

/// Number of streams that a list reads from the catalog at a time, once it has encountered a hidden stream.
const SCAN_STREAMS: usize = 1_000;

/// Returns the permission to read the messages that a source copies.
fn read_permission<'a>(namespace: &'a str, source: &'a v1::StreamSource) -> Permission<'a> {
    let subjects = match source.filter.as_str() {
        "" => Subjects::All,
        filter => Subjects::One(filter),
    };
    Permission::on(Action::Read, namespace, &source.stream, subjects)
}

/// Returns `true` if the caller may see the stream.
pub(super) fn is_visible(context: &RequestContext, stream: &StreamView) -> bool {
    context.allows(Permission::visible(&stream.spec.namespace, &stream.spec.name))
}

/// Requires `manage` on every subject in the spec. Otherwise a user could create a stream that receives the messages
/// that others publish by subject.
pub(super) fn require_subjects(context: &RequestContext, spec: &v1::StreamSpec) -> Result<(), ServiceError> {
    let subjects = Subjects::Filters(&spec.subjects);
    context.require_subjects(Permission::on(Action::Manage, &spec.namespace, &spec.name, subjects))?;
    context.require_claim(spec)
}

/// Converts the error of a change to a stream, without revealing a stream that the caller may not see.
pub(super) fn redact(context: &RequestContext, namespace: &str, error: AdminError) -> ServiceError {
    let message = match &error {
        _ if context.sees_all_streams(namespace) => return error.into(),
        AdminError::Refused(MetaRejection::SubjectsOverlap { ours, stream, .. })
            if !context.allows(Permission::visible(namespace, stream)) =>
        {
            format!("subject filter {ours:?} overlaps the subjects of another stream")
        }
        // These two errors can name the stream that previously had the subjects.
        AdminError::Refused(MetaRejection::InFlight { .. }) => {
            "an earlier change must take effect first; try again".to_owned()
        }
        AdminError::Timeout(_) => {
            "the change is committed, but has not taken effect yet; `mainstem stream info` shows its state".to_owned()
        }
        AdminError::Invalid(_)
        | AdminError::NotFound { .. }
        | AdminError::IsMirror { .. }
        | AdminError::NoOwner(_)
        | AdminError::Refused(_)
        | AdminError::Propose(_)
        | AdminError::NotReady(_)
        | AdminError::NoQuorum(_)
        | AdminError::Peer { .. }
        | AdminError::Stopping => return error.into(),
    };
    ServiceError {
        message,
        ..error.into()
    }
}

impl StreamHandler {
    /// Checks that the caller may give a stream the subjects and sources in `spec`. `existing` are the sources that the
    /// stream already has.
    pub(super) fn require_spec(
        &self,
        context: &RequestContext,
        spec: &v1::StreamSpec,
        existing: &[v1::StreamSource],
    ) -> Result<(), ServiceError> {
        require_subjects(context, spec)?;
        for source in spec.sources.iter().filter(|source| !existing.contains(source)) {
            let own = self.broker.view().cluster().unwrap_or_default().cluster_name;
            if source.cluster.is_empty() || source.cluster == own {
                context.require(read_permission(&spec.namespace, source))?;
            } else {
                // The other cluster sees only the link, and not this user.
                context.require(Permission::OPERATE)?;
            }
        }
        Ok(())
    }

    /// Checks that the caller may create a stream.
    pub(super) fn require_create(&self, context: &RequestContext, spec: &v1::StreamSpec) -> Result<(), ServiceError> {
        // An invalid spec is rejected when the stream is created.
        spec::normalise(spec).map_or(Ok(()), |spec| self.require_spec(context, &spec, &[]))
    }

    /// Returns the current state of a stream for a permission check, or `None` if it does not exist or the check is
    /// not needed.
    async fn stream_to_check(
        &self,
        context: &RequestContext,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<StreamView>>, ServiceError> {
        if context.mode() == AccessMode::Open || context.is_admin() {
            return Ok(None);
        }
        self.control.catch_up().await?;
        Ok(self.broker.view().stream(namespace_or_default(namespace), name))
    }

    /// Checks that the caller may manage a stream both before and after an update.
    pub(super) async fn require_update(
        &self,
        context: &RequestContext,
        wanted: &v1::StreamSpec,
        paths: &[String],
    ) -> Result<(), ServiceError> {
        let current = self.stream_to_check(context, &wanted.namespace, &wanted.name).await?;
        if let Some(current) = &current {
            context.require_manage(current, &[])?;
        }
        // Check the requested values themselves, because the stream may change before the update is applied.
        let changes = |field: &str| paths.iter().any(|path| path == field);
        if changes("subjects") || changes("sources") {
            let changed = v1::StreamSpec {
                namespace: wanted.namespace.clone(),
                name: wanted.name.clone(),
                subjects: match &current {
                    Some(current) if !changes("subjects") => current.spec.subjects.clone(),
                    Some(_) | None if wanted.subjects.is_empty() => default_subjects(wanted),
                    Some(_) | None => wanted.subjects.clone(),
                },
                sources: if changes("sources") {
                    wanted.sources.clone()
                } else {
                    Vec::new()
                },
                ..v1::StreamSpec::default()
            };
            let existing = current.as_ref().map_or(&[][..], |current| &current.spec.sources);
            self.require_spec(context, &changed, existing)?;
        }
        self.check_republish_update(context, wanted, paths).await
    }

    /// Makes the caller the owner of a stream's sources and of its `republish` setting, which resumes the paused ones. The
    /// caller needs the rights to create these settings.
    pub(super) async fn adopt(
        &self,
        context: &RequestContext,
        wanted: &v1::StreamSpec,
    ) -> Result<Arc<StreamView>, ServiceError> {
        self.resolver.require(Feature::Owners, "adopting a stream")?;
        self.control.catch_up().await?;
        let (view, stream) = (
            self.broker.view(),
            self.resolver.stream(&wanted.namespace, &wanted.name).await?,
        );
        self.resolver.check_writes(&stream)?;
        let (namespace, mut readable) = (&stream.spec.namespace, stream.spec.sources.clone());
        readable
            .retain(|source| view.has_copy_of(namespace, source) && context.allows(read_permission(namespace, source)));
        self.require_spec(context, &stream.spec, &readable)?;
        context.require_republish(&stream.spec, None)?;
        let origin = Origin::step_of(context.actor());
        let update = pb::UpdateStream {
            owners: Some(
                view.assign_owners(None, &stream.spec, origin.actor.as_ref())?
                    .unwrap_or_default(),
            ),
            ..pb::UpdateStream::default()
        };
        self.control.streams().amend(&stream, update, origin).await?;
        self.resolver.stream(&wanted.namespace, &wanted.name).await
    }

    /// Checks that the caller may manage all subjects of a stream that it deletes.
    pub(super) async fn require_delete(
        &self,
        context: &RequestContext,
        request: &v1::DeleteStreamRequest,
    ) -> Result<(), ServiceError> {
        context.require_link_may_delete()?;
        let stream = self.stream_to_check(context, &request.namespace, &request.name).await?;
        stream.map_or(Ok(()), |stream| context.require_manage(&stream, &[]))
    }

    /// Checks that the caller may manage all subjects of each removed stream that the request may restore.
    pub(super) async fn require_undelete(
        &self,
        context: &RequestContext,
        request: &v1::UndeleteStreamRequest,
    ) -> Result<(), ServiceError> {
        let namespace = namespace_or_default(&request.namespace);
        self.stream_to_check(context, namespace, &request.name).await?;
        for stream in self.broker.view().all_streams() {
            let has_name = stream.spec.namespace == namespace && stream.spec.name == request.name;
            let has_id = || {
                request
                    .stream_id
                    .as_ref()
                    .is_none_or(|id| id.eq_ignore_ascii_case(&stream.id.to_string()))
            };
            if has_name && stream.state == v1::StreamState::Removed && has_id() {
                require_subjects(context, &stream.spec)?;
            }
        }
        Ok(())
    }

    /// Returns the first `count` streams of a list that the caller may see.
    pub(crate) fn visible_streams(
        &self,
        context: &RequestContext,
        request: &v1::ListStreamsRequest,
        count: usize,
    ) -> Vec<Arc<StreamView>> {
        let namespace = namespace_or_default(&request.namespace);
        let mut after = (!request.page_token.is_empty()).then(|| request.page_token.clone());
        let (mut visible, mut limit) = (Vec::new(), count);
        loop {
            let found = self
                .broker
                .view()
                .list(namespace, &request.name_prefix, after.as_deref(), limit);
            let is_last = found.len() < limit;
            after = found.last().map(|stream| stream.spec.name.clone());
            let missing = count - visible.len();
            visible.extend(
                found
                    .into_iter()
                    .filter(|stream| is_visible(context, stream))
                    .take(missing),
            );
            if is_last || visible.len() == count {
                return visible;
            }
            limit = SCAN_STREAMS;
        }
    }
}

/// Returns the subjects that a stream with this name gets if its spec has none.
fn default_subjects(spec: &v1::StreamSpec) -> Vec<String> {
    vec![spec.name.clone(), format!("{}.>", spec.name)]
}
