//! Requests for programs and files that declare their streams.

use crate::base::reason::{self, Reason};
use crate::wire::access::Grant;
use crate::wire::options::CONSUMER;
use crate::wire::spec::{self, SpecError};
use crate::wire::spec_details::Details;
use crate::wire::{consumer_spec, v1};
use crate::{Permission, RequestContext, ServiceError, StreamHandler};

impl StreamHandler {
    /// Gives `spec` the replicas of a new stream that specifies none.
    pub fn set_default_replicas(&self, spec: &mut v1::StreamSpec) {
        self.control.streams().set_default_replicas(spec);
    }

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
        if let Some(wanted) = &mut specs.stream {
            let manage = Permission::stream(v1::Action::Manage, &wanted.namespace, &wanted.name);
            self.admission.ensure_accepting(context, manage)?;
            let current = self.broker.stream(&wanted.namespace, &wanted.name);
            if let Ok(current) = &current
                && wanted.hashed_shards > 0
            {
                spec::check_shard_change(&current.spec, wanted.shards)
                    .map_err(|error| invalid(reason::BAD_SPEC, error))?;
            }
            let checked = spec::normalise(wanted).and_then(|wanted| spec::supported_at(wanted, level));
            *wanted = checked.map_err(|error| invalid(reason::BAD_SPEC, error))?;
            if let Ok(current) = &current {
                self.broker.view().keep_source_names(current, wanted);
            }
            if let Ok(current) = &current
                && let Some(error) = spec::permanent_setting_error(&current.spec, wanted)
            {
                return Err(invalid(reason::BAD_SPEC, error));
            }
        }
        if let Some(wanted) = &mut specs.consumer {
            let manage = Permission::stream(v1::Action::Manage, &wanted.namespace, &wanted.stream);
            self.admission
                .ensure_accepting(context, context.before_lookup(manage, &wanted.name))?;
            let checked = spec::check_active(CONSUMER, wanted, level).and_then(|()| consumer_spec::normalise(wanted));
            *wanted = checked.map_err(|error| invalid(reason::BAD_CONSUMER, error))?;
        }
        for grant in &specs.grants {
            Grant::parse(grant).map_err(|error| ServiceError::new(reason::BAD_REQUEST, error.to_string()))?;
        }
        Ok(specs)
    }
}
