//! Requests for programs and files that declare their streams.

use crate::base::reason::{self, Reason};
use crate::model::Filter;
use crate::wire::access::Grant;
use crate::wire::spec::{self, SpecError};
use crate::wire::spec_details::Details;
use crate::wire::{consumer_spec, raised_limits, v1};
use crate::{Permission, RequestContext, ServiceError, StreamHandler};

impl StreamHandler {
    /// Validates settings. `with_details` adds the invalid field to an error.
    pub fn check_specs<E: From<ServiceError>>(
        &self,
        context: &RequestContext,
        mut specs: v1::Specs,
        with_details: fn(ServiceError, Option<Details>) -> E,
    ) -> Result<v1::Specs, E> {
        let invalid = |reason: Reason, error: SpecError| {
            let rejection = ServiceError::new(reason, error.to_string());
            let details = [("field".into(), error.field), ("problem".into(), error.problem)];
            with_details(rejection, Some(details.into()))
        };
        let level = self.broker.view().feature_level();
        let manage = |namespace: &str, stream: &str| {
            self.admission
                .ensure_accepting(context, Permission::stream(v1::Action::Manage, namespace, stream))
        };
        if let Some(wanted) = &mut specs.stream {
            manage(&wanted.namespace, &wanted.name)?;
            let checked = spec::normalise(wanted).and_then(|wanted| spec::for_level(wanted, level));
            *wanted = checked.map_err(|error| invalid(reason::BAD_SPEC, error))?;
            if let Ok(current) = self.broker.stream(&wanted.namespace, &wanted.name)
                && let Some(error) = spec::permanent_setting_error(&current.spec, wanted)
            {
                return Err(invalid(reason::BAD_SPEC, error));
            }
        }
        if let Some(wanted) = &mut specs.consumer {
            manage(&wanted.namespace, &wanted.stream)?;
            let checked = raised_limits::check_consumer(wanted, level).and_then(|()| consumer_spec::normalise(wanted));
            *wanted = checked.map_err(|error| invalid(reason::BAD_CONSUMER, error))?;
        }
        for grant in &specs.grants {
            Grant::parse(grant).map_err(|error| ServiceError::new(reason::BAD_REQUEST, error.to_string()))?;
        }
        Ok(specs)
    }

    pub async fn ensure_stream(
        &self,
        context: &RequestContext,
        request: v1::CreateStreamRequest,
    ) -> Result<v1::CreateStreamResponse, ServiceError> {
        let wanted = request.spec.clone().unwrap_or_default();
        let differs = match self.create_stream(context, request).await {
            Err(error) if error.reason == reason::STREAM_DIFFERS => error,
            result => return result,
        };
        let (Ok(stream), Ok(wanted)) = (
            self.broker.stream(&wanted.namespace, &wanted.name),
            spec::normalise(&wanted),
        ) else {
            return Err(differs);
        };
        let details = spec::create_details(Some(&stream.spec), &wanted, self.broker.view().feature_level());
        let [present, needed] = [&stream.spec.subjects, &wanted.subjects]
            .map(|all| Vec::from_iter(all.iter().flat_map(|text| Filter::parse(text))));
        let has_subjects = needed
            .iter()
            .all(|needed| present.iter().any(|present| present.covers(needed)));
        if !has_subjects || details.is_none_or(|details| details.contains_key("immutable")) {
            return Err(differs);
        }
        let stream = Some(self.describe(&stream).await);
        Ok(v1::CreateStreamResponse { stream, existed: true })
    }
}
